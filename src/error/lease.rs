//! Errors of acquiring, renewing, releasing, revoking and reading leases.

use std::time::Duration;

use super::ScheduleError;
use crate::{
    config::TtlError,
    expiry::holder::LeaseLost,
    rpc::{Cause, Detail},
    state_machine::{HolderInfo, MissReason, RunInfo, Slot},
    types::{
        AgentName, Diagnose, Diagnostic, Mode, Name, NameError, SetError,
        limits::{METADATA_BYTES_MAX, PERMITS_MAX},
        mistakes, text, user,
    },
};

/// Why a lease was not acquired.
#[derive(thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum AcquireError {
    /// *No effect*: the name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// *No effect*: the ttl is too short or too long.
    #[error(transparent)]
    Ttl(TtlError),
    /// *No effect*: the metadata is too long.
    Metadata {
        /// The length in bytes.
        bytes: usize,
    },
    /// *No effect*: the number of permits is out of range.
    InvalidMode {
        /// The requested mode.
        mode: Mode,
    },
    /// *No effect*: the lock delay is too long, or the lease is not exclusive.
    InvalidLockDelay {
        /// The requested delay.
        span: Duration,
        /// The mode of the lease.
        mode: Mode,
    },
    /// *No effect*: the name is in a lock delay, or an earlier waiter for it needs another name that is. This call doesn't
    /// wait.
    InLockDelay {
        /// The name.
        name: Name,
        /// The last holder.
        agent: AgentName,
        /// The length of the delay.
        delay: Duration,
    },
    /// *No effect*: another agent holds the name, or an earlier waiter needs it ([`HolderInfo::waiter_ahead`]). This call
    /// doesn't wait.
    Held {
        /// The name.
        name: Name,
        /// The holder.
        holder: Box<HolderInfo>,
    },
    /// *No effect*: the schedule or its time zone is wrong, or the lease is not exclusive.
    #[error(transparent)]
    InvalidSchedule(#[from] ScheduleError),
    /// *Nothing is held*: the caller can't run this slot of a scheduled job, and no run of it is known.
    #[non_exhaustive]
    SlotMissed {
        /// The name.
        name: Name,
        /// The slot.
        slot: Slot,
        /// Why it is missed.
        reason: MissReason,
    },
    /// *No effect*: the scheduled job has run in this slot, or runs now. If that run [has failed](RunInfo::has_failed), the job's
    /// work is not done.
    AlreadyRan {
        /// The name.
        name: Name,
        /// The run.
        run: Box<RunInfo>,
    },
    /// *Nothing is held*: the name did not become free in time. The call has left the queue, or a busy cluster removes it
    /// within the ttl. This also happens if the process sends too many acquires at the same time
    /// ([`ACQUIRES_IN_FLIGHT_MAX`](crate::types::limits::ACQUIRES_IN_FLIGHT_MAX)), unless an overloaded agent has refused some:
    /// then the error is [`Unavailable`](Self::Unavailable).
    TimedOut {
        /// The name. Of several, the first, which need not be the one that was in the way.
        name: Name,
        /// The time that was allowed.
        within: Duration,
    },
    /// *No effect*: no leader answered in time.
    Unavailable {
        /// The name.
        name: Name,
        /// The cause.
        detail: Detail,
    },
    /// *Unknown effect*: the lease may have been granted. It is being cancelled in the background. If that
    /// fails, it expires.
    Unknown {
        /// The name.
        name: Name,
        /// The cause.
        detail: Detail,
        /// The requested ttl.
        ttl: Duration,
    },
    /// *No effect*: the request was refused. The same request will be refused again.
    Refused {
        /// The name.
        name: Name,
        /// The reason.
        detail: String,
    },
    /// The agent has stopped. Unless the cause is [`Cause::AlreadyStopped`], the lease may have been granted. Then it
    /// expires within its ttl.
    Stopped {
        /// Why it stopped.
        detail: Detail,
    },
    /// *No effect*: the names can't be requested together, or not with these options.
    #[error(transparent)]
    InvalidSet(#[from] SetError),
    /// *Nothing is held*: a [watchdog](crate::leases::LeaseRequest::watchdog) couldn't keep its promise in this process, or with this ttl.
    #[non_exhaustive]
    Watchdog {
        /// The cause and the remedy.
        detail: String,
    },
}

impl Diagnose for AcquireError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Name(error) => error.diagnostic(),
            Self::Ttl(error) => error.diagnostic(),
            Self::Metadata { bytes } => {
                text!["the metadata has {bytes} bytes, the limit is {METADATA_BYTES_MAX}"]
                    .help("store it elsewhere and keep a reference")
            }
            Self::InvalidMode { mode } => text!["the mode is {mode}"]
                .help(text!["the number of permits must be from 1 to {PERMITS_MAX}"]),
            Self::InvalidLockDelay { span, mode } => mistakes::lock_delay(*span, *mode),
            Self::InLockDelay { name, agent, delay } => text![
                "{name:?} is in a lock delay of {delay:?}, because the lease of ",
                user(agent),
                " expired"
            ]
            .help("try again later, or wait for it"),
            Self::Held { name, holder } => describe_held(name, holder),
            Self::InvalidSchedule(error) => error.diagnostic(),
            Self::SlotMissed { name, slot, reason } => text!["{name:?} has missed {slot}"].because(reason.diagnostic()),
            Self::AlreadyRan { name, run } if run.has_failed() => {
                text!["{name:?} is skipped, because its run of this slot has failed"]
                    .detail(text!["it {run}"])
                    .help("if the job is safe to repeat, allow that (`retry_failed`, --retry-failed)")
            }
            Self::AlreadyRan { name, run } => text!["{name:?} {run}"],
            Self::TimedOut { name, within } => text!["{name:?} was not granted within {within:?}"]
                .help("wait longer, or check who holds it and who waits: permits with different totals exclude each other"),
            Self::Unavailable { name, detail } => {
                text!["could not request {name:?}"].because(detail)
            }
            Self::Unknown { name, detail, ttl } => text!["it is unknown whether {name:?} was granted"]
                .because(detail)
                .detail(text!["it is being cancelled, and the name is free within {ttl:?} at the latest"]),
            Self::Refused { name, detail } => {
                text!["the request for {name:?} was refused"].because(detail)
            }
            Self::Stopped { detail } => describe_stop(detail),
            Self::InvalidSet(error) => error.diagnostic(),
            Self::Watchdog { detail } => text!["the watchdog can't protect this lease"].because(detail),
        }
    }
}

