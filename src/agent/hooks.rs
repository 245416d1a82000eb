//! What `test_cluster/` and `local/` need from an agent, beyond its public interface.

use std::sync::Arc;

use super::{Agent, AgentBuilder};
use crate::{expiry::holder::LossReason, storage::Journal, transport::Transport};

/// Puts another transport around an agent's TCP transport.
pub(crate) type WrapTransport = Arc<dyn Fn(Arc<dyn Transport>) -> Arc<dyn Transport> + Send + Sync>;
/// Puts another journal around that of an agent's data directory.
pub(crate) type WrapJournal = Arc<dyn Fn(Arc<dyn Journal>) -> Arc<dyn Journal> + Send + Sync>;

impl AgentBuilder {
    /// Calls this function for each TCP transport that the agent listens with, and uses its result instead.
    pub(crate) fn wrap_transport(mut self, wrap: WrapTransport) -> Self {
        self.backends.wrap_transport = Some(wrap);
        self
    }

    /// Calls this function for each journal that the agent opens in its data directory, and uses its result instead.
    pub(crate) fn wrap_journal(mut self, wrap: WrapJournal) -> Self {
        self.backends.wrap_journal = Some(wrap);
        self
    }
}

impl Agent {
    /// Stops the agent in the background, and releases none of its leases. They are lost at once for their holders.
    pub(crate) fn abandon(&self) {
        let current = &self.shared.current;
        current.live().renewer.end_all(&LossReason::AgentStopped);
        current.shut_down_detached();
    }
}

#[cfg(all(feature = "tls", any(target_os = "linux", target_vendor = "apple")))]
impl Agent {
    /// On standby, the agent has given its vote to others as far as it would at a shutdown, and goes on as a member that wants none.
    pub(crate) async fn set_standby(&self, is_standby: bool) {
        let current = &self.shared.current;
        let was_standby = current.live().is_standby.swap(is_standby, std::sync::atomic::Ordering::AcqRel);
        if (is_standby || was_standby)
            && let Some(node) = current.start().node()
        {
            node.announce_standby(is_standby).await;
        }
    }

    /// Waits until a shutdown has ended, for however long the disk hangs.
    pub(crate) async fn wait_until_down(&self) {
        self.shared.current.wait_until_down().await;
    }

    /// Whether there is a lease, a waiter or a lock delay.
    pub(crate) fn has_deadlines(&self) -> bool {
        self.current_node()
            .is_some_and(|node| node.replica().read().table().expiry_targets().next().is_some())
    }

    pub(crate) fn earlier_leases(&self) -> Option<Arc<dyn crate::lease::EarlierLeases>> {
        self.shared.current.live().renewer.earlier_leases()
    }
}
