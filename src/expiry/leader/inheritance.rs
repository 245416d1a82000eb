//! How a new leader gets the deadlines of the holders, waiters and lock delays that it *inherits* from earlier terms.
//!
//! Entering a million deadlines takes seconds. A leader that did so in one step would send no heartbeat meanwhile, and be deposed,
//! and so would its successor. But the lease table already determines an inherited deadline: it is `ttl × (1 + drift)` after the
//! leader took over, plus all stalls and pauses since. So the leader serves at once, and enters each deadline later: in a step of
//! its timer, or when a request names the lease id.
//!
//! # Why the delay changes no deadline
//!
//! - **An id in the table that has no entry is inherited, and was not renewed in this term.** Every later grant, waiter and lock
//!   delay gets an entry when it is applied, a renewal needs one, and an entry stays until its id leaves the table. For this, the
//!   caller must have reported all changes of the table that it passes.
//! - **Inheriting never replaces an entry.** So it undoes neither a renewal nor the start of an expiry (rules L4 and L5).
//! - **A revocation needs no entry,** because the table has it, too.
//! - **The shortest ttls come first,** and a step takes as many ids as an `Expire`. So no number of longer leases delays an expiry
//!   (rule L6).
//!
//! # Rejected alternatives
//!
//! - *Another thread.* The state machine would wait for its lock on the table, and renewals for its result.
//! - *Steps in the order of the names,* which need no index. A short lease could come last.

use std::time::Duration;

use super::{Deadline, DeadlineKey, DeadlineState, LeaderExpiry, whole_ms};
use crate::{
    state_machine::{ExpiryTarget, LeaseTable},
    types::{Drift, LeaseId, Moment, limits::EXPIRE_MAX},
};

/// The number of lease ids in one step.
const STEP_IDS: usize = EXPIRE_MAX;
/// From the start of one step to the next. Unlike a yield, a sleep lets the runtime look at its sockets and timers.
pub(super) const STEP_PAUSE: Duration = Duration::from_millis(2);

/// How far a new leader has got with its inherited deadlines.
#[derive(Debug, Clone, Copy)]
pub(super) struct Inheritance {
    /// All of them count from this moment.
    since: Moment,
    /// Where the next step begins in [`LeaseTable::ids_by_ttl`].
    next: (u64, LeaseId),
}

impl Inheritance {
    pub(super) fn since(since: Moment) -> Self {
        Self { since, next: (0, LeaseId::from_bits(0)) }
    }
}

impl LeaderExpiry {
    /// Starts a deadline for everything in the table, and takes the first step. A new leader calls this when it has applied an
    /// entry of its own term.
    pub(crate) fn take_over(term: u64, drift: Drift, now: Moment, table: &LeaseTable) -> Self {
        let mut new = Self::begin(term, drift, now);
        new.inherit_next(table);
        new
    }

    /// Takes the next step, if one is left.
    pub(crate) fn inherit_next(&mut self, table: &LeaseTable) {
        let Some(Inheritance { since, next }) = self.inheritance else { return };

        let mut ids = table.ids_by_ttl(next);
        for (_, id) in ids.by_ref().take(STEP_IDS) {
            self.inherit(table, &[id]);
        }
        self.inheritance = ids.next().map(|next| Inheritance { since, next });
    }

    /// Enters the inherited deadlines of these lease ids. Call this before a request reads or changes their deadlines.
    pub(crate) fn inherit(&mut self, table: &LeaseTable, ids: &[LeaseId]) {
        let Some(Inheritance { since, .. }) = self.inheritance else { return };

        for id in ids {
            if self.deadlines.get(id).is_none()
                && let Some(target) = table.expiry_target(id)
            {
                self.enter_inherited(*id, target, since);
            }
        }
    }

    fn enter_inherited(&mut self, id: LeaseId, target: ExpiryTarget, since: Moment) {
        let span_ms = whole_ms(self.drift.lengthen(Duration::from_millis(target.ttl_ms)));
        // The offset was zero at that moment, so this deadline gets every extension of the term.
        let at = (since + Duration::from_millis(span_ms.into())).as_nanos();

        let mut deadline = Deadline::new(at, target.token, span_ms);
        if !target.renewable {
            deadline.state = DeadlineState::NotRenewable;
        }
        self.by_time.promote().insert(DeadlineKey { at, id }, ());
        self.deadlines.promote().insert(id, deadline);
    }
}

#[cfg(test)]
#[path = "../tests/inheritance.rs"]
mod tests;
