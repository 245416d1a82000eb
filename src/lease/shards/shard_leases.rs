//! [`ShardLeases`]: acquires the shards that are assigned to a worker, and recalls the others.
//!
//! The program gets a shard only when the view contains its lease, and the assignment lets it stay. From then on, only a change of
//! the workers or of their reports can move it. So a grant that has raced with such a change is released without starting any work.

use std::{collections::BTreeMap, convert::Infallible, future::pending, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio_util::sync::CancellationToken;

use super::{
    Shard, ShardError,
    context::{WorkerContext, WorkerState},
    failure_log::log_change,
    failures::{Failures, Outcome, Surroundings as _, substitute_pause},
    group::GroupName,
    shard::DROPPED,
    shard_set::ShardSet,
    status::FailureReport,
    view::OwnView,
};
use crate::{
    expiry::holder::LossReason,
    lease::{Lease, LeaseState},
    runtime::{self, BoxFuture, Either, LogLimit, injected_bug::injected},
    types::{Moment, Token, limits::ACQUIRES_IN_FLIGHT_MAX},
};

/// The most shards that a worker acquires at the same time. The rest is for the other leases of its agent or client.
const ACQUIRES_MAX: usize = ACQUIRES_IN_FLIGHT_MAX / 2;
/// How long grants and releases are collected before the assignment is computed again.
const BATCH_TIME: Duration = Duration::from_millis(5);

/// See the module's documentation.
pub(super) struct ShardLeases<'a> {
    context: &'a WorkerContext,
    slots: BTreeMap<u32, Slot>,
    /// One for each slot: the first acquires the shard, the second waits for the end of the lease, and the third for a pause.
    futures: FuturesUnordered<BoxFuture<'a, (u32, Progress)>>,
    failures: Failures,
    /// The shards whose leases have ended since the last look at the view, and for how long the program had them.
    ended: Vec<(u32, Outcome, Duration)>,
    /// The shards whose work has outlasted its lease. The worker neither takes them nor wants them until that work has ended.
    busy: ShardSet,
    /// Resolves with each of those at the end of its work.
    late_work: FuturesUnordered<BoxFuture<'a, u32>>,
    /// The report of `failures` that the log has last described.
    logged: FailureReport,
    /// For the warnings of shards that fail here, and of those that fail everywhere.
    log_limits: [LogLimit; 2],
}

/// A shard that the worker acquires, holds or releases.
struct Slot {
    /// Cancels the acquire, or begins the grace period.
    recall: CancellationToken,
    /// `None` before the grant.
    token: Option<Token>,
    /// The shard, from the grant until the view contains it.
    unconfirmed: Option<Shard>,
    /// When it went to the program.
    started: Option<Moment>,
    /// `None` before the grant.
    lease: Option<Arc<LeaseState>>,
}

/// The result of a slot's future.
enum Progress {
    Granted(Lease),
    /// The lease has ended at this time. It is released, unless the program still has the shard.
    Released(Outcome, Moment),
    Ended,
    Failed(ShardError),
}

/// Why the assignment is computed again.
enum Wake {
    StateChanged,
    Advanced(Result<(), ShardError>),
    RetryDue,
}

impl<'a> ShardLeases<'a> {
    pub(super) fn new(context: &'a WorkerContext) -> Self {
        let (slots, futures, failures, ended, busy, late_work, logged) = Default::default();
        let log_limits = [LogLimit::new(), LogLimit::new()];
        Self { context, slots, futures, failures, ended, busy, late_work, logged, log_limits }
    }

    /// Runs until the worker fails. Cancel-safe.
    pub(super) async fn follow_assignment(&mut self) -> Result<Infallible, ShardError> {
        let mut state = self.context.state.subscribe();
        loop {
            let retry_in = self.reconcile(&state.borrow_and_update());
            let retry = async {
                if let Some(span) = retry_in { runtime::sleep(span).await } else { pending().await }
            };
            let wake = runtime::race(state.changed(), |_| Wake::StateChanged)
                .or(self.advance(), Wake::Advanced)
                .or(retry, |()| Wake::RetryDue)
                .await;
            if let Wake::Advanced(result) = wake {
                result?;
            }

            if let Ok(failure) = runtime::timeout(BATCH_TIME, self.keep_advancing()).await {
                return failure;
            }
        }
    }

    /// Recalls all shards, and waits until their leases have ended.
    pub(super) async fn give_back_all(&mut self) {
        self.slots.iter_mut().for_each(|(index, slot)| slot.recall(self.context, *index));
        while !self.futures.is_empty() {
            // Every acquire is cancelled, so none fails.
            let _ = self.advance().await;
        }
    }

