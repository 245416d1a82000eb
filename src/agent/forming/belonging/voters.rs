//! [`Voters`]: whether a majority of the voters has probably ended. Pure.
//!
//! There are two kinds of evidence about a voter:
//!
//! - **Replacement.** An agent with its name answers under another node id, or another node answers at its address.
//! - **Absence.** It is silent, and many answers of a complete list lack it, which once had it.
//!
//! Both make an agent forget its cluster, which is the same as a crash, and safe at any time. Only replacements let it form the next one
//! with fewer agents than expected (`newcomer.rs`).
//!
//! Neither proves that the cluster has ended. An agent that is cut off knows the voters as they were, and the cluster may have gone on
//! with others. To that agent, a voter that gave up its vote and then restarted looks the same as one that crashed.

use std::collections::{BTreeMap, BTreeSet};

use crate::{raft::Member, types::NodeId};

/// The voters of a cluster, as one member knows them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Voters {
    pub(crate) members: BTreeMap<NodeId, Member>,
    /// The sets of which the cluster needs a majority: two during a change.
    pub(crate) sets: Vec<BTreeSet<NodeId>>,
}

/// What an agent has found by asking others. It is one of them itself.
#[derive(Debug, Default)]
pub(crate) struct Sightings {
    /// The node id of each agent that answered, by its name.
    pub(crate) running: BTreeMap<String, NodeId>,
    /// The addresses at which a voter can't be, unless it is among the running ones: another agent answers there.
    pub(crate) taken: BTreeSet<String>,
    /// The addresses that discovery has stopped listing.
    pub(crate) unlisted: BTreeSet<String>,
}

impl Sightings {
    fn is_replaced(&self, node: NodeId, voter: &Member) -> bool {
        self.running.get(&voter.agent).map_or(self.taken.contains(&voter.addr), |present| *present != node)
    }

    fn is_absent(&self, voter: &Member) -> bool {
        !self.running.contains_key(&voter.agent) && self.unlisted.contains(&voter.addr)
    }
}

impl Voters {
    /// Whether too few of them are left, by any evidence.
    pub(crate) fn have_probably_ended(&self, sightings: &Sightings) -> bool {
        self.lack_majority(|node, voter| sightings.is_replaced(node, voter) || sightings.is_absent(voter))
    }

    /// The same by replacements alone, if agents with these names, addresses and node ids run.
    pub(super) fn are_replaced_by<'a>(
        &self,
        agents: impl Iterator<Item = (&'a String, &'a String, NodeId)>,
    ) -> bool {
        let mut sightings = Sightings::default();
        for (name, address, node) in agents {
            sightings.running.insert(name.clone(), node);
            sightings.taken.insert(address.clone());
        }

        // A voter with a data directory may come back.
        self.lack_majority(|node, voter| voter.in_memory && sightings.is_replaced(node, voter))
    }

    fn lack_majority(&self, has_ended: impl Fn(NodeId, &Member) -> bool) -> bool {
        let is_left = |node: &&NodeId| self.members.get(node).is_none_or(|voter| !has_ended(**node, voter));
        self.sets.iter().any(|set| set.iter().filter(is_left).count() <= set.len() / 2)
    }
}
