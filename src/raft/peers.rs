//! [`Peers`]: what this node has measured about the other members, and which of them still follow it while it leads.
//!
//! A member has *contact* when it answers a Raft message or a probe (`probe.rs`). The contact counts from when the answer was
//! due, so a slow link with a steady stream of answers looks as alive as a fast one. It doesn't count from the arrival, because a
//! leader that was stalled finds old answers in its sockets.
//!
//! A leader without contact to a quorum is *silenced*: it sends no heartbeats, which would keep the others from electing another
//! one. It goes on probing, and speaks again when a quorum answers.
//!
//! Each message has a number. An answer confirms the leadership only for its own message, however late it is.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use openraft::{Instant as _, type_config::TypeConfigExt as _};
use tokio::sync::{Notify, futures::Notified};

use super::{
    disk_monitor::DiskDelay,
    probe::ProbeReply,
    types::{Instant, Types},
};
use crate::{
    config::{
        Timing,
        timers::{ANSWER_TIME_MAX, MEASURED_DELAY_MAX},
    },
    runtime::lock,
    types::{DelayEstimate, NodeId},
};

/// What a member has said about itself holds for this long.
const REPORT_LIFE: Duration = Duration::from_secs(3);

/// The sets of voters of which a quorum needs a majority.
pub(super) type VoterSets = [BTreeSet<NodeId>];

/// See the module's documentation. Clones share it.
#[derive(Clone)]
pub(super) struct Peers(Arc<Shared>);

struct Shared {
    node: NodeId,
    timing: Timing,
    state: Mutex<State>,
    is_silenced: AtomicBool,
    confirmed: Notify,
}

#[derive(Default)]
struct State {
    /// The last term that this node has led, and since when.
    term: u64,
    leads_since: Option<Instant>,
    last_message: u64,
    members: BTreeMap<NodeId, Measurements>,
}

#[derive(Default, Clone, Copy)]
struct Measurements {
    following: Following,
    round_trip: DelayEstimate,
    /// A round trip without the time in queues.
    fastest_round_trip: Option<Duration>,
    last_answer: Option<Instant>,
    report: Option<(ProbeReply, Instant)>,
}

/// The answers of a member in the term that this node leads.
#[derive(Default, Clone, Copy)]
struct Following {
    contact: Option<Instant>,
    /// The last contact at which its disk didn't hang.
    working: Option<Instant>,
    /// When the last Raft message was sent that it has accepted.
    accepted: Option<Instant>,
    /// The last message after which it had voted in no later term.
    confirmed_message: u64,
    has_later_term: bool,
}

/// A message that is being sent.
#[derive(Clone, Copy)]
pub(super) struct Sent {
    /// The term that the sender leads.
    term: Option<u64>,
    number: u64,
    at: Instant,
}

/// How slow a member is, as this node sees it.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PeerDelay {
    pub(crate) round_trip: Duration,
    pub(crate) disk: DiskDelay,
    /// See [`ProbeReply::commit_time`].
    pub(crate) commit_time: Option<Duration>,
}

impl Measurements {
    /// `None` if it has not answered lately.
    fn delay(&self) -> Option<PeerDelay> {
        let round_trip = self.round_trip.get();
        self.last_answer.filter(|at| at.elapsed() < REPORT_LIFE + round_trip)?;
        let report = self.report.filter(|(_, at)| at.elapsed() < REPORT_LIFE).map(|(report, _)| report);
        Some(PeerDelay {
            round_trip,
            disk: report.map(|report| report.disk).unwrap_or_default(),
            commit_time: report.and_then(|report| report.commit_time),
        })
    }
}

fn age(instant: Option<Instant>) -> Duration {
    instant.map_or(Duration::MAX, |instant| instant.elapsed())
}

/// The smallest value that a majority of each set doesn't exceed. [`Duration::MAX`] stands for an unknown one.
fn of_quorum(sets: &VoterSets, value: impl Fn(NodeId) -> Duration) -> Option<Duration> {
    let of_majority = |voters: &BTreeSet<NodeId>| {
        let mut values: Vec<Duration> = voters.iter().copied().map(&value).collect();
        values.sort_unstable();
        values.get(values.len() / 2).copied().unwrap_or(Duration::MAX)
    };
    sets.iter().map(of_majority).max().filter(|value| *value < Duration::MAX)
}

