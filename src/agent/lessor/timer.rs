//! The lessor's timer: sleeps until the next deadline, and finds the leases that have expired.
//!
//! A deadline that has passed doesn't always mean that the holder was silent. The leader may have been unable to renew the lease.
//! So the timer looks for these cases each time it wakes, before it takes any lease for expired:
//!
//! | case | example | reaction |
//! | --- | --- | --- |
//! | the timer wakes late | the leader's process was stopped for 20 s, and renewals wait in its sockets | every deadline is extended by the delay |
//! | no quorum has answered lately | the leader is cut off, and can confirm no renewal | the deadlines are paused until a quorum answers |
//! | the clock went back | the leader's clock shows 5 s less than at the last wake | nothing expires until the clock has caught up, so the leader hands over |
//!
//! The timer waits for nothing but its own sleep. The proposal of an expiry and the transfer of the leadership run in other tasks.
//! Otherwise a slow commit would look like a stall, and extend the leases of dead holders.

use std::{sync::Arc, time::Duration};

use super::{Lessor, expiry_proposer::ExpiryProposer};
use crate::{
    expiry::leader::{LeaderExpiry, TimerStatus},
    runtime::{self, LogLimit, injected_bug::injected, lock},
    state_machine::ExpiryCause,
    types::{LeaseId, Moment, Token, limits::EXPIRE_MAX},
};

/// The longest sleep of the timer, if no deadline is earlier.
const SLEEP_MAX: Duration = Duration::from_secs(60);

/// What the timer has found after a sleep.
struct DeadlineCheck {
    now: Moment,
    status: TimerStatus,
    /// The term of the deadlines.
    term: u64,
    /// These can't be renewed any more, so their expiry must be proposed.
    expired: Vec<(LeaseId, Option<Token>)>,
    /// One for each of them.
    causes: Vec<ExpiryCause>,
}

/// Runs until it is dropped.
pub(super) async fn run(lessor: &Lessor, proposer: &Arc<ExpiryProposer>) {
    let mut stall_log = LogLimit::new();
    loop {
        let planned_wake = sleep_until_next_wake(lessor).await;
        let Some(check) = check_deadlines(lessor, planned_wake) else { continue };

        match check.status {
            TimerStatus::OnTime => {}
            TimerStatus::Stalled(delay) => report_stall(&mut stall_log, delay, check.now),
            TimerStatus::ClockWentBack(by) => hand_over_for_clock(lessor, by),
        }
        if !check.expired.is_empty() {
            lessor.tasks.spawn(proposer.clone().propose(check.term, check.expired, check.causes));
        }
    }
}

/// Sleeps until the deadlines need the timer, or until a change of them wakes it. Returns the moment until which it meant to sleep.
async fn sleep_until_next_wake(Lessor { clock, deadlines, .. }: &Lessor) -> Moment {
    let now = clock.now();
    let next = lock(&deadlines.state).expiry.as_ref().and_then(LeaderExpiry::next_wake);
    let planned_wake = next.unwrap_or(Moment::NEVER).min(now + SLEEP_MAX);

    *lock(&deadlines.next_wake) = planned_wake;
    let sleep = runtime::sleep_before_deadline(planned_wake.since(now));
    runtime::select2(deadlines.wake_timer.notified(), runtime::sleep(sleep)).await;
    *lock(&deadlines.next_wake) = Moment::NEVER;
    planned_wake
}

/// Extends or pauses the deadlines if necessary, and then takes those that have passed. `None` if this node doesn't lead.
fn check_deadlines(lessor: &Lessor, planned_wake: Moment) -> Option<DeadlineCheck> {
    let reading = lessor.replica.read();
    let mut state = lock(&lessor.deadlines.state);
    let expiry = state.expiry.as_mut()?;
    // Read under the lock. Otherwise a renewal could be handled first, with a later reading, and this one
    // would look like a clock that went back.
    let now = lessor.clock.now();

    let status = expiry.handle_wake(planned_wake, now);
    expiry.inherit_next(reading.table());
    drop(reading);

    pause_or_resume(lessor, expiry, now);
    let expired = expiry.take_expired(now, EXPIRE_MAX);
    let causes = expired.iter().map(|(id, _)| expiry.cause(id)).collect();
    Some(DeadlineCheck { now, status, term: expiry.term(), expired, causes })
}

/// Lets the deadlines run only while a quorum answers.
fn pause_or_resume(lessor: &Lessor, expiry: &mut LeaderExpiry, now: Moment) {
    let has_quorum = lessor.consensus.has_recent_quorum_ack();
    injected!(ExpiriesPauseOnSlowLinks => let has_quorum = has_quorum && lessor.consensus.round_trip() < lessor.commit_timeout / 2);
    if has_quorum {
        expiry.resume(now);
    } else {
        expiry.pause(now);
    }
    injected!(ExpiryInAnyTerm => expiry.resume(now));
}

fn report_stall(log: &mut LogLimit, delay: Duration, now: Moment) {
    crate::metrics::count_stall();
    if let Some(not_logged) = log.admit(now) {
        tracing::warn!(?delay, not_logged, "this agent was stalled; every lease lasts longer by this delay");
    }
}

fn hand_over_for_clock(lessor: &Lessor, by: Duration) {
    crate::metrics::count_clock_went_back();
    runtime::log_limited!(
        error,
        ?by,
        "the clock of this agent went back; no lease expires until it has caught up, \
         and another agent takes over leadership"
    );
    let consensus = lessor.consensus.clone();
    let timeout = lessor.commit_timeout;
    lessor.tasks.spawn(async move { consensus.transfer_leadership(timeout).await });
}
