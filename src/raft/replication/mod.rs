//! Decides when a follower gets a message, and how large that message is. `network.rs` only encodes and sends.
//!
//! Each follower has a [`Pacer`]. openraft's requests for it pass these files, in this order:
//!
//! | file | decides |
//! | --- | --- |
//! | `append_batcher.rs` | new entries wait during a pause, and go together after it |
//! | `pipeline.rs` | new entries don't wait for the answer to a commit notification; notifications wait during a pause |
//! | `pacer.rs` | which follower pauses, and for how long; which entries fit; when a snapshot is better |
//! | `urgent_commits.rs` | which commits end a pause |
//! | `message_size.rs` | how many bytes the link carries in time |
//!
//! Heartbeats have a fixed interval, and don't pause.

mod append_batcher;
mod message_size;
mod pacer;
pub(super) mod pipeline;
mod urgent_commits;

pub(super) use self::{
    message_size::transfer_time_max,
    pacer::{Pacer, PacerFactory},
    urgent_commits::UrgentCommits,
};
