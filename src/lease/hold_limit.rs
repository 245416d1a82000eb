//! [`LeaseRequest::hold_at_most`]: ends a lease whose holder lives, but makes no progress.
//!
//! A task of the library counts the time, so it needs neither the program's runtime nor Python's event loop. It only recalls the lease,
//! and then ends it in this process, as a revocation would. It releases nothing, because the work may still run (rule L1).

use std::{
    future::pending,
    sync::{Arc, Mutex},
    time::Duration,
};

use super::{Kind, Lease, LeaseContext, LeaseRequest, LeaseState, terms::GRACE_PERIOD};
use crate::{
    expiry::holder::{LeaseLost, LossReason},
    runtime::{self, clock::Clock, lock},
    types::{Diagnostic, LeaseId, Moment, Name, Token, text},
};

/// The longest sleep. While the machine is suspended, the clock goes on but timers don't.
const SLEEP_MAX: Duration = Duration::from_secs(1);

impl LeaseRequest {
    /// Limits the time without progress, so that stuck work can't keep the name for ever. There is no default, and the limit may be
    /// longer than the ttl.
    ///
    /// The time begins at the grant, and again at each call of [`Lease::renew`], answered or not. The renewals in the background don't
    /// count. So without such calls, it is the longest time of the work.
    ///
    /// | after | the lease |
    /// | --- | --- |
    /// | the limit | is [recalled](Lease::recalled) for good, and stays valid |
    /// | the [grace period](Self::grace_period), 10 s by default | is lost with [`LossReason::NoProgress`], and isn't renewed; a run of a job has failed |
    /// | up to a ttl more | expires, unless the program has released or dropped it |
    ///
    /// At the loss, a [`singleton`](Self::singleton) drops its future, and pauses so that another replica takes over. If a thread still
    /// has the lease half a ttl later, [`wait`](crate::ClusterHandle::wait) ends the program, so that a supervisor restarts it.
    ///
    /// Stuck work may wake up beside the next holder. Stop its writes with a [`Fence`](crate::Fence), or add the
    /// [`watchdog`](Self::watchdog), which kills the process first.
    ///
    /// ```no_run
    /// # use std::{sync::Arc, time::Duration};
    /// # async fn send_outbox(token: leasehold::Token) {}
    /// async fn relay(lease: Arc<leasehold::Lease>) {
    ///     while !lease.is_recalled() {
    ///         send_outbox(lease.token()).await;
    ///         let _ = lease.renew().await; // progress: the minute begins again
    ///     }
    /// }
    ///
    /// # fn example(client: leasehold::Client) -> leasehold::Result<()> {
    /// client.lease("relay").hold_at_most(Duration::from_secs(60)).singleton(relay)?;
    /// # Ok(()) }
    /// ```
    pub fn hold_at_most(mut self, span: Duration) -> Self {
        self.hold_limit.span = Some(span);
        self
    }

    /// Sets only the grace period of [`hold_at_most`](Self::hold_at_most), and not that of a stop. `None` is the default. Only for the
    /// parts of this project.
    #[doc(hidden)]
    pub fn grace_period_at_limit(mut self, span: Option<Duration>) -> Self {
        self.hold_limit.grace_period = span;
        self
    }
}

/// The options of a request.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct HoldLimit {
    pub(super) span: Option<Duration>,
    pub(super) grace_period: Option<Duration>,
}

impl HoldLimit {
    /// Why the limit is refused.
    pub(super) fn fault(span: Option<Duration>) -> Option<Diagnostic> {
        if !span?.is_zero() {
            return None;
        }
        Some(
            text!["a `hold_at_most` of 0 would recall each lease at its grant"]
                .help("give a longer time, or none"),
        )
    }
}

/// What a lease shares with the task that counts its time.
pub(super) struct Progress {
    limit: Duration,
    grace_period: Duration,
    /// The grant, or the last explicit renewal before the limit.
    last: Mutex<Moment>,
}

