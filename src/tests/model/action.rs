//! The actions of the model, and their descriptions for counterexamples.

use super::{
    Protocol,
    config::{CLIENTS, NODES},
    state::{
        ClientPhase, EntryContent, Message, MessageState, ModelLeaseId, ModelResponse, ModelState,
        RequestKind,
    },
};

/// One step. Clients and nodes have numbers. Messages, expiries and log entries are positions in the lists of
/// [`ModelState`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Tick,
    Acquire(usize),
    RetryAcquire(usize),
    Renew(usize),
    Release(usize),
    Cancel(usize),
    NoticeLoss(usize),
    LearnGrant(usize),
    ReceiveResponse(usize),
    DeliverRequest { message: usize, node: usize, duplicate: bool },
    DropMessage(usize),
    ReadSocket(usize),
    AnswerRenewal(usize),
    WakeTimer(usize),
    StallNode(usize),
    ResumeNode(usize),
    LoseQuorum(usize),
    RegainQuorum(usize),
    Elect { node: usize, surviving: usize, confirmed: bool },
    CommitEntry,
    ProposeExpiry(usize),
    FailExpiry(usize),
    AbandonExpiry(usize),
}

impl Protocol {
    /// Lists the actions that may be possible. [`apply`](Self::apply) makes the final decision.
    pub(super) fn list_actions(&self, state: &ModelState, actions: &mut Vec<Action>) {
        let budget = state.budget;
        // Timers that are due, and renewals in a socket of a running node, come before the next tick. Being late is
        // modelled as a stall.
        let mut must_act = false;
        for node in 0..NODES {
            if state.is_timer_due(node) {
                must_act = true;
                actions.push(Action::WakeTimer(node));
            }
            if let Some(since) = state.nodes[node].stalled_since {
                must_act |= state.tick - since >= self.config.stall_ticks_max;
                actions.push(Action::ResumeNode(node));
            } else if state.nodes[node].leader_role.is_some() {
                push_if(budget.stalls > 0, actions, Action::StallNode(node));
                push_if(budget.quorum_losses > 0, actions, Action::LoseQuorum(node));
                push_if(state.has_no_quorum_for(node, 1), actions, Action::RegainQuorum(node));
                must_act |= state.has_no_quorum_for(node, self.config.stall_ticks_max);
            }
            if budget.elections > 0 && node != state.leader {
                for surviving in 0..=state.uncommitted.len() {
                    let elect = |confirmed| Action::Elect { node, surviving, confirmed };
                    actions.extend([elect(false), elect(true)]);
                }
            }
        }
        for (message, Message { id, state: message_state, .. }) in state.messages.iter().enumerate() {
            let is_full = state.message_count(id.client()) >= self.config.messages_max;
            match message_state {
                MessageState::InNetwork => {
                    for node in (0..NODES).filter(|node| state.nodes[*node].leader_role.is_some()) {
                        actions.push(Action::DeliverRequest { message, node, duplicate: false });
                        push_if(
                            budget.duplicates > 0 && !is_full,
                            actions,
                            Action::DeliverRequest { message, node, duplicate: true },
                        );
                    }
                    push_if(is_full, actions, Action::DropMessage(message));
                }
                MessageState::InSocket { node } => {
                    must_act |= state.is_running(*node);
                    actions.push(Action::ReadSocket(message));
                }
                MessageState::Received { .. } | MessageState::Confirmed { .. } => {
                    actions.push(Action::AnswerRenewal(message));
                }
                MessageState::Answered(_) => {
                    actions.push(Action::ReceiveResponse(message));
                    push_if(is_full, actions, Action::DropMessage(message));
                }
            }
        }
        for client in 0..CLIENTS {
            let can_send = state.message_count(client) < self.config.messages_max;
            let phase = &state.clients[client].phase;
            match phase {
                ClientPhase::Idle => push_if(can_send, actions, Action::Acquire(client)),
                ClientPhase::Acquiring(_) => push_if(can_send, actions, Action::RetryAcquire(client)),
                ClientPhase::Waiting(_) => actions.push(Action::LearnGrant(client)),
                ClientPhase::Confirming(_) => {}
                ClientPhase::Holding(..) => {
                    push_if(
                        state.clients[client].renewal_sent.is_some(),
                        actions,
                        Action::NoticeLoss(client),
                    );
                    push_if(can_send && budget.releases > 0, actions, Action::Release(client));
                }
            }
            let can_renew = matches!(
                phase,
                ClientPhase::Waiting(_) | ClientPhase::Confirming(_) | ClientPhase::Holding(..)
            );
            push_if(can_send && can_renew, actions, Action::Renew(client));
            push_if(can_send && budget.cancels > 0, actions, Action::Cancel(client));
        }
        if !state.uncommitted.is_empty() && state.is_running(state.leader) {
            must_act |= !self.config.slow_commits;
            actions.push(Action::CommitEntry);
        }
        actions.extend((0..state.expiries.len()).map(Action::ProposeExpiry));
        if budget.expiry_failures > 0 {
            actions.extend((0..state.expiries.len()).map(Action::FailExpiry));
            actions.extend((0..state.uncommitted.len()).map(Action::AbandonExpiry));
        }
        push_if(!must_act, actions, Action::Tick);
    }

