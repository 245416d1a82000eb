//! [`Pacer`]: decides which entries one follower gets in a message, and when the leader pauses before the next one.
//!
//! A commit needs the fastest majority of the voters. Each message to another follower costs the leader as much, costs that
//! follower a sync, and competes with the answers that count. So the leader pauses after a *late* answer: one from a learner,
//! or one for entries that were committed without it. It then sends the entries that have arrived meanwhile together.
//!
//! The leader doesn't choose these followers, because that would need a detector for stalls. If a fast voter stalls, the commit
//! waits for the end of another voter's pause. The answer of that voter is not late, so it gets the next entries at once. A
//! follower that is far behind gets full messages without a pause.
//!
//! The price: the replica of such a follower is older by [`PAUSE`], and a commit takes that much longer when a voter stalls.
//! Waiters and linearizable reads end that pause ([`Replica::mark_urgent`](crate::raft::Replica::mark_urgent)), but not the
//! [`learner_pause`].

use std::{
    future::Future,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use futures_util::Stream;
use openraft::{
    Instant as _,
    errors::{NetworkError, RPCError},
    type_config::TypeConfigExt as _,
};

use super::{
    append_batcher::AppendBatcher,
    message_size::{MessageSize, transfer_time_max},
    pipeline::{self, Pipeline},
    urgent_commits::UrgentCommits,
};
use crate::{
    codec,
    raft::{
        log::Log,
        membership::AddressBook,
        messages::{AppendRequest, AppendResponse},
        shared_elections::SharedElections,
        types::{LogId, Types},
    },
    runtime::{self, injected_bug::injected, watch},
    types::{
        NodeId,
        limits::{ENTRIES_PER_APPEND_MAX, MEMBERSHIP_BYTES_PER_APPEND},
    },
};

/// The pause after a late answer, and after a commit notification (`pipeline.rs`).
const PAUSE: Duration = Duration::from_millis(5);
/// Pause per learner in the cluster: together they get 2,000 messages with entries a second, until the pause is at its longest.
const PAUSE_PER_LEARNER: Duration = Duration::from_micros(500);
/// With this many learners, the pause may last one heartbeat. After a longer one, a learner would look late, and get probes.
const LEARNERS_FOR_LONGEST_PAUSE: u32 = 200;
/// With more learners than this, their heartbeats are [spaced](Pacer::heartbeat_spacing).
const UNSPACED_LEARNERS_MAX: u32 = 4;

/// The shortest pause after the answer of a learner. Nothing ends it sooner.
fn learner_pause(learners: u32, heartbeat: Duration) -> Duration {
    let share_of_heartbeat = (heartbeat / LEARNERS_FOR_LONGEST_PAUSE).saturating_mul(learners);
    let longest = share_of_heartbeat.clamp(heartbeat / 4, heartbeat);
    PAUSE_PER_LEARNER.saturating_mul(learners).min(longest)
}

/// Creates a [`Pacer`] for each follower.
pub(crate) struct PacerFactory {
    pub(in crate::raft) elections: SharedElections,
    pub(crate) addresses: AddressBook,
    pub(crate) log: Log,
    pub(crate) urgent: watch::Receiver<UrgentCommits>,
    pub(crate) heartbeat: Duration,
    /// A follower that is further behind gets a snapshot instead of log entries.
    pub(crate) lag_max: u64,
}

impl PacerFactory {
    pub(crate) fn pacer(&self, peer: NodeId) -> Pacer {
        Pacer {
            peer,
            elections: self.elections.clone(),
            addresses: self.addresses.clone(),
            log: self.log.clone(),
            urgent: self.urgent.clone(),
            heartbeat: self.heartbeat,
            lag_max: self.lag_max,
            message_size: MessageSize::new(self.heartbeat),
            was_interrupted: AtomicBool::new(false),
            was_late: AtomicBool::new(false),
            sent_commit: AtomicU64::new(0),
        }
    }
}

/// See the module's documentation.
pub(crate) struct Pacer {
    peer: NodeId,
    elections: SharedElections,
    addresses: AddressBook,
    log: Log,
    urgent: watch::Receiver<UrgentCommits>,
    heartbeat: Duration,
    lag_max: u64,
    message_size: MessageSize,
    /// See [`should_interrupt`](Self::should_interrupt).
    was_interrupted: AtomicBool,
    /// Whether a commit didn't need the last answer.
    was_late: AtomicBool,
    /// The commit index in the last request.
    sent_commit: AtomicU64,
}

impl Pacer {
    /// Passes each of openraft's requests to `call` when it is due, and returns the results.
    pub(crate) fn stream<S, C, F>(&self, input: S, call: C) -> impl Stream<Item = pipeline::AppendResult>
    where
        S: Stream<Item = pipeline::Request> + Unpin,
        C: FnMut(pipeline::Request) -> F,
        F: Future<Output = pipeline::Response>,
    {
        let pause_if_late = move || {
            let pause = || self.pause(learner_pause(self.learners(), self.heartbeat));
            self.was_late.swap(false, Ordering::Relaxed).then(pause)
        };
        Pipeline::new(AppendBatcher::new(input, pause_if_late), call, move || self.pause(Duration::ZERO))
    }

    /// Passes the entries that fit into a message to `send`, encoded and with a timeout for their size. Notes whether the
    /// answer was late.
    pub(crate) async fn append<F: Future<Output = pipeline::Response>>(
        &self,
        mut rpc: AppendRequest,
        within: Duration,
        send: impl FnOnce(Vec<u8>, Duration) -> F,
    ) -> pipeline::Response {
        let (count, bytes_max) = (rpc.entries.len(), self.message_size.bytes());
        injected!(AppendsOfAnySize => let bytes_max = usize::MAX);
        let mut request = codec::encode(&rpc);
        while request.len() > bytes_max && rpc.entries.len() > 1 {
            let fitting = rpc.entries.len() * bytes_max / request.len();
            rpc.entries.truncate(fitting.max(1));
            request = codec::encode(&rpc);
        }
        let is_cut = rpc.entries.len() < count;
        if is_cut && self.should_interrupt(&rpc) {
            let text = "the peer is far behind, and may need a snapshot";
            return Err(RPCError::Network(NetworkError::from_string(text)));
        }
        let (is_full, within) = (request.len() > bytes_max / 2, within + transfer_time_max(request.len()));
        let is_far_behind =
            count as u64 >= ENTRIES_PER_APPEND_MAX || request.len() >= MEMBERSHIP_BYTES_PER_APPEND;
        let began = Types::now();
        let known_commit =
            self.sent_commit.swap(rpc.leader_commit.map_or(0, |id| id.index), Ordering::Relaxed);
        // A follower with waiters needs many messages anyway. So it should be one of the fast ones.
        let has_waiters = self.lacks_urgent_commit(known_commit)(&self.urgent.borrow());
        let response = send(request, within).await;
        match &response {
            Err(_) => self.message_size.adapt(None),
            Ok(_) if is_full => self.note_full_message(began.elapsed()),
            Ok(_) => {}
        }
        let last = rpc.entries.last().map(|entry| entry.log_id);
        match (&response, last) {
            (Ok(AppendResponse::Success), _) if is_cut => {
                return Ok(AppendResponse::PartialSuccess(last));
            }
            (Ok(AppendResponse::Success), Some(last)) if !is_far_behind => {
                // openraft has not seen this answer yet, so it has not counted for a commit.
                let is_late = self.log.committed() >= Some(last) && !has_waiters || self.learners() > 0;
                self.was_late.store(is_late, Ordering::Relaxed);
            }
            _ => {}
        }
        response
    }

    /// A message of the present size was answered after this time. A smaller one wouldn't make the link or the disk faster.
    pub(crate) fn note_full_message(&self, took: Duration) {
        let latency = self.elections.with(|elections, now| elections.peers.latency(now, self.peer));
        self.message_size.adapt(Some(took.saturating_sub(latency)));
    }

    /// The size of the next message. Parts of a snapshot have it, too.
    pub(crate) fn message_size(&self) -> &MessageSize {
        &self.message_size
    }

    /// The pause before a lost part of a snapshot is sent again.
    pub(crate) fn retry_pause(&self) -> Duration {
        self.heartbeat
    }

    /// The shortest time between two heartbeats. It delays no regular one, unless another came between them.
    ///
    /// To confirm a renewal, openraft sends a heartbeat to every member, although only the voters count. If every member holds a lease,
    /// these heartbeats grow with the square of the members.
    pub(crate) fn heartbeat_spacing(&self) -> Duration {
        if self.learners() > UNSPACED_LEARNERS_MAX { self.heartbeat * 3 / 4 } else { Duration::ZERO }
    }

    /// The number of learners in the cluster if the peer is one of them, else 0.
    fn learners(&self) -> u32 {
        self.addresses.learners_with(self.peer)
    }

    /// Returns a test for whether the peer needs a later commit than this one at once.
    fn lacks_urgent_commit(&self, known_commit: u64) -> impl Fn(&UrgentCommits) -> bool + use<> {
        let (peer, addresses) = (self.peer, self.addresses.clone());
        // A client has a node id of its own, and may wait at any member.
        let waits_elsewhere = move |node| node != peer && addresses.with_address(node, |_| ()).is_some();
        move |urgent| urgent.is_lacking(known_commit, &waits_elsewhere)
    }

    /// A pause from now on. After `least`, it ends as soon as the peer lacks a commit that is [urgent](crate::raft::Replica::mark_urgent).
    fn pause(&self, least: Duration) -> pipeline::Pause {
        let (began, mut urgent) = (Types::now(), self.urgent.clone());
        let lacks_commit = self.lacks_urgent_commit(self.sent_commit.load(Ordering::Relaxed));
        Box::pin(async move {
            if !least.is_zero() {
                runtime::sleep(least).await;
            }
            if let Some(left) = PAUSE.checked_sub(began.elapsed()) {
                let _ = runtime::timeout(left, urgent.wait_for(lacks_commit)).await;
            }
        })
    }

    /// Whether this request should fail, so that openraft considers a snapshot.
    ///
    /// As long as all requests succeed, openraft sends log entries, and doesn't purge them before. So the log would grow
    /// without a limit if the link is slower than the cluster's changes. If there is no snapshot yet, openraft sends the
    /// same entries again. So every other request is sent.
    fn should_interrupt(&self, rpc: &AppendRequest) -> bool {
        let index = |id: &Option<LogId>| id.as_ref().map_or(0, |id| id.index);
        let lag = self.log.length_between(index(&rpc.prev_log_id), index(&rpc.leader_commit));
        lag > self.lag_max && !self.was_interrupted.fetch_xor(true, Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_grows_with_the_learners_up_to_one_heartbeat() {
        let ms = Duration::from_millis;
        for (learners, default, with_short_heartbeat) in
            [(0, 0, 0), (2, 1, 1), (50, 25, 5), (100, 50, 10), (200, 100, 20), (u32::MAX, 100, 20)]
        {
            assert_eq!(learner_pause(learners, ms(100)), ms(default));
            assert_eq!(learner_pause(learners, ms(20)), ms(with_short_heartbeat));
        }
    }
}
