//! Decides what an agent with discovery and without a cluster does next. Pure: it gets the answers of one round.
//!
//! Such an agent can't tell "there is no cluster" from "I can't reach the cluster". So no timeout ever forms one. It forms:
//!
//! - **by itself,** if at least the expected number of agents is listed, *all* listed hosts answer, none knows a cluster, and all
//!   see the same hosts. The agent with the first address is the coordinator;
//! - **by command,** if no agent that answers knows a cluster. The agent that got the command is the coordinator.
//!
//! Then the promises of `membership/bootstrap.rs` decide. Every agent that took part promises, also those that won't vote.
//!
//! # Why there are never two clusters that grant
//!
//! The assumption: a listing that has an agent also has every running agent that knows a cluster, or was started earlier. It may be
//! late for new agents, which join nothing before they meet themselves. It may have agents that have ended.
//!
//! A cluster that forms by itself has the promise of every listed agent, and an agent that knows a cluster promises nothing. So no
//! member of an older cluster runs, or it has forgotten that cluster, which is the same as a crash. The older cluster's last
//! renewal was before the promises, and none of its leases is longer than `ttl_max` (`ttl_limit.rs`). The new cluster grants nothing
//! for that long. Its tokens start above the present time.
//!
//! An older cluster can also return, with a majority of its data directories. Its members ask the listed agents before they vote
//! (`startup/stored_cluster.rs`). So it is assumed as well that a member of the newer cluster answers them then.
//!
//! Beyond the assumptions there can be two clusters. The tokens of the newer one are larger, so storage that checks them rejects the
//! older one's holders, and the older one stops when they meet (`other_clusters.rs`).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::meetings::Round;
use crate::{
    agent::{membership::manager::timing_difference, progress_log::Failures},
    raft::Member,
    rpc::Introduction,
    runtime::injected_bug::injected,
    types::{ClusterId, NodeId},
};

/// What an agent does next.
#[derive(Debug, PartialEq)]
pub(crate) enum Step {
    /// It joins the cluster of the agent at this host.
    Join {
        host: String,
        cluster: ClusterId,
    },
    /// It asks these agents for their promises.
    Form(Founders),
    Wait(Wait),
}

/// The agents that form a cluster.
#[derive(Debug, PartialEq)]
pub(crate) struct Founders {
    pub(crate) members: BTreeMap<NodeId, Member>,
    pub(crate) voters: BTreeSet<NodeId>,
}

/// Why an agent waits.
#[derive(Debug, PartialEq)]
pub(crate) struct Wait {
    pub(crate) what: String,
    pub(crate) remedy: &'static str,
    pub(crate) failures: Failures,
}

fn wait(what: impl Into<String>, remedy: &'static str, failures: Failures) -> Step {
    Step::Wait(Wait { what: what.into(), remedy, failures })
}

/// An agent without a cluster, and what it has learned.
pub(crate) struct Situation<'a> {
    pub(crate) own: &'a Introduction,
    pub(crate) round: &'a Round,
    pub(crate) voters_max: usize,
    /// Whether an operator has told this agent to form a cluster.
    pub(crate) is_commanded: bool,
}