    /// Returns the state after the action, or `None` if the action is not possible.
    pub(super) fn apply(&self, last: &ModelState, action: Action) -> Option<ModelState> {
        let config = &self.config;
        let mut state = last.clone();
        state.reached = 0;
        match action {
            Action::Tick => state.advance_time(),
            Action::Acquire(client) => state.acquire(config, client),
            Action::RetryAcquire(client) => state.retry_acquire(config, client),
            Action::Renew(client) => state.renew(config, client),
            Action::Release(client) => state.release(config, client),
            Action::Cancel(client) => state.cancel(config, client),
            Action::NoticeLoss(client) => state.notice_loss(client),
            Action::LearnGrant(client) => state.learn_grant(config, client),
            Action::ReceiveResponse(message) => state.receive_response(config, message),
            Action::DeliverRequest { message, node, duplicate } => {
                state.deliver_request(config, message, node, duplicate)
            }
            Action::DropMessage(message) => {
                state.messages.remove(message);
                Some(())
            }
            Action::ReadSocket(message) => state.read_socket(message),
            Action::AnswerRenewal(message) => state.answer_renewal(config, message),
            Action::WakeTimer(node) => state.wake_timer(config, node),
            Action::StallNode(node) => state.stall_node(node),
            Action::ResumeNode(node) => state.resume_node(node),
            Action::LoseQuorum(node) => state.lose_quorum(node),
            Action::RegainQuorum(node) => state.regain_quorum(node),
            Action::Elect { node, surviving, confirmed } => state.elect(config, node, surviving, confirmed),
            Action::CommitEntry => state.commit_entry(config),
            Action::ProposeExpiry(expiry) => state.propose_expiry(expiry),
            Action::FailExpiry(expiry) => state.fail_expiry(expiry),
            Action::AbandonExpiry(entry) => state.abandon_expiry(entry),
        }?;
        state.remove_obsolete();
        Some(state)
    }
}

fn push_if(condition: bool, actions: &mut Vec<Action>, action: Action) {
    if condition {
        actions.push(action);
    }
}

