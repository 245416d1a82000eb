//! [`Attempts`]: the copies of one request, from the first one to the answer.
//!
//! An agent sends them to the leader (`src/agent/requests/leader_route.rs`), a client sends them to an agent
//! (`src/client/failover.rs`). To follow an acquire, read one of these next; the leader's side begins in `src/agent/requests/server.rs`.
//!
//! Every request is harmless to repeat (rule L7): commands are idempotent by lease id, a renewal only extends, and an
//! applied index only grows. So a sender that misses an answer sends another copy, perhaps to another agent. It doesn't give the earlier
//! ones up, because a slow answer looks like a lost one. The first answer counts. If the time is over before, the result is one of two errors:
//!
//! - [`RequestError::Unavailable`]: no attempt had an effect.
//! - [`RequestError::Unknown`]: at least one attempt may have had an effect.
//!
//! The difference matters. After `Unavailable`, a caller can start again with another lease id. After `Unknown`, the
//! first id may have been granted, and must be cancelled.

use std::{future::poll_fn, pin::pin, task::Poll, time::Duration};

use super::requester::Answer;
use crate::{
    rpc::{Cause, Detail, RequestError, Response},
    runtime::{self, BoxFuture, Either},
    types::{Deadline, Diagnostic, Moment, backoff, round_to_ms, text, user},
};

/// The pause before the next attempt: a random time between these two, so that callers don't retry at the same time.
const PAUSE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(40));
const PAUSE_DOUBLINGS_MAX: usize = 3;

/// An attempt with less time may fail only for that. The error then names the failure of an attempt before.
pub(crate) const SHORT_ATTEMPT: Duration = Duration::from_millis(200);

/// Silence for less time doesn't outweigh a leader that has said why it waits: on a loaded machine, an answer can take that long.
const SHORT_SILENCE: Duration = Duration::from_secs(2);

/// At the end of a request's time, its attempts end, too. They get this long to say whether they were sent.
const LAST_RESULTS_TIME: Duration = Duration::from_millis(50);

type AttemptResult = Result<Response, RequestError>;

/// The end of [`Attempts::wait`].
pub(crate) enum Waited {
    Answered(Answer),
    /// The newest attempt has failed, and another one may succeed.
    Failed(RequestError),
    /// The caller's future has resolved.
    Due,
}

/// See the module's documentation.
pub(crate) struct Attempts<'a> {
    timeout: Duration,
    deadline: Deadline,
    /// The oldest first, each with its number.
    open: Vec<(u32, BoxFuture<'a, AttemptResult>)>,
    started: u32,
    /// Whether a copy that has ended may have taken effect, or the clock went back. Then the caller must not count a ttl from its
    /// own reading of the clock.
    repeated: bool,
    last_failure: Option<Detail>,
    /// Whether an agent has answered that it finds no majority.
    has_heard_of_no_majority: bool,
}

impl<'a> Attempts<'a> {
    /// A request that is sent for the first time now, and for this long at most.
    pub(crate) fn new(now: Moment, timeout: Duration) -> Self {
        let (open, started, repeated, last_failure, has_heard_of_no_majority) = Default::default();
        let deadline = Deadline::new(now, timeout);
        Self { timeout, deadline, open, started, repeated, last_failure, has_heard_of_no_majority }
    }

    /// The remaining time, or `None` if the time is over. If the clock goes back, the time that had passed stays
    /// passed.
    pub(crate) fn remaining(&mut self, now: Moment) -> Option<Duration> {
        let remaining = self.deadline.remaining(now);
        self.repeated |= self.deadline.clock_went_back();
        remaining
    }

    /// The pause before the next attempt, after every agent was tried this many times. Each round doubles it.
    pub(crate) fn pause(&self, rounds: usize) -> Duration {
        let (remaining, first) = (self.deadline.last_remaining(), runtime::random_between(PAUSE.0, PAUSE.1));
        let doublings = rounds.saturating_sub(1).min(PAUSE_DOUBLINGS_MAX) as u32;
        // A long pause leaves time for another attempt.
        backoff(first, doublings, (remaining / 2).max(PAUSE.1).min(remaining))
    }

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
    pub(crate) async fn wait(&mut self, due: impl Future<Output: Sized>) -> Waited {
        let mut due = pin!(due);
        loop {
            let Either::First((result, is_newest)) = runtime::select2(self.next(), due.as_mut()).await else {
                return Waited::Due;
            };
            match result {
                Ok(_) | Err(RequestError::Stopped(_) | RequestError::Refused(_)) => {
                    return Waited::Answered(Answer::new(result, self.may_have_effect()));
                }
                Err(failure) => {
                    self.note_failure(&failure);
                    if is_newest {
                        return Waited::Failed(failure);
                    }
                }
            }
        }
    }

