//! What `test_cluster/` and `local/` need from an agent, beyond its public interface.

use std::sync::Arc;

use super::{Agent, AgentBuilder};
use crate::{expiry::holder::LossReason, transport::Transport};

/// Puts another transport around an agent's TCP transport.
pub(crate) type WrapTransport = Arc<dyn Fn(Arc<dyn Transport>) -> Arc<dyn Transport> + Send + Sync>;

impl AgentBuilder {
    /// Calls this function for each TCP transport that the agent listens with, and uses its result instead.
    pub(crate) fn wrap_transport(mut self, wrap: WrapTransport) -> Self {
        self.backends.wrap_transport = Some(wrap);
        self
    }
}

impl Agent {
    /// Stops the agent in the background, and releases none of its leases. They are lost at once for their holders.
    pub(crate) fn abandon(&self) {
        let current = &self.shared.current;
        current.settings().renewer.end_all(&LossReason::AgentStopped);
        current.shut_down_detached();
    }
}
