//! [`Voters`]: whether a majority of the voters has probably ended. Pure.
//!
//! A member that hears no leader must choose between waiting and forgetting its cluster (`member.rs`). Silence alone is
//! no reason to forget, because the member may be cut off. So it looks for evidence about each voter:
//!
//! | the voter is | if |
//! | --- | --- |
//! | *replaced* | an agent with its name answers under another node id, or another node answers at its address |
//! | *absent* | it is silent, and many answers of a complete list lack it, which once had it |
//! | *ended* | it is replaced or absent |
//!
//! An agent forgets its cluster when so many voters have ended that no majority is left. For that cluster, this is the
//! same as a crash. Only replaced voters let the agent form the next cluster with fewer agents than expected
//! (`newcomer.rs`).
//!
//! # No proof
//!
//! No evidence proves that the cluster has ended. An agent that is cut off knows the voters as they were, and the
//! cluster may have gone on with others. To that agent, a voter that gave up its vote and then restarted looks the same
//! as one that crashed.

use std::collections::{BTreeMap, BTreeSet};

use super::kinship::View;
use crate::{raft::Member, types::NodeId};

/// The voters of a cluster, as one member knows them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Voters {
    pub(crate) members: BTreeMap<NodeId, Member>,
    /// The sets of which the cluster needs a majority: two during a change.
    pub(crate) sets: Vec<BTreeSet<NodeId>>,
}

/// What an agent has found by asking others. The agent itself is among the running ones.
#[derive(Debug, Default)]
pub(crate) struct Sightings {
    /// The node id of each agent that answered, by its name.
    pub(crate) running: BTreeMap<String, NodeId>,
    /// The addresses at which a voter can't be, unless it is among the running ones: another agent answers there.
    pub(crate) taken: BTreeSet<String>,
    /// The addresses that discovery has stopped listing.
    pub(crate) unlisted: BTreeSet<String>,
}

fn everybody(View { own, round }: View<'_>) -> impl Iterator<Item = (&String, &String, NodeId)> {
    round.agents.values().chain([own]).map(|agent| (&agent.member.agent, &agent.member.addr, agent.node))
}

impl Sightings {
    /// Agents with these names, addresses and node ids run.
    fn of<'a>(agents: impl Iterator<Item = (&'a String, &'a String, NodeId)>) -> Self {
        let mut sightings = Self::default();
        for (name, address, node) in agents {
            sightings.running.insert(name.clone(), node);
            sightings.taken.insert(address.clone());
        }
        sightings
    }

    fn is_replaced(&self, node: NodeId, voter: &Member) -> bool {
        self.running.get(&voter.agent).map_or(self.taken.contains(&voter.addr), |present| *present != node)
    }

    fn has_ended(&self, node: NodeId, voter: &Member) -> bool {
        self.is_replaced(node, voter) || self.is_absent(voter)
    }

    fn is_absent(&self, voter: &Member) -> bool {
        !self.running.contains_key(&voter.agent) && self.unlisted.contains(&voter.addr)
    }
}

impl Voters {
    /// Whether a restart of all agents would leave no majority.
    pub(crate) fn are_mostly_in_memory(&self) -> bool {
        !self.members.is_empty() && self.lack_majority(|_, voter| voter.in_memory)
    }

    /// Whether so many voters are replaced or absent that no majority is left.
    pub(crate) fn have_probably_ended(&self, sightings: &Sightings) -> bool {
        self.lack_majority(|node, voter| sightings.has_ended(node, voter))
    }

    /// The same as [`are_replaced_by`](Self::are_replaced_by) for the agents in this round.
    pub(super) fn are_replaced_in(&self, view: View<'_>) -> bool {
        self.are_replaced_by(everybody(view))
    }

    /// Whether too few voters are left by replacements alone, if agents with these names, addresses and node ids run.
    pub(super) fn are_replaced_by<'a>(
        &self,
        agents: impl Iterator<Item = (&'a String, &'a String, NodeId)>,
    ) -> bool {
        let sightings = Sightings::of(agents);

        // A voter with a data directory may come back.
        self.lack_majority(|node, voter| voter.in_memory && sightings.is_replaced(node, voter))
    }

    fn lack_majority(&self, has_ended: impl Fn(NodeId, &Member) -> bool) -> bool {
        let is_left = |node: &&NodeId| self.members.get(node).is_none_or(|voter| !has_ended(**node, voter));
        self.sets.iter().any(|set| set.iter().filter(is_left).count() <= set.len() / 2)
    }
}
