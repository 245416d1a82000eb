//! [`AppendBatcher`]: holds back the log entries for a follower during a pause, so that they go in one message. `pacer.rs`
//! decides on the pauses.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures_util::{Stream, StreamExt as _};

use super::pipeline::{Pause, Request};

/// A stream of append requests that pauses when it is told to. Entries that arrive meanwhile are in the next request.
pub(super) struct AppendBatcher<S, P> {
    input: S,
    /// Returns a pause once for each late answer.
    take_pause: P,
    pause: Option<Pause>,
}

impl<S, P> AppendBatcher<S, P> {
    pub(super) fn new(input: S, take_pause: P) -> Self {
        Self { input, take_pause, pause: None }
    }
}

impl<S, P> Unpin for AppendBatcher<S, P> {}

impl<S, P> Stream for AppendBatcher<S, P>
where
    S: Stream<Item = Request> + Unpin,
    P: FnMut() -> Option<Pause>,
{
    type Item = Request;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Request>> {
        let this = &mut *self;
        this.pause = this.pause.take().or_else(&mut this.take_pause);
        if let Some(pause) = &mut this.pause {
            ready!(pause.as_mut().poll(cx));
            this.pause = None;
        }
        this.input.poll_next_unpin(cx)
    }
}
