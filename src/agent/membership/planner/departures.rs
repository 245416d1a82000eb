//! The changes for a member that stops, leaves or is removed.

use std::collections::BTreeSet;

use super::{ChangeReason, ClusterView, MemberView, MembershipChange, remove_learner};
use crate::types::{NodeId, sort_by_key};

impl ClusterView<'_> {
    /// The change that removes a member on request. A learner takes its vote if one is available. `None` if the removal
    /// could cost the quorum, or if the member leads: it must transfer leadership first.
    ///
    /// If an even number of voters would remain, one more becomes a learner, unless fewer than `voters_min` would remain then.
    pub(crate) fn removal_of(&self, node: NodeId, voters_min: usize) -> Option<MembershipChange> {
        if !self.members.get(&node)?.is_voter {
            return Some(remove_learner(node, ChangeReason::Requested));
        }
        let change = self.without_voter(node, self.votes_to_odd(voters_min))?;
        Some(MembershipChange { remove: [node].into(), ..change })
    }

    /// The same for a member in memory that stops. An odd number of voters always remains: they tolerate no fewer failures
    /// than one more, and the crash of the new learner costs nothing.
    pub(crate) fn stop_in_memory(&self, node: NodeId) -> Option<MembershipChange> {
        self.removal_of(node, 0)
    }

    /// The same for a voter in memory that goes on as a learner.
    pub(crate) fn standby_in_memory(&self, node: NodeId) -> Option<MembershipChange> {
        self.without_voter(*self.voters().get(&node)?, self.votes_to_odd(0))
    }

    /// How many more voters must go with one, so that an odd number remains. Zero if that number is below `voters_min`.
    fn votes_to_odd(&self, voters_min: usize) -> usize {
        let voters = self.voters().len();
        let becomes_even = self.candidates().next().is_none() && !voters.is_multiple_of(2);
        usize::from(becomes_even && voters.saturating_sub(2) >= voters_min)
    }

    /// The change for a voter with a data directory that stops, and may return: it becomes a learner, and another voter may as
    /// well, as in a [removal](Self::removal_of). `None` if it keeps its vote, because no learner can take it, and fewer
    /// than `voters_min` would remain; or because the disks need it for their majority.
    pub(crate) fn stop_with_data(&self, node: NodeId, voters_min: usize) -> Option<MembershipChange> {
        let voters = self.voters();
        let Some(change) = self.without_voter(*voters.get(&node)?, self.votes_to_odd(voters_min)) else {
            // Votes that are due anyway are given out while this voter still makes a quorum. It asks again afterwards.
            return self.add_voters().filter(|_| self.is_stopped_disk(&node));
        };
        if self.is_stopped_disk(&node) && self.shrinks_to_fragile_majority(&change) {
            return None;
        }

        let remaining = voters.len() + change.promote.len() - change.demote.len();
        (remaining >= voters_min.min(voters.len())).then_some(change)
    }

    /// The change that takes the votes of this member and of `more` others. Unreachable voters lose theirs in the same change, as
    /// far as the remaining ones would have no quorum with them.
    fn without_voter(&self, node: NodeId, more: usize) -> Option<MembershipChange> {
        let mut others = self.demotion_order_after(node);
        self.demote_in_order(node, &others, more).or_else(|| {
            // The disks may need these votes.
            others.retain(|voter| !self.is_stopped_disk(voter));
            self.demote_in_order(node, &others, more).filter(|_| others.len() >= more)
        })
    }

    fn demote_in_order(&self, node: NodeId, others: &[NodeId], more: usize) -> Option<MembershipChange> {
        let promote: BTreeSet<NodeId> = self.candidates().take(1).collect();
        let unreachable = others.iter().filter(|voter| !self.is_reachable(voter)).count();

        // The smallest change that keeps the quorum.
        (more..=more.max(unreachable)).find_map(|count| {
            let demote = others.iter().copied().take(count).chain([node]).collect();
            self.change_voters(promote.clone(), demote, ChangeReason::Requested)
        })
    }

    /// The order in which other voters lose their votes together with this one. The leader keeps its vote.
    fn demotion_order_after(&self, node: NodeId) -> Vec<NodeId> {
        let mut others = Vec::from_iter(self.voters());
        others.retain(|voter| *voter != node && *voter != self.leader);

        sort_by_key(&mut others, |voter| {
            (
                // An unreachable voter adds nothing to a quorum.
                self.is_reachable(voter),
                // A voter that is about to stop would need the next change.
                self.may_vote(voter),
                self.claim_to_vote(voter),
                std::cmp::Reverse(self.silence(voter)),
            )
        });
        others
    }

    /// The members other than the leader that are reachable and may vote: the voters, or else the learners.
    fn staying(&self, is_voter: bool) -> impl Iterator<Item = NodeId> + '_ {
        let stays = move |(node, member): &(&NodeId, &MemberView)| {
            **node != self.leader && member.is_voter == is_voter && member.may_vote && self.is_reachable(node)
        };
        self.members.iter().filter(stays).map(|(node, _)| *node)
    }

    pub(crate) fn has_staying(&self, is_voter: bool) -> bool {
        self.staying(is_voter).next().is_some()
    }

    /// Whether [`add_successor`](Self::add_successor) has a change, at the latest when all learners have caught up.
    pub(crate) fn may_get_successor(&self) -> bool {
        self.staying(false).any(|learner| !self.outvotes_stopped_disks(learner))
    }

    /// The change that adds a voter, so that a leader that no other voter can follow may leave.
    pub(crate) fn add_successor(&self) -> Option<MembershipChange> {
        self.promotion_of(self.candidates().find(|learner| !self.outvotes_stopped_disks(*learner))?)
    }
}
