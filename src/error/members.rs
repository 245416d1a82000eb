//! Errors of changing the cluster.

use super::lease::describe_stop;
use crate::{
    rpc::{Cause, Detail, RequestError},
    types::{Diagnose, Diagnostic, text},
};

/// Why the members or the memory budget of the cluster were not changed. A retry is always harmless.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum MemberError {
    /// *No effect*: the change is not possible, or the cluster could lose its majority.
    Refused {
        /// The reason, and what to do.
        detail: String,
    },
    /// *No effect*: no leader was available in time.
    Unavailable {
        /// The cause.
        detail: Detail,
    },
    /// *Unknown effect*: the cluster may have been changed.
    Unknown {
        /// The cause.
        detail: Detail,
    },
    /// The agent has stopped. Unless the cause is [`Cause::AlreadyStopped`], the cluster may have been changed.
    Stopped {
        /// Why it stopped.
        detail: Detail,
    },
    /// *Partial effect*: an agent has given up its leases in order to leave the cluster, and then could not leave.
    #[non_exhaustive]
    Partial {
        /// The cause.
        detail: String,
    },
}

impl Diagnose for MemberError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Refused { detail } => text!["the cluster was not changed"].because(detail),
            Self::Unavailable { detail } => text!["the cluster could not be changed in time"]
                .because(detail)
                .or_help("try again when a majority of the voters is connected"),
            Self::Unknown { detail } => text!["it is unknown whether the cluster was changed"]
                .because(detail)
                .or_help("look at it, or try again"),
            Self::Stopped { detail } => describe_stop(detail),
            Self::Partial { detail } => text!["leaving the cluster has failed halfway"].because(detail),
        }
    }
}

impl MemberError {
    /// The failure of a leave that has ended leases. It becomes [`Partial`](Self::Partial).
    pub(crate) fn after_releases(failure: RequestError) -> RequestError {
        RequestError::Unknown(
            Cause::LeasesReleased.with(
                Diagnostic::of(Detail::from(failure))
                    .detail("the agent has given up its leases, and goes on without them"),
            ),
        )
    }

    /// Whether trying again can help, because the cause may pass by itself.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Unavailable { .. } | Self::Unknown { .. } | Self::Partial { .. })
    }

    /// Whether the call may have had an effect, also a partial one. Otherwise nothing happened.
    #[must_use]
    pub fn has_unknown_effect(&self) -> bool {
        match self {
            Self::Stopped { detail } => detail.cause != Cause::AlreadyStopped,
            _ => matches!(self, Self::Unknown { .. } | Self::Partial { .. }),
        }
    }
}
