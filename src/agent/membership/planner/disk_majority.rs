//! The rule for mixed storage: **no automatic change costs the disks a majority of the votes that they have. Only with fewer than
//! three disks may the voters still grow.**
//!
//! A member in memory never returns under its node id. So after a power cut or a stop of all agents, the cluster has a quorum only if
//! most voters have data directories. Fewer than three disks can't have that majority and also survive the failure of one of them.
//!
//! A disk counts whether it runs, has stopped or has crashed, so nothing depends on a goodbye that arrives. The price is that a crashed
//! disk can keep a vote from a healthy learner in memory. An operator's `leave`, `remove` and `promote` go before the rule.
//!
//! Rejected: no vote in memory beside three disks. With two agents in memory, they would survive one failure instead of two.

use std::collections::BTreeSet;

use super::{ChangeReason, ClusterView, MemberKind};
use crate::{runtime::injected_bug::injected, types::NodeId};

/// From this many disks on, the rule also limits the growth of the voters.
const ENOUGH_DISKS: usize = 3;

impl ClusterView<'_> {
    pub(super) fn breaks_disk_rule(
        &self,
        promote: &BTreeSet<NodeId>,
        demote: &BTreeSet<NodeId>,
        reason: ChangeReason,
    ) -> bool {
        injected!(StopsMoveMajorityToMemory => return false);

        // A leader's handover also begins with one more vote, but is no growth.
        if reason == ChangeReason::AddVoters && self.count_disks() < ENOUGH_DISKS {
            return false;
        }

        self.missing_disks(&self.voters()) == 0 && self.missing_disks(&self.voters_after(promote, demote)) > 0
    }

    /// Whether this member has a data directory, and runs or may return with it.
    pub(super) fn counts_as_disk(&self, node: &NodeId) -> bool {
        let Some(member) = self.members.get(node) else { return false };

        // No other learner takes the vote while its successor catches up.
        let is_succeeded = member
            .newer_self()
            .is_some_and(|newer| !self.is_reachable(node) && !self.catches_up_to_vote(&newer));

        member.kind == MemberKind::OnDisk && !member.is_unlisted && !is_succeeded
    }

    fn count_disks(&self) -> usize {
        self.members.keys().filter(|node| self.counts_as_disk(node)).count()
    }

    /// How many more of these voters would need data directories for a majority.
    pub(super) fn missing_disks(&self, voters: &BTreeSet<NodeId>) -> usize {
        let on_disks = voters.iter().filter(|voter| self.counts_as_disk(voter)).count();
        (voters.len() / 2 + 1).saturating_sub(on_disks)
    }

    /// The number of voters beyond which the rule allows no growth. `None` if it sets no limit.
    pub(crate) fn voters_max_for_disks(&self) -> Option<usize> {
        let disks = self.count_disks();
        let applies = self.has_memory && disks >= ENOUGH_DISKS && self.missing_disks(&self.voters()) == 0;
        applies.then(|| 2 * disks - 1)
    }

    /// Such a disk is never forgotten, because the voters could then grow into memory.
    pub(super) fn is_among_last_disks(&self, node: &NodeId) -> bool {
        self.has_memory && self.counts_as_disk(node) && self.count_disks() <= ENOUGH_DISKS
    }

    /// Whether this member is unreachable, and the rule keeps it or its vote for as long as it stays away.
    pub(crate) fn is_awaited_disk(&self, node: &NodeId) -> bool {
        if self.is_reachable(node) || !self.has_memory || !self.counts_as_disk(node) {
            return false;
        }

        let voters = self.voters();
        let on_disks = voters.iter().filter(|voter| self.counts_as_disk(voter)).count();
        let has_needed_vote = voters.contains(node) && on_disks == voters.len() / 2 + 1;
        has_needed_vote || self.is_among_last_disks(node)
    }
}
