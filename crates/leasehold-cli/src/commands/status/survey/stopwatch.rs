//! [`Stopwatch`]: counts only the time in which this process can take an answer.
//!
//! A loaded machine, or the CPU limit of a container, holds `status` up. That time is no silence of an agent.

use std::{cell::Cell, convert::Infallible, pin::pin, time::Duration};

use leasehold::time::{Clock as _, Moment, SystemClock};

use crate::runtime;

/// How often a running stopwatch reads the clock.
const TICK: Duration = Duration::from_millis(5);
/// Between two readings, the process was held up for all time beyond this.
const GAP_MAX: Duration = TICK.saturating_mul(2);

/// It counts only while [`run`](Self::run) is polled.
pub(super) struct Stopwatch {
    last_reading: Cell<Moment>,
    elapsed: Cell<Duration>,
}

impl Stopwatch {
    pub(super) fn new() -> Self {
        Self { last_reading: Cell::new(SystemClock.now()), elapsed: Cell::default() }
    }

    pub(super) async fn run(&self) -> Infallible {
        loop {
            runtime::sleep(TICK).await;
            self.elapsed();
        }
    }

    pub(super) fn reset(&self) {
        self.elapsed.take();
    }

    pub(super) fn elapsed(&self) -> Duration {
        let now = SystemClock.now();
        let gap = now.since(self.last_reading.replace(now));
        self.elapsed.update(|elapsed| elapsed + gap.min(GAP_MAX));
        self.elapsed.get()
    }

    /// The answer, if it comes within the limit. That may grow during the wait.
    pub(super) async fn timeout<T>(
        &self,
        limit: impl Fn() -> Duration,
        answer: impl Future<Output = T>,
    ) -> Option<T> {
        let start = self.elapsed();
        let mut answer = pin!(answer);
        loop {
            let left = (start + limit()).checked_sub(self.elapsed())?;
            if let Some(answer) = runtime::timeout(left, answer.as_mut()).await {
                return Some(answer);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    const LIMIT: Duration = Duration::from_millis(100);

    async fn wait<T>(answer: impl Future<Output = T>) -> Option<T> {
        let stopwatch = Stopwatch::new();
        runtime::race(stopwatch.run(), runtime::never).or(stopwatch.timeout(|| LIMIT, answer), |it| it).await
    }

    #[tokio::test]
    #[expect(clippy::disallowed_methods, reason = "the test holds its own thread up")]
    async fn time_in_which_the_process_is_held_up_does_not_count() {
        let answer = async {
            for _ in 0..2 {
                std::thread::sleep(2 * LIMIT);
                runtime::sleep(TICK).await;
            }
        };
        assert_eq!(wait(answer).await, Some(()));
    }

    #[tokio::test]
    async fn silence_ends_the_wait_after_the_limit() {
        let start = SystemClock.now();
        assert_eq!(wait(pending::<()>()).await, None);
        assert!(SystemClock.now().since(start) >= LIMIT);
    }
}
