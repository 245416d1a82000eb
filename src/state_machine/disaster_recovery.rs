//! The lease table after a disaster recovery: the table of one surviving copy, continued in a new log.
//!
//! Holders and waiters stay as the copy has them. But the lost majority may have committed more than the copy
//! contains, and others may have seen the answers. So everything that is numbered continues above all numbers
//! that the lost majority can have used:
//!
//! - **Tokens** (rule L2) continue above `tokens_above`, which the caller chooses.
//! - **Log indexes** continue at `index`, far above the copy's. If a watcher asks for the changes since an
//!   index that is missing here, it learns that it missed some, and gets the present leases.
//! - **Ended lease ids** (rule L7): an id may have ended after the copy's last entry, and the table doesn't
//!   remember that. So all ids count as forgotten, with `index` as the horizon. Every acquire from before the
//!   recovery has a smaller `seen` and is refused as too old.
//! - **Slots** (rule L13) that began before the recovery may have run, so they are not granted. Their waiters are cancelled.
//!
//! All leases of the old cluster must have ended before the new one begins (`src/agent/disaster_recovery.rs`). Rejected: a time
//! without grants in the new cluster, which would need a clock in the replicated state; ending all leases in this table,
//! because the copy may not know all of them.

use super::{FinalState, LeaseLocation, LeaseTable, apply::ApplyContext, tombstones::Tombstones};
use crate::types::Token;

impl LeaseTable {
    /// The table to continue with. `index` has to be larger than every index of the old log, and the table
    /// bootstrapped.
    pub(crate) fn recovered(mut self, index: u64, tokens_above: Token, now_unix_ms: u64) -> Self {
        self.applied = self.applied.max(index);
        self.last_token = self.last_token.max(Some(tokens_above));
        self.origin.has_had_memory = false;
        self.forget_slots_until(now_unix_ms, now_unix_ms);
        self.cancel_slot_waiters(now_unix_ms);
        self.tombstones = Tombstones::with_horizon(self.limits.ended_ids, index);
        self.raise_version(self.version);
        self
    }

    /// A waiter's slot is checked when it joins the queue and after each run, but not at its grant.
    fn cancel_slot_waiters(&mut self, now_unix_ms: u64) {
        let waiters = self.all_waiters().filter(|waiter| waiter.options.slot.is_some());
        let ids: Vec<_> = waiters.map(|waiter| waiter.lease_id).collect();

        // Only a log entry grants (rule L3), so the first sweep of the new leader does that for the waiters behind them.
        let events = &mut Vec::new();
        let ctx = &mut ApplyContext { index: self.applied, term: 0, wall_unix_ms: now_unix_ms, events };
        for id in ids {
            if let Some(LeaseLocation::Waiter(name, ticket)) = self.locations.get(&id).cloned() {
                self.remove_waiter(ctx, &name, ticket, FinalState::Cancelled);
            }
        }
        self.ask_for_sweep();
    }

    /// The longest time in milliseconds for which anything in the table can still block a name: a ttl and the
    /// lock delay after it.
    pub(crate) fn longest_block_ms(&self) -> u64 {
        let leases = self.all_leases().map(|lease| (lease.ttl_ms, lease.options.lock_delay_ms));
        let waiters = self.all_waiters().map(|waiter| (waiter.ttl_ms, waiter.options.lock_delay_ms));
        let delays = self.all_lock_delays().map(|delay| (0, delay.delay_ms));
        leases.chain(waiters).chain(delays).map(|(ttl, delay)| ttl.saturating_add(delay)).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Acquire, AcquireParams, Command, Entry, LeaseIdState, Outcome};
    use super::*;
    use crate::types::LeaseId;

    fn id(n: u128) -> LeaseId {
        LeaseId::from_bits(n)
    }

    fn acquire(name: &str, n: u128, seen: u64) -> Command {
        Command::Acquire(Acquire::sample(name, n, "a").with(|rest| AcquireParams {
            seen,
            ttl_ms: 1_000,
            lock_delay_ms: 500,
            ..rest
        }))
    }

    fn apply(table: &mut LeaseTable, index: u64, command: Command) -> Outcome {
        table.apply(index, 3, &Entry { wall_unix_ms: 5, command }, &mut Vec::new())
    }

    fn assert_holds(table: &LeaseTable, n: u128, token: u64) {
        let state = table.state(&id(n));
        let holds = matches!(&state, LeaseIdState::Holding(held) if held.lease.token == Token::new(token));
        assert!(holds, "{state:?}");
    }

    #[test]
    fn recovered_table_keeps_leases_and_continues_above_old_tokens_and_indexes() {
        let mut table = LeaseTable::new();
        apply(&mut table, 1, Command::Bootstrap { tokens_above: Token::new(10), has_no_predecessor: false });
        apply(&mut table, 2, acquire("x", 1, 1));
        apply(&mut table, 3, acquire("x", 2, 1));
        apply(&mut table, 4, acquire("y", 3, 1));
        apply(&mut table, 5, Command::Release { lease_id: id(3), exit_code: None });
        assert_eq!(table.longest_block_ms(), 1_500);

        let mut recovered = table.recovered(1_000, Token::new(500), 5);
        recovered.check_invariants().unwrap();
        let restored = LeaseTable::restore(&recovered.snapshot().to_bytes()).unwrap();
        assert_eq!(restored.snapshot().to_bytes(), recovered.snapshot().to_bytes());
        assert_holds(&recovered, 1, 11);
        assert!(matches!(recovered.state(&id(2)), LeaseIdState::Waiting { position: 1, .. }));
        // The retry of a holder's acquire gets the same answer. Acquires that have ended, or that the copy
        // doesn't contain, are refused.
        assert_eq!(
            apply(&mut recovered, 1_001, acquire("x", 1, 1)),
            Outcome::Granted { token: Token::new(11), is_first: false }
        );
        for (n, seen) in [(3, 1), (4, 1), (5, 900)] {
            let outcome = apply(&mut recovered, 1_002 + seen + n as u64, acquire("y", n, seen));
            assert_eq!(outcome, Outcome::TooOld { horizon: 1_000 }, "{n}");
        }
        // New grants, to a waiter and to a new request, have larger tokens.
        apply(&mut recovered, 2_000, Command::Release { lease_id: id(1), exit_code: None });
        assert_holds(&recovered, 2, 501);
        assert_eq!(
            apply(&mut recovered, 2_001, acquire("y", 6, 1_000)),
            Outcome::Granted { token: Token::new(502), is_first: false }
        );
        recovered.check_invariants().unwrap();
        // Tokens never go back.
        assert_eq!(recovered.recovered(9_000, Token::new(1), 5).last_token(), Some(Token::new(502)));
    }
}
