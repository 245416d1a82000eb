//! [`Stopwatch`]: measures how long something takes, for timeouts and messages. It has the clock of the timers, so a simulation
//! replays it. No lease may depend on it: it stands still during a suspend.

use std::time::Duration;

#[cfg(not(feature = "chaos"))]
use tokio::time::Instant;

#[cfg(feature = "chaos")]
use super::Instant;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Stopwatch(Instant);

#[cfg_attr(
    not(feature = "chaos"),
    expect(clippy::disallowed_methods, reason = "the library reads the clock for timers here")
)]
impl Stopwatch {
    pub(crate) fn start() -> Self {
        Self(Instant::now())
    }

    pub(crate) fn elapsed(self) -> Duration {
        Instant::now() - self.0
    }
}
