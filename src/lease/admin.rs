//! [`ClusterHandle`], continued: inspect a name, revoke its leases, change the membership and the memory budget.
//!
//! A revocation doesn't end a lease; `src/state_machine/apply.rs` explains why. It forbids renewals and notifies the
//! holder, whose program then stops and releases the lease. A holder that can't be reached
//! stops by its own clock, and the lease expires.
//!
//! A revocation can name the next holder, which must already wait for the name. So an operator can transfer a lease without
//! knowing its id.

use super::cluster::{ClusterHandle, READ_TIMEOUT};
use crate::{
    error::{MemberError, ReadError, RevokeError},
    rpc::{Call, Cause, MemberReport, RequestError},
    runtime::BoxFuture,
    state_machine::{HolderInfo, NameReport, Outcome, Revocation},
    types::{
        AgentName, Name, NodeId, SetError,
        limits::{PAGE_MAX, REASON_BYTES_MAX},
    },
};

impl ClusterHandle {
    /// The holders, the queue and the lock delay of a name, and when each lease [expires](HolderInfo::expires_in). Linearizable.
    /// Cancel-safe.
    ///
    /// # Errors
    /// [`ReadError`] if the cluster didn't answer within 10 s.
    pub async fn inspect(&self, name: &str) -> Result<NameReport, ReadError> {
        Ok(self.read(Call::name_report(Name::new(name)?, true)).await?)
    }

    /// [`inspect`](Self::inspect) without the times of expiry, which take a round trip to the leader.
    pub(super) async fn inspect_without_expiry(&self, name: &str) -> Result<NameReport, ReadError> {
        Ok(self.read(Call::name_report(Name::new(name)?, false)).await?)
    }

    /// Revokes every lease that covers the name, with all of its other names. Returns the revoked holders; empty if the name
    /// was free.
    ///
    /// A revoked lease can't be renewed any more. Its holder is notified ([`LossReason::Revoked`]), and the name stays held until the
    /// holder releases or drops the lease, or until it expires. A client, and an agent whose
    /// acquire has not returned yet, may learn of the revocation only from the next renewal.
    ///
    /// **A holder with a watchdog is killed,** unless it gives the lease up in time. [`HolderInfo::watchdog`] shows it before.
    ///
    /// Not cancel-safe: after dropping the future, the leases may be revoked or not. Calling it again is harmless.
    ///
    /// # Errors
    /// [`RevokeError`]: each variant says whether the revocation may have had an effect. Each lease is revoked by itself. If that
    /// succeeds only for some, [`RevokeError::Partial`] lists them.
    ///
    /// [`LossReason::Revoked`]: crate::errors::LossReason::Revoked
    pub async fn revoke(&self, name: &str, reason: &str) -> Result<Vec<HolderInfo>, RevokeError> {
        self.revoke_for(name, reason, None).await
    }

    /// Revokes the lease on the name in favour of an agent that waits for it. That agent gets the lease next, before
    /// the others in the queue. The holder is notified with [`LossReason::Transferred`]. Otherwise the same as
    /// [`revoke`](Self::revoke).
    ///
    /// A holder transfers its own lease with [`Lease::transfer`](crate::Lease::transfer), without a gap.
    ///
    /// # Errors
    /// As [`revoke`](Self::revoke), and [`RevokeError::NoSuchWaiter`], [`RevokeError::AlreadyHeld`],
    /// [`RevokeError::SeveralHolders`].
    ///
    /// [`LossReason::Transferred`]: crate::errors::LossReason::Transferred
    pub async fn transfer(
        &self,
        name: &str,
        to: &AgentName,
        reason: &str,
    ) -> Result<Vec<HolderInfo>, RevokeError> {
        self.revoke_for(name, reason, Some(to.clone())).await
    }

