//! [`OtherClusters`]: a member looks for other clusters, and does what is needed when it meets one.
//!
//! With discovery it asks the listed agents that are no members, which are usually none, and its contacts. Every leader asks the
//! members that are silent: one of them may have forgotten the cluster, or have joined another one. Without a leader, a member asks all
//! that it knows. If its own cluster is the older one:
//!
//! - it tells the newer one how long its leases are (`older_leases.rs`);
//! - it gives its cluster up, if `belonging.rs` decides so.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;

use super::{
    belonging::{self, Decision, Evidence, Loss, OwnCluster},
    kinship::{Verdict, View},
    meetings::{Meetings, Round},
};
use crate::{
    agent::{context::NodeContext, settings::AgentSettings},
    raft::{Consensus, Replica},
    rpc::{LeasesSince, OlderLeases},
    runtime,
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

    /// Waits until a newer cluster has replaced this one. Never resolves without discovery. Cancel-safe.
    pub(crate) async fn wait_until_replaced(&self) -> Loss {
        match runtime::select2(self.look_for_newer_cluster(), self.meetings.list_new_agents()).await {
            runtime::Either::First(loss) => loss,
            runtime::Either::Second(never) => match never {},
        }
    }

    async fn look_for_newer_cluster(&self) -> Loss {
        let interval = self.settings.timing.reachable_within();
        loop {
            runtime::sleep(interval).await;
            let round = self.meet_agents().await;
            if round.agents.is_empty() {
                continue;
            }
            let (own, has_leader) = (self.meetings.introduction(None), self.consensus.has_quorum());
            let view = View { own: &own, round: &round };
            let cluster =
                OwnCluster { id: self.cluster, last_token: self.replica.read().table().last_token() };
            let is_in_use = has_leader || self.consensus.has_commands();
            let decision = belonging::decide(&Evidence::Member { view, cluster, is_in_use });
            // A cluster that goes on beside another one may have only the wrong address of a member. It tells one that may be its successor.
            let goes_on = decision == Decision::Continue && has_leader;
            let mut newer = belonging::newer_for_member(view, cluster, is_in_use);
            newer.retain(|it| !goes_on || it.verdict == Verdict::Unconfirmed);
            let hosts: Vec<String> = newer.into_iter().flat_map(|it| it.hosts).cloned().collect();
            if !hosts.is_empty() {
                self.meetings.report(&hosts, self.leases()).await;
            }
            if let Decision::GiveUp(loss) = decision {
                return loss;
            }
        }
    }

    /// The leases of this cluster, for a newer one.
    pub(crate) fn leases(&self) -> OlderLeases {
        let ttl = Duration::from_millis(self.replica.read().table().longest_ttl_ms());
        let since = if self.consensus.has_quorum() { LeasesSince::Now } else { LeasesSince::Formation };
        OlderLeases { cluster: self.cluster, ttl, since, is_forwarded: false }
    }

    /// Asks the agents that may belong to another cluster.
    async fn meet_agents(&self) -> Round {
        let (members, has_leader) = (self.consensus.membership().members, self.consensus.has_quorum());
        let (replication, _) = self.consensus.replication();
        let is_recent = |age: Duration| age < self.settings.timing.reachable_within();
        let (mut known, mut missed) = (BTreeSet::new(), BTreeSet::new());
        for (node, (member, _)) in &members {
            let is_known =
                has_leader && replication.get(node).is_none_or(|it| it.last_ack_age.is_some_and(is_recent));
            let group = if is_known { &mut known } else { &mut missed };
            group.insert(member.addr.clone());
        }
        if let Some(discovery) = self.settings.discovery() {
            return self.meetings.round_of_member(discovery, &known, missed).await;
        }
        if has_leader && !self.settings.fixed_membership {
            // The call tells an agent without a cluster where this one is.
            join_all(missed.difference(&known).map(|address| self.meetings.meet(address))).await;
        }
        // An election is no reason to ask.
        if self.consensus.replica_age() < self.settings.timing.reachable_within() {
            return Round::default();
        }
        let voters = members.into_values().filter(|(_, is_voter)| *is_voter).map(|(member, _)| member.addr);
        let mut addresses: BTreeSet<String> = voters.chain(self.settings.start_mode.addresses()).collect();
        addresses.remove(&self.settings.address.get());
        let answers = join_all(addresses.iter().map(|address| self.meetings.meet(address))).await;
        let agents =
            addresses.into_iter().zip(answers).filter_map(|(address, answer)| Some((address, answer.ok()?)));
        Round { agents: agents.collect(), ..Round::default() }
    }

    /// Tells the other members of older leases, as long as they last. Runs until it is dropped.
    pub(crate) async fn pass_on_older_leases(self: Arc<Self>) {
        let AgentSettings { older_leases, clock, timing, .. } = &*self.settings;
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
                addresses = self.settings.known_addresses();
            }
            for leases in reports {
                self.meetings.report(&addresses, leases).await;
            }
            runtime::select2(older_leases.wait_until_told(), runtime::sleep(timing.election_timeout_max))
                .await;
        }
    }
}
