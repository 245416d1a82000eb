//! Methods of the lease table that only a simulation uses (feature `chaos`).

use std::sync::Arc;

use super::{Command, LeaseTable, RareOptions, Tombstones};
use crate::{
    runtime::injected_bug::{InjectedBug, injected, is_injected},
    types::{LeaseId, Mode, Token},
};

impl LeaseTable {
    pub(super) fn note_sweep(&mut self, command: &Command) {
        if let Command::Grant { swept_at, .. } | Command::JudgedAcquire { swept_at, .. } = command {
            self.last_sweep = (self.applied, *swept_at);
        }
    }

    /// If the last command is the result of a sweep: the index of the table that the sweep has looked at.
    pub(crate) fn swept_at(&self) -> Option<u64> {
        let (index, swept_at) = self.last_sweep;
        (index == self.applied).then_some(swept_at)
    }

    /// The mode and the options of a holder or waiter.
    pub(crate) fn options_of(&self, id: &LeaseId) -> Option<(Mode, RareOptions)> {
        let of_lease = self.lease(id).map(|view| (view.lease.mode, &view.lease.options));
        let (mode, options) =
            of_lease.or_else(|| self.waiter(id).map(|waiter| (waiter.mode, &waiter.options)))?;
        Some((mode, RareOptions::clone(options)))
    }

    /// The snapshot that a table with an injected bug would write: without tokens, ended ids or waiters.
    /// `None` if no such bug is injected.
    pub(crate) fn snapshot_with_bug(bytes: &[u8]) -> Option<Vec<u8>> {
        use InjectedBug::{
            SnapshotWithoutEndedIds, SnapshotWithoutRuns, SnapshotWithoutToken, SnapshotWithoutWaiters,
        };
        let bugs =
            [SnapshotWithoutToken, SnapshotWithoutEndedIds, SnapshotWithoutWaiters, SnapshotWithoutRuns];
        bugs.into_iter().find(|bug| is_injected(*bug))?;
        let mut table = Self::read(&mut &*bytes).ok()?;
        injected!(SnapshotWithoutToken => table.forget_last_token());
        injected!(SnapshotWithoutEndedIds => table.tombstones = Tombstones::new(table.limits.ended_ids));
        table.raise_version(table.version);
        injected!(SnapshotWithoutWaiters => table.forget_waiters());
        injected!(SnapshotWithoutRuns => table.runs.clear());
        Some(table.snapshot().to_bytes())
    }

    /// Replaces the last token by the largest one that is in use, or by the first one of the cluster.
    fn forget_last_token(&mut self) {
        let held = self.all_leases().map(|lease| lease.token);
        let lock_delays = self.all_lock_delays().map(|lock_delay| lock_delay.key);
        let first = self.last_token.map(|last| Token::new(last.get() >> 20 << 20));
        self.last_token = held.chain(lock_delays).max().or(first);
    }

    fn forget_waiters(&mut self) {
        for (name, state) in self.names.promote() {
            for waiter in std::mem::take(&mut Arc::make_mut(state).queue).iter() {
                self.usage.remove(name, &waiter.owner, waiter.extra_bytes());
                if waiter.options.period_ms > 0 {
                    self.usage.remove_run();
                }
                self.by_ttl.remove(waiter.ttl_ms, waiter.lease_id);
                self.locations.remove(&waiter.lease_id);
            }
        }
        self.queued_names.clear();
        self.names.promote().retain(|_, state| !state.is_unused());
        self.waiter_count = self.sets.waiters.len();
    }
}
