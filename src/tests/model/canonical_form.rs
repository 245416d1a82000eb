//! Defines which states are equal. The model checker visits only one of several equal states.
//!
//! States are equal if they have the same future. So the canonical form contains no absolute numbers:
//!
//! - A moment is written as its distance from the present reading of the same clock. If the distance is too long to
//!   matter, all moments are the same.
//! - A term is written as its distance from the latest term, and a token as its distance from the last one.
//! - The two clients can be exchanged, and so can the two nodes.

use std::{
    cmp::Ordering,
    hash::{Hash, Hasher},
    time::Duration,
};

use super::{
    config::{CLIENTS, NODES, UNIT, holder_drift},
    mutants::Mutant,
    state::{
        ClientPhase, EntryContent, LeaderRole, Message, MessageState, ModelLeaseId, ModelNode, ModelResponse,
        ModelState, PendingExpiry, RequestKind,
    },
};
use crate::{
    expiry::leader::view::DeadlineView,
    state_machine::LeaseIdState,
    types::{LeaseId, Moment, Token},
};

impl Hash for ModelState {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write(&self.canonical_form());
    }
}

impl PartialEq for ModelState {
    fn eq(&self, other: &Self) -> bool {
        self.canonical_form() == other.canonical_form()
    }
}

/// Writes the canonical form of a state.
struct Writer<'a> {
    state: &'a ModelState,
    /// The new number of each client and node.
    clients: [usize; CLIENTS],
    nodes: [usize; NODES],
    bytes: Vec<u8>,
}

impl<'a> Writer<'a> {
    /// Writes the whole state.
    ///
    /// The clients are numbered in the order of their own bytes. If these are equal, the smaller of the two possible
    /// results counts. The nodes always differ, because one of them is the latest leader.
    fn write(state: &'a ModelState) -> Vec<u8> {
        let [a, b] = [0, 1].map(|client| {
            let mut writer = Self::new(state, [0, 1]);
            writer.write_client(client);
            writer.bytes
        });
        match a.cmp(&b) {
            Ordering::Less => Self::write_with_numbers(state, [0, 1], &[a, b]),
            Ordering::Greater => Self::write_with_numbers(state, [1, 0], &[b, a]),
            Ordering::Equal => {
                let clients = [a, b];
                let exchanged = Self::write_with_numbers(state, [1, 0], &clients);
                Self::write_with_numbers(state, [0, 1], &clients).min(exchanged)
            }
        }
    }

    fn new(state: &'a ModelState, clients: [usize; CLIENTS]) -> Self {
        let nodes = if state.leader == 0 { [0, 1] } else { [1, 0] };
        Self { state, clients, nodes, bytes: Vec::with_capacity(256) }
    }

    /// Writes the state with these numbers for the clients. `client_bytes` has the bytes of each client.
    fn write_with_numbers(
        state: &'a ModelState,
        clients: [usize; CLIENTS],
        client_bytes: &[Vec<u8>; CLIENTS],
    ) -> Vec<u8> {
        let mut writer = Self::new(state, clients);
        writer.bytes.extend(client_bytes.concat());
        writer.write_node(state.leader);
        writer.write_node(1 - state.leader);
        writer.write_log();
        writer.write_messages();
        let budget = state.budget;
        writer.bytes.extend([
            state.violations,
            budget.elections,
            budget.stalls,
            budget.duplicates,
            budget.expiry_failures,
            budget.quorum_losses,
            budget.cancels,
            budget.releases,
        ]);
        writer.bytes
    }

    fn put(&mut self, number: usize) {
        self.bytes.push(u8::try_from(number).unwrap());
    }

    fn id(&self, id: ModelLeaseId) -> u8 {
        u8::try_from(ModelLeaseId::new(self.clients[id.client()], id.serial()).index()).unwrap()
    }

    fn token(&self, token: Option<Token>) -> u8 {
        let distance = |token| Some(self.state.table.last_token()?.get() - Token::get(token));
        token.and_then(distance).map_or(u8::MAX, |distance| u8::try_from(distance).unwrap())
    }

    fn write_client(&mut self, number: usize) {
        let state = self.state;
        let now = state.client_now(number);
        let ttl = state.ttl();
        let age = |sent: Moment| now.since(sent);
        // A client uses a lease only after a recent grant or renewal. All older ones are the same.
        let recent_age = |sent: Moment| if age(sent) < ttl / 3 { units(age(sent)) } else { u8::MAX - 1 };
        let client = &state.clients[number];
        self.put(state.clock_rates.clients[number] as usize);
        let (tag, token, time, renewal_age) = match &client.phase {
            ClientPhase::Idle => (0, None, 0, None),
            ClientPhase::Acquiring(sent) => (1, None, recent_age(*sent), None),
            // A waiter has no deadline of its own. For renewals, it matters only whether it can send one at this moment.
            ClientPhase::Waiting(sent) => {
                (2, None, recent_age(*sent), client.renewal_sent.map(|sent| u8::from(sent < now)))
            }
            ClientPhase::Confirming(token) => (3, Some(*token), 0, client.renewal_sent.map(recent_age)),
            ClientPhase::Holding(token, expiry) => {
                let remaining = expiry.deadline().since(now);
                // A renewal that was sent before this time does not extend the lease.
                let max_age = if remaining.is_zero() {
                    Duration::ZERO
                } else {
                    holder_drift(state.mutant).shorten(ttl)
                };
                let renewal_age = client.renewal_sent.map(|sent| units(age(sent).min(max_age)));
                (4, Some(*token), units(remaining), renewal_age)
            }
        };
        let renewal_age = renewal_age.unwrap_or(u8::MAX);
        let token = self.token(token);
        self.bytes.extend([tag, token, time, renewal_age]);
        self.put(client.ids_used);
        self.put(client.ids_max);
        for serial in 0..client.ids_used {
            self.write_lease_id(ModelLeaseId::new(number, serial));
        }
    }

