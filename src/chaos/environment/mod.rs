//! The simulated environment of the agents: their disks, the network between them, and their machines.
//!
//! | file | contents |
//! | --- | --- |
//! | `disk.rs`, `journal.rs` | a disk with its cache, and a journal on it |
//! | `link_conditions.rs` | delay, loss, duplication and reordering of messages |
//! | `network.rs`, `connection.rs`, `transport.rs` | listening agents; connections and their messages; the transport |
//! | `dns.rs` | the DNS name of all agents |
//! | `gossip.rs`, `cluster/hints.rs` | hints that follow the partitions |
//! | `failpoint_layers.rs`, `failpoints.rs` | failpoints around journal and transport; the faults that happen there |
//! | `backend.rs` | the storage and network of one agent |
//! | `cluster.rs`, `nemesis_op.rs` | the agents and their machines; the operations of the nemesis |
//! | `cluster/process.rs` | starts, stops and ends the process of an agent |

mod backend;
mod cluster;
mod connection;
mod disk;
mod dns;
mod failpoint_layers;
mod failpoints;
mod gossip;
mod journal;
mod link_conditions;
mod middleboxes;
mod nemesis_op;
mod network;
#[cfg(test)]
pub(crate) mod tests;
mod transport;

pub(crate) use self::{
    cluster::{ClusterConfig, SimCluster, machine},
    failpoints::Failpoints,
    middleboxes::BALANCER,
    network::Undelivered,
};
pub use self::{
    disk::{CopyMethod, DiskFault, DiskLatency},
    dns::DnsConditions,
    failpoints::{FailpointEffect, FailpointRule},
    link_conditions::LinkConditions,
    nemesis_op::NemesisOp,
};
