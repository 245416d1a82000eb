//! Errors of disaster recovery.

use std::{path::PathBuf, time::Duration};

use crate::{
    storage::StorageError,
    types::{ClusterId, Diagnose, Diagnostic, Token, text},
};

/// Why a data directory was not recovered.
///
/// The directory is unchanged, except after [`Storage`](Self::Storage) and [`Write`](Self::Write). After
/// these it has either its old or its new content. [`survey`](crate::disaster_recovery::survey) shows which
/// one.
#[derive(thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum RecoverError {
    /// The directory can't be used: it is in use, damaged, in another format, or not the directory of an
    /// agent.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The log or the snapshot can't be read.
    Unreadable {
        /// The directory.
        path: PathBuf,
        /// The error in the content.
        detail: String,
    },
    /// The member of this directory never belonged to a working cluster.
    NeverBootstrapped {
        /// The directory.
        path: PathBuf,
    },
    /// The directory belongs to another cluster than the given one.
    OtherCluster {
        /// The directory.
        path: PathBuf,
        /// The cluster of the directory.
        found: ClusterId,
        /// The given cluster.
        named: ClusterId,
    },
    /// A lease in the directory can last longer than the given waiting time.
    WaitTooShort {
        /// The given time.
        span: Duration,
        /// The longest time in the directory.
        known: Duration,
    },
    /// By the wall clock, the new tokens would not be larger than the old ones.
    ClockBehind {
        /// The wall clock, in milliseconds since 1970.
        wall_unix_ms: u64,
        /// The token to start above, by this clock.
        floor: Token,
        /// The last token in the directory.
        last: Token,
    },
    /// The new tokens would not be larger than the old ones.
    TokensBelow {
        /// The given token.
        given: Token,
        /// The last token in the directory.
        last: Token,
    },
    /// The address of the agent is missing or invalid.
    Address {
        /// The given address, or the one in the directory.
        address: String,
    },
    /// The cluster was recovered too often.
    LastGeneration {
        /// The cluster.
        cluster: ClusterId,
    },
    /// The new content could not be written.
    Write {
        /// The directory.
        path: PathBuf,
        /// The error of the operating system.
        detail: String,
    },
}

impl Diagnose for RecoverError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Storage(error) => error.diagnostic(),
            Self::Unreadable { path, detail } => text!["can't read the content of {path:?}"]
                .because(detail)
                .help("use the directory of another member, or a copy of this one"),
            Self::NeverBootstrapped { path } => text![
                "{path:?} contains nothing to recover, because its member never belonged to a working \
                 cluster"
            ]
            .help("use the directory of another member, or create a new cluster"),
            Self::OtherCluster { path, found, named } => {
                text!["{path:?} belongs to cluster {found}, not to {named}"]
                    .help("give the id of this cluster, or the directory of the other one")
            }
            Self::WaitTooShort { span, known } => text!["the waiting time of {span:?} is too short"]
                .because(text![
                    "the directory contains a lease, a waiter or a lock delay of {known:?} (ttl and lock \
                     delay)"
                ])
                .help("wait for the longest ttl and lock delay in use"),
            Self::ClockBehind { wall_unix_ms, floor, last } => text![
                "the wall clock shows {wall_unix_ms} ms since 1970, so new tokens would start above \
                 {floor}, but token {last} was already granted"
            ]
            .help(
                "set the clock of this machine; if the clock is right, give a token to start above, which \
                 must be larger than every token that a protected resource has seen",
            ),
            Self::TokensBelow { given, last } => {
                text!["new tokens would start above {given}, but token {last} was already granted"]
                    .help("give a token that is larger than every token that a protected resource has seen")
            }
            Self::Address { address } => {
                text!["{address:?} is not an address at which others can reach this agent"]
                    .help("give an address as host:port, because the directory contains none")
            }
            Self::LastGeneration { cluster } => text![
                "cluster {cluster} can't be recovered again, because it has reached the last generation"
            ]
            .help("create a new cluster in empty directories"),
            Self::Write { path, detail } => text!["could not write the recovered content to {path:?}"]
                .because(detail)
                .help("check that the disk is healthy and has free space, and try again"),
        }
    }
}

impl RecoverError {
    /// Whether trying again can help, because the cause may pass by itself: another process uses the directory.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Storage(error) if error.is_retryable())
    }

    /// Whether the call may have had an effect. Otherwise nothing happened.
    #[must_use]
    pub fn has_unknown_effect(&self) -> bool {
        matches!(self, Self::Storage(_) | Self::Write { .. })
    }
}
