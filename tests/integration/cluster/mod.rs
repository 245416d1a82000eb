//! Clusters of real agents: leases, elections, membership, restarts and failures.

#![allow(unreachable_pub, reason = "the fixture is shared by all these files")]

mod addresses;
mod application_code;
mod bugs_in_other_systems;
mod copied_directories;
mod disaster_recovery;
mod election;
mod failures;
pub(crate) mod fixture;
mod fleet;
mod host_runtime;
mod http;
mod http_servers;
mod http_sets;
mod lease_modes;
mod leases;
mod load;
mod many_requests;
mod membership;
mod mixed_releases;
mod overload;
mod peers;
mod revoke_and_transfer;
mod sets;
mod shards;
mod startup;
mod stream_network;
mod upgrade;
