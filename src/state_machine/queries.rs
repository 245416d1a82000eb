//! Reading a lease table.

use std::ops::Bound;

use super::{
    FinalState, HolderInfo, LeaseLocation, LeaseRecord, LeaseTable, LockDelay, LockDelayInfo, NameState,
    Waiter,
};
use crate::types::{AgentName, LeaseId, Name, NodeId, Token};

/// A granted lease and its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LeaseView<'a> {
    pub name: &'a Name,
    pub lease: &'a LeaseRecord,
    /// How many agents wait for the name.
    pub waiters: usize,
    /// How many leases the name has.
    pub holders: usize,
}

impl<'a> LeaseView<'a> {
    fn new(name: &'a Name, state: &'a NameState, lease: &'a LeaseRecord) -> Self {
        Self { name, lease, waiters: state.queue.len(), holders: state.holders.len() }
    }

    /// The lease as other agents see it: without its lease id.
    pub(crate) fn info(&self) -> HolderInfo {
        HolderInfo::new(self)
    }
}

/// The state of a lease id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LeaseIdState<'a> {
    Holding(LeaseView<'a>),
    Waiting {
        name: &'a Name,
        /// The position in the queue; 1 is next.
        position: u64,
    },
    Ended(FinalState),
    /// The table has never seen the id, or has forgotten it.
    Unknown,
}

/// A holder, a waiter or a lock delay, for the deadlines of the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ExpiryTarget {
    /// The token of a holder, the key of a lock delay, `None` for a waiter.
    pub token: Option<Token>,
    pub ttl_ms: u64,
    /// Revoked leases and lock delays can't be renewed.
    pub renewable: bool,
}

impl ExpiryTarget {
    pub(super) fn of_lease(lease: &LeaseRecord) -> Self {
        Self { token: Some(lease.token), ttl_ms: lease.ttl_ms, renewable: lease.revocation.is_none() }
    }

    pub(super) fn of_waiter(waiter: &Waiter) -> Self {
        Self { token: None, ttl_ms: waiter.ttl_ms, renewable: true }
    }

    fn of_lock_delay(lock_delay: &LockDelay) -> Self {
        Self { token: Some(lock_delay.key), ttl_ms: lock_delay.delay_ms, renewable: false }
    }
}

/// How much a table contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TableCounts {
    pub leases: usize,
    /// The waiters in all queues.
    pub waiters: usize,
    pub lock_delays: usize,
    /// The lease ids whose end is remembered.
    pub ended_ids: usize,
}

impl LeaseTable {
    /// Whether `Bootstrap` has been applied.
    pub(crate) fn is_bootstrapped(&self) -> bool {
        self.last_token.is_some()
    }

    /// The last token that was granted, or the token that `Bootstrap` started with. `None` before
    /// `Bootstrap`.
    pub(crate) fn last_token(&self) -> Option<Token> {
        self.last_token
    }

