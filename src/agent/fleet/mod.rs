//! Identical replicas: how they find each other, and what protects the leases of the cluster before theirs.
//!
//! | file | contents |
//! | --- | --- |
//! | `discovery.rs`, `answers.rs` | the hosts behind the names in the settings; what many answers of a name service prove |
//! | `loopback.rs` | addresses that only this machine can reach; its address for others |
//! | `ttl_limit.rs` | no lease is longer than a new cluster waits |
//! | `older_leases.rs` | a cluster waits for the leases of an older one that it was told of |
//! | `first_token.rs` | where the tokens of a new cluster start |
//! | `wall_clocks.rs` | reads the wall clocks of other agents, and warns of those that differ |
//!
//! Discovery only finds agents: `forming/` chooses the cluster, and Raft its members.

pub(super) mod answers;
pub(super) mod discovery;
pub(super) mod first_token;
pub(super) mod loopback;
pub(super) mod older_leases;
pub(super) mod ttl_limit;
pub(super) mod wall_clocks;
