//! [`TestClusterError`].

use crate::{
    error::{ConnectError, StartError},
    lease::Error,
    types::{Diagnose, Diagnostic, limits::FOUNDERS_MAX, text},
};

/// Why a call of a [`TestCluster`](super::TestCluster) has failed.
#[derive(thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum TestClusterError {
    /// A cluster can't have this number of agents.
    #[non_exhaustive]
    Size {
        /// The number that was asked for.
        size: usize,
    },
    /// The index is too large.
    #[non_exhaustive]
    NoSuchAgent {
        /// The index.
        index: usize,
        /// The number of agents.
        size: usize,
    },
    /// Both ends of a link are the same agent.
    #[non_exhaustive]
    NoSuchLink {
        /// The index.
        index: usize,
    },
    /// The system has no free port, too few open files, or no temporary directory.
    #[non_exhaustive]
    Setup {
        /// What is missing, and the system's error.
        detail: String,
    },
    /// No agent leads.
    #[non_exhaustive]
    NoLeader {
        /// The reason.
        detail: String,
    },
    /// The cluster was shut down.
    ShutDown,
    /// An agent did not start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// A client did not connect.
    #[error(transparent)]
    Connect(#[from] ConnectError),
}

impl Diagnose for TestClusterError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Size { size } => {
                text!["a test cluster can't have {size} agents"].help(text!["choose 1 to {FOUNDERS_MAX}"])
            }
            Self::NoSuchAgent { index, size } => text!["the test cluster has no agent {index}"]
                .help(text!["its {size} agents are numbered from 0"]),
            Self::NoSuchLink { index } => {
                text!["agent {index} has no link to itself"].help("name two different agents")
            }
            Self::Setup { detail } => text!["can't prepare a test cluster"].because(detail),
            Self::NoLeader { detail } => text!["the test cluster has no leader"].because(detail),
            Self::ShutDown => text!["the test cluster was shut down"].help("start a new one"),
            Self::Start(error) => error.diagnostic(),
            Self::Connect(error) => error.diagnostic(),
        }
    }
}

crate::error::readable_debug!(TestClusterError);

impl TestClusterError {
    /// Whether trying again can help, because the cause may pass by itself.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Start(error) => error.is_retryable(),
            Self::Connect(error) => error.is_retryable(),
            Self::NoLeader { .. } => true,
            Self::Size { .. }
            | Self::NoSuchAgent { .. }
            | Self::NoSuchLink { .. }
            | Self::Setup { .. }
            | Self::ShutDown => false,
        }
    }
}

impl From<TestClusterError> for Error {
    fn from(error: TestClusterError) -> Self {
        Self::Other { is_retryable: error.is_retryable(), error: Box::new(error) }
    }
}