    fn note_failure(&mut self, failure: &RequestError) {
        let is_unanswered = matches!(failure, RequestError::Unknown(_));
        self.repeated |= is_unanswered;

        let time_min = match &self.last_failure {
            None => Duration::ZERO,
            Some(last) if last.cause == Cause::OlderLeases && is_unanswered => SHORT_SILENCE,
            Some(_) => SHORT_ATTEMPT,
        };
        if self.deadline.last_remaining() >= time_min {
            self.last_failure = Some(failure.cause().with(failure));
            self.has_heard_of_no_majority |= failure.cause() == Cause::NoMajority;
        }
    }

    pub(crate) fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Whether a copy may have taken effect, or still may.
    pub(crate) fn may_have_effect(&self) -> bool {
        self.repeated || self.has_open()
    }

    /// Gives the open attempts up. Only for a request that changes nothing.
    pub(crate) fn drop_open(&mut self) {
        self.open.clear();
    }

    /// Gives the open attempts up, because the request's time is over. `asked` begins the error text: `no leader`, for example.
    /// A client also names the `addresses` of its agents.
    pub(crate) async fn time_out(mut self, asked: &str, addresses: &[String]) -> Answer {
        let mut end = pin!(runtime::sleep(LAST_RESULTS_TIME));
        while self.has_open() {
            match self.wait(end.as_mut()).await {
                Waited::Answered(answer) => return answer,
                Waited::Failed(_) => {}
                Waited::Due => {
                    self.note_failure(&RequestError::Unknown("no answer has arrived".into()));
                    break;
                }
            }
        }
        Answer::new(Err(self.timeout_error(asked, addresses)), self.repeated)
    }

