//! Confirms that this node still leads, for renewals and linearizable reads (rule L5).
//!
//! Concurrent renewals share one confirmation, by openraft's `ReadIndex`. With three voters, the term of a follower that
//! forwards a renewal saves that round trip.
//!
//! Rejected: openraft's leader lease (`LeaseRead`). It can serve stale answers: its clock stops while a machine is suspended, and
//! followers end it early (`elections/`).

use std::{collections::BTreeSet, time::Duration};

use openraft::{
    ReadPolicy,
    errors::{LinearizableReadError, RaftError},
};

use super::{
    Consensus, ConsensusError,
    elections::{Elections, Sent, VoterSets},
    not_leader,
    types::read_state,
};
use crate::{
    config::timers::{ANSWER_TIME_MAX, MEASURED_DELAY_MAX},
    runtime::{self, Either, injected_bug::injected},
    types::NodeId,
};

/// A proof that this node was the leader of `term` at some moment after the confirmation was requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LeadershipProof {
    pub(crate) term: u64,
    /// A replica that has applied this entry gives linearizable reads.
    pub(crate) last_entry: u64,
}

/// When links become slow, TCP holds new messages back until an old one is acknowledged. So the first answers take two round trips.
const SUDDEN_DELAY_MAX: Duration = MEASURED_DELAY_MAX.saturating_mul(2);

const NO_QUORUM: ConsensusError = ConsensusError::NotLeader { leader: None };

impl Consensus {
    /// Confirms that this node is still the leader: a quorum acknowledged it *after* this call began. If its heartbeats are
    /// late, the replies to probes count, too (`probe.rs`).
    pub(crate) async fn confirm_leadership(&self) -> Result<LeadershipProof, ConsensusError> {
        injected!(LeaderConfirmsAlone => if let Some(proof) = self.confirm_alone() { return Ok(proof) });
        let now = self.leadership();
        let start =
            self.elections.with(|it, at| it.peers.begin_message(at, now.is_leader.then_some(now.term)));
        let by_probes = async {
            runtime::sleep(self.timing.heartbeat / 2).await;
            runtime::timeout(ANSWER_TIME_MAX, self.confirm_by_any_answers(now.term, start)).await
        };
        match runtime::select2(self.confirm_by_heartbeats(), by_probes).await {
            Either::First(result) => result,
            Either::Second(result) => result.unwrap_or(Err(NO_QUORUM)),
        }
    }

    /// This uses `ReadIndex`. `LeaseRead` would be unsafe, because followers don't keep openraft's leader lease.
    async fn confirm_by_heartbeats(&self) -> Result<LeadershipProof, ConsensusError> {
        let policy = ReadPolicy::ReadIndex;
        injected!(LeaseRead => let policy = ReadPolicy::LeaseRead);
        match self.raft.get_read_linearizer(policy).await {
            Ok(linearizer) => {
                let read = linearizer.read_log_id();
                Ok(LeadershipProof { term: read.committed_leader_id().term, last_entry: read.index() })
            }
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(not_leader(&forward))
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(NO_QUORUM),
            Err(RaftError::Fatal(error)) => Err(ConsensusError::Stopped(error.to_string())),
        }
    }

    /// Waits for the answers to messages after `start`. Fails when the quorum has been silent for longer than suddenly slow
    /// links explain. Before that, a new attempt couldn't use the answers that are on their way, and would cost another round trip.
    async fn confirm_by_any_answers(
        &self,
        term: u64,
        start: Sent,
    ) -> Result<LeadershipProof, ConsensusError> {
        loop {
            let next_answer = self.elections.next_answer();
            if self.with_voters(|elections, _, _, sets| elections.peers.has_confirmed(start, sets)) {
                let elections = self.elections.clone();
                let has_confirmed = move |sets: &VoterSets| elections.lock().peers.has_confirmed(start, sets);
                if let Some(proof) = self.proof_if(term, has_confirmed).await {
                    return Ok(proof);
                }
            }
            let now = self.leadership();
            let is_lost = self.with_voters(|Elections { peers, .. }, now, _, sets| {
                peers.is_silenced()
                    && peers.quorum_age(now, term, sets).is_none_or(|age| age > SUDDEN_DELAY_MAX)
            });
            if !now.is_leader || now.term != term || is_lost {
                return Err(NO_QUORUM);
            }
            let _ = runtime::timeout(self.timing.heartbeat, next_answer).await;
        }
    }

    /// The term that this node has not left yet, for [`confirm_leadership_with`](Self::confirm_leadership_with).
    pub(crate) fn durable_term(&self) -> u64 {
        self.log.term()
    }

    /// Confirms without a message that this node led when `voter` read its [term](Self::durable_term). `None` unless both are
    /// in the same term, and are a quorum together, as two of three voters are.
    ///
    /// A leader of a later term needs the vote of one of the two, and neither had given it then. An acknowledged heartbeat
    /// proves no more than that.
    pub(crate) async fn confirm_leadership_with(&self, voter: NodeId, term: u64) -> Option<LeadershipProof> {
        let leader = *self.raft.node_id();
        let is_majority = move |voters: &BTreeSet<NodeId>| {
            voters.iter().filter(|node| [leader, voter].contains(node)).count() > voters.len() / 2
        };
        self.proof_if(term, move |sets| {
            injected!(AnyFollowerConfirms => return true);
            sets.iter().all(is_majority)
        })
        .await
    }

    /// A proof if this node leads the term, and those that have confirmed it are a quorum. There are two sets during a change of
    /// voters.
    async fn proof_if(
        &self,
        term: u64,
        is_quorum: impl FnOnce(&VoterSets) -> bool + Send + 'static,
    ) -> Option<LeadershipProof> {
        let proof = read_state(&self.raft, move |state| {
            let is_quorum = is_quorum(state.membership_state.effective().membership().get_joint_config());
            // An entry of its own term comes after all that earlier leaders have committed.
            let committed = state.local_committed().filter(|id| id.committed_leader_id().term == term)?;
            let leads = state.server_state.is_leader() && state.vote_ref().leader_id.term == term;
            (leads && is_quorum).then_some(LeadershipProof { term, last_entry: committed.index })
        });
        proof.await?
    }
}
