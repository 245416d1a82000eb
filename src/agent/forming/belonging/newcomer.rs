//! What an agent with discovery and without a cluster does next. It gets the answers of one round.
//!
//! Such an agent can't tell "there is no cluster" from "I can't reach the cluster". So no timeout ever forms one. It forms:
//!
//! - **by itself,** if at least the expected number of agents is listed, *all* hosts that any of them lists answer, none knows a
//!   cluster, and no host has been added for a moment. The agent with the first address is the coordinator;
//! - **by a survivor,** on the same conditions with a majority of the expected number, if other agents have replaced a majority of the
//!   voters that it knew (`voters.rs`). Silence isn't enough: otherwise a voter that is cut off and one new agent would form a second cluster. The survivor is
//!   the coordinator;
//! - **by command,** if no agent of the fleet that answers knows a cluster. The agent that got the command is the coordinator.
//!
//! With only hints, nothing is listed, so a cluster forms only by command, or by founders. Both wait until the hints of every peer that
//! answers have settled, and none of them knows of a cluster.
//!
//! Then the promises of `forming/bootstrap.rs` decide. Every agent that took part promises, also those that won't vote.
//! So two listings with a common agent form at most one cluster.
//!
//! Rejected: forming with a majority of the expected agents without a survivor, or after a wait. An agent that is
//! cut off with a running cluster looks the same as one that has ended.
//!
//! # Why there are never two clusters that grant
//!
//! The assumption: a listing that has an agent also has every running agent that knows a cluster, or was started earlier. It may be
//! late for new agents, which join nothing until discovery lists their own address. It may have agents that have ended.
//!
//! A cluster that forms by itself has the promise of every listed agent, and an agent that knows a cluster promises nothing. So no
//! member of an older cluster runs, or it has forgotten that cluster, which is the same as a crash. The older cluster's last
//! renewal was before the promises, and none of its leases is longer than `ttl_max` (`fleet/ttl_limit.rs`). The new cluster grants nothing
//! for that long. Its tokens start above the present time (`fleet/first_token.rs`).
//!
//! An older cluster can also return, with a majority of its data directories. Its members ask the listed agents before they vote
//! (`opening.rs`). So it is assumed as well that a member of the newer cluster answers them then.
//!
//! If each answer of the name service has only some of the hosts, the listing is the union of many answers of many agents
//! (`fleet/answers.rs`). Then the assumption is only probable.
//!
//! Beyond the assumptions there can be two clusters. The tokens of the newer one are larger, so storage that checks them rejects the
//! older one's holders, and the older one stops when they meet (`member.rs`).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    kinship::{Kinship, SeenCluster, Verdict, View, share_a_name},
    protocol::Wait,
    succession::{OwnCluster, is_newer, members_of, stop_strays, wait_for_provisional, wait_for_rivals},
    voters::{Sightings, Voters},
};
use crate::{
    agent::{
        fleet::loopback::is_loopback,
        membership::{address_check::suspect_nat, manager::timing_difference},
        progress_log::Failures,
    },
    config::AddressKind,
    raft::Member,
    rpc::Introduction,
    runtime::injected_bug::injected,
    types::{ClusterId, NodeId, map_of, user},
};

/// A cluster forms by itself when no host has been added for this long. That gives each agent several answers.
pub(crate) const STEADY_TIME: Duration = Duration::from_secs(1);
/// The same if the answers have only some of the hosts.
pub(crate) const STEADY_TIME_WITH_SAMPLES: Duration = Duration::from_secs(5);
/// Survivors don't know of each other. So each waits this long for every agent with an earlier address.
const SURVIVOR_TURN: Duration = Duration::from_secs(1);

const OTHER_FLEET: &str = "it is of another fleet, whose discovery doesn't list this agent; if it is the same fleet, give all \
                           agents the same AgentBuilder::discover or AgentBuilder::cluster_name";
/// The suspicion if the coordinator forms no cluster, and a sample doesn't show why.
const OTHER_AGENT_IS_MISSING: &str =
    "it probably waits for a listed agent that it can't reach; its log and `leasehold status` name that one";
/// The suspicion if every listed agent answers, and those with the cluster's data elect no leader.
const DATA_IS_LOST: &str = "all listed agents run, and too few of them have the cluster's data; start a majority of its voters with their \
                            data directories; if those are lost, see `leasehold disaster-recovery --help`";

/// The agents that form a cluster.
#[derive(Debug, PartialEq)]
pub(crate) struct Founders {
    pub(crate) members: BTreeMap<NodeId, Member>,
    pub(crate) voters: BTreeSet<NodeId>,
}

