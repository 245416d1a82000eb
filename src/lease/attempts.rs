//! [`Attempts`]: the copies of one request that are on their way, and [`AnswerTimes`]: when the next one is due.
//!
//! A sender that misses an answer sends another copy, perhaps to another agent. It doesn't give the earlier ones up, because a slow
//! answer looks like a lost one. The first answer counts.

use std::{future::poll_fn, pin::pin, task::Poll, time::Duration};

use super::{requester::FinalResponse, retry::RetryState};
use crate::{
    rpc::{Request, RequestError, Response},
    runtime::{self, BoxFuture, Either, RecentDelay, Stopwatch},
    types::backoff,
};

/// The longest time between two copies.
const HEDGE_DELAY_MAX: Duration = Duration::from_secs(5);
/// At the end of a request's time, its attempts end, too. They get this long to say whether they were sent.
const LAST_RESULTS_TIME: Duration = Duration::from_millis(50);

type AttemptResult = Result<Response, RequestError>;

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
        attempt: impl Future<Output = AttemptResult>,
    ) -> AttemptResult {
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

/// The end of [`Attempts::wait`].
pub(crate) enum Waited {
    /// This is the result of the request.
    Answered(Response),
    /// The newest attempt has failed, and another one may succeed.
    Failed,
    /// The caller's future has resolved.
    Due,
}

/// See the module's documentation.
#[derive(Default)]
pub(crate) struct Attempts<'a> {
    /// The oldest first, each with its number.
    open: Vec<(u32, BoxFuture<'a, AttemptResult>)>,
    started: u32,
}

impl<'a> Attempts<'a> {
    /// Adds an attempt, which must end by itself. It is sent at the next [`wait`](Self::wait).
    pub(crate) fn start(&mut self, attempt: impl Future<Output = AttemptResult> + Send + 'a) {
        self.started += 1;
        self.open.push((self.started, Box::pin(attempt)));
    }

    /// The next attempt that ends, and whether it was the newest.
    async fn next(&mut self) -> (AttemptResult, bool) {
        poll_fn(|cx| {
            for at in 0..self.open.len() {
                if let Poll::Ready(result) = self.open[at].1.as_mut().poll(cx) {
                    return Poll::Ready((result, self.open.remove(at).0 == self.started));
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Waits for the attempts, at most until `due` resolves.
    pub(crate) async fn wait(&mut self, retries: &mut RetryState, due: impl Future<Output: Sized>) -> Waited {
        let mut due = pin!(due);
        loop {
            let Either::First((result, is_newest)) = runtime::select2(self.next(), due.as_mut()).await else {
                return Waited::Due;
            };
            let response = match result {
                Ok(response) => response,
                Err(error @ (RequestError::Stopped(_) | RequestError::Refused(_))) => Response::Failed(error),
                Err(error) => {
                    retries.note_failure(&error);
                    if is_newest {
                        return Waited::Failed;
                    }
                    continue;
                }
            };
            if !self.open.is_empty() {
                retries.note_open_copy();
            }
            return Waited::Answered(response);
        }
    }

    /// Gives the open attempts up, because the request's time is over. `asked` begins the error text.
    pub(crate) async fn time_out(mut self, mut retries: RetryState, asked: &str) -> FinalResponse {
        let mut end = pin!(runtime::sleep(LAST_RESULTS_TIME));
        while !self.open.is_empty() {
            match self.wait(&mut retries, end.as_mut()).await {
                Waited::Answered(response) => return retries.finish(response),
                Waited::Failed => {}
                Waited::Due => {
                    retries.note_failure(&RequestError::Unknown("no answer has arrived".into()));
                    break;
                }
            }
        }
        retries.time_out(asked)
    }

    /// Whether a copy may still take effect.
    pub(crate) fn has_open(&self) -> bool {
        !self.open.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::sync::oneshot;

    use super::*;
    use crate::types::Moment;

    fn retries() -> RetryState {
        RetryState::new(Moment::ZERO, Duration::from_secs(1))
    }

    #[tokio::test]
    async fn late_answer_counts_and_says_that_another_copy_may_take_effect() {
        let (mut attempts, mut retries) = (Attempts::default(), retries());
        let (answer, first) = oneshot::channel();
        attempts.start(async { Ok(first.await.unwrap()) });
        assert!(matches!(attempts.wait(&mut retries, ready(())).await, Waited::Due));
        attempts.start(pending());
        answer.send(Response::Done).unwrap();
        let Waited::Answered(response) = attempts.wait(&mut retries, pending::<()>()).await else { panic!() };
        assert!(retries.finish(response).repeated);
    }

    #[tokio::test]
    async fn refusal_beside_an_open_copy_leaves_the_effect_unknown() {
        let (mut attempts, mut retries) = (Attempts::default(), retries());
        attempts.start(pending());
        attempts.start(ready(Err(RequestError::Unavailable("not sent".into()))));
        assert!(matches!(attempts.wait(&mut retries, pending::<()>()).await, Waited::Failed));
        let end = attempts.time_out(retries, "no leader").await;
        assert!(matches!(end.response, Response::Failed(RequestError::Unknown(_))), "{end:?}");
    }
}
