//! The task that ticks the pure machine in `elections/`, and carries out its actions: probes on a leader, and elections on a
//! follower. It also tells openraft when a heartbeat is due, so that a leader wakes once for both.

use std::{convert::Infallible, time::Duration};

use openraft::{
    async_runtime::watch::WatchReceiver as _,
    errors::{LinearizableReadError, RaftError},
    raft::{TransferLeaderRequest, linearizable_read::LinearizerOption},
};
use tokio::sync::Notify;

use super::{
    Consensus, LeadershipWatch,
    elections::{FollowerView, LeaderActions, LeaderView},
    messages::VoteRequest,
    types::{Vote, read_state},
};
use crate::{
    runtime::{self, Either, injected_bug::injected},
    transport::Peer,
    types::NodeId,
};

impl Consensus {
    /// Runs until the node stops.
    pub(super) async fn run_timer(self) {
        injected!(LeaderKeepsTermOnRestart => self.continue_last_term().await);
        let mut leadership = self.watch_leadership();
        loop {
            let now = leadership.now();
            let is_running = if now.is_leader {
                self.lead(now.term, &mut leadership).await
            } else {
                self.follow_until_next_tick(&mut leadership).await
            };
            if !is_running {
                return;
            }
        }
    }

    /// Returns when this node no longer leads the term. False if it has stopped.
    async fn lead(&self, term: u64, leadership: &mut LeadershipWatch) -> bool {
        let deposed = leadership.wait_for(|now| !now.is_leader || now.term != term);

        // A tick may wait for openraft, and no heartbeat may wait for a tick.
        let beat = Notify::new();
        runtime::race(deposed, std::convert::identity)
            .or(self.send_heartbeats(&beat), |()| false)
            .or(self.tick_at_each(&beat, term), |never| match never {})
            .await
    }

    /// Returns only if the node has stopped.
    async fn send_heartbeats(&self, beat: &Notify) {
        let mut changes = self.watch_leadership();
        loop {
            // Read before the tick, which must have seen the last membership before the beat stops.
            let is_alone = self.is_only_member();
            self.send_heartbeat().await;
            beat.notify_one();
            self.checks.note_heartbeat();

            // The only member is its own quorum, and nobody listens. A learner would need the heartbeats.
            if !is_alone {
                runtime::sleep(self.timing.heartbeat).await;
            } else if changes.changed().await.is_none() {
                return;
            }
        }
    }

    /// Not while it commits its own removal, after which the only member is another one.
    fn is_only_member(&self) -> bool {
        let metrics = self.metrics.borrow_watched();
        metrics.membership_config.membership().nodes().all(|(node, _)| *node == metrics.id)
    }

    async fn tick_at_each(&self, beat: &Notify, term: u64) -> Infallible {
        loop {
            beat.notified().await;
            self.tick_as_leader(term).await;
        }
    }

    /// Ticks once, and waits. Returns false if the node has stopped.
    async fn follow_until_next_tick(&self, leadership: &mut LeadershipWatch) -> bool {
        let Some(pause) = self.tick_as_follower().await else { return false };
        let next_tick = async {
            // An early tick only asks for the rest of a long pause. A short one, as after a stall, must pass in full.
            if pause >= self.timing.election_timeout_max {
                self.pause_between_checks(pause).await;
            } else {
                runtime::sleep(pause).await;
            }
        };
        runtime::select2(leadership.changed(), next_tick).await != Either::First(None)
    }

