//! The leader's actions, and the consensus protocol as far as leases depend on it. They call [`LeaderExpiry`] and
//! [`LeaseTable`] as `agent/lessor.rs` does.
//!
//! # Consensus
//!
//! - There is one committed log. `uncommitted` contains the entries that the latest leader has appended or taken
//!   over. They are committed in order.
//! - An election makes the other node the leader of a new term. It takes over any number of the first uncommitted
//!   entries, and appends an entry of its own. The others are lost. The old leader may learn of this at any time, or
//!   never.
//! - A node can confirm its leadership while it is the leader of the latest term. It may learn the result at any
//!   later time. So it can also confirm a renewal that was sent in its term, and arrives after it was deposed.
//! - **Weaker than openraft:** any leader appends an expiry, in its own term. openraft would reject an expiry of
//!   another term. So the model shows that the check in the lease table is sufficient.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::{
    config::{CLIENTS, ModelConfig, TIMER_PERIOD, TIMER_TOLERANCE},
    mutants::Mutant,
    rules::{Rule, Situation},
    state::{
        ClientPhase, EntryContent, LeaderRole, Message, MessageState, ModelLeaseId, ModelResponse,
        ModelState, PendingExpiry, RequestKind, UncommittedEntry,
    },
};
use crate::{
    expiry::leader::{LeaderExpiry, TimerStatus},
    state_machine::{Acquire, AcquireParams, Command, Entry, Event, LeaseTable, Outcome, Owner},
    types::{AgentName, LeaseId, Mode, Moment, Name, NodeId, Token, limits::EXPIRE_MAX},
};

impl ModelState {
    /// Applies the first entry of the cluster.
    pub(super) fn bootstrap(&mut self) {
        let entry = Entry {
            wall_unix_ms: 0,
            command: Command::Bootstrap { tokens_above: Token::new(0), has_no_predecessor: false },
        };
        Arc::make_mut(&mut self.table).apply(self.index, self.term, &entry, &mut Vec::new());
    }

    /// The deadlines of a new leader.
    pub(super) fn new_leader_expiry(&self, config: &ModelConfig, node: usize) -> LeaderExpiry {
        let targets = self.table.expiry_targets();
        let targets = targets.map(|(id, target)| (id, target.token, Duration::from_millis(target.ttl_ms)));
        let expiry = LeaderExpiry::new(self.term, config.leader_drift(), self.node_now(node), targets);
        expiry.with_stall_detection(TIMER_PERIOD, TIMER_TOLERANCE)
    }

    /// For [`Mutant::NewLeaderKeepsDeadlines`]: each lease that the node knew in its earlier term keeps its old
    /// deadline.
    fn continue_old_expiry(&self, config: &ModelConfig, node: usize, old: &LeaderExpiry) -> LeaderExpiry {
        let span = config.leader_drift().lengthen(config.ttl());
        let mut starts: Vec<(Moment, _, _)> = self
            .table
            .expiry_targets()
            .map(|(id, target)| {
                let deadline = old.deadline(&id).unwrap_or(self.node_now(node) + span);
                (deadline - span, id, target.token)
            })
            .collect();
        starts.sort_unstable();
        let mut expiry = LeaderExpiry::new(self.term, config.leader_drift(), Moment::ZERO, []);
        for (from, id, token) in starts {
            expiry.start(id, token, config.ttl(), from);
        }
        // The timer did not run before, which is no stall.
        let now = self.node_now(node);
        expiry.handle_wake(now, now);
        expiry.with_stall_detection(TIMER_PERIOD, TIMER_TOLERANCE)
    }

    /// The term in which this node believes that it is the leader.
    fn leader_term(&self, node: usize) -> Option<u64> {
        self.nodes[node].leader_role.as_ref().map(|role| role.term)
    }