/// Describes a step for a counterexample. Clients are `A` and `B`, their lease ids `A1`, `A2` and so on.
pub(super) fn describe(state: &ModelState, action: Action) -> String {
    let client_name = |client: usize| ["A", "B"][client];
    let lease = |client: usize| state.last_id(client).map_or("?".to_owned(), lease_name);
    let message = |position: usize| {
        let Message { id, request, .. } = state.messages[position];
        format!("the {} of {}", request_name(request), lease_name(id))
    };
    match action {
        Action::Tick => "one tick passes".to_owned(),
        Action::Acquire(client) => {
            let id = ModelLeaseId::new(client, state.clients[client].ids_used);
            format!("{} sends an acquire with the lease id {}", client_name(client), lease_name(id))
        }
        Action::RetryAcquire(client) => {
            format!("{} retries the acquire of {}", client_name(client), lease(client))
        }
        Action::Renew(client) => format!("{} sends a renewal of {}", client_name(client), lease(client)),
        Action::Release(client) => format!("{} releases {}", client_name(client), lease(client)),
        Action::Cancel(client) => format!("{} cancels {}", client_name(client), lease(client)),
        Action::NoticeLoss(client) => {
            format!("{} notices that {} has expired", client_name(client), lease(client))
        }
        Action::LearnGrant(client) => {
            format!("{} learns that {} was granted", client_name(client), lease(client))
        }
        Action::ReceiveResponse(position) => {
            let Message { id, state: message_state, .. } = state.messages[position];
            let response = match message_state {
                MessageState::Answered(ModelResponse::Granted(token)) => {
                    format!("granted with token {token}")
                }
                MessageState::Answered(ModelResponse::Queued) => "queued".to_owned(),
                MessageState::Answered(ModelResponse::Ended) => "refused, the lease id has ended".to_owned(),
                MessageState::Answered(ModelResponse::Renewed) => "renewed".to_owned(),
                _ => "rejected".to_owned(),
            };
            format!("{} receives the response to {}: {response}", client_name(id.client()), message(position))
        }
        Action::DeliverRequest { message: position, node, duplicate } => {
            let rest = if duplicate { ", and a duplicate stays in the network" } else { "" };
            format!("{} arrives at node {node}{rest}", message(position))
        }
        Action::DropMessage(position) => format!("{} is lost", message(position)),
        Action::ReadSocket(position) => format!("the node reads {} from its socket", message(position)),
        Action::AnswerRenewal(position) => format!("the node answers {}", message(position)),
        Action::WakeTimer(node) => format!("the timer of node {node} wakes up"),
        Action::StallNode(node) => format!("node {node} is stalled"),
        Action::ResumeNode(node) => format!("node {node} continues"),
        Action::LoseQuorum(node) => format!("node {node} loses contact with the quorum"),
        Action::RegainQuorum(node) => format!("node {node} reaches the quorum again"),
        Action::Elect { node, surviving, confirmed } => format!(
            "node {node} is elected in term {} and has {surviving} of {} uncommitted entries{}",
            state.term + 1,
            state.uncommitted.len(),
            if confirmed {
                "; before that, the old leader confirmed its leadership for all renewals"
            } else {
                ""
            },
        ),
        Action::CommitEntry => match state.uncommitted.first().map(|entry| &entry.content) {
            Some(EntryContent::Request(request, id)) => {
                format!("the {} of {} is committed", request_name(*request), lease_name(*id))
            }
            Some(EntryContent::Expire(expiry)) => {
                format!("the expiry that was found in term {} is committed", expiry.term)
            }
            Some(EntryContent::Blank) | None => {
                format!("the first entry of term {} is committed", state.term)
            }
        },
        Action::ProposeExpiry(_) => format!("an expiry is appended to the log in term {}", state.term),
        Action::FailExpiry(_) => "an expiry can't be appended to the log".to_owned(),
        Action::AbandonExpiry(_) => "a leader stops waiting for the result of its expiry".to_owned(),
    }
}

fn request_name(request: RequestKind) -> &'static str {
    match request {
        RequestKind::Acquire => "acquire",
        RequestKind::Renew => "renewal",
        RequestKind::Release => "release",
        RequestKind::Cancel => "cancel",
    }
}

fn lease_name(id: ModelLeaseId) -> String {
    format!("{}{}", ["A", "B"][id.client()], id.serial() + 1)
}
