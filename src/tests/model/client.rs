//! The client's actions. They call [`HolderExpiry`] as `lease/acquisition.rs` and `lease/renewer.rs` do.
//!
//! A client can act at any time or never. So the model includes clients that are slow, suspended or dead. A client
//! can renew at any time, not only after a third of the ttl.

use super::{
    config::ModelConfig,
    mutants::Mutant,
    rules::Situation,
    state::{
        ClientPhase, Message, MessageState, ModelClient, ModelLeaseId, ModelResponse, ModelState, RequestKind,
    },
};
use crate::{
    expiry::holder::{HolderExpiry, LossReason},
    types::{Moment, Token},
};

impl ModelState {
    /// Sends an acquire with a new lease id.
    pub(super) fn acquire(&mut self, config: &ModelConfig, client: usize) -> Option<()> {
        let now = self.client_now(client);
        let ModelClient { phase, ids_used, ids_max, .. } = &mut self.clients[client];
        if !matches!(phase, ClientPhase::Idle) || ids_used == ids_max {
            return None;
        }
        *phase = ClientPhase::Acquiring(now);
        *ids_used += 1;
        let id = self.last_id(client)?;
        self.seen[id.index()] = self.index;
        self.send(config, id, RequestKind::Acquire)
    }

    /// Sends the acquire again, if the request or its response was lost.
    pub(super) fn retry_acquire(&mut self, config: &ModelConfig, client: usize) -> Option<()> {
        let id = self.last_id(client)?;
        let is_acquiring = matches!(self.clients[client].phase, ClientPhase::Acquiring(_));
        let is_copy = |message: &Message| message.id == id && message.request == RequestKind::Acquire;
        if !is_acquiring || self.messages.iter().any(is_copy) || self.has_uncommitted_acquire(id) {
            return None;
        }
        self.send(config, id, RequestKind::Acquire)
    }

    /// Sends a renewal. The client then ignores the response to an earlier one.
    pub(super) fn renew(&mut self, config: &ModelConfig, client: usize) -> Option<()> {
        let (id, now) = (self.last_id(client)?, self.client_now(client));
        match &self.clients[client].phase {
            ClientPhase::Idle | ClientPhase::Acquiring(_) => return None,
            ClientPhase::Holding(_, expiry) if expiry.clone().check(now).is_err() => return None,
            // A second renewal at the same moment would change nothing.
            ClientPhase::Holding(_, expiry)
                if expiry.deadline() == now + config.holder_drift().shorten(config.ttl()) =>
            {
                return None;
            }
            ClientPhase::Waiting(_) | ClientPhase::Confirming(_) | ClientPhase::Holding(..) => {}
        }
        if self.clients[client].renewal_sent == Some(now) {
            return None;
        }
        self.ignore_responses(client);
        self.clients[client].renewal_sent = Some(now);
        self.send(config, id, RequestKind::Renew)
    }

    /// Stops using the lease, and then releases it.
    pub(super) fn release(&mut self, config: &ModelConfig, client: usize) -> Option<()> {
        let (id, now) = (self.last_id(client)?, self.client_now(client));
        self.budget.releases = self.budget.releases.checked_sub(1)?;
        let ClientPhase::Holding(_, expiry) = &mut self.clients[client].phase else { return None };
        if expiry.check(now).is_err() || !expiry.end(LossReason::Released) {
            return None;
        }
        self.set_idle(client);
        self.send(config, id, RequestKind::Release)
    }

    /// Gives up the acquire, and sends a cancel in the background.
    pub(super) fn cancel(&mut self, config: &ModelConfig, client: usize) -> Option<()> {
        self.budget.cancels = self.budget.cancels.checked_sub(1)?;
        match self.clients[client].phase {
            ClientPhase::Acquiring(_) | ClientPhase::Waiting(_) | ClientPhase::Confirming(_) => {}
            ClientPhase::Idle | ClientPhase::Holding(..) => return None,
        }
        let id = self.last_id(client)?;
        self.set_idle(client);
        self.send(config, id, RequestKind::Cancel)
    }

    /// The client notices that its lease has expired.
    pub(super) fn notice_loss(&mut self, client: usize) -> Option<()> {
        let now = self.client_now(client);
        let ClientPhase::Holding(_, expiry) = &mut self.clients[client].phase else { return None };
        expiry.check(now).is_err().then(|| self.set_idle(client))
    }

