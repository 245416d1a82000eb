//! Batches log entries for the followers that a commit doesn't need.
//!
//! A commit needs the fastest majority of the voters. Each message to another follower costs the leader as much, costs that
//! follower a sync, and competes with the answers that count. So the leader pauses after a *late* answer: one from a learner,
//! or one for entries that were committed without it. It then sends the entries that have arrived meanwhile together.
//!
//! The leader doesn't choose these followers. If a fast voter stalls, the commit waits for the end of another voter's pause. The answer of
//! that voter is not late, so it gets the next entries at once. A follower that is far behind gets full messages without a
//! pause.
//!
//! The price: the replica of such a follower is older by [`PAUSE`], and a commit takes that much longer when a voter stalls.
//! Waiters and linearizable reads end that pause ([`Replica::mark_urgent`](crate::raft::Replica::mark_urgent)), but not the
//! [`learner_pause`].

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{Stream, StreamExt as _};

use super::pipeline::{Pause, Request};

/// The pause after a late answer, and after a commit notification (`pipeline.rs`).
pub(crate) const PAUSE: Duration = Duration::from_millis(5);
/// Pause per learner in the cluster: 2,000 messages a second to up to 50 of them.
const PAUSE_PER_LEARNER: Duration = Duration::from_micros(500);

/// The shortest pause after the answer of a learner. Nothing ends it sooner.
pub(crate) fn learner_pause(learners: u32, heartbeat: Duration) -> Duration {
    PAUSE_PER_LEARNER.saturating_mul(learners).min(heartbeat / 4)
}

/// A stream of append requests that pauses when it is told to. Entries that arrive meanwhile are in the next request.
pub(crate) struct AppendBatcher<S, P> {
    input: S,
    /// Returns a pause once for each late answer.
    take_pause: P,
    pause: Option<Pause>,
}

impl<S, P> AppendBatcher<S, P> {
    pub(crate) fn new(input: S, take_pause: P) -> Self {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_grows_with_the_learners_up_to_a_quarter_heartbeat() {
        let beat = Duration::from_millis(100);
        assert_eq!(learner_pause(0, beat), Duration::ZERO);
        assert_eq!(learner_pause(2, beat), Duration::from_millis(1));
        assert_eq!(learner_pause(50, beat), Duration::from_millis(25));
        assert_eq!(learner_pause(u32::MAX, beat), Duration::from_millis(25));
    }
}
