//! What the benchmarks in `benches/cluster` and `benches/compare` share: child processes, the load on a lock service, and
//! statistics. It knows no lock service, so each one gets the same load. It needs Linux.

#![allow(clippy::disallowed_methods, reason = "a benchmark measures real time")]

pub mod load;
pub mod usage;
pub mod worker;

mod addresses;
mod network;
mod process;
mod samples;

pub use addresses::free_addresses;
pub use network::Network;
pub use process::{Process, become_server_if_asked, server_command};
pub use samples::Samples;

/// Any error. A benchmark only prints it.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// A result with any error.
pub type Result<T> = std::result::Result<T, Error>;

// Only the benchmark `cluster` uses it. It can't be a dev-dependency, because it is optional.
#[cfg(feature = "allocations")]
use stats_alloc as _;