    /// A request arrives at a node that believes that it is the leader.
    pub(super) fn deliver_request(
        &mut self,
        config: &ModelConfig,
        message: usize,
        node: usize,
        duplicate: bool,
    ) -> Option<()> {
        let Message { id, request, term: sent_in, state: MessageState::InNetwork, .. } =
            *self.messages.get(message)?
        else {
            return None;
        };
        if duplicate {
            self.budget.duplicates = self.budget.duplicates.checked_sub(1)?;
            if self.message_count(id.client()) == config.messages_max {
                return None;
            }
            self.messages.push(self.messages[message]);
        }
        let term = self.leader_term(node)?;
        if request == RequestKind::Renew {
            // A deposed leader can't confirm later renewals. So they are the same as lost ones.
            if term != self.term && term != sent_in && !config.is(Mutant::RenewalWithoutQuorum) {
                return None;
            }
            self.messages[message].state = match self.is_running(node) {
                true => MessageState::Received { node, at: self.node_now(node) },
                false => MessageState::InSocket { node },
            };
        } else {
            // Entries that a deposed leader appends are lost, which is the same as a lost request.
            if term != self.term || !self.is_running(node) {
                return None;
            }
            self.messages.remove(message);
            self.uncommitted.push(UncommittedEntry { term, content: EntryContent::Request(request, id) });
        }
        Some(())
    }

    /// A node that was stalled reads a renewal that arrived meanwhile.
    pub(super) fn read_socket(&mut self, message: usize) -> Option<()> {
        let MessageState::InSocket { node } = self.messages.get(message)?.state else { return None };
        if !self.is_running(node) {
            return None;
        }
        self.messages[message].state = MessageState::Received { node, at: self.node_now(node) };
        Some(())
    }

    /// A node answers a renewal. A quorum must have confirmed that the node was the leader after the renewal was sent.
    ///
    /// A leader of the latest term can get this confirmation at any time, so this is one step. If the leader is
    /// deposed, [`elect`](Self::elect) decides whether it got the confirmation before.
    pub(super) fn answer_renewal(&mut self, config: &ModelConfig, message: usize) -> Option<()> {
        let Message { id, is_awaited, term: sent_in, state, .. } = *self.messages.get(message)?;
        let (node, at, term) = match state {
            MessageState::Received { node, at } => (node, at, self.leader_term(node)?),
            MessageState::Confirmed { node, at, term } => (node, at, term),
            MessageState::InNetwork | MessageState::InSocket { .. } | MessageState::Answered(_) => {
                return None;
            }
        };
        let is_confirmed = term == self.term || matches!(state, MessageState::Confirmed { .. });
        let is_only_forwarded = !is_confirmed && term == sent_in;
        if !self.is_running(node)
            || !(is_confirmed || is_only_forwarded || config.is(Mutant::RenewalWithoutQuorum))
        {
            return None;
        }
        let arrival_tick = self.tick_at(node, at);
        let now = self.node_now(node);
        let Some(expiry) = self.expiry_mut(node).filter(|expiry| expiry.term() == term) else {
            self.messages.remove(message);
            return Some(());
        };
        let deadline = expiry.deadline(&id.lease_id());
        let mut is_renewed = expiry.renew(&id.lease_id(), at);
        if !is_renewed && deadline.is_some() {
            self.reach(Situation::RenewalDuringExpiry);
            if config.is(Mutant::RenewalAfterExpiry) {
                is_renewed = true;
            }
        }
        if is_renewed && is_only_forwarded {
            // For rule L4 it counts from before the election, as it does for the holder. The new leader starts after that.
            self.reach(Situation::RenewalByDeposedLeader);
        } else if is_renewed {
            let last_renewal = &mut self.last_renewal[id.index()];
            *last_renewal = arrival_tick.max(*last_renewal);
            if deadline.is_some_and(|deadline| deadline <= now) {
                self.reach(Situation::RenewalAfterDeadline);
            }
        }
        let response = if is_renewed { ModelResponse::Renewed } else { ModelResponse::RenewalRejected };
        if is_awaited {
            self.messages[message].state = MessageState::Answered(response);
        } else {
            self.messages.remove(message);
        }
        Some(())
    }

    pub(super) fn is_timer_due(&self, node: usize) -> bool {
        let requested = self.expiry(node).and_then(LeaderExpiry::next_wake);
        self.is_running(node) && requested.is_some_and(|requested| requested <= self.node_now(node))
    }

