//! What an agent without a cluster does next. It gets the answers of one round.
//!
//! Such an agent can't tell "there is no cluster" from "I can't reach the cluster". So no timeout ever forms one. It forms:
//!
//! - **by itself,** if at least the expected number of agents is listed, *all* hosts that any of them lists answer, none knows a
//!   cluster, and no host has been added for a moment. The agent with the first address is the coordinator;
//! - **by a survivor,** on the same conditions with a majority of the expected number, if other agents have replaced a majority of the
//!   voters that it knew (`voters.rs`). Silence isn't enough: otherwise a voter that is cut off and one new agent would form a second cluster. The survivor is
//!   the coordinator;
//! - **by command,** with any number of agents, on the same conditions for the listed hosts. The agent that got the command is the
//!   coordinator.
//!
//! With only hints, nothing is listed, so a cluster forms only by command. That waits until the hints of every peer that
//! answers have settled, and none of them knows of a cluster. A silent hint blocks nothing, but a silent member to join does.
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
//! A new cluster has the promise of every listed agent, and an agent that knows a cluster promises nothing. So no
//! member of an older cluster runs, or it has forgotten that cluster, which is the same as a crash. The older cluster's last
//! renewal was before the promises, and none of its leases is longer than `ttl_max` (`fleet/ttl_limit.rs`). The new cluster grants nothing
//! for that long. Its tokens start above the present time (`fleet/first_token.rs`).
//!
//! An older cluster can also return, with a majority of its data directories. Its members ask the listed agents before they vote
//! (`opening.rs`). So it is assumed as well that a member of the newer cluster answers them then. `coverage.rs` keeps
//! agents from voting that a list lacks, or whose storage is of the other kind.
//!
//! If each answer of the name service has only some of the hosts, the listing is the union of many answers of many agents
//! (`fleet/answers.rs`). Then the assumption is only probable.
//!
//! A listing lacks the IPv6 addresses of a name that also has IPv4 addresses, and a cluster may run only there. So those must answer
//! as well, unless their port is closed, or they belong to an agent that has answered over IPv4. A lookup counts as failed if the
//! query for one kind of record has (`transport/dual_stack.rs`).
//!
//! Beyond the assumptions there can be two clusters. The tokens of the newer one are larger, so storage that checks them rejects the
//! older one's holders, and the older one stops when they meet (`member.rs`).

use std::{collections::BTreeSet, time::Duration};

use super::{
    coverage,
    founders::Founders,
    kinship::{Kinship, SeenCluster, Verdict, View, has_complete_list, share_a_name},
    reasons::{Hindrance, Hindrances, Wait, WaitFor, failed},
    succession::{OwnCluster, is_newer, members_of, strays},
    voters::Voters,
    whole_round::WholeRound,
};
use crate::{
    agent::{fleet::loopback::is_loopback, membership::manager::timing_difference},
    config::AddressKind,
    rpc::Introduction,
    runtime::injected_bug::injected,
    types::{ClusterId, NodeId, map_of},
};

/// A cluster forms by itself when no host has been added for this long. That gives each agent several answers. Plain
/// addresses need none.
pub(crate) const STEADY_TIME: Duration = Duration::from_secs(1);
/// The same if the answers have only some of the hosts.
pub(crate) const STEADY_TIME_WITH_CAPPED_ANSWERS: Duration = Duration::from_secs(5);
/// Survivors don't know of each other. So each waits this long for every agent with an earlier address.
const SURVIVOR_TURN: Duration = Duration::from_secs(1);

/// What a newcomer does after a round.
#[derive(Debug, PartialEq)]
pub(crate) enum Decision {
    Wait(Wait),
    /// It asks these agents for their promises.
    Form(Founders),
    /// It joins the cluster of the agent at this host.
    Join {
        host: String,
        cluster: ClusterId,
    },
}

