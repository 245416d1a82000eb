//! Tests of the public interface, with real agents and clients. They are one test binary, because every
//! binary takes long to link.
//!
//! | module | tests |
//! | --- | --- |
//! | `access` | `Access` and its write guard, with every provider |
//! | `client` | leases of a process without an agent |
//! | `cluster` | elections, leases, membership, restarts and failures of a cluster of agents |
//! | `ends_with_process` | a killed holder frees its name at once, and a living one never does |
//! | `environment` | agents and clients with settings from environment variables |
//! | `errors` | `?` converts every error, and each says whether trying again can help |
//! | `fault_proxy` | the proxy that cuts and delays connections between real agents |
//! | `fence_recipes` | the recipes in `docs/fencing.md`, with concurrent writers |
//! | `fenced_object` | the fenced object on a store in memory: its stored form, and cancelled writes |
//! | `linkage` | the library in a program: dropped runtimes, file locks and guards after a stop, streams, messages |
//! | `local` | the cluster of one user on one machine |
//! | `metrics` | the metrics of the feature `metrics` |
//! | `partial_effects` | a call that fails halfway says what it has done |
//! | `power_loss` | acknowledged writes survive a power loss |
//! | `readme` | the programs of the README; the first one in three processes |
//! | `released` | the files that released libraries wrote |
//! | `secret` | clusters with a secret, tickets, and moving to a secret or to another one |
//! | `stores` | write leases from files and from servers such as Redis |
//! | `test_cluster` | the cluster for the tests of users: partitions, kills and restarts |
//! | `ticket_files` | renewed and expired tickets |
//! | `tls` | clusters over TLS, roles, and renewed certificates |
//! | `watchdog` | the kernel kills a holder with a watchdog before the next grant |
//! | `write_lease_provider` | the interface `WriteLeaseProvider`, and the tests that every provider must pass |
//!
//! A test that needs no socket, disk or second thread begins with `simulate_time()`. `LEASEHOLD_TEST_SEED` then chooses other
//! node ids and election timeouts.

#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "tests use the real clock and tokio directly, and fail by panicking"
)]

mod access;
#[path = "../common/addresses.rs"]
mod addresses;
mod certificate_chains;
mod client;
mod cluster;
#[path = "../common/effort.rs"]
mod effort;
#[cfg(target_os = "linux")]
mod ends_with_process;
mod environment;
mod errors;
mod fault_proxy;
mod fence_recipes;
mod fenced_object;
mod linkage;
#[cfg(target_os = "linux")]
mod local;
mod metrics;
mod open_files;
mod partial_effects;
// A static program ignores LD_PRELOAD.
#[cfg(all(target_os = "linux", not(target_feature = "crt-static")))]
mod power_loss;
mod readme;
#[path = "../common/recorded_log.rs"]
mod recorded_log;
mod released;
#[path = "../common/schedule.rs"]
mod schedule;
mod secret;
mod stores;
mod test_cluster;
mod ticket_files;
mod tls;
#[cfg(target_os = "linux")]
mod watchdog;
mod write_lease_provider;
mod yielding;
