//! Pipelined replication to one follower: new entries don't wait for the answer to a commit notification.
//!
//! openraft sends a follower one request at a time. It announces a commit in a request without entries, and the next
//! entry would wait for the answer to that request: one more round trip for an acquisition that closely follows another.
//! Here, requests without entries don't block the next request. Requests with entries still go one at a time; entries that
//! arrive meanwhile form the next batch.
//!
//! In a busy cluster, commit notifications would be half of all messages. So after each one, the next one waits for a short
//! pause, and entries that arrive meanwhile take its place. A quiet cluster announces each commit at once. Watches at followers
//! can be later by that pause; a grant to a waiter is announced at once (`urgent_commits.rs`).
//!
//! Rejected: several outstanding requests with entries. Batches would become tiny, and 64 tasks would cost 64 requests.

use std::{
    collections::VecDeque,
    future::Future,
    pin::Pin,
    task::{Context, Poll},
};

use futures_util::{Stream, StreamExt as _};
use openraft::{
    errors::{NetworkError, RPCError},
    raft::{self, AppendEntriesRequest},
};

use crate::{
    raft::{
        messages::AppendResponse,
        types::{LogId, Types},
    },
    runtime::BoxFuture,
    types::limits::APPENDS_IN_FLIGHT_MAX,
};

pub(crate) type Request = AppendEntriesRequest<Types>;
pub(crate) type Response = Result<AppendResponse, RPCError<Types>>;
/// The result for openraft: the log id up to which the follower's log matches, or an error.
pub(crate) type AppendResult = Result<raft::AppendResult<Types>, RPCError<Types>>;

/// The result of a request with the entries after `prev` up to `last`.
pub(crate) fn to_result(response: Response, prev: Option<LogId>, last: Option<LogId>) -> AppendResult {
    let impossible = || NetworkError::from_string("the peer reports a conflict before the first entry");
    response?.into_result(prev, last).ok_or_else(|| RPCError::Network(impossible()))
}

/// Resolves when the next commit notification may be sent.
pub(crate) type Pause = BoxFuture<'static, ()>;

/// A request that was sent and not passed on to openraft yet.
struct Outstanding<F> {
    prev: Option<LogId>,
    last: Option<LogId>,
    response: PendingResponse<F>,
}

enum PendingResponse<F> {
    Waiting(Pin<Box<F>>),
    Received(AppendResult),
}

impl<F: Future<Output = Response>> Outstanding<F> {
    fn poll(&mut self, cx: &mut Context<'_>) {
        if let PendingResponse::Waiting(call) = &mut self.response
            && let Poll::Ready(response) = call.as_mut().poll(cx)
        {
            self.response = PendingResponse::Received(to_result(response, self.prev, self.last));
        }
    }

    /// Whether the follower has accepted the whole request.
    fn is_accepted(&self) -> bool {
        matches!(&self.response, PendingResponse::Received(Ok(Ok(matched))) if *matched == self.last)
    }
}

/// The responses to a stream of requests, in the order of the requests. The stream ends after the first error,
/// and after a request of which only a part was sent. openraft then begins the next stream with the rest.
pub(crate) struct Pipeline<S, C, F, P> {
    /// `None` after its end.
    input: Option<S>,
    call: C,
    outstanding: VecDeque<Outstanding<F>>,
    start_pause: P,
    /// The pause after the last commit notification.
    pause: Option<Pause>,
    /// A commit notification that waits for the end of the pause. Nothing is outstanding meanwhile.
    delayed: Option<Request>,
}

impl<S, C, F, P> Pipeline<S, C, F, P>
where
    S: Stream<Item = Request> + Unpin,
    C: FnMut(Request) -> F,
    F: Future<Output = Response>,
    P: FnMut() -> Pause,
{
    /// `call` sends one request. The returned futures are first polled in the order of the requests.
    pub(crate) fn new(input: S, call: C, start_pause: P) -> Self {
        Self {
            input: Some(input),
            call,
            outstanding: VecDeque::new(),
            start_pause,
            pause: None,
            delayed: None,
        }
    }

    /// Sends the requests that may be sent now.
    fn send(&mut self, cx: &mut Context<'_>) {
        while self.outstanding.len() < APPENDS_IN_FLIGHT_MAX
            && self.outstanding.iter().all(|request| request.last == request.prev)
            && let Some(request) = self.next_request(cx)
        {
            let last = request.entries.last().map(|entry| entry.log_id);
            let (prev, last) = (request.prev_log_id, last.or(request.prev_log_id));
            let call = Box::pin((self.call)(request));
            let mut request = Outstanding { prev, last, response: PendingResponse::Waiting(call) };
            request.poll(cx);
            if last == prev {
                self.pause = Some((self.start_pause)());
            }
            self.outstanding.push_back(request);
        }
    }

    /// The next request that is due. A later request replaces a delayed one, because it has the commit index, too.
    fn next_request(&mut self, cx: &mut Context<'_>) -> Option<Request> {
        while let Some(input) = &mut self.input {
            match input.poll_next_unpin(cx) {
                Poll::Ready(Some(request)) if request.entries.is_empty() && self.outstanding.is_empty() => {
                    self.delayed = Some(request);
                }
                Poll::Ready(Some(request)) => {
                    self.delayed = None;
                    return Some(request);
                }
                Poll::Ready(None) => self.input = None,
                Poll::Pending => {
                    let pause = self.pause.as_mut();
                    return self
                        .delayed
                        .take_if(|_| pause.is_none_or(|pause| pause.as_mut().poll(cx).is_ready()));
                }
            }
        }
        self.delayed.take()
    }

    /// The result of the first request, if it is answered.
    fn take_result(&mut self) -> Option<AppendResult> {
        if matches!(self.outstanding.front()?.response, PendingResponse::Waiting(_)) {
            return None;
        }
        let taken = self.outstanding.pop_front()?;
        if !taken.is_accepted() {
            self.input = None;
            self.outstanding.clear();
        }
        match taken.response {
            PendingResponse::Received(result) => Some(result),
            PendingResponse::Waiting(_) => None,
        }
    }
}

impl<S, C, F, P> Unpin for Pipeline<S, C, F, P> {}

impl<S, C, F, P> Stream for Pipeline<S, C, F, P>
where
    S: Stream<Item = Request> + Unpin,
    C: FnMut(Request) -> F,
    F: Future<Output = Response>,
    P: FnMut() -> Pause,
{
    type Item = AppendResult;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<AppendResult>> {
        let this = &mut *self;
        this.outstanding.iter_mut().for_each(|request| request.poll(cx));
        this.send(cx);
        match this.take_result() {
            Some(result) => Poll::Ready(Some(result)),
            None if this.input.is_none() && this.outstanding.is_empty() => Poll::Ready(None),
            None => Poll::Pending,
        }
    }
}
