//! [`RecentIndex`]: saves a client the request for the applied index before most of its acquires.
//!
//! Any index that was applied before a lease id is drawn is safe as its `seen` (`src/state_machine/tombstones.rs`). One that is
//! too old only makes the cluster refuse that lease id.

use std::{sync::Mutex, time::Duration};

use super::requester::Requester;
use crate::{
    rpc::RequestError,
    runtime::{Stopwatch, lock},
    types::NodeId,
};

/// About the time for which the cluster remembers ended lease ids at its highest speed.
const AGE_MAX: Duration = Duration::from_millis(500);

/// See the module's documentation.
#[derive(Default)]
pub(super) struct RecentIndex {
    /// The node id that has asked for it, which tells the cluster, and the time since the answer.
    known: Mutex<Option<(NodeId, u64, Stopwatch)>>,
}

impl RecentIndex {
    /// The cluster has found the indexes below this one too old.
    pub(super) fn forget_below(&self, horizon: u64) {
        lock(&self.known).take_if(|(_, index, _)| *index < horizon);
    }

    /// An index that was applied before this returns, in the cluster of `node` or a later one.
    pub(super) async fn read(
        &self,
        requester: &dyn Requester,
        node: NodeId,
        timeout: Duration,
    ) -> Result<u64, RequestError> {
        let known = *lock(&self.known);
        if let Some((_, index, _)) = known.filter(|(of, _, age)| *of == node && age.elapsed() < AGE_MAX) {
            return Ok(index);
        }
        let index = requester.applied_index(timeout).await?;
        if requester.is_remote() {
            *lock(&self.known) = Some((node, index, Stopwatch::start()));
        }
        Ok(index)
    }
}
