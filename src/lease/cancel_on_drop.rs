//! [`CancelOnDrop`]: an acquire that is given up at any await leaves no lease and no waiter behind.

use std::{
    mem::take,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use super::{
    acquire::LeaseContext, acquisition::Acquisition, command_queue::BATCH_TIME_MAX,
    pending_releases::PendingRelease, requester::Requester,
};
use crate::{
    rpc::{Call, RequestError},
    runtime::{self, BoxFuture, lock},
    types::{LeaseId, NodeId},
};

/// How many cancellations begin before other tasks get a turn.
const CANCELS_AT_ONCE: usize = 64;

/// How long a call that has failed waits until the cluster has removed it from the queue, unless its time limit decides.
pub(super) fn cancel_timeout(requester: &dyn Requester) -> Duration {
    Duration::from_millis(500).max(2 * requester.usual_answers().change)
}

/// The lease ids of an acquisition whose cancellation in the background has not succeeded. Time doesn't end them: without a
/// leader, a waiter outlives its ttl.
#[derive(Default)]
pub(super) struct OpenCancels(Mutex<Vec<LeaseId>>);

impl OpenCancels {
    fn ids(&self) -> MutexGuard<'_, Vec<LeaseId>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ids().is_empty()
    }

    /// The caller's error doesn't depend on this cancellation, which goes on in the background.
    pub(super) fn remove(&self, id: LeaseId) {
        self.ids().retain(|open| *open != id);
    }

    /// Sends each cancellation once more.
    pub(super) async fn repeat(
        &self,
        requester: &dyn Requester,
        timeout: Duration,
    ) -> Result<(), RequestError> {
        let ids = self.ids().clone();
        for id in ids {
            self.send(requester, id, timeout).await?;
        }
        Ok(())
    }

    async fn send(
        &self,
        requester: &dyn Requester,
        id: LeaseId,
        timeout: Duration,
    ) -> Result<(), RequestError> {
        let answer = Call::cancel(id).send(requester, timeout).await;
        tracing::debug!(%id, result = ?answer.result, "cancelled an acquire");
        // A lease id ends with its cluster.
        if !answer.is_for_old_cluster {
            answer.result?;
        }
        self.remove(id);
        Ok(())
    }
}

/// The cancellations that one task will spawn, from the runtime's own thread. That task owns them, so they are dropped with it.
///
/// A program can drop thousands of acquires at once. tokio takes few tasks from other threads while it has its own. So a leader in
/// memory would commit them one by one, and the program's next call would wait behind all of them.
#[derive(Default)]
pub(super) struct QueuedCancels(Mutex<Weak<Mutex<Vec<BoxFuture<'static, ()>>>>>);

impl LeaseContext {
    fn spawn_cancel(self: &Arc<Self>, cancel: BoxFuture<'static, ()>) {
        let mut queued = lock(&self.queued_cancels.0);
        if let Some(cancels) = queued.upgrade() {
            return lock(&cancels).push(cancel);
        }

        // The task is spawned under the lock, so that a stop finds it for each of its cancellations.
        let (context, cancels) = (self.clone(), Arc::new(Mutex::new(vec![cancel])));
        *queued = Arc::downgrade(&cancels);
        self.requester.spawn(Box::pin(async move {
            *lock(&context.queued_cancels.0) = Weak::new();
            let cancels = take(&mut *lock(&cancels));

            // Each step of a renewal waits for all tasks that are ready.
            for (number, cancel) in (1..).zip(cancels) {
                context.requester.spawn(cancel);
                if number % CANCELS_AT_ONCE == 0 {
                    runtime::yield_now().await;
                }
            }
        }));
    }
}

/// Cancels a lease id in the background when dropped, unless it was disarmed. Until then, a stop of the agent or client cancels it.
pub(super) struct CancelOnDrop {
    /// `None` if there is nothing to cancel any more.
    acquisition: Option<Arc<Acquisition>>,
    pub(super) id: LeaseId,
    /// The node id that requested the lease.
    pub(super) node: NodeId,
    /// Whether the cluster has answered that the id holds or waits.
    pub(super) is_in_table: bool,
}

impl CancelOnDrop {
    pub(super) fn new(acquisition: &Arc<Acquisition>, id: LeaseId, node: NodeId) -> Self {
        acquisition.context.renewer.add_request(id);
        Self { acquisition: Some(acquisition.clone()), id, node, is_in_table: false }
    }

    pub(super) fn disarm(&mut self) {
        if let Some(acquisition) = self.acquisition.take() {
            acquisition.context.renewer.remove_request(&self.id);
        }
    }

    /// Cancels nothing, because the id belongs to a lease now. The renewer has forgotten the request when it got that lease.
    pub(super) fn leave_to_lease(mut self) {
        self.acquisition = None;
    }

    /// Cancels the lease id now. A process can end right after a failed call, and would take the background task with it.
    /// If the cluster doesn't answer, returns the reason, and goes on in the background.
    pub(super) async fn run(mut self, timeout: Duration) -> Option<RequestError> {
        let context = self.acquisition.as_ref()?.context.clone();
        let failure = Call::cancel(self.id).send(&*context.requester, timeout).await.result.err();
        if failure.is_none() {
            self.disarm();
        }
        failure
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        let Some(acquisition) = self.acquisition.take() else { return };
        let (id, context) = (self.id, acquisition.context.clone());
        let is_in_table = self.is_in_table;
        let release = PendingRelease::begin(&acquisition.context, acquisition.plain_name(), id);
        acquisition.open_cancels.ids().push(id);
        context.spawn_cancel(Box::pin(async move {
            let requester = &*acquisition.context.requester;
            // A batch with the acquire is still sent for the others in it.
            let timeout = acquisition.ttl + BATCH_TIME_MAX;
            // After a failure the id stays open, and an acquisition that still runs tries again.
            let result = acquisition.open_cancels.send(requester, id, timeout).await;
            if is_in_table && result.is_err_and(|failure| failure.is_transient()) {
                acquisition.context.repeat_in_background(Call::cancel(id));
            }
            drop(release);
        }));
        // Last, so that a stop finds either the id or the task.
        context.renewer.remove_request(&id);
    }
}
