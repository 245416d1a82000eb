//! Decides the next membership change: replace a dead voter, add voters, remove a lost learner. Pure: `now` is a parameter.
//!
//! Agents join, leave and die without an operator. The planner keeps as many live voters as the policy allows, an odd
//! number where possible. No change may cost the cluster its quorum, even if a member fails during the change.
//!
//! A change of voters goes through a joint configuration: a majority of the old voters *and* a majority of the new ones
//! must agree. So the planner proposes a change only if both majorities answered a moment ago
//! ([`MembershipPolicy::reachable_within`], much shorter than the time after which a voter counts as dead).
//!
//! - **One change at a time.** The caller ensures this; openraft refuses a second one.
//! - **Elections don't make members look dead.** Only the leader plans, and it counts each member's silence from the start
//!   of its own leadership at the earliest.
//! - **Odd numbers.** Four voters tolerate no more failures than three. So an odd number grows by two or not at all, and
//!   dead voters without a replacement are removed in pairs. A voter that stops or leaves takes a second vote with it, as far as
//!   enough voters remain.
//! - **Replacing is quick, shrinking is slow.** A learner takes the vote of a silent voter within seconds, while a majority is left to
//!   agree. That costs nothing if the voter returns. Fewer voters tolerate fewer failures, so shrinking waits until voters are dead.
//! - **Votes spread over zones** (`planner/placement.rs`).
//! - **Lasting faults don't move votes for ever (rule L11).** A voter that answers, however late and also with a hung
//!   disk, keeps its vote until it is dead. A member *flaps* if it has brief outages again and again
//!   (`manager/outages.rs`). Learners that don't flap get votes first, and two flapping members don't pass a vote back
//!   and forth. Complete outages of more than about 6 s look like sleep, so each of them can move a vote.
//! - **Plans converge.** Without new events, a few steps lead to a state with no further step. A test verifies this.
//!
//! Rejected: removing a single dead voter without a replacement (four voters tolerate one failure, like five with one
//! dead); preferring older members (only health and zones count, and the smaller id breaks ties).

mod departures;
mod placement;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use crate::types::{Moment, NodeId, sort_by_key};

/// The operator's settings for the membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MembershipPolicy {
    /// The largest number of voters.
    pub(crate) voters_max: usize,
    /// Dead voters keep their votes if fewer than these would remain. `None` unless the operator has set it.
    pub(crate) voters_min: Option<usize>,
    /// The larger of `expect` and `voters_min`. Up to this number, the voters grow even if that crowds a zone.
    pub(crate) voters_wanted: usize,
    /// A member that answered within this time is reachable.
    pub(crate) reachable_within: Duration,
    /// A learner replaces a voter that sends no answer at all for this long. At most `dead_after`, and about 3 s by default.
    pub(crate) replace_after: Duration,
    /// A voter that is silent for this long is dead. It is replaced, or the voters shrink. 30 s by default.
    pub(crate) dead_after: Duration,
    /// A learner that is silent for this long is removed.
    pub(crate) forget_after: Duration,
}

impl MembershipPolicy {
    /// A member flaps if it keeps returning from outages that are shorter than this.
    pub(crate) fn brief_outage_max(&self) -> Duration {
        self.replace_after.max(self.dead_after / 2)
    }

    /// A flapping learner replaces a flapping voter after this time. The time is longer than `replace_after`, so that
    /// the two don't pass the vote back and forth.
    ///
    /// A much longer time would cost the quorum when voters vanish one after the other: of the voters a, b and c, a
    /// must be replaced before b goes. The defaults leave time for that, and for an election, if they vanish 10 s
    /// apart.
    fn replace_flapping_after(&self) -> Duration {
        self.replace_after.saturating_mul(2).min(self.dead_after)
    }
}

