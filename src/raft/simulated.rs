//! Injected bugs that take more than one line. Only a simulation runs this code.

use std::time::Duration;

use openraft::{RaftLogReader as _, async_runtime::watch::WatchReceiver as _, raft::VoteRequest};

use super::{Consensus, LeadershipProof, proposal::Proposal};
use crate::{runtime, state_machine::Entry};

impl Consensus {
    /// [`LeaderConfirmsAlone`](crate::runtime::injected_bug::InjectedBug::LeaderConfirmsAlone): a node that believes
    /// that it is the leader doesn't ask a quorum.
    pub(super) fn confirm_alone(&self) -> Option<LeadershipProof> {
        let metrics = self.metrics.borrow_watched();
        let last_entry = metrics.last_applied.as_ref().map_or(0, |id| id.index);
        metrics.state.is_leader().then_some(LeadershipProof { term: metrics.current_term, last_entry })
    }

    /// [`LeaderKeepsTermOnRestart`](crate::runtime::injected_bug::InjectedBug::LeaderKeepsTermOnRestart): a node that led before
    /// its restart gives itself the vote of that leader.
    pub(super) async fn continue_last_term(&self) {
        if let Ok(Some(vote)) = self.log.clone().read_vote().await
            && vote.committed
            && vote.leader_id.voted_for == *self.raft.node_id()
        {
            let _ = self.raft.vote(VoteRequest::new(vote, self.log.last_id())).await;
        }
    }

    /// [`ExpiryInAnyTerm`](crate::runtime::injected_bug::InjectedBug::ExpiryInAnyTerm): proposes an entry again
    /// and again until this node is the leader, in any term.
    pub(crate) async fn propose_in_any_term(&self, entry: Entry) {
        const ATTEMPTS: u32 = 300;
        const PAUSE: Duration = Duration::from_millis(100);
        for _ in 0..ATTEMPTS {
            let proposed =
                runtime::timeout(2 * self.timing.election_timeout_max, self.propose(entry.clone())).await;
            if matches!(proposed, Ok(Ok(_))) {
                return;
            }
            runtime::sleep(PAUSE).await;
        }
    }
}

impl Proposal {
    /// [`CommandAppliedTwice`](crate::runtime::injected_bug::InjectedBug::CommandAppliedTwice): the node that has proposed several
    /// commands applies the last one again.
    pub(super) fn with_last_twice_if(self, has_proposed: bool) -> Self {
        let mut commands = self.commands().chain(self.commands().skip(1).last()).cloned();
        let first = commands.next().filter(|_| has_proposed);
        first.map_or_else(
            || self.clone(),
            |first| Self::new(first, commands.collect(), crate::codec::OLDEST_FORMAT_VERSION),
        )
    }
}