/// An agent without a cluster, and what it has learned.
pub(crate) struct Newcomer<'a> {
    pub(crate) view: View<'a>,
    pub(crate) voters_max: usize,
    pub(crate) allows_even_voters: bool,
    /// Whether an operator has told this agent to form a cluster.
    pub(crate) is_commanded: bool,
    /// The time since a round had a host that the one before had not.
    pub(crate) steady_for: Duration,
    /// The voters of the cluster that this agent has forgotten.
    pub(crate) survived: Option<&'a Voters>,
    /// See [`Stance::is_kept_out`](super::Stance::is_kept_out).
    pub(crate) is_kept_out: bool,
    /// The listed hosts and names, or the members to join beside hints, that have not answered.
    pub(crate) missing_answers: Hindrances,
    /// From where a member of any cluster calls this agent, and its description.
    pub(crate) caller: Option<(String, Hindrance)>,
}

impl Newcomer<'_> {
    pub(crate) fn decide(&self) -> Decision {
        if let Some(decision) = self.existing_cluster() {
            return decision;
        }

        if self.is_kept_out {
            return Decision::Wait(WaitFor::ReturnOfDurableVoters.into());
        }

        let others = self.view.round.agents.iter();
        let others = others
            .filter(|(host, agent)| matches!(self.obstacle(host, agent), None | Some(Hindrance::Starting)));
        let wait = coverage::wait_to_form(self.view, others).or_else(|| {
            if self.is_commanded { self.wait_to_form_by_command() } else { self.wait_to_form_by_itself() }
        });
        if let Some(wait) = wait {
            let wait = if self.caller.is_some() { self.wait_for_caller(Some(wait)) } else { wait };
            return Decision::Wait(wait);
        }

        // A host that was not asked may know a cluster.
        match WholeRound::of(self.view) {
            Some(whole) => self.form(whole),
            None => Decision::Wait(WaitFor::WholeRound.into()),
        }
    }

    /// The only way to a new cluster. No answer of the round speaks against one.
    fn form(&self, whole: WholeRound<'_>) -> Decision {
        // A complete list may have an address that a member of another fleet had, and that fleet calls it for minutes.
        if self.caller.is_some() && !self.view.round.listing.is_complete() {
            return Decision::Wait(self.wait_for_caller(None));
        }

        Decision::Form(Founders::choose(whole, self.voters_max, self.allows_even_voters, |host, agent| {
            self.obstacle(host, agent).is_none()
        }))
    }

    /// While a member calls, no wait may advise a command. Only an agent that needs none still tells its `other` wait.
    fn wait_for_caller(&self, other: Option<Wait>) -> Wait {
        let mut wait = match other {
            Some(Wait { reason, hosts }) if self.view.own.expect.is_some() => {
                WaitFor::ClusterOfCaller { beside: Some(Box::new(reason)) }.at(hosts)
            }
            _ => WaitFor::ClusterOfCaller { beside: None }.at(self.missing_agents()),
        };
        wait.hosts.extend(self.caller.clone());
        wait
    }

    /// The addresses at which no agent of this fleet has answered, and why.
    fn missing_agents(&self) -> Hindrances {
        let round = self.view.round;
        map_of(round.useless_hints.clone().into_iter().chain(round.silent.clone()))
    }

    /// Whether this agent may take part in a new cluster, as far as its contacts show. With only hints, the others wait for that.
    pub(crate) fn is_ready_to_form(&self) -> bool {
        self.existing_cluster().is_none()
            && self.caller.is_none()
            && self.view.round.wait_for_hints().is_none()
    }

    /// Joins the newest cluster of this fleet that has a leader. Waits for one that has none.
    fn existing_cluster(&self) -> Option<Decision> {
        let clusters = self.possible_clusters();
        if clusters.is_empty() {
            return None;
        }

        // Only an operator can choose between rivals.
        if has_rivals(&clusters) {
            return Some(Decision::Wait(WaitFor::EndOfRivals.at(members_of(&clusters))));
        }

        Some(match self.cluster_to_join(&clusters) {
            Some((host, cluster)) => coverage::wait_to_join(self.view, cluster)
                .map_or(Decision::Join { host, cluster }, Decision::Wait),
            None => Decision::Wait(self.wait_for_leader(clusters)),
        })
    }

    /// Whether this agent is in memory, and the cluster of its fleet has durable voters. They count also without a leader.
    pub(super) fn meets_durable_voters(&self) -> bool {
        let clusters = self.possible_clusters();
        let to_join = self.cluster_to_join(&clusters).map(|(_, cluster)| cluster);

        // A stale address of another fleet must not block this one for good.
        let mut certain =
            clusters.iter().filter(|seen| seen.verdict == Verdict::Ours || Some(seen.known.id) == to_join);
        certain.any(|seen| coverage::is_kept_out_of(self.view, seen.known.id))
    }

    /// The clusters that may be that of this fleet.
    fn possible_clusters(&self) -> Vec<SeenCluster<'_>> {
        // A plausible cluster counts only if agents of this fleet vouch for no other.
        let mut clusters = self.view.clusters();
        let is_vouched =
            |seen: &SeenCluster<'_>| matches!(seen.verdict, Verdict::Ours | Verdict::Unconfirmed);
        if clusters.iter().any(is_vouched) {
            clusters.retain(is_vouched);
        } else {
            clusters.retain(|seen| seen.verdict == Verdict::Plausible);
        }

        // The rehearsal of a recovery may only have called this agent.
        let in_source: Vec<ClusterId> =
            clusters.iter().filter(|seen| seen.is_in_source).map(|seen| seen.known.id).collect();
        clusters.retain(|seen| {
            seen.is_in_source
                || self.view.round.former_cluster == Some(seen.known.id)
                || !in_source.iter().any(|other| other.has_same_origin(seen.known.id))
        });
        clusters
    }

    /// The newest of these clusters that has a leader and is certainly of this fleet, with one of its hosts.
    fn cluster_to_join(&self, clusters: &[SeenCluster<'_>]) -> Option<(String, ClusterId)> {
        let round = self.view.round;
        let with_cluster = round.agents.values().filter(|agent| agent.cluster.is_some()).count();
        let is_certain = |seen: &SeenCluster<'_>| match seen.verdict {
            // The cluster of this fleet may be at the other hosts.
            Verdict::Plausible => 2 * seen.hosts.len() >= with_cluster + round.silent.len(),
            verdict => verdict == Verdict::Ours,
        };

        let working = clusters.iter().filter(|seen| seen.known.has_leader && is_certain(seen));
        let newest = working.reduce(|newest, seen| {
            let than = OwnCluster { id: newest.known.id, last_token: newest.known.tokens_above };
            if is_newer(&seen.known, than) { seen } else { newest }
        })?;
        Some(((*newest.hosts.first()?).clone(), newest.known.id))
    }

    /// Why the agent joins none of these clusters.
    fn wait_for_leader(&self, mut clusters: Vec<SeenCluster<'_>>) -> Wait {
        let round = self.view.round;
        let mut hosts = members_of(&clusters);
        if clusters.iter().any(|seen| seen.known.has_leader) {
            hosts.extend(round.silent.clone());
            return WaitFor::Witnesses.at(hosts);
        }

        // Beside another cluster, the newest one may be that of a stray agent.
        clusters.sort_by_key(|seen| seen.known.tokens_above);
        if let [.., older, newest] = &clusters[..]
            && older.known.tokens_above.is_some()
            && !older.known.id.has_same_origin(newest.known.id)
        {
            return WaitFor::LeaderOfOneOfSeveral(strays(self.view, std::slice::from_ref(newest))).at(hosts);
        }

        if !round.listing.is_complete() {
            WaitFor::LeaderAmongHints.at(hosts)
        } else if round.agents.values().all(|agent| agent.member.in_memory || agent.cluster.is_none()) {
            WaitFor::LeaderInMemory.at(hosts)
        } else {
            WaitFor::LeaderWithData { may_be_lost: WholeRound::of(self.view).is_some_and(may_have_lost_data) }
                .at(hosts)
        }
    }

    /// `None` if no answer speaks against the operator's command.
    fn wait_to_form_by_command(&self) -> Option<Wait> {
        let View { own, round } = self.view;
        if round.is_unlisted() || own.member.learner_only {
            return Some(WaitFor::CommandAtOtherAgent.into());
        }

        let in_the_way = self.hosts_in_the_way();
        if !in_the_way.is_empty() {
            return Some(WaitFor::ListedAgents.at(in_the_way));
        }

        // The hints of another peer may lead to a cluster, and so may those that are still on their way.
        let hesitating = round.agents.iter().filter(|(_, agent)| !agent.is_ready_to_form());
        let hesitating = map_of(hesitating.map(|(host, _)| (host.clone(), Hindrance::NotReadyToForm)));
        if !round.listing.is_complete() && !hesitating.is_empty() {
            return Some(WaitFor::ReadyPeers.at(hesitating));
        }
        round.wait_for_hints()
    }

    /// `None` if no answer speaks against a new cluster, with this agent as its coordinator.
    fn wait_to_form_by_itself(&self) -> Option<Wait> {
        let View { own, round } = self.view;
        let Some(expect) = own.expect else { return Some(self.wait_for_command()) };
        let in_the_way = self.hosts_in_the_way();
        if !in_the_way.is_empty() {
            return Some(WaitFor::ListedAgents.at(in_the_way));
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
        let lacks_hosts = round.listing.is_capped || !round.hosts.is_subset(&round.listing.hosts);
        let steady_time = if lacks_hosts {
            STEADY_TIME_WITH_CAPPED_ANSWERS
        } else if round.listing.is_plain {
            Duration::ZERO
        } else {
            STEADY_TIME
        };
        let steady_time = match (place, voting.first()) {
            (Some(0), _) if found >= expect => steady_time,
            (_, Some((first, _))) if found >= expect => {
                let reason = WaitFor::Coordinator {
                    own_address: own.member.addr.clone(),
                    has_asked_all: !round.is_partial(),
                };
                return Some(reason.at(map_of([((*first).clone(), Hindrance::NoPlanYet)])));
            }
            (Some(place), _) if found > expect / 2 && self.has_seen_voters_replaced() => {
                steady_time + SURVIVOR_TURN.saturating_mul(u32::try_from(place).unwrap_or(u32::MAX))
            }
            _ => {
                let present = voting.iter().map(|(address, _)| ((*address).clone(), Hindrance::Running));
                return Some(WaitFor::ExpectedAgents { found, expect }.at(map_of(present)));
            }
        };

        if self.steady_for < steady_time {
            return Some(WaitFor::SteadyListing(steady_time).into());
        }
        None
    }

    /// A command would fail while a listed agent is silent. Hints are often silent, so they show nothing.
    fn wait_for_command(&self) -> Wait {
        let round = self.view.round;
        let reason = if !round.listing.is_complete() {
            WaitFor::CommandWithHints
        } else if round.silent.is_empty() {
            WaitFor::Command
        } else {
            WaitFor::ListedAgents
        };
        reason.at(self.missing_agents())
    }

    /// The names and hosts that keep a cluster from forming, by itself or by command, and why. Silence is no consent.
    fn hosts_in_the_way(&self) -> Hindrances {
        injected!(InitIgnoresSilence => if self.is_commanded { return Hindrances::new() });
        injected!(FormsAfterTimeout => if self.is_commanded { return Hindrances::new() });
        let View { own, round } = self.view;
        if !round.listing.is_complete() {
            return self.missing_answers.clone();
        }

        let mut failures = failed(&round.listing.failures);
        let silent = round.silent.clone();
        injected!(FormsWithoutListedAgent => let silent = if silent.len() == 1 { Hindrances::new() } else { silent });
        failures.extend(silent);
        for (host, agent) in &round.agents {
            let reason = self.obstacle(host, agent).or_else(|| self.disagreement(agent));
            failures.extend(reason.map(|reason| (host.clone(), reason)));
        }
        if round.is_unlisted() {
            failures.insert(own.member.addr.clone(), Hindrance::ThisAgentIsUnlisted);
        }
        failures
    }

    /// Whether the voters that this agent has survived can't be a majority any more.
    fn has_seen_voters_replaced(&self) -> bool {
        injected!(FormsWithoutEvidence => return true);
        self.survived.is_some_and(|voters| voters.are_replaced_in(self.view))
    }

    /// Why the agent at this host can't be in a new cluster with this one.
    fn obstacle(&self, host: &str, agent: &Introduction) -> Option<Hindrance> {
        let View { own, round } = self.view;
        let name = &agent.member.agent;
        let mut everybody = round.agents.values().chain([own]);
        if agent.cluster.is_some() || self.view.kinship(agent) == Kinship::Stranger {
            Some(Hindrance::OtherFleet)
        } else if !agent.is_ready_to_form() {
            Some(Hindrance::Starting)
        } else if round.listing.kind == AddressKind::HostAndPort
            && is_loopback(&agent.member.addr)
            && !is_loopback(host)
        {
            Some(Hindrance::LoopbackAddress(agent.member.addr.clone()))
        } else if everybody.any(|other| other.member.agent == *name && other.node != agent.node) {
            Some(Hindrance::DuplicateName(name.clone()))
        } else {
            let difference = timing_difference(&own.timing, &agent.timing)?;
            Some(Hindrance::OtherTiming { difference })
        }
    }

    /// Why another agent doesn't agree that a cluster forms now.
    fn disagreement(&self, agent: &Introduction) -> Option<Hindrance> {
        injected!(FormsWithoutListedAgent => return None);
        let View { own, round } = self.view;
        if agent.expect.is_none() && !agent.member.learner_only && !self.is_commanded {
            return Some(Hindrance::NoExpectedNumber);
        }

        // A peer with only hints lists nothing, so it has no say in a command.
        if self.is_commanded && !has_complete_list(agent) {
            return None;
        }

        // With other names, only the same hosts show that it is the same fleet.
        let theirs = agent.listed_hosts().unwrap_or_default();
        let agrees = match share_a_name(&own.discover, &agent.discover) {
            true => theirs.iter().all(|host| round.hosts.contains(host)),
            false => !round.is_unlisted() && theirs.iter().eq(&round.listing.hosts),
        };
        if agrees { None } else { Some(Hindrance::OtherListing) }
    }
}

/// Whether a lasting lack of a leader would show that most voters have lost their data directories.
fn may_have_lost_data(whole: WholeRound<'_>) -> bool {
    let View { own, round } = whole.view();
    let members = || round.agents.values().filter(|agent| agent.cluster.is_some());
    let has_data = members().any(|member| !member.member.in_memory);

    // Members that still check their directories with each other have had no election. A single one waits there for ever.
    let is_starting = |member: &Introduction| member.standing.is_some_and(|standing| !standing.is_running);
    let are_about_to_vote = members().count() > 1 && members().any(is_starting);

    round.silent.is_empty() && has_data && !are_about_to_vote && !own.member.learner_only
}

/// Whether two generations of one cluster have a leader.
pub(super) fn has_rivals(clusters: &[SeenCluster<'_>]) -> bool {
    let working = || clusters.iter().filter(|it| it.known.has_leader).map(|it| it.known.id);
    working().any(|one| working().any(|other| one != other && one.has_same_origin(other)))
}