    /// Returns when to call it again, unless something changes before.
    fn reconcile(&mut self, state: &WorkerState) -> Option<Duration> {
        let (context, view, now) = (self.context, &state.view, now(self.context));
        if !state.is_admitted {
            self.slots.values().filter(|slot| slot.token.is_none()).for_each(|slot| slot.recall.cancel());
            return None;
        }
        let others = OwnView::new(view, &context.group, context.id);
        for (index, outcome, lasted) in std::mem::take(&mut self.ended) {
            let pause = self.failures.handle_end(index, outcome, lasted, &others, now);
            self.pause(index, pause);
        }
        let assigned = view.shards_for(&context.group, context.id);
        for (index, slot) in &mut self.slots {
            if state.is_blocked && !slot.has_work() {
                slot.recall(context, *index);
            } else if slot.token.is_some_and(|token| !view.has_lease(*index, token)) {
                // The view is older than the grant, or the lease has ended.
            } else if !assigned.contains(index) {
                slot.recall(context, *index);
            } else if let Some(shard) = slot.unconfirmed.take() {
                slot.started = Some(now);
                self.failures.handle_start(*index, now);
                context.inbox.put(shard);
            }
        }
        let retry_in = self.failures.poll(assigned.is_empty(), &others, now);
        self.publish_report(state.is_blocked, &others, now);
        if state.is_blocked {
            return retry_in;
        }

        let acquiring = self.slots.values().filter(|slot| slot.token.is_none()).count();
        let wanted = assigned.into_iter().filter(|index| {
            let is_idle = !self.slots.contains_key(index) && !self.busy.contains(index);
            is_idle && view.is_free(*index) && self.failures.accepts(*index)
        });
        let wanted: Vec<u32> = wanted.take(ACQUIRES_MAX.saturating_sub(acquiring)).collect();
        for index in wanted {
            let (recall, pause) =
                (CancellationToken::new(), substitute_pause(others.failures_of_others(index)));
            self.push(index, acquire(context, index, pause, recall.clone()));
            self.slots
                .insert(index, Slot { recall, token: None, unconfirmed: None, started: None, lease: None });
        }
        retry_in
    }

    /// Tells the other workers which shards this one doesn't want.
    fn publish_report(&mut self, is_blocked: bool, others: &OwnView<'_>, now: Moment) {
        let mut new = self.failures.report().clone();
        if new != self.logged {
            log_change(&self.context.group, &self.logged, &new, others, &mut self.log_limits, now);
            self.logged.clone_from(&new);
        }

        // These have not failed, but can't begin here.
        let mut unwanted = self.busy.clone();
        if is_blocked {
            let is_idle = |index: &u32| !self.slots.get(index).is_some_and(Slot::has_work);
            unwanted.extend((0..self.context.group.count()).filter(is_idle));
        }
        new.trial.take_if(|shard| unwanted.contains(shard));
        new.failed.extend(unwanted);

        self.context.report.send_if_modified(|report| std::mem::replace(report, new) != *report);
    }

    /// Keeps the slot of a shard that has ended for this long, unless it is recalled.
    fn pause(&mut self, index: u32, pause: Duration) {
        let Some(recall) = self.slots.get(&index).map(|slot| slot.recall.clone()) else { return };
        self.push(index, async move {
            let _ = runtime::timeout(pause, recall.cancelled()).await;
            Progress::Ended
        });
    }

    fn push(&mut self, index: u32, future: impl Future<Output = Progress> + Send + 'a) {
        self.futures.push(Box::pin(async move { (index, future.await) }));
    }

    /// Waits for the next future, and updates its slot. Cancel-safe.
    async fn advance(&mut self) -> Result<(), ShardError> {
        let (index, progress) =
            match runtime::select2(next(&mut self.futures), next(&mut self.late_work)).await {
                Either::First(advanced) => advanced,
                Either::Second(index) => {
                    self.busy.remove(&index);
                    return Ok(());
                }
            };
        let Some(slot) = self.slots.remove(&index) else { return Ok(()) };
        match progress {
            Progress::Granted(lease) => {
                let (token, lease) = (Some(lease.token()), Arc::new(lease));
                let unconfirmed = Some(Shard::new(index, lease.clone(), slot.recall.clone()));
                let state = Some(lease.state().clone());
                self.push(index, hold(self.context, lease, slot.recall.clone()));
                self.slots.insert(index, Slot { token, unconfirmed, lease: state, ..slot });
            }
            Progress::Released(outcome, at) => {
                let lasted = slot.started.map_or(Duration::ZERO, |started| at.since(started));
                self.context.inbox.withdraw(index);
                self.ended.push((index, outcome, lasted));
                self.slots.insert(index, Slot { unconfirmed: None, ..slot });
            }
            Progress::Ended => {
                self.context.inbox.withdraw(index);
                if let Some(lease) = slot.lease.filter(|lease| lease.has_work()) {
                    self.busy.insert(index);
                    self.late_work.push(Box::pin(async move {
                        lease.work_ended().await;
                        index
                    }));
                }
            }
            Progress::Failed(error) => return Err(error),
        }
        Ok(())
    }

