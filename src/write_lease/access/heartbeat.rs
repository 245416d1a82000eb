//! [`HeartbeatTask`]: sends heartbeats while a write guard is valid, and then releases the lease.
//!
//! [`LeaseState`](crate::lease::LeaseState) decides when the guard ends and when the next heartbeat is due, as for an
//! agent's leases. So the guard doesn't depend on this task: if the task is late, hangs or panics, the guard is lost
//! at its deadline.
//!
//! The `Renewer` of an agent renews many leases in one message. A provider renews one lease at a time, and must not
//! get a release while a heartbeat is under way.
//!
//! A write guard over Raft is an ordinary lease, which its agent renews. Rejected: heartbeats by the date in the guard, as for
//! other providers. That would make a wall clock part of the argument.
//!
//! A lost guard is not released, because a late release could hit the next holder. The provider's own expiry ends it.

use std::{pin::pin, sync::Arc, time::Duration};

use super::guard::GuardState;
use crate::{
    error::{AccessError, RenewError},
    expiry::holder::LossReason,
    lease::{Error, Lease, Result},
    runtime::{self, Either, watch},
    write_lease::{LeaseGuard, WriteLease, WriteLeaseProvider as _},
};

/// The timeout of a heartbeat is this fraction of the ttl. The first heartbeat is sent after a third of the ttl. So
/// there is time for two heartbeats that hang and one that succeeds.
const TIMEOUTS_PER_TTL: u32 = 4;
/// The timeout of a release. After it, the outcome is unknown.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// The lease behind a write guard.
pub(super) enum Backing {
    /// An agent's lease. The agent renews it together with its other leases.
    Agent(Lease),
    /// A provider's lease, which needs heartbeats.
    Provider(LeaseGuard),
}

/// See the module's documentation.
pub(super) struct HeartbeatTask {
    /// The task owns it, so that the provider or agent lives as long as the guard.
    pub(super) lease: Arc<WriteLease>,
    pub(super) guard: Arc<GuardState>,
    pub(super) backing: Backing,
}

impl HeartbeatTask {
    /// Runs until the lease is lost or released. Then it sets `done`.
    pub(super) async fn run(self, done: watch::Sender<bool>) {
        let Self { lease, guard, backing } = self;
        let reason = match &backing {
            Backing::Agent(_) => guard.lease_state().lost().await,
            Backing::Provider(granted) => send_heartbeats(&lease, &guard, granted).await,
        };
        // A lost lease is not released. The provider may have granted it to another writer, and might release that one.
        if reason.is_voluntary() {
            let released = match backing {
                Backing::Agent(lease) => lease.release_ended().await.map_err(Error::from),
                Backing::Provider(granted) => release(&lease, granted, guard.lease_state().ttl()).await,
            };
            if let Err(error) = released {
                tracing::debug!(lease = guard.description(), %error, "a write guard was not released; it expires");
                guard.release_failed(error);
            }
        } else {
            tracing::warn!(lease = guard.description(), %reason, "a write guard is lost");
        }
        done.send_replace(true);
    }
}

/// Sends heartbeats until the guard has ended. Returns the reason.
async fn send_heartbeats(lease: &WriteLease, guard: &GuardState, granted: &LeaseGuard) -> LossReason {
    let state = guard.lease_state();
    let timeout = state.ttl() / TIMEOUTS_PER_TTL;
    let mut lost = state.lost();
    loop {
        if let Either::First(reason) = runtime::select2(&mut lost, state.wait_for_next_renewal()).await {
            return reason;
        }
        // The deadline counts from before the heartbeat is sent, so it comes before the provider's.
        let sent = state.clock().now();
        let mut heartbeat = pin!(runtime::timeout(timeout, lease.heartbeat(granted)));
        let answer = match runtime::select2(&mut lost, heartbeat.as_mut()).await {
            Either::Second(answer) => answer,
            Either::First(reason) => {
                if reason.is_voluntary() {
                    // Wait for the answer before the release. Otherwise the release could overtake the heartbeat.
                    let _ = heartbeat.await;
                }
                return reason;
            }
        };
        match answer {
            Ok(Ok(())) => guard.heartbeat_succeeded(sent),
            Ok(Err(error)) => guard.heartbeat_failed(error.to_string(), loss_reason(&error)),
            Err(runtime::TimedOut) => {
                guard.heartbeat_failed(format!("no answer within {timeout:?}"), None);
            }
        }
    }
}

/// Why the lease is lost, if the error says so. After any other error the next heartbeat may succeed.
fn loss_reason(error: &Error) -> Option<LossReason> {
    match error {
        Error::Lost(lost) | Error::Renew(RenewError::Lost(lost)) if !lost.reason.is_voluntary() => {
            Some(lost.reason.clone())
        }
        // Someone else released the lease, with its lease id.
        Error::Lost(_) | Error::Renew(RenewError::Lost(_)) | Error::ForeignGuard { .. } => {
            Some(LossReason::RenewalRejected)
        }
        _ => None,
    }
}

/// Releases the lease, with a timeout.
pub(super) async fn release(lease: &WriteLease, granted: LeaseGuard, ttl: Duration) -> Result<()> {
    match runtime::timeout(RELEASE_TIMEOUT, lease.release(granted)).await {
        Ok(released) => released,
        Err(runtime::TimedOut) => {
            let detail = format!("no answer within {RELEASE_TIMEOUT:?}");
            Err(AccessError::ReleaseUnknown { lease: format!("{lease:?}"), detail, ttl }.into())
        }
    }
}
