//! The error of forming a cluster by command.

use crate::{
    config::ConfigError,
    rpc::{InitReply, RequestError},
    types::{ClusterId, Diagnose, Diagnostic, text},
};

/// Why [`Agent::init`](crate::Agent::init) or [`ClientBuilder::init`](crate::ClientBuilder::init) did not form a cluster. A retry
/// is harmless: it never forms a second one beside one that answers.
#[derive(thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum InitError {
    /// The settings are wrong. The error lists all faults.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// An agent belongs to a cluster already. If an answer was lost, an earlier attempt of this call may have formed it.
    AlreadyFormed {
        /// That cluster.
        cluster: ClusterId,
    },
    /// No agent formed a cluster in time. One may still do so.
    Unavailable {
        /// The last cause at each host.
        detail: String,
    },
    /// The agent has no discovery, or doesn't accept the caller.
    Refused {
        /// The reason, and what to do.
        detail: String,
    },
}

impl Diagnose for InitError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Config(error) => error.diagnostic(),
            Self::AlreadyFormed { cluster } => text![
                "the agents have formed cluster {cluster} already, and new agents join it by themselves"
            ]
            .help("see `leasehold status`"),
            Self::Unavailable { detail } => text!["no cluster was formed in time"]
                .detail(detail)
                .help("check that the agents run, and try again"),
            Self::Refused { detail } => text!["no cluster was formed"].because(detail),
        }
    }
}

impl InitError {
    /// Whether trying again can help, because the cause may pass by itself.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Unavailable { .. })
    }

    /// The result that an agent's reply stands for.
    pub(crate) fn check(reply: Result<InitReply, RequestError>) -> Result<ClusterId, Self> {
        match reply {
            Ok(InitReply::Formed(cluster)) => Ok(cluster),
            Ok(InitReply::Exists(cluster)) => Err(Self::AlreadyFormed { cluster }),
            Err(RequestError::Refused(detail)) => Err(Self::Refused { detail: detail.text }),
            Err(error) => Err(Self::Unavailable { detail: error.to_string() }),
        }
    }
}