impl Peers {
    pub(super) fn new(node: NodeId, timing: Timing) -> Self {
        let (state, is_silenced) = (Mutex::default(), AtomicBool::new(false));
        Self(Arc::new(Shared { node, timing, state, is_silenced, confirmed: Notify::new() }))
    }

    /// Call this before a message is sent. `term` is the one that this node leads.
    pub(super) fn begin_message(&self, term: Option<u64>) -> Sent {
        let (mut state, at) = (lock(&self.0.state), Types::now());
        if let Some(term) = term.filter(|term| *term > state.term) {
            (state.term, state.leads_since) = (term, Some(at));
            state.members.values_mut().for_each(|member| member.following = Following::default());
            self.0.is_silenced.store(false, Ordering::Relaxed);
        }
        state.last_message += 1;
        Sent { term, number: state.last_message, at }
    }

    /// Notes an answer. `change` gets the time of the contact if the message belongs to the present term.
    fn note(
        &self,
        peer: NodeId,
        sent: Sent,
        change: impl FnOnce(&mut Measurements, Duration, Option<Instant>),
    ) {
        let (mut state, now) = (lock(&self.0.state), Types::now());
        let is_of_term = sent.term == Some(state.term);
        let member = state.members.entry(peer).or_default();
        let took = now.saturating_duration_since(sent.at);
        let due = sent.at + took.min(member.round_trip.get() + self.0.timing.heartbeat);
        member.last_answer = Some(now);
        change(member, took, is_of_term.then_some(due));
        drop(state);
        self.0.confirmed.notify_waiters();
    }

    /// The member has accepted this node as its leader. The answer may have waited for its disk.
    pub(super) fn note_accepted(&self, peer: NodeId, sent: Sent) {
        self.note(peer, sent, |member, took, contact| {
            member.round_trip.note_upper_bound(took);
            member.fastest_round_trip = member.fastest_round_trip.min(Some(took));
            if contact.is_some() {
                let following = &mut member.following;
                following.contact = following.contact.max(contact);
                following.working = following.working.max(contact);
                following.accepted = following.accepted.max(Some(sent.at));
                following.confirmed_message = following.confirmed_message.max(sent.number);
            }
        });
    }

    /// The member has answered a probe. One of an older release has no reply, and confirms nothing.
    pub(super) fn note_probe(&self, peer: NodeId, sent: Sent, reply: Option<ProbeReply>) {
        self.note(peer, sent, |member, took, contact| {
            member.round_trip.note_gradually(took, self.0.timing.heartbeat);
            let fastest = member.fastest_round_trip.unwrap_or(took);
            member.fastest_round_trip = Some(took.min(fastest + took.saturating_sub(fastest) / 16));
            member.report = reply.map(|reply| (reply, Types::now()));
            let following = &mut member.following;
            match reply {
                _ if contact.is_none() => {}
                Some(reply) if Some(reply.term) > sent.term => following.has_later_term = true,
                Some(reply) => {
                    following.contact = following.contact.max(contact);
                    following.working = following.working.max(contact.filter(|_| !reply.disk.hangs()));
                    following.confirmed_message = following.confirmed_message.max(sent.number);
                }
                None => following.contact = following.contact.max(contact),
            }
        });
    }

    /// The member has answered a pre-vote.
    pub(super) fn note_pre_vote(&self, peer: NodeId, sent: Sent) {
        self.note(peer, sent, |member, took, _| member.round_trip.note(took));
    }

    /// Forgets the nodes that are no members any more.
    pub(super) fn retain(&self, is_member: impl Fn(&NodeId) -> bool) {
        lock(&self.0.state).members.retain(|node, _| is_member(node));
    }

    fn measurements(&self, peer: NodeId) -> Measurements {
        lock(&self.0.state).members.get(&peer).copied().unwrap_or_default()
    }