impl Situation<'_> {
    pub(crate) fn next_step(&self) -> Step {
        self.existing_cluster()
            .unwrap_or_else(|| if self.is_commanded { self.by_command() } else { self.by_itself() })
    }

    /// Joins the newest cluster that has a leader. Waits for one that has none.
    fn existing_cluster(&self) -> Option<Step> {
        let clusters = || self.round.agents.iter().filter_map(|(host, agent)| Some((host, agent.cluster?)));
        let living = clusters().filter(|(_, cluster)| cluster.has_leader);
        if let Some((host, cluster)) = living.max_by_key(|(_, it)| (it.id.generation(), it.tokens_above)) {
            return Some(Step::Join { host: host.clone(), cluster: cluster.id });
        }
        let without_leader =
            clusters().map(|(host, it)| (host.clone(), format!("it belongs to cluster {}", it.id)));
        let failures: Failures = without_leader.collect();
        let remedy = "start a majority of its voters; in memory they forget it when discovery no longer lists that majority; if \
                      their data directories are lost, see `leasehold disaster-recovery --help`";
        (!failures.is_empty()).then(|| wait("waiting for a leader of the existing cluster", remedy, failures))
    }

    fn by_command(&self) -> Step {
        if self.own.listed.is_none() || self.own.member.learner_only {
            let remedy = "give the command to an agent that may vote, and that discovery lists";
            return wait("this agent can't form a cluster", remedy, Failures::new());
        }
        let others = self.round.agents.values().filter(|agent| self.obstacle(agent).is_none());
        Step::Form(self.founders(others))
    }

    fn by_itself(&self) -> Step {
        let Self { own, round, .. } = *self;
        let Some(expect) = own.expect else {
            let what = "waiting for a cluster to join, or for `leasehold init`";
            let remedy =
                "if there is no cluster yet, run that command once, or start the agents with --expect";
            return wait(what, remedy, round.silent.clone());
        };
        let mut failures = round.listing.failures.clone();
        let silent = round.silent.clone();
        injected!(FormsWithoutListedAgent => let silent = if silent.len() == 1 { Failures::new() } else { silent });
        failures.extend(silent);
        for (host, agent) in &round.agents {
            failures.extend(
                self.obstacle(agent).or_else(|| self.disagreement(agent)).map(|it| (host.clone(), it)),
            );
        }
        if own.listed.is_none() {
            failures.insert(own.member.addr.clone(), "discovery doesn't list this agent".to_owned());
        }
        if !failures.is_empty() {
            let remedy = "a cluster forms only with all of them: start them, give all the same secret, or take them out of the name";
            return wait("waiting for the agents that discovery lists", remedy, failures);
        }
        let everybody = || round.agents.values().chain([own]);
        let expect = everybody().filter_map(|agent| agent.expect).fold(expect, u64::max);
        let voting = || everybody().filter(|agent| !agent.member.learner_only);
        let found = voting().map(|agent| agent.node).collect::<BTreeSet<_>>().len() as u64;
        let Some(first) =
            voting().min_by_key(|agent| (&agent.member.addr, agent.node)).filter(|_| found >= expect)
        else {
            let present = voting().map(|agent| (agent.member.addr.clone(), "running".to_owned()));
            let what =
                format!("waiting for more agents: discovery lists {found} of the {expect} that are expected");
            return wait(what, "start more of them, or run `leasehold init`", present.collect());
        };
        if first.node != own.node {
            let failures = Failures::from([(
                first.member.addr.clone(),
                "it has not asked for a promise yet".to_owned(),
            )]);
            return wait("waiting for the agent that forms the cluster", "see its log", failures);
        }
        Step::Form(self.founders(round.agents.values()))
    }

    /// Why another agent can't be in one cluster with this one.
    fn obstacle(&self, agent: &Introduction) -> Option<String> {
        let name = &agent.member.agent;
        let mut everybody = self.round.agents.values().chain([self.own]);
        if agent.discover.is_empty() {
            Some("it has founders or members to join; start it with --discover, too".to_owned())
        } else if agent.listed.is_none() {
            Some("it is starting, or discovery doesn't show it its own address yet".to_owned())
        } else if everybody.any(|other| other.member.agent == *name && other.node != agent.node) {
            Some(format!("another agent has its name {name}, too; give each one its own"))
        } else {
            let difference = timing_difference(&self.own.timing, &agent.timing)?;
            Some(format!("it has another timing, so give all agents the same ({difference})"))
        }
    }

    /// Why another agent doesn't agree that a cluster forms by itself now.
    fn disagreement(&self, agent: &Introduction) -> Option<String> {
        injected!(FormsWithoutListedAgent => return None);
        if agent.expect.is_none() && !agent.member.learner_only {
            return Some("it waits for `leasehold init`; start it with --expect, too".to_owned());
        }
        (agent.listed != self.own.listed)
            .then(|| "discovery lists other agents for it than for this one".to_owned())
    }

    /// This agent and these others. An odd number of them votes, and this agent is one of those.
    fn founders<'a>(&'a self, others: impl Iterator<Item = &'a Introduction>) -> Founders {
        let members: BTreeMap<NodeId, Member> =
            others.chain([self.own]).map(|agent| (agent.node, agent.member.clone())).collect();
        let candidates =
            members.iter().filter(|(node, member)| **node != self.own.node && !member.learner_only);
        let mut voters: Vec<NodeId> =
            [self.own.node].into_iter().chain(candidates.map(|(node, _)| *node)).collect();
        let count = voters.len().min(self.voters_max);
        voters.truncate(if count.is_multiple_of(2) { count.saturating_sub(1) } else { count });
        Founders { members, voters: voters.into_iter().collect() }
    }
}

impl Founders {
    /// The longest ttl that one of them allows. The cluster before may have had that setting.
    pub(crate) fn longest_ttl(&self) -> Duration {
        let voting = self.members.values().filter(|member| !member.learner_only);
        Duration::from_millis(voting.map(|member| member.ttl_max_ms).max().unwrap_or(0))
    }
}
