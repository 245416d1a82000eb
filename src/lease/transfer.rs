//! Transfers a lease to a waiter. The name is never free in between.
//!
//! The holder stops using the lease before it sends the request (rule L1). In one log entry, the state machine ends
//! that lease and grants the name to the waiter, with a new token.
//!
//! If there is no such waiter, the lease stays as it is, and the state machine closes this attempt. So a late copy of
//! the request can't take the lease away. Then the holder renews the lease once, and can use it again.

use std::{
    mem::DropGuard,
    sync::atomic::{AtomicBool, AtomicI32, Ordering},
};

use super::{
    Kind, Lease, RELEASE_TIMEOUT,
    command_queue::{Command, Reply},
    release_rule::Trigger,
    renewer::{Origin, RenewalPolicy},
};
use crate::{
    expiry::holder::LossReason,
    lease::TransferError,
    rpc::{Call, RenewResult, RequestError, Response},
    runtime::{self, BoxFuture},
    state_machine::{FinalState, NewHolder, Outcome, TransferTo},
    types::{AgentName, NodeId},
};

const STOPPED: &str = "the agent or client in this process has stopped";

/// The result of a transfer.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Transferred {
    /// The new holder. `None` if the response with its name was lost.
    pub to: Option<NewHolder>,
}

/// What a lease gets back if there is no such waiter.
#[derive(Clone, Copy)]
struct BeforeTransfer {
    node: NodeId,
    policy: RenewalPolicy,
}

impl Lease {
    /// Transfers the lease to a waiter. The same log entry ends this lease and grants the waiter one with a larger
    /// token. If there is no such waiter, the error contains this lease, which is still valid.
    ///
    /// Except in that case, the lease ends at the first poll. Cancel-safe: after dropping the future, the transfer
    /// continues in the background. If there is no such waiter then, the lease is released.
    ///
    /// With a [watchdog](crate::leases::LeaseRequest::watchdog), close the resource before the call: the waiter may begin although the answer is
    /// late or lost. The call ends at the lease's deadline, and nothing continues in the background. A lease in the error keeps the
    /// watchdog. Any other error drops the lease, and so gives it up.
    ///
    /// # Errors
    /// [`TransferError`]: each variant says who holds the name.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let network = leasehold::settings::InProcessNetwork::new(1);
    /// # let agent = leasehold::Agent::builder("agent-a").listen("127.0.0.1:7101").founders(["127.0.0.1:7101"])
    /// #     .network(&network).start().await?;
    /// use leasehold::{errors::TransferError, members::AgentName};
    ///
    /// let lease = agent.acquire("orders.db").await?;
    /// let lease = match lease.transfer(AgentName::new("agent-b")?).await {
    ///     Err(TransferError::NoSuchWaiter { lease, .. }) => *lease, // still valid
    ///     other => panic!("{other:?}"),
    /// };
    /// assert!(lease.check().is_ok());
    /// # drop(lease); agent.shutdown().await; Ok(()) }
    /// ```
    pub async fn transfer(self, to: impl Into<TransferTo>) -> Result<Transferred, TransferError> {
        if self.grant.set().is_some() {
            return Err(TransferError::Set { name: self.name().clone(), lease: Some(Box::new(self)) });
        }
        self.transfer_boxed(to.into()).await
    }

    /// The same as [`transfer`](Self::transfer), for a lease that several tasks share in an `Arc`. From the first poll on,
    /// [`check`](Self::check) fails for all of them. If there is no such waiter, they can go on with the lease in the error.
    /// After any other error, and after dropping the future, a [watchdog](crate::leases::LeaseRequest::watchdog) stays armed
    /// until this lease is dropped or released. Unless the waiter has got the name, it then expires.
    ///
    /// # Errors
    /// See [`transfer`](Self::transfer).
    pub async fn transfer_shared(&self, to: impl Into<TransferTo>) -> Result<Transferred, TransferError> {
        if self.grant.set().is_some() {
            return Err(TransferError::Set { name: self.name().clone(), lease: None });
        }
        self.transfer_boxed(to.into()).await
    }