    /// The lease that this id holds.
    pub(crate) fn lease(&self, id: &LeaseId) -> Option<LeaseView<'_>> {
        match self.locations.get(id)? {
            LeaseLocation::Holder(name, token) => self.lease_with_token(name, *token),
            LeaseLocation::Waiter(..) => None,
        }
    }

    pub(crate) fn lease_with_token(&self, name: &Name, token: Token) -> Option<LeaseView<'_>> {
        let (name, state) = self.names.get_key_value(name)?;
        state.holders.get(token).map(|lease| LeaseView::new(name, state, lease))
    }

    /// The state of this lease id. For a waiter, this counts the waiters ahead of it.
    pub(crate) fn state(&self, id: &LeaseId) -> LeaseIdState<'_> {
        let state = match self.locations.get(id) {
            Some(LeaseLocation::Holder(name, token)) => {
                self.lease_with_token(name, *token).map(LeaseIdState::Holding)
            }
            Some(LeaseLocation::Waiter(name, ticket)) => {
                self.names.get_key_value(name).and_then(|(name, state)| {
                    Some(LeaseIdState::Waiting { name, position: state.queue.position(*ticket)? })
                })
            }
            None => self.tombstones.get(id).map(LeaseIdState::Ended),
        };
        state.unwrap_or(LeaseIdState::Unknown)
    }

    /// Everything that can expire. A new leader starts a deadline for each.
    pub(crate) fn expiry_targets(&self) -> impl Iterator<Item = (LeaseId, ExpiryTarget)> + '_ {
        self.names.values().flat_map(|state| {
            let leases = state.holders.iter().map(|lease| (lease.lease_id, ExpiryTarget::of_lease(lease)));
            let lock_delay = state.lock_delay.iter();
            let lock_delay = lock_delay.map(|delay| (delay.lease_id, ExpiryTarget::of_lock_delay(delay)));
            let waiters = state.queue.iter().map(|waiter| (waiter.lease_id, ExpiryTarget::of_waiter(waiter)));
            leases.chain(lock_delay).chain(waiters)
        })
    }

    /// The longest ttl of all leases and waiters, or 0. It reads the whole table.
    pub(crate) fn longest_ttl_ms(&self) -> u64 {
        let of_name = |state: &std::sync::Arc<NameState>| {
            let leases = state.holders.iter().map(|lease| lease.ttl_ms);
            leases.chain(state.queue.iter().map(|waiter| waiter.ttl_ms)).max()
        };
        self.names.values().filter_map(of_name).max().unwrap_or(0)
    }

    /// The ids of all leases and waiters of a node.
    pub(crate) fn lease_ids_of(&self, node: NodeId) -> impl Iterator<Item = LeaseId> + '_ {
        self.names.values().flat_map(move |state| {
            let leases = state.holders.iter().map(|lease| (lease.owner.node, lease.lease_id));
            let waiters = state.queue.iter().map(|waiter| (waiter.owner.node, waiter.lease_id));
            leases.chain(waiters).filter(move |(owner, _)| *owner == node).map(|(_, id)| id)
        })
    }

    /// The number of leases and queue entries that an agent has.
    pub(crate) fn count_of_agent(&self, agent: &AgentName) -> usize {
        self.usage.count_of_agent(agent)
    }

    /// The lease on this name. If there are several, the one that was granted first.
    pub(crate) fn holder(&self, name: &Name) -> Option<LeaseView<'_>> {
        self.holders(name).next()
    }

    /// All leases on this name, by token.
    pub(crate) fn holders(&self, name: &Name) -> impl Iterator<Item = LeaseView<'_>> + '_ {
        let found = self.names.get_key_value(name).into_iter();
        found.flat_map(|(name, state)| {
            state.holders.iter().map(move |lease| LeaseView::new(name, state, lease))
        })
    }

    /// The lock delay of this name, if it is in one.
    pub(crate) fn lock_delay(&self, name: &Name) -> Option<LockDelayInfo> {
        self.names.get(name)?.lock_delay.as_deref().map(LockDelayInfo::new)
    }

    /// The waiters for this name, the next one first.
    pub(crate) fn waiters(&self, name: &Name) -> impl Iterator<Item = &Waiter> + '_ {
        self.names.get(name).into_iter().flat_map(|state| state.queue.iter())
    }

    /// How many agents wait for this name.
    pub(crate) fn waiter_count(&self, name: &Name) -> usize {
        self.names.get(name).map_or(0, |state| state.queue.len())
    }

    /// The leases on names with this prefix, by name and token. With `after`, the page behind that lease.
    pub(crate) fn leases<'a>(
        &'a self,
        prefix: &'a str,
        after: Option<(&'a Name, Token)>,
    ) -> impl Iterator<Item = LeaseView<'a>> + 'a {
        let after = after.filter(|(name, _)| name.as_str() >= prefix);
        let from = after.map_or(prefix, |(name, _)| name.as_str());
        let names = self.names.range::<str, _>((Bound::Included(from), Bound::Unbounded));
        names.take_while(move |(name, _)| name.as_str().starts_with(prefix)).flat_map(move |(name, state)| {
            let listed = after.filter(|(last, _)| *last == name).map_or(Token::new(0), |(_, token)| token);
            state.holders.after(listed).map(move |lease| LeaseView::new(name, state, lease))
        })
    }

    pub(crate) fn counts(&self) -> TableCounts {
        TableCounts {
            leases: self.locations.len() - self.waiter_count,
            waiters: self.waiter_count,
            lock_delays: self.lock_delays.len(),
            ended_ids: self.tombstones.len(),
        }
    }

    /// How many leases, waiters and lock delays there are together. `TableLimits::leases` limits this number.
    pub(super) fn total_count(&self) -> usize {
        self.locations.len() + self.lock_delays.len()
    }
}
