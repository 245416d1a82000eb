//! [`RoutineChecks`]: lets the periodic checks of a node share the wake-up for a heartbeat.
//!
//! An idle node looks at its health, its membership and its leader about twice a second. With a timer for each, it would wake more
//! often for these checks than for heartbeats. So some heartbeats begin a *round*, which ends the pauses that are half over.
//!
//! Each check keeps its task and its timer. So no heartbeat waits for a check, and the checks go on without a leader (rule L11). The
//! first timer that fires then begins the round. No timer that carries safety may use this.

use std::{sync::Mutex, time::Duration};

use tokio::sync::Notify;

use crate::{
    config::Timing,
    runtime::{self, Stopwatch, lock},
};

/// See the module's documentation.
pub(super) struct RoutineChecks {
    /// The first heartbeat after this time begins the next round.
    interval_min: Duration,
    last_round: Mutex<Stopwatch>,
    round: Notify,
}

impl RoutineChecks {
    pub(super) fn new(timing: &Timing) -> Self {
        // The usual pause is the longest election timeout. The round must come before its timer.
        let interval_min = timing.election_timeout_max.saturating_sub(timing.heartbeat);
        Self { interval_min, last_round: Mutex::new(Stopwatch::start()), round: Notify::new() }
    }

    /// The node is awake, because it has sent or received a heartbeat.
    pub(super) fn note_heartbeat(&self) {
        let is_due = lock(&self.last_round).elapsed() >= self.interval_min;
        if is_due {
            self.begin_round();
        }
    }

    /// Waits at most for this time, and at least for half of it. Cancel-safe.
    pub(super) async fn pause(&self, longest: Duration) {
        let began = Stopwatch::start();
        let round = async {
            loop {
                self.round.notified().await;
                if began.elapsed() >= longest / 2 {
                    return;
                }
            }
        };
        if runtime::timeout(longest, round).await.is_err() {
            self.begin_round();
        }
    }

    fn begin_round(&self) {
        *lock(&self.last_round) = Stopwatch::start();
        self.round.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    /// The times at which these pauses end, in milliseconds.
    async fn ends(checks: &RoutineChecks, pauses: [u64; 3]) -> Vec<u128> {
        let began = Stopwatch::start();
        let end = |longest| async move {
            checks.pause(Duration::from_millis(longest)).await;
            began.elapsed().as_millis()
        };
        join_all(pauses.map(end)).await
    }

    #[tokio::test(start_paused = true)]
    async fn pauses_end_together_at_a_heartbeat() {
        let timing = Timing::default();
        let checks = RoutineChecks::new(&timing);
        let heartbeats = async {
            for _ in 0..20 {
                runtime::sleep(timing.heartbeat).await;
                checks.note_heartbeat();
            }
        };
        let (ends, ()) = futures_util::future::join(ends(&checks, [550, 750, 1_200]), heartbeats).await;
        assert_eq!(ends, [500, 500, 1_000]);
    }

    #[tokio::test(start_paused = true)]
    async fn without_heartbeats_the_first_timer_ends_the_pauses_that_are_half_over() {
        let checks = RoutineChecks::new(&Timing::default());
        assert_eq!(ends(&checks, [550, 750, 1_200]).await, [550, 550, 1_200]);
    }
}
