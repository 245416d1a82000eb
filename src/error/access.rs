//! Errors of an [`Access`](crate::write_leases::Access) and its write guard.

use std::time::Duration;

use crate::{
    expiry::holder::LossReason,
    types::{Diagnose, Diagnostic, Token, text},
};

/// Why an [`Access`](crate::write_leases::Access) gave no write guard, or why a guard was not released. Errors of the
/// provider itself are returned unchanged.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum AccessError {
    /// *No effect*: the access was opened for reading.
    ReadOnly,
    /// *No effect*: the lease can expire under a paused writer, and the program has not chosen
    /// [what stops that writer](crate::write_leases::Access#a-paused-writer).
    Unprotected {
        /// The write lease.
        lease: String,
    },
    /// *No effect*: the access already has a write guard, or another call is acquiring one.
    AlreadyWriting,
    /// The access was closed. *No effect*, or the lease that was granted in the meantime is being released.
    Closed,
    /// *No effect*: a task has to keep the guard alive, and there is no runtime for it.
    NoRuntime,
    /// *Nothing is held*: by the wall clock of this machine, the write lease had already expired. It is being
    /// released.
    ClocksDisagree {
        /// The write lease.
        lease: String,
        /// When it expires by the provider's clock.
        expires_at: chrono::DateTime<chrono::Utc>,
        /// The wall clock of this machine when the answer arrived.
        now: chrono::DateTime<chrono::Utc>,
    },
    /// *Nothing is held*: the answer took longer than the rest of the write lease. It is being released.
    TooLate {
        /// The write lease.
        lease: String,
        /// How long it was still valid when the response arrived.
        remaining: Duration,
        /// How long the response took.
        elapsed: Duration,
    },
    /// The time of [`write_within`](crate::write_leases::Access::write_within) has ended. *No effect*, unless `has_unknown_effect` is
    /// set: then a lease may have been granted, and expires.
    #[non_exhaustive]
    TimedOut {
        /// The write lease.
        lease: String,
        /// The time that was allowed.
        within: Duration,
        /// Why the last attempt failed.
        detail: String,
        /// Whether the last attempt may have had an effect.
        has_unknown_effect: bool,
    },
    /// *Unknown effect*: the guard is not valid any more, but its release was not confirmed.
    ReleaseUnknown {
        /// The write lease.
        lease: String,
        /// The cause.
        detail: String,
        /// How long it lives without a heartbeat.
        ttl: Duration,
    },
    /// The guard was lost. Writes after its end count as refused.
    #[error(transparent)]
    Lost(#[from] WriteLost),
}

impl Diagnose for AccessError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::ReadOnly => {
                text!["this access is read-only"].help("open it with Access::read_write(…) to write")
            }
            Self::Unprotected { lease } => text!["this access doesn't write with {lease} yet"]
                .because("the lease can expire under a paused writer, which then overwrites the next writer's data")
                .detail("Access::read_write(lease).watchdog() kills such a writer first, on Linux")
                .detail("Access::read_write(lease).fenced() says that the storage checks each guard's token")
                .detail("Access::read_write(lease).danger_unfenced() accepts that a pause can lose writes")
                .help("choose one of these lines"),
            Self::AlreadyWriting => {
                text!["this access already has a write guard, or another call is acquiring one"]
                    .help("drop or close that one first, or wait for it")
            }
            Self::Closed => text!["this access was closed"].help("open a new one to write"),
            Self::NoRuntime => text!["write() was called outside a tokio runtime"]
                .help("call it on a runtime whose time driver is enabled"),
            Self::ClocksDisagree { lease, expires_at, now } => text![
                "{lease} was granted until {expires_at}, but the clock of this machine already shows {now}"
            ]
            .because("this clock and the provider's are different, or the answer took longer than the lease")
            .help("synchronise both clocks (NTP), or request a longer lease"),
            Self::TooLate { lease, remaining, elapsed } => {
                text!["{lease} was granted for another {remaining:?}, but the answer took {elapsed:?}"]
                    .help("request a longer lease, or find out what is slow")
            }
            Self::TimedOut { lease, within, detail, .. } => {
                text!["{lease} was not granted within {within:?} ({detail})"]
                    .help("wait longer, or check who holds it")
            }
            Self::ReleaseUnknown { lease, detail, ttl } => {
                text!["it is unknown whether {lease} was released ({detail})"]
                    .detail(text!["it expires within {ttl:?} at the latest"])
            }
            Self::Lost(error) => error.diagnostic(),
        }
    }
}

impl AccessError {
    /// Whether trying again can help, because the cause may pass by itself.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::AlreadyWriting | Self::TooLate { .. } | Self::TimedOut { .. })
    }

    /// Whether the call may have had an effect. Otherwise nothing happened.
    #[must_use]
    pub fn has_unknown_effect(&self) -> bool {
        matches!(self, Self::ReleaseUnknown { .. } | Self::TimedOut { has_unknown_effect: true, .. })
    }
}

/// A write guard was lost.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.diagnostic())]
#[non_exhaustive]
pub struct WriteLost {
    /// The write lease, as [`WriteLease`](crate::write_leases::WriteLease) prints it.
    pub lease: String,
    /// Its fencing token, if it had one.
    pub token: Option<Token>,
    /// Why the guard was lost.
    pub reason: LossReason,
    /// The provider's error for the last heartbeat, or why none was sent, if this may be the cause.
    pub last_failure: Option<Box<str>>,
}

impl WriteLost {
    /// The `last_failure` if the program's runtime didn't run the heartbeats. A field of its own would make every `Result` larger.
    pub(crate) const RUNTIME_STOOD_STILL: &str = "its heartbeats were not sent in time, because the tokio runtime that acquired it \
        stood still (a current-thread runtime runs only inside block_on), was blocked or dropped, or this process was suspended; \
        acquire it again on a multi-thread runtime, and keep blocking work off its threads";
}

impl Diagnose for WriteLost {
    fn diagnostic(&self) -> Diagnostic {
        let Self { lease, token, reason, last_failure } = self;
        let token = token.map(|token| format!(" (token {token})")).unwrap_or_default();
        let lost = text!["the write guard of {lease}{token} is lost"];
        match last_failure.as_deref() {
            Some(cause @ Self::RUNTIME_STOOD_STILL) => lost.because(cause),
            Some(failure) => {
                lost.because(reason).ending_with(text![" (the last heartbeat failed: {failure})"])
            }
            None => lost.because(reason),
        }
    }
}
