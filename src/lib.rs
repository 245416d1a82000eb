// The README defines its links for readers of the repository. In this documentation they lead to its own pages, because
// the first definition of a link counts.
// Only rustdoc reads the documents, so an edit of one compiles nothing.
#![cfg_attr(any(doc, doctest), doc = include_str!("manual_links.md"))]
#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]
//!
//! ## Where to start
//!
//! [`AgentBuilder`] configures and starts an embedded [`Agent`], and [`ClientBuilder`] connects a [`Client`] to agents that run
//! elsewhere. Both dereference to [`ClusterHandle`], which acquires a [`Lease`] or joins an [`Election`]. The module
//! [`write_leases`] has the interface for one writer. [A table](guide::leases#lease-election-or-write-lease) says which to use.
//!
//! ## Features
//!
//! The library needs a tokio runtime. Of these features, only `tls` is on by default:
//!
//! | feature | adds |
//! | --- | --- |
//! | `tls` | TLS with a secret or certificates, and the module `local`; without it, agents and clients on TCP need `danger_plaintext` |
//! | `lan` | agents and clients find each other with mDNS; it includes `tls` |
//! | `cron` | scheduled jobs, also over HTTP, with the rules of all time zones |
//! | `http` | leases over HTTP, health probes and the dashboard |
//! | `metrics` | metrics through the crate `metrics` |
//! | `chaos` | simulated clusters with injected faults, to test your program |
//! | `object_store-0_14` | a fenced object in S3 or another store of the crate `object_store` 0.14 |
//! | `dynamodb`, `etcd`, `postgres`, `redis`, `zookeeper` | write leases from these systems; `etcd` needs `protoc` to build (Debian: protobuf-compiler and libprotobuf-dev) |
//! | `conformance` | the tests that every write-lease provider must pass |
//!
//! ## Files in the repository
//!
//! This documentation has the [user guide](guide) and the [operations guide](operations). The other files that they link to are
//! only in the repository: `ARCHITECTURE.md`, `CHANGELOG.md`, `CONTRIBUTING.md`, `SECURITY.md`, the licences, the other pages in
//! `docs/`, and the folders `bindings/python/` and `deploy/`.
//!
//! ## Settings and errors
//!
//! [`Timing`](settings::Timing) has the timeouts of a cluster, [`Quotas`](settings::Quotas) has the limits that an agent enforces for
//! clients, and [`limits`] lists the fixed limits.
//!
//! Each kind of call has its own error type in [`errors`], and `?` converts all of them to [`Error`].
//! [`is_retryable`](Error::is_retryable) tells whether trying again can help, and
//! [`has_unknown_effect`](Error::has_unknown_effect) whether the failed call may have had an effect.

// Only tests may panic. All other code returns an error that says what to do.
#![cfg_attr(not(test), warn(clippy::panic, clippy::unreachable))]

mod admission;
mod agent;
#[cfg(feature = "chaos")]
pub mod chaos;
mod client;
mod codec;
mod config;
pub mod environment;
mod error;
mod expiry;
#[cfg(feature = "http")]
pub mod http;
mod interface;
mod lease;
#[cfg(feature = "tls")]
pub mod local;
#[cfg(feature = "metrics")]
pub mod metrics;
#[cfg(not(feature = "metrics"))]
#[path = "metrics/disabled.rs"]
mod metrics;
mod migration;
#[cfg(test)]
#[path = "tests/model/mod.rs"]
mod model;
mod raft;
mod rpc;
mod runtime;
mod state_machine;
mod storage;
pub mod test_cluster;
#[cfg(any(test, feature = "test-support"))]
#[doc(hidden)]
#[path = "tests/testing/mod.rs"]
pub mod testing;
mod transport;
mod types;
mod will;
mod write_lease;

// The front page. Every other type is in one of the modules of `interface/groups.rs`.
#[doc(inline)]
pub use crate::{
    agent::{Agent, AgentBuilder, disaster_recovery},
    client::{Client, ClientBuilder},
    interface::{
        from_env::from_env,
        groups::{
            elections, errors, events, leases, members, peers, security, settings, shards, time, upgrades,
            write_leases,
        },
        limit_groups as limits,
    },
    lease::{ClusterHandle, Election, Error, Fence, Lease, Result},
    types::Token,
};

#[cfg(feature = "object_store-0_14")]
#[doc(inline)]
pub use crate::interface::groups::object_store_0_14;

#[cfg(feature = "conformance")]
pub use crate::write_lease::conformance;

// For the `leasehold` program.
#[cfg(feature = "tls")]
#[doc(hidden)]
pub use crate::types::text;
#[doc(hidden)]
pub use crate::{
    error::diagnostics,
    interface::groups::{loops, select},
};

/// Declares a module for each of these pages in `docs/`. rustdoc shows it, and runs its examples as tests.
macro_rules! pages {
    ($($module:ident: $file:literal,)*) => {$(
        #[cfg_attr(any(doc, doctest), doc = include_str!("manual_links.md"))]
        #[cfg_attr(any(doc, doctest), doc = include_str!(concat!("../docs/", $file)))]
        #[cfg_attr(not(any(doc, doctest)), doc = concat!("See `docs/", $file, "`."))]
        pub mod $module {}
    )*};
}

/// The pages of the manual for programs that use leasehold. The [front page](crate#documentation) has the index.
pub mod guide {
    pages! {
        alternatives: "alternatives.md",
        fencing: "fencing.md",
        guarantees: "guarantees.md",
        http: "http.md",
        install: "install.md",
        leases: "leases.md",
        peer_to_peer: "peer-to-peer.md",
        service: "service.md",
        shards: "shards.md",
        testing_your_program: "testing-your-program.md",
        write_leases: "write-leases.md",
    }
}

/// The pages of the manual for operators. The [front page](crate#documentation) has the index.
pub mod operations {
    pages! {
        cluster: "cluster.md",
        configuration: "configuration.md",
        deployment: "deployment.md",
        monitoring: "monitoring.md",
        performance: "performance.md",
        recovery: "recovery.md",
        run: "run.md",
        tls: "tls.md",
        troubleshooting: "troubleshooting.md",
        upgrades: "upgrades.md",
    }
}
