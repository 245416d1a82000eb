//! The changes for a member that stops, leaves or is removed.
//!
//! A learner takes the vote of such a member if one can. Otherwise the voters shrink, and an even number of them is a
//! risk: two voters need both for a quorum, while one voter with a learner survives the crash of the learner. So a
//! second voter may become a learner in the same change.
//!
//! For example, a, b and c vote, and a leads. c crashes, and a moment later b is shut down. If only b lost its vote, a
//! and the dead c would be left, without a quorum. So one change takes the votes of b and c. b still runs, so a and b
//! can commit that change, and a goes on as the only voter.
//!
//! **Invariant: a majority of the old voters and a majority of the new voters are reachable.** If no change meets that,
//! the member keeps its vote.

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

        let change = self.without_voter(node, voters_min)?;
        Some(MembershipChange { remove: [node].into(), ..change })
    }

    /// The change that removes a member in memory that stops. No minimum of voters applies, so the voters never shrink
    /// to an even number.
    pub(crate) fn stop_in_memory(&self, node: NodeId) -> Option<MembershipChange> {
        self.removal_of(node, 0)
    }

    /// The change that makes a voter in memory a learner, for standby. No minimum of voters applies.
    pub(crate) fn standby_in_memory(&self, node: NodeId) -> Option<MembershipChange> {
        self.without_voter(node, 0)
    }

    /// The change for a durable voter that stops, and may return: it becomes a learner, and another voter may as well,
    /// as in a [removal](Self::removal_of).
    ///
    /// `None` if the member keeps its vote: no learner can take it, and fewer than `voters_min` would remain.
    pub(crate) fn stop_with_data(&self, node: NodeId, voters_min: usize) -> Option<MembershipChange> {
        let change = self.without_voter(node, voters_min)?;
        let voters = self.voters().len();
        let remaining = voters + change.promote.len() - change.demote.len();
        (remaining >= voters_min.min(voters)).then_some(change)
    }

    /// The best change that takes the vote of this follower and keeps the quorum. `others` are the voters without the
    /// follower.
    ///
    /// | a learner can vote | number of `others` | changes |
    /// | --- | --- | --- |
    /// | yes | even | a learner takes the vote |
    /// | yes | odd | a learner takes the vote; or else only the follower loses its vote |
    /// | no | odd | only the follower loses its vote |
    /// | no | even, above `voters_min` | a second voter loses its vote too, an unreachable one first |
    /// | no | even, at most `voters_min` | only the follower loses its vote; a second voter too if `others` have no quorum |
    fn without_voter(&self, node: NodeId, voters_min: usize) -> Option<MembershipChange> {
        let others = self.voters_after(&BTreeSet::new(), &[node].into());
        let learners = self.best_learners(&others);
        let mut ways = Vec::from_iter(learners.iter().map(|learner| ([*learner].into(), [node].into())));

        // An even number of voters remains only for the sake of the minimum.
        let becomes_even = others.len().is_multiple_of(2);
        let takes_second_vote = becomes_even && others.len() > voters_min;
        if !becomes_even || learners.is_empty() && !takes_second_vote {
            ways.push((BTreeSet::new(), [node].into()));
        }

        // The quorum goes before the minimum: an unreachable voter loses its vote too if the others have no quorum.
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
        ways.into_iter()
            .find_map(|(promote, demote)| self.change_voters(promote, demote, ChangeReason::Requested))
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

    /// The change that adds a voter, so that a leader that no other voter can follow may stop.
    pub(crate) fn add_successor(&self) -> Option<MembershipChange> {
        let learners = self.best_learners(&self.voters_after(&BTreeSet::new(), &[self.leader].into()));
        self.promotion_of(*learners.first()?)
    }
}
