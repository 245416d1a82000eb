//! Shards: the workers of a group divide a fixed number of leases among themselves.
//!
//! The cluster knows nothing of groups. In the group `G`, shard `i` is the exclusive lease `G/shards/i`, and each worker holds a
//! shared lease on `G/shards/workers`, its *presence*. Every worker watches these names and computes the same assignment from
//! them. It acquires the free shards that are assigned to it, and gives back those that are not.
//!
//! | question | file |
//! | --- | --- |
//! | What does a program call? | `request.rs`, then `worker.rs` and `shard.rs` |
//! | Which names does a group have, and which shard has a key? | `group.rs` |
//! | Which worker should own a shard? | `assignment.rs`; if shards fail, `substitutes.rs` |
//! | Which workers get a share? | `roster.rs` |
//! | When does a worker give up a shard that fails, and try it again? | `failures.rs`; `failure_log.rs` says so |
//! | What does a worker know of the others? | `metadata.rs`, `status.rs`, `view.rs`, `group_watch.rs` |
//! | What runs in the background? | `task.rs`, which runs `presence.rs` and `shard_leases.rs`; `context.rs` is their state |
//! | How does a shard reach the program? | `inbox.rs` |
//!
//! # Why a shard never has two owners
//!
//! It is an exclusive lease (rule L1). A worker ends only its own leases, and each ends in its process before the release is sent.
//! A view that is out of date can delay a move or cause a needless one, and nothing else.
//!
//! # Why a key never has two owners
//!
//! With different counts, two workers would find one key in different shards. So each lease of a worker states its count, and:
//!
//! - A worker acquires shards only after it is *admitted*. For that, it needs a view of one log index that contains its presence,
//!   but no older presence and no shard with another count.
//! - A worker uses a shard only if, after the grant, it has a valid presence with which it was admitted.
//!
//! Take two workers with different counts. When the one with the younger presence is admitted, the older presence has ended. So
//! each shard that the other one uses was granted before, and is in the view, or has ended.
//!
//! # Rejected alternatives
//!
//! - *An elected coordinator that writes the assignment.* Its death would delay every move by one more ttl.
//! - *Rendezvous or consistent hashing.* It needs no knowledge of the present owners, but it isn't even.
//! - *Waiting in the queue of a shard until its owner gives it back.* That saves a round trip. But a worker that dies in the
//!   queue would get the shard, and block it for another ttl.
//! - *One share for each agent name,* against workers that crash in a loop. Living workers can have one name, and a restarted one
//!   can have another.
//! - *A short ttl for presences,* against the same workers. An election would end such a presence.

mod assignment;
mod context;
mod error;
mod failure_log;
mod failures;
#[cfg(feature = "test-support")]
#[path = "tests/fuzz.rs"]
pub(crate) mod fuzz;
mod group;
mod group_watch;
mod inbox;
mod metadata;
mod presence;
mod request;
mod roster;
mod shard;
mod shard_leases;
mod shard_set;
mod status;
mod substitutes;
mod task;
mod view;
mod worker;

pub use self::{
    error::ShardError, group::shard_of, metadata::WorkerInfo, request::ShardRequest, shard::Shard,
    worker::ShardWorker,
};
