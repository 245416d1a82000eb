//! Gives a machine a new address, as DHCP does after a sleep.

use std::time::Duration;

use crate::{chaos::Sim, runtime};

/// How often the listener is moved again. Each new node of an agent binds the address that the process began with.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

impl Sim {
    /// Gives the agent's machine an address that no machine has had. Its process goes on.
    pub fn give_new_address(&self, agent: usize) {
        let cluster = self.cluster().clone();
        let address = format!("agent-{agent}-{}:7101", self.now().as_millis());
        let old = std::mem::replace(&mut cluster.0.addresses.borrow_mut()[agent], address.clone());
        cluster.0.network.give_up_address(agent, &old);
        cluster.0.network.assign(&address, agent);
        cluster.0.network.move_listener(agent, &address);
        if !cluster.has_process(agent) {
            return;
        }
        drop(self.spawn_on(agent, async move {
            while cluster.address(agent) == address {
                cluster.0.network.move_listener(agent, &address);
                runtime::sleep(LOOK_INTERVAL).await;
            }
        }));
    }
}
