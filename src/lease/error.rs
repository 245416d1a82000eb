//! [`Error`], which all other errors convert to, and [`TransferError`], which can contain a lease.

use std::time::Duration;

use super::{FenceError, Lease, ShardError};
use crate::{
    codec::CodecError,
    config::{ConfigError, ConfigFault, TlsError, TlsFault, TtlError},
    error::{
        AccessError, AcquireError, ConnectError, MemberError, ReadError, RecoverError, ReleaseError,
        RenewError, RevokeError, ScheduleError, StartError, StoreError, WriteLost,
    },
    expiry::holder::{LeaseLost, LossReason},
    state_machine::TransferTo,
    types::{Diagnose, Diagnostic, DriftError, IdError, Name, NameError, RoleError, SetError, text, user},
};

/// A result with this library's [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Any error of this library. Each kind of call has its own error type, and `?` converts it to this one.
#[derive(thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum Error {
    /// An agent did not start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// A lease was not acquired.
    #[error(transparent)]
    Acquire(#[from] AcquireError),
    /// A lease was not renewed.
    #[error(transparent)]
    Renew(#[from] RenewError),
    /// The release of a lease was not confirmed.
    #[error(transparent)]
    Release(#[from] ReleaseError),
    /// A lease was not transferred.
    #[error(transparent)]
    Transfer(#[from] TransferError),
    /// A lease was not revoked.
    #[error(transparent)]
    Revoke(#[from] RevokeError),
    /// The membership was not changed.
    #[error(transparent)]
    Member(#[from] MemberError),
    /// A data directory was not recovered.
    #[error(transparent)]
    Recover(#[from] RecoverError),
    /// A question about leases was not answered.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A client did not connect.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// A name is invalid. *No effect.*
    #[error(transparent)]
    Name(#[from] NameError),
    /// A lease was lost.
    #[error(transparent)]
    Lost(#[from] LeaseLost),
    /// A protected resource refused a fencing token.
    #[error(transparent)]
    Fence(#[from] FenceError),
    /// An access gave no write guard, or its write guard was lost.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// Another system, such as a database, did not grant, renew or release a write lease.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The lease id of a write guard belongs to another provider. *No effect.*
    ForeignGuard {
        /// The error in the lease id.
        detail: String,
    },
    /// A [`WriteLeaseProvider`](crate::write_leases::WriteLeaseProvider) failed with an error of its own. Its documentation
    /// says whether the call may have had an effect.
    #[error(transparent)]
    Provider(Box<dyn std::error::Error + Send + Sync>),
    /// This build doesn't contain this kind of write lease. *No effect.*
    Unavailable {
        /// The missing feature.
        what: String,
        /// An alternative.
        remedy: &'static str,
    },
    /// Settings are wrong. *No effect.*
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// Certificates are wrong. *No effect.*
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A ttl is too short or too long. *No effect.*
    #[error(transparent)]
    Ttl(#[from] TtlError),
    /// A bound for the drift of clocks is out of range. *No effect.*
    #[error(transparent)]
    Drift(#[from] DriftError),
    /// A text is not an id. *No effect.*
    #[error(transparent)]
    Id(#[from] IdError),
    /// A text is not a role. *No effect.*
    #[error(transparent)]
    Role(#[from] RoleError),
    /// A cron expression or a time zone is wrong. *No effect.*
    #[error(transparent)]
    Schedule(#[from] ScheduleError),
    /// Bytes can't be decoded. *No effect.*
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// A lease was lost. [`Lost`](Self::Lost) also says which one.
    #[error(transparent)]
    LossReason(#[from] LossReason),
    /// An error of a module that needs a feature: `http`, `chaos`, `conformance` or `local`. *No effect* on leases.
    #[error("{error}")]
    #[non_exhaustive]
    Other {
        /// The error, for `downcast_ref`.
        error: Box<dyn std::error::Error + Send + Sync>,
        /// What its own `is_retryable` says.
        is_retryable: bool,
    },
    /// A worker did not join its group of shards, or has left it.
    #[error(transparent)]
    Shard(#[from] ShardError),
    /// A fenced object was not opened, read or written.
    #[cfg(feature = "object_store-0_14")]
    #[error(transparent)]
    Object(#[from] super::ObjectError),
}

impl Diagnose for Error {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Start(error) => error.diagnostic(),
            Self::Acquire(error) => error.diagnostic(),
            Self::Renew(error) => error.diagnostic(),
            Self::Release(error) => error.diagnostic(),
            Self::Transfer(error) => error.diagnostic(),
            Self::Revoke(error) => error.diagnostic(),
            Self::Member(error) => error.diagnostic(),
            Self::Recover(error) => error.diagnostic(),
            Self::Read(error) => error.diagnostic(),
            Self::Connect(error) => error.diagnostic(),
            Self::Name(error) => error.diagnostic(),
            Self::Lost(error) => error.diagnostic(),
            Self::Fence(error) => error.diagnostic(),
            Self::Access(error) => error.diagnostic(),
            Self::Store(error) => error.diagnostic(),
            #[cfg(feature = "object_store-0_14")]
            Self::Object(error) => error.diagnostic(),
            Self::ForeignGuard { detail } => {
                text!["this provider can't use the lease id of the guard"].because(detail)
            }
            Self::Provider(error) => error.diagnostic(),
            Self::Unavailable { what, remedy } => {
                text!["{what} is not available in this build of leasehold"].help(text!["{remedy}"])
            }
            Self::Config(error) => error.diagnostic(),
            Self::Tls(error) => error.diagnostic(),
            Self::Ttl(error) => error.diagnostic(),
            Self::Drift(error) => error.diagnostic(),
            Self::Id(error) => error.diagnostic(),
            Self::Role(error) => error.diagnostic(),
            Self::Schedule(error) => error.diagnostic(),
            Self::Codec(error) => error.diagnostic(),
            Self::LossReason(error) => error.diagnostic(),
            Self::Other { error, .. } => error.diagnostic(),
            Self::Shard(error) => error.diagnostic(),
        }
    }
}

crate::error::readable_debug!(Error);

impl Error {
    /// The error of a provider: an error of its own, or a message.
    ///
    /// ```
    /// let held = leasehold::Error::provider("agent-b is writing; try again after 12:00");
    /// assert_eq!(held.to_string(), "agent-b is writing; try again after 12:00");
    /// ```
    pub fn provider(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::Provider(error.into())
    }

    /// Whether trying again can help, because the cause may pass by itself. Every error type has this method.
    ///
    /// ```
    /// # async fn example(client: leasehold::Client) -> leasehold::Result<()> {
    /// let lease = loop {
    ///     match client.try_acquire("orders.db").await {
    ///         Err(error) if error.is_retryable() => tokio::time::sleep(std::time::Duration::from_secs(5)).await,
    ///         result => break result?,
    ///     }
    /// };
    /// # drop(lease); Ok(()) }
    /// ```
    ///
    /// False for [`Provider`](Self::Provider), because only the provider knows.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Start(error) => error.is_retryable(),
            Self::Acquire(error) => error.is_retryable(),
            Self::Renew(error) => error.is_retryable(),
            Self::Release(error) => error.is_retryable(),
            Self::Transfer(error) => error.is_retryable(),
            Self::Revoke(error) => error.is_retryable(),
            Self::Member(error) => error.is_retryable(),
            Self::Recover(error) => error.is_retryable(),
            Self::Read(error) => error.is_retryable(),
            Self::Connect(error) => error.is_retryable(),
            Self::Fence(error) => error.is_retryable(),
            Self::Access(error) => error.is_retryable(),
            Self::Store(error) => error.is_retryable(),
            #[cfg(feature = "object_store-0_14")]
            Self::Object(error) => error.is_retryable(),
            Self::Shard(error) => error.is_retryable(),
            Self::Other { is_retryable, .. } => *is_retryable,
            Self::Name(_)
            | Self::Lost(_)
            | Self::Config(_)
            | Self::Tls(_)
            | Self::Ttl(_)
            | Self::Drift(_)
            | Self::Id(_)
            | Self::Role(_)
            | Self::Schedule(_)
            | Self::Codec(_)
            | Self::LossReason(_)
            | Self::ForeignGuard { .. }
            | Self::Provider(_)
            | Self::Unavailable { .. } => false,
        }
    }

    /// Whether the call may have had an effect. Otherwise nothing happened. The errors of calls that change something have
    /// this method, too.
    ///
    /// True for [`Provider`](Self::Provider), because only the provider knows.
    #[must_use]
    pub fn has_unknown_effect(&self) -> bool {
        match self {
            Self::Acquire(error) => error.has_unknown_effect(),
            Self::Renew(error) => error.has_unknown_effect(),
            Self::Release(error) => error.has_unknown_effect(),
            Self::Transfer(error) => error.has_unknown_effect(),
            Self::Revoke(error) => error.has_unknown_effect(),
            Self::Member(error) => error.has_unknown_effect(),
            Self::Recover(error) => error.has_unknown_effect(),
            Self::Access(error) => error.has_unknown_effect(),
            Self::Store(error) => error.has_unknown_effect(),
            #[cfg(feature = "object_store-0_14")]
            Self::Object(error) => error.has_unknown_effect(),
            Self::Provider(_) => true,
            Self::Start(_)
            | Self::Read(_)
            | Self::Connect(_)
            | Self::Name(_)
            | Self::Lost(_)
            | Self::Fence(_)
            | Self::Config(_)
            | Self::Tls(_)
            | Self::Ttl(_)
            | Self::Drift(_)
            | Self::Id(_)
            | Self::Role(_)
            | Self::Schedule(_)
            | Self::Codec(_)
            | Self::LossReason(_)
            | Self::Shard(_)
            | Self::Other { .. }
            | Self::ForeignGuard { .. }
            | Self::Unavailable { .. } => false,
        }
    }
}

/// Converts the error of a write guard's check.
impl From<WriteLost> for Error {
    fn from(lost: WriteLost) -> Self {
        Self::Access(AccessError::Lost(lost))
    }
}

/// Converts the error of a request for several names.
impl From<SetError> for Error {
    fn from(error: SetError) -> Self {
        Self::Acquire(error.into())
    }
}

/// Converts one fault of [`ConfigError::faults`].
impl From<ConfigFault> for Error {
    fn from(fault: ConfigFault) -> Self {
        Self::Config(ConfigError { faults: vec![fault] })
    }
}

/// Converts one fault of [`TlsError::faults`].
impl From<TlsFault> for Error {
    fn from(fault: TlsFault) -> Self {
        Self::Tls(TlsError { faults: vec![fault] })
    }
}

/// Converts a boxed error to the error of a provider.
impl From<Box<dyn std::error::Error + Send + Sync>> for Error {
    fn from(error: Box<dyn std::error::Error + Send + Sync>) -> Self {
        Self::Provider(error)
    }
}

/// Why a lease was not transferred. Each variant says who holds the name.
#[derive(thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum TransferError {
    /// *No effect*: the chosen agent doesn't wait for the name. The error contains the lease, which is still
    /// valid.
    NoSuchWaiter {
        /// The name.
        name: Name,
        /// The chosen waiter.
        to: TransferTo,
        /// The lease. Dropping it releases it.
        lease: Box<Lease>,
    },
    /// *No effect*: the lease was lost before.
    #[error(transparent)]
    Lost(#[from] LeaseLost),
    /// *Unknown effect*: the lease may have been transferred. The caller doesn't hold it any more. If it was
    /// not transferred, it is released in the background, or expires if it has a watchdog.
    Unknown {
        /// The name.
        name: Name,
        /// The ttl.
        ttl: Duration,
        /// The cause.
        detail: String,
    },
    /// The agent has stopped, and the caller doesn't hold the lease any more. If it stopped during this call,
    /// the lease may have been transferred.
    Stopped {
        /// The name.
        name: Name,
        /// Why it stopped.
        detail: String,
    },
    /// *No effect*: a lease on several names or a subtree can't be transferred. It is still valid.
    Set {
        /// Its first name.
        name: Name,
        /// The lease. Dropping it releases it. `None` after [`Lease::transfer_shared`], whose caller still has it.
        lease: Option<Box<Lease>>,
    },
}

impl Diagnose for TransferError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::NoSuchWaiter { name, to, .. } => {
                text!["can't transfer the lease on {name:?} to ", user(to), ", which doesn't wait for it"]
                    .detail("the lease is still valid")
                    .help("keep it, release it, or let the other agent acquire the name first")
            }
            Self::Lost(error) => error.diagnostic(),
            Self::Unknown { name, ttl, detail } => {
                text!["it is unknown whether the lease on {name:?} was transferred"]
                    .because(detail)
                    .detail(text!["if not, the name is free within {ttl:?} at the latest"])
            }
            Self::Stopped { name, detail } => {
                text!["the lease on {name:?} was not transferred, because the agent has stopped ({detail})"]
                    .help("start it again")
            }
            Self::Set { name, .. } => {
                text!["can't transfer the lease on {name:?}"].because(SetError::TRANSFER)
            }
        }
    }
}

crate::error::readable_debug!(TransferError);

impl TransferError {
    /// Whether trying again can help, because the cause may pass by itself. Only if the error contains the lease.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::NoSuchWaiter { .. })
    }

    /// Whether the call may have had an effect. Otherwise nothing happened.
    #[must_use]
    pub fn has_unknown_effect(&self) -> bool {
        matches!(self, Self::Unknown { .. } | Self::Stopped { .. })
    }
}
