//! The rules that must always hold, and the situations that a run must reach. A run that misses one proves little.

use stateright::Property;

use super::{
    Protocol,
    config::CLIENTS,
    state::{ClientPhase, EntryContent, ModelLeaseId, ModelState, UncommittedEntry},
};
use crate::{
    state_machine::{Event, Outcome},
    types::Token,
};

/// A rule that a single step can violate. Rules L1 and L5 are checked in each state instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rule {
    /// L2.
    TokensIncrease,
    /// L4.
    NoEarlyExpiry,
    /// L7.
    EndedIdsStayEnded,
    /// The invariants that the lease table checks itself.
    TableInvariants,
}

macro_rules! situations {
    ($($situation:ident: $description:literal,)*) => {
        /// A situation that a run may have to reach.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(super) enum Situation {
            $(#[doc = $description] $situation,)*
        }

        const SITUATIONS: &[(Situation, &str, fn(&Protocol, &ModelState) -> bool)] = &[
            $((Situation::$situation, $description, is_reached::<{ Situation::$situation as u32 }>),)*
        ];
    };
}

situations! {
    GrantAfterExpiry: "a lease expires, and a waiter gets it",
    GrantAfterRelease: "a lease is released, and a waiter gets it",
    RenewalDuringExpiry: "a renewal arrives while the expiry of its lease is being proposed",
    RenewalAfterDeadline: "a renewal arrives after the leader's deadline, but before the timer wakes up, and succeeds",
    RenewalByDeposedLeader: "a deposed leader confirms a renewal that was sent before the election",
    OldExpiryIgnored: "the lease table ignores the expiry of a deposed leader because of its term",
    ExpiryByNextLeader: "an expiry is committed by the next leader",
    ShortWait: "a waiter gets the lease so soon that it counts from its acquire",
    LeaseConfirmed: "a waiter gets the lease, and a renewal confirms it",
    ConfirmationRejected: "a waiter gets the lease, but the lease ends before a renewal confirms it",
    DuplicateAnswered: "a duplicate of a request is answered without a change",
    AcquireTooOld: "an acquire is refused because the lease table may have forgotten its lease id",
    TwoLeaders: "two nodes believe that they are the leader",
    RenewalRetried: "a renewal is lost, and the next one succeeds in time",
    ResponseAfterDeadline: "the response to a renewal arrives after the holder's deadline",
    StallWithUnreadRenewals: "a leader is stalled while renewals wait in its sockets",
    QuorumRegained: "a leader loses contact with the quorum, and regains it",
    WaiterExpired: "a waiter expires in the queue",
}

/// Whether the last step reached the situation with this number.
fn is_reached<const SITUATION: u32>(_: &Protocol, state: &ModelState) -> bool {
    state.reached >> SITUATION & 1 == 1
}

/// The situations as properties for the model checker.
pub(super) fn sometimes(situations: &[Situation]) -> impl Iterator<Item = Property<Protocol>> + '_ {
    let selected = SITUATIONS.iter().filter(move |(situation, ..)| situations.contains(situation));
    selected.map(|(_, description, condition)| Property::sometimes(description, *condition))
}

pub(super) const ONE_HOLDER: &str = "L1: at most one client can use the lease";
pub(super) const TOKENS_INCREASE: &str = "L2: each grant gets a larger token";
pub(super) const NO_EARLY_EXPIRY: &str = "L4: no lease expires early";
pub(super) const HOLDER_IN_TABLE: &str =
    "L5: a client that can use the lease is its holder in the lease table";
pub(super) const ENDED_IDS_STAY_ENDED: &str = "L7: a lease id that has ended is never used again";
pub(super) const TABLE_INVARIANTS: &str = "the invariants of the lease table hold";

