//! [`LeaseContext`]: what the requests and leases of one agent or client share.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use crate::{
    expiry::holder::HolderExpiry,
    lease::{
        acquisition::quorum_answers::QuorumAnswers,
        cancel_on_drop::QueuedCancels,
        command_queue::CommandQueue,
        grant_polls::GrantPolls,
        loops::Loops,
        renewer::Renewer,
        requester::Requester,
        state::{LeaseState, Watchdogs},
        watch::Watches,
    },
    runtime::KillTimer,
    types::{Moment, Name},
};

/// The parts of an agent or client that all its leases share. Each lease has one pointer to it.
pub(crate) struct LeaseContext {
    pub(crate) requester: Arc<dyn Requester>,
    pub(crate) renewer: Arc<Renewer>,
    pub(in crate::lease) queue: Arc<CommandQueue>,
    pub(in crate::lease) queued_cancels: QueuedCancels,
    pub(in crate::lease) grant_polls: GrantPolls,
    pub(in crate::lease) quorum_answers: QuorumAnswers,
    pub(in crate::lease) watches: Watches,
    pub(in crate::lease) loops: Loops,
    /// Only for an agent or client of a test cluster.
    pub(in crate::lease) watchdogs: OnceLock<Arc<Watchdogs>>,
}

impl LeaseContext {
    pub(crate) fn new(requester: Arc<dyn Requester>, renewer: Arc<Renewer>) -> Arc<Self> {
        let queue = CommandQueue::new(requester.clone());
        Arc::new(Self {
            requester,
            renewer,
            queue,
            queued_cancels: QueuedCancels::default(),
            grant_polls: GrantPolls::default(),
            quorum_answers: QuorumAnswers::default(),
            watches: Watches::default(),
            loops: Loops::default(),
            watchdogs: OnceLock::new(),
        })
    }

    /// The state of a lease that counts from `sent`. With a timer it has a watchdog, and is `None` if no time is left.
    pub(in crate::lease) fn new_state(
        &self,
        name: &Name,
        sent: Moment,
        ttl: Duration,
        kill_timer: Option<KillTimer>,
    ) -> Option<Arc<LeaseState>> {
        let clock = self.requester.clock().clone();
        let expiry = HolderExpiry::new(sent, ttl, self.requester.timing().clock_drift_max);
        let Some(timer) = kill_timer else { return Some(Arc::new(LeaseState::new(clock, expiry))) };

        let description = format!("the lease on {name:?}");
        let state = LeaseState::with_watchdog(clock, expiry, timer, description);
        state.check().ok()?;

        let state = Arc::new(state);
        if let Some(watchdogs) = self.watchdogs.get() {
            watchdogs.add(&state);
        }
        Some(state)
    }
}
