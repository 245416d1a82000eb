//! The native half of the Python package `leasehold`. Its other half, in `python/leasehold/`, is the interface for
//! users.
//!
//! | file | contents |
//! | --- | --- |
//! | `process.rs` | the tokio runtime; safety after a fork |
//! | `call.rs` | waiting for a call, with threads, asyncio and gevent |
//! | `connection.rs` | agents and clients |
//! | `lease.rs`, `watch.rs`, `fence.rs` | the library's types of these names |
//! | `releasing_method.rs` | the methods of `with` blocks, which no signal can interrupt before the release |
//! | `own_leases.rs` | noticing that a caller waits for its own lease |
//! | `reports.rs`, `errors.rs`, `log.rs` | conversions to Python |

mod call;
mod connection;
mod errors;
mod fence;
mod lease;
mod log;
mod own_leases;
mod process;
mod releasing_method;
mod reports;
mod watch;

/// See `python/leasehold/_native.pyi`.
#[pyo3::pymodule]
mod _native {
    use pyo3::prelude::*;

    #[pymodule_export]
    use crate::{
        call::Call,
        connection::{Handle, connect, start_agent},
        fence::{Admission, Fence},
        lease::Lease,
        process::{after_fork, begin_exit, next_events},
        releasing_method::ReleasingMethod,
        watch::{Observer, Watch},
    };

    #[pymodule_init]
    fn init(module: &Bound<'_, PyModule>) -> PyResult<()> {
        crate::log::init();
        module.add("VERSION", env!("CARGO_PKG_VERSION"))
    }
}
