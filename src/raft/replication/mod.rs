//! Decides when a follower gets a message, and how large it is.

pub(super) mod append_batcher;
pub(super) mod message_size;
pub(super) mod pipeline;
