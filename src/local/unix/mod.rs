//! The local cluster: one agent with a data directory, on a port of the loopback interface that changes with each start.
//!
//! | file | contents |
//! | --- | --- |
//! | `directory.rs` | where the cluster is, who may enter, and its files |
//! | `machine.rs`, `host_directories.rs` | which directory in a home is this machine's |
//! | `claims.rs` | locks that survive the deletion of the directory |
//! | `server.rs` | runs the agent |
//! | `launcher.rs` | finds the server, or starts one |
//! | `network.rs` | a server that a sandbox has started in a network of its own |
//! | `reserve.rs` | space for a start on a full disk |
//! | `cleaners.rs` | keeps cleaners of old files from taking a part of the directory |
//! | `session.rs` | a client that follows the server, and starts it again |
//! | `per_host/` | the agent that the workers of one host share; it has only the launching in common with the rest |
//!
//! # Why it needs no wait
//!
//! An agent that starts with its data knows all leases, as in any cluster. One that starts without data forms a new cluster, and
//! a holder of the old one may still run. So each client claims the id of its cluster before its first request, and until it is
//! closed. It never moves to another cluster, and it doesn't connect while another id is claimed. So all clients belong to one
//! cluster at any time. The kernel keeps the claims, also those of a suspended process.
//!
//! # Why no other user can use it
//!
//! Both sides need the secret in the directory, which only the user can read. So another user can neither connect, nor pose as
//! the agent on a port that has become free.

mod claims;
mod cleaners;
mod directory;
#[cfg(feature = "test-support")]
#[path = "tests/fuzz.rs"]
pub(crate) mod fuzz;
mod host_directories;
mod launcher;
mod machine;
mod network;
mod per_host;
mod reserve;
mod server;
mod session;

pub use self::per_host::HostAgent;
pub(super) use self::{per_host::connect as connect_per_host, server::serve, session::connect};
