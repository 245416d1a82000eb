//! Finds revoked claims. A client would learn of them only from its next renewal, up to a third of the ttl later.

use std::{convert::Infallible, sync::Arc, time::Duration};

use futures_util::future::join_all;
use leasehold::{
    Client, Lease,
    errors::{LossReason, RenewError},
    events::ChangeKind,
};

use super::{session::Session, state::Claim};
use crate::{
    commands::claims::party::Caller,
    runtime::{self, timeout},
};

/// How long a call waits for the cluster to confirm claims. A renewal gives up after a third of the ttl, which may be hours.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the server looks whether it has claims to watch.
const WATCH_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The pause after a failed watch. Permissions may forbid it for ever.
const WATCH_RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Renews the leases now, so that a revoked one is lost. Returns whether the cluster has answered for all of them.
pub(super) async fn renew(leases: &[Arc<Lease>]) -> bool {
    let answers = timeout(CONFIRM_TIMEOUT, join_all(leases.iter().map(|lease| lease.renew()))).await;
    answers.is_some_and(|answers| {
        answers.iter().all(|answer| matches!(answer, Ok(()) | Err(RenewError::Lost(_))))
    })
}

fn is_revoked(lease: &Lease) -> bool {
    lease
        .check()
        .is_err_and(|lost| matches!(lost.reason, LossReason::Revoked { .. } | LossReason::Transferred { .. }))
}

impl Session {
    /// After `true`, the state has no claim of the caller that was revoked before this call.
    pub(super) async fn confirm_claims_of(&self, caller: &Caller) -> bool {
        self.confirm_claims(|claim| claim.caller == *caller).await
    }

    async fn confirm_claims(&self, is_chosen: impl Fn(&Claim) -> bool) -> bool {
        let confirm = async {
            let _confirming = self.confirming.lock().await;
            let mut claims: Vec<Vec<Arc<Lease>>> = self
                .state()
                .held
                .iter()
                .filter(|claim| is_chosen(claim))
                .map(|claim| claim.leases.clone())
                .collect();
            let is_confirmed = renew(&claims.concat()).await;
            claims.retain(|leases| leases.iter().any(|lease| is_revoked(lease)));
            // This notes the reason, before the other names of a file end for another one.
            drop(self.state());
            // After a failure, a lease expires.
            join_all(claims.concat().iter().map(|lease| lease.release_lost())).await;
            is_confirmed
        };
        timeout(CONFIRM_TIMEOUT, confirm).await.unwrap_or(false)
    }

    /// Frees revoked claims for the next agent, even if no call comes.
    pub(super) async fn watch_revocations(&self) -> Infallible {
        loop {
            runtime::sleep(WATCH_CHECK_INTERVAL).await;
            if self.has_claims()
                && let Ok(client) = self.client().await
                && self.watch_while_holding(client).await.is_none()
            {
                runtime::sleep(WATCH_RETRY_PAUSE).await;
            }
        }
    }

    async fn watch_while_holding(&self, client: &Client) -> Option<()> {
        let mut watch = client.watch_prefix(self.project.prefix()).await.ok()?;
        self.confirm_claims(|_| true).await;
        while self.has_claims() {
            let Some(change) = timeout(WATCH_RETRY_PAUSE, watch.next()).await else { continue };
            match change?.kind {
                ChangeKind::Revoked { token, .. } => {
                    self.confirm_claims(|claim| claim.leases.iter().any(|lease| lease.token() == token)).await
                }
                ChangeKind::CurrentLeases { .. } => self.confirm_claims(|_| true).await,
                _ => continue,
            };
        }
        Some(())
    }

    fn has_claims(&self) -> bool {
        !self.state().held.is_empty()
    }
}
