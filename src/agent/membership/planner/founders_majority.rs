//! The rule for a cluster whose founders are in memory (rule L12).
//!
//! Founders ask only each other before they bootstrap, and in memory they have forgotten their cluster at each start.
//! Say that the founder a and the joiners b and c vote. When a restarts, it forms a new cluster, while b and c are
//! still a quorum of the old one. Both would grant for ever.
//!
//! **Invariant: the founders have most of the votes.** So every quorum contains a founder, and a cluster can't go on
//! when all founders have promised to join another one. A founder that has ended counts until it is replaced: it helps
//! no quorum.
//!
//! The rule goes before the durable majority, the zones, and an operator's `leave`, `remove` and `promote`. Its price
//! is that one founder is the only voter, so that its restart ends the cluster. It doesn't apply beside a durable
//! founder, which keeps its promise over a restart (`manager/profiles.rs`).

use std::collections::BTreeSet;

use super::{ChangeReason, ClusterView, MemberKind, MembershipChange};
use crate::{runtime::injected_bug::injected, types::NodeId};

impl ClusterView<'_> {
    fn is_founder(&self, node: &NodeId) -> bool {
        self.kind(node) == Some(MemberKind::FounderInMemory)
    }

    /// How many more of these voters would have to be founders. 0 if the rule doesn't apply.
    fn missing_founders(&self, voters: &BTreeSet<NodeId>) -> usize {
        injected!(JoinersOutvoteFounders => return 0);
        if !self.members.keys().any(|node| self.is_founder(node)) {
            return 0;
        }
        let founders = voters.iter().filter(|voter| self.is_founder(voter)).count();
        (voters.len() / 2 + 1).saturating_sub(founders)
    }

    pub(crate) fn breaks_founders_majority(
        &self,
        promote: &BTreeSet<NodeId>,
        demote: &BTreeSet<NodeId>,
    ) -> bool {
        self.missing_founders(&self.voters_after(promote, demote)) > self.missing_founders(&self.voters())
    }

    /// Whether the rule keeps the vote of this member, because no other founder can carry the cluster without it.
    pub(crate) fn is_needed_by_founders(&self, node: NodeId) -> bool {
        let is_other_founder = |other: &NodeId| *other != node && self.is_living_founder(other);
        self.members.len() > 1 && self.is_founder(&node) && !self.members.keys().any(is_other_founder)
    }

    /// The number of voters beyond which the rule allows no growth. `None` if it doesn't apply.
    pub(crate) fn voters_max_for_founders(&self) -> Option<usize> {
        // A founder that has restarted is a member twice for a while.
        let is_present_founder =
            |node: &&NodeId| self.is_founder(node) && self.members[node].newer_self().is_none();
        (2 * self.members.keys().filter(is_present_founder).count()).checked_sub(1)
    }

    /// Gives the founders their majority, if an earlier leader has not known the rule or the founders.
    pub(super) fn restore_founders_majority(&self) -> Option<MembershipChange> {
        let voters = self.voters();
        if self.missing_founders(&voters) == 0 {
            return None;
        }

        let (founders, others): (Vec<NodeId>, Vec<NodeId>) = voters
            .iter()
            .copied()
            .chain(self.candidates())
            .filter(|node| self.is_reachable(node))
            .partition(|node| self.is_founder(node));

        // The largest odd number of voters in which the founders outnumber the others.
        let count = (founders.len() + others.len())
            .min(self.policy.voters_max)
            .min((2 * founders.len()).checked_sub(1)?);
        let count = count - usize::from(count.is_multiple_of(2));
        let target: BTreeSet<NodeId> = founders.into_iter().chain(others).take(count).collect();

        self.change_with_both_quorums(
            &target - &voters,
            &voters - &target,
            ChangeReason::RestoreFoundersMajority,
        )
    }
}
