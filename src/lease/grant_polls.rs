//! [`GrantPolls`]: how the waiters of one client learn of their grants, if they are more than a connection has places.
//!
//! A request that waits for the grant keeps its place for seconds. So only some waiters send one, and those far back in a queue
//! leave that to the others. The rest ask without waiting, and pause in between. Renewals keep all of them in their queues.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::{runtime, types::limits::REQUESTS_IN_FLIGHT_MAX};

/// The rest of a connection is for watches and short requests.
const LONG_POLLS_MAX: usize = REQUESTS_IN_FLIGHT_MAX * 3 / 4;
/// The pause grows by this for each waiter. So all together ask about 2,000 times in a second, until it reaches the time of a poll.
const PAUSE_PER_WAITER: Duration = Duration::from_micros(600);

/// See the module's documentation.
pub(super) struct GrantPolls {
    waiters: AtomicUsize,
    long_polls: Semaphore,
}

/// A waiter counts until this is dropped.
pub(super) struct Poller<'a>(&'a GrantPolls);

impl Default for GrantPolls {
    fn default() -> Self {
        Self { waiters: AtomicUsize::new(0), long_polls: Semaphore::new(LONG_POLLS_MAX) }
    }
}

impl GrantPolls {
    pub(super) fn add_waiter(&self) -> Poller<'_> {
        self.waiters.fetch_add(1, Ordering::Relaxed);
        Poller(self)
    }
}

impl Poller<'_> {
    /// The permit for a request that waits for the grant. Otherwise the pause before one that doesn't, which is at most `longest`.
    pub(super) fn long_poll(
        &self,
        position: u64,
        longest: Duration,
    ) -> Result<SemaphorePermit<'_>, Duration> {
        let waiters = self.0.waiters.load(Ordering::Relaxed);
        let is_preferred = waiters <= LONG_POLLS_MAX || position <= LONG_POLLS_MAX as u64;
        is_preferred.then(|| self.0.long_polls.try_acquire().ok()).flatten().ok_or_else(|| {
            let pause =
                PAUSE_PER_WAITER.saturating_mul(u32::try_from(waiters).unwrap_or(u32::MAX)).min(longest);
            runtime::random_between(pause * 3 / 4, pause)
        })
    }
}

impl Drop for Poller<'_> {
    fn drop(&mut self) {
        self.0.waiters.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crowd_leaves_the_long_polls_to_the_front_of_the_queue() {
        let (polls, longest) = (GrantPolls::default(), Duration::from_secs(5));
        let first = polls.add_waiter();
        assert!(first.long_poll(100_000, longest).is_ok());
        let _crowd: Vec<_> = (0..20_000).map(|_| polls.add_waiter()).collect();
        assert!((longest / 2..=longest).contains(&first.long_poll(100_000, longest).unwrap_err()));
        assert_eq!(
            std::iter::from_fn(|| first.long_poll(1, longest).ok()).collect::<Vec<_>>().len(),
            LONG_POLLS_MAX
        );
    }
}
