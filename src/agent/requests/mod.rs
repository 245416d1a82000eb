//! The way of a request through an agent.

pub(super) mod forwarder;
pub(super) mod router;
pub(super) mod server;