impl Progress {
    /// The clock is read under the lock, so that no progress is noted after somebody has seen the recall.
    fn time_without(&self, clock: &dyn Clock) -> Duration {
        let last = lock(&self.last);
        clock.now().since(*last)
    }

    fn note(&self, clock: &dyn Clock) {
        let mut last = lock(&self.last);
        let now = clock.now();
        if now.since(*last) < self.limit {
            *last = now;
        }
    }

    /// Waits until there has been no progress for this long.
    async fn wait_without(&self, span: Duration, clock: &dyn Clock) {
        while let Some(left) = span.checked_sub(self.time_without(clock)).filter(|left| !left.is_zero()) {
            runtime::sleep(left.min(SLEEP_MAX)).await;
        }
    }
}

impl Lease {
    /// Begins to count at the grant, if the request has a limit.
    pub(super) fn begin_hold_limit(&mut self, HoldLimit { span, grace_period }: HoldLimit) {
        let Some(limit) = span else { return };
        let (grace_period, last) =
            (grace_period.unwrap_or(GRACE_PERIOD), Mutex::new(self.state.clock().now()));
        self.follow_progress(Arc::new(Progress { limit, grace_period, last }));
    }

    /// Starts the task that ends this lease without progress.
    pub(super) fn follow_progress(&mut self, progress: Arc<Progress>) {
        self.state.set_progress(progress.clone());
        self.kind = Kind::WithRecallers;

        let timer = Timer {
            context: self.context.clone(),
            state: self.state.clone(),
            progress,
            id: self.id(),
            name: self.name().clone(),
            token: self.token(),
        };
        self.context.requester.spawn_abortable(Box::pin(timer.run()));
    }

    /// `None` without a limit.
    pub(super) fn progress(&self) -> Option<Arc<Progress>> {
        if self.kind == Kind::WithRecallers { self.state.progress() } else { None }
    }

    pub(super) fn note_progress(&self) {
        if let Some(progress) = self.progress() {
            progress.note(self.state.clock());
        }
    }

    /// Whether its limit has recalled it.
    pub(super) fn is_overdue(&self) -> bool {
        self.progress().is_some_and(|progress| progress.time_without(self.state.clock()) >= progress.limit)
    }

    /// Resolves when it is lost by its limit, and never after another end. Cancel-safe.
    pub(super) async fn lost_without_progress(&self) {
        if self.progress().is_none() || !matches!(self.state.lost().await, LossReason::NoProgress { .. }) {
            pending::<()>().await;
        }
    }
}

/// The task of one lease with a limit.
struct Timer {
    context: Arc<LeaseContext>,
    state: Arc<LeaseState>,
    progress: Arc<Progress>,
    id: LeaseId,
    name: Name,
    token: Token,
}

impl Timer {
    async fn run(self) {
        runtime::select2(self.state.lost(), self.recall_and_end()).await;

        // No other loss ends the program: in a partition, the voters would exit.
        let Some(reason @ LossReason::NoProgress { .. }) = self.state.peek_end() else { return };
        if runtime::timeout(self.state.ttl() / 2, self.state.work_ended()).await.is_err() {
            let Self { context, name, token, .. } = self;
            tracing::error!(%name, "the work is stuck, and still runs after the loss of its lease; restart this process");
            context.end_wait(LeaseLost { name, token, reason }.into());
        }
    }

    async fn recall_and_end(&self) {
        let (Progress { limit, grace_period, .. }, clock) = (&*self.progress, self.state.clock());
        self.progress.wait_without(*limit, clock).await;
        self.state.wake_observers();
        runtime::log_limited!(
            warn,
            "the lease on {:?} is recalled, because its work has shown no progress for {limit:?} (`hold_at_most`); it is lost unless the \
             work ends within {grace_period:?}",
            self.name
        );

        self.progress.wait_without(limit.saturating_add(*grace_period), clock).await;
        self.context.renewer.withdraw(&self.id, LossReason::NoProgress { limit: *limit });
    }
}
