//! [`OwnLeases`]: tells a caller that it waits for a lease which it holds itself.
//!
//! Python knows which leases a thread or task holds (`leasehold/_owners.py`). Only the cluster knows whether the request
//! has to wait, and whether these leases are its own: a process can use the same name in two clusters.

use std::{
    convert::identity,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use leasehold::{
    ClusterHandle, Lease,
    diagnostics::{Diagnose as _, Diagnostic},
    errors::AcquireError,
    leases::{HolderInfo, LeaseRequest},
    select::race,
};
use pyo3::prelude::*;
use tokio::sync::{Notify, OnceCell};

use crate::errors::Failure;

const ADVICE: &str =
    "locks are not reentrant: release that lease first, or pass it to the code that needs it";

/// How long after its time limit an acquire may still look for the holder. It must end within a second of that limit.
const LOOKUP_TIME: Duration = Duration::from_millis(900);

/// Ends when an acquire that begins now may no longer look for the holder.
#[expect(clippy::disallowed_methods, reason = "decides only how long the caller waits")]
pub(crate) fn end_of_lookup(timeout: Option<Duration>) -> tokio::time::Sleep {
    tokio::time::sleep(timeout.unwrap_or_default().saturating_add(LOOKUP_TIME))
}

/// The leases of the caller that can keep its request waiting.
#[derive(FromPyObject)]
pub(crate) struct OwnLeases(
    /// Their owner, such as "thread 'MainThread'".
    String,
    /// Their tokens.
    Vec<u64>,
    /// A name that both they and the request cover.
    String,
);

impl OwnLeases {
    /// Sends the request. If it waits for one of these leases, logs a warning, and names the cause in the error.
    pub(crate) async fn acquire(
        &self,
        cluster: &ClusterHandle,
        request: LeaseRequest,
        wait: bool,
        timeout: Option<Duration>,
    ) -> Result<Lease, Failure> {
        let too_late = end_of_lookup(timeout);
        let own_holder = OnceCell::new();
        let find_own_holder = || own_holder.get_or_init(|| self.find_and_warn(cluster));
        let result = if wait {
            let queued = Arc::new(Notify::new());
            let notify = queued.clone();
            let acquire = request.on_wait(move |_| notify.notify_one()).acquire();
            let warn = async {
                queued.notified().await;
                find_own_holder().await;
                std::future::pending().await
            };
            race(warn, identity).or(acquire, identity).await
        } else {
            request.try_acquire().await
        };
        let (name, failure, holder) = match &result {
            Err(error @ AcquireError::TimedOut { name, .. }) => {
                let holder = race(find_own_holder(), Option::clone).or(too_late, |()| None);
                (name, error.diagnostic(), holder.await)
            }
            Err(AcquireError::Held { name, holder }) if self.contains(holder) => {
                (name, Diagnostic::of(format!("{name:?} is {holder}")), Some((**holder).clone()))
            }
            _ => return Ok(result?),
        };
        let Some(holder) = holder else { return Ok(result?) };
        // The error of a set has its first name, which may be free.
        let held = if name.as_str() == self.2 { "it".to_owned() } else { format!("{:?}", self.2) };
        let cause = format!("but {} already holds {held} itself", self.0);
        Err(Failure::not_acquired(failure.detail(cause).help(ADVICE), holder))
    }

    fn contains(&self, holder: &HolderInfo) -> bool {
        self.1.contains(&holder.token.get())
    }

    async fn find_and_warn(&self, cluster: &ClusterHandle) -> Option<HolderInfo> {
        let name = &self.2;
        let holders = cluster.inspect(name).await.ok()?.holders;
        let holder = holders.into_iter().find(|holder| self.contains(holder))?;
        let (owner, token) = (&self.0, holder.token);

        // A caller may repeat a short wait without end.
        static LAST_TOKEN: AtomicU64 = AtomicU64::new(0);
        if LAST_TOKEN.swap(token.get(), Ordering::Relaxed) == token.get() {
            return Some(holder);
        }
        tracing::warn!(
            target: "leasehold",
            "{owner} waits for {name:?}, which it already holds itself (token {token}), so the wait goes on until that lease ends; {ADVICE}"
        );
        Some(holder)
    }
}
