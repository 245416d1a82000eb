//! The rule for a cluster that has both durable agents (those with a data directory) and agents in memory.
//!
//! A member in memory never returns under its node id. So after a power cut or a stop of all agents, the cluster has a
//! quorum only if most voters are durable.
//!
//! For example, the durable agents a, b and c vote, and d and e are learners in memory. When a crashes, d takes its
//! vote. If e took the vote of b next, a power cut would leave c as the only one of three voters, for good. So b keeps
//! its vote, also while it is down.
//!
//! **Invariant: if most voters are durable, no automatic change ends that.** The one exception is growth in a cluster
//! with fewer than three durable agents. So few can't have the majority and also survive the failure of one of them.
//!
//! A durable agent counts whether it runs, has stopped or has crashed, so nothing depends on a message that announces a
//! stop. The price is that a crashed durable agent can keep a vote from a healthy learner in memory. An operator's
//! `leave`, `remove` and `promote` go before the rule. A silent agent also stops counting when discovery no longer lists
//! it, because then it is not expected back.
//!
//! Rejected: no vote in memory beside three durable agents. With two agents in memory, they would survive one failure
//! instead of two.

use std::collections::BTreeSet;

use super::{ChangeReason, ClusterView, MemberKind};
use crate::{runtime::injected_bug::injected, types::NodeId};

/// From this many durable agents on, the rule also limits the growth of the voters.
const ENOUGH_DURABLE_AGENTS: usize = 3;

impl ClusterView<'_> {
    pub(super) fn breaks_durable_majority(
        &self,
        promote: &BTreeSet<NodeId>,
        demote: &BTreeSet<NodeId>,
        reason: ChangeReason,
    ) -> bool {
        injected!(StopsMoveMajorityToMemory => return false);

        // A leader's handover also begins with one more vote, but is no growth.
        if reason == ChangeReason::AddVoters && self.count_durable() < ENOUGH_DURABLE_AGENTS {
            return false;
        }

        self.missing_durable(&self.voters()) == 0
            && self.missing_durable(&self.voters_after(promote, demote)) > 0
    }

    /// Whether this member has a data directory, and runs or may return with it.
    pub(super) fn counts_as_durable(&self, node: &NodeId) -> bool {
        let Some(member) = self.members.get(node) else { return false };

        // No other learner takes the vote while its successor catches up.
        let is_succeeded = member
            .newer_self()
            .is_some_and(|newer| !self.is_reachable(node) && !self.catches_up_to_vote(&newer));

        member.kind == MemberKind::Durable && !member.is_unlisted && !is_succeeded
    }

    fn count_durable(&self) -> usize {
        self.members.keys().filter(|node| self.counts_as_durable(node)).count()
    }

    /// How many more of these voters would need data directories for a majority.
    pub(super) fn missing_durable(&self, voters: &BTreeSet<NodeId>) -> usize {
        let durable_voters = voters.iter().filter(|voter| self.counts_as_durable(voter)).count();
        (voters.len() / 2 + 1).saturating_sub(durable_voters)
    }

    /// The number of voters beyond which the rule allows no growth. `None` if it sets no limit.
    pub(crate) fn voters_max_for_durable_majority(&self) -> Option<usize> {
        let durable = self.count_durable();
        let applies =
            self.has_memory && durable >= ENOUGH_DURABLE_AGENTS && self.missing_durable(&self.voters()) == 0;
        applies.then(|| 2 * durable - 1)
    }

    /// Whether this is a durable agent that is never forgotten, because the voters could then grow into memory.
    pub(super) fn is_among_last_durable(&self, node: &NodeId) -> bool {
        self.has_memory && self.counts_as_durable(node) && self.count_durable() <= ENOUGH_DURABLE_AGENTS
    }

    /// Whether this member is unreachable, and the rule keeps it or its vote for as long as it stays away.
    pub(crate) fn is_awaited_durable_agent(&self, node: &NodeId) -> bool {
        if self.is_reachable(node) || !self.has_memory || !self.counts_as_durable(node) {
            return false;
        }

        let voters = self.voters();
        let durable_voters = voters.iter().filter(|voter| self.counts_as_durable(voter)).count();
        let has_needed_vote = voters.contains(node) && durable_voters == voters.len() / 2 + 1;
        has_needed_vote || self.is_among_last_durable(node)
    }
}
