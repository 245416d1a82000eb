//! [`TimeLimit`]: how long an acquire may take.

use std::time::Duration;

/// What the first attempt, and leaving the queue, may add to a positive limit.
pub(crate) const FURTHER_TIME: Duration = Duration::from_secs(1);
/// The time for the cluster's answer, if the call doesn't wait and has no positive limit.
const TRY_ACQUIRE_TIMEOUT: Duration = Duration::from_secs(10);

/// The times of one acquire, counted from its beginning. `None` is no limit.
#[derive(Debug, Clone, Copy)]
pub(super) struct TimeLimit {
    /// Until then the call waits: in the queue, for its turn to be sent, and for another attempt.
    pub(super) wait: Option<Duration>,
    /// Until then it accepts the answers of the cluster. So a free name is granted with a limit below a round trip.
    pub(super) answer: Option<Duration>,
    /// Until then it tries to cancel its request before it returns.
    pub(super) cancel: Option<Duration>,
}

impl TimeLimit {
    /// `limit` is the caller's. `joins_queue` is false if that is zero.
    pub(super) fn new(limit: Option<Duration>, joins_queue: bool) -> Self {
        match limit.filter(|limit| !limit.is_zero()) {
            Some(limit) => {
                let end = Some(limit.saturating_add(FURTHER_TIME));
                Self { wait: Some(limit), answer: end, cancel: end }
            }
            None => {
                let end = (!joins_queue).then_some(TRY_ACQUIRE_TIMEOUT);
                Self { wait: end, answer: end, cancel: None }
            }
        }
    }
}
