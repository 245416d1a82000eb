//! Retries of one request: what [`RetryState`] remembers, and how a single attempt goes.
//!
//! An agent sends its requests to the leader (`src/agent/requests/leader_route.rs`), a client sends them to an agent
//! (`src/client/failover.rs`). Both use this file and `attempts.rs`. To follow an acquire, read one of them next; the leader's
//! side begins in `src/agent/requests/server.rs`.
//!
//! Every request is harmless to repeat (rule L7): commands are idempotent by lease id, a renewal only extends, and an
//! applied index only grows. So if a response is lost, the same request is sent again, perhaps to another agent,
//! until it is answered or the time is over. Then the result is one of two errors:
//!
//! - [`RequestError::Unavailable`]: no attempt had an effect.
//! - [`RequestError::Unknown`]: at least one attempt may have had an effect.
//!
//! The difference matters. After `Unavailable`, a caller can start again with another lease id. After `Unknown`, the
//! first id may have been granted, and must be cancelled.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use bytes::Bytes;

use super::requester::FinalResponse;
use crate::{
    codec,
    config::timers::MEASURED_DELAY_MAX,
    error::InitError,
    rpc::{
        CHECK_THE_MAJORITY, Call, Cause, Detail, REQUEST, Request, RequestError, Response, TimedRequest, code,
    },
    runtime,
    runtime::clock::Clock,
    state_machine::Acquire,
    transport::{CallError, ConnectionClass, Payload, Peer, Transport},
    types::{ClusterId, Deadline, Moment, backoff, floor_ms, round_to_ms},
};

/// The pause before the next attempt: a random time between these two, so that callers don't retry at the same time.
const PAUSE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(40));
const PAUSE_DOUBLINGS_MAX: usize = 3;

/// This fraction of an attempt's time is reserved for the way of the response.
const RESPONSE_FRACTION: u32 = 8;

/// An attempt with less time may fail only for that. The error then names the failure of an attempt before.
pub(crate) const SHORT_ATTEMPT: Duration = Duration::from_millis(200);

/// The state of a request that is sent until it is answered or its time is over.
pub(crate) struct RetryState {
    timeout: Duration,
    deadline: Deadline,
    /// Whether an earlier copy may have taken effect, or the clock went back. Then the caller must not count a ttl from its
    /// own reading of the clock.
    repeated: bool,
    last_failure: Option<Detail>,
    /// Whether an agent has answered that it finds no majority.
    has_heard_of_no_majority: bool,
    /// The last failure, if it is the refusal of an overloaded agent.
    overload: Option<RequestError>,
}

impl RetryState {
    /// A request that is sent for the first time now, and for this long at most.
    pub(crate) fn new(now: Moment, timeout: Duration) -> Self {
        Self {
            timeout,
            deadline: Deadline::new(now, timeout),
            repeated: false,
            last_failure: None,
            has_heard_of_no_majority: false,
            overload: None,
        }
    }

    /// The remaining time, or `None` if the time is over. If the clock goes back, the time that had passed stays
    /// passed.
    pub(crate) fn remaining(&mut self, now: Moment) -> Option<Duration> {
        let remaining = self.deadline.remaining(now);
        self.repeated |= self.deadline.clock_went_back();
        remaining
    }

    /// The request for the next attempt, if it differs from the first: the acquire of a run has become later since.
    pub(crate) fn updated(&self, request: &Request) -> Option<Box<Request>> {
        let Request::Acquire(acquire) = request else { return None };
        let elapsed_ms = floor_ms(self.timeout.saturating_sub(self.deadline.last_remaining()));
        (acquire.period_ms > 0 && elapsed_ms > 0).then(|| {
            let late_ms = acquire.late_ms.saturating_add(elapsed_ms);
            Box::new(Request::Acquire(Acquire { late_ms, ..acquire.clone() }))
        })
    }

    /// Notes that an attempt failed, and that another one may succeed.
    pub(crate) fn note_failure(&mut self, failure: &RequestError) {
        self.repeated |= matches!(failure, RequestError::Unknown(_));
        self.overload = failure.is_overload().then(|| failure.clone());
        if self.last_failure.is_none() || self.deadline.last_remaining() >= SHORT_ATTEMPT {
            self.last_failure = Some(failure.cause().with(failure));
            self.has_heard_of_no_majority |= failure.cause() == Cause::NoMajority;
        }
    }