    /// A waiter learns that its lease was granted.
    pub(super) fn learn_grant(&mut self, config: &ModelConfig, client: usize) -> Option<()> {
        let id = self.last_id(client)?;
        let token = self.table.lease(&id.lease_id())?.lease.token;
        let ClientPhase::Waiting(sent) = self.clients[client].phase else { return None };
        // A renewal of the waiter does not confirm the lease.
        self.ignore_responses(client);
        self.clients[client].phase = ClientPhase::Confirming(token);
        if config.is(Mutant::NoConfirmingRenewal) {
            self.start_holding(config, client, token, self.client_now(client));
        } else if self.client_now(client).since(sent) < config.ttl() / 3 {
            self.reach(Situation::ShortWait);
            self.start_holding(config, client, token, sent);
        }
        Some(())
    }

    /// The client receives a response.
    pub(super) fn receive_response(&mut self, config: &ModelConfig, message: usize) -> Option<()> {
        let Message { id, state: MessageState::Answered(response), .. } = *self.messages.get(message)? else {
            return None;
        };
        let client = id.client();
        let now = self.client_now(client);
        let is_recent = |sent: Moment| now.since(sent) < config.ttl() / 3;
        let renewal_sent = self.clients[client].renewal_sent;
        // The client ignores the responses to duplicates.
        self.messages.remove(message);
        self.ignore_responses(client);
        match (&mut self.clients[client].phase, response) {
            (&mut ClientPhase::Acquiring(sent), ModelResponse::Granted(token)) => {
                if is_recent(sent) {
                    self.start_holding(config, client, token, sent);
                } else {
                    self.clients[client].phase = ClientPhase::Confirming(token);
                }
            }
            (&mut ClientPhase::Acquiring(sent), ModelResponse::Queued) => {
                self.clients[client].phase = ClientPhase::Waiting(sent);
            }
            (ClientPhase::Acquiring(_), _) => self.set_idle(client),
            (&mut ClientPhase::Confirming(token), ModelResponse::Renewed) => match renewal_sent {
                Some(sent) if is_recent(sent) => {
                    self.reach(Situation::LeaseConfirmed);
                    self.start_holding(config, client, token, sent);
                }
                _ => {}
            },
            (ClientPhase::Holding(_, expiry), ModelResponse::Renewed) => {
                let sent =
                    renewal_sent.filter(|_| !config.is(Mutant::HolderCountsFromResponse)).unwrap_or(now);
                if expiry.handle_renewal(sent, now).is_ok() {
                    let is_renewal =
                        |message: &Message| message.id == id && message.request == RequestKind::Renew;
                    if self.messages.iter().any(is_renewal) {
                        self.reach(Situation::RenewalRetried);
                    }
                } else {
                    self.reach(Situation::ResponseAfterDeadline);
                    self.set_idle(client);
                }
            }
            (ClientPhase::Holding(_, expiry), ModelResponse::RenewalRejected) => {
                expiry.end(LossReason::RenewalRejected);
                self.set_idle(client);
            }
            (
                phase @ (ClientPhase::Waiting(_) | ClientPhase::Confirming(_)),
                ModelResponse::RenewalRejected,
            ) => {
                if matches!(phase, ClientPhase::Confirming(_)) {
                    self.reach(Situation::ConfirmationRejected);
                }
                self.set_idle(client);
                let _ = self.send(config, id, RequestKind::Cancel);
            }
            _ => {}
        }
        Some(())
    }

    /// The client can use the lease from now on. Its ttl counts from `sent`.
    fn start_holding(&mut self, config: &ModelConfig, client: usize, token: Token, sent: Moment) {
        let from = if config.is(Mutant::HolderCountsFromResponse) { self.client_now(client) } else { sent };
        let expiry = HolderExpiry::new(from, config.ttl(), config.holder_drift());
        self.ignore_responses(client);
        self.clients[client].phase = ClientPhase::Holding(token, expiry);
    }

    /// The client does not need its lease id any more.
    pub(super) fn set_idle(&mut self, client: usize) {
        self.ignore_responses(client);
        self.clients[client].phase = ClientPhase::Idle;
    }

    /// The client ignores the responses to its messages in flight. The leader may still process these messages.
    fn ignore_responses(&mut self, client: usize) {
        self.clients[client].renewal_sent = None;
        self.messages.retain(|message| {
            message.id.client() != client || !matches!(message.state, MessageState::Answered(_))
        });
        for message in self.messages.iter_mut().filter(|message| message.id.client() == client) {
            message.is_awaited = false;
        }
    }

    fn send(&mut self, config: &ModelConfig, id: ModelLeaseId, request: RequestKind) -> Option<()> {
        if self.message_count(id.client()) == config.messages_max {
            return None;
        }
        let is_awaited = matches!(request, RequestKind::Acquire | RequestKind::Renew);
        self.messages.push(Message {
            id,
            request,
            is_awaited,
            term: self.term,
            state: MessageState::InNetwork,
        });
        Some(())
    }
}
