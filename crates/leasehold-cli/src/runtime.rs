//! Timers and background work, in one place. The library has its own clock and tasks so that a simulation can replay
//! them; nothing replays the command line, so this module uses tokio's.

use std::{convert::Infallible, os::fd::AsFd, time::Duration};

use chrono::{DateTime, Utc};
pub(crate) use leasehold::select::{Either, race, select2};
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

/// The outcome of background work in a [`race`], which never ends.
pub(crate) fn never<T>(output: Infallible) -> T {
    match output {}
}
