//! What `local/` needs from a client, beyond its public interface.

use super::Client;
use crate::runtime::Tasks;

impl Client {
    /// The client's tasks. They stop when it has been closed and its leases have ended, and `close` waits for them.
    pub(crate) fn tasks(&self) -> &Tasks {
        &self.shared.tasks
    }
}