pub(super) fn describe_stop(detail: &str) -> Diagnostic {
    text!["the agent has stopped ({detail})"].help("start it again")
}

fn describe_held(name: &Name, holder: &HolderInfo) -> Diagnostic {
    let held = text!["{name:?} is {holder}"];
    if !has_free_permits(holder) {
        return held.help("try again later, or wait for it");
    }

    // The error lacks the mode of the request. But only another mode is refused a free permit that nobody waits for.
    if holder.waiters == 0 {
        return held
            .detail("its free permits are only for requests with the same total")
            .help("give all permits the same total, or wait until all holders have ended");
    }
    held.detail("its free permits are held back by an earlier waiter, such as one with another total")
        .help("try again later, or wait for it")
}

pub(super) fn has_free_permits(holder: &HolderInfo) -> bool {
    matches!(holder.mode, Mode::Permits { of } if holder.holders < u64::from(of))
        && holder.waiter_ahead.is_none()
}

impl AcquireError {
    pub(crate) fn watchdog(cause: Diagnostic) -> Self {
        Self::Watchdog { detail: cause.to_string() }
    }

    /// Whether trying again can help, because the cause may pass by itself.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Self::Held { .. }
                | Self::InLockDelay { .. }
                | Self::AlreadyRan { .. }
                | Self::SlotMissed { .. }
                | Self::TimedOut { .. }
                | Self::Unavailable { .. }
                | Self::Unknown { .. }
        )
    }

    /// Whether the call may have had an effect. Otherwise nothing happened.
    #[must_use]
    pub fn has_unknown_effect(&self) -> bool {
        match self {
            Self::Stopped { detail } => detail.cause != Cause::AlreadyStopped,
            _ => matches!(self, Self::Unknown { .. }),
        }
    }
}

/// Why a call to renew a lease failed.
#[derive(thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum RenewError {
    /// The lease is lost.
    #[error(transparent)]
    Lost(#[from] LeaseLost),
    /// *Unknown effect*, but the lease is valid until its deadline. Try again.
    Unavailable {
        /// The name.
        name: Name,
        /// The cause.
        detail: Detail,
    },
}

