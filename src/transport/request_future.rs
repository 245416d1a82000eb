//! Runs requests on the side that answers them: started in the order of arrival, run concurrently, and stopped when the
//! caller no longer waits.

use std::{
    future::{Future, poll_fn},
    panic::AssertUnwindSafe,
    pin::Pin,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt as _;

use super::{Caller, Handler, Method, error::RequestRefusal, frame_codec::REQUEST_BYTES_MAX};
use crate::runtime::timeout;

/// After this many requests of a client, the other connections get their turn. Reading takes time even if the admission then refuses,
/// so a flood would otherwise delay the renewals and heartbeats of others (rule L11). Members send only what was admitted.
pub(crate) const CLIENT_REQUESTS_PER_TURN: usize = 16;

/// The result of a request that the handler has started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RequestOutcome {
    Response(Bytes),
    Refused(RequestRefusal),
    /// The request was started, and its effect is unknown.
    Failed(String),
}

/// A request that the handler works on. `None` if the caller's time is over: it no longer waits for a response.
pub(crate) type RequestFuture = Pin<Box<dyn Future<Output = Option<RequestOutcome>> + Send>>;

/// Creates the future that runs one request. The handler is called at the first poll.
pub(crate) fn request_future(
    handler: Arc<dyn Handler>,
    caller: Arc<Caller>,
    method: Method,
    payload: Bytes,
    within: Duration,
) -> RequestFuture {
    Box::pin(async move {
        // If the handler panics, only this request fails, and not the other ones on the connection.
        let handled = AssertUnwindSafe(timeout(within, handler.handle(&caller, method, payload)));
        match handled.catch_unwind().await {
            Ok(Ok(Ok(response))) if response.len() > REQUEST_BYTES_MAX => Some(RequestOutcome::Failed(
                format!("its response has {} bytes, the most is {REQUEST_BYTES_MAX}", response.len()),
            )),
            Ok(Ok(Ok(response))) => Some(RequestOutcome::Response(response)),
            Ok(Ok(Err(refusal))) => Some(RequestOutcome::Refused(refusal)),
            Ok(Err(_)) => None,
            Err(_) => {
                crate::runtime::log_limited!(error, ?method, ?caller, "the handler of a request panicked");
                Some(RequestOutcome::Failed("its handler panicked".to_owned()))
            }
        }
    })
}

/// Polls a request for the first time. Returns the outcome if it is ready.
///
/// The task that reads a connection calls this for each request. So requests start in the order of arrival. Only a
/// request that is not ready at once may need its own task.
pub(crate) async fn start_request(request: &mut RequestFuture) -> Poll<Option<RequestOutcome>> {
    poll_fn(|cx| Poll::Ready(request.as_mut().poll(cx))).await
}
