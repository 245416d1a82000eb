//! The native half of the Python package `leasehold`. Its other half, in `python/leasehold/`, is the interface for
//! users.
//!
//! | file | contents |
//! | --- | --- |
//! | `process.rs` | the tokio runtime; safety after a fork |
//! | `call.rs` | waiting for a call, with threads, asyncio and gevent |
//! | `settings.rs` | starting agents, and connecting clients |
//! | `peers.rs` | lists of peers that the program keeps current |
//! | `connection.rs`, `handle.rs`, `closing.rs` | the life of an agent or client, its calls, and its close |
//! | `http.rs`, `recorder.rs` | the HTTP ports of an agent; the metrics of the process |
//! | `secret.rs`, `test_cluster.rs` | secrets and tickets; clusters for tests |
//! | `lease.rs`, `watch.rs`, `fence.rs` | the library's types of these names |
//! | `names.rs`, `shards.rs` | the names and subtrees of a lock; the worker of a shard group |
//! | `terms.rs` | the leases of a singleton |
//! | `waiter_tests.rs` | asking Python whether a lease yields to a waiter |
//! | `releasing_method.rs` | the methods of `with` blocks, which no signal can interrupt before the release |
//! | `own_leases.rs`, `permit_waits.rs` | noticing that a caller waits for its own lease, or because of another total of permits |
//! | `reports.rs`, `errors.rs`, `log.rs` | conversions to Python |

// Only tests may panic. All other code returns an error that says what to do.
#![cfg_attr(not(test), warn(clippy::panic, clippy::unreachable))]

mod call;
mod closing;
mod connection;
mod errors;
mod fence;
mod handle;
mod http;
mod lease;
mod log;
mod names;
mod own_leases;
mod peers;
mod permit_waits;
mod process;
mod recorder;
mod releasing_method;
mod reports;
mod secret;
mod settings;
mod shards;
mod terms;
mod test_cluster;
mod waiter_tests;
mod watch;

#[cfg(feature = "program")]
use leasehold_cli as _;

/// See `python/leasehold/_native.pyi`.
///
/// It needs the GIL: that orders a fork, changes of the environment, and the bookkeeping of the other half.
#[pyo3::pymodule(gil_used = true)]
mod _native {
    use pyo3::prelude::*;

    #[pymodule_export]
    use crate::{
        call::Call,
        closing::{close_all, finish_stops, has_leases},
        fence::{Admission, Fence},
        handle::Handle,
        lease::Lease,
        log::{flush_messages, next_messages, print_warnings},
        peers::Peers,
        process::{after_fork, begin_exit, end_exit, next_events},
        releasing_method::ReleasingMethod,
        secret::{generate_secret, issue_ticket, read_secret, read_ticket},
        settings::{
            choose, connect, connect_local, connect_per_host, init_cluster, is_local, path_from_text,
            start_agent, unknown_variables, unread_agent_variables,
        },
        shards::{ShardWorker, shard_of},
        terms::{TermEnd, Terms},
        test_cluster::TestCluster,
        watch::{Observer, Watch},
    };

    #[pymodule_init]
    fn init(module: &Bound<'_, PyModule>) -> PyResult<()> {
        crate::log::init();
        crate::errors::import_exceptions(module.py());
        module.add("VERSION", env!("CARGO_PKG_VERSION"))
    }
}