    fn transfer_boxed(&self, to: TransferTo) -> BoxFuture<'_, Result<Transferred, TransferError>> {
        Box::pin(async move {
            let mut result = self.end_and_transfer(to).await;
            if let Err(TransferError::NoSuchWaiter { lease, .. }) = &mut result {
                lease.continue_from(self);
            }
            result
        })
    }

    /// Makes the lease that a failed transfer returns equal to the one that has ended for it.
    fn continue_from(&mut self, ended: &Self) {
        self.is_asked_back = ended.is_asked_back.load(Ordering::Acquire).into();
        if let Some(yielding) = ended.yielding() {
            self.follow_waiters(yielding);
        }
        if let Some(progress) = ended.progress() {
            self.follow_progress(progress);
        }
        if let Some(run) = &ended.run {
            self.follow_run(run.clone());
        }
        if ended.state.has_work() {
            self.begin_work();
        }
    }

    async fn end_and_transfer(&self, to: TransferTo) -> Result<Transferred, TransferError> {
        // The program still has to give such a lease up, which releases it if it is revoked.
        if self.has_watchdog() {
            self.check().map_err(TransferError::Lost)?;
        }

        // Read before the lease ends here. So a change of the cluster ends either this lease or the returned one.
        let node = self.context.requester.node_id();
        let name = self.name().clone();
        self.needs_release.store(false, Ordering::Release);
        // From now on, nothing renews the lease.
        let policy = self.context.renewer.remove_lease(&self.grant.id);
        let was_valid = self.state.end(LossReason::Released);
        let (Some(policy), true) = (policy, was_valid) else {
            if let Some(policy) = policy {
                self.release_after_end(policy.release, Trigger::Call);
            }
            return Err(match self.check() {
                Err(lost) => TransferError::Lost(lost),
                Ok(()) => self.unknown("the lease has ended for an unknown reason"), // Impossible: it has ended.
            });
        };

        let before = BeforeTransfer { node, policy };
        if self.has_watchdog() {
            return self.transfer_with_watchdog(to, before).await;
        }

        let (sender, receiver) = tokio::sync::oneshot::channel();
        let ended = self.clone_ended();
        self.context.requester.spawn(Box::pin(async move {
            // If the caller has dropped its future, a returned lease is dropped here. That releases it.
            let result = ended.request_transfer(to, before).await;
            drop(ended);
            drop(sender.send(result));
        }));
        receiver.await.unwrap_or_else(|_| Err(TransferError::Stopped { name, detail: STOPPED.to_owned() }))
    }

    /// Runs in the caller's future. A task could be left with a lease, and only the program may drop that.
    async fn transfer_with_watchdog(
        &self,
        to: TransferTo,
        before: BeforeTransfer,
    ) -> Result<Transferred, TransferError> {
        // A transfer that fails or is cancelled leaves the watchdog armed.
        let _warning = DropGuard::new(&self.state, |state| state.warn_of_watchdog());
        // The first poll only ends the lease, as without a watchdog. The Python package makes that poll on a thread of the program.
        runtime::yield_now().await;

        // The caller needs the time between the deadline and the kill to give the lease up.
        let left = self.state.last_deadline().since(self.state.clock().now());
        let result = runtime::timeout(left, self.request_transfer(to, before)).await.unwrap_or_else(
            |runtime::TimedOut| Err(self.unknown("no answer before the deadline of the lease")),
        );

        // The lease in the error has its own watchdog, which is armed already.
        if matches!(result, Ok(_) | Err(TransferError::NoSuchWaiter { .. })) {
            self.state.disarm();
        }
        result
    }

    /// For a lease that yields, and has ended in this process. The release follows whatever becomes of the transfer, because it has
    /// no effect on a lease that was transferred.
    pub(super) fn release_after_transfer(&self, successor: AgentName, release: Command) -> Reply {
        let attempt = self.context.renewer.next_transfer_attempt();
        let transfer = Call::transfer(self.grant.id, TransferTo::Agent(successor), attempt);

        let context = self.context.clone();
        Reply::of_task(&*self.context.requester, async move {
            transfer.send(&*context.requester, RELEASE_TIMEOUT / 2).await;
            context.queue.push(release, RELEASE_TIMEOUT / 2).0.await.ok()
        })
    }

    /// Releases the lease after a failed transfer. A watchdog is still armed, so its lease is left to expire.
    fn release_in_background(&self, before: BeforeTransfer) {
        self.release_after_end(before.policy.release, Trigger::Call);
    }

    /// This lease, which has ended and needs no release, for a task that outlives it.
    fn clone_ended(&self) -> Self {
        crate::metrics::add_held_leases(1.0);
        Self {
            context: self.context.clone(),
            grant: self.grant.clone(),
            state: self.state.clone(),
            needs_release: AtomicBool::new(false),
            exit_code: AtomicI32::new(0),
            is_asked_back: self.is_asked_back.load(Ordering::Acquire).into(),
            run: None,
            has_grace_period: self.has_grace_period,
            kind: Kind::InTransfer,
        }
    }

    async fn request_transfer(
        &self,
        to: TransferTo,
        before: BeforeTransfer,
    ) -> Result<Transferred, TransferError> {
        let attempt = self.context.renewer.next_transfer_attempt();
        let call = Call::transfer(self.grant.id, to.clone(), attempt);
        let answer = call.send(&*self.context.requester, self.ttl()).await;
        match answer.result {
            Ok(Outcome::Transferred { to }) => Ok(Transferred { to: Some(to) }),
            // Only an earlier copy of this request can have transferred the lease.
            Ok(Outcome::AlreadyEnded { state: FinalState::Transferred }) => Ok(Transferred { to: None }),
            Ok(Outcome::NoSuchWaiter) => Err(self.resume_after_failed_transfer(to, before).await),
            // The cluster forgets ended lease ids after a while. An earlier copy may have transferred the lease.
            Ok(Outcome::NotHolder) if answer.repeated => {
                Err(self.unknown("the lease has ended, and the cluster has forgotten how"))
            }
            Ok(Outcome::AlreadyEnded { .. } | Outcome::NotHolder) => {
                Err(TransferError::Lost(self.loss(LossReason::RenewalRejected)))
            }
            Err(RequestError::Stopped(detail)) => {
                Err(TransferError::Stopped { name: self.name().clone(), detail: detail.text })
            }
            Err(failure) => {
                // This process may still hold the lease, but nothing renews it.
                self.release_in_background(before);
                Err(self.unknown(&failure.to_string()))
            }
            Ok(other) => Err(self.unknown(&format!("unexpected outcome: {other:?}"))),
        }
    }

    fn unknown(&self, detail: &str) -> TransferError {
        TransferError::Unknown { name: self.name().clone(), ttl: self.ttl(), detail: detail.to_owned() }
    }

    /// There was no such waiter, so this process still holds the lease. After a renewal, the lease is valid again.
    async fn resume_after_failed_transfer(&self, to: TransferTo, before: BeforeTransfer) -> TransferError {
        let (requester, ttl) = (&self.context.requester, self.ttl());
        let sent = requester.clock().now();
        match Call::renew_one(self.grant.id).send(&**requester, ttl / 3).await.result {
            Ok(RenewResult::Extended) => {
                let name = self.name().clone();
                let Some(state) = self.context.new_state(&name, sent, ttl, self.state.kill_timer()) else {
                    return TransferError::Lost(self.loss(LossReason::RenewalTimeout { ttl }));
                };
                if let Some(lease) = Self::new(
                    self.context.clone(),
                    before.node,
                    self.grant.clone(),
                    state,
                    before.policy,
                    Origin::FailedTransfer,
                ) {
                    return TransferError::NoSuchWaiter { name, to, lease: Box::new(lease) };
                }
                self.release_in_background(before);
                TransferError::Stopped { name, detail: STOPPED.to_owned() }
            }
            Ok(rejected) => {
                // If it was revoked meanwhile, nothing else releases it.
                self.release_in_background(before);
                TransferError::Lost(self.loss(super::loss_reason(Some(rejected))))
            }
            Err(failure) => {
                // This process may still hold the lease, but nothing renews it.
                self.release_in_background(before);
                self.unknown(&format!(
                    "there was no such waiter, and the lease could not be renewed: {:?}",
                    Response::Failed(failure)
                ))
            }
        }
    }
}
