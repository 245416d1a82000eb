//! Moves votes from memory to data directories, until the cluster survives a power cut.
//!
//! A member in memory never returns under its node id. So after a power cut, the cluster has a quorum only if most voters have data
//! directories. This is the only rule that replaces a healthy voter, so it does no more than that needs. Each step adds a vote on a
//! disk, so the steps end. `manager/outages.rs` keeps a member that fails again and again from starting them anew (rule L11).

use super::{ChangeReason, ClusterView, MemberKind, MembershipChange};
use crate::types::{NodeId, sort_by_key};

impl ClusterView<'_> {
    /// Gives one vote of a member in memory to a learner with a data directory.
    pub(super) fn restore_disk_majority(&self) -> Option<MembershipChange> {
        let voters = self.voters();
        let on_disks = voters.iter().filter(|voter| self.has_disk(voter)).count();
        let missing = (voters.len() / 2 + 1).saturating_sub(on_disks);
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
