//! The agent of a fleet that the workers of one host share. For the cluster, the workers are clients like any others: their leases end
//! by a release or by their ttl, and never because this agent starts or ends.
//!
//! | file | contents |
//! | --- | --- |
//! | `socket.rs` | where workers find the agent, and why there is only one |
//! | `protocol.rs` | what they say there |
//! | `host_agent.rs` | counts the workers, gives up the vote after the last one, and ends later |
//! | `worker.rs` | finds or starts the agent, and does so again when it has ended |

#[cfg(feature = "test-support")]
#[path = "tests/fuzz.rs"]
pub(crate) mod fuzz;
mod host_agent;
mod protocol;
mod socket;
mod worker;

pub use self::host_agent::HostAgent;
pub(in crate::local) use self::worker::connect;
