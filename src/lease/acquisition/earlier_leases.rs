//! A refused request waits out a lease from before the start of the only voter, if that voter runs in this process.
//!
//! Each leader starts every ttl again (rule L4). A program that is its cluster's only voter, and exits when it is refused, takes the
//! leader with it. So the lease of a crashed run would never expire, however often the program starts.
//!
//! This file ends no lease. It only delays the refusal, also beyond a time limit, so that the leader lives until the lease's deadline.

use std::sync::Arc;

use super::{Acquisition, RequestOptions};
use crate::{
    error::AcquireError,
    lease::{Lease, Renewer, time_limit::TimeLimit},
    runtime::{BoxFuture, lock},
    types::{Name, Token},
};

/// The leases, waiters and lock delays that the only voter has found at its start, and that nobody has renewed since.
pub(crate) trait EarlierLeases: Send + Sync {
    fn is_empty(&self) -> bool;

    /// Waits out the lease with this token, or without one the lock delay of the name. Returns whether it was an earlier one, and has
    /// ended. Cancel-safe.
    fn wait_out<'a>(&'a self, name: &'a Name, token: Option<Token>) -> BoxFuture<'a, bool>;
}

impl Renewer {
    pub(crate) fn earlier_leases(&self) -> Option<Arc<dyn EarlierLeases>> {
        lock(&self.earlier_leases).clone()
    }

    pub(crate) fn set_earlier_leases(&self, leases: Option<Arc<dyn EarlierLeases>>) {
        *lock(&self.earlier_leases) = leases;
    }
}

impl Acquisition {
    /// Asks again whenever an earlier lease that was in the way has ended.
    pub(super) async fn wait_out_earlier_leases(&self, first: AcquireError) -> Result<Lease, AcquireError> {
        let Some(earlier) = self.context.renewer.earlier_leases() else { return Err(first) };

        // A timeout doesn't say what is in the way.
        let (mut refusal, timeout) = match first {
            AcquireError::TimedOut { .. } if !earlier.is_empty() => match self.try_again().await {
                Ok(lease) => return Ok(lease),
                Err(refusal) => (refusal, Some(first)),
            },
            first => (first, None),
        };

        loop {
            let has_ended = match &refusal {
                AcquireError::Held { name, holder } => earlier.wait_out(name, Some(holder.token)).await,
                AcquireError::InLockDelay { name, .. } => earlier.wait_out(name, None).await,
                _ => return Err(refusal),
            };
            if !has_ended {
                return Err(timeout.unwrap_or(refusal));
            }
            refusal = match self.try_again().await {
                Ok(lease) => return Ok(lease),
                Err(refusal) => refusal,
            };
        }
    }

    /// The same request, which doesn't join the queue.
    async fn try_again(&self) -> Result<Lease, AcquireError> {
        let started_at = self.now();
        let again = Arc::new(Self {
            context: self.context.clone(),
            options: RequestOptions { wait: false, ..self.options.clone() },
            holder: self.holder.clone(),
            ttl: self.ttl,
            limit: TimeLimit::new(None, false),
            started_at,
            requests: Default::default(),
            open_cancels: Default::default(),
        });
        again.make_attempts(&mut None).await
    }
}
