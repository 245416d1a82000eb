//! Write leases that other systems keep: `StoreLease`.
//!
//! | file | tests |
//! | --- | --- |
//! | `file.rs` | a file, with real processes that are paused and killed |
//! | `servers/` | each system with a server: faults of the network, and the settings that such servers have |
//! | `processes.rs` | writers in processes of their own, which are paused and killed, for every system |
//! | `migration.rs` | from another system to a cluster of agents, without two writers in between |
//!
//! The tests in `servers/` need the cargo feature of the system. `.ci/with-stores` starts the servers; without it, they fail.
//!
//! The tests of slow name servers need root. Writers compete for 10 seconds, and for a minute with the full effort.
//! `LEASEHOLD_CONTENTION_SECONDS` chooses another time.
//!
//! # Testing a new provider
//!
//! 1. Start its server in `.ci/with-stores`.
//! 2. Add it to `connect` in this file, and to the list in `servers/mod.rs`. Test the settings of real servers in a file
//!    beside that list.
//! 3. Add it to `STORES` in `.ci/full`, or its tests don't run there. `.ci/run` only lints the client for Redis.
//! 4. Run its tests with `.ci/with-stores`, as `docs/testing.md` shows.

mod file;
mod migration;
mod processes;
#[cfg(any(
    feature = "dynamodb",
    feature = "etcd",
    feature = "postgres",
    feature = "redis",
    feature = "zookeeper"
))]
mod servers;

use std::{path::Path, time::Duration};

use leasehold::write_leases::{StoreLease, WriteLease};

use crate::effort::{Effort, effort};

/// The ttl of this system's leases. A server must answer within a quarter of it, also on a busy machine.
fn ttl(system: &str) -> Duration {
    Duration::from_secs(match system {
        "FILE" => 2,
        // Moto serves one request at a time, so a request waits for those of all other writers.
        "DYNAMODB" => 10,
        _ => 4,
    })
}

/// How long writers compete. `LEASEHOLD_CONTENTION_SECONDS` sets another time.
fn contention() -> Duration {
    let default = if effort() == Effort::Full { 60 } else { 10 };
    let seconds = std::env::var("LEASEHOLD_CONTENTION_SECONDS").map(|text| text.parse().unwrap());
    Duration::from_secs(seconds.unwrap_or(default))
}

/// The write lease on this resource. The address is `host:port`, or the folder of a file.
fn connect(system: &str, address: &str, resource: &str) -> WriteLease {
    let lease = match system {
        "FILE" => StoreLease::file(Path::new(address).join(resource)),
        #[cfg(feature = "dynamodb")]
        "DYNAMODB" => servers::dynamodb::connect(address, "leases", resource),
        #[cfg(feature = "etcd")]
        "ETCD" => StoreLease::etcd(&format!("http://{address}"), resource),
        #[cfg(feature = "postgres")]
        "POSTGRES" => StoreLease::postgres(&format!("postgresql://test@{address}/postgres"), resource),
        #[cfg(feature = "postgres")]
        "POSTGRES_TLS" => {
            StoreLease::postgres(&format!("postgresql://test@{address}/postgres?sslmode=require"), resource)
        }
        #[cfg(feature = "redis")]
        "REDIS_TLS" => StoreLease::redis(&format!("rediss://{address}/"), resource),
        #[cfg(feature = "redis")]
        "REDIS" => StoreLease::redis(&format!("redis://{address}/"), resource),
        #[cfg(feature = "zookeeper")]
        "ZOOKEEPER" => StoreLease::zookeeper(address, resource),
        _ => panic!("{system} is no system with a write lease in this build"),
    };
    WriteLease::Store(lease.unwrap().ttl(ttl(system)))
}
