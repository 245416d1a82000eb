//! The part of an [`Acquisition`] that turns a grant into a [`Lease`], and chooses the moment from which its ttl counts.
//!
//! # Why a returned lease is valid (rule L1)
//!
//! The holder's deadline must come before the leader's. So the holder counts from a reading of its clock that it made
//! *before* the leader started to count:
//!
//! - **Granted at once, or after a [short wait](super::waiting::SHORT_WAIT):** the holder counts from before it sent the request.
//!   Every leader counts from the moment when it applied the request, or later.
//! - **In the cases below:** the holder renews the lease once, and counts from before that renewal. So it never returns a lease
//!   that has already expired.
//!
//! | case | reason |
//! | --- | --- |
//! | the answer took a third of the ttl or more | too little of the lease would be left |
//! | the request waited longer than `SHORT_WAIT` | the wait would be missing from the lease, and one more round trip matters little |
//! | the request waited at all, and the lease isn't renewed automatically | such a lease needs its whole ttl |
//! | an earlier copy of the request may have been granted, or the clock went back | the holder can't be sure how old the grant is |
//!
//! Rejected: counting from the waiter's last poll. The leader would have to track polls.

use std::time::Duration;

use super::{Acquisition, Attempt};
use crate::{
    error::AcquireError,
    expiry::watchdog,
    lease::{
        Grant, GrantedNames, Lease,
        cancel_on_drop::CancelOnDrop,
        renewer::{Origin, WaiterHandle},
    },
    rpc::{RenewResult, RequestError},
    runtime::injected_bug::injected,
    types::{LeaseId, Moment, Name, Token},
};

/// How long one confirming renewal is sent again, at least. The next one counts from a later reading of the clock.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// After this many confirming renewals whose answers came too late, the acquisition fails.
const LATE_ANSWERS_MAX: u32 = 10;

impl Acquisition {
    /// The lease that was asked for, or the one on the `chosen` name if any would do.
    pub(super) fn grant(&self, id: LeaseId, token: Token, chosen: Option<Name>) -> Grant {
        let names = match (chosen, &self.options.set) {
            (None, Some(set)) => GrantedNames::Set(set.clone()),
            (chosen, _) => GrantedNames::One(chosen.unwrap_or_else(|| self.options.name.clone())),
        };
        Grant { names, id, token }
    }

    /// Whether the deadline of a lease may count from `sent`, the clock before the request was sent. If `sent` is in the
    /// future, the clock went back since, and the deadline would be too late (rule L1).
    fn can_count_from(&self, sent: Moment, age_max: Duration) -> bool {
        let now = self.now();
        sent <= now && now.since(sent) < age_max
    }

    /// How long the program can use the lease without a renewal.
    fn usable_ttl(&self) -> Duration {
        if self.holder.kill_timer.is_some() { watchdog::until_loss(self.ttl) } else { self.ttl }
    }

    /// Returns a granted lease. It counts from `sent`, the clock before the acquire, if that is known and recent. `waiter` is its
    /// place in the queue, if it had one.
    pub(super) async fn accept_grant(
        &self,
        grant: Grant,
        sent: Option<Moment>,
        cancel: CancelOnDrop,
        waiter: Option<WaiterHandle>,
    ) -> Result<Attempt, AcquireError> {
        let recent = sent.filter(|sent| {
            !self.has_other_cluster(&cancel) && self.can_count_from(*sent, self.usable_ttl() / 3)
        });
        let sent = match recent {
            Some(sent) => sent,
            None => match Box::pin(self.confirm_beside(&cancel, waiter.as_ref())).await {
                Ok(Some(sent)) => sent,
                Ok(None) => return Ok(Attempt::Retry),
                Err(reason) => {
                    return Err(match waiter {
                        Some(waiter) => Box::pin(self.leave_queue(cancel, waiter, reason)).await,
                        None => Box::pin(self.give_up(cancel, reason)).await,
                    });
                }
            },
        };

        // The lease may have been revoked, and released already. A renewal from before that must not hide it.
        if waiter.is_some_and(|waiter| !waiter.finish()) {
            return Ok(Attempt::Retry);
        }

        // The cancellation of the lease id counts as no run.
        self.check_slot()?;
        Ok(self.create_lease(grant, sent, cancel))
    }

    /// The lease was granted to a request that was sent at `sent`, and is valid from then on.
    fn create_lease(&self, grant: Grant, sent: Moment, cancel: CancelOnDrop) -> Attempt {
        #[cfg(feature = "chaos")]
        crate::runtime::program_event::emit(|| {
            crate::runtime::program_event::ProgramEvent::Granted(grant.name().clone())
        });
        let Some(state) = self.context.new_state(grant.name(), sent, self.ttl, self.holder.kill_timer) else {
            return Attempt::Retry;
        };

        let Some(mut lease) =
            Lease::new(self.context.clone(), cancel.node, grant, state, self.holder.policy, Origin::Request)
        else {
            return Attempt::Retry;
        };
        cancel.leave_to_lease();

        #[cfg(feature = "chaos")]
        if let Some(slot) = self.slot() {
            use crate::runtime::program_event::{ProgramEvent, emit};
            let (name, id, retry_failed) = (lease.name().clone(), lease.id(), self.options.retry_failed);
            emit(|| ProgramEvent::RunBegan { name, id, slot_unix_ms: slot.start_unix_ms, retry_failed });
        }

        if let Some(waiters) = &self.holder.yield_to {
            lease.begin_yielding(waiters.clone());
        }
        lease.begin_hold_limit(self.holder.hold_limit);
        Attempt::Granted(lease)
    }

    /// Renews the granted lease once. Returns the clock before that renewal, from which the holder's deadline counts. `None` if the
    /// lease has ended.
    pub(super) async fn confirm(&self, cancel: &CancelOnDrop) -> Result<Option<Moment>, AcquireError> {
        injected!(NoConfirmingRenewal => return Ok(Some(self.now())));
        let mut late_answers = 0;
        let mut age_max = self.usable_ttl() / 3;
        loop {
            if self.has_other_cluster(cancel) {
                return Ok(None);
            }
            let timeout = self.left_up_to(self.limit.answer, CONFIRM_TIMEOUT.max(self.ttl * 2 / 3))?;
            let sent = self.now();
            match self.context.queue.renew(cancel.id, timeout).await {
                Ok(RenewResult::Extended) if self.can_count_from(sent, age_max) => return Ok(Some(sent)),
                // A good part of the ttl is over, or the clock went back. Renew again, but not for ever: no other agent
                // gets the lease meanwhile.
                Ok(RenewResult::Extended) => {
                    late_answers += 1;
                    // If answers are always this slow, the next renewal fits into the other half.
                    age_max = if self.holder.policy.auto_renew { self.usable_ttl() / 2 } else { age_max };
                    if late_answers == LATE_ANSWERS_MAX {
                        let ttl = self.ttl;
                        let detail = format!(
                            "each renewal took longer than {age_max:.1?} of the ttl of {ttl:?}; choose a longer ttl"
                        );
                        return Err(self.error_of(RequestError::Unavailable(detail.into())));
                    }
                }
                Ok(RenewResult::Rejected(_)) => return Ok(None),
                Err(detail) if detail.is_transient() => {
                    tracing::debug!(name = %self.options.name, %detail, "could not confirm a granted lease; trying again");
                }
                Err(failure) => return Err(self.error_of(failure)),
            }
        }
    }
}
