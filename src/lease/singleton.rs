//! [`LeaseRequest::singleton`]: work in the background that runs in one process at a time, and the wait for the end of the program.

use std::{
    fmt::Debug,
    panic::AssertUnwindSafe,
    sync::{Arc, Mutex},
};

use futures_util::FutureExt as _;
use tokio::sync::Notify;

use super::{
    ClusterHandle, Error, Lease, LeaseContext, LeaseRequest, WorkResult,
    terms::{self, Ended, GRACE_PERIOD, TermEnd, Terms},
};
use crate::{
    error::{AcquireError, StartError},
    runtime::{self, BoxFuture, Spawner, lock},
    types::Name,
};

impl LeaseRequest {
    /// Runs `work` in the background whenever this process holds the lease. Start it in every replica, and one of them works at a time.
    ///
    /// Returns at once. The work gets a task on the present runtime. It ends when its lease is [recalled](Lease::recalled), and gives a
    /// clone of the `Arc` to each of its threads and tasks. The next holder begins when all clones are dropped.
    ///
    /// ```no_run
    /// # use std::sync::Arc;
    /// # async fn send_outbox(token: leasehold::Token) -> std::io::Result<()> { Ok(()) }
    /// async fn relay(lease: Arc<leasehold::Lease>) -> std::io::Result<()> {
    ///     while !lease.is_recalled() {
    ///         send_outbox(lease.token()).await?;
    ///     }
    ///     Ok(())
    /// }
    ///
    /// # async fn example(client: leasehold::Client) -> leasehold::Result<()> {
    /// client.lease("relay").singleton(relay)?;
    /// client.wait().await // until SIGTERM or Ctrl-C
    /// # }
    /// ```
    ///
    /// | event | then |
    /// | --- | --- |
    /// | the lease is lost, or [yields](Self::yield_to) | the loop waits for the work, releases, and queues again |
    /// | the work returns | it releases, and queues again after 1 s |
    /// | the work returns an [error](WorkResult), or panics | it logs that, releases, and queues again after a pause that doubles from 1 to 30 s |
    /// | the agent or client stops | the stop recalls the lease, and waits for the work |
    /// | the cluster refuses the request for good | the loop logs that and ends, and so does [`wait`](crate::ClusterHandle::wait) |
    ///
    /// With `cron`, the work runs once in each slot of the schedule instead, and should return when it is done.
    ///
    /// Except after a yield, each wait for the work takes at most the [grace period](Self::grace_period), here 10 s by default. Then the
    /// future is dropped, and the lease is [left to expire](Lease::leave_to_expire). After a loss, work with a
    /// [watchdog](Self::watchdog) is never dropped: it must end before the kill.
    ///
    /// # Errors
    /// [`AcquireError`] if an option is invalid, or outside of a runtime of tokio.
    pub fn singleton<F, Fut>(self, mut work: F) -> Result<(), AcquireError>
    where
        F: FnMut(Arc<Lease>) -> Fut + Send + 'static,
        Fut: Future<Output: WorkResult + Debug + Send> + Send,
    {
        let name = self.check()?;
        let Some(spawner) = Spawner::try_current() else {
            return Err(AcquireError::Refused { name, detail: NO_RUNTIME.to_owned() });
        };
        let grace_period = self.policy.grace_period().unwrap_or(GRACE_PERIOD);
        let request = self.grace_period(grace_period);

        spawner.spawn(async move {
            let mut terms = Terms::default();
            loop {
                let lease = match terms.next(&request).await {
                    Ok(lease) => lease,
                    Err(error) => return request.context.give_up(&name, error.into()),
                };
                let (name, work) = (&name, &mut work);
                let attempt = move |lease| run_and_log(name, move || work(lease));
                terms.end(match terms::serve(lease, |lease| lease, grace_period, attempt).await {
                    Ended { output: Some(Err(Failed)), .. } => TermEnd::Failed,
                    Ended { end, .. } => end,
                });
            }
        });
        Ok(())
    }

    /// Checks the options without a request, and returns the first name. Only for the loops of this project.
    #[doc(hidden)]
    pub fn check(&self) -> Result<Name, AcquireError> {
        #[cfg(feature = "cron")]
        self.job.check()?;
        Ok(self.clone().validate(true)?.options.name.clone())
    }
}

pub(super) const NO_RUNTIME: &str =
    "work in the background needs a runtime of tokio; call this in an async function";

/// The work has returned an error, or has panicked. The log says which.
pub(super) struct Failed;

/// Runs the program's work on the lease with this name.
pub(super) async fn run_and_log<Fut>(name: &Name, work: impl FnOnce() -> Fut) -> Result<(), Failed>
where
    Fut: Future<Output: WorkResult + Debug>,
{
    match AssertUnwindSafe(async { work().await }).catch_unwind().await {
        Ok(result) if !result.is_error() => return Ok(()),
        Ok(result) => tracing::error!(%name, ?result, "the work under a lease has failed"),
        // The hook for panics has printed the message.
        Err(_) => tracing::error!(%name, "the work under a lease has panicked"),
    }
    Err(Failed)
}

/// The first error that has ended work in the background, until `wait` takes it.
#[derive(Default)]
pub(super) struct Refusal {
    error: Mutex<Option<Error>>,
    has_come: Notify,
}

impl LeaseContext {
    /// Reports that the work in the background under this name can't go on.
    pub(super) fn give_up(&self, name: &Name, error: Error) {
        // The program has asked for a stop.
        if self.renewer.is_recalling() {
            return;
        }

        tracing::error!(%name, %error, "this process can't get the lease, and does no more work under it");
        lock(&self.refusal.error).get_or_insert(error);
        self.refusal.has_come.notify_one();
    }
}

impl ClusterHandle {
    /// Waits for SIGTERM or Ctrl-C, and then [closes](Self::close) the agent or client. It is the end of a program whose work runs in
    /// [singletons](crate::leases::LeaseRequest::singleton) or shards. It also returns when another task closes it.
    ///
    /// From this call on, those signals don't end the process. A program that handles them itself calls `close` instead.
    ///
    /// # Errors
    /// The refusal that has ended a singleton or a shard worker, or [`StartError::StoppedItself`] with the reason why the agent has
    /// [stopped](crate::Agent::stopped). It is closed then, too.
    pub async fn wait(&self) -> Result<(), Error> {
        let result = match runtime::select2(self.wait_for_end(), self.requester().agent_stopped()).await {
            runtime::Either::First(result) => result,
            runtime::Either::Second(reason) => Err(StartError::StoppedItself { reason }.into()),
        };
        self.close().await;
        result
    }

    /// Resolves at SIGTERM or Ctrl-C, when a stop begins, or with the error that has ended work in the background.
    fn wait_for_end(&self) -> BoxFuture<'_, Result<(), Error>> {
        let LeaseContext { refusal, renewer, .. } = &*self.context;
        Box::pin(async move {
            let asked = runtime::select2(runtime::termination_signal(), renewer.wait_for_recall());
            runtime::select2(refusal.has_come.notified(), asked).await;
            lock(&refusal.error).take().map_or(Ok(()), Err)
        })
    }
}
