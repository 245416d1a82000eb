//! A state of the model.
//!
//! The library's own code makes all decisions about leases: there is a [`HolderExpiry`] for each holder, a
//! [`LeaderExpiry`] for each leader, and one [`LeaseTable`] for the committed log. The model adds the parts around
//! them: a network that is a list of messages, the uncommitted end of the log, and real time, which the library's
//! code never sees.

use std::{sync::Arc, time::Duration};

use super::{
    config::{
        CLIENTS, ClockRate, ClockRates, EventBudget, IDS, IDS_PER_CLIENT, ModelConfig, NODES, UNIT, ttl,
    },
    mutants::Mutant,
    rules::{Rule, Situation},
};
use crate::{
    expiry::{holder::HolderExpiry, leader::LeaderExpiry},
    state_machine::LeaseTable,
    types::{LeaseId, Moment, Token},
};

/// A lease id: the number of the client that uses it, and a serial number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ModelLeaseId(u8);

impl ModelLeaseId {
    pub(super) fn new(client: usize, serial: usize) -> Self {
        Self(u8::try_from(client * IDS_PER_CLIENT + serial).unwrap())
    }

    pub(super) fn index(self) -> usize {
        usize::from(self.0)
    }

    pub(super) fn client(self) -> usize {
        self.index() / IDS_PER_CLIENT
    }

    pub(super) fn serial(self) -> usize {
        self.index() % IDS_PER_CLIENT
    }

    /// The id in the lease table.
    pub(super) fn lease_id(self) -> LeaseId {
        LeaseId::from_bits(u128::from(self.0) + 1)
    }
}

impl From<LeaseId> for ModelLeaseId {
    fn from(id: LeaseId) -> Self {
        Self(u8::try_from(id.to_bits() - 1).unwrap())
    }
}

/// The phase of a client with its last lease id.
#[derive(Debug, Clone)]
pub(super) enum ClientPhase {
    Idle,
    /// It has sent an acquire, the first time at this moment.
    Acquiring(Moment),
    /// It is in the queue. It sent its acquire at this moment.
    Waiting(Moment),
    /// It knows that the lease was granted, and has to renew it once before it can use it.
    Confirming(Token),
    /// It uses the lease while [`HolderExpiry::check`] succeeds.
    Holding(Token, HolderExpiry),
}

#[derive(Debug, Clone)]
pub(super) struct ModelClient {
    pub(super) phase: ClientPhase,
    /// The number of lease ids that it has used.
    pub(super) ids_used: usize,
    pub(super) ids_max: usize,
    /// When it sent the renewal whose response it waits for.
    pub(super) renewal_sent: Option<Moment>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RequestKind {
    Acquire,
    Renew,
    Release,
    Cancel,
}

/// The leader's response to a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ModelResponse {
    Granted(Token),
    Queued,
    /// The lease id has ended, so it can't be acquired again.
    Ended,
    Renewed,
    RenewalRejected,
}

/// Where a message is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MessageState {
    /// In the network, for any time.
    InNetwork,
    /// In a socket of a stalled node.
    InSocket { node: usize },
    /// The node read the renewal when its clock showed `at`, and then began to confirm its leadership.
    Received { node: usize, at: Moment },
    /// The same, but the node was deposed later. Before that, a quorum confirmed that it was the leader of `term`.
    Confirmed { node: usize, at: Moment, term: u64 },
    /// The response is in the network.
    Answered(ModelResponse),
}

impl MessageState {
    /// The node that has the message.
    pub(super) fn node(self) -> Option<usize> {
        match self {
            Self::InNetwork | Self::Answered(_) => None,
            Self::InSocket { node } | Self::Received { node, .. } | Self::Confirmed { node, .. } => {
                Some(node)
            }
        }
    }
}

/// A request, until its response has arrived.
#[derive(Debug, Clone, Copy)]
pub(super) struct Message {
    pub(super) id: ModelLeaseId,
    pub(super) request: RequestKind,
    /// Whether the client still waits for the response.
    pub(super) is_awaited: bool,
    /// The latest term when it was sent. A follower that forwards a renewal confirms the leader of that term.
    pub(super) term: u64,
    pub(super) state: MessageState,
}

/// The content of a log entry.
#[derive(Debug, Clone)]
pub(super) enum EntryContent {
    /// The first entry of a leader.
    Blank,
    Request(RequestKind, ModelLeaseId),
    Expire(PendingExpiry),
}

#[derive(Debug, Clone)]
pub(super) struct UncommittedEntry {
    /// The term in which it was appended.
    pub(super) term: u64,
    pub(super) content: EntryContent,
}

/// The leases and waiters whose deadlines have passed on a leader.
#[derive(Debug, Clone)]
pub(super) struct PendingExpiry {
    pub(super) node: usize,
    /// The leader's term at that time.
    pub(super) term: u64,
    pub(super) targets: Arc<Vec<(LeaseId, Option<Token>)>>,
}

/// The state of a node that believes that it is the leader. It may have been deposed.
#[derive(Debug, Clone)]
pub(super) struct LeaderRole {
    pub(super) term: u64,
    /// `None` until the leader has applied an entry of its term.
    pub(super) expiry: Option<Arc<LeaderExpiry>>,
}

#[derive(Debug, Clone)]
pub(super) struct ModelNode {
    pub(super) leader_role: Option<LeaderRole>,
    /// The tick at which it was stalled.
    pub(super) stalled_since: Option<u64>,
    /// The deadlines of its earlier term, only for [`Mutant::NewLeaderKeepsDeadlines`].
    pub(super) old_expiry: Option<Arc<LeaderExpiry>>,
}