    /// Whether the last attempt was refused by an overloaded agent.
    pub(crate) fn is_overloaded(&self) -> bool {
        self.overload.is_some()
    }

    /// That refusal, if no attempt that has ended can have had an effect.
    pub(crate) fn refusal(&self) -> Option<RequestError> {
        self.overload.clone().filter(|_| !self.repeated)
    }

    /// Notes that the request ends while a copy of it may still take effect.
    pub(crate) fn note_open_copy(&mut self) {
        self.repeated = true;
    }

    /// The pause before the next attempt, after every agent was tried this many times. Each round doubles it.
    pub(crate) fn pause(&self, rounds: usize) -> Duration {
        let (remaining, first) = (self.deadline.last_remaining(), runtime::random_between(PAUSE.0, PAUSE.1));
        let doublings = rounds.saturating_sub(1).min(PAUSE_DOUBLINGS_MAX) as u32;
        // A long pause leaves time for another attempt.
        backoff(first, doublings, (remaining / 2).max(PAUSE.1).min(remaining))
    }

    /// The request was answered.
    pub(crate) fn finish(self, response: Response) -> FinalResponse {
        FinalResponse::new(response, self.repeated)
    }

    /// The request is for an earlier cluster, and is not sent to the present one.
    pub(crate) fn finish_for_old_cluster(self) -> FinalResponse {
        let detail = "another cluster has replaced the one that the request was for; ask again";
        FinalResponse::for_old_cluster(RequestError::Unavailable(detail.to_owned().into()), self.repeated)
    }

    /// The time is over. `asked` begins the error text: `no leader`, for example.
    pub(crate) fn time_out(self, asked: &str) -> FinalResponse {
        let Self { timeout, repeated, last_failure, has_heard_of_no_majority, .. } = self;
        let last_failure = last_failure.unwrap_or_else(|| "there was no agent to ask".into());
        let verb = if has_heard_of_no_majority { "reached a majority" } else { "answered" };
        let text = format!("{asked} {verb} within {:?} ({last_failure})", round_to_ms(timeout));
        // The text of a known cause has its own advice.
        let detail = match last_failure.cause {
            Cause::Other => Cause::NoMajority.with(format_args!("{text}; {CHECK_THE_MAJORITY}")),
            cause => cause.with(text),
        };
        let failure =
            if repeated { RequestError::Unknown(detail) } else { RequestError::Unavailable(detail) };
        FinalResponse::new(Response::Failed(failure), repeated)
    }
}

/// Repeats an attempt to form a cluster until its result is final, or the time is over. The attempt gets its own timeout.
pub(crate) async fn repeat_init<F: Future<Output = Result<ClusterId, InitError>>>(
    clock: &dyn Clock,
    within: Duration,
    attempt: impl Fn(Duration) -> F,
) -> Result<ClusterId, InitError> {
    /// One round of discovery and the promises fit into it.
    const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
    const PAUSE: Duration = Duration::from_millis(200);
    let began = clock.now();
    loop {
        match attempt(ATTEMPT_TIMEOUT).await {
            Err(error) if error.is_retryable() && clock.now().since(began) < within => {
                runtime::sleep(PAUSE).await
            }
            result => return result,
        }
    }
}

/// What a single call needs beyond its timeout over slow links: three round trips to connect with TLS, its own, and one of the
/// agent's.
pub(crate) fn slow_link_allowance(transport: &dyn Transport) -> Duration {
    5 * transport.round_trip().min(MEASURED_DELAY_MAX)
}

/// Sends a call to one agent, once. The timeout grows by the [allowance](slow_link_allowance) for slow links.
pub(crate) async fn call_once<R>(
    transport: &dyn Transport,
    address: &str,
    call: &Call<R>,
    timeout: Duration,
) -> Result<R, RequestError> {
    try_call_once(transport, address, call, timeout).await.map_err(|error| RequestError::from(&error))?
}

/// The same as [`call_once`], but the outer error is that of the transport.
pub(crate) async fn try_call_once<R>(
    transport: &dyn Transport,
    address: &str,
    call: &Call<R>,
    timeout: Duration,
) -> Result<Result<R, RequestError>, CallError> {
    let timeout = timeout + slow_link_allowance(transport);
    Ok(call.reply(try_ask_once(transport, address, call.request(), timeout).await?))
}

