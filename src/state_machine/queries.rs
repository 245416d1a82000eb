//! Reading a lease table: lease ids, counts, and everything at once. `listings.rs` reads by name.

use super::{
    FinalState, LeaseLocation, LeaseRecord, LeaseTable, LeaseView, LockDelay, LockDelayInfo, Waiter,
};
use crate::types::{AgentName, LeaseId, Name, NameSet, Token};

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
    fn of_lease(lease: &LeaseRecord) -> Self {
        Self { token: Some(lease.token), ttl_ms: lease.ttl_ms, renewable: lease.revocation.is_none() }
    }

    fn of_waiter(waiter: &Waiter) -> Self {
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

    /// The lease that this id holds; a set under its first name.
    pub(crate) fn lease(&self, id: &LeaseId) -> Option<LeaseView<'_>> {
        match self.locations.get(id)? {
            LeaseLocation::Holder(name, token) => self.lease_with_token(name, *token),
            LeaseLocation::SetHolder(token) => {
                self.lease_with_token(self.set_with_token(*token)?.first(), *token)
            }
            LeaseLocation::Waiter(..) | LeaseLocation::SetWaiter(_) => None,
        }
    }

    /// The names of the lease with this token, if it is one on a set.
    pub(crate) fn set_with_token(&self, token: Token) -> Option<&NameSet> {
        self.sets.leases.get(&token.get()).map(|held| &held.set)
    }

    pub(crate) fn is_waiting(&self, id: &LeaseId) -> bool {
        matches!(self.locations.get(id), Some(LeaseLocation::Waiter(..) | LeaseLocation::SetWaiter(_)))
    }

    /// The waiter with this lease id.
    pub(super) fn waiter(&self, id: &LeaseId) -> Option<&Waiter> {
        match self.locations.get(id)? {
            LeaseLocation::Waiter(name, ticket) => self.names.get(name)?.queue.get(*ticket),
            LeaseLocation::SetWaiter(order) => self.sets.waiters.get(order).map(|waiting| &waiting.waiter),
            LeaseLocation::Holder(..) | LeaseLocation::SetHolder(_) => None,
        }
    }

    /// The position of a waiter; 1 is next. That of a set is the worst at its names and roots, or the best if any will do.
    pub(super) fn position(&self, id: &LeaseId) -> Option<u64> {
        match self.locations.get(id)? {
            LeaseLocation::Waiter(name, ticket) => Some(self.position_at(name, *ticket)),
            LeaseLocation::SetWaiter(order) => {
                let set = &self.sets.waiters.get(order)?.set;
                let positions = set.members().iter().map(|member| self.position_at(&member.name, *order));
                if set.is_any() { positions.min() } else { positions.max() }
            }
            LeaseLocation::Holder(..) | LeaseLocation::SetHolder(_) => None,
        }
    }

    /// The state of this lease id. For a waiter, this counts the waiters ahead of it.
    pub(crate) fn state(&self, id: &LeaseId) -> LeaseIdState<'_> {
        let waiting = |name| Some(LeaseIdState::Waiting { name, position: self.position(id)? });
        let state = match self.locations.get(id) {
            Some(LeaseLocation::Holder(..) | LeaseLocation::SetHolder(_)) => {
                self.lease(id).map(LeaseIdState::Holding)
            }
            Some(LeaseLocation::Waiter(name, _)) => waiting(name),
            Some(LeaseLocation::SetWaiter(order)) => {
                self.sets.waiters.get(order).and_then(|one| waiting(one.set.first()))
            }
            None => self.tombstones.get(id).map(LeaseIdState::Ended),
        };
        state.unwrap_or(LeaseIdState::Unknown)
    }

    pub(super) fn all_leases(&self) -> impl Iterator<Item = &LeaseRecord> + '_ {
        let plain = self.names.values().flat_map(|state| state.holders.iter());
        plain.chain(self.sets.leases.values().map(|held| &held.lease))
    }

    pub(super) fn all_waiters(&self) -> impl Iterator<Item = &Waiter> + '_ {
        let plain = self.names.values().flat_map(|state| state.queue.iter());
        plain.chain(self.sets.waiters.values().map(|waiting| &waiting.waiter))
    }

    pub(super) fn all_lock_delays(&self) -> impl Iterator<Item = &LockDelay> + '_ {
        self.names.values().filter_map(|state| state.lock_delay.as_deref())
    }

    /// The holder, waiter or lock delay with this lease id.
    pub(crate) fn expiry_target(&self, id: &LeaseId) -> Option<ExpiryTarget> {
        match self.locations.get(id) {
            Some(LeaseLocation::Holder(name, token)) => {
                self.names.get(name)?.holders.get(*token).map(ExpiryTarget::of_lease)
            }
            Some(LeaseLocation::SetHolder(token)) => {
                self.sets.leases.get(&token.get()).map(|held| ExpiryTarget::of_lease(&held.lease))
            }
            Some(LeaseLocation::Waiter(..) | LeaseLocation::SetWaiter(_)) => {
                self.waiter(id).map(ExpiryTarget::of_waiter)
            }
            None => {
                let name = self.lock_delays.get(id)?;
                self.names.get(name)?.lock_delay.as_deref().map(ExpiryTarget::of_lock_delay)
            }
        }
    }

    /// The ttl in milliseconds and the lease id of everything that can expire, in ascending order from this pair on.
    pub(crate) fn ids_by_ttl(&self, from: (u64, LeaseId)) -> impl Iterator<Item = (u64, LeaseId)> + '_ {
        self.by_ttl.iter_from(from)
    }

    /// Everything that can expire.
    pub(crate) fn expiry_targets(&self) -> impl Iterator<Item = (LeaseId, ExpiryTarget)> + '_ {
        let leases = self.all_leases().map(|lease| (lease.lease_id, ExpiryTarget::of_lease(lease)));
        let delays = self.all_lock_delays().map(|delay| (delay.lease_id, ExpiryTarget::of_lock_delay(delay)));
        let waiters = self.all_waiters().map(|waiter| (waiter.lease_id, ExpiryTarget::of_waiter(waiter)));
        leases.chain(delays).chain(waiters)
    }

    /// The longest ttl of all leases and waiters, or 0. It reads the whole table.
    pub(crate) fn longest_ttl_ms(&self) -> u64 {
        let leases = self.all_leases().map(|lease| lease.ttl_ms);
        leases.chain(self.all_waiters().map(|waiter| waiter.ttl_ms)).max().unwrap_or(0)
    }

    /// The longest ttl of the leases that were granted after this time, in milliseconds since 1970.
    pub(crate) fn longest_ttl_granted_after_ms(&self, unix_ms: u64) -> u64 {
        let later = self.all_leases().filter(|lease| lease.granted_at_unix_ms > unix_ms);
        later.map(|lease| lease.ttl_ms).max().unwrap_or(0)
    }

    /// For injected bugs: the ids of the leases and waiters of a node, except [guards](LeaseId::is_guard).
    #[cfg(feature = "chaos")]
    pub(crate) fn lease_ids_of(&self, node: crate::types::NodeId) -> impl Iterator<Item = LeaseId> + '_ {
        let leases = self.all_leases().map(|lease| (lease.owner.node, lease.lease_id));
        let waiters = self.all_waiters().map(|waiter| (waiter.owner.node, waiter.lease_id));
        leases.chain(waiters).filter(move |(owner, id)| *owner == node && !id.is_guard()).map(|(_, id)| id)
    }

    /// The number of names that the leases and waiters of an agent have.
    pub(crate) fn count_of_agent(&self, agent: &AgentName) -> usize {
        self.usage.count_of_agent(agent)
    }

    /// The lock delay of this name, if it is in one.
    pub(crate) fn lock_delay(&self, name: &Name) -> Option<LockDelayInfo> {
        self.names.get(name)?.lock_delay.as_deref().map(LockDelayInfo::new)
    }

    pub(crate) fn counts(&self) -> TableCounts {
        TableCounts {
            leases: self.locations.len() - self.waiter_count,
            waiters: self.waiter_count,
            lock_delays: self.lock_delays.len(),
            ended_ids: self.tombstones.len(),
        }
    }

    /// How many names the leases and waiters have together.
    pub(crate) fn name_count(&self) -> usize {
        self.locations.len() + self.usage.more_names
    }

    /// How many names the leases, waiters and lock delays have together. `TableLimits::leases` limits this number.
    pub(super) fn total_count(&self) -> usize {
        self.name_count() + self.lock_delays.len()
    }
}