/// A state of the model. `canonical_form.rs` defines which states are equal.
#[derive(Debug, Clone)]
pub(crate) struct ModelState {
    pub(super) clock_rates: ClockRates,
    pub(super) ttl_ticks: u64,
    pub(super) confirm_ticks_max: u64,
    /// Real time.
    pub(super) tick: u64,
    pub(super) clients: [ModelClient; CLIENTS],
    pub(super) nodes: [ModelNode; NODES],
    /// The latest term, and its leader.
    pub(super) term: u64,
    pub(super) leader: usize,
    /// The last committed index, and the lease table at this index.
    pub(super) index: u64,
    pub(super) table: Arc<LeaseTable>,
    /// The uncommitted entries of the latest leader.
    pub(super) uncommitted: Vec<UncommittedEntry>,
    /// Expiries that have not been proposed yet.
    pub(super) expiries: Vec<PendingExpiry>,
    pub(super) messages: Vec<Message>,
    /// The events that can still happen.
    pub(super) budget: EventBudget,
    /// The applied index that the client knew when it first used each lease id.
    pub(super) seen: [u64; IDS],
    /// The tick at which each lease id began, or at which its last successful renewal arrived. For rule L4.
    pub(super) last_renewal: [u64; IDS],
    /// One bit for each lease id that has ended. For rule L7.
    pub(super) ended: u8,
    /// One bit for each [`Rule`] that a step has violated.
    pub(super) violations: u8,
    /// Whether the lease table can forget ended lease ids during the run.
    pub(super) forgets_ended_ids: bool,
    pub(super) mutant: Option<Mutant>,
    /// One bit for each [`Situation`] that the last step reached. It doesn't matter for equality.
    pub(super) reached: u32,
}

impl ModelState {
    /// The state in which node 0 is the leader, and no client has sent anything.
    pub(super) fn initial(config: &ModelConfig, clock_rates: ClockRates) -> Self {
        let node = ModelNode { leader_role: None, stalled_since: None, old_expiry: None };
        let client =
            |ids_max| ModelClient { phase: ClientPhase::Idle, ids_used: 0, ids_max, renewal_sent: None };
        let mut state = Self {
            clock_rates,
            ttl_ticks: config.ttl_ticks,
            confirm_ticks_max: config.confirm_ticks_max,
            tick: 0,
            clients: config.ids.map(client),
            nodes: [node.clone(), node],
            term: 1,
            leader: 0,
            index: 1,
            table: Arc::new(LeaseTable::with_ended_ids_max(config.ended_ids_max)),
            uncommitted: Vec::new(),
            expiries: Vec::new(),
            messages: Vec::new(),
            budget: config.budget,
            seen: [0; IDS],
            last_renewal: [0; IDS],
            ended: 0,
            violations: 0,
            forgets_ended_ids: config.ended_ids_max < IDS,
            mutant: config.mutant,
            reached: 0,
        };
        state.bootstrap();
        let expiry = Some(Arc::new(state.new_leader_expiry(config, 0)));
        state.nodes[0].leader_role = Some(LeaderRole { term: 1, expiry });
        state
    }

    /// The reading of a client's clock. All clocks start at different times.
    pub(super) fn client_now(&self, client: usize) -> Moment {
        clock_reading(10_000 * (1 + client as u64), self.clock_rates.clients[client], self.tick)
    }

    /// The reading of a node's clock.
    pub(super) fn node_now(&self, node: usize) -> Moment {
        clock_reading(50_000 * (1 + node as u64), self.clock_rates.nodes[node], self.tick)
    }

    /// The tick at which the node's clock showed `at`.
    pub(super) fn tick_at(&self, node: usize, at: Moment) -> u64 {
        let units = self.node_now(node).since(at).as_nanos() / UNIT.as_nanos();
        self.tick - u64::try_from(units).unwrap() / self.clock_rates.nodes[node].units_per_tick()
    }

    pub(super) fn ttl(&self) -> Duration {
        ttl(self.ttl_ticks)
    }

    /// The last lease id that the client has used.
    pub(super) fn last_id(&self, client: usize) -> Option<ModelLeaseId> {
        Some(ModelLeaseId::new(client, self.clients[client].ids_used.checked_sub(1)?))
    }

    pub(super) fn is_running(&self, node: usize) -> bool {
        self.nodes[node].stalled_since.is_none()
    }

    /// The deadlines of a node that believes that it is the leader.
    pub(super) fn expiry(&self, node: usize) -> Option<&LeaderExpiry> {
        self.nodes[node].leader_role.as_ref()?.expiry.as_deref()
    }

    pub(super) fn expiry_mut(&mut self, node: usize) -> Option<&mut LeaderExpiry> {
        self.nodes[node].leader_role.as_mut()?.expiry.as_mut().map(Arc::make_mut)
    }

    /// The number of messages of this client in flight.
    pub(super) fn message_count(&self, client: usize) -> usize {
        self.messages.iter().filter(|message| message.id.client() == client).count()
    }

    /// Records that the present step reaches this situation.
    pub(super) fn reach(&mut self, situation: Situation) {
        self.reached |= 1 << situation as u32;
    }

    /// Records that the present step violates this rule.
    pub(super) fn violate(&mut self, rule: Rule) {
        self.violations |= 1 << rule as u8;
    }
}

fn clock_reading(start: u64, rate: ClockRate, tick: u64) -> Moment {
    let unit = u64::try_from(UNIT.as_nanos()).unwrap();
    Moment::from_nanos((start + tick * rate.units_per_tick()) * unit)
}
