//! [`Survey`]: what the given agents, and all other members that they know, have answered once.
//!
//! The answers disagree. An agent can be behind, belong to another cluster, or answer at several addresses, and a leader
//! still counts a voter that has just ended. This file has the rules that make one picture of them, without I/O.
//!
//! | file | job |
//! | --- | --- |
//! | `rounds.rs` | takes a survey: which agents are asked, and in which order |
//! | `questions.rs` | asks one agent, at its address and through the connected agent |
//! | `time_limit.rs` | how long an answer may take |
//! | `stopwatch.rs` | which time counts |

mod questions;
mod rounds;
mod stopwatch;
mod time_limit;

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use leasehold::{
    errors::ReadError,
    leases::JobInfo,
    members::{ClusterHealth, MemberRole, MemberStatus, Slowdown, StatusReport},
};

use crate::connect::NotConnected;

/// How many agents are asked for the health. Each of them asks the leader.
const HEALTH_SOURCES_MAX: usize = 16;

/// What an agent has answered.
pub(super) struct Answer {
    pub(super) status: StatusReport,
    /// The expiry of the certificate that it presented.
    pub(super) expiry: Option<DateTime<Utc>>,
    pub(super) slowdowns: Vec<Slowdown>,
    /// Whether it has answered at its address. Otherwise another agent has passed the answer on.
    pub(super) is_direct: bool,
}

pub(super) type StatusResult = Result<Answer, ReadError>;

/// What the agents have answered.
#[derive(Default)]
pub(super) struct Survey {
    /// One for each agent, by its address.
    pub(super) results: Vec<(String, StatusResult)>,
    /// The addresses of the given agents.
    pub(super) asked: BTreeSet<String>,
    /// The status with the latest membership, in the cluster of the connected agent.
    pub(super) latest: Option<StatusReport>,
    /// `None` if no leader with a majority has answered.
    pub(super) health: Option<ClusterHealth>,
    /// The scheduled jobs. `None` without a majority.
    pub(super) jobs: Option<Result<Vec<JobInfo>, ReadError>>,
    /// Why no agent has told its status.
    pub(super) failure: Option<NotConnected>,
}

impl Survey {
    /// The members, as far as the agents know them.
    pub(super) fn members(&self) -> impl Iterator<Item = &MemberStatus> {
        self.latest.iter().flat_map(|status| &status.members)
    }

    /// The member with this address. Of several, a voter.
    pub(super) fn member_at(&self, address: &str) -> Option<&MemberStatus> {
        self.members().filter(|member| member.address == address).max_by_key(|member| member.voter)
    }

    /// Whether the member has answered at no address, or has stopped.
    pub(super) fn is_missing(&self, member: &MemberStatus) -> bool {
        !statuses(&self.results).any(|(_, status)| status.node == member.node && status.stopped.is_none())
    }

    /// The health of this agent's cluster, unless the agent is cut off from it.
    pub(super) fn health_for(&self, status: &StatusReport) -> Option<&ClusterHealth> {
        let is_same_cluster = self.latest.as_ref()?.cluster == status.cluster;
        self.health.as_ref().filter(|_| is_same_cluster && status.has_quorum)
    }

    /// Keeps one result for each agent that has answered: that at its own address, or else the first one.
    fn remove_aliases(&mut self) {
        let mut aliases = BTreeSet::new();
        for (address, status) in statuses(&self.results) {
            let addresses_of_agent = statuses(&self.results)
                .filter(|(_, other)| other.cluster == status.cluster && other.node == status.node)
                .map(|(address, _)| address);
            let kept = addresses_of_agent.min_by_key(|other| **other != status.address).unwrap_or(address);
            if kept == address {
                continue;
            }

            // The exit code depends on the given agents, under whichever name they were given.
            if self.asked.contains(address) {
                self.asked.insert(kept.clone());
            }
            aliases.insert(address.clone());
        }

        self.results.retain(|(address, _)| !aliases.contains(address));
    }

    /// Lowers the leader's figures to the voters that have answered. The leader counts a voter for a moment after its end.
    fn discount_missing_voters(&mut self) {
        let present = self.members().filter(|member| member.voter && !self.is_missing(member)).count();
        let Some(health) = &mut self.health else { return };

        let quorum = health.voters / 2 + 1;
        if present < quorum {
            self.health = None;
            return;
        }

        // The zone of a missing voter is unknown here, so the leader's promise may no longer hold.
        if present < health.reachable_voters && health.survives_zone_loss == Some(true) {
            health.survives_zone_loss = None;
        }
        health.reachable_voters = health.reachable_voters.min(present);
        health.caught_up_voters = health.caught_up_voters.min(present);
        health.failure_tolerance = health.failure_tolerance.min(present - quorum);
    }
}

