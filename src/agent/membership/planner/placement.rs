//! Spreads the votes, so that no zone has so many that its loss ends the quorum.
//!
//! One [`Rank`] of sets of voters decides whom to promote and whom to demote. The voters don't grow out of that goal, and
//! they shrink if only fewer of them can reach it.
//!
//! A healthy voter is replaced only on the way to a *target*: a set of as many voters that reaches the goal, which the present
//! ones miss. So with one or two zones, no vote moves for their sake. No other target keeps more of the present voters, and
//! each step adds one of its members, so the steps end. The learner must be *proven*: it has answered throughout
//! `dead_after`, and for longer each time that its zone fails again (`manager/outages.rs`, rule L11).

use std::collections::BTreeSet;

use super::{ChangeReason, ClusterView, MembershipChange};
use crate::types::{NodeId, sort_by_key};

/// How badly a set of voters is placed. The fields count in their order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// The votes that would have to move to other zones.
    excess_votes: usize,
    /// The pairs of voters that share a zone.
    neighbours: usize,
}

/// The most votes that a zone may have, so that the others are a quorum.
fn zone_votes_max(voters: usize) -> usize {
    voters.saturating_sub(1) / 2
}

/// All sets of `count` of these members, those with the earlier members first.
fn subsets(members: &[NodeId], count: usize) -> Vec<BTreeSet<NodeId>> {
    if count == 0 {
        return vec![BTreeSet::new()];
    }

    let mut sets = Vec::new();
    for (position, first) in members.iter().enumerate() {
        for mut set in subsets(&members[position + 1..], count - 1) {
            set.insert(*first);
            sets.push(set);
        }
    }
    sets
}

impl ClusterView<'_> {
    fn rank(&self, voters: &BTreeSet<NodeId>) -> Rank {
        let mut rank = Rank { excess_votes: 0, neighbours: 0 };
        for voter in voters {
            let earlier_neighbours = self.count_in_zone_of(voter, voters.range(..voter));
            rank.excess_votes += usize::from(earlier_neighbours >= zone_votes_max(voters.len()));
            rank.neighbours += earlier_neighbours;
        }
        rank
    }

    fn count_in_zone_of<'a>(&self, node: &NodeId, others: impl Iterator<Item = &'a NodeId>) -> usize {
        let zone_of = |node: &NodeId| self.members.get(node).map(|member| &member.zone);
        let zone = zone_of(node);
        others.filter(|other| zone_of(other) == zone).count()
    }

    /// Whether these new votes would cost the spread, although no setting needs them.
    pub(super) fn crowds_zone_needlessly(
        &self,
        voters: &BTreeSet<NodeId>,
        promote: &BTreeSet<NodeId>,
    ) -> bool {
        let before = self.rank(voters);
        let after = self.rank(&(voters | promote));
        let is_needed = voters.len() + promote.len() <= self.policy.voters_wanted;

        before.excess_votes == 0 && after.excess_votes > 0 && !is_needed
    }

    /// The learners that can join these voters: those that don't flap first, then by rank, then by id.
    pub(super) fn best_learners(&self, voters: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let mut ranked = BTreeSet::new();
        for learner in self.candidates().filter(|learner| !voters.contains(learner)) {
            ranked.insert((self.is_flapping(&learner), self.rank(&(voters | &[learner].into())), learner));
        }
        ranked.into_iter().map(|(_, _, learner)| learner).collect()
    }

    /// The ways to take `count` of the `eligible` members out of these voters, the best first.
    pub(super) fn best_demotions(
        &self,
        voters: &BTreeSet<NodeId>,
        eligible: &[NodeId],
        count: usize,
    ) -> Vec<BTreeSet<NodeId>> {
        let mut ways = subsets(eligible, count);
        sort_by_key(&mut ways, |demote| {
            (
                // An unreachable voter adds nothing to a quorum.
                self.count_reachable(demote),
                // A voter that is about to stop would need the next change.
                demote.iter().filter(|voter| self.may_vote(voter)).count(),
                self.rank(&(voters - demote)),
            )
        });
        ways
    }

    /// Makes one step towards the target. Unlike other changes, it may take the leader's vote, which can be the only one. The manager
    /// then transfers the leadership.
    pub(super) fn replace_healthy_voter(&self) -> Option<MembershipChange> {
        let voters = self.voters();
        if self.rank(&voters).excess_votes == 0 {
            return None;
        }
        let target = self.spread_voters(&voters, voters.len())?;

        let mut steps = Vec::new();
        for learner in target.difference(&voters) {
            for voter in voters.difference(&target) {
                steps.extend(self.change_voters(
                    [*learner].into(),
                    [*voter].into(),
                    ChangeReason::SpreadOverZones,
                ));
            }
        }

        steps.into_iter().min_by_key(|step| {
            let rank = self.rank(&self.voters_after(&step.promote, &step.demote));
            (rank.excess_votes, self.count_reachable(&step.demote), step.demote.contains(&self.leader))
        })
    }

    /// Reaches the spread with fewer voters. It is one change, because a set on the way would grow again.
    pub(super) fn shrink_for_zones(&self) -> Option<MembershipChange> {
        let voters = self.voters();
        if voters.len().is_multiple_of(2) || self.rank(&voters).excess_votes == 0 {
            return None;
        }

        // A member that is new or away may soon allow the spread without fewer voters.
        let mut eligible = self.members.iter().filter(|(_, member)| member.is_voter || member.may_vote);
        if !eligible.all(|(node, _)| self.is_proven_for_vote(node)) {
            return None;
        }

        let is_enough = |count: &usize| {
            count + 2 > self.policy.voters_wanted && self.policy.voters_min.is_none_or(|min| *count >= min)
        };
        (3..voters.len()).step_by(2).rev().filter(is_enough).find_map(|count| {
            let spread = self.spread_voters(&voters, count)?;
            self.change_voters(&spread - &voters, &voters - &spread, ChangeReason::SpreadOverZones)
        })
    }

    /// Whether this member may vote and is reachable, and either leads or is proven and caught up.
    fn is_proven_for_vote(&self, node: &NodeId) -> bool {
        let is_proven = self.members.get(node).is_some_and(|member| member.is_proven && member.caught_up);
        self.may_vote(node) && self.is_reachable(node) && (is_proven || *node == self.leader)
    }

    /// Chooses `count` members from these voters and the proven learners, so that they outlast each zone. `None` if that is
    /// impossible. With only such limits, the greedy choice is the best one.
    fn spread_voters(&self, voters: &BTreeSet<NodeId>, count: usize) -> Option<BTreeSet<NodeId>> {
        let is_proven = |node: &NodeId| self.members.get(node).is_some_and(|member| member.is_proven);

        let mut choices =
            Vec::from_iter(voters.iter().rev().copied().chain(self.candidates().filter(is_proven)));
        sort_by_key(&mut choices, |node| {
            let is_fit = self.is_reachable(node) && self.may_vote(node) && !self.is_flapping(node);
            (!voters.contains(node), !is_fit, *node != self.leader)
        });

        let mut chosen = BTreeSet::new();
        for node in choices {
            if self.count_in_zone_of(&node, chosen.iter()) < zone_votes_max(count) {
                chosen.insert(node);
            }

            if chosen.len() == count {
                return Some(chosen);
            }
        }
        None
    }
}
