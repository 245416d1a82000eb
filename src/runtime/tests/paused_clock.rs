//! Lets a test run agents and clients on tokio's paused clock, which jumps to the next timer whenever all tasks wait. A stall of
//! the machine then takes no time, and neither does a sleep.
//!
//! On a thread that follows that clock, the library
//!
//! - reads the clock for leases and the wall clock from it;
//! - keeps its tasks and its blocking work on the thread, because the clock wouldn't wait for another one;
//! - draws its random numbers from a seed.
//!
//! The clock doesn't wait for sockets and disks either, so the agents must be in memory, with an `InProcessNetwork`. Unlike the
//! simulation in `src/chaos/`, this leaves a test its own builders and tokio's tasks and timers.

use std::{cell::RefCell, time::Duration};

use tokio::time::Instant;

use super::{SeededRng, tokio_runtime};
use crate::types::Moment;

/// What the clock for leases shows at first. Some code subtracts from its readings.
const UPTIME: Duration = Duration::from_secs(24 * 60 * 60);

struct PausedClock {
    start: Instant,
    unix_time_at_start: Duration,
    rng: SeededRng,
}

thread_local! {
    static PAUSED_CLOCK: RefCell<Option<PausedClock>> = const { RefCell::new(None) };
}

/// From now on, this thread follows the clock of its tokio runtime.
#[expect(clippy::disallowed_methods, reason = "the library reads tokio's clock here")]
pub(crate) fn follow(seed: u64) {
    let (start, unix_time_at_start) = (Instant::now(), tokio_runtime::unix_time());
    PAUSED_CLOCK.set(Some(PausedClock { start, unix_time_at_start, rng: SeededRng::new(seed) }));
}

fn read<T>(value: impl FnOnce(&mut PausedClock) -> T) -> Option<T> {
    PAUSED_CLOCK.with_borrow_mut(|clock| clock.as_mut().map(value))
}

pub(super) fn is_followed() -> bool {
    read(|_| ()).is_some()
}

pub(super) fn now() -> Option<Moment> {
    read(|clock| Moment::ZERO + UPTIME + clock.start.elapsed())
}

pub(super) fn unix_time() -> Option<Duration> {
    read(|clock| clock.unix_time_at_start + clock.start.elapsed())
}

pub(super) fn random_u64() -> Option<u64> {
    read(|clock| clock.rng.next_u64())
}
