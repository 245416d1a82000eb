//! The task that takes the place of openraft's ticks: on a leader it sends heartbeats and probes, and on a follower it starts
//! elections (`campaigns.rs`).
//!
//! openraft's own timers are off. They are fixed at the start, and also say when an answer is thrown away, so they can't be
//! both quick and patient. Each election begins with a pre-vote, and openraft still decides every vote and commit.
//!
//! Rejected: a slower default profile, which would delay every failover.

use std::time::Duration;

use openraft::{
    Instant as _,
    async_runtime::watch::WatchReceiver as _,
    errors::{LinearizableReadError, RaftError},
    raft::linearizable_read::LinearizerOption,
    type_config::TypeConfigExt as _,
};

use super::{
    Consensus,
    campaigns::Campaigns,
    probe::LeaderState,
    types::{Types, read_state},
};
use crate::{runtime, transport::Peer, types::NodeId};

/// A silent learner is probed at every fourth heartbeat. There can be hundreds.
const BEATS_PER_LEARNER_PROBE: u64 = 4;

impl Consensus {
    /// Runs until the node stops.
    pub(super) async fn run_timer(self) {
        // This waits until the node runs.
        let start = read_state(&self.raft, |state| {
            (*state.vote_ref(), state.membership_state.effective().membership().voter_ids().count())
        });
        let Some((vote, voters)) = start.await else { return };
        let mut leadership = self.watch_leadership();
        if voters == 1 {
            self.campaign(vote).await;
        }
        let (mut campaigns, mut has_overslept) = (Campaigns::default(), false);
        for beat in 0.. {
            let now = leadership.now();
            let pause = if now.is_leader {
                campaigns.has_led = true;
                if let Some(successor) = self.lead(now.term, beat).await {
                    self.end_handover_if_overdue(&mut campaigns, now.term, successor).await;
                }
                self.timing.heartbeat
            } else if has_overslept {
                // A follower that was stalled itself may have heartbeats in its socket.
                self.timing.heartbeat
            } else {
                self.campaign_if_due(&mut campaigns).await
            };
            let began = Types::now();
            if runtime::timeout(pause, leadership.changed()).await == Ok(None) {
                return;
            }
            has_overslept = !has_overslept && began.elapsed() > pause + pause / 8 + self.timing.heartbeat / 2;
        }
    }

    /// Sends a heartbeat, and probes the members that are late. If this leader hands over instead, returns its successor.
    async fn lead(&self, term: u64, beat: u64) -> Option<NodeId> {
        self.peers.begin_message(Some(term));
        let has_quorum = self.with_voters(|_, sets| self.peers.may_have_quorum(term, sets));
        if self.peers.set_silenced(!has_quorum) && has_quorum {
            let _ = self.raft.trigger().reset_backoff([]).await;
        }
        let is_slow = self.commits_slowly();
        let due = self.members_to_probe(term, is_slow, beat.is_multiple_of(BEATS_PER_LEARNER_PROBE));
        self.send_heartbeat().await;
        if due.is_empty() {
            return None;
        }
        if let Err(successor) = self.check_core_leads().await {
            return successor;
        }
        let committed = self.log.committed().map_or(0, |id| id.index);
        for member in due {
            let (leader, round_trip) = (*self.raft.node_id(), self.peers.round_trip(member));
            self.probe(
                member,
                Some(LeaderState { leader, term, has_quorum, committed, round_trip, is_slow }),
            );
            if self.peers.is_silent(term, member)
                && self.peers.leads_for(term) >= self.timing.election_timeout_max
                && let Some(address) = self.address_of(member)
            {
                self.transport.suspect(&Peer { address, node: Some(member) });
            }
        }
        None
    }

    fn members_to_probe(&self, term: u64, all_voters: bool, silent_learners: bool) -> Vec<NodeId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        self.peers.retain(|node| membership.get_node(node).is_some());
        let is_late = |node: &NodeId| self.peers.is_late(term, *node);
        let voters = membership.voter_ids().filter(|voter| all_voters || is_late(voter));
        let learners = membership.learner_ids().filter(is_late);
        let learners = learners.filter(|learner| silent_learners || !self.peers.is_silent(term, *learner));
        voters.chain(learners).filter(|node| *node != metrics.id).collect()
    }

    /// Whether openraft leads, and doesn't hand over. While it waits for the disk, so does this. So no probe protects a leader that
    /// can't work. The error names the successor of a handover.
    async fn check_core_leads(&self) -> Result<(), Option<NodeId>> {
        let without_messages = LinearizerOption::new(None, false).with_wait_timeout(Duration::ZERO);
        match self.raft.get_read_linearizer(without_messages).await {
            Ok(_) | Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Ok(()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(forward.leader_id)
            }
            Err(RaftError::Fatal(_)) => Err(None),
        }
    }
}
