//! [`ClusterHandle::wait`], the end of a program, and what it knows of the loops of its agent or client (rule L14).
//!
//! A stop leaves the lease of late work to expire. But no future can stop a thread, and tokio keeps the process alive for blocking work,
//! which would then run beside the next holder. So `wait` ends the process before that lease can expire. Rejected: a stop that waits for
//! the work, because it would end in SIGKILL, without a handover of the vote.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join_all;
use tokio::sync::Notify;

use super::{ClusterHandle, Error, Lease, LeaseContext, LeaseState, RELEASE_WAIT};
use crate::{
    error::{StartError, diagnostics::leases_are},
    expiry::holder::LossReason,
    runtime::{self, BoxFuture, Either, lock},
    types::Name,
};

/// How often the end of a program looks at the deadlines of its work.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);
/// The time between the last message and the exit, for a subscriber that writes on another thread.
const LOG_TIME: Duration = Duration::from_millis(100);

/// The loops of one agent or client.
#[derive(Default)]
pub(super) struct Loops {
    /// The first error that has ended one, until `wait` takes it.
    failure: Mutex<Option<Error>>,
    has_failed: Notify,
    /// Also has work that has ended, until the list is full.
    work: Mutex<Vec<Work>>,
}

/// The work of one term.
#[derive(Clone)]
struct Work {
    name: Name,
    lease: Arc<LeaseState>,
}

impl Work {
    /// Whether it runs, and has not released its lease.
    fn owns_lease(&self) -> bool {
        self.lease.has_work() && self.lease.peek_end() != Some(LossReason::Released)
    }

    /// Whether there is only just time to end the process before the next holder can begin.
    fn is_about_to_overlap(&self) -> bool {
        self.owns_lease() && self.lease.time_to_expiry() <= self.lease.ttl() / 10 + LOG_TIME
    }
}

impl Loops {
    fn running_work(&self) -> Vec<Work> {
        lock(&self.work).iter().filter(|work| work.owns_lease()).cloned().collect()
    }
}

impl Lease {
    /// The work of a loop runs from now on, until [`end_work`](Self::end_work) or the drop of the lease. Only for the loops of this
    /// project.
    #[doc(hidden)]
    pub fn begin_work(&self) {
        self.state.begin_work();

        // The room that is left keeps the cost of each term constant on average.
        let mut all = lock(&self.context.loops.work);
        if all.len() == all.capacity() {
            all.retain(|work| work.lease.has_work());
            let running = all.len();
            all.reserve(running);
        }
        all.push(Work { name: self.name().clone(), lease: self.state.clone() });
    }

    /// For work whose end drops nothing. Only for the Python package.
    #[doc(hidden)]
    pub fn end_work(&self) {
        self.state.end_work();
    }
}

impl LeaseContext {
    /// Whether a stop is under way, and the agent goes on after all, because it can't leave its cluster. Waits for that outcome.
    pub(super) async fn is_stop_called_off(&self) -> bool {
        if self.requester.is_remote() || !self.renewer.is_recalling() {
            return false;
        }
        let outcome = runtime::select2(self.requester.agent_stopped(), self.renewer.wait_for_resume()).await;
        matches!(outcome, Either::Second(()))
    }

    /// Reports that the work in the background under this name can't go on.
    pub(super) fn give_up(&self, name: &Name, error: Error) {
        // The program has asked for a stop.
        if self.renewer.is_recalling() {
            return;
        }

        tracing::error!(%name, %error, "this process can't get the lease, and does no more work under it");
        self.end_wait(error);
    }

    pub(super) fn end_wait(&self, error: Error) {
        lock(&self.loops.failure).get_or_insert(error);
        self.loops.has_failed.notify_one();
    }
}

/// Why a wait ends.
enum End {
    Signal,
    Failure(Error),
    /// Another task stops the agent or client, and so decides when the program ends.
    Stop,
}

impl ClusterHandle {
    /// Waits for SIGTERM or Ctrl-C, and then [closes](Self::close) the agent or client. It is the end of a program whose work runs in
    /// [singletons](crate::leases::LeaseRequest::singleton) or shards. It also returns when another task closes it.
    ///
    /// From this call on, those signals don't end the process. A program that handles them itself calls `close` instead.
    ///
    /// **After a signal or an error, no work of a loop outlives this call.** If a thread or task still has a clone of its lease after
    /// the grace period and the close, this logs the name, and exits the process with code 1. It does so earlier if that lease is about to
    /// expire. In a simulation, only the simulated process ends.
    ///
    /// # Errors
    /// The refusal that has ended a singleton or a shard worker, the loss of
    /// [stuck work](crate::leases::LeaseRequest::hold_at_most) that goes on, or [`StartError::StoppedItself`] with the reason why the agent has
    /// [stopped](crate::Agent::stopped). It is closed then, too.
    pub async fn wait(&self) -> Result<(), Error> {
        self.wait_boxed().await
    }

    fn wait_boxed(&self) -> BoxFuture<'_, Result<(), Error>> {
        let LeaseContext { loops, renewer, requester, .. } = &*self.context;
        Box::pin(async move {
            let end = runtime::race(self.loop_failure(), End::Failure)
                .or(runtime::termination_signal(), |()| End::Signal)
                .or(renewer.wait_for_recall(), |()| End::Stop)
                .or(requester.agent_stopped(), |reason| {
                    End::Failure(StartError::StoppedItself { reason }.into())
                })
                .await;

            let result = match end {
                End::Signal => Ok(()),
                End::Failure(error) => Err(error),
                End::Stop => {
                    self.close().await;
                    return Ok(());
                }
            };

            let late = match runtime::select2(self.close_after_work(), wait_for_overlap(loops)).await {
                Either::First(late) | Either::Second(late) => late,
            };
            if let Some(subject) = leases_are(late.into_iter().map(|work| work.name).collect()) {
                let cause = result.as_ref().err().map(tracing::field::display);
                tracing::error!(
                    cause,
                    "{subject} still in use at the end of the program, so this process exits with code 1 before the next holder \
                     begins; let the work end when its lease is recalled, or give it a longer grace period"
                );
                runtime::sleep(LOG_TIME).await;
                runtime::exit_process().await;
            }
            result
        })
    }

    /// Resolves with the error that has ended a loop. Cancel-safe. Only for `wait` of each language.
    #[doc(hidden)]
    pub async fn loop_failure(&self) -> Error {
        let loops = &self.context.loops;
        loop {
            if let Some(error) = lock(&loops.failure).take() {
                return error;
            }
            loops.has_failed.notified().await;
        }
    }

    /// Closes the agent or client. Returns the work that outlives it.
    async fn close_after_work(&self) -> Vec<Work> {
        self.close().await;

        // A loop drops its future only after the stop has ended the lease.
        let running = self.context.loops.running_work();
        let _ = runtime::timeout(RELEASE_WAIT, join_all(running.iter().map(|work| work.lease.work_ended())))
            .await;
        self.context.loops.running_work()
    }
}

/// Resolves with the work whose lease is about to expire.
async fn wait_for_overlap(loops: &Loops) -> Vec<Work> {
    // It is too late for a lease that has expired already. The other work and the vote keep their time then.
    let mut held = loops.running_work();
    held.retain(|work| !work.lease.time_to_expiry().is_zero());

    loop {
        let late = Vec::from_iter(held.iter().filter(|work| work.is_about_to_overlap()).cloned());
        if !late.is_empty() {
            return late;
        }
        runtime::sleep(LOOK_INTERVAL).await;
    }
}