    /// The node's timer wakes up. The node will propose to expire everything whose deadline has passed.
    pub(super) fn wake_timer(&mut self, config: &ModelConfig, node: usize) -> Option<()> {
        if !self.is_timer_due(node) {
            return None;
        }
        let (term, now) = (self.leader_term(node)?, self.node_now(node));
        let requested = self.expiry(node)?.next_wake()?;
        let unread: Vec<_> = self
            .messages
            .iter()
            .filter(|message| message.state == MessageState::InSocket { node })
            .map(|message| message.id.lease_id())
            .collect();
        // These leases must not expire: their renewals arrived in time, and the node did not read them because of its
        // stall.
        let is_in_time = |id: &LeaseId| {
            let deadline = self.expiry(node).and_then(|expiry| expiry.deadline(id));
            deadline.is_some_and(|deadline| deadline > requested + TIMER_TOLERANCE)
        };
        let renewed_in_time: Vec<_> = unread.iter().copied().filter(is_in_time).collect();
        let requested = if config.is(Mutant::NoStallCompensation) { now } else { requested };
        let expiry = self.expiry_mut(node)?;
        let status = expiry.handle_wake(requested, now);
        let expired = expiry.take_expired(now, EXPIRE_MAX);
        if matches!(status, TimerStatus::Stalled(_)) && !unread.is_empty() {
            self.reach(Situation::StallWithUnreadRenewals);
        }
        if expired.iter().any(|(id, _)| renewed_in_time.contains(id)) {
            self.violate(Rule::NoEarlyExpiry);
        }
        if !expired.is_empty() {
            self.expiries.push(PendingExpiry { node, term, targets: Arc::new(expired) });
        }
        Some(())
    }

    pub(super) fn stall_node(&mut self, node: usize) -> Option<()> {
        self.budget.stalls = self.budget.stalls.checked_sub(1)?;
        if !self.is_running(node) || self.nodes[node].leader_role.is_none() {
            return None;
        }
        self.nodes[node].stalled_since = Some(self.tick);
        Some(())
    }

    pub(super) fn resume_node(&mut self, node: usize) -> Option<()> {
        let since = self.nodes[node].stalled_since.take()?;
        (since < self.tick).then_some(())
    }

    /// The leader loses contact with the quorum, and pauses its deadlines.
    pub(super) fn lose_quorum(&mut self, node: usize) -> Option<()> {
        let now = self.node_now(node);
        self.budget.quorum_losses = self.budget.quorum_losses.checked_sub(1)?;
        if !self.is_running(node) || self.expiry(node)?.readings_view().paused_since.is_some() {
            return None;
        }
        self.expiry_mut(node)?.pause(now);
        Some(())
    }

    /// Whether the leader has had no contact with the quorum for at least this number of ticks.
    pub(super) fn has_no_quorum_for(&self, node: usize, ticks: u64) -> bool {
        let since = self.expiry(node).and_then(|expiry| expiry.readings_view().paused_since);
        since.is_some_and(|since| self.tick - self.tick_at(node, since) >= ticks)
    }

    pub(super) fn regain_quorum(&mut self, node: usize) -> Option<()> {
        let now = self.node_now(node);
        let since = self.expiry(node)?.readings_view().paused_since?;
        if !self.is_running(node) || since == now {
            return None;
        }
        self.expiry_mut(node)?.resume(now);
        self.reach(Situation::QuorumRegained);
        Some(())
    }

