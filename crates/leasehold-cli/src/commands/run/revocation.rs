//! Notices a revocation of the lease at once.
//!
//! The library learns of a revocation from its next renewal, up to a third of the ttl later. An operator who revokes a
//! lease shouldn't have to wait for that.
//!
//! `run` releases a revoked lease last, after the command has ended. The library would release it at once, and the next command
//! could start too early.

use std::{convert::Infallible, future::pending};

use leasehold::{Client, Lease, events::ChangeKind};

/// Renews the lease when the cluster reports its revocation, so that [`Lease::lost`] resolves. Never resolves itself.
pub(super) async fn renew_on_revocation(client: &Client, lease: &Lease) -> Infallible {
    if let Ok(changes) = client.watch(lease.name().as_str()).await {
        // The revocation may have come before this watch.
        let mut changes = changes.with_current_leases();
        while let Some(change) = changes.next().await {
            let is_revoked = match change.kind {
                ChangeKind::Revoked { token, .. } => token == lease.token(),
                ChangeKind::CurrentLeases { leases, .. } => {
                    leases.iter().any(|(_, holder)| holder.token == lease.token() && holder.revoked)
                }
                _ => false,
            };
            if is_revoked {
                // If this fails, the next renewal in the background reports the loss.
                let _ = lease.renew().await;
                break;
            }
        }
    }
    pending().await
}
