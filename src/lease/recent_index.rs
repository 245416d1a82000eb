//! [`RecentIndex`]: saves a client the request for the applied index before most of its acquires.
//!
//! Any index that was applied before a lease id is drawn is safe as its `seen` (`src/state_machine/tombstones.rs`). One that is
//! too old only makes the cluster refuse that lease id.

use std::{sync::Mutex, time::Duration};

use super::{acquire::LeaseContext, call_batcher::CallBatcher};
use crate::{
    rpc::RequestError,
    runtime::{Stopwatch, lock},
    types::NodeId,
};

/// The cluster remembers ended lease ids for about a second at its highest speed.
const AGE_MAX: Duration = Duration::from_millis(500);

/// See the module's documentation.
pub(super) struct RecentIndex {
    /// The node id that has asked for it, which tells the cluster, and the time since the answer.
    known: Mutex<Option<(NodeId, u64, Stopwatch)>>,
    requests: CallBatcher<(), u64>,
}

impl Default for RecentIndex {
    fn default() -> Self {
        Self { known: Mutex::default(), requests: CallBatcher::new(usize::MAX) }
    }
}

impl RecentIndex {
    /// The cluster has found it too old.
    pub(super) fn forget(&self) {
        *lock(&self.known) = None;
    }
}

impl LeaseContext {
    /// An index that was applied before this returns, in the cluster of `node` or a later one.
    pub(super) async fn seen_index(&self, node: NodeId, timeout: Duration) -> Result<u64, RequestError> {
        if !self.requester.is_remote() {
            return self.requester.applied_index(timeout).await;
        }
        let known = *lock(&self.index.known);
        if let Some((_, index, _)) = known.filter(|(of, _, age)| *of == node && age.elapsed() < AGE_MAX) {
            return Ok(index);
        }
        // Boxed, so that the futures of all other acquires stay small.
        let index = Box::pin(self.ask_for_index(timeout)).await?;
        *lock(&self.index.known) = Some((node, index, Stopwatch::start()));
        Ok(index)
    }

    /// Acquires that begin at the same time share one request.
    async fn ask_for_index(&self, timeout: Duration) -> Result<u64, RequestError> {
        let began = Stopwatch::start();
        if let Some(within) = self.batch_timeout(timeout).filter(|_| self.slots.taken() > 1) {
            let shared = self.index.requests.call((), within, |batch| {
                let requester = self.requester.clone();
                self.requester.spawn_abortable(batch.send(move |calls| async move {
                    Ok(vec![Ok(requester.applied_index(within).await?); calls.len()])
                }));
            });
            if let Ok(index) = shared.await {
                return Ok(index);
            }
        }
        self.requester.applied_index(timeout.saturating_sub(began.elapsed())).await
    }
}
