//! A load balancer in front of the agents, and addresses that some machines can't reach, as behind a NAT.
//!
//! Both only decide where a new connection goes. It then has the link between its two machines.

use std::collections::BTreeSet;

/// The address of the load balancer.
pub(crate) const BALANCER: &str = "balancer:7101";

#[derive(Default)]
pub(super) struct Middleboxes {
    /// The addresses that the load balancer chooses from.
    backends: Vec<String>,
    /// The connections that it has accepted since they were set.
    accepted: usize,
    /// A machine, and the agent whose address it doesn't reach.
    pub(super) unroutable: BTreeSet<(usize, usize)>,
}

impl Middleboxes {
    pub(super) fn set_backends(&mut self, backends: Vec<String>) {
        (self.backends, self.accepted) = (backends, 0);
    }

    /// The address for the next connection to the load balancer.
    pub(super) fn choose_backend(&mut self) -> Option<String> {
        let at = self.accepted.checked_rem(self.backends.len())?;
        self.accepted += 1;
        self.backends.get(at).cloned()
    }
}
