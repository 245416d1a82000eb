//! [`Founders`]: the agents with discovery that form a cluster, and which of them vote.

use std::collections::{BTreeMap, BTreeSet};

use super::{kinship::View, whole_round::WholeRound};
use crate::{
    raft::Member,
    rpc::Introduction,
    types::{NodeId, map_of},
};

/// The fields are private, so that only a whole round gives founders.
#[derive(Debug, PartialEq)]
pub(crate) struct Founders {
    members: BTreeMap<NodeId, Member>,
    voters: BTreeSet<NodeId>,
}

impl Founders {
    /// This agent, and the others that can take part. An odd number of them votes, and this agent is one of those.
    pub(super) fn choose(
        whole: WholeRound<'_>,
        voters_max: usize,
        can_take_part: impl Fn(&str, &Introduction) -> bool,
    ) -> Self {
        let View { own, round } = whole.view();
        let others = round.agents.iter().filter(|(host, agent)| can_take_part(host, agent));
        let everybody = others.map(|(_, agent)| agent).chain([own]);
        let members = map_of(everybody.map(|agent| (agent.node, agent.member.clone())));

        // Only a vote with a data directory survives a power cut.
        let mut candidates: Vec<_> =
            members.iter().filter(|(node, member)| **node != own.node && !member.learner_only).collect();
        candidates.sort_by_key(|(_, member)| member.in_memory);

        let mut voters = vec![own.node];
        voters.extend(candidates.into_iter().map(|(node, _)| *node));
        let count = voters.len().min(voters_max);
        voters.truncate(if count.is_multiple_of(2) { count.saturating_sub(1) } else { count });
        Self { members, voters: voters.into_iter().collect() }
    }

    pub(crate) fn members(&self) -> &BTreeMap<NodeId, Member> {
        &self.members
    }

    pub(crate) fn voters(&self) -> &BTreeSet<NodeId> {
        &self.voters
    }
}
