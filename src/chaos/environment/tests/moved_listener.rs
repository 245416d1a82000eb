//! Moves a machine to another address, while its process goes on.

use super::{SimNetwork, lock};

/// The owner of an address that was given up. An address without an owner would refuse connections.
const NOBODY: usize = usize::MAX;

impl SimNetwork {
    /// Nothing answers at the old address any more, and the next call to or from the machine needs a new connection.
    pub(crate) fn give_up_address(&self, agent: usize, old: &str) {
        let mut endpoints = lock(&self.shared.endpoints);
        endpoints.agents.insert(old.to_owned(), NOBODY);
        endpoints.without_power.insert(old.to_owned());
        for caller in &endpoints.all {
            lock(&caller.connections).retain(|(address, _), _| caller.agent != agent && address != old);
        }
    }

    /// Lets the agent's listener answer at this address, as one on all interfaces does.
    pub(crate) fn move_listener(&self, agent: usize, address: &str) {
        let listening = &mut lock(&self.shared.endpoints).listening;
        let listener = listening.values().find(|it| it.agent == agent && !it.has_ended()).cloned();
        listening.retain(|_, it| it.agent != agent);
        listening.extend(listener.map(|listener| (address.to_owned(), listener)));
    }
}
