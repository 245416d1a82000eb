//! Keeps most votes on data directories, so that the cluster survives a power cut, and a stop of all agents.
//!
//! A member in memory never returns under its node id. So after either, the cluster has a quorum only if most voters have data
//! directories.
//!
//! - **A disk that stops in order keeps a vote that this majority needs,** also if the others grant nothing until it returns. Otherwise
//!   an orderly shutdown would be worse than a power cut. The membership notes the stop, so every later leader knows of it. That note
//!   is `learner_only`, so a voter that has this setting, or is on standby, counts as stopped too.
//! - **A disk that crashes doesn't.** Nobody has said that it will return.
//! - **The voters still grow,** also by agents in memory. So these can replace all disks in turn, while a cache of DNS lists the old ones.
//! - **Disks take votes back.** This is the only rule that replaces a healthy voter, so it does no more than the majority needs. Each step
//!   adds a vote on a disk, so the steps end. A learner must have answered throughout `dead_after`, and for longer each time that it
//!   fails again (`manager/outages.rs`, rule L11).

use std::collections::BTreeSet;

use super::{ChangeReason, ClusterView, MemberKind, MembershipChange};
use crate::{
    runtime::injected_bug::injected,
    types::{NodeId, sort_by_key},
};

impl ClusterView<'_> {
    /// Whether this member has a data directory, has stopped in order or is about to, and may return with it.
    pub(super) fn is_stopped_disk(&self, node: &NodeId) -> bool {
        injected!(StopsMoveMajorityToMemory => return false);
        let Some(member) = self.members.get(node) else { return false };

        // No other learner takes the vote while its successor catches up.
        let is_succeeded = member.newer_self().is_some_and(|newer| !self.catches_up_to_vote(&newer));

        member.kind == MemberKind::OnDisk && member.is_expected_back && !is_succeeded
    }

    /// Whether this change moves the vote of a stopped disk, and costs the disks their majority.
    pub(super) fn takes_needed_vote(&self, promote: &BTreeSet<NodeId>, demote: &BTreeSet<NodeId>) -> bool {
        demote.iter().any(|voter| self.is_stopped_disk(voter)) && self.costs_disk_majority(promote, demote)
    }

    /// The same for the first half of a leader's handover, which only adds a vote.
    pub(super) fn outvotes_stopped_disks(&self, learner: NodeId) -> bool {
        self.voters().iter().any(|voter| self.is_stopped_disk(voter))
            && self.costs_disk_majority(&[learner].into(), &BTreeSet::new())
    }

    /// Whether this change makes a healthy voter in memory a learner, so that one more such learner would outvote the disks. That one may
    /// be starting. The unchanged voters tolerate as many failures.
    pub(super) fn shrinks_to_fragile_majority(&self, change: &MembershipChange) -> bool {
        let stays_in_memory =
            |node: &NodeId| self.may_vote(node) && !self.has_disk(node) && self.is_reachable(node);
        let voters = self.voters();
        let disks_left = voters.difference(&change.demote).filter(|voter| self.has_disk(voter)).count();

        change.demote.iter().any(stays_in_memory)
            && self.missing_disks(&voters) == 0
            && disks_left <= voters.len() / 2
    }

    fn costs_disk_majority(&self, promote: &BTreeSet<NodeId>, demote: &BTreeSet<NodeId>) -> bool {
        self.missing_disks(&self.voters()) == 0 && self.missing_disks(&self.voters_after(promote, demote)) > 0
    }

    /// How many more of these voters would need data directories for a majority.
    fn missing_disks(&self, voters: &BTreeSet<NodeId>) -> usize {
        let on_disks = voters.iter().filter(|voter| self.has_disk(voter)).count();
        (voters.len() / 2 + 1).saturating_sub(on_disks)
    }

    /// Gives one vote of a member in memory to a learner with a data directory.
    pub(super) fn restore_disk_majority(&self) -> Option<MembershipChange> {
        let missing = self.missing_disks(&self.voters());
        if missing == 0 {
            return None;
        }

        // A larger minority on disks would survive no power cut either.
        let learners = self.proven_learners_with_disks();
        let yielding = self.voters_that_may_yield();
        if learners.len() < missing || yielding.len() < missing {
            return None;
        }

        // Unlike other changes, this one may take the leader's vote, which can be the only one. The manager then transfers the leadership.
        let promote = [*learners.first()?].into();
        let demote = [*yielding.first()?].into();
        self.change_with_both_quorums(promote, demote, ChangeReason::RestoreDiskMajority)
    }

    fn proven_learners_with_disks(&self) -> Vec<NodeId> {
        let is_proven = |node: &NodeId| self.members.get(node).is_some_and(|member| member.is_proven);
        self.candidates().filter(|node| self.has_disk(node) && is_proven(node)).collect()
    }

    /// The voters in memory, except [founders](MemberKind::FounderInMemory). Unreachable voters come first, and the leader last.
    fn voters_that_may_yield(&self) -> Vec<NodeId> {
        let mut voters = Vec::from_iter(self.voters());
        voters.retain(|voter| self.kind(voter) == Some(MemberKind::InMemory));
        sort_by_key(&mut voters, |voter| (self.is_reachable(voter), *voter == self.leader));
        voters
    }
}