    async fn keep_advancing(&mut self) -> Result<Infallible, ShardError> {
        loop {
            self.advance().await?;
        }
    }
}

/// The worker's task is dropped when its agent or client stops.
impl Drop for ShardLeases<'_> {
    fn drop(&mut self) {
        self.slots.iter_mut().for_each(|(index, slot)| slot.recall(self.context, *index));
    }
}

impl Slot {
    fn has_work(&self) -> bool {
        self.lease.as_ref().is_some_and(|lease| lease.has_work())
    }

    /// A shard that the program has not taken is released at once.
    fn recall(&mut self, context: &WorkerContext, index: u32) {
        self.recall.cancel();
        self.unconfirmed = None;
        context.inbox.withdraw(index);
    }
}

/// Whether an operator or `hold_at_most` has ended the lease.
fn is_stuck(lease: &Lease) -> bool {
    match lease.state().peek_end() {
        Some(LossReason::Revoked { reason, .. }) => reason != LossReason::LEFT_TO_EXPIRE,
        Some(LossReason::Transferred { .. } | LossReason::NoProgress { .. }) => true,
        _ => false,
    }
}

/// Never resolves without a future.
async fn next<T>(futures: &mut FuturesUnordered<BoxFuture<'_, T>>) -> T {
    match futures.next().await {
        Some(output) => output,
        None => pending().await,
    }
}

fn now(context: &WorkerContext) -> Moment {
    context.cluster.requester().clock().now()
}

async fn acquire(
    context: &WorkerContext,
    index: u32,
    pause: Duration,
    recall: CancellationToken,
) -> Progress {
    let acquire = async {
        if !pause.is_zero() {
            runtime::sleep(pause).await;
        }
        context.acquire_patiently(GroupName::Shard(index), &context.metadata).await
    };
    match runtime::select2(recall.cancelled(), acquire).await {
        // Without the presence, a worker with another count may have been admitted before the grant.
        Either::Second(Ok(lease)) if context.is_admitted() => Progress::Granted(lease),
        Either::First(()) | Either::Second(Ok(_)) => Progress::Ended,
        Either::Second(Err(error)) => Progress::Failed(error),
    }
}

/// Waits until the lease has ended. Ends it if the grace period is over first. Only the owner of the [`Shard`] releases it.
async fn hold(context: &WorkerContext, lease: Arc<Lease>, recall: CancellationToken) -> Progress {
    let WorkerContext { cluster, grace_period, .. } = context;
    let overdue = async {
        recall.cancelled().await;
        injected!(ShardGivenAwayEarly => drop(cluster.release_by_id(lease.id()).await));
        runtime::sleep(*grace_period).await;
    };
    let is_overdue = matches!(runtime::select2(lease.lost(), overdue).await, Either::Second(()));
    if is_overdue {
        let reason = format!("{} of {grace_period:?}", LossReason::SHARD_OVERDUE);
        // The renewer warns of the loss, with this reason.
        lease.state().end(LossReason::Revoked { by: cluster.name().clone(), reason });
    }
    let is_released = lease.check().is_err_and(|lost| lost.reason == LossReason::Released);
    let outcome = match (is_released && !recall.is_cancelled(), lease.exit_code()) {
        (false, _) if is_stuck(&lease) && !recall.is_cancelled() => {
            Outcome::Stuck(lease.state().held_until())
        }
        (false, _) => Outcome::Interrupted,
        (true, 0) => Outcome::Released(lease.token()),
        (true, DROPPED) => Outcome::Dropped(lease.token()),
        (true, _) => Outcome::Failed,
    };
    let ended = now(context);

    // The program may have begun the release.
    cluster.context.renewer.pending_releases.wait(Some(lease.name())).await;
    Progress::Released(outcome, ended)
}