    fn revoke_for<'a>(
        &'a self,
        name: &'a str,
        reason: &'a str,
        successor: Option<AgentName>,
    ) -> BoxFuture<'a, Result<Vec<HolderInfo>, RevokeError>> {
        Box::pin(async move {
            if reason.len() > REASON_BYTES_MAX || reason.chars().any(char::is_control) {
                return Err(RevokeError::Reason { bytes: reason.len() });
            }
            let report = self.inspect_without_expiry(name).await?;
            if let Some(to) = &successor {
                if report.holders.iter().any(|holder| holder.set.is_some()) {
                    return Err(RevokeError::Refused {
                        name: report.name,
                        detail: SetError::TRANSFER.to_string(),
                    });
                }
                if report.holders.len() > 1 {
                    return Err(RevokeError::SeveralHolders {
                        name: report.name,
                        holders: report.holder_count,
                    });
                }
                if report.holders.iter().any(|holder| holder.revoked) {
                    return Err(RevokeError::AlreadyRevoked { name: report.name, to: to.clone() });
                }
            }
            let holders = if report.holder_count > report.holders.len() as u64 {
                self.all_holders(&report.name).await?
            } else {
                report.holders
            };
            let (mut revoked, mut remaining, mut cause) = (Vec::new(), Vec::new(), None);
            for holder in holders {
                // A refusal is about one lease. After another failure, each further request would wait in vain.
                if !matches!(cause, None | Some(RevokeError::Refused { .. })) {
                    remaining.push(holder);
                    continue;
                }
                match self.revoke_one(&report.name, &holder, reason, successor.as_ref()).await {
                    Ok(true) => revoked.push(holder),
                    Ok(false) => {}
                    Err(error) => {
                        remaining.push(holder);
                        cause = Some(error);
                    }
                }
            }
            match cause {
                None => Ok(revoked),
                Some(cause) if revoked.is_empty() => Err(cause),
                Some(cause) => Err(RevokeError::Partial {
                    name: report.name,
                    revoked,
                    remaining,
                    cause: Box::new(cause),
                }),
            }
        })
    }

    /// Revokes one lease. Returns false if it had already ended.
    async fn revoke_one(
        &self,
        name: &Name,
        holder: &HolderInfo,
        reason: &str,
        successor: Option<&AgentName>,
    ) -> Result<bool, RevokeError> {
        let revocation =
            Revocation { by: self.name().clone(), reason: reason.to_owned(), successor: successor.cloned() };
        // The token identifies the lease, so that a late copy of this request can't revoke the next holder's lease.
        let call = Call::revoke(name.clone(), holder.token, revocation);
        let answer = call.send(&**self.requester(), READ_TIMEOUT).await;
        let name = name.clone();
        match (answer.result, successor) {
            (Ok(Outcome::AlreadyRevoked), Some(to)) if !answer.repeated => {
                Err(RevokeError::AlreadyRevoked { name, to: to.clone() })
            }
            (Ok(Outcome::AlreadyRevoked), Some(_)) => {
                let detail = "it has been revoked, by this call or by another one".into();
                Err(RevokeError::Unknown { name, detail })
            }
            (Ok(Outcome::NoSuchWaiter), Some(to)) if *to == holder.agent => {
                Err(RevokeError::AlreadyHeld { name, to: to.clone() })
            }
            (Ok(Outcome::NoSuchWaiter), Some(to)) => Err(RevokeError::NoSuchWaiter { name, to: to.clone() }),
            (Ok(Outcome::Revoked | Outcome::AlreadyRevoked), _) => Ok(true),
            (Ok(Outcome::NotHeld), _) => Ok(false),
            (Err(RequestError::Stopped(detail)), _) => Err(RevokeError::Stopped { detail }),
            (Err(RequestError::Unavailable(detail)), _) => Err(RevokeError::Unavailable { name, detail }),
            (Err(RequestError::Refused(detail)), _) if !answer.repeated => {
                Err(RevokeError::Refused { name, detail: detail.text })
            }
            (Err(failure), _) => Err(RevokeError::Unknown { name, detail: failure.into() }),
            (Ok(other), _) => {
                Err(RevokeError::Unknown { name, detail: format!("unexpected outcome: {other:?}").into() })
            }
        }
    }

    /// All holders of a name, if a report doesn't have room for them.
    async fn all_holders(&self, name: &Name) -> Result<Vec<HolderInfo>, ReadError> {
        let mut all: Vec<HolderInfo> = Vec::new();
        loop {
            let after = all.last().map(|holder| (name, holder.token));
            let (page, more) = self.leases_page(name.as_str(), after, PAGE_MAX, false).await?;
            // Leases are sorted by name, and the name itself is the first one with this prefix.
            let page_len = page.len();
            let holders: Vec<_> = page.into_iter().take_while(|(other, _)| other == name).collect();
            let is_last_page = !more || holders.len() < page_len || holders.is_empty();
            all.extend(holders.into_iter().map(|(_, holder)| holder));
            if is_last_page {
                return Ok(all);
            }
        }
    }

    /// The members, as the leader sees them: role, last contact, progress. Cancel-safe.
    ///
    /// # Errors
    /// [`ReadError`] if no leader answered within 10 s.
    pub async fn members(&self) -> Result<Vec<MemberReport>, ReadError> {
        Ok(self.read(Call::members()).await?)
    }

    /// Makes a learner a voter now. Without this call, the leader promotes a learner only when it needs another voter.
    ///
    /// Not cancel-safe: after dropping the future, the membership may be changed or not. Calling it again is harmless.
    ///
    /// # Errors
    /// [`MemberError`]: each variant says whether the membership may have changed.
    pub async fn promote(&self, node: NodeId) -> Result<(), MemberError> {
        Ok(self.read(Call::promote(node)).await?)
    }

    /// Removes an unreachable member now. Without this call, the leader removes it later. If the member comes back,
    /// it joins again. For a reachable member, call [`leave`](crate::Agent::leave) there instead.
    ///
    /// Not cancel-safe: after dropping the future, the membership may be changed or not. Calling it again is harmless.
    ///
    /// # Errors
    /// [`MemberError::Refused`] if the member is reachable, or if the cluster could lose its quorum without it.
    pub async fn remove(&self, node: NodeId) -> Result<(), MemberError> {
        Ok(self.read(Call::remove(node)).await?)
    }

    /// Changes the memory budget of the cluster: the limit for all leases and waiters together, in bytes. The default is
    /// 256 MiB. Each lease and waiter counts 1 KiB, plus the length of its name, its agent's name and its metadata. Each
    /// name of a set counts 256 bytes more.
    ///
    /// Acquires beyond the budget are refused. Nothing is taken away if more than the new budget is in use.
    /// [`StatusReport::memory_used`](crate::members::StatusReport::memory_used) shows how much that is.
    ///
    /// Not cancel-safe: after dropping the future, the budget may be changed or not. Calling it again is harmless.
    ///
    /// # Errors
    /// [`MemberError`]: each variant says whether the budget may have changed.
    pub async fn set_memory_budget(&self, bytes: u64) -> Result<(), MemberError> {
        let seen = self.read(Call::read_index()).await?;
        match self.read(Call::set_memory_budget(bytes, seen)).await? {
            Outcome::MemoryBudgetSet => Ok(()),
            Outcome::Refused(error) => Err(MemberError::Refused { detail: error.to_string() }),
            other => Err(MemberError::Unknown { detail: format!("unexpected outcome: {other:?}").into() }),
        }
    }
}

impl From<RequestError> for MemberError {
    fn from(failure: RequestError) -> Self {
        match failure {
            failure if failure.cause() == Cause::LeasesReleased => {
                Self::Partial { detail: failure.to_string() }
            }
            RequestError::Refused(detail) => Self::Refused { detail: detail.text },
            RequestError::Stopped(detail) => Self::Stopped { detail },
            RequestError::Unknown(detail) => Self::Unknown { detail },
            other => Self::Unavailable { detail: other.into() },
        }
    }
}
