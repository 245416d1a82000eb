//! Identical replicas: how they find each other and form a cluster, and what protects the leases of the cluster before theirs.
//!
//! | file | contents |
//! | --- | --- |
//! | `discovery.rs` | the hosts behind the names in the settings |
//! | `meetings.rs` | asks those hosts who they are, and answers them |
//! | `forming.rs` | decides whether to join a cluster, to form one, or to wait |
//! | `init.rs` | an operator's command to form a cluster |
//! | `ttl_limit.rs` | no lease is longer than a new cluster waits |
//! | `other_clusters.rs` | what a member does when it meets another cluster |
//! | `older_leases.rs` | a cluster waits for the leases of an older one that it was told of |
//!
//! The last three also apply to clusters with founders. Discovery only finds agents. Raft alone decides who is a member.

pub(super) mod discovery;
pub(super) mod forming;
pub(super) mod init;
pub(super) mod meetings;
pub(super) mod older_leases;
pub(super) mod other_clusters;
pub(super) mod ttl_limit;