impl Diagnose for RenewError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Lost(error) => error.diagnostic(),
            Self::Unavailable { name, detail } => text!["could not renew the lease on {name:?}"]
                .because(detail)
                .detail("it is valid until its deadline")
                .or_help("try again"),
        }
    }
}

impl RenewError {
    /// Whether trying again can help, because the cause may pass by itself.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Unavailable { detail, .. } if detail.cause != Cause::AlreadyStopped)
    }

    /// Whether the call may have had an effect. Otherwise nothing happened.
    #[must_use]
    pub fn has_unknown_effect(&self) -> bool {
        matches!(self, Self::Unavailable { detail, .. } if detail.cause != Cause::AlreadyStopped)
    }
}

/// Why a release was not confirmed. In each case, the caller doesn't hold the lease any more.
#[derive(thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum ReleaseError {
    /// *Unknown effect*: no leader answered. If the release failed, the lease expires within its ttl.
    Unknown {
        /// The name.
        name: Name,
        /// The ttl.
        ttl: Duration,
        /// The cause.
        detail: Detail,
    },
    /// *No effect*: the request was refused.
    Refused {
        /// The name.
        name: Name,
        /// The reason.
        detail: String,
    },
}

impl Diagnose for ReleaseError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Unknown { name, ttl, detail } => text!["it is unknown whether {name:?} was released"]
                .because(detail)
                .detail(text!["the name is free within {ttl:?} at the latest"]),
            Self::Refused { name, detail } => text!["the release of {name:?} was refused"].because(detail),
        }
    }
}

impl ReleaseError {
    /// Always false: the lease is not held any more, and ends by itself.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        false
    }

    /// Whether the call may have had an effect. Otherwise nothing happened.
    #[must_use]
    pub fn has_unknown_effect(&self) -> bool {
        matches!(self, Self::Unknown { .. })
    }
}

/// Why a query about leases failed.
#[derive(thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum ReadError {
    /// The name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// No leader confirmed in time that the answer is up to date.
    Unavailable {
        /// The cause.
        detail: Detail,
    },
    /// This process may not read that.
    Refused {
        /// The reason, and what to do.
        detail: String,
    },
    /// The agent has stopped.
    Stopped {
        /// Why it stopped.
        detail: Detail,
    },
}

impl Diagnose for ReadError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Name(error) => error.diagnostic(),
            Self::Unavailable { detail } => {
                text!["no up-to-date answer"].because(detail).or_help("try again later")
            }
            Self::Refused { detail } => Diagnostic::of(detail),
            Self::Stopped { detail } => describe_stop(detail),
        }
    }
}

impl ReadError {
    /// Whether trying again can help, because the cause may pass by itself.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Unavailable { .. })
    }
}

/// Why a lease was not revoked, or not all leases of a name.
#[derive(thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum RevokeError {
    /// *No effect*: the holder of the name could not be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// *No effect*: the reason is too long, or has control characters.
    Reason {
        /// The length in bytes.
        bytes: usize,
    },
    /// *No effect*: the chosen agent doesn't wait for the name.
    NoSuchWaiter {
        /// The name.
        name: Name,
        /// The chosen agent.
        to: AgentName,
    },
    /// *No effect*: the chosen agent holds the lease, and doesn't wait for it.
    AlreadyHeld {
        /// The name.
        name: Name,
        /// The chosen agent.
        to: AgentName,
    },
    /// *No effect*: the lease was revoked before, so this call can't choose the next holder.
    AlreadyRevoked {
        /// The name.
        name: Name,
        /// The chosen agent.
        to: AgentName,
    },
    /// *No effect*: the name has several holders, and a transfer needs a single one.
    SeveralHolders {
        /// The name.
        name: Name,
        /// The number of holders.
        holders: u64,
    },
    /// *No effect*: no leader answered in time.
    Unavailable {
        /// The name.
        name: Name,
        /// The cause.
        detail: Detail,
    },
    /// *No effect*: the request was refused.
    Refused {
        /// The name.
        name: Name,
        /// The reason.
        detail: String,
    },
    /// *Unknown effect*: the lease may be revoked. A retry is harmless.
    Unknown {
        /// The name.
        name: Name,
        /// The cause.
        detail: Detail,
    },
    /// The agent has stopped. If it stopped during this call, the lease may be revoked.
    Stopped {
        /// Why it stopped.
        detail: Detail,
    },
    /// *Partial effect*: the name has several holders, and only some of their leases are revoked. A retry is harmless.
    #[non_exhaustive]
    Partial {
        /// The name.
        name: Name,
        /// The holders whose leases are revoked. There is at least one.
        revoked: Vec<HolderInfo>,
        /// The other holders. If the cause has an unknown effect, one of their leases may be revoked.
        remaining: Vec<HolderInfo>,
        /// Why these remain.
        cause: Box<RevokeError>,
    },
}

