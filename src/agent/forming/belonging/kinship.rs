//! Which agents and clusters are of this agent's fleet. Pure.
//!
//! A listed address may have gone to an agent of another fleet with the same secret. Joining its cluster, or giving up the own one for
//! it, would give a name two holders. The handshake refuses an agent with another cluster name. Without such names there is only
//! evidence:
//!
//! - An agent with a *discovery name* in common is of this fleet. Those are the entries of [`Introduction::discover`],
//!   such as a DNS name. In this file, "name" never means the name of an agent.
//! - Other names prove nothing, because one fleet can have several. But the names of a fleet list all of its agents. So if its
//!   discovery doesn't list this agent, it is a stranger.
//! - One member's word doesn't decide for a cluster: it may have joined by mistake. The others are asked, too.
//! - The cluster that an agent has forgotten is of its fleet, and so is the one for which it has given up its own.
//! - An agent at an unlisted address needs more than a common name, which the fleets of two networks can have. It must list one of
//!   the hosts of this fleet.
//! - Two fleets can even have the same cluster name. Then only complete lists tell them apart (`twins.rs`).

use std::collections::{BTreeMap, BTreeSet};

use super::{
    round::Round,
    twins::{self, Tie},
};
use crate::{
    rpc::{Introduction, KnownCluster},
    runtime::injected_bug::injected,
    types::{ClusterId, ClusterName, NodeId, map_of},
};

/// The start of the entry in [`Introduction::discover`] that has the cluster name. No address looks like it.
const CLUSTER_NAME_PREFIX: &str = "cluster-name=";

/// The entry in [`Introduction::discover`] that stands for a complete list of the program. It comes only with a cluster name.
pub(crate) const COMPLETE_PEERS: &str = "peers=complete";

/// The value of [`Introduction::discover`].
pub(crate) fn fleet_names(discover: &[String], cluster_name: Option<&ClusterName>) -> Vec<String> {
    discover.iter().cloned().chain(cluster_name.map(|name| format!("{CLUSTER_NAME_PREFIX}{name}"))).collect()
}

/// Whether two values of [`Introduction::discover`] have an entry in common.
pub(crate) fn share_a_name(one: &[String], other: &[String]) -> bool {
    one.iter().any(|name| other.contains(name))
}

fn cluster_name(agent: &Introduction) -> Option<&str> {
    agent.discover.iter().find_map(|name| name.strip_prefix(CLUSTER_NAME_PREFIX))
}

/// The names and addresses in the agent's complete lists, as its settings have them.
pub(super) fn list_entries(agent: &Introduction) -> impl Iterator<Item = &String> {
    agent.discover.iter().filter(|name| !name.starts_with(CLUSTER_NAME_PREFIX))
}

/// Whether this member has a complete list, and tells its hosts.
pub(super) fn has_complete_list(member: &Introduction) -> bool {
    let tells_hosts = member.listed_hosts().is_some() || member.standing.is_some();
    tells_hosts && list_entries(member).next().is_some()
}

/// Whether another agent is of this fleet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kinship {
    Same,
    /// Nothing speaks against it: it lists this agent, or only one of the two has a cluster name.
    Possible,
    /// The agent has other names, and nothing is known about their hosts.
    Doubtful,
    Stranger,
}

/// Whether a cluster is that of this fleet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Ours,
    /// Most of its members that answer are of this fleet, but the silent ones could outnumber them. Or it may be a twin.
    Unconfirmed,
    /// The cluster's members have other names or none, which may be names of this fleet.
    Plausible,
    Strangers,
}

/// A cluster at some of the hosts of a round.
#[derive(Debug)]
pub(crate) struct SeenCluster<'a> {
    /// With the most that any of its agents knows.
    pub(crate) known: KnownCluster,
    /// Those that hear a leader come first.
    pub(crate) hosts: Vec<&'a String>,
    pub(crate) verdict: Verdict,
    /// Whether the agent's own source of peers leads to one of the hosts.
    pub(crate) is_in_source: bool,
}

impl SeenCluster<'_> {
    /// Whether an agent may give up its own cluster for this one: it is of this fleet, and has a leader.
    pub(super) fn can_take_over(&self) -> bool {
        self.verdict == Verdict::Ours && self.known.has_leader
    }

    pub(super) fn addresses(&self) -> Vec<String> {
        self.hosts.iter().copied().cloned().collect()
    }
}

/// An agent, and what it has learned in one round.
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    pub(crate) own: &'a Introduction,
    pub(crate) round: &'a Round,
}

impl<'a> View<'a> {
    pub(crate) fn kinship(self, other: &Introduction) -> Kinship {
        injected!(JoinsStranger => return Kinship::Same);
        let own = self.own;
        let is_own = |host: &String| *host == own.member.addr || self.round.own_hosts.contains(host);
        let lists_this_agent = other.listed_hosts().map(|hosts| hosts.iter().any(is_own));
        match (cluster_name(own), cluster_name(other)) {
            (Some(ours), Some(theirs)) if ours == theirs => Kinship::Same,
            (Some(_), Some(_)) => Kinship::Stranger,
            (None, None) if share_a_name(&own.discover, &other.discover) => Kinship::Same,
            // The fleet may have got its cluster name while this agent was down or cut off. Its old cluster must not go on then.
            _ if share_a_name(&own.discover, &other.discover) && own.cluster.is_some() => Kinship::Same,
            _ if share_a_name(&own.discover, &other.discover) => Kinship::Possible,
            _ => match lists_this_agent {
                Some(true) => Kinship::Possible,
                // An agent that never votes needs no listing.
                Some(false) if !own.member.learner_only => Kinship::Stranger,
                Some(false) | None => Kinship::Doubtful,
            },
        }
    }

