//! When a voter starts an election, and when it helps another one. openraft decides every vote, but its own timers are fixed, and
//! so can't be both quick and patient.
//!
//! **A silent leader.** The voters take turns, so that they don't split the votes. One that grants a pre-vote lets that candidate
//! go first. A failed election is repeated after a random pause, in which the measured round trips and syncs of another one fit.
//!
//! **An ended process.** The operating system closes its connections. Each voter that sees this stops to protect the leader. Then
//! one voter after the other asks the leader whether it still leads, and asks for a pre-vote if that fails.
//!
//! A connection can also break while the leader is well. That deposes no leader that can be reached half a heartbeat later: it
//! answers the question, and the others refuse the pre-vote while they hear it.
//!
//! # Rejected alternatives
//!
//! - *Pretending that the leader has transferred its leadership* when its connection closes. One follower with a bad link could
//!   depose it.
//! - *Fewer heartbeats in an idle cluster.* A shorter pause of the leader would then cause an election.

use std::time::Duration;

use openraft::{
    Instant as _,
    async_runtime::watch::WatchReceiver as _,
    errors::RaftError,
    raft::{TransferLeaderRequest, VoteRequest, VoteResponse},
    type_config::TypeConfigExt as _,
};

use super::{
    Consensus,
    types::{Instant, Types, Vote, read_state},
};
use crate::{
    config::timers::MEASURED_DELAY_MAX,
    runtime,
    types::{NodeId, backoff},
};

/// After several terms without a leader, and for a deposed leader, the pauses are this many times as long.
const PAUSE_FACTOR_MAX: u32 = 4;
/// A handover has failed after this many of the longest election timeouts, each with two commits.
const HANDOVER_ELECTIONS: u32 = 2;

/// What the timer remembers between two looks at the leader.
#[derive(Default)]
pub(super) struct Campaigns {
    last_start: Option<Instant>,
    /// The last term that had a leader, or the first one that this node has seen.
    settled_term: Option<u64>,
    /// The random part of the present pause, from 0 to 1.
    chance: Option<f64>,
    /// This node was the last leader that it knows of.
    pub(super) has_led: bool,
    /// The term in which this node has begun to hand over, and when.
    handover: Option<(u64, Instant)>,
}

fn leader_of(vote: &Vote) -> Option<NodeId> {
    vote.committed.then_some(vote.leader_id.voted_for)
}

fn remaining(span: Duration, since: Option<Instant>) -> Duration {
    since.map_or(Duration::ZERO, |since| span.saturating_sub(since.elapsed()))
}

