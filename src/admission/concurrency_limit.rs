//! [`ConcurrencyLimit`]: how many acquires a client sends at a time. Each refusal halves that number, and each answer adds one.

use std::{sync::Mutex, time::Duration};

use crate::{
    runtime::{self, Stopwatch, lock},
    types::limits::ACQUIRES_IN_FLIGHT_MAX,
};

/// The pause after a refusal is half of the time for which all acquires have been refused, within these limits.
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// An agent that refuses all acquires for this long may be full of requests that it can't finish.
const PATIENCE: Duration = Duration::from_secs(5);
/// After this time without a refusal, the overload is over, however few answers there were.
const MEMORY: Duration = Duration::from_secs(30);

/// See the module's documentation.
#[derive(Default)]
pub(crate) struct ConcurrencyLimit(Mutex<State>);

#[derive(Default)]
struct State {
    /// By how many acquires it is below the most.
    held_back: usize,
    /// The first refusal since the last answer.
    refused_since: Option<Stopwatch>,
    last_refusal: Option<Stopwatch>,
}

impl ConcurrencyLimit {
    /// At least one.
    pub(crate) fn acquires_max(&self) -> usize {
        let mut state = lock(&self.0);
        if state.last_refusal.take_if(|refusal| refusal.elapsed() > MEMORY).is_some() {
            state.held_back = 0;
        }
        ACQUIRES_IN_FLIGHT_MAX - state.held_back
    }

    /// A message with acquires was answered.
    pub(crate) fn note_answer(&self) {
        let mut state = lock(&self.0);
        (state.held_back, state.refused_since) = (state.held_back.saturating_sub(1), None);
    }

    /// Such a message was refused as busy. Returns whether the client should try another agent now.
    pub(crate) fn note_refusal(&self) -> bool {
        let mut state = lock(&self.0);
        state.held_back += (ACQUIRES_IN_FLIGHT_MAX - state.held_back) / 2;
        state.last_refusal = Some(Stopwatch::start());
        state.refused_since.get_or_insert_with(Stopwatch::start);
        state.refused_since.take_if(|since| since.elapsed() >= PATIENCE).is_some()
    }

    /// How long to wait after a refusal.
    pub(crate) fn pause(&self) -> Duration {
        let refused_for = lock(&self.0).refused_since.map(Stopwatch::elapsed).unwrap_or_default();
        let longest = (refused_for / 2).clamp(PAUSE.0, PAUSE.1);
        runtime::random_between(longest / 2, longest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn refused_client_sends_less_and_leaves_only_an_agent_that_answers_nothing() {
        let limit = ConcurrencyLimit::default();
        assert!(!limit.note_refusal());
        assert_eq!(limit.acquires_max(), ACQUIRES_IN_FLIGHT_MAX / 2);
        assert!((0..20).all(|_| !limit.note_refusal()));
        assert_eq!(limit.acquires_max(), 1);
        runtime::sleep(PATIENCE).await;
        assert!(limit.pause() >= PAUSE.1 / 2 && limit.note_refusal());
        assert!(!limit.note_refusal());
        runtime::sleep(PATIENCE).await;
        (0..2 * ACQUIRES_IN_FLIGHT_MAX).for_each(|_| limit.note_answer());
        assert_eq!(limit.acquires_max(), ACQUIRES_IN_FLIGHT_MAX);
        assert!(!limit.note_refusal());
    }

    #[tokio::test(start_paused = true)]
    async fn idle_client_forgets_an_overload() {
        let limit = ConcurrencyLimit::default();
        limit.note_refusal();
        runtime::sleep(MEMORY / 2).await;
        assert_eq!(limit.acquires_max(), ACQUIRES_IN_FLIGHT_MAX / 2);
        runtime::sleep(MEMORY).await;
        assert_eq!(limit.acquires_max(), ACQUIRES_IN_FLIGHT_MAX);
    }
}