    fn following(&self, term: u64, peer: NodeId) -> Following {
        let state = lock(&self.0.state);
        let member = state.members.get(&peer).filter(|_| state.term == term);
        member.map(|member| member.following).unwrap_or_default()
    }

    /// `None` if the member has not answered lately.
    pub(super) fn delay(&self, peer: NodeId) -> Option<PeerDelay> {
        self.measurements(peer).delay()
    }

    pub(super) fn delays(&self) -> Vec<(NodeId, PeerDelay)> {
        let state = lock(&self.0.state);
        state.members.iter().filter_map(|(node, member)| Some((*node, member.delay()?))).collect()
    }

    pub(super) fn round_trip(&self, peer: NodeId) -> Duration {
        self.measurements(peer).round_trip.get().min(MEASURED_DELAY_MAX)
    }

    /// The time that the member needs for log entries, however few they are.
    pub(super) fn latency(&self, peer: NodeId) -> Duration {
        let member = self.measurements(peer);
        member
            .fastest_round_trip
            .unwrap_or_default()
            .saturating_add(member.delay().unwrap_or_default().disk.expected())
    }

    /// After this time without an answer, log entries are sent again.
    pub(super) fn append_timeout(&self, peer: NodeId) -> Duration {
        let PeerDelay { round_trip, disk, .. } = self.delay(peer).unwrap_or_default();
        let measured = round_trip.saturating_add(disk.expected()).saturating_mul(2);
        self.0.timing.election_timeout_min + measured.min(ANSWER_TIME_MAX)
    }

    /// Whether the member has not accepted the last heartbeat yet.
    pub(super) fn is_late(&self, term: u64, peer: NodeId) -> bool {
        age(self.following(term, peer).accepted) > self.0.timing.heartbeat * 3 / 2
    }

    /// Whether the member has had no contact for longer than its link explains.
    pub(super) fn is_silent(&self, term: u64, peer: NodeId) -> bool {
        age(self.following(term, peer).contact) >= self.0.timing.election_timeout_max + self.round_trip(peer)
    }

    /// The time since the member last had contact, and a disk that works. One round trip doesn't count: over a slow link, TCP may
    /// deliver the answers in bursts.
    pub(super) fn working_age(&self, term: u64, peer: NodeId) -> Option<Duration> {
        self.following(term, peer).working.map(|at| at.elapsed().saturating_sub(self.round_trip(peer)))
    }

    /// Applies `value` to the other voters. This node has zero.
    fn of_quorum(&self, sets: &VoterSets, value: impl Fn(NodeId) -> Duration) -> Option<Duration> {
        of_quorum(sets, |voter| if voter == self.0.node { Duration::ZERO } else { value(voter) })
    }

    /// The time since the leader of this term had contact to a quorum.
    pub(super) fn quorum_age(&self, term: u64, sets: &VoterSets) -> Option<Duration> {
        self.of_quorum(sets, |voter| age(self.following(term, voter).contact))
    }

    /// Whether the members that are not [silent](Self::is_silent) are a quorum.
    pub(super) fn has_quorum(&self, term: u64, sets: &VoterSets) -> bool {
        self.is_quorum(sets, |voter| !self.is_silent(term, voter))
    }

    /// The same, or this node has not led long enough for their first answers.
    pub(super) fn may_have_quorum(&self, term: u64, sets: &VoterSets) -> bool {
        self.has_quorum(term, sets)
            || self.leads_for(term) < self.0.timing.election_timeout_max + self.quorum_round_trip(sets)
    }

    /// The time since this node sent the first message of the term that it leads.
    pub(super) fn leads_for(&self, term: u64) -> Duration {
        let state = lock(&self.0.state);
        if state.term == term { age(state.leads_since) } else { Duration::ZERO }
    }

    /// Whether a quorum had voted in no later term when it got a message that was sent after `start`.
    pub(super) fn has_confirmed(&self, start: Sent, sets: &VoterSets) -> bool {
        start.term.is_some_and(|term| {
            self.is_quorum(sets, |voter| self.following(term, voter).confirmed_message > start.number)
        })
    }

