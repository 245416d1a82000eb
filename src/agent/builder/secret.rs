//! The setting for the secret of a cluster.

use super::AgentBuilder;
use crate::transport::Secret;

impl AgentBuilder {
    /// Encrypts all connections, and admits only peers that have the same secret, or a [`Ticket`](crate::security::Ticket) of it.
    ///
    /// Two other settings let a running cluster [move to a secret](crate::operations::tls#moving-to-a-secret). With
    /// [`tls`](Self::tls), the agent also works with peers that have only certificates. Otherwise, with
    /// [`danger_plaintext`](Self::danger_plaintext), it also works with peers that use plaintext, so it is not protected.
    pub fn secret(mut self, secret: Secret) -> Self {
        self.backends.security.secret = Some(secret);
        self
    }
}
