//! [`Election::lead_gracefully`]: a leadership that ends only after its work.

use std::{convert::Infallible, future::Future, sync::Arc, time::Duration};

use bytes::Bytes;

use super::{Election, Leadership};
use crate::{
    error::AcquireError,
    lease::terms::{Ended, TermEnd, Terms},
};

/// What the work of a [singleton](crate::leases::LeaseRequest::singleton) or of [`Election::lead_gracefully`] returns:
/// `()`, or a `Result` of that. As with [`Termination`](std::process::Termination),
/// results can be nested, so the error of a spawned task counts, too. Implement it to return a value of your own type.
#[diagnostic::on_unimplemented(
    message = "leasehold can't tell whether `{Self}` is an error",
    note = "let the work return `()` or `Result<(), E>`, or implement `leasehold::elections::WorkResult` for a type of your own"
)]
pub trait WorkResult {
    /// Whether the work has failed. Then `lead_gracefully` returns this result, and doesn't campaign again.
    fn is_error(&self) -> bool;
}

impl WorkResult for () {
    fn is_error(&self) -> bool {
        false
    }
}

impl WorkResult for Infallible {
    fn is_error(&self) -> bool {
        match *self {}
    }
}

impl<T: WorkResult, E> WorkResult for Result<T, E> {
    fn is_error(&self) -> bool {
        self.as_ref().map_or(true, T::is_error)
    }
}

impl Election {
    /// The same as [`lead_while`](Self::lead_while), for work that can't end at once. The work gets the leadership, gives a clone to each
    /// of its threads and tasks, and ends when it is [recalled](Leadership::recalled). The next leader begins when all clones are dropped.
    ///
    /// | the leadership is recalled when | then |
    /// | --- | --- |
    /// | the agent or client stops | the stop waits for the work; this call returns its result |
    /// | `work` returns | this call waits for the other clones, resigns, and returns the result |
    /// | it is lost | this call waits for the work, and campaigns again |
    /// | it [yields](Self::yield_to) | this call waits for the work without a time limit, hands over, and campaigns again |
    /// | this future is dropped | `work` is dropped, and the last clone resigns; a later stop waits for that |
    ///
    /// Each of the other waits takes at most the [grace period](crate::leases::LeaseRequest::grace_period). After it, `work` is dropped,
    /// [`is_leader`](Leadership::is_leader) is false, and the lease is [left to expire](crate::Lease::leave_to_expire).
    ///
    /// With a [watchdog](Self::watchdog), this is the loop of an embedded database's writer: the work opens the database, writes until
    /// it is recalled, and closes it. After a loss, the work must return and drop its clones before the kill. The grace period doesn't drop
    /// such work, because that would disarm the watchdog while the work's threads may still write.
    ///
    /// If the work returns an [error](WorkResult), this call returns it instead of campaigning again, also after a loss or a yield. So
    /// work that should go on in its next term returns `Ok` when it finds its leadership lost.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(agent: leasehold::Agent) -> Result<(), Box<dyn std::error::Error>> {
    /// # fn run_due_jobs(token: leasehold::Token) {}
    /// use leasehold::errors::AcquireError;
    ///
    /// let election = agent.election("scheduler")?;
    /// let scheduler = election.lead_gracefully("my address", Duration::from_secs(10), |leadership| {
    ///     tokio::task::spawn_blocking(move || {
    ///         while !leadership.is_recalled() {
    ///             run_due_jobs(leadership.token());
    ///         }
    ///     })
    /// });
    /// // Returns when another task calls `agent.shutdown()`.
    /// match scheduler.await {
    ///     Ok(thread) => thread?,
    ///     Err(AcquireError::Stopped { .. }) => {} // the ordinary end of a candidate that doesn't lead
    ///     Err(error) => return Err(error.into()),
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// The guide has [the order of a stop](crate::guide::leases#graceful-shutdown).
    ///
    /// # Errors
    /// [`AcquireError`] if a campaign fails for good. [`AcquireError::Stopped`] if the agent or client stops while this candidate doesn't
    /// lead, or if the work outlasts the grace period of a stop.
    pub async fn lead_gracefully<F, Fut>(
        &self,
        proposal: impl Into<Bytes>,
        grace_period: Duration,
        mut work: F,
    ) -> Result<Fut::Output, AcquireError>
    where
        F: FnMut(Arc<Leadership>) -> Fut,
        Fut: Future<Output: WorkResult>,
    {
        let request = self.candidacy().metadata(proposal).grace_period(grace_period);
        let mut terms = Terms::default();
        loop {
            let leadership = Leadership::from(terms.next(&request).await?);
            let Ended { output, was_valid, end, loss } =
                terms.serve(leadership, Leadership::lease, grace_period, &mut work).await;

            let is_stopping = self.cluster.context.renewer.is_recalling();
            match (output, loss) {
                (Some(output), _) if output.is_error() => return Ok(output),
                (Some(_), _) if was_valid && end == TermEnd::Recalled && !is_stopping => {
                    tracing::debug!(name = %self.name, "the leader has yielded; campaigning again");
                }
                (Some(output), _) if was_valid => return Ok(output),
                (_, Some(lost)) if is_stopping => {
                    return Err(AcquireError::Stopped { detail: lost.to_string().into() });
                }
                (_, lost) => {
                    tracing::info!(
                        lost = lost.map(tracing::field::display),
                        "leadership was lost; campaigning again"
                    );
                }
            }
        }
    }
}
