//! The write-lease interface: one way to acquire the right to write, from any provider.
//!
//! Existing programs use these names, fields and signatures, so they must not change. [`LeaseGuard`] gets no new
//! fields either: its lease id is enough to renew the lease, to release it and to find the fencing token.

pub(crate) mod access;
#[cfg(any(feature = "dynamodb", feature = "zookeeper"))]
mod background_load;
#[cfg(all(feature = "tls", any(feature = "etcd", feature = "postgres")))]
mod certificate_files;
#[cfg(all(feature = "tls", any(feature = "etcd", feature = "postgres")))]
mod certificate_verifier;
#[cfg(feature = "conformance")]
pub mod conformance;
#[cfg(feature = "dynamodb")]
mod dynamodb;
#[cfg(feature = "etcd")]
mod etcd;
mod file;
#[cfg(feature = "test-support")]
#[path = "tests/fuzz.rs"]
pub(crate) mod fuzz;
#[cfg(any(feature = "etcd", feature = "postgres", feature = "redis"))]
mod host_choice;
#[cfg(any(
    feature = "dynamodb",
    feature = "etcd",
    feature = "postgres",
    feature = "redis",
    feature = "zookeeper"
))]
mod host_names;
#[cfg(any(feature = "etcd", feature = "postgres", feature = "redis", feature = "zookeeper"))]
mod idle_connection;
mod local;
mod local_expiry;
#[cfg(feature = "postgres")]
mod postgres;
mod provider_errors;
mod raft;
#[cfg(feature = "redis")]
mod redis;
#[cfg(all(feature = "tls", any(feature = "etcd", feature = "postgres")))]
mod renewed_tls;
mod small_file;
mod store;
#[cfg(feature = "zookeeper")]
mod zookeeper;

use std::fmt;

use async_trait::async_trait;

use self::sealed::{BuiltIn, ProcessLock};
pub use self::{local::LocalLease, raft::RaftLease, store::StoreLease};
use crate::{
    lease::{Error, Result},
    types::{IdError, LeaseId, Name, Token},
};

/// The right to write, until it expires. Granted by a [`WriteLeaseProvider`].
///
/// Dropping a guard releases nothing: a lease that is neither renewed nor released expires.
#[derive(Clone, PartialEq, Eq)]
#[must_use = "without its guard, the lease can't be renewed or released, and expires"]
pub struct LeaseGuard {
    /// Identifies the lease to its provider. Anyone who knows it can release the lease: keep it out of logs.
    pub lease_id: String,
    /// When the lease expires without a renewal, by the wall clock of the machine that granted it. Clocks differ, so
    /// renew well before. [`Access`](crate::write_leases::Access) derives the ttl of a `Custom` provider's lease from it: it must
    /// not be later than the true expiry.
    pub expires_at: chrono::DateTime<chrono::Utc>,
}

/// The number of characters of a lease id that `Debug` shows.
const SHOWN_CHARS: usize = 8;

/// Shows only the start of the lease id, which is a secret.
impl fmt::Debug for LeaseGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown: String = self.lease_id.chars().take(SHOWN_CHARS).collect();
        if shown.len() < self.lease_id.len() {
            shown.push('…');
        }
        f.debug_struct("LeaseGuard").field("lease_id", &shown).field("expires_at", &self.expires_at).finish()
    }
}

impl LeaseGuard {
    /// The lease id of a guard that this library granted.
    fn id(&self) -> Result<LeaseId> {
        self.lease_id.parse().map_err(|error: IdError| Error::ForeignGuard { detail: error.to_string() })
    }
}

/// The error of a heartbeat for a lease that has ended.
fn not_held(id: LeaseId, name: &Name) -> Error {
    Error::ForeignGuard { detail: format!("{id} doesn't hold {name:?} any more; acquire it again") }
}

mod sealed {
    /// Other crates can't name this type, so they can't override a method that takes it.
    pub struct BuiltIn;

    /// A provider whose leases end with their process, so that a living holder needs no deadline.
    pub trait ProcessLock: Send + Sync {
        /// A kept lease doesn't expire. When it is kept no longer, it expires a ttl later. Returns false if the lease has ended.
        fn set_kept(&self, guard: &super::LeaseGuard, is_kept: bool) -> bool;
    }
}

/// Grants a write lease to one writer at a time.
///
/// A provider must guarantee that after `acquire` succeeded, no other `acquire` of the same resource succeeds before
/// the lease expires or is released. Callers may drop its futures at any await; a lease that was granted to a dropped
/// future expires.
///
/// Test a provider of your own with the module `conformance`, and set `Access::ttl_at_most` to its ttl, or a wrong wall
/// clock can extend a guard. The provider runs on your runtime, which must keep running while a guard is held.
///
/// `?` turns a message, a boxed error and the common errors of `std` and chrono into [`Error::Provider`]. For an error
/// type of your own, implement `From` once. For that of another crate, use `.map_err(Error::provider)?`.
///
/// ```
/// #[derive(Debug, thiserror::Error)]
/// #[error("{0} is writing")]
/// struct Busy(String);
///
/// impl From<Busy> for leasehold::Error {
///     fn from(busy: Busy) -> Self {
///         Self::provider(busy)
///     }
/// }
///
/// fn last_grant() -> leasehold::Result<u64> {
///     let text = std::fs::read_to_string("grants.txt")?;
///     let (grant, writer) = text.split_once(' ').ok_or("grants.txt is damaged")?;
///     if !writer.is_empty() {
///         Err(Busy(writer.to_owned()))?;
///     }
///     Ok(grant.parse()?)
/// }
/// ```
#[async_trait]
pub trait WriteLeaseProvider: Send + Sync {
    /// Acquires the lease, without waiting for another writer. In a cluster with one voter, [`RaftLease`] may wait out a lease
    /// from before that voter's start.
    ///
    /// # Errors
    /// If another writer holds the lease, or the provider can't tell.
    async fn acquire(&self) -> Result<LeaseGuard>;

