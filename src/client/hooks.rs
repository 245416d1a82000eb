//! What `local/` needs from a client, beyond its public interface.

use std::{sync::Arc, time::Duration};

use super::Client;
use crate::runtime::Tasks;

impl Client {
    /// Makes the client refuse longer ttls by itself.
    pub(crate) fn limit_ttl(&self, ttl_max: Duration) {
        self.shared.requester.ttl_max.get_or_init(|| ttl_max);
    }

    pub(crate) fn renewer(&self) -> &Arc<crate::lease::Renewer> {
        &self.shared.renewer
    }

    /// The client's tasks. They stop when it has been closed and its leases have ended, and `close` waits for them.
    pub(crate) fn tasks(&self) -> &Tasks {
        &self.shared.tasks
    }
}
