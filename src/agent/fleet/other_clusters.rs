//! [`OtherClusters`]: a member looks for other clusters, and does what is needed when it meets one.
//!
//! With discovery it asks the listed agents that are no members, which are usually none. Without a leader it asks all that it
//! knows. If its own cluster is the older one:
//!
//! - it tells the newer one how long its leases are (`older_leases.rs`);
//! - it gives its cluster up, if both have the same discovery and the newer one has a leader. Storage that has seen a token of the
//!   newer cluster rejects all of the older one, so that one is of no use any more.
//!
//! For the old cluster, giving up is the same as a crash with the loss of the disk. So a wrong decision costs leases, not safety.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;

use super::meetings::Meetings;
use crate::{
    agent::{context::NodeContext, settings::AgentSettings},
    raft::{Consensus, Replica},
    rpc::{Introduction, KnownCluster, LeasesSince, OlderLeases},
    runtime::{self, injected_bug::injected},
    types::ClusterId,
};

/// See the module's documentation.
pub(crate) struct OtherClusters {
    settings: Arc<AgentSettings>,
    cluster: ClusterId,
    consensus: Consensus,
    replica: Arc<Replica>,
    meetings: Arc<Meetings>,
}

impl OtherClusters {
    pub(crate) fn new(context: &NodeContext) -> Self {
        let NodeContext { settings, cluster, consensus, replica, meetings, .. } = context.clone();
        Self { settings, cluster, consensus, replica, meetings }
    }

    /// Waits until a newer cluster has replaced this one, and returns its id. Never resolves without discovery. Cancel-safe.
    pub(crate) async fn wait_until_replaced(&self) -> ClusterId {
        let interval = self.settings.timing.reachable_within();
        loop {
            runtime::sleep(interval).await;
            let newer: Vec<(String, Introduction)> = self
                .meet_agents()
                .await
                .into_iter()
                .filter(|(_, agent)| self.is_in_newer_cluster(agent))
                .collect();
            if newer.is_empty() {
                continue;
            }
            let is_related = |agent: &Introduction| {
                self.settings.discovery().is_some_and(|discovery| discovery.is_shared_with(&agent.discover))
            };
            let related = newer.iter().filter(|(_, agent)| is_related(agent));
            let successor = related.filter_map(|(_, agent)| agent.cluster).find(|cluster| cluster.has_leader);
            // A cluster that goes on beside another one has only the wrong address of a member, and nothing to tell.
            if successor.is_some() || !self.consensus.has_quorum() {
                let hosts: Vec<String> = newer.into_iter().map(|(host, _)| host).collect();
                self.meetings.report(&hosts, self.leases()).await;
            }
            injected!(OlderClusterGoesOn => continue);
            if let Some(successor) = successor {
                return successor.id;
            }
        }
    }

    /// The leases of this cluster, for a newer one.
    pub(crate) fn leases(&self) -> OlderLeases {
        let ttl = Duration::from_millis(self.replica.read().table().longest_ttl_ms());
        let since = if self.consensus.has_quorum() { LeasesSince::Now } else { LeasesSince::Formation };
        OlderLeases { cluster: self.cluster, ttl, since, is_forwarded: false }
    }

    /// Asks the agents that may belong to another cluster. Returns those that answer, with their addresses.
    async fn meet_agents(&self) -> Vec<(String, Introduction)> {
        let (members, has_leader) =
            (self.consensus.membership().members.into_values(), self.consensus.has_quorum());
        if let Some(discovery) = self.settings.discovery() {
            let known = members.filter(|_| has_leader).map(|(member, _)| member.addr).collect();
            return self.meetings.round(discovery, &known).await.agents.into_iter().collect();
        }
        // An election is no reason to ask.
        if self.consensus.replica_age() < self.settings.timing.reachable_within() {
            return Vec::new();
        }
        let voters = members.filter(|(_, is_voter)| *is_voter).map(|(member, _)| member.addr);
        let mut addresses: BTreeSet<String> = voters.chain(self.settings.start_mode.addresses()).collect();
        addresses.remove(&self.settings.address.get());
        let answers = join_all(addresses.iter().map(|address| self.meetings.meet(address))).await;
        addresses
            .into_iter()
            .zip(answers)
            .filter_map(|(address, answer)| Some((address, answer.ok()?)))
            .collect()
    }

    fn is_in_newer_cluster(&self, agent: &Introduction) -> bool {
        let Some(KnownCluster { id, tokens_above: Some(theirs), .. }) = agent.cluster else { return false };
        let ours = self.replica.read().table().last_token();
        // A member that has neither a token nor a leader has nothing to lose.
        let is_empty = || !self.consensus.has_quorum() && !self.consensus.has_commands();
        !id.has_same_origin(self.cluster) && ours.map_or_else(is_empty, |ours| ours < theirs)
    }

    /// Tells the other members of older leases, as long as they last. Runs until it is dropped.
    pub(crate) async fn pass_on_older_leases(self: Arc<Self>) {
        let AgentSettings { older_leases, clock, timing, start_mode, .. } = &*self.settings;
        let mut has_warned = false;
        loop {
            let reports = older_leases.to_pass_on(clock.now(), &self.replica);
            let Some(OlderLeases { cluster, ttl, .. }) = reports.iter().max_by_key(|leases| leases.ttl)
            else {
                has_warned = false;
                older_leases.wait_until_told().await;
                continue;
            };
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(
                    older = %cluster,
                    ?ttl,
                    "leases of an older cluster may still be held; this cluster grants nothing until they have ended"
                );
            }
            let mut addresses: Vec<String> =
                self.consensus.membership().members.into_values().map(|(member, _)| member.addr).collect();
            if addresses.is_empty() {
                addresses = start_mode.addresses();
            }
            for leases in reports {
                self.meetings.report(&addresses, leases).await;
            }
            runtime::select2(older_leases.wait_until_told(), runtime::sleep(timing.election_timeout_max))
                .await;
        }
    }
}
