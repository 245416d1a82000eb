//! [`KillTimer`]: kills this process at a set time, even if none of its threads runs. In a simulation, it crashes the simulated
//! process instead.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(not(target_os = "linux"))]
mod unsupported;

#[cfg(feature = "chaos")]
use std::sync::Arc;
use std::time::Duration;

#[cfg(target_os = "linux")]
use self::linux as system;
#[cfg(not(target_os = "linux"))]
use self::unsupported as system;
use super::clock::{Clock, ClockSource, Sealed};
#[cfg(feature = "chaos")]
use super::{
    program_event::{self, ProgramEvent},
    simulation,
};
use crate::types::{Diagnostic, text};

/// The timer of a process. It fires at the earliest of its [`Alarm`]s.
#[derive(Clone, Copy)]
pub(crate) enum KillTimer {
    System(system::ProcessTimer),
    #[cfg(feature = "chaos")]
    Simulated {
        machine: usize,
    },
}

/// One time at which the process is killed, unless this value is dropped before.
pub(crate) enum Alarm {
    System(system::Alarm),
    #[cfg(feature = "chaos")]
    Simulated {
        machine: usize,
        /// The simulation has a weak reference.
        _pending: Arc<()>,
    },
}

impl KillTimer {
    /// The timer of this process, for deadlines on this clock.
    ///
    /// # Errors
    /// Why no timer could kill the process in time, and the remedy.
    pub(crate) fn for_clock(clock: &dyn Clock) -> Result<Self, Diagnostic> {
        Self::check_clock(clock)?;

        #[cfg(feature = "chaos")]
        if let Some(simulation) = simulation::current() {
            // Machine 0 runs the script, which must never crash. Its leases count for the machine of their agent or client.
            return match (simulation.process().machine, clock.clock_source(Sealed)) {
                (0, ClockSource::SimulatedMachine(machine)) | (machine @ 1.., _) => {
                    Ok(Self::Simulated { machine })
                }
                (0, _) => Err(text!["the script of a simulation has no process that could crash"]
                    .help("acquire the lease inside of Sim::spawn_on")),
            };
        }
        system::ProcessTimer::start().map(Self::System)
    }

    /// Fails if the timer can't follow this clock.
    pub(crate) fn check_clock(clock: &dyn Clock) -> Result<(), Diagnostic> {
        if clock.clock_source(Sealed) == ClockSource::Custom {
            return Err(text!["the kernel's timer can't follow a custom clock"]
                .help("keep the default clock, or test with leasehold::chaos"));
        }
        Ok(())
    }

    /// Sets an alarm, which is in force when this returns.
    ///
    /// The timer reads its own clock *before* it calls `time_left`. So a pause in between only makes the alarm earlier.
    pub(crate) fn arm(self, time_left: impl FnOnce() -> Duration) -> Alarm {
        match self {
            Self::System(timer) => Alarm::System(timer.arm(time_left)),
            #[cfg(feature = "chaos")]
            Self::Simulated { machine } => {
                let pending = Arc::new(());
                let left = time_left();
                program_event::emit(|| ProgramEvent::AlarmSet {
                    machine,
                    left,
                    pending: Arc::downgrade(&pending),
                });
                Alarm::Simulated { machine, _pending: pending }
            }
        }
    }
}

impl Alarm {
    /// Moves the alarm to a later time, and waits for no other thread. `time_left` is called as in [`KillTimer::arm`].
    pub(crate) fn postpone(&mut self, time_left: impl FnOnce() -> Duration) {
        match self {
            Self::System(alarm) => alarm.postpone(time_left),
            #[cfg(feature = "chaos")]
            Self::Simulated { machine, .. } => {
                *self = KillTimer::Simulated { machine: *machine }.arm(time_left)
            }
        }
    }
}
