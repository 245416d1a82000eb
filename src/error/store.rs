//! Errors of write leases from other systems.

use crate::types::{Diagnose, Diagnostic, text};
use std::time::Duration;

/// Why another system, such as a database, did not grant, renew or release a write lease.
#[derive(thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum StoreError {
    /// *No effect*: another writer holds the lease.
    Held {
        /// The write lease.
        lease: String,
    },
    /// *No effect*: the write lease can't have this ttl.
    Ttl {
        /// The write lease.
        lease: String,
        /// The requested ttl.
        ttl: Duration,
        /// The shortest ttl.
        min: Duration,
        /// The longest ttl.
        max: Duration,
    },
    /// *No effect*: the address or the configuration of the system is invalid.
    Configuration {
        /// The write lease.
        lease: String,
        /// The error.
        detail: String,
    },
    /// *Unknown effect*: the system failed, or didn't answer in time. A lease that was granted expires within its ttl.
    Failed {
        /// The write lease.
        lease: String,
        /// The request.
        action: &'static str,
        /// The cause.
        detail: String,
    },
    /// The request can't succeed until somebody corrects a setting: a password is wrong, a table or a permission is
    /// missing, or the system isn't set up to keep a lease. *No effect*, unless `has_unknown_effect` is set.
    #[non_exhaustive]
    Refused {
        /// The write lease.
        lease: String,
        /// The request.
        action: &'static str,
        /// The cause, and what to do.
        detail: String,
        /// Whether the call may have had an effect, for example because an earlier attempt got no answer.
        has_unknown_effect: bool,
    },
}

impl Diagnose for StoreError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Held { lease } => text!["another writer holds {lease}"].help("try again later"),
            Self::Ttl { lease, ttl, min, max } => {
                text!["{lease} can't have a ttl of {ttl:?}"].help(text!["it must be from {min:?} to {max:?}"])
            }
            Self::Configuration { lease, detail } => {
                text!["{lease} has an invalid configuration"].because(detail)
            }
            Self::Failed { lease, action, detail } => text!["could not {action} {lease}"]
                .because(detail)
                .help("check that the system is running and reachable"),
            Self::Refused { lease, action, detail, .. } => {
                text!["could not {action} {lease}, and trying again won't help"].because(detail)
            }
        }
    }
}

impl StoreError {
    /// Whether trying again can help, because the cause may pass by itself.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Held { .. } | Self::Failed { .. })
    }

    /// Whether the call may have had an effect. Otherwise nothing happened.
    #[must_use]
    pub fn has_unknown_effect(&self) -> bool {
        matches!(self, Self::Failed { .. } | Self::Refused { has_unknown_effect: true, .. })
    }
}
