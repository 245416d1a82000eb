//! [`AnswerTimes`]: how long answers have taken lately, and so when the next copy of a request is due.

use std::time::Duration;

use crate::{
    rpc::{Request, RequestError, Response},
    runtime::{RecentDelay, Stopwatch},
    types::backoff,
};

/// The longest time between two copies.
const HEDGE_DELAY_MAX: Duration = Duration::from_secs(5);

/// How long the answers to a sender have taken lately.
#[derive(Default)]
pub(crate) struct AnswerTimes {
    /// These wait for disks, too.
    changes: RecentDelay,
    others: RecentDelay,
}

impl AnswerTimes {
    fn of(&self, request: &Request) -> &RecentDelay {
        if request.changes_log() { &self.changes } else { &self.others }
    }

    /// The usual time for a change of a lease, and for a renewal or a read.
    pub(crate) fn usual(&self) -> UsualAnswers {
        let others = self.others.get().min(HEDGE_DELAY_MAX);
        UsualAnswers { change: self.changes.get().clamp(others, HEDGE_DELAY_MAX), other: others }
    }

    /// The time after which an answer to this request is missed: twice the usual one, but at least `least`. It doubles with each
    /// copy that was missed before.
    pub(crate) fn hedge_delay(&self, request: &Request, least: Duration, missed: u32) -> Duration {
        backoff(least.max(2 * self.of(request).get()), missed, HEDGE_DELAY_MAX.max(least))
    }

    /// Makes an attempt, and measures its answer.
    pub(crate) async fn measure(
        &self,
        request: &Request,
        attempt: impl Future<Output = Result<Response, RequestError>>,
    ) -> Result<Response, RequestError> {
        let began = Stopwatch::start();
        let result = attempt.await;
        if result.is_ok() && request.wait_time().is_none() {
            self.of(request).note(began.elapsed());
        }
        result
    }
}

/// See [`AnswerTimes::usual`].
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct UsualAnswers {
    pub(crate) change: Duration,
    pub(crate) other: Duration,
}
