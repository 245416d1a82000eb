//! Gives the agents and clients of a simulated cluster their hints.

use super::SimCluster;
use crate::{
    chaos::environment::gossip::{self, Presence},
    config::Peers,
    runtime,
};

impl SimCluster {
    /// The hints of this machine, if the cluster has gossip.
    pub(super) fn hints_of(&self, agent: usize) -> Option<Peers> {
        self.0.config.has_hints.then(|| self.0.gossip.borrow_mut().hints_of(agent))
    }

    /// Keeps all hints current. Runs until it is dropped.
    pub(crate) async fn spread_gossip(self) {
        loop {
            let presence = |from: usize, to: usize| match self.has_process(to) {
                false => Presence::Off,
                true if !self.0.network.connects(from, to) => Presence::CutOff,
                true => Presence::Reachable,
            };
            let started: Vec<usize> = (0..self.count()).filter(|agent| self.starts(*agent) > 0).collect();
            let others = |from| started.iter().map(|to| (self.address(*to), presence(from, *to))).collect();
            self.0.gossip.borrow_mut().spread(others);
            runtime::sleep(gossip::INTERVAL).await;
        }
    }

    /// Creates the cluster at the first agent, if the cluster has gossip.
    pub(crate) async fn init_with_hints(&self) {
        while self.0.config.has_hints && self.agent(0).is_none() {
            runtime::sleep(gossip::INTERVAL).await;
            if self.client(0, "operator").init().await.is_ok() {
                return;
            }
        }
    }
}
