//! Who leads: the one answer for the whole node.
//!
//! It is openraft's. But openraft shows a new leader only when it has saved the vote for it, and never if the disk hangs. So a
//! leader that openraft was told of counts from that moment on (`probe.rs`).

use openraft::{async_runtime::watch::WatchReceiver as _, type_config::alias::WatchReceiverOf};

use super::types::{Metrics, Types};
use crate::{
    runtime::{self, Either, Tasks, watch},
    types::NodeId,
};

/// The leader, as far as this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LeaderInfo {
    /// The present term.
    pub(crate) term: u64,
    /// The leader of that term, if known.
    pub(crate) leader: Option<NodeId>,
    /// Whether this node is the leader of that term.
    pub(crate) is_leader: bool,
}

/// The last term and leader that openraft was told of because of a probe.
pub(super) type AnnouncedLeader = Option<(u64, NodeId)>;

impl LeaderInfo {
    fn new(metrics: &Metrics, announced: AnnouncedLeader) -> Self {
        let (term, leader) = (metrics.current_term, metrics.current_leader);
        let saved = Self { term, leader, is_leader: metrics.state.is_leader() };
        match announced {
            Some((term, leader)) if saved.lacks_leader_of(term) => {
                Self { term, leader: Some(leader), is_leader: false }
            }
            _ => saved,
        }
    }

    /// Whether a leader of this term is news.
    pub(super) fn lacks_leader_of(&self, term: u64) -> bool {
        term > self.term || term == self.term && self.leader.is_none()
    }
}

/// Watches the leader and the membership, for one task.
#[derive(Clone)]
pub(crate) struct LeadershipWatch {
    metrics: WatchReceiverOf<Types, Metrics>,
    announced: watch::Receiver<AnnouncedLeader>,
    changes: watch::Receiver<()>,
}

impl LeadershipWatch {
    /// openraft's metrics change with every message. So one task looks at them, and wakes the others only for a change.
    pub(super) fn new(
        metrics: WatchReceiverOf<Types, Metrics>,
        announced: watch::Receiver<AnnouncedLeader>,
        tasks: &Tasks,
    ) -> Self {
        let (notify, changes) = watch::channel(());
        let watch = Self { metrics, announced, changes };
        let Self { mut metrics, mut announced, .. } = watch.clone();
        tasks.spawn(async move {
            let mut last = None;
            loop {
                let present = {
                    let (metrics, announced) = (metrics.borrow_and_update(), *announced.borrow_and_update());
                    let memberships = [&metrics.membership_config, &metrics.committed_membership_config];
                    (LeaderInfo::new(&metrics, announced), memberships.map(|membership| *membership.log_id()))
                };
                if last.replace(present) != Some(present) {
                    notify.send_replace(());
                }
                match runtime::select2(metrics.changed(), announced.changed()).await {
                    Either::First(Ok(())) | Either::Second(Ok(())) => {}
                    Either::First(Err(_)) | Either::Second(Err(_)) => return,
                }
            }
        });
        watch
    }

    /// The present leader. A node that has stopped is no leader.
    pub(crate) fn now(&self) -> LeaderInfo {
        let announced = *self.announced.borrow();
        LeaderInfo::new(&self.metrics.borrow_watched(), announced)
    }

    /// Waits until the condition holds. Returns false if the node stops before. Cancel-safe.
    pub(crate) async fn wait_for(&mut self, condition: impl Fn(LeaderInfo) -> bool) -> bool {
        while !condition(self.now()) {
            if self.changed().await.is_none() {
                return false;
            }
        }
        true
    }

    /// Waits for a change. `None` if the node has stopped. Cancel-safe.
    pub(crate) async fn changed(&mut self) -> Option<LeaderInfo> {
        self.changes.changed().await.ok()?;
        Some(self.now())
    }
}
