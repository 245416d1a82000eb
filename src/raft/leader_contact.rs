//! Elects another leader sooner than openraft would: when the process of the present one has ended, and when it is silent.
//!
//! **An ended process.** The operating system closes its connections. Each voter that sees this stops to protect the leader:
//! it ends openraft's leader lease, which would refuse other candidates. Then one voter after the other asks the leader whether
//! it still leads, and asks for a pre-vote if that fails.
//!
//! A connection can also break while the leader is well. That deposes no leader that can be reached half a heartbeat later.
//! The leader answers the question. The others refuse the pre-vote while they hear the leader. And a voter that hears the leader
//! again protects it again, see [`protects_leader`].
//!
//! **A silent leader.** openraft waits for the leader lease, and then for a whole election timeout, whose random length keeps
//! candidates apart. Here the voters take turns instead, so half of the shortest one is enough. If that election fails,
//! openraft's timeouts apply.
//!
//! [`protects_leader`]: LeaderContact::protects_leader

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use openraft::{
    Instant as _,
    raft::{TransferLeaderRequest, VoteResponse},
    type_config::{TypeConfigExt as _, alias::InstantOf},
};

use super::types::{Handle, Types, Vote, read_state};
use crate::{config::Timing, runtime, types::NodeId};

/// The last message of the leader, and whether its connection has closed since. Clones share this.
#[derive(Clone)]
pub(super) struct LeaderContact {
    state: Arc<Mutex<State>>,
    heartbeat: Duration,
    leader_lease: Duration,
    /// The first voter starts an election after this time without a message.
    silence_max: Duration,
}

#[derive(Default)]
struct State {
    last_message: Option<InstantOf<Types>>,
    /// The leader's connection has closed since the last message.
    is_closed: bool,
}

impl LeaderContact {
    pub(super) fn new(timing: &Timing) -> Self {
        let (heartbeat, leader_lease) = (timing.heartbeat, timing.election_timeout_max);
        let silence_max = leader_lease + timing.election_timeout_min / 2;
        Self { state: Arc::default(), heartbeat, leader_lease, silence_max }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        runtime::lock(&self.state)
    }

    /// Notes a message that was accepted from a leader. A rejected one may come from a leader that was deposed long ago.
    pub(super) fn note_message(&self) {
        *self.state() = State { last_message: Some(Types::now()), is_closed: false };
    }

    pub(super) fn last_message(&self) -> Option<InstantOf<Types>> {
        self.state().last_message
    }

    /// Whether this node hears the leader, so that it grants no vote to others. openraft decides the same, but not after the
    /// leader's connection has broken once.
    fn protects_leader(&self) -> bool {
        let state = self.state();
        !state.is_closed && state.last_message.is_some_and(|heard| heard.elapsed() < self.leader_lease)
    }

    /// The refusal of a pre-vote, while this node hears its leader.
    pub(super) async fn refuse_pre_vote(&self, raft: &Handle) -> Option<VoteResponse<Types>> {
        if !self.protects_leader() {
            return None;
        }
        let refusal = read_state(raft, |state| {
            let vote = state.vote_ref();
            vote.committed.then(|| VoteResponse::new(vote, None, false))
        });
        refusal.await?
    }

    /// The connection over which this member sends Raft messages has closed. If it is the leader, and `is_gone` resolves to
    /// true, this starts an election.
    pub(super) async fn note_closed(
        &self,
        raft: &Handle,
        member: NodeId,
        is_gone: impl Future<Output = bool>,
    ) {
        let Some(vote) = read_state(raft, |state| *state.vote_ref()).await else { return };
        if leader_of(&vote) != Some(member) {
            return;
        }
        let Some(rank) = rank_among_followers(raft, member) else { return };
        self.state().is_closed = true;
        // A transfer to another node only ends this node's lease.
        if raft.handle_transfer_leader(TransferLeaderRequest::new(vote, member, None)).await.is_err() {
            return;
        }
        // A proxy may be restarting, and the others may notice it a moment later. If two voters begin at the same time, neither
        // may win.
        runtime::sleep(self.heartbeat / 2 * (1 + rank)).await;
        let is_closed = || self.state().is_closed;
        if is_closed() && is_gone.await && is_closed() {
            tracing::info!(leader = %member, "the connection of the leader has closed, and it didn't return");
            let _ = raft.trigger().elect(true).await;
        }
    }

    /// Starts an election if the leader is silent, and it is this voter's turn. Returns the time until then if its turn is
    /// still to come.
    pub(super) async fn elect_if_silent(&self, raft: &Handle) -> Option<Duration> {
        self.last_message()?;
        // openraft notes a message when it arrives, and this file only when it is on the disk.
        let heard =
            read_state(raft, |state| Some((leader_of(state.vote_ref())?, state.vote_last_modified()?)));
        let (leader, heard) = heard.await??;
        let turn = self.silence_max + self.heartbeat * rank_among_followers(raft, leader)?;
        let silence = heard.elapsed();
        if silence < turn {
            return Some(turn - silence);
        }
        // A voter that was stalled itself has missed its turn, and may have heartbeats in its socket.
        if silence < turn + self.heartbeat / 2 {
            tracing::info!(%leader, "the leader is silent");
            let _ = raft.trigger().elect(true).await;
        }
        None
    }
}

fn leader_of(vote: &Vote) -> Option<NodeId> {
    vote.committed.then_some(vote.leader_id.voted_for)
}

/// The position of this node among the voters that don't lead. `None` if it is no voter.
fn rank_among_followers(raft: &Handle, leader: NodeId) -> Option<u32> {
    let metrics = raft.metrics();
    let metrics = openraft::async_runtime::watch::WatchReceiver::borrow_watched(&metrics);
    let mut followers = metrics.membership_config.membership().voter_ids().filter(|voter| *voter != leader);
    followers.position(|voter| voter == metrics.id).and_then(|rank| u32::try_from(rank).ok())
}
