//! [`Founders`]: the agents that form a cluster, and which of them vote.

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
    /// This agent, and the others that can take part. This agent is one of the voters, whose number is odd unless
    /// `allows_even`.
    pub(super) fn choose(
        whole: WholeRound<'_>,
        voters_max: usize,
        allows_even: bool,
        can_take_part: impl Fn(&str, &Introduction) -> bool,
    ) -> Self {
        let View { own, round } = whole.view();
        let others = round.agents.iter().filter(|(host, agent)| can_take_part(host, agent));
        let everybody = others.map(|(_, agent)| agent).chain([own]);
        let members = map_of(everybody.map(|agent| (agent.node, agent.member.clone())));

        let candidates = members.iter().filter(|(node, member)| **node != own.node && !member.learner_only);
        let mut voters = vec![own.node];
        voters.extend(candidates.map(|(node, _)| *node));
        voters.truncate(voters_max);
        if voters.len().is_multiple_of(2) && !allows_even {
            voters.pop();
        }
        Self { members, voters: voters.into_iter().collect() }
    }

    pub(crate) fn members(&self) -> &BTreeMap<NodeId, Member> {
        &self.members
    }

    pub(crate) fn voters(&self) -> &BTreeSet<NodeId> {
        &self.voters
    }
}