/// The rules that must hold in every state.
pub(super) fn always() -> impl Iterator<Item = Property<Protocol>> {
    fn holds(state: &ModelState, rule: Rule) -> bool {
        state.violations >> rule as u8 & 1 == 0
    }
    [
        Property::always(ONE_HOLDER, |_, state: &ModelState| state.active_holders().count() <= 1),
        Property::always(TOKENS_INCREASE, |_, state: &ModelState| holds(state, Rule::TokensIncrease)),
        Property::always(NO_EARLY_EXPIRY, |_, state: &ModelState| holds(state, Rule::NoEarlyExpiry)),
        Property::always(HOLDER_IN_TABLE, |_, state: &ModelState| {
            state.active_holders().all(|client| state.is_holder_in_table(client))
        }),
        Property::always(ENDED_IDS_STAY_ENDED, |_, state: &ModelState| holds(state, Rule::EndedIdsStayEnded)),
        Property::always(TABLE_INVARIANTS, |_, state: &ModelState| holds(state, Rule::TableInvariants)),
    ]
    .into_iter()
}

impl ModelState {
    /// The clients whose [`check`](crate::expiry::holder::HolderExpiry::check) succeeds now. It is called on a copy,
    /// because a check can end the lease.
    pub(super) fn active_holders(&self) -> impl Iterator<Item = usize> + '_ {
        (0..CLIENTS).filter(|&client| match &self.clients[client].phase {
            ClientPhase::Holding(_, expiry) => expiry.clone().check(self.client_now(client)).is_ok(),
            _ => false,
        })
    }

    fn is_holder_in_table(&self, client: usize) -> bool {
        let lease = self.last_id(client).and_then(|id| self.table.lease(&id.lease_id()));
        let table_token = lease.map(|view| view.lease.token);
        matches!(&self.clients[client].phase, ClientPhase::Holding(token, _) if table_token == Some(*token))
    }

    /// Checks the rules after an entry was applied, and records the situations that it reached.
    pub(super) fn check_applied_entry(
        &mut self,
        entry: &UncommittedEntry,
        last_token: Option<Token>,
        outcome: &Outcome,
        events: &[Event],
    ) {
        if self.table.check_invariants().is_err() {
            self.violate(Rule::TableInvariants);
        }
        let is_expiry = matches!(entry.content, EntryContent::Expire(_));
        let (mut has_grant, mut has_end) = (false, false);
        for event in events {
            match event {
                Event::Queued { lease_id, .. } => self.start_lease_id((*lease_id).into()),
                Event::Granted { lease_id, token, from_queue, .. } => {
                    // A waiter's time counts from its request or its last renewal, also after the grant.
                    if !from_queue {
                        self.start_lease_id((*lease_id).into());
                    }
                    has_grant = true;
                    if Some(*token) <= last_token {
                        self.violate(Rule::TokensIncrease);
                    }
                }
                Event::Ended { lease_id, .. } | Event::LeftQueue { lease_id, .. } => {
                    let id = ModelLeaseId::from(*lease_id);
                    self.ended |= 1 << id.index();
                    let since_renewal = self.tick - self.last_renewal[id.index()];
                    if is_expiry && since_renewal < self.ttl_ticks {
                        self.violate(Rule::NoEarlyExpiry);
                    }
                    has_end |= matches!(event, Event::Ended { .. });
                    if is_expiry && matches!(event, Event::LeftQueue { .. }) {
                        self.reach(Situation::WaiterExpired);
                    }
                }
                _ => {}
            }
        }
        match (&entry.content, outcome) {
            (EntryContent::Request(_, id), Outcome::CancelledInAdvance) => self.ended |= 1 << id.index(),
            (EntryContent::Request(..), Outcome::TooOld { .. }) => self.reach(Situation::AcquireTooOld),
            (
                EntryContent::Request(..),
                Outcome::AlreadyEnded { .. } | Outcome::Granted { .. } | Outcome::Queued { .. },
            ) if events.is_empty() => {
                self.reach(Situation::DuplicateAnswered);
            }
            (EntryContent::Expire(_), Outcome::WrongTerm { .. }) => self.reach(Situation::OldExpiryIgnored),
            (EntryContent::Expire(_), Outcome::Expired { count: 1.. }) if entry.term < self.term => {
                self.reach(Situation::ExpiryByNextLeader);
            }
            _ => {}
        }
        if has_grant && has_end {
            self.reach(if is_expiry { Situation::GrantAfterExpiry } else { Situation::GrantAfterRelease });
        }
    }

    fn start_lease_id(&mut self, id: ModelLeaseId) {
        if self.ended >> id.index() & 1 == 1 {
            self.violate(Rule::EndedIdsStayEnded);
        }
        self.last_renewal[id.index()] = self.tick;
    }
}