    /// Resolves at the next answer after this call.
    pub(super) fn next_answer(&self) -> Notified<'_> {
        self.0.confirmed.notified()
    }

    fn is_quorum(&self, sets: &VoterSets, counts: impl Fn(NodeId) -> bool) -> bool {
        self.of_quorum(sets, |voter| if counts(voter) { Duration::ZERO } else { Duration::MAX }).is_some()
    }

    /// The round trip to the fastest quorum. Zero if it is unknown.
    pub(super) fn quorum_round_trip(&self, sets: &VoterSets) -> Duration {
        let round_trip = |voter| self.delay(voter).map_or(Duration::MAX, |delay| delay.round_trip);
        self.of_quorum(sets, round_trip).unwrap_or_default().min(MEASURED_DELAY_MAX)
    }

    /// The time in which the fastest quorum would store an entry of this node, apart from this node's own disk.
    pub(super) fn commit_time(&self, sets: &VoterSets) -> Option<Duration> {
        let time = |delay: PeerDelay| delay.round_trip.saturating_add(delay.disk.expected());
        self.of_quorum(sets, |voter| self.delay(voter).map_or(Duration::MAX, time))
    }

    /// Returns whether the leader was silenced before.
    pub(super) fn set_silenced(&self, is_silenced: bool) -> bool {
        self.0.is_silenced.swap(is_silenced, Ordering::Relaxed)
    }

    pub(super) fn is_silenced(&self) -> bool {
        self.0.is_silenced.load(Ordering::Relaxed)
    }

    /// Whether the leader of this term may send a Raft message. A silenced one must still learn of a later term. And it gives its
    /// entries to those that it reaches, because it votes for nobody who lacks them.
    pub(super) fn may_send(&self, term: u64, peer: NodeId, has_entries: bool) -> bool {
        !self.is_silenced()
            || self.following(term, peer).has_later_term
            || has_entries && !self.is_silent(term, peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u64) -> NodeId {
        NodeId::from_bits(number)
    }

    fn reply(term: u64) -> Option<ProbeReply> {
        Some(ProbeReply { term, disk: DiskDelay::default(), commit_time: None })
    }

    #[test]
    fn quorum_needs_a_majority_of_each_set() {
        let sets = [[1, 2, 3], [3, 4, 5]].map(|set| BTreeSet::from(set.map(node)));
        let seconds = |voter: NodeId| Duration::from_secs(voter.to_bits());
        assert_eq!(of_quorum(&sets[..1], seconds), Some(Duration::from_secs(2)));
        assert_eq!(of_quorum(&sets, seconds), Some(Duration::from_secs(4)));
        assert_eq!(
            of_quorum(&sets, |voter| if voter > node(3) { Duration::MAX } else { seconds(voter) }),
            None
        );
        assert_eq!(of_quorum(&[], seconds), None);
    }

    #[tokio::test]
    async fn only_an_answer_to_a_later_message_of_the_same_term_confirms_the_leader() {
        let (peers, sets) = (Peers::new(node(1), Timing::default()), [BTreeSet::from([1, 2, 3].map(node))]);
        let of_earlier_term = peers.begin_message(Some(6));
        let earlier = peers.begin_message(Some(7));
        let start = peers.begin_message(Some(7));
        let later = peers.begin_message(Some(7));
        peers.note_accepted(node(2), earlier);
        peers.note_probe(node(2), earlier, reply(7));
        peers.note_accepted(node(2), Sent { number: later.number, ..of_earlier_term });
        // An older release, a member that has voted again, and a learner.
        peers.note_probe(node(2), later, None);
        peers.note_probe(node(3), later, reply(8));
        peers.note_accepted(node(4), later);
        assert!(peers.has_quorum(7, &sets) && !peers.has_confirmed(start, &sets));
        peers.note_probe(node(2), later, reply(7));
        assert!(peers.has_confirmed(start, &sets));
        peers.begin_message(Some(9));
        assert!(!peers.has_confirmed(start, &sets));
    }
}