/// The leader's view of one member.
///
/// An agent that restarts without its data joins under a new node id, so the membership has it twice for a while. Say
/// that agent a was member 1, and is back as member 7. Three fields of member 1 describe that:
///
/// | field | says | effect |
/// | --- | --- | --- |
/// | `namesake` | 7 may be the same agent | if 1 loses its vote, 7 is the first choice for it |
/// | `successor` | 7 is the same agent, and answers | 1 counts as dead at once, and its vote waits for 7 to catch up |
/// | `is_replaced` | 1 never returns | while 1 is unreachable, it counts as dead; as a learner it is removed at once |
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MemberView {
    pub(crate) is_voter: bool,
    /// The member's zone label, or else the host of its address.
    pub(crate) zone: String,
    /// Whether its settings allow it to vote, and it isn't about to stop.
    pub(crate) may_vote: bool,
    /// Whether its log is nearly as long as the leader's.
    pub(crate) caught_up: bool,
    /// The last answer to the leader; the start of the leadership if that is later.
    pub(crate) last_heard: Moment,
    /// Whether any answer has arrived lately. One that is late, or that reports a hung disk, doesn't count for `last_heard`.
    pub(crate) answers: bool,
    /// Whether it has had several brief outages lately.
    pub(crate) is_flapping: bool,
    /// Whether it has answered for long enough to replace a healthy voter: at least throughout `dead_after`.
    pub(crate) is_proven: bool,
    /// Whether a newer member with its name answers at its address. Then its agent lost the data directory and came back
    /// under a new id; the old id never returns. The address alone proves nothing, because members can swap theirs. Also
    /// if it is in memory and unreachable, and discovery no longer lists it.
    pub(crate) is_replaced: bool,
    /// The newer member with its name, if that one answers. Then its process has ended, and the newer member takes its place
    /// at once. With a data directory, only if it is unreachable, and discovery no longer lists its address, or another member has that.
    pub(crate) successor: Option<NodeId>,
    /// The newer member with its name, if this one has not answered since that one came. It may become the successor.
    pub(crate) namesake: Option<NodeId>,
}

impl MemberView {
    /// The member that should get its vote.
    fn newer_self(&self) -> Option<NodeId> {
        self.successor.or(self.namesake)
    }
}

/// A planned change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MembershipChange {
    /// Learners that become voters.
    pub(crate) promote: BTreeSet<NodeId>,
    /// Voters that become learners.
    pub(crate) demote: BTreeSet<NodeId>,
    /// Members that leave the cluster.
    pub(crate) remove: BTreeSet<NodeId>,
    pub(crate) reason: ChangeReason,
}

/// The reason for a change, for logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChangeReason {
    /// The policy allows more voters.
    AddVoters,
    /// A learner replaces a dead voter.
    ReplaceDeadVoter,
    /// Without the dead voters the others tolerate more failures.
    RemoveDeadVoters,
    /// The cluster has more voters than the policy allows.
    RemoveExtraVoters,
    /// A learner replaces a healthy voter, or the voters shrink, on the way to a quorum that outlasts each zone.
    SpreadOverZones,
    /// A learner has been silent for too long.
    RemoveLostLearner,
    /// The member's agent came back under another id.
    RemoveReplaced,
    /// The member or an operator asked for it.
    Requested,
}

impl fmt::Display for ChangeReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::AddVoters => "the cluster may have more voters",
            Self::ReplaceDeadVoter => {
                "a voter has stopped, or was silent for too long; a learner replaces it"
            }
            Self::RemoveDeadVoters => {
                "voters were silent for too long; the others tolerate more failures without them"
            }
            Self::RemoveExtraVoters => "the cluster has more voters than the setting voters_max",
            Self::SpreadOverZones => "one zone has so many votes that its loss would stop the cluster",
            Self::RemoveLostLearner => "a learner was silent for too long",
            Self::RemoveReplaced => "its agent came back as a new member",
            Self::Requested => "requested",
        })
    }
}

/// The smallest change that leads from this number of voters to an odd number: 1 from an even number, 2 from an odd one.
fn step_to_odd(voters: usize) -> usize {
    1 + voters % 2
}

/// The leader's view of the cluster at one moment.
pub(crate) struct ClusterView<'a> {
    pub(crate) policy: &'a MembershipPolicy,
    pub(crate) now: Moment,
    pub(crate) leader: NodeId,
    pub(crate) members: &'a BTreeMap<NodeId, MemberView>,
}