impl Consensus {
    /// The position of this node among the voters that don't lead. `None` if it is no voter.
    fn rank(&self) -> Option<u32> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let voters = || metrics.membership_config.membership().voter_ids();
        let before = voters().filter(|voter| *voter < metrics.id && Some(*voter) != metrics.current_leader);
        // A voter whose removal is not committed may be needed to commit it.
        let mut committed = metrics.committed_membership_config.membership().voter_ids();
        let votes = voters().any(|voter| voter == metrics.id) || committed.any(|voter| voter == metrics.id);
        votes.then(|| u32::try_from(before.count()).unwrap_or(u32::MAX))
    }

    /// Starts an election if one is due. Returns the time until the next look.
    pub(super) async fn campaign_if_due(&self, campaigns: &mut Campaigns) -> Duration {
        let timing = &self.timing;
        let Some(rank) = self.rank() else { return timing.election_timeout_max };
        let round_trip = self.contact.round_trip();
        let turn = timing.election_timeout_max
            + timing.election_timeout_min / 2
            + round_trip
            + (timing.heartbeat + round_trip) * rank;
        let heard = self.contact.last_message();
        if !remaining(turn, heard).is_zero() {
            *campaigns = Campaigns::default();
            return remaining(turn, heard);
        }
        // openraft notes a message when it arrives, and `LeaderContact` only when it is on the disk.
        let state = read_state(&self.raft, |state| (*state.vote_ref(), state.vote_last_modified())).await;
        let Some((vote, changed)) = state else { return timing.election_timeout_max };
        let pause = self.pause_between_campaigns(campaigns, &vote);
        let heard = self.contact.last_message();
        let wait = remaining(if vote.committed && heard.is_some() { turn } else { pause }, changed)
            .max(remaining(turn, heard))
            .max(remaining(pause, campaigns.last_start.max(self.contact.gave_way())));
        if !wait.is_zero() {
            // The pause may get shorter.
            return wait.min(turn);
        }
        // Its vote would wait behind the other writes, and keep the others waiting.
        if self.log.disk_delay().stalled_for > timing.election_timeout_max {
            // Not a whole heartbeat, which would end exactly at the turn of the next voter.
            return runtime::random_between(timing.heartbeat / 4, timing.heartbeat * 3 / 4);
        }
        if let Some(leader) = leader_of(&vote).filter(|_| heard.is_some() && campaigns.last_start.is_none()) {
            tracing::info!(%leader, "the leader is silent");
        }
        (campaigns.last_start, campaigns.chance) = (Some(Types::now()), None);
        self.campaign(vote).await;
        timing.election_timeout_min
    }

    /// The time for an election: two round trips, and three syncs until the winner sends its first message.
    fn pause_between_campaigns(&self, campaigns: &mut Campaigns, vote: &Vote) -> Duration {
        let (min, max) = (self.timing.election_timeout_min, self.timing.election_timeout_max);
        let round_trip =
            self.contact.round_trip().max(self.with_voters(|_, sets| self.peers.quorum_round_trip(sets)));
        let sync = self.log.disk_delay().last_write.min(MEASURED_DELAY_MAX);
        let draw = || runtime::random_between(Duration::ZERO, Duration::from_secs(1)).as_secs_f64();
        let chance = *campaigns.chance.get_or_insert_with(draw);
        let pause = min + 2 * round_trip + 3 * sync + (max - min + round_trip + 2 * sync).mul_f64(chance);
        // A majority has preferred another voter. If this one's links flap, it would win with its longer log, and fail again.
        if campaigns.has_led {
            return pause * PAUSE_FACTOR_MAX;
        }
        let term = vote.leader_id.term;
        let settled = campaigns.settled_term.filter(|_| !vote.committed).unwrap_or(term);
        campaigns.settled_term = Some(settled);
        let failed_terms = u32::try_from(term.saturating_sub(settled + 1)).unwrap_or(u32::MAX);
        backoff(pause, failed_terms, pause * PAUSE_FACTOR_MAX)
    }

    /// Asks for a pre-vote, unless this node's vote is not this one any more, and belongs to a leader.
    pub(super) async fn campaign(&self, vote: Vote) {
        if let Some(leader) = leader_of(&vote).filter(|leader| leader != self.raft.node_id()) {
            // A transfer to another node only ends openraft's leader lease on this one.
            let _ = self.raft.handle_transfer_leader(TransferLeaderRequest::new(vote, leader, None)).await;
        }
        // It fails only if the node has stopped.
        let _ = self.raft.trigger().elect(true).await;
    }

    /// The connection over which this member sends Raft messages has closed. If it is the leader, and `is_gone` resolves to
    /// true, this starts an election.
    pub(super) async fn campaign_if_gone(&self, member: NodeId, is_gone: impl Future<Output = bool>) {
        let Some(vote) = read_state(&self.raft, |state| *state.vote_ref()).await else { return };
        let Some(rank) = self.rank().filter(|_| leader_of(&vote) == Some(member)) else { return };
        self.contact.note_closed();
        // A proxy may be restarting, and the others may notice it a moment later. If two voters begin at the same time, neither
        // may win.
        runtime::sleep(self.timing.heartbeat / 2 * (1 + rank) + self.contact.round_trip() * rank).await;
        let is_due = || self.contact.is_closed() && self.contact.gave_way().is_none();
        if is_due() && is_gone.await && is_due() {
            tracing::info!(leader = %member, "the connection of the leader has closed, and it didn't return");
            self.contact.give_way();
            self.campaign(vote).await;
        }
    }

    /// Makes this leader a follower if it has handed over for too long, and nobody has taken over.
    ///
    /// openraft never takes a handover back, and a leader can't start an election. If no other voter has its whole log, none can win,
    /// and the cluster would stand still for ever. So this node gives its successor the vote of the next term, which that one should
    /// have asked for. A vote that nobody counts is harmless: a real request is still checked against the log.
    pub(super) async fn end_handover_if_overdue(
        &self,
        campaigns: &mut Campaigns,
        term: u64,
        successor: NodeId,
    ) {
        campaigns.handover.take_if(|(began_in, _)| *began_in != term);
        let (_, since) = *campaigns.handover.get_or_insert_with(|| (term, Types::now()));
        if since.elapsed() < (self.timing.election_timeout_max + 2 * self.commit_delay()) * HANDOVER_ELECTIONS
        {
            return;
        }
        tracing::info!(%successor, "no voter has taken over the leadership; this agent takes part in an election");
        let mut request = VoteRequest::new(Vote::new(term + 1, successor), self.log.last_id());
        request.leadership_transfer = true;
        // It fails only if the node has stopped.
        let _ = self.raft.vote(request).await;
        // The others have had their turns.
        campaigns.has_led = false;
    }

    /// Whether this node has a leader that works, which may be itself.
    fn protects_leader(&self) -> bool {
        if self.leadership().is_leader {
            self.with_voters(|term, sets| self.peers.may_have_quorum(term, sets))
        } else {
            self.contact.protects_leader()
        }
    }

    /// Says whether this node would grant the vote. It changes nothing in Raft. openraft's answer would follow its own leader
    /// lease, which is as long as the slowest answer.
    pub(super) async fn answer_pre_vote(&self, request: VoteRequest<Types>) -> Option<VoteResponse<Types>> {
        let vote = read_state(&self.raft, |state| *state.vote_ref()).await?;
        let last_id = self.log.last_id();
        let is_granted = !self.protects_leader() && request.last_log_id >= last_id && request.vote >= vote;
        if is_granted {
            self.contact.give_way();
        }
        Some(VoteResponse::new(vote, last_id, is_granted))
    }

    /// Lets openraft decide about a vote, without its own leader lease if this node protects no leader.
    pub(super) async fn answer_vote(
        &self,
        mut request: VoteRequest<Types>,
    ) -> Result<VoteResponse<Types>, RaftError<Types>> {
        request.leadership_transfer |= !self.protects_leader();
        self.raft.vote(request).await
    }
}