    /// Whether an agent at an unlisted address is of this fleet.
    pub(crate) fn is_kin(self, other: &Introduction) -> bool {
        let Self { own, round } = self;
        let is_known = |id| {
            round.former_cluster == Some(id) || own.cluster.is_some_and(|known| known.id.has_same_origin(id))
        };
        let is_ours = |host: &String| round.hosts.contains(host) || round.listing.secondary.contains(host);
        other.cluster.is_some_and(|it| is_known(it.id))
            || cluster_name(own).is_some_and(|name| cluster_name(other) == Some(name))
            || self.kinship(other) == Kinship::Same
                && other.listed_hosts().is_none_or(|it| it.iter().any(is_ours))
    }

    /// Whether an agent of this fleet at an unlisted address counts for decisions. With only hints, it always does.
    ///
    /// Beside a complete list, such an agent never helps to form a cluster. If it has a cluster, counting it keeps the
    /// listed agents from forming another one, so that wait must be able to end. Say that DNS lists a, b and c, and the
    /// unlisted d still has an old cluster:
    ///
    /// - If d hears a leader, it counts: its cluster works.
    /// - If the list that d gets has d itself, it counts: that list can show d that its voters have ended, and d can
    ///   then forget the cluster (`voters.rs`).
    /// - Otherwise d doesn't count. It might keep a dead cluster, and block a, b and c, for ever.
    pub(crate) fn counts_although_unlisted(self, other: &Introduction) -> bool {
        let lists_itself = other.lists(&other.member.addr);
        !self.round.listing.is_complete() || other.cluster.is_some_and(|it| it.has_leader || lists_itself)
    }

    /// The other members of this cluster that answered, with their hosts.
    pub(super) fn members_of(
        self,
        cluster: ClusterId,
    ) -> impl Iterator<Item = (&'a String, &'a Introduction)> {
        self.round
            .agents
            .iter()
            .filter(move |(_, agent)| agent.cluster.is_some_and(|known| known.id == cluster))
    }

    /// The clusters of the agents that answered.
    pub(crate) fn clusters(self) -> Vec<SeenCluster<'a>> {
        let mut clusters: BTreeMap<ClusterId, SeenCluster<'a>> = BTreeMap::new();
        for (host, agent) in &self.round.agents {
            let Some(known) = agent.cluster else { continue };
            let seen = clusters.entry(known.id).or_insert_with(|| SeenCluster {
                known,
                hosts: Vec::new(),
                verdict: self.verdict(known.id),
                is_in_source: false,
            });
            seen.hosts.insert(if known.has_leader { 0 } else { seen.hosts.len() }, host);
            seen.known.has_leader |= known.has_leader;
            seen.is_in_source |= !self.round.beyond_source.contains(host);
            seen.known.tokens_above = seen.known.tokens_above.max(known.tokens_above);
        }
        clusters.into_values().collect()
    }

    fn verdict(self, cluster: ClusterId) -> Verdict {
        if twins::tie(self, cluster) == Tie::None {
            return Verdict::Strangers;
        }
        match self.verdict_by_names(cluster) {
            Verdict::Ours if self.round.possible_twins.contains(&cluster) => Verdict::Unconfirmed,
            verdict => verdict,
        }
    }

    fn verdict_by_names(self, cluster: ClusterId) -> Verdict {
        let agents = self.round.agents.values().chain(&self.round.witnesses);
        let members = agents.filter(|agent| agent.cluster.is_some_and(|it| it.id == cluster));
        let name = cluster_name(self.own);
        let has_name = name.is_some() && members.clone().any(|agent| cluster_name(agent) == name);
        if has_name || self.round.former_cluster == Some(cluster) {
            return Verdict::Ours;
        }
        let members: BTreeMap<NodeId, Kinship> =
            map_of(members.map(|agent| (agent.node, self.kinship(agent))));
        let count = |kind| members.values().filter(|it| **it == kind).count();
        let (same, strangers) = (count(Kinship::Same), count(Kinship::Stranger));
        let against = strangers + count(Kinship::Doubtful);
        match () {
            () if same > against + self.round.silent_voters.get(&cluster).copied().unwrap_or(0) => {
                Verdict::Ours
            }
            () if same > against => Verdict::Unconfirmed,
            () if strangers > same + count(Kinship::Possible) => Verdict::Strangers,
            () => Verdict::Plausible,
        }
    }

    /// The clusters whose voters must be asked, too: an agent of this fleet vouches for them, and there is another cluster.
    pub(crate) fn contested(self) -> Vec<SeenCluster<'a>> {
        let own = self.own.cluster.map(|it| it.id);
        let mut clusters = self.clusters();
        let ids: BTreeSet<ClusterId> = clusters.iter().map(|it| it.known.id).chain(own).collect();
        clusters.retain(|it| ids.len() > 1 && Some(it.known.id) != own && it.can_take_over());
        clusters
    }
}
