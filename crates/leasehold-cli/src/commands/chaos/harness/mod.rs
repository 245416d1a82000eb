//! Hosts on one Linux machine, and faults of their network and processes.
//!
//! | file | contents |
//! | --- | --- |
//! | `hosts.rs` | the hosts: their namespaces and names |
//! | `devices.rs`, `frame.rs`, `network.rs` | the network between them, in user space |
//! | `service_link.rs` | holds back requests to the service, and loses answers |
//! | `token_requests.rs` | finds the requests that contain a token |
//! | `process.rs` | a command on a host, with all its descendants |
//! | `fault.rs`, `schedule.rs` | the faults, and their order for a seed |
//! | `injector.rs` | injects faults, and repairs them |
//!
//! It works only in a process that `leasehold __isolate` has started, which also removes everything afterwards.
//! `tests/real_processes/` includes this folder, so it uses nothing else of the command line.

mod devices;
pub(crate) mod fault;
mod frame;
pub(crate) mod hosts;
pub(crate) mod injector;
mod network;
pub(crate) mod process;
pub(crate) mod schedule;
pub(crate) mod service_link;
mod token_requests;

use std::{fmt, io, time::Duration};

use leasehold::time::{Clock as _, SystemClock};

/// The variable that marks a process in the namespaces of `leasehold __isolate`.
pub(crate) const ISOLATED: &str = "_LEASEHOLD_ISOLATED";

/// Whether `leasehold __isolate` has started this process.
pub(crate) fn is_isolated() -> bool {
    std::env::var_os(ISOLATED).is_some() && rustix::process::getppid().is_some_and(|parent| parent.is_init())
}

/// The reading of a monotonic clock.
pub(crate) fn now() -> Duration {
    Duration::from_nanos(SystemClock.now().as_nanos())
}

/// Adds the action that has failed to an error.
pub(crate) fn failed_to<E: Into<io::Error>>(action: impl fmt::Display) -> impl FnOnce(E) -> io::Error {
    move |error| {
        let error = error.into();
        io::Error::new(error.kind(), format!("can't {action}: {error}"))
    }
}
