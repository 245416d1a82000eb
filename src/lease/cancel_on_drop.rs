//! [`CancelOnDrop`]: an acquire that is given up at any await leaves no lease and no waiter behind.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use super::{acquisition::Acquisition, pending_releases::PendingRelease};
use crate::{
    rpc::{Call, RequestError, Response},
    types::{LeaseId, NodeId},
};

/// How long a call that has timed out waits until the cluster has removed it from the queue.
pub(super) const CANCEL_TIMEOUT: Duration = Duration::from_millis(500);

/// Cancels a lease id in the background when dropped, unless it was disarmed.
pub(super) struct CancelOnDrop {
    /// `None` if there is nothing to cancel any more.
    acquisition: Option<Arc<Acquisition>>,
    id: LeaseId,
    /// The node id that requested the lease.
    pub(super) node: NodeId,
}

impl CancelOnDrop {
    pub(super) fn new(acquisition: &Arc<Acquisition>, id: LeaseId, node: NodeId) -> Self {
        Self { acquisition: Some(acquisition.clone()), id, node }
    }

    pub(super) fn disarm(&mut self) {
        self.acquisition = None;
    }

    /// Cancels the lease id now. A process can end right after a failed call, and would take the background task with it.
    /// If the cluster doesn't answer, returns the reason, and goes on in the background.
    pub(super) async fn run(mut self) -> Option<RequestError> {
        let context = self.acquisition.as_ref()?.context.clone();
        let failure = Call::cancel(self.id).send(&*context.requester, CANCEL_TIMEOUT).await.result.err();
        if failure.is_none() {
            self.disarm();
        }
        failure
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        let Some(acquisition) = self.acquisition.take() else { return };
        let (id, requester) = (self.id, acquisition.context.requester.clone());
        let release = PendingRelease::begin(&acquisition.context, acquisition.plain_name(), id);
        acquisition.open_cancels.fetch_add(1, Ordering::AcqRel);
        requester.spawn(Box::pin(async move {
            let requester = &*acquisition.context.requester;
            // A batch with the acquire is still sent for the others in it.
            let timeout = acquisition.ttl + requester.batch_timeout().unwrap_or_default();
            let answer = Call::cancel(id).send(requester, timeout).await;
            let response = answer.result.map_or_else(Response::Failed, Response::Outcome);
            tracing::debug!(%id, ?response, "cancelled an acquire");
            if !matches!(response, Response::Failed(RequestError::Stopped(_))) {
                acquisition.open_cancels.fetch_sub(1, Ordering::AcqRel);
            }
            drop(release);
        }));
    }
}