    fn timeout_error(&self, asked: &str, addresses: &[String]) -> RequestError {
        let last_failure = self.last_failure.clone().unwrap_or_else(|| "there was no agent to ask".into());
        let verb = if self.has_heard_of_no_majority { "reached a majority" } else { "answered" };
        let mut text = Diagnostic::of(match round_to_ms(self.timeout) {
            // Earlier steps of the call have used its time up, or the process was paused.
            Duration::ZERO => format!("{asked} {verb} in time"),
            timeout => format!("{asked} {verb} within {timeout:?}"),
        });
        if !addresses.is_empty() {
            text = text.detail(text!["asked: ", user(addresses.join(", "))]);
        }
        let text = text.detail(&last_failure.text);
        let detail = match last_failure.cause {
            // An agent asks no address, only the leader. If that is starting, the cluster has none.
            Cause::Starting if !addresses.is_empty() => Cause::Starting.with(text),
            Cause::Other | Cause::Starting => Cause::NoMajority.with(text),
            // The leader has answered.
            Cause::OlderLeases => last_failure,
            cause => cause.with(text),
        };
        if self.repeated { RequestError::Unknown(detail) } else { RequestError::Unavailable(detail) }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::sync::oneshot;

    use super::*;
    use crate::transport::{CallError, error::NotSentReason};

    fn error_after(failures: &[RequestError]) -> RequestError {
        let mut attempts = Attempts::new(Moment::ZERO, Duration::from_secs(1));
        for failure in failures {
            attempts.note_failure(failure);
        }
        attempts.timeout_error("no agent", &[])
    }

    #[test]
    fn timeout_is_unavailable_only_if_no_attempt_can_have_had_an_effect() {
        let unavailable = || RequestError::Unavailable("not reachable".into());
        let unknown = || RequestError::Unknown("no response".into());
        assert!(matches!(error_after(&[]), RequestError::Unavailable(_)));
        assert!(matches!(
            error_after(&[unavailable(), RequestError::NotLeader { leader: None }]),
            RequestError::Unavailable(_)
        ));
        assert!(matches!(error_after(&[unknown(), unavailable(), unavailable()]), RequestError::Unknown(_)));
    }

    #[test]
    fn full_agent_names_its_quota_and_no_majority() {
        let text_after = |reason| {
            let error = CallError::NotSent { address: "a:1".to_owned(), reason };
            Diagnostic::of(Detail::from(error_after(&[RequestError::from(&error)]))).to_string()
        };
        let busy = text_after(NotSentReason::Busy);
        assert!(busy.contains("`requests_per_peer`") && !busy.contains("check that a majority"), "{busy}");
        assert!(
            text_after(NotSentReason::Unreachable { detail: String::new() })
                .contains("check that a majority")
        );
    }

    #[test]
    fn cause_of_a_timeout_does_not_depend_on_the_words_of_the_last_failure() {
        for (last, expected) in [
            (Cause::Other, Cause::NoMajority),
            (Cause::Starting, Cause::NoMajority),
            (Cause::TooManyCalls, Cause::TooManyCalls),
            (Cause::Rejected, Cause::Rejected),
        ] {
            for text in ["it has failed", "it has failed; try something else"] {
                let error = error_after(&[RequestError::Unavailable(last.with(text))]);
                assert_eq!(error.cause(), expected, "{text}");
            }
        }
    }

    #[test]
    fn timeout_of_a_client_says_that_its_agent_is_starting() {
        let mut attempts = Attempts::new(Moment::ZERO, Duration::from_secs(1));
        attempts.note_failure(&RequestError::Unavailable(Cause::Starting.with("not yet")));
        assert_eq!(attempts.timeout_error("no agent", &["a:1".to_owned()]).cause(), Cause::Starting);
    }

    #[test]
    fn error_names_the_last_attempt_that_had_enough_time() {
        let mut attempts = Attempts::new(Moment::ZERO, Duration::from_secs(1));
        attempts.note_failure(&RequestError::Unavailable("not permitted".into()));
        attempts.remaining(Moment::from_nanos(999_000_000));
        attempts.note_failure(&RequestError::Unavailable("not connected in time".into()));
        let failure = attempts.timeout_error("no agent", &[]);
        assert!(failure.to_string().contains("not permitted"), "{failure}");
    }

    #[test]
    fn short_silence_does_not_hide_why_the_leader_waits() {
        let waits = || RequestError::Unavailable(Cause::OlderLeases.with("older leases"));
        let error = error_after(&[waits(), RequestError::Unknown("no answer".into())]);
        assert!(matches!(error, RequestError::Unknown(_)), "{error}");
        assert_eq!(error.cause(), Cause::OlderLeases);

        let error = error_after(&[waits(), RequestError::Unavailable("not reachable".into())]);
        assert_eq!(error.cause(), Cause::NoMajority);
    }

    #[test]
    fn agent_that_finds_no_majority_is_not_called_silent() {
        let silence = || RequestError::Unavailable("not reachable".into());
        let own = error_after(&[silence()]);
        assert!(own.to_string().starts_with("no agent answered within"), "{own}");
        let error = error_after(&[silence(), own, silence()]);
        assert!(error.to_string().starts_with("no agent reached a majority within"), "{error}");
    }

    #[test]
    fn advice_is_given_once() {
        let own = error_after(&[]);
        let text = Diagnostic::of(Detail::from(error_after(&[own]))).to_string();
        assert_eq!(text.matches("check that a majority").count(), 1, "{text}");
    }

    #[test]
    fn remaining_time_ends_at_the_timeout() {
        let mut attempts = Attempts::new(Moment::from_nanos(10), Duration::from_nanos(5));
        assert_eq!(attempts.remaining(Moment::from_nanos(12)), Some(Duration::from_nanos(3)));
        assert_eq!(attempts.remaining(Moment::from_nanos(14)), Some(Duration::from_nanos(1)));
        assert_eq!(attempts.remaining(Moment::from_nanos(15)), None);
    }

    #[test]
    fn remaining_time_does_not_grow_when_the_clock_goes_back() {
        let mut attempts = Attempts::new(Moment::from_nanos(10), Duration::from_nanos(5));
        assert_eq!(attempts.remaining(Moment::from_nanos(13)), Some(Duration::from_nanos(2)));
        assert_eq!(attempts.remaining(Moment::from_nanos(1)), Some(Duration::from_nanos(2)));
        assert_eq!(attempts.remaining(Moment::from_nanos(2)), Some(Duration::from_nanos(1)));
        assert_eq!(attempts.remaining(Moment::from_nanos(3)), None);
    }

    #[tokio::test]
    async fn late_answer_counts_and_says_that_another_copy_may_take_effect() {
        let mut attempts = Attempts::new(Moment::ZERO, Duration::from_secs(1));
        let (answer, first) = oneshot::channel();
        attempts.start(async { Ok(first.await.unwrap()) });
        assert!(matches!(attempts.wait(ready(())).await, Waited::Due));
        attempts.start(pending());
        answer.send(Response::Done).unwrap();
        assert!(matches!(attempts.wait(pending::<()>()).await, Waited::Answered(answer) if answer.repeated));
    }

    #[tokio::test]
    async fn refusal_beside_an_open_copy_leaves_the_effect_unknown() {
        let mut attempts = Attempts::new(Moment::ZERO, Duration::from_secs(1));
        attempts.start(pending());
        attempts.start(ready(Err(RequestError::Unavailable("not sent".into()))));
        assert!(matches!(attempts.wait(pending::<()>()).await, Waited::Failed(_)));
        assert!(attempts.may_have_effect());
        let end = attempts.time_out("no leader", &[]).await;
        assert!(matches!(end.result, Err(RequestError::Unknown(_))), "{end:?}");
    }
}
