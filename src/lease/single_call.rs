//! One call to one agent, and the repetition of `init`, whose attempts are such calls. `attempts.rs` repeats all other requests.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use bytes::Bytes;

use crate::{
    codec,
    config::timers::MEASURED_DELAY_MAX,
    error::InitError,
    rpc::{Call, Cause, REQUEST, Request, RequestError, Response, TimedRequest, code},
    runtime::{self, clock::Clock},
    transport::{CallError, ConnectionClass, Payload, Peer, Transport},
    types::{ClusterId, user},
};

/// This fraction of an attempt's time is reserved for the way of the response.
const RESPONSE_FRACTION: u32 = 8;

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
    try_ask_over(transport, address, ConnectionClass::Request, request, timeout).await
}

/// The same over the connection of this class.
pub(crate) async fn try_ask_over(
    transport: &dyn Transport,
    address: &str,
    class: ConnectionClass,
    request: &Request,
    timeout: Duration,
) -> Result<Response, CallError> {
    let peer = Peer { address: address.to_owned(), node: None };
    // The agent gets a little less time. Its own failure, such as "no leader, no effect", says more than a missing
    // response.
    let timed = TimedRequest { request: request.clone(), timeout: timeout - timeout / RESPONSE_FRACTION };
    // An older agent refuses a version that it doesn't know. In its own, the request would mean something else.
    let (needed, is_too_old) = (request.version_min(), AtomicBool::new(false));
    let encode_for = |version: u8| {
        is_too_old.store(version < needed, Ordering::Relaxed);
        Bytes::from(codec::encode_for(version.max(needed), &timed))
    };
    let payload = Payload::new(&encode_for);
    let call = transport.call_versioned(&peer, class, REQUEST, payload, timeout);
    let failure = match call.await {
        Ok(payload) => match codec::decode(&payload) {
            // The asked agent has stopped, not this one. It may have forwarded the request before.
            Ok(Response::Failed(RequestError::Stopped(detail))) => {
                RequestError::Unknown(format!("the agent at {} has stopped: {detail}", user(address)).into())
            }
            Ok(response) => return Ok(response),
            Err(error) => RequestError::Unknown(
                format!("the response from {} can't be decoded: {error}", user(address)).into(),
            ),
        },
        Err(CallError::Refused { .. }) if is_too_old.load(Ordering::Relaxed) => {
            RequestError::Refused(Cause::OldFormat.with(format!(
                "this request needs format version {needed}, and the agent at {} has an older release; upgrade every agent, and check with `leasehold status`",
                user(address)
            )))
        }
        Err(CallError::Refused { refusal, .. }) if refusal.code != code::NOT_SERVING => {
            RequestError::Refused(format!("the agent at {} {refusal}", user(address)).into())
        }
        Err(error) => return Err(error),
    };
    Ok(Response::Failed(failure))
}