/// What a newcomer does after a round.
#[derive(Debug, PartialEq)]
pub(crate) enum Decision {
    Wait(Wait),
    /// It talks to the other founders.
    Found,
    /// It asks these agents for their promises.
    Form(Founders),
    /// It joins the cluster of the agent at this host.
    Join {
        host: String,
        cluster: ClusterId,
    },
}

impl Decision {
    fn wait(what: impl Into<String>, remedy: impl Into<String>, failures: Failures) -> Self {
        Self::Wait(Wait::new(what, remedy, failures))
    }
}

/// Whether the settings name founders.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Founding {
    #[default]
    WithoutFounders,
    AsFounder,
    ByOthers,
}

/// An agent without a cluster, and what it has learned.
pub(crate) struct Newcomer<'a> {
    pub(crate) view: View<'a>,
    pub(crate) voters_max: usize,
    /// Whether an operator has told this agent to form a cluster.
    pub(crate) is_commanded: bool,
    /// The time since a round had a host that the one before had not.
    pub(crate) steady_for: Duration,
    /// The voters of the cluster that this agent has forgotten.
    pub(crate) survived: Option<&'a Voters>,
    pub(crate) founding: Founding,
    /// From where a member of any cluster calls this agent, and its description.
    pub(crate) caller: Option<(String, String)>,
}