    /// Writes the state of a lease id in the lease table, and the data that the rules need.
    fn write_lease_id(&mut self, id: ModelLeaseId) {
        let state = self.state;
        let (tag, number) = match state.table.state(&id.lease_id()) {
            LeaseIdState::Holding(view) => (0, self.token(Some(view.lease.token))),
            LeaseIdState::Waiting { position, .. } => (1, u8::try_from(position).unwrap()),
            LeaseIdState::Ended(_) => (2, 0),
            LeaseIdState::Unknown => (3, 0),
        };
        let is_live = tag < 2;
        let since_renewal = if is_live { state.tick - state.last_renewal[id.index()] } else { 0 };
        let has_ended = state.ended >> id.index() & 1;
        self.bytes.extend([
            tag,
            number,
            u8::try_from(since_renewal.min(state.ttl_ticks)).unwrap(),
            has_ended,
        ]);
        // The table remembers ended lease ids in order. This matters only for an acquire that can still be appended:
        // will its lease id be forgotten before?
        let seen = state.seen[id.index()];
        if state.table.horizon() > 0 || state.forgets_ended_ids {
            let position = state.table.ended_ids().position(|(_, lease)| lease == id.lease_id());
            let ended_later = state.table.ended_ids().filter(|(index, _)| *index > seen).count();
            let is_too_old = seen < state.table.horizon();
            let can_be_appended = state.can_append_acquire(id);
            self.put(position.map_or(0, |position| 1 + position));
            self.put(if can_be_appended { 1 + ended_later } else { 0 });
            self.put(usize::from(can_be_appended && is_too_old));
        }
    }

    fn write_node(&mut self, number: usize) {
        let state = self.state;
        let ModelNode { leader_role, stalled_since, old_expiry } = &state.nodes[number];
        self.put(state.clock_rates.nodes[number] as usize);
        self.put(stalled_since.map_or(0, |since| 1 + usize::try_from(state.tick - since).unwrap()));
        let now = state.node_now(number);
        if let Some(role) = leader_role {
            self.put(1 + usize::try_from(state.term - role.term).unwrap());
            self.write_leader_role(role, now);
        } else {
            self.put(0);
        }
        if let Some(old_expiry) = old_expiry {
            self.put(u8::MAX.into());
            self.write_deadlines(old_expiry.deadline_views(), now);
        }
    }

    fn write_leader_role(&mut self, role: &LeaderRole, now: Moment) {
        let Some(expiry) = &role.expiry else { return self.put(0) };
        let readings = expiry.readings_view();
        let paused_since = readings.paused_since.map_or(u8::MAX, |since| relative_to(now, since));
        self.put(1);
        self.bytes.extend([paused_since, units(readings.counted_delay)]);
        // Without a deadline these don't matter, because the next deadline resets them.
        if expiry.deadline_views().next().is_some() {
            self.bytes.extend([relative_to(now, readings.latest), relative_to(now, readings.last_wake)]);
        }
        self.write_deadlines(expiry.deadline_views(), now);
    }

    fn write_deadlines(&mut self, deadlines: impl Iterator<Item = DeadlineView>, now: Moment) {
        let mut all: Vec<_> = deadlines
            .map(|deadline| {
                // If the expiry fails, it is proposed again after now. An earlier deadline does not matter.
                let at = if deadline.expiring { deadline.at.max(now) } else { deadline.at };
                let state = u8::from(deadline.renewable) + 2 * u8::from(deadline.expiring);
                [self.id(deadline.id.into()), self.token(deadline.token), relative_to(now, at), state]
            })
            .collect();
        all.sort_unstable();
        self.put(all.len());
        self.bytes.extend(all.as_flattened());
    }

    fn write_log(&mut self) {
        let state = self.state;
        self.put(state.uncommitted.len());
        for entry in &state.uncommitted {
            self.put(usize::try_from(state.term - entry.term).unwrap());
            match &entry.content {
                EntryContent::Blank => self.put(u8::MAX.into()),
                EntryContent::Request(request, id) => {
                    let id = self.id(*id);
                    self.bytes.extend([*request as u8, id]);
                }
                EntryContent::Expire(expiry) => {
                    let expiry = self.expiry(expiry);
                    self.bytes.extend(expiry);
                }
            }
        }
        let mut expiries: Vec<_> = state.expiries.iter().map(|expiry| self.expiry(expiry)).collect();
        expiries.sort_unstable();
        self.put(expiries.len());
        self.bytes.extend(expiries.into_iter().flatten());
    }

