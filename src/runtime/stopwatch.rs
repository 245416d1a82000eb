//! [`Stopwatch`]: measures how long something takes, for timeouts and messages. It has the clock of the timers, so a simulation
//! replays it. No lease may depend on it: it stands still during a suspend.

use std::time::Duration;

#[cfg(not(feature = "chaos"))]
use tokio::time::Instant;

#[cfg(feature = "chaos")]
use super::{Instant, simulation};

#[derive(Debug, Clone, Copy)]
pub(crate) struct Stopwatch {
    started: Instant,
    /// The simulated machine whose clock it has. The script of a run calls agents from another one.
    #[cfg(feature = "chaos")]
    machine: Option<usize>,
}

#[cfg_attr(
    not(feature = "chaos"),
    expect(clippy::disallowed_methods, reason = "the library reads the clock for timers here")
)]
impl Stopwatch {
    pub(crate) fn start() -> Self {
        Self {
            started: Instant::now(),
            #[cfg(feature = "chaos")]
            machine: simulation::current().map(|simulation| simulation.process().machine),
        }
    }

    pub(crate) fn elapsed(self) -> Duration {
        #[cfg(feature = "chaos")]
        if let Some((simulation, machine)) = simulation::current().zip(self.machine) {
            return Instant::Simulated(simulation.now_of(machine)) - self.started;
        }
        Instant::now() - self.started
    }
}
