//! Identical replicas: how they find each other and form a cluster, and what protects the leases of the cluster before theirs.
//!
//! | file | contents |
//! | --- | --- |
//! | `belonging.rs` | which cluster an agent belongs to: one pure function, with the next three files |
//! | `kinship.rs` | which agents and clusters are of this fleet |
//! | `forming.rs` | an agent without a cluster: join one, form one, or wait |
//! | `voters.rs` | whether a majority of the voters has ended |
//! | `discovery.rs`, `answers.rs` | the hosts behind the names in the settings; what many answers of a name service prove |
//! | `contacts.rs` | the other addresses that an agent knows: hints, former members, and callers |
//! | `loopback.rs` | addresses that only this machine can reach; its address for others |
//! | `meetings.rs` | asks those hosts who they are, and answers them |
//! | `init.rs` | an operator's command to form a cluster |
//! | `ttl_limit.rs` | no lease is longer than a new cluster waits |
//! | `other_clusters.rs` | a member looks for other clusters, and tells them of its leases |
//! | `older_leases.rs` | a cluster waits for the leases of an older one that it was told of |
//! | `first_token.rs` | where the tokens of a new cluster start |
//! | `wall_clocks.rs` | reads the wall clocks of other agents, and warns of those that differ |
//!
//! The last five also apply to clusters with founders. Discovery only finds agents. Raft alone decides who is a member.

pub(super) mod answers;
pub(super) mod belonging;
pub(super) mod contacts;
pub(super) mod discovery;
pub(super) mod first_token;
pub(super) mod forming;
pub(super) mod init;
pub(super) mod kinship;
pub(super) mod loopback;
pub(super) mod meetings;
pub(super) mod older_leases;
pub(super) mod other_clusters;
pub(super) mod ttl_limit;
pub(super) mod voters;
pub(super) mod wall_clocks;
