//! Timers and background work, in one place. The library has its own clock and tasks so that a simulation can replay
//! them; nothing replays the command line, so this module uses tokio's.

use std::{
    convert::Infallible,
    future::{Pending, pending, poll_fn},
    os::fd::AsFd,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use chrono::{DateTime, Utc};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// How often [`reader_closed`] checks the stream.
const READER_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Sleeps.
#[expect(clippy::disallowed_methods, reason = "nothing replays the command line")]
pub(crate) async fn sleep(duration: Duration) {
    tokio::time::sleep(duration).await;
}

/// Runs the future for at most this long; `None` if it takes longer.
#[expect(clippy::disallowed_methods, reason = "nothing replays the command line")]
pub(crate) async fn timeout<F: Future>(duration: Duration, future: F) -> Option<F::Output> {
    tokio::time::timeout(duration, future).await.ok()
}

/// Runs work that may block for long, such as a write to a full pipe, on a thread of its own. Dropping the future
/// doesn't stop the work. `None` if it panics, or if the runtime shuts down.
#[expect(clippy::disallowed_methods, reason = "nothing replays the command line")]
pub(crate) async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    tokio::task::spawn_blocking(work).await.ok()
}

/// The same, without waiting for the result.
#[expect(clippy::disallowed_methods, reason = "nothing replays the command line")]
pub(crate) fn spawn_blocking(work: impl FnOnce() + Send + 'static) {
    drop(tokio::task::spawn_blocking(work));
}

/// Runs the future in a task of its own.
#[cfg(any(feature = "mcp", target_os = "linux"))]
#[expect(clippy::disallowed_methods, reason = "nothing replays the command line")]
pub(crate) fn spawn(future: impl Future<Output = ()> + Send + 'static) {
    drop(tokio::spawn(future));
}

/// The wall clock. Only people read it; no decision depends on it.
#[expect(clippy::disallowed_methods, reason = "shown to people; no decision depends on it")]
pub(crate) fn wall_clock() -> DateTime<Utc> {
    Utc::now()
}

/// Resolves when the other end of a pipe or socket is closed. Never resolves for a file.
pub(crate) async fn reader_closed(stream: impl AsFd) {
    loop {
        // `poll` reports a closed other end even if no event is requested.
        let mut polled = [PollFd::new(&stream, PollFlags::empty())];
        if poll(&mut polled, Some(&Timespec::default())).is_ok_and(|count| count > 0) {
            return;
        }
        sleep(READER_CHECK_INTERVAL).await;
    }
}

/// The output of the future that was ready first.
pub(crate) enum Either<A, B> {
    /// The first future's, also when both were ready.
    First(A),
    /// The second future's.
    Second(B),
}

/// Waits for the first of two futures, and drops the other one.
pub(crate) async fn select2<A: Future, B: Future>(a: A, b: B) -> Either<A::Output, B::Output> {
    let (mut a, mut b) = (std::pin::pin!(a), std::pin::pin!(b));
    poll_fn(|cx| match a.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Either::First(output)),
        Poll::Pending => b.as_mut().poll(cx).map(Either::Second),
    })
    .await
}

/// Starts a wait for the first of three or more futures. `outcome` names the output of this one, and [`Race::or`] adds the
/// others. If several are ready, the one that was added first wins. The last one is dropped first.
pub(crate) fn race<F: Future<Output = O>, O, T>(future: F, outcome: fn(O) -> T) -> Race<Pending<T>, F, O, T> {
    Race { future: Box::pin(future), outcome, earlier: pending() }
}

/// The future of [`race`].
#[must_use]
pub(crate) struct Race<Earlier, F, O, T> {
    future: Pin<Box<F>>,
    outcome: fn(O) -> T,
    earlier: Earlier,
}

impl<Earlier, F, O, T> Race<Earlier, F, O, T> {
    /// Adds a future, which is polled only while all earlier ones are pending.
    pub(crate) fn or<Next: Future>(
        self,
        future: Next,
        outcome: fn(Next::Output) -> T,
    ) -> Race<Self, Next, Next::Output, T> {
        Race { future: Box::pin(future), outcome, earlier: self }
    }
}

impl<Earlier: Future<Output = T> + Unpin, F: Future<Output = O>, O, T> Future for Race<Earlier, F, O, T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        if let Poll::Ready(outcome) = Pin::new(&mut self.earlier).poll(cx) {
            return Poll::Ready(outcome);
        }
        self.future.as_mut().poll(cx).map(self.outcome)
    }
}

/// The outcome of background work in a [`race`], which never ends.
pub(crate) fn never<T>(output: Infallible) -> T {
    match output {}
}