impl Diagnose for RevokeError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Read(error) => error.diagnostic(),
            Self::Reason { bytes } => mistakes::reason(*bytes as u64),
            Self::NoSuchWaiter { name, to } => {
                text!["can't transfer {name:?} to ", user(to), ", which doesn't wait for it"].help(text![
                    "let ",
                    user(to),
                    " acquire the name first, or revoke the lease for the first waiter"
                ])
            }
            Self::AlreadyHeld { name, to } => {
                text![user(to), " already holds {name:?}, so nothing was transferred"]
            }
            Self::AlreadyRevoked { name, to } => {
                text!["can't transfer {name:?} to ", user(to), ", because its lease was revoked before"]
                    .help("wait until it has ended, then transfer the lease of the next holder")
            }
            Self::SeveralHolders { name, holders } => {
                text!["can't transfer {name:?}, because it has {holders} holders"]
                    .help("to end all their leases, revoke them")
            }
            Self::Unavailable { name, detail } => text!["could not revoke {name:?}"].because(detail),
            Self::Refused { name, detail } => text!["{name:?} was not revoked"].because(detail),
            Self::Unknown { name, detail } => text!["it is unknown whether {name:?} was revoked"]
                .because(detail)
                .help("check who holds it, or revoke it again"),
            Self::Stopped { detail } => describe_stop(detail),
            Self::Partial { name, revoked, remaining, cause } => {
                let state = if cause.has_unknown_effect() { "Perhaps still valid" } else { "Still valid" };
                text!["{name:?} was revoked only in part"]
                    .detail(text!["Revoked: ", list_holders(revoked)])
                    .detail(text!["{state}: ", list_holders(remaining)])
                    .detail(cause.detail())
            }
        }
    }
}

/// The first few holders, each with its token.
fn list_holders(holders: &[HolderInfo]) -> String {
    const LISTED_MAX: usize = 10;
    let listed = holders
        .iter()
        .take(LISTED_MAX)
        .map(|holder| format!("{} (token {})", user(&holder.agent), holder.token));
    let more = (holders.len() > LISTED_MAX).then(|| format!("and {} more", holders.len() - LISTED_MAX));
    listed.chain(more).collect::<Vec<_>>().join(", ")
}

impl RevokeError {
    /// The cause, without a word about the effect.
    fn detail(&self) -> Diagnostic {
        match self {
            Self::Refused { detail, .. } => Diagnostic::of(detail),
            Self::Unavailable { detail, .. } | Self::Unknown { detail, .. } => {
                Diagnostic::of(detail).help("revoke it again")
            }
            other => other.diagnostic(),
        }
    }

    /// Whether trying again can help, because the cause may pass by itself.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Read(error) => error.is_retryable(),
            Self::Partial { cause, .. } => cause.is_retryable(),
            Self::NoSuchWaiter { .. }
            | Self::AlreadyRevoked { .. }
            | Self::Unavailable { .. }
            | Self::Unknown { .. } => true,
            Self::Reason { .. }
            | Self::AlreadyHeld { .. }
            | Self::SeveralHolders { .. }
            | Self::Refused { .. }
            | Self::Stopped { .. } => false,
        }
    }

    /// Whether the call may have had an effect, also a partial one. Otherwise nothing happened.
    #[must_use]
    pub fn has_unknown_effect(&self) -> bool {
        matches!(self, Self::Unknown { .. } | Self::Stopped { .. } | Self::Partial { .. })
    }
}

/// The beginning of a sentence about the leases on these names. `None` if there are none.
pub fn leases_are(mut names: Vec<Name>) -> Option<String> {
    const NAMES_MAX: usize = 10;

    names.sort_unstable();
    Some(match (names.as_slice(), names.split_at_checked(NAMES_MAX)) {
        ([], _) => return None,
        ([name], _) => format!("the lease on {name:?} is"),
        (_, Some((listed, others @ [_, ..]))) => {
            format!("the leases on {listed:?} and {} more are", others.len())
        }
        _ => format!("the leases on {names:?} are"),
    })
}