    /// The other node is elected, and takes over the first `surviving` uncommitted entries.
    ///
    /// `confirmed`: the old leader confirmed its leadership for the renewals that it had received. Otherwise it can't
    /// do this any more.
    pub(super) fn elect(
        &mut self,
        config: &ModelConfig,
        node: usize,
        surviving: usize,
        confirmed: bool,
    ) -> Option<()> {
        self.budget.elections = self.budget.elections.checked_sub(1)?;
        if node == self.leader || !self.is_running(node) || surviving > self.uncommitted.len() {
            return None;
        }
        let (old_leader, term) = (self.leader, self.term);
        if confirmed {
            let mut has_renewals = false;
            for message in &mut self.messages {
                if let MessageState::Received { node, at } = message.state
                    && node == old_leader
                {
                    message.state = MessageState::Confirmed { node, at, term };
                    has_renewals = true;
                }
            }
            if !has_renewals {
                return None;
            }
        }
        self.term += 1;
        self.leader = node;
        self.uncommitted.truncate(surviving);
        self.uncommitted.push(UncommittedEntry { term: self.term, content: EntryContent::Blank });
        let old_role = self.nodes[node].leader_role.replace(LeaderRole { term: self.term, expiry: None });
        if config.is(Mutant::NewLeaderKeepsDeadlines) && old_role.is_some() {
            self.nodes[node].old_expiry = old_role.and_then(|role| role.expiry);
        }
        Some(())
    }

    /// The latest leader appends an expiry to the log.
    pub(super) fn propose_expiry(&mut self, expiry: usize) -> Option<()> {
        let node = self.expiries.get(expiry)?.node;
        if !self.is_running(node) || !self.is_running(self.leader) {
            return None;
        }
        let expiry = self.expiries.remove(expiry);
        self.uncommitted.push(UncommittedEntry { term: self.term, content: EntryContent::Expire(expiry) });
        Some(())
    }

    /// An expiry can't be appended to the log, and its leader learns this.
    pub(super) fn fail_expiry(&mut self, expiry: usize) -> Option<()> {
        if expiry >= self.expiries.len() {
            return None;
        }
        let expiry = self.expiries.remove(expiry);
        self.handle_failed_expiry(&expiry)
    }

    /// An expiry is in the log, but its leader stops waiting for the result.
    pub(super) fn abandon_expiry(&mut self, entry: usize) -> Option<()> {
        let EntryContent::Expire(expiry) = &self.uncommitted.get(entry)?.content else { return None };
        self.handle_failed_expiry(&expiry.clone())
    }

    fn handle_failed_expiry(&mut self, failed: &PendingExpiry) -> Option<()> {
        self.budget.expiry_failures = self.budget.expiry_failures.checked_sub(1)?;
        let now = self.node_now(failed.node);
        if !self.is_running(failed.node) {
            return None;
        }
        let ids: Vec<_> = failed.targets.iter().map(|(id, _)| *id).collect();
        let expiry = self.expiry_mut(failed.node).filter(|expiry| expiry.term() == failed.term)?;
        expiry.retry_expiry(&ids, now);
        Some(())
    }

    /// The first uncommitted entry is committed, and the leader applies it.
    pub(super) fn commit_entry(&mut self, config: &ModelConfig) -> Option<()> {
        if self.uncommitted.is_empty() || !self.is_running(self.leader) {
            return None;
        }
        let entry = self.uncommitted.remove(0);
        let UncommittedEntry { term, ref content } = entry;
        self.index += 1;
        let (leader, index) = (self.leader, self.index);
        let command = match content {
            EntryContent::Blank => {
                Arc::make_mut(&mut self.table).skip(index);
                let expiry = match self.nodes[leader].old_expiry.take() {
                    Some(old) => self.continue_old_expiry(config, leader, &old),
                    None => self.new_leader_expiry(config, leader),
                };
                self.nodes[leader].leader_role = Some(LeaderRole { term, expiry: Some(Arc::new(expiry)) });
                if (0..self.nodes.len()).all(|node| self.expiry(node).is_some()) {
                    self.reach(Situation::TwoLeaders);
                }
                return Some(());
            }
            EntryContent::Request(request, id) => self.command(config, *request, *id),
            EntryContent::Expire(expiry) => {
                // The mutant names the term of the entry, so that the check of the lease table always succeeds.
                let expiry_term = if config.is(Mutant::ExpiryInAnyTerm) { term } else { expiry.term };
                Command::Expire { term: expiry_term, targets: expiry.targets.to_vec(), causes: vec![] }
            }
        };
        let mut events = Vec::new();
        let last_token = self.table.last_token();
        let table: &mut LeaseTable = Arc::make_mut(&mut self.table);
        let outcome = table.apply(index, term, &Entry { wall_unix_ms: 0, command }, &mut events);
        self.check_applied_entry(&entry, last_token, &outcome, &events);
        self.update_expiry(leader, &events);
        if let EntryContent::Request(RequestKind::Acquire, id) = entry.content {
            self.answer_acquire(term, id, &outcome);
        }
        Some(())
    }

