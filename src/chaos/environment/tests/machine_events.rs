//! What happens to machines between two starts, and the calls between them, for this repository's own simulations.

use std::{error::Error, time::Duration};

use crate::{
    chaos::{Sim, environment::journal::SimJournal, trace::CallCounts},
    raft::{Member, StoppedMember},
    runtime::{self, clock},
    storage::{IdentityStore as _, Journal as _, StoredIdentity},
    types::{AgentName, ClusterId, NodeId, Token},
};

impl Sim {
    /// Takes the network and the address from the agent's machine, as before DHCP has answered, or gives them back.
    pub fn set_offline(&self, agent: usize, is_offline: bool) {
        self.cluster().0.network.set_offline(agent, is_offline);
    }

    /// Lets the agent run without a data directory, from its next start on.
    pub fn keep_in_memory(&self, agent: usize) {
        self.cluster().0.slots.borrow_mut()[agent].in_memory = true;
    }

    /// Empties the hints of the agent's machine for so many rounds of gossip. Then they have every reachable peer, and
    /// don't flap, as with mDNS.
    pub fn delay_hints(&self, agent: usize, rounds: u32) {
        let mut gossip = self.cluster().0.gossip.borrow_mut();
        gossip.hints_of(agent).set(Vec::<String>::new());
        gossip.delays.insert(agent, rounds);
    }

    /// The numbers of requests by caller, callee and method, since the last use of this method. The first use begins the count.
    pub fn take_calls(&self) -> CallCounts {
        self.cluster().0.tracer.take_calls()
    }

    /// Lets each handshake take this time on a processor that all agents share.
    pub fn set_handshake_cost(&self, cost: Duration) {
        self.cluster().0.network.handshakes().cost = cost;
    }

    /// The handshakes of all agents so far.
    pub fn count_handshakes(&self) -> usize {
        self.cluster().0.network.handshakes().count
    }

    /// Runs a disaster recovery on the disk of an agent that has no process. Returns the new generation.
    ///
    /// # Errors
    /// If the disk has no cluster.
    pub async fn recover(&self, agent: usize) -> Result<ClusterId, Box<dyn Error>> {
        let disk = &self.cluster().0.disks[agent];
        let name = AgentName::new(format!("agent-{agent}"))?;
        let old = disk.identity(&name, NodeId::default());
        let next = old.cluster_id.and_then(|cluster| cluster.next_generation(runtime::random_u64() as u32));
        let cluster = next.ok_or("the disk has no cluster")?;
        let (_, content) = disk.open()?;
        let state = StoppedMember::read(&(&content).into())?;

        disk.wipe();
        disk.save_identity(&StoredIdentity {
            cluster_id: Some(cluster),
            ..disk.identity(&name, old.node_id)
        })?;
        let (journal, _) = SimJournal::open(disk)?;
        let member = Member {
            agent: name.as_str().to_owned(),
            addr: self.cluster().address(agent),
            ..Member::default()
        };
        state
            .write_single_member(&journal, old.node_id, member, Token::floor_at(clock::wall_unix_ms()))
            .await?;
        journal.close().await?;
        Ok(cluster)
    }
}