    fn expiry(&self, expiry: &PendingExpiry) -> Vec<u8> {
        let term_distance = u8::try_from(self.state.term - expiry.term).unwrap();
        let targets = self.state.existing_targets(expiry);
        let mut targets: Vec<_> =
            targets.map(|(id, token)| [self.id(id.into()), self.token(token)]).collect();
        targets.sort_unstable();
        let node = u8::try_from(self.nodes[expiry.node]).unwrap();
        let mut bytes = vec![u8::MAX - 1, node, term_distance, u8::try_from(targets.len()).unwrap()];
        bytes.extend(targets.as_flattened());
        bytes
    }

    fn write_messages(&mut self) {
        let mut all: Vec<[u8; 6]> = self.state.messages.iter().map(|message| self.message(message)).collect();
        all.sort_unstable();
        self.put(all.len());
        self.bytes.extend(all.as_flattened());
    }

    fn message(&self, message: &Message) -> [u8; 6] {
        let state = self.state;
        let node_number = |node: usize| u8::try_from(self.nodes[node]).unwrap();
        let age = |node: usize, at: Moment| u8::try_from(state.tick - state.tick_at(node, at)).unwrap();
        let (tag, node, number) = match message.state {
            MessageState::InNetwork => (0, 0, 0),
            MessageState::InSocket { node } => (1, node_number(node), 0),
            MessageState::Received { node, at } => (2, node_number(node), age(node, at)),
            MessageState::Confirmed { node, at, term } => {
                let term_distance = u8::try_from(state.term - term).unwrap();
                (3 + term_distance, node_number(node), age(node, at))
            }
            MessageState::Answered(ModelResponse::Granted(token)) => (101, 0, self.token(Some(token))),
            MessageState::Answered(response) => {
                let number = match response {
                    ModelResponse::Granted(_) | ModelResponse::Queued => 0,
                    ModelResponse::Ended => 1,
                    ModelResponse::Renewed => 2,
                    ModelResponse::RenewalRejected => 3,
                };
                (100, 0, number)
            }
        };
        let is_open_renewal = message.request == RequestKind::Renew && tag < 3;
        let term_distance =
            if is_open_renewal { u8::try_from(state.term - message.term).unwrap() } else { 0 };
        [
            self.id(message.id),
            message.request as u8,
            u8::from(message.is_awaited) + 2 * term_distance,
            tag,
            node,
            number,
        ]
    }
}

impl ModelState {
    /// These bytes are the same for equal states only.
    pub(super) fn canonical_form(&self) -> Vec<u8> {
        Writer::write(self)
    }

    /// The targets of an expiry that still exist in the lease table. The others have ended for ever.
    pub(super) fn existing_targets<'a>(
        &'a self,
        expiry: &'a PendingExpiry,
    ) -> impl Iterator<Item = (LeaseId, Option<Token>)> + 'a {
        expiry.targets.iter().copied().filter(|(id, token)| self.is_in_table(*id, *token))
    }

    fn is_in_table(&self, id: LeaseId, token: Option<Token>) -> bool {
        self.table.expiry_target(&id).is_some_and(|target| target.token == token)
    }

    /// Whether a deadline can still have an effect. On a deposed leader, its lease must be unchanged, or a renewal of
    /// the lease must be in progress there.
    pub(super) fn is_deadline_relevant(&self, node: usize, deadline: &DeadlineView) -> bool {
        let is_its_renewal =
            |message: &Message| message.id.lease_id() == deadline.id && message.state.node() == Some(node);
        self.is_in_table(deadline.id, deadline.token)
            || self.leader == node
            || self.mutant == Some(Mutant::RenewalWithoutQuorum)
            || self.messages.iter().any(is_its_renewal)
    }

    /// Whether an acquire with this lease id can still be appended to the log.
    fn can_append_acquire(&self, id: ModelLeaseId) -> bool {
        let is_acquire = |message: &Message| message.id == id && message.request == RequestKind::Acquire;
        self.is_acquiring(id) || self.has_uncommitted_acquire(id) || self.messages.iter().any(is_acquire)
    }
}

fn units(span: Duration) -> u8 {
    const NANOS_PER_UNIT: u64 = UNIT.as_nanos() as u64;
    let nanos = u64::try_from(span.as_nanos()).unwrap();
    debug_assert_eq!(nanos % NANOS_PER_UNIT, 0);
    u8::try_from(nanos / NANOS_PER_UNIT).unwrap()
}

/// The distance of a moment from now, in units: 100 is now, and 0 is everything that is long past.
fn relative_to(now: Moment, moment: Moment) -> u8 {
    match now.since(moment) {
        Duration::ZERO => 100 + units(moment.since(now)),
        age => 100 - units(age.min(100 * UNIT)),
    }
}