    async fn tick_as_leader(&self, term: u64) {
        let LeaderActions { resumes, probes, suspects } = {
            let committed = self.index_of(self.log.committed().map_or(0, |id| id.index));
            let disk = self.log.disk_delay();
            let metrics = self.metrics.borrow_watched();
            let membership = metrics.membership_config.membership();
            let (voters, learners) =
                (membership.get_joint_config(), &membership.non_write_voter_ids().collect());
            let view = LeaderView { term, voters, learners, committed, disk };
            self.elections.with(|elections, now| elections.tick_as_leader(now, &view))
        };
        if resumes {
            let _ = self.raft.trigger().reset_backoff([]).await;
            self.send_heartbeat().await;
        }
        if probes.is_empty() {
            return;
        }
        match self.check_core_leads().await {
            Ok(()) => {}
            Err(Some(successor)) => return self.end_handover_if_overdue(term, successor).await,
            Err(None) => return,
        }
        for (member, state) in probes {
            self.probe(member, Some(state));
        }
        for member in suspects {
            if let Some(address) = self.address_of(member) {
                self.transport.suspect(&Peer { address, node: Some(member) });
            }
        }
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

    /// To step down, this node gives its successor the vote of the next term, which that one should have asked for. A vote that
    /// nobody counts is harmless: a real request is still checked against the log.
    async fn end_handover_if_overdue(&self, term: u64, successor: NodeId) {
        let commit_delay = self.commit_delay();
        if self.elections.with(|elections, now| elections.tick_in_handover(now, term, commit_delay)) {
            tracing::info!(%successor, "no voter has taken over the leadership; this agent takes part in an election");
            let (vote, last_log_id) = (Vote::new(term + 1, successor), self.log.last_id());
            self.answer_vote(VoteRequest { vote, last_log_id, is_transfer: true }).await;
        }
    }

    /// Returns the time until the next tick. `None` if the node has stopped.
    async fn tick_as_follower(&self) -> Option<Duration> {
        let view = self.follower_view().await?;
        let chance = runtime::random_between(Duration::ZERO, Duration::from_secs(1)).as_secs_f64();
        let actions = self.elections.with(|elections, now| elections.tick_as_follower(now, &view, chance));
        if let Some(leader) = actions.silent_leader {
            tracing::info!(%leader, "the leader is silent");
        }
        if actions.campaigns {
            self.campaign(&view).await;
        }
        Some(actions.pause)
    }

    /// Waits until the node runs, and while it saves a vote. `None` if it has stopped.
    async fn follower_view(&self) -> Option<FollowerView> {
        let (node, log, elections) = (*self.raft.node_id(), self.log.clone(), self.elections.clone());
        read_state(&self.raft, move |state| {
            let (vote, memberships) = (state.vote_ref(), &state.membership_state);
            FollowerView {
                term: vote.leader_id.term,
                leader: vote.committed.then_some(vote.leader_id.voted_for),
                last_vote: state.vote_last_modified().map(|at| elections.moment_of(at)),
                voters: memberships.effective().get_joint_config().clone(),
                is_committed_voter: memberships.committed().voter_ids().any(|voter| voter == node),
                disk: log.disk_delay(),
            }
        })
        .await
    }

    /// Asks for a pre-vote, unless this node follows another leader than in the view.
    async fn campaign(&self, view: &FollowerView) {
        if let Some(leader) = view.leader.filter(|leader| leader != self.raft.node_id()) {
            // A transfer to another node only ends openraft's leader lease on this one.
            let transfer = TransferLeaderRequest::new(Vote::new_committed(view.term, leader), leader, None);
            let _ = self.raft.handle_transfer_leader(transfer).await;
        }
        // It fails only if the node has stopped.
        let _ = self.raft.trigger().elect(true).await;
    }

    /// The connection over which this member sends Raft messages has closed. If it is the leader, and `is_gone` resolves to
    /// true, this starts an election.
    pub(super) async fn campaign_if_gone(&self, member: NodeId, is_gone: impl Future<Output = bool>) {
        let Some(view) = self.follower_view().await else { return };
        let Some(pause) = self.elections.lock().handle_close(member, &view) else { return };
        runtime::sleep(pause).await;
        let is_suspected = self.elections.lock().suspects_leader();
        if is_suspected
            && is_gone.await
            && self.elections.with(|elections, now| elections.handle_leader_gone(now))
        {
            tracing::info!(leader = %member, "the connection of the leader has closed, and it didn't return");
            self.campaign(&view).await;
        }
    }
}
