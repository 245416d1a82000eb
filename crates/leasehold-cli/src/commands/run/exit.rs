//! How `run` ends: with an exit code, or by a signal.
//!
//! A shell shows the same code for both. But bash stops its script after Ctrl-C only if SIGINT has ended the present
//! step, and systemd counts a service as stopped cleanly if SIGTERM has ended it, and not if it exits with 143. So `run`
//! handles such a signal, releases the lease, and then lets the signal end it. Any other parent gets the exit code after
//! SIGTERM and SIGHUP, because programs that supervise `run` compare it.

use rustix::process::{Resource, Rlimit, Signal, getpid, setrlimit};

use super::process_group::ProcessGroup;
use crate::{error::signal_exit_code, signals::Signals};

/// The signals that ask a process to end.
pub(super) const ENDING_SIGNALS: [Signal; 4] = [Signal::INT, Signal::QUIT, Signal::TERM, Signal::HUP];
/// The signals of Ctrl-C and Ctrl-\.
pub(super) const KEYBOARD_SIGNALS: [Signal; 2] = [Signal::INT, Signal::QUIT];

#[derive(Clone, Copy)]
pub(super) enum Exit {
    Code(u8),
    /// A signal that `run` has received.
    Signal(Signal),
    /// A signal from the keyboard that only the command has received, because it had the terminal. It was meant for the
    /// whole job, including the script that has started `run`.
    SignalForJob(Signal),
}

impl Exit {
    /// After a signal that has arrived while no command ran.
    pub(super) fn after_signal(signal: Signal) -> Self {
        if ENDING_SIGNALS.contains(&signal) {
            Self::Signal(signal)
        } else {
            Self::Code(signal_exit_code(signal.as_raw()))
        }
    }

    /// After a command that has ended with this code. A command that handles a signal and chooses another code keeps it.
    pub(super) fn after_command(code: u8, received: &Signals, typed: &[Signal]) -> Self {
        match ENDING_SIGNALS.into_iter().find(|signal| signal_exit_code(signal.as_raw()) == code) {
            Some(signal) if received.has_received(signal) => Self::Signal(signal),
            Some(signal) if typed.contains(&signal) => Self::SignalForJob(signal),
            _ => Self::Code(code),
        }
    }

    /// Ends this process by its signal, or returns the exit code.
    pub(super) fn finish(self) -> u8 {
        let signal = match self {
            Self::Code(code) => return code,
            Self::Signal(signal) | Self::SignalForJob(signal) => signal,
        };
        if !KEYBOARD_SIGNALS.contains(&signal) && !is_started_by_systemd() {
            return signal_exit_code(signal.as_raw());
        }
        if let (Self::SignalForJob(_), Some(job)) = (self, ProcessGroup::own()) {
            job.signal(signal);
        }
        // The first process of a container can't be ended by its own signal.
        if !getpid().is_init() {
            disable_core_dump();
            let _ = signal_hook::low_level::emulate_default_handler(signal.as_raw());
        }
        signal_exit_code(signal.as_raw())
    }
}

/// Whether systemd has started this very process. Its descendants inherit the variable.
fn is_started_by_systemd() -> bool {
    std::env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid.parse() == Ok(std::process::id()))
}

/// SIGQUIT asks for a dump of the command. One of `run` could overwrite it, and would contain the private key.
fn disable_core_dump() {
    let _ = setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) });
    // Linux ignores the limit if a program collects the dumps.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable);
}