/// Sends any request to one agent, once.
pub(crate) async fn try_ask_once(
    transport: &dyn Transport,
    address: &str,
    request: &Request,
    timeout: Duration,
) -> Result<Response, CallError> {
    let peer = Peer { address: address.to_owned(), node: None };
    // The agent gets a little less time. Its own failure, such as "no leader, no effect", says more than a missing
    // response.
    let timed = TimedRequest { request: request.clone(), timeout: timeout - timeout / RESPONSE_FRACTION };
    // An older agent refuses a version that it doesn't know. In its own, it would take a set for its first name.
    let (needed, is_too_old) = (request.version_min(), AtomicBool::new(false));
    let encode_for = |version: u8| {
        is_too_old.store(version < needed, Ordering::Relaxed);
        Bytes::from(codec::encode_for(version.max(needed), &timed))
    };
    let payload = Payload::new(&encode_for);
    let call = transport.call_versioned(&peer, ConnectionClass::Request, REQUEST, payload, timeout);
    let failure = match call.await {
        Ok(payload) => match codec::decode(&payload) {
            // The asked agent has stopped, not this one. It may have forwarded the request before.
            Ok(Response::Failed(RequestError::Stopped(detail))) => {
                RequestError::Unknown(format!("the agent at {address} has stopped: {detail}").into())
            }
            Ok(response) => return Ok(response),
            Err(error) => {
                RequestError::Unknown(format!("the response from {address} can't be decoded: {error}").into())
            }
        },
        Err(CallError::Refused { .. }) if is_too_old.load(Ordering::Relaxed) => {
            RequestError::Refused(format!(
                "this request needs format version {needed}, and the agent at {address} has an older release; upgrade every agent, and check with `leasehold status`"
            ))
        }
        Err(CallError::Refused { refusal, .. }) if refusal.code != code::NOT_SERVING => {
            RequestError::Refused(format!("the agent at {address} {refusal}"))
        }
        Err(error) => return Err(error),
    };
    Ok(Response::Failed(failure))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::error::NotSentReason;

    fn error_after(failures: &[RequestError]) -> RequestError {
        let mut retries = RetryState::new(Moment::ZERO, Duration::from_secs(1));
        for failure in failures {
            retries.note_failure(failure);
        }
        match retries.time_out("no agent").response {
            Response::Failed(failure) => failure,
            other => panic!("{other:?}"),
        }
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
            error_after(&[RequestError::from(&error)]).to_string()
        };
        let busy = text_after(NotSentReason::Busy);
        assert!(busy.contains("`requests_per_peer`") && !busy.contains(CHECK_THE_MAJORITY), "{busy}");
        assert!(
            text_after(NotSentReason::Unreachable { detail: String::new() }).contains(CHECK_THE_MAJORITY)
        );
    }

    #[test]
    fn error_names_the_last_attempt_that_had_enough_time() {
        let mut retries = RetryState::new(Moment::ZERO, Duration::from_secs(1));
        retries.note_failure(&RequestError::Unavailable("not permitted".into()));
        retries.remaining(Moment::from_nanos(999_000_000));
        retries.note_failure(&RequestError::Unavailable("not connected in time".into()));
        let Response::Failed(failure) = retries.time_out("no agent").response else { panic!() };
        assert!(failure.to_string().contains("not permitted"), "{failure}");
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
        let text = error_after(&[own]).to_string();
        assert_eq!(text.matches(CHECK_THE_MAJORITY).count(), 1, "{text}");
    }

    #[test]
    fn remaining_time_ends_at_the_timeout() {
        let mut retries = RetryState::new(Moment::from_nanos(10), Duration::from_nanos(5));
        assert_eq!(retries.remaining(Moment::from_nanos(12)), Some(Duration::from_nanos(3)));
        assert_eq!(retries.remaining(Moment::from_nanos(14)), Some(Duration::from_nanos(1)));
        assert_eq!(retries.remaining(Moment::from_nanos(15)), None);
    }

    #[test]
    fn remaining_time_does_not_grow_when_the_clock_goes_back() {
        let mut retries = RetryState::new(Moment::from_nanos(10), Duration::from_nanos(5));
        assert_eq!(retries.remaining(Moment::from_nanos(13)), Some(Duration::from_nanos(2)));
        assert_eq!(retries.remaining(Moment::from_nanos(1)), Some(Duration::from_nanos(2)));
        assert_eq!(retries.remaining(Moment::from_nanos(2)), Some(Duration::from_nanos(1)));
        assert_eq!(retries.remaining(Moment::from_nanos(3)), None);
    }
}