    fn command(&self, config: &ModelConfig, request: RequestKind, id: ModelLeaseId) -> Command {
        let lease_id = id.lease_id();
        match request {
            RequestKind::Release => Command::Release { lease_id, exit_code: None },
            RequestKind::Cancel => Command::Cancel { lease_id },
            RequestKind::Acquire | RequestKind::Renew => Command::Acquire(Acquire {
                name: Name::new("name").unwrap(),
                lease_id,
                params: AcquireParams {
                    owner: Owner {
                        agent: AgentName::new(["a", "b"][id.client() % CLIENTS]).unwrap(),
                        node: NodeId::from_bits(id.client() as u64),
                    },
                    ttl_ms: u64::try_from(config.ttl().as_millis()).unwrap(),
                    wait: true,
                    metadata: Bytes::new(),
                    seen: match config.is(Mutant::RetryGetsNewIndex) {
                        true => self.index - 1,
                        false => self.seen[id.index()],
                    },
                    mode: Mode::Exclusive,
                    lock_delay_ms: 0,
                    period_ms: 0,
                    retry_failed: false,
                    late_ms: 0,
                    needs_durable_voters: false,
                    unused_lease_id: None,
                    slot: None,
                    watchdog: None,
                    set: None,
                    program: None,
                }
                .into(),
            }),
        }
    }

    /// Updates the leader's deadlines after an entry, as `agent/lessor.rs` does.
    fn update_expiry(&mut self, leader: usize, events: &[Event]) {
        let now = self.node_now(leader);
        let Some(expiry) = self.expiry_mut(leader) else { return };
        for event in events {
            match event {
                Event::Queued { lease_id, ttl_ms, .. } => {
                    expiry.start(*lease_id, None, Duration::from_millis(*ttl_ms), now);
                }
                Event::Granted { lease_id, token, ttl_ms, .. } => {
                    expiry.start(*lease_id, Some(*token), Duration::from_millis(*ttl_ms), now);
                }
                Event::Ended { lease_id, .. } | Event::LeftQueue { lease_id, .. } => expiry.remove(lease_id),
                Event::Bootstrapped { .. }
                | Event::LockDelayStarted { .. }
                | Event::LockDelayEnded { .. }
                | Event::Revoked { .. } => {}
            }
        }
    }

    /// The leader that appended an acquire answers it, if the client still waits.
    fn answer_acquire(&mut self, term: u64, id: ModelLeaseId, outcome: &Outcome) {
        if term != self.term || !self.is_acquiring(id) {
            return;
        }
        let response = match outcome {
            Outcome::Granted { token, .. } => ModelResponse::Granted(*token),
            Outcome::Queued { .. } => ModelResponse::Queued,
            _ => ModelResponse::Ended,
        };
        let state = MessageState::Answered(response);
        if !self.messages.iter().any(|message| message.id == id && message.state == state) {
            self.messages.push(Message {
                id,
                request: RequestKind::Acquire,
                is_awaited: true,
                term: self.term,
                state,
            });
        }
    }

    /// Whether the client waits for the response to its acquire with this lease id.
    pub(super) fn is_acquiring(&self, id: ModelLeaseId) -> bool {
        let client = id.client();
        self.last_id(client) == Some(id) && matches!(self.clients[client].phase, ClientPhase::Acquiring(_))
    }

    /// Whether an acquire with this lease id is in the log, but not committed.
    pub(super) fn has_uncommitted_acquire(&self, id: ModelLeaseId) -> bool {
        let is_acquire = |entry: &UncommittedEntry| matches!(entry.content, EntryContent::Request(RequestKind::Acquire, of) if of == id);
        self.uncommitted.iter().any(is_acquire)
    }
}