impl ClusterView<'_> {
    /// The next change, if one is needed. Deterministic.
    pub(crate) fn next_change(&self) -> Option<MembershipChange> {
        if !self.has_quorum(&self.voters()) {
            return None;
        }

        // Replacements restore the tolerated failures, and keep the number of voters.
        self.replace_dead_voter()
            .or_else(|| self.replace_silent_voter())
            // The voters shrink only if no learner can take a dead voter's place.
            .or_else(|| self.remove_dead_voters())
            .or_else(|| self.add_voters())
            .or_else(|| self.remove_extra_voters())
            // A healthy voter is replaced last, because the steps above may already put the votes where they survive.
            .or_else(|| self.replace_healthy_voter())
            .or_else(|| self.shrink_for_zones())
            // No quorum depends on a learner.
            .or_else(|| self.remove_lost_learner())
    }

    /// The change that makes a learner a voter on request. `None` if it is not caught up, or if this could cost the quorum.
    pub(crate) fn promotion_of(&self, node: NodeId) -> Option<MembershipChange> {
        let member = self.members.get(&node)?;
        if member.is_voter || !member.caught_up || !self.is_reachable(&node) {
            return None;
        }
        self.change_voters([node].into(), BTreeSet::new(), ChangeReason::Requested)
    }

    /// Whether the member answered the leader a moment ago.
    pub(crate) fn is_reachable(&self, node: &NodeId) -> bool {
        self.silence(node) < self.policy.reachable_within
    }

    fn silence(&self, node: &NodeId) -> Duration {
        if *node == self.leader {
            return Duration::ZERO;
        }
        let member = self.members.get(node).filter(|member| member.successor.is_none());
        member.map_or(Duration::MAX, |member| self.now.since(member.last_heard))
    }

    fn voters(&self) -> BTreeSet<NodeId> {
        self.members.iter().filter(|(_, member)| member.is_voter).map(|(node, _)| *node).collect()
    }

    fn voters_after(&self, promote: &BTreeSet<NodeId>, demote: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        self.voters().difference(demote).chain(promote).copied().collect()
    }

    /// Dead voters, the longest silent first.
    fn dead_voters(&self) -> Vec<NodeId> {
        let is_replaced = |node: &NodeId| self.members.get(node).is_some_and(|member| member.is_replaced);
        let is_dead = |node: &NodeId| {
            self.silence(node) >= self.policy.dead_after || is_replaced(node) && !self.is_reachable(node)
        };
        let mut dead: Vec<NodeId> = self.voters().into_iter().filter(is_dead).collect();
        sort_by_key(&mut dead, |node| std::cmp::Reverse(self.silence(node)));
        dead
    }

    /// The learners that can become voters, by id.
    fn candidates(&self) -> impl Iterator<Item = NodeId> + '_ {
        let fits = |(node, member): &(&NodeId, &MemberView)| {
            let can_vote = member.may_vote && member.caught_up && !member.is_replaced;
            !member.is_voter && can_vote && self.is_reachable(node)
        };
        self.members.iter().filter(fits).map(|(node, _)| *node)
    }

    /// The voters other than the leader, the longest silent first, and then the larger id.
    fn followers(&self) -> Vec<NodeId> {
        let mut followers = Vec::from_iter(self.voters());
        followers.retain(|voter| *voter != self.leader);
        sort_by_key(&mut followers, |voter| std::cmp::Reverse((self.silence(voter), *voter)));
        followers
    }

    fn may_vote(&self, node: &NodeId) -> bool {
        self.members.get(node).is_some_and(|member| member.may_vote)
    }

    fn is_flapping(&self, node: &NodeId) -> bool {
        self.members.get(node).is_some_and(|member| member.is_flapping)
    }

    /// Whether a majority of these voters is reachable.
    fn has_quorum(&self, voters: &BTreeSet<NodeId>) -> bool {
        self.count_reachable(voters) > voters.len() / 2
    }

    fn count_reachable(&self, voters: &BTreeSet<NodeId>) -> usize {
        voters.iter().filter(|node| self.is_reachable(node)).count()
    }

    /// How many reachable voters can fail before the quorum is lost.
    fn tolerated_failures(&self, voters: &BTreeSet<NodeId>) -> usize {
        self.count_reachable(voters).saturating_sub(voters.len() / 2 + 1)
    }

    /// The change of voters, if both the old and the new majority are reachable. Every change of voters comes from here.
    fn change_voters(
        &self,
        promote: BTreeSet<NodeId>,
        demote: BTreeSet<NodeId>,
        reason: ChangeReason,
    ) -> Option<MembershipChange> {
        // The joint configuration commits nothing without both majorities, and can't be taken back.
        if !self.has_quorum(&self.voters()) || !self.has_quorum(&self.voters_after(&promote, &demote)) {
            return None;
        }
        Some(MembershipChange { promote, demote, remove: BTreeSet::new(), reason })
    }

    /// Whether a dead voter's vote is kept for its successor, which still catches up. Not for longer than any silent voter's.
    fn awaits_successor(&self, voter: &NodeId) -> bool {
        let Some(member) = self.members.get(voter) else { return false };
        member.successor.is_some_and(|newer| self.catches_up_to_vote(&newer))
            && self.now.since(member.last_heard) < self.policy.dead_after
    }

    fn catches_up_to_vote(&self, node: &NodeId) -> bool {
        self.members.get(node).is_some_and(|member| member.may_vote && !member.is_voter && !member.caught_up)
    }

    fn replace_dead_voter(&self) -> Option<MembershipChange> {
        // A voter that has announced its stop (`manager/stops.rs`) needs no time to count as dead.
        let has_stopped = |(node, member): &(&NodeId, &MemberView)| {
            member.is_voter && !member.may_vote && !self.is_reachable(node)
        };
        let stopped = self.members.iter().filter(has_stopped).map(|(node, _)| *node);
        let dead = self.dead_voters().into_iter().filter(|voter| !self.awaits_successor(voter));

        dead.chain(stopped).find_map(|voter| self.replacement_of(voter))
    }

    /// Gives this vote to the best learner that may take it. An agent that has come back as a new member gets its own vote back.
    fn replacement_of(&self, voter: NodeId) -> Option<MembershipChange> {
        let learners = self.best_learners(&self.voters_after(&BTreeSet::new(), &[voter].into()));
        let own = self.members.get(&voter)?.newer_self().filter(|newer| learners.contains(newer));

        own.into_iter().chain(learners).find_map(|learner| {
            self.change_voters([learner].into(), [voter].into(), ChangeReason::ReplaceDeadVoter)
        })
    }

    /// Replaces a voter that is not dead yet.
    fn replace_silent_voter(&self) -> Option<MembershipChange> {
        self.followers().into_iter().filter(|voter| !self.is_reachable(voter)).find_map(|voter| {
            let change = self.replacement_of(voter)?;
            self.must_yield(&voter, self.members.get(&voter)?, change.promote.first()?).then_some(change)
        })
    }

    /// Whether a voter that is not dead yet must give its vote to this learner.
    fn must_yield(&self, voter: &NodeId, member: &MemberView, learner: &NodeId) -> bool {
        // A slow link or a hung disk must not move votes again and again (rule L11).
        if member.answers {
            return false;
        }

        // The voter's agent is back as a new member, which takes the vote as soon as it has caught up.
        if self.awaits_successor(voter) {
            return false;
        }

        self.silence(voter) >= self.patience(voter, learner)
    }

    /// For how long a silent voter keeps its vote from this learner.
    fn patience(&self, voter: &NodeId, learner: &NodeId) -> Duration {
        // Two flapping members must not pass a vote back and forth.
        if self.is_flapping(voter) && self.is_flapping(learner) {
            return self.policy.replace_flapping_after();
        }

        self.policy.replace_after
    }

    fn remove_dead_voters(&self) -> Option<MembershipChange> {
        let voters = self.voters();
        let count = step_to_odd(voters.len());
        if self.policy.voters_min.is_some_and(|min| voters.len() < min + count) {
            return None;
        }

        // Shrinking must end at an odd number, and must let the cluster tolerate more failures.
        self.best_demotions(&voters, &self.dead_voters(), count)
            .into_iter()
            .filter(|demote| self.tolerated_failures(&(&voters - demote)) > self.tolerated_failures(&voters))
            .find_map(|demote| self.change_voters(BTreeSet::new(), demote, ChangeReason::RemoveDeadVoters))
    }

    fn add_voters(&self) -> Option<MembershipChange> {
        let voters = self.voters();
        let count = step_to_odd(voters.len());
        if voters.len() + count > self.policy.voters_max {
            return None;
        }

        // A learner and its former self are one agent. With a vote for each, a dead voter would remain for good.
        let namesakes = Vec::from_iter(voters.iter().filter_map(|voter| self.members.get(voter)?.namesake));
        let learners_for = |voters: &BTreeSet<NodeId>| {
            self.best_learners(voters).into_iter().filter(|learner| !namesakes.contains(learner))
        };

        let first: BTreeSet<NodeId> = learners_for(&voters).take(count - 1).collect();
        learners_for(&(&voters | &first))
            .map(|last| &first | &[last].into())
            .filter(|promote| !self.crowds_zone_needlessly(&voters, promote))
            .find_map(|promote| self.change_voters(promote, BTreeSet::new(), ChangeReason::AddVoters))
    }

    fn remove_extra_voters(&self) -> Option<MembershipChange> {
        let voters = self.voters();
        let extra = voters.len().saturating_sub(self.policy.voters_max.max(1));
        if extra == 0 {
            return None;
        }

        self.best_demotions(&voters, &self.followers(), extra)
            .into_iter()
            .find_map(|demote| self.change_voters(BTreeSet::new(), demote, ChangeReason::RemoveExtraVoters))
    }

    fn remove_lost_learner(&self) -> Option<MembershipChange> {
        let learners = || self.members.iter().filter(|(_, member)| !member.is_voter);
        let replaced = learners().find(|(node, member)| member.is_replaced && !self.is_reachable(node));
        let lost = || learners().find(|(node, _)| self.silence(node) >= self.policy.forget_after);
        replaced
            .map(|(node, _)| remove_learner(*node, ChangeReason::RemoveReplaced))
            .or_else(|| lost().map(|(node, _)| remove_learner(*node, ChangeReason::RemoveLostLearner)))
    }
}

fn remove_learner(node: NodeId, reason: ChangeReason) -> MembershipChange {
    MembershipChange { promote: BTreeSet::new(), demote: BTreeSet::new(), remove: [node].into(), reason }
}