    /// Renews the lease for its whole length from now. Call it well before the lease expires.
    ///
    /// # Errors
    /// If the lease has expired, was released, or belongs to another provider. A heartbeat never acquires the lease
    /// again. Return [`Error::ForeignGuard`] or [`Error::Lost`] in these cases: [`Access`](crate::write_leases::Access) then ends
    /// its guard. After any other error, such as an unreachable network, the lease may still be held, so call again
    /// until it expires.
    async fn heartbeat(&self, guard: &LeaseGuard) -> Result<()>;

    /// Releases the lease, so that the next writer doesn't have to wait for its expiry. For a graceful shutdown.
    ///
    /// Releasing a lease that isn't held has no effect. The provider decides whether it is an error.
    ///
    /// # Errors
    /// If the lease may not be released: then it expires.
    async fn release(&self, guard: LeaseGuard) -> Result<()>;

    /// Whether this library has written the provider, so that its calls may run on the library's thread. Not part of
    /// the interface: it recognizes such a provider in [`WriteLease::Custom`].
    #[doc(hidden)]
    fn is_built_in(&self, _: BuiltIn) -> bool {
        false
    }

    /// Not part of the interface either: it recognizes a [`LocalLease`] and a file.
    #[doc(hidden)]
    fn process_lock(&self, _: BuiltIn) -> Option<&dyn ProcessLock> {
        None
    }
}

/// Where a write lease comes from.
#[derive(Default)]
#[non_exhaustive]
pub enum WriteLease {
    /// One writer in this process: the lease on [`LocalLease::DEFAULT_NAME`], with a ttl of 10 s. Other processes
    /// aren't excluded.
    #[default]
    Local,
    /// A DynamoDB table with the partition key `name`, a string. Needs the cargo feature `dynamodb`.
    ///
    /// The lease is called `leasehold.write` and has a ttl of 10 s. For another name or ttl, use `StoreLease::dynamodb`.
    DynamoDB {
        /// The name of the table.
        table: String,
    },
    /// Any other provider.
    Custom(Box<dyn WriteLeaseProvider>),
    /// A cluster of agents, through an agent or a client in this process.
    Raft(RaftLease),
    /// Another system, such as a file or a database.
    Store(StoreLease),
}

impl WriteLease {
    /// The provider of this kind of lease.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if this build has none.
    pub fn provider(&self) -> Result<&dyn WriteLeaseProvider> {
        match self {
            Self::Local => Ok(local::default()),
            Self::Custom(provider) => Ok(provider.as_ref()),
            Self::Raft(lease) => Ok(lease),
            Self::Store(lease) => Ok(lease),
            #[cfg(feature = "dynamodb")]
            Self::DynamoDB { table } => Ok(dynamodb::lease_of_table(table)?),
            #[cfg(not(feature = "dynamodb"))]
            Self::DynamoDB { table } => Err(Error::Unavailable {
                what: format!("WriteLease::DynamoDB (table {table:?})"),
                remedy: "enable the cargo feature `dynamodb`",
            }),
        }
    }

    /// The fencing token of a guard, or `None` if the guard isn't held, as far as this process knows. No network
    /// traffic.
    ///
    /// A `Custom` provider's guard has a token only if a [`LocalLease`] of this process granted it. For other
    /// providers, [`Access::tokens_from`](crate::write_leases::Access::tokens_from) says how to find the token.
    #[must_use]
    pub fn token(&self, guard: &LeaseGuard) -> Option<Token> {
        match self {
            Self::Local => local::default().token(guard),
            // An id is 128 random bits: if this process's registry has it, a `LocalLease` granted it.
            Self::Custom(_) => local::token(guard),
            Self::Raft(lease) => lease.token(guard),
            Self::Store(_) | Self::DynamoDB { .. } => self.store()?.token(guard),
        }
    }

    /// The lease in another system, if it is one.
    pub(crate) fn store(&self) -> Option<&StoreLease> {
        match self {
            Self::Store(lease) => Some(lease),
            #[cfg(feature = "dynamodb")]
            Self::DynamoDB { table } => dynamodb::lease_of_table(table).ok(),
            _ => None,
        }
    }
}

/// Every kind of lease can be used as a provider.
#[async_trait]
impl WriteLeaseProvider for WriteLease {
    async fn acquire(&self) -> Result<LeaseGuard> {
        self.provider()?.acquire().await
    }

    async fn heartbeat(&self, guard: &LeaseGuard) -> Result<()> {
        self.provider()?.heartbeat(guard).await
    }

    async fn release(&self, guard: LeaseGuard) -> Result<()> {
        self.provider()?.release(guard).await
    }

    fn is_built_in(&self, _: BuiltIn) -> bool {
        self.provider().is_ok_and(|provider| provider.is_built_in(BuiltIn))
    }

    fn process_lock(&self, _: BuiltIn) -> Option<&dyn ProcessLock> {
        self.provider().ok()?.process_lock(BuiltIn)
    }
}

impl fmt::Debug for WriteLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local => f.write_str("WriteLease::Local"),
            Self::DynamoDB { table } => write!(f, "WriteLease::DynamoDB {{ table: {table} }}"),
            Self::Custom(_) => f.write_str("WriteLease::Custom(...)"),
            Self::Raft(lease) => write!(f, "WriteLease::Raft {{ name: {} }}", lease.name()),
            Self::Store(lease) => write!(f, "WriteLease::Store({lease:?})"),
        }
    }
}
