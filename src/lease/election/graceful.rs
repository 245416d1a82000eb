//! [`Election::lead_gracefully`]: a leadership that ends only after its work.
//!
//! No future can stop a thread, or see its end. So the work owns the leadership in an `Arc`, and it has ended when all clones are
//! dropped.

use std::{convert::Infallible, future::Future, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;

use super::{Election, Leadership};
use crate::{
    error::AcquireError,
    runtime::{self, Either},
    types::limits::TTL_MAX,
};

/// How often to look whether the work has dropped its clones.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);

/// What the work of [`Election::lead_gracefully`] returns: `()`, or a `Result` of that. As with [`Termination`](std::process::Termination),
/// results can be nested, so the error of a spawned task counts, too. Implement it to return a value of your own type.
#[diagnostic::on_unimplemented(
    message = "`lead_gracefully` can't tell whether `{Self}` is an error",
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
        let proposal = proposal.into();
        let request = || self.candidacy().metadata(proposal.clone()).grace_period(grace_period);
        loop {
            let leadership = Arc::new(self.campaign_patiently(request).await?);
            let _recall_on_drop = leadership.recall.clone().drop_guard();
            let Ended { output, has_led, has_yielded } =
                run(&leadership, grace_period, work(leadership.clone())).await;
            let is_stopping = self.cluster.context.renewer.is_recalling();
            let loss = leadership.lease.check().err();
            match Arc::try_unwrap(leadership) {
                Ok(leadership) => self.resign(leadership).await,
                Err(in_use) => in_use.lease.leave_to_expire(),
            }
            match (output, loss) {
                (Some(output), _) if output.is_error() => return Ok(output),
                (Some(_), _) if has_led && has_yielded && !is_stopping => {
                    tracing::debug!(name = %self.name, "the leader has yielded; campaigning again");
                }
                (Some(output), _) if has_led => return Ok(output),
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

/// How the work of one leadership has ended.
struct Ended<Output> {
    /// `None` if the work was dropped after its grace period.
    output: Option<Output>,
    /// Whether the work has returned as the leader.
    has_led: bool,
    /// Whether a waiter had recalled the leadership when the work returned.
    has_yielded: bool,
}

/// Runs the work, and waits for its end or for that of the grace period.
async fn run<Fut: Future>(
    leadership: &Arc<Leadership>,
    grace_period: Duration,
    work: Fut,
) -> Ended<Fut::Output> {
    let lease = &leadership.lease;
    let mut work = Box::pin(work);
    let mut grace = pin!(async {
        // A stop counts the grace period itself, and ends the lease after it.
        let lost_in_stop = async {
            lease.lost().await;
            lease.context.renewer.wait_for_recall().await;
        };
        runtime::select2(runtime::sleep(grace_period.min(TTL_MAX)), lost_in_stop).await;
    });

    let output = match runtime::select2(work.as_mut(), runtime::interruption(lease.lost())).await {
        Either::First(output) => output,

        // Only the program may disarm a watchdog, so only the kill cuts this work short.
        Either::Second(_) if lease.has_watchdog() => work.as_mut().await,

        Either::Second(_) => match runtime::select2(work.as_mut(), grace.as_mut()).await {
            Either::First(output) => output,
            Either::Second(()) => {
                // The work is dropped before its end, so it may have left threads behind.
                lease.leave_to_expire();
                return Ended { output: None, has_led: false, has_yielded: false };
            }
        },
    };
    let has_led = lease.check().is_ok();
    let has_yielded = lease.is_yielding();
    drop(work);

    leadership.recall.cancel();
    let clones_dropped = async {
        while Arc::strong_count(leadership) > 1 {
            runtime::sleep(LOOK_INTERVAL).await;
        }
    };
    let time_is_over = async {
        // A yield starts no grace period. A stop counts its own, and ends the lease after it.
        if has_yielded {
            lease.lost().await;
        }
        grace.await;
    };
    runtime::select2(clones_dropped, time_is_over).await;
    Ended { output: Some(output), has_led, has_yielded }
}
