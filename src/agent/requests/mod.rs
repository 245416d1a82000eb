//! The way of a request through an agent.
//!
//! ```text
//! a client ──► server ──► router ──► replica_handler, or the leader's while this replica is behind
//!                           ▲  │
//!   this agent's leases ────┘  └───► leader_route ──► leader_handler, if this node leads
//!                                         │
//!                                         └─────────► forwarder ──► the leader's server ──► its leader_handler
//! ```
//!
//! `member_calls` passes a request on to one particular member. `early_expiry` repeats an `ExpireNow` until it has had its effect.

mod early_expiry;
mod forwarder;
pub(super) mod leader_handler;
pub(super) mod leader_route;
mod member_calls;
mod replica_handler;
pub(super) mod replica_state;
pub(super) mod router;
pub(super) mod server;