impl Newcomer<'_> {
    pub(crate) fn decide(&self) -> Decision {
        if let Some(decision) = self.existing_cluster() {
            return decision;
        }
        let decision = match self.founding {
            Founding::WithoutFounders if self.is_commanded => self.by_command(),
            Founding::WithoutFounders => self.by_itself(),
            Founding::AsFounder => self.wait_for_hints().unwrap_or(Decision::Found),
            Founding::ByOthers => {
                Decision::wait("waiting for the cluster of the founders", "start them", self.missing_agents())
            }
        };

        // A host that was not asked may know a cluster.
        if self.view.round.is_partial() && matches!(decision, Decision::Form(_) | Decision::Found) {
            return Decision::Wait(Wait::passing(
                "asking the remaining agents for a cluster",
                Failures::new(),
            ));
        }

        let Some(caller) = self.caller.clone() else { return decision };
        let (what, mut failures) = match decision {
            Decision::Wait(Wait { what, failures, .. }) if self.view.own.expect.is_some() => (what, failures),
            // A complete list may have an address that a member of another fleet had, and that fleet calls it for minutes.
            Decision::Form(_) if self.view.round.listing.is_complete() => return decision,
            _ => ("waiting for a cluster to join".to_owned(), self.missing_agents()),
        };
        failures.extend([caller]);
        let remedy = "a member of an existing cluster calls this agent, so form no new one; if that is this fleet's cluster, let this \
                      agent reach its members, list them, and give all the same AgentBuilder::cluster_name";
        Decision::wait(what, remedy, failures)
    }

    /// The addresses at which no agent of this fleet has answered, and why.
    fn missing_agents(&self) -> Failures {
        let round = self.view.round;
        map_of(round.useless_hints.clone().into_iter().chain(round.silent.clone()))
    }

    /// A hint that is still on its way may lead to a cluster.
    fn wait_for_hints(&self) -> Option<Decision> {
        self.view.round.wait_for_hints().map(Decision::Wait)
    }

    /// Whether this agent may take part in a new cluster, as far as its contacts show. With only hints, the others wait for that.
    pub(crate) fn is_ready_to_form(&self) -> bool {
        self.existing_cluster().is_none() && self.caller.is_none() && self.wait_for_hints().is_none()
    }

    /// Why this agent can't join this cluster: that one relies on a complete list, which lacks this agent.
    fn wait_for_listing(&self, cluster: ClusterId) -> Option<Decision> {
        let View { own, round } = self.view;
        let relies_on_list =
            |it: &&Introduction| it.expect.is_some() && it.cluster.is_some_and(|it| it.id == cluster);
        let mut members = round.agents.values().chain(&round.witnesses).filter(relies_on_list);
        let is_listed =
            members.clone().flat_map(|it| it.listed.iter().flatten()).any(|it| *it == own.member.addr);
        let host = &members.next()?.member.addr;
        (!round.listing.is_complete() && !is_listed && !own.member.learner_only).then(|| {
            Decision::wait(
                "waiting until the list of the cluster has this agent",
                "a cluster that forms by itself has only voters that its list has; give this agent that list, or AgentBuilder::learner_only",
                map_of([(host.to_owned(), "its list lacks this agent".to_owned())]),
            )
        })
    }

    /// Joins the newest cluster of this fleet that has a leader. Waits for one that has none.
    fn existing_cluster(&self) -> Option<Decision> {
        let (all, silent) = (self.view.clusters(), self.view.round.silent.len());
        let hosts: usize = all.iter().map(|it| it.hosts.len()).sum();
        let (vouched, mut others): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|it| matches!(it.verdict, Verdict::Ours | Verdict::Unconfirmed));
        others.retain(|it| it.verdict == Verdict::Plausible);
        let mut clusters = if vouched.is_empty() { others } else { vouched };
        // The rehearsal of a recovery may only have called this agent.
        let in_source: Vec<ClusterId> =
            clusters.iter().filter(|it| it.is_in_source).map(|it| it.known.id).collect();
        clusters.retain(|it| {
            it.is_in_source
                || self.view.round.former_cluster == Some(it.known.id)
                || !in_source.iter().any(|other| other.has_same_origin(it.known.id))
        });
        if has_rivals(&clusters) {
            return Some(Decision::Wait(wait_for_rivals(&clusters)));
        }
        if let Some(wait) = wait_for_provisional(&clusters) {
            return Some(Decision::Wait(wait));
        }
        let is_certain = |it: &SeenCluster<'_>| match it.verdict {
            // The cluster of this fleet may be at the other hosts.
            Verdict::Plausible => 2 * it.hosts.len() >= hosts + silent,
            verdict => verdict == Verdict::Ours,
        };
        let newest =
            clusters.iter().filter(|it| it.known.has_leader && is_certain(it)).reduce(|newest, it| {
                let than = OwnCluster { id: newest.known.id, last_token: newest.known.tokens_above };
                if is_newer(&it.known, than) { it } else { newest }
            });
        if let Some((host, cluster)) = newest.and_then(|it| Some((*it.hosts.first()?, it.known.id))) {
            return self
                .wait_for_listing(cluster)
                .or_else(|| Some(Decision::Join { host: host.clone(), cluster }));
        }
        let mut failures = members_of(&clusters);
        if clusters.iter().any(|it| it.known.has_leader) {
            failures.extend(self.view.round.silent.clone());
            let remedy = "start the silent agents, or take them out of the name; with the same AgentBuilder::cluster_name, agents need no witnesses";
            return Some(Decision::wait(
                "waiting for more agents to show which cluster is that of this fleet",
                remedy,
                failures,
            ));
        }
        // Beside another cluster, the newest one may be that of a stray agent.
        clusters.sort_by_key(|seen| seen.known.tokens_above);
        if let [.., older, newest] = &clusters[..]
            && older.known.tokens_above.is_some()
            && !older.known.id.has_same_origin(newest.known.id)
        {
            let remedy = stop_strays(self.view, std::slice::from_ref(newest));
            return Some(Decision::wait("waiting for a leader of one of several clusters", remedy, failures));
        }
        let View { own, round } = self.view;
        let is_in_memory = |agent: &Introduction| agent.member.in_memory;
        let remedy = if !round.listing.is_complete() {
            "start or connect a majority of its voters, which `leasehold status` names; if they have ended for good, see \"Without a \
             quorum\" in the manual's page \"Peer-to-peer\""
        } else if round.agents.values().all(is_in_memory) {
            "start a majority of its voters; in memory they forget it when discovery no longer lists that majority, or else at a restart"
        } else {
            "start a majority of its voters with their data directories"
        };
        let have_all_answered = round.listing.is_complete() && round.silent.is_empty() && !round.is_partial();
        let has_data = round.agents.values().any(|agent| agent.cluster.is_some() && !is_in_memory(agent));
        let suspicion = (have_all_answered && has_data && !own.member.learner_only).then_some(DATA_IS_LOST);
        (!failures.is_empty()).then(|| {
            let wait = Wait::new("waiting for a leader of the existing cluster", remedy, failures);
            Decision::Wait(wait.with_suspicion(suspicion))
        })
    }

    fn by_command(&self) -> Decision {
        let View { own, round } = self.view;
        if own.listed.is_none() || own.member.learner_only {
            let remedy = "give the command to an agent that may vote, and that discovery lists";
            return Decision::wait("this agent can't form a cluster", remedy, Failures::new());
        }
        let hesitating =
            round.agents.iter().filter(|(_, agent)| !round.listing.is_complete() && agent.listed.is_none());
        let reason = "it has new hints, or knows of a cluster that this agent doesn't reach";
        let failures: Failures = map_of(hesitating.map(|(host, _)| (host.clone(), reason.to_owned())));
        if !failures.is_empty() {
            return Decision::wait("waiting for other peers", "if this lasts, see their logs", failures);
        }
        let others = round.agents.iter().filter(|(host, agent)| self.obstacle(host, agent).is_none());
        self.wait_for_hints().unwrap_or_else(|| Decision::Form(self.founders(others.map(|(_, agent)| agent))))
    }

    fn by_itself(&self) -> Decision {
        let View { own, round } = self.view;
        let Some(expect) = own.expect else { return Decision::Wait(self.wait_for_command()) };
        let failures = self.hosts_in_the_way();
        if !failures.is_empty() {
            let remedy = "start them, or take them out of the list (AgentBuilder::discover): a cluster forms only with all of them; \
                          a listed pod or host may have no agent, such as a job with the same label";
            return Decision::Wait(Wait::for_starts(
                "waiting for the agents that discovery lists",
                remedy,
                failures,
            ));
        }
        let everybody = || round.agents.values().chain([own]);
        let expect = everybody().filter_map(|agent| agent.expect).fold(expect, u64::max);
        let voting = everybody().filter(|agent| !agent.member.learner_only);
        let voting: BTreeSet<(&String, NodeId)> =
            voting.map(|agent| (&agent.member.addr, agent.node)).collect();
        let place = voting.iter().position(|(_, node)| *node == own.node);
        // A partial round only chooses the reason to wait, and must not call agents missing that it has left out.
        let found = (voting.len() + round.unasked) as u64;

        // A host that only others list shows that an answer is not the whole list.
        let lacks_hosts = round.listing.is_sample || !round.hosts.is_subset(&round.listing.hosts);
        let steady_time = if lacks_hosts { STEADY_TIME_WITH_SAMPLES } else { STEADY_TIME };
        let steady_time = match (place, voting.first()) {
            (Some(0), _) if found >= expect => steady_time,
            (_, Some((first, _))) if found >= expect => {
                let failures = map_of([((*first).clone(), "it has not asked for a promise yet".to_owned())]);
                let wait = Wait::new(
                    "waiting for the agent that forms the cluster",
                    "if this lasts, see its log",
                    failures,
                );
                let suspicion = if round.is_partial() {
                    Some(OTHER_AGENT_IS_MISSING)
                } else {
                    suspect_nat(&own.member.addr)
                };
                return Decision::Wait(wait.ordinary().with_suspicion(suspicion));
            }
            (Some(place), _) if found > expect / 2 && self.has_seen_voters_replaced() => {
                steady_time + SURVIVOR_TURN.saturating_mul(u32::try_from(place).unwrap_or(u32::MAX))
            }
            _ => {
                let present = voting.iter().map(|(address, _)| ((*address).clone(), "running".to_owned()));
                let what = format!(
                    "waiting for more agents: discovery lists {found} of the {expect} that are expected"
                );
                let remedy = "start more of them, or expect fewer (AgentBuilder::expect)";
                return Decision::Wait(Wait::for_starts(what, remedy, map_of(present)));
            }
        };
        if self.steady_for < steady_time {
            let what = format!("waiting until discovery has listed no new agent for {steady_time:?}");
            return Decision::Wait(Wait::passing(what, Failures::new()));
        }
        Decision::Form(self.founders(round.agents.values()))
    }

    /// A command would form a second cluster if a silent agent has one. Hints are often silent, so they show nothing.
    fn wait_for_command(&self) -> Wait {
        let round = self.view.round;
        let remedy = if !round.listing.is_complete() {
            "at the very first start, run that command once, or call the agent's `init`; don't if there is a cluster that this peer can't reach"
        } else if round.silent.is_empty() {
            "if there is no cluster yet, run that command once, or start the agents with AgentBuilder::expect"
        } else {
            // A list of ports may have spare ones, which never answer.
            let remedy = "start the agents that don't answer, because they may know a cluster; only if none of them has ever run, form the first one with `leasehold init`";
            return match round.former_cluster {
                Some(_) => Wait::new(
                    "waiting for a cluster to join",
                    "start the agents that don't answer",
                    self.missing_agents(),
                ),
                None => Wait::new("waiting for a cluster to join", remedy, self.missing_agents()).ordinary(),
            };
        };
        Wait::new("waiting for a cluster to join, or for `leasehold init`", remedy, self.missing_agents())
            .ordinary()
    }

    /// The names and hosts that keep a cluster from forming by itself, and why.
    fn hosts_in_the_way(&self) -> Failures {
        let View { own, round } = self.view;
        let mut failures = round.listing.failures.clone();
        let silent = round.silent.clone();
        injected!(FormsWithoutListedAgent => let silent = if silent.len() == 1 { Failures::new() } else { silent });
        failures.extend(silent);
        for (host, agent) in &round.agents {
            let reason = self.obstacle(host, agent).or_else(|| self.disagreement(agent));
            failures.extend(reason.map(|reason| (host.clone(), reason)));
        }
        if own.listed.is_none() {
            failures.insert(own.member.addr.clone(), "discovery doesn't list this agent".to_owned());
        }
        failures
    }

    /// Whether the voters that this agent has survived can't be a majority any more.
    fn has_seen_voters_replaced(&self) -> bool {
        injected!(FormsWithoutEvidence => return true);
        let View { own, round } = self.view;
        let everybody = || round.agents.values().chain([own]);
        let sightings = Sightings {
            running: map_of(everybody().map(|agent| (agent.member.agent.clone(), agent.node))),
            taken: everybody().map(|agent| agent.member.addr.clone()).collect(),
            unlisted: BTreeSet::new(),
        };
        self.survived.is_some_and(|voters| voters.are_replaced(&sightings))
    }

    /// Why the agent at this host can't be in a new cluster with this one.
    fn obstacle(&self, host: &str, agent: &Introduction) -> Option<String> {
        let View { own, round } = self.view;
        let name = &agent.member.agent;
        let mut everybody = round.agents.values().chain([own]);
        if agent.cluster.is_some() || self.view.kinship(agent) == Kinship::Stranger {
            Some(OTHER_FLEET.to_owned())
        } else if agent.discover.is_empty() {
            Some("it has founders or members to join; start it with AgentBuilder::discover, too".to_owned())
        } else if agent.listed.is_none() {
            Some("it is starting, or discovery doesn't show it its own address yet".to_owned())
        } else if round.listing.kind == AddressKind::HostAndPort
            && is_loopback(&agent.member.addr)
            && !is_loopback(host)
        {
            let address = &agent.member.addr;
            Some(format!(
                "it has the address {address}, which only its own machine can reach; give it AgentBuilder::advertise"
            ))
        } else if everybody.any(|other| other.member.agent == *name && other.node != agent.node) {
            Some(format!("another agent has its name {}, too; give each one its own", user(name)))
        } else {
            let difference = timing_difference(&own.timing, &agent.timing)?;
            Some(format!(
                "it has another timing ({difference}); give all agents the same (AgentBuilder::timing)"
            ))
        }
    }

    /// Why another agent doesn't agree that a cluster forms by itself now.
    fn disagreement(&self, agent: &Introduction) -> Option<String> {
        injected!(FormsWithoutListedAgent => return None);
        let View { own, round } = self.view;
        if agent.expect.is_none() && !agent.member.learner_only {
            return Some(
                "it expects no number of agents; start it with AgentBuilder::expect, too".to_owned(),
            );
        }
        // With other names, only the same hosts show that it is the same fleet.
        let agrees = match share_a_name(&own.discover, &agent.discover) {
            true => agent.listed.iter().flatten().all(|host| round.hosts.contains(host)),
            false => agent.listed == own.listed,
        };
        (!agrees).then(|| "discovery lists other agents for it than for this one".to_owned())
    }

    /// This agent and these others. An odd number of them votes, and this agent is one of those.
    fn founders<'a>(&'a self, others: impl Iterator<Item = &'a Introduction>) -> Founders {
        let members: BTreeMap<NodeId, Member> =
            map_of(others.chain([self.view.own]).map(|agent| (agent.node, agent.member.clone())));
        let mut candidates: Vec<_> = members
            .iter()
            .filter(|(node, member)| **node != self.view.own.node && !member.learner_only)
            .collect();
        // Only a vote with a data directory survives a power cut.
        candidates.sort_by_key(|(_, member)| member.in_memory);

        let mut voters = vec![self.view.own.node];
        voters.extend(candidates.into_iter().map(|(node, _)| *node));
        let count = voters.len().min(self.voters_max);
        voters.truncate(if count.is_multiple_of(2) { count.saturating_sub(1) } else { count });
        Founders { members, voters: voters.into_iter().collect() }
    }
}

/// Whether two generations of one cluster have a leader.
pub(super) fn has_rivals(clusters: &[SeenCluster<'_>]) -> bool {
    let working = || clusters.iter().filter(|it| it.known.has_leader).map(|it| it.known.id);
    working().any(|one| working().any(|other| one != other && one.has_same_origin(other)))
}

impl Founders {
    /// The longest ttl that one of them allows. The cluster before may have had that setting.
    pub(crate) fn longest_ttl(&self) -> Duration {
        let voting = self.members.values().filter(|member| !member.learner_only);
        Duration::from_millis(voting.map(|member| member.ttl_max_ms).max().unwrap_or(0))
    }
}
