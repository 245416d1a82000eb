//! [`LeaseRequest::singleton`]: work in the background that runs in one process at a time.

use std::{fmt::Debug, panic::AssertUnwindSafe, sync::Arc};

use futures_util::FutureExt as _;

use super::{
    Lease, LeaseRequest, WorkResult,
    terms::{GRACE_PERIOD, Terms},
};
use crate::{
    error::AcquireError,
    runtime::{LoopState, Spawner},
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
    /// | the work is [stuck](Self::hold_at_most) | it drops the future, and pauses as after an error |
    /// | the agent or client stops | the stop recalls the lease, and waits for the work |
    /// | the cluster refuses the request for good | the loop logs that and ends, and so does [`wait`](crate::ClusterHandle::wait) |
    ///
    /// The loop asks for no new term while a clone of the last lease lives. Unless it yields, at least a second lies between the starts
    /// of two terms.
    ///
    /// With `cron`, the work runs once in each slot of the schedule instead, and should return when it is done. A run that has seen its
    /// recall before it returns was interrupted, and counts as failed.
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
            let (context, mut terms) = (&request.context, Terms::default());
            request.report(LoopState::Begins);
            loop {
                match terms.next(&request).await {
                    Ok(lease) => {
                        let (name, work) = (&name, &mut work);
                        let attempt = move |lease| run_and_log(name, move || work(lease));
                        terms.serve(lease, |lease| lease, grace_period, attempt).await;
                    }
                    Err(_) if context.is_stop_called_off().await => {}
                    Err(error) => {
                        request.report(LoopState::EndsWait);
                        return context.give_up(&name, error.into());
                    }
                }
            }
        });
        Ok(())
    }

    /// Checks the options without a request, and returns the first name. Only for the loops of this project.
    #[doc(hidden)]
    pub fn check(&self) -> Result<Name, AcquireError> {
        #[cfg(feature = "cron")]
        self.job.check()?;
        Ok(self.validate(true)?.options.name)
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