/// The statuses among the results, with the addresses at which they were asked for.
pub(super) fn statuses(results: &[(String, StatusResult)]) -> impl Iterator<Item = (&String, &StatusReport)> {
    results.iter().filter_map(|(address, result)| Some((address, &result.as_ref().ok()?.status)))
}

/// Whether the agent belongs to a majority. A follower learns up to an election timeout late that its leader has lost it.
pub(super) fn has_quorum(status: &StatusReport, results: &[(String, StatusResult)]) -> bool {
    let mut leaders = statuses(results).filter(|(_, other)| Some(other.node) == status.leader);
    status.has_quorum && leaders.all(|(_, leader)| leader.has_quorum)
}

/// The status with the latest membership, in the cluster of the `first` one. An agent without a quorum may have missed changes.
fn latest<'a>(first: &'a StatusReport, results: &'a [(String, StatusResult)]) -> &'a StatusReport {
    statuses(results)
        .map(|(_, status)| status)
        .filter(|status| status.cluster == first.cluster)
        .max_by_key(|status| (status.has_quorum, status.applied))
        .unwrap_or(first)
}

/// The addresses of the agents to ask for the health of the cluster of `latest`, the best one first.
fn health_sources<'a>(latest: &StatusReport, results: &'a [(String, StatusResult)]) -> Vec<&'a String> {
    let mut sources = Vec::new();
    for (address, result) in results {
        if let Ok(Answer { status, is_direct: true, .. }) = result
            && status.cluster == latest.cluster
            && has_quorum(status, results)
        {
            // An older release tells less, so the release counts more than the role.
            let rank = (status.version == env!("CARGO_PKG_VERSION"), status.role == MemberRole::Leader);
            sources.push((rank, address));
        }
    }

    sources.sort();
    sources.into_iter().rev().take(HEALTH_SOURCES_MAX).map(|(_, address)| address).collect()
}

#[cfg(test)]
mod tests {
    use leasehold::members::ClusterId;

    use super::*;
    use crate::commands::status::wait::tests::status;

    /// The result at an address, of a follower with a quorum that `change` makes into something else.
    fn answer(address: &str, node: u64, change: impl FnOnce(&mut Answer)) -> (String, StatusResult) {
        let mut answer =
            Answer { status: status(node, true), expiry: None, slowdowns: Vec::new(), is_direct: true };
        change(&mut answer);
        (address.to_owned(), Ok(answer))
    }

    fn in_other_cluster(answer: &mut Answer) {
        answer.status.cluster = ClusterId::from_bits(2);
        answer.status.applied = 99;
    }

    #[test]
    fn agent_with_several_addresses_has_one_result_which_counts_as_asked() {
        let results = vec![
            answer("alias:7100", 1, |_| {}),
            answer("host-1:7100", 1, |_| {}),
            answer("first:7100", 2, |_| {}),
            answer("second:7100", 2, |_| {}),
            answer("foreign:7100", 1, in_other_cluster),
        ];
        let mut survey = Survey { results, asked: ["alias:7100".to_owned()].into(), ..Survey::default() };
        survey.remove_aliases();

        let kept: Vec<_> = survey.results.iter().map(|(address, _)| address).collect();
        assert_eq!(kept, ["host-1:7100", "first:7100", "foreign:7100"]);
        assert!(survey.asked.contains("host-1:7100") && !survey.asked.contains("first:7100"));
    }

    #[test]
    fn latest_membership_comes_from_a_quorum_of_the_connected_cluster() {
        let results = [
            answer("a", 1, |answer| answer.status.applied = 5),
            answer("b", 2, |answer| answer.status.applied = 4),
            answer("c", 3, |answer| {
                answer.status.applied = 6;
                answer.status.has_quorum = false;
            }),
            answer("d", 4, in_other_cluster),
        ];
        assert_eq!(latest(&status(2, true), &results).applied, 5);
    }

    #[test]
    fn health_comes_from_this_release_then_from_the_leader_and_only_from_a_reachable_quorum() {
        let results = [
            answer("follower", 1, |_| {}),
            answer("a leader", 2, |answer| answer.status.role = MemberRole::Leader),
            answer("upgraded", 3, |answer| answer.status.version = env!("CARGO_PKG_VERSION").to_owned()),
            answer("passed on", 4, |answer| answer.is_direct = false),
            answer("cut off", 5, |answer| answer.status.has_quorum = false),
            answer("foreign", 6, in_other_cluster),
        ];
        assert_eq!(health_sources(&status(1, true), &results), ["upgraded", "a leader", "follower"]);
    }
}
