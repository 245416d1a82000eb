//! The changes for a member that stops, leaves or is removed.

use std::collections::BTreeSet;

use super::{ChangeReason, ClusterView, MemberView, MembershipChange, remove_learner};
use crate::types::NodeId;

impl ClusterView<'_> {
    /// The change that removes a member on request. A learner takes its vote if one is available. `None` if the removal
    /// could cost the quorum, or if the member leads: it must transfer leadership first.
    ///
    /// If an even number of voters would remain, one more becomes a learner, unless fewer than `voters_min` would remain then.
    pub(crate) fn removal_of(&self, node: NodeId, voters_min: usize) -> Option<MembershipChange> {
        if !self.members.get(&node)?.is_voter {
            return Some(remove_learner(node, ChangeReason::Requested));
        }

        // A disk that leaves no longer counts, so it may take the disks' majority along if there is no other way.
        let change =
            self.without_voter(node, voters_min).or_else(|| self.ways_without(node, voters_min).next())?;
        Some(MembershipChange { remove: [node].into(), ..change })
    }

    /// The same for a member in memory that stops. An odd number of voters always remains: they tolerate no fewer failures
    /// than one more, and the crash of the new learner costs nothing.
    pub(crate) fn stop_in_memory(&self, node: NodeId) -> Option<MembershipChange> {
        self.removal_of(node, 0)
    }

    /// The same for a voter in memory that goes on as a learner.
    pub(crate) fn standby_in_memory(&self, node: NodeId) -> Option<MembershipChange> {
        self.without_voter(node, 0)
    }

    /// The change for a voter with a data directory that stops, and may return: it becomes a learner, and another voter may as
    /// well, as in a [removal](Self::removal_of). `None` if it keeps its vote, because no learner can take it, and fewer
    /// than `voters_min` would remain; or because the disks need it for their majority.
    pub(crate) fn stop_with_data(&self, node: NodeId, voters_min: usize) -> Option<MembershipChange> {
        let change = self.without_voter(node, voters_min)?;
        if change.demote.iter().any(|voter| *voter != node && self.is_living_founder(voter)) {
            return None;
        }

        let voters = self.voters().len();
        let remaining = voters + change.promote.len() - change.demote.len();
        (remaining >= voters_min.min(voters)).then_some(change)
    }

    fn without_voter(&self, node: NodeId, voters_min: usize) -> Option<MembershipChange> {
        self.ways_without(node, voters_min)
            .find_map(|way| self.change_voters(way.promote, way.demote, way.reason))
    }

    /// The changes that take the vote of this follower and keep the quorum, the best first.
    fn ways_without(&self, node: NodeId, voters_min: usize) -> impl Iterator<Item = MembershipChange> + '_ {
        let others = self.voters_after(&BTreeSet::new(), &[node].into());
        let learners = self.best_learners(&others);
        let mut ways = Vec::from_iter(learners.iter().map(|learner| ([*learner].into(), [node].into())));

        // An even number of voters remains only for the sake of the minimum.
        let becomes_even = others.len().is_multiple_of(2);
        let takes_second_vote = becomes_even && others.len() > voters_min;
        if !becomes_even || learners.is_empty() && !takes_second_vote {
            ways.push((BTreeSet::new(), [node].into()));
        }

        // Even then, an unreachable voter goes too if the others would have no quorum with it.
        if learners.is_empty() && (takes_second_vote || !self.has_quorum(&others)) {
            let mut followers = self.followers();
            followers.retain(|voter| *voter != node);
            for second in self.best_demotions(&others, &followers, 1) {
                ways.push((BTreeSet::new(), &second | &[node].into()));
            }
        }

        if !others.contains(&self.leader) || !self.voters().contains(&node) {
            ways.clear();
        }
        ways.into_iter().filter_map(|(promote, demote)| {
            self.change_with_both_quorums(promote, demote, ChangeReason::Requested)
        })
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
    pub(crate) fn may_get_successor(&self, is_leaving: bool) -> bool {
        let is_allowed = |learner: NodeId| {
            !self.breaks_disk_rule(&[learner].into(), &BTreeSet::new(), ChangeReason::Requested)
        };
        self.staying(false).any(|learner| is_leaving || is_allowed(learner))
    }

    /// The change that adds a voter, so that a leader that no other voter can follow may stop. `is_leaving`: whether the leader takes
    /// a data directory out of the cluster for good.
    pub(crate) fn add_successor(&self, is_leaving: bool) -> Option<MembershipChange> {
        let learners = self.best_learners(&self.voters_after(&BTreeSet::new(), &[self.leader].into()));
        let change = learners.iter().find_map(|learner| {
            self.change_voters([*learner].into(), BTreeSet::new(), ChangeReason::Requested)
        });

        if change.is_none() && is_leaving {
            return self.promotion_of(*learners.first()?);
        }
        change
    }
}
