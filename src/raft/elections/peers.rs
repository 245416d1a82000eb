//! [`Peers`]: what this node has measured about the other members, and which of them still follow it while it leads.
//!
//! A member has *contact* when it answers a Raft message or a probe (`probe.rs`). The contact counts from when the answer was
//! due, so a slow link with a steady stream of answers looks as alive as a fast one. It doesn't count from the arrival, because a
//! leader that was stalled finds old answers in its sockets.
//!
//! A member answers heartbeats while its disk hangs. So a heartbeat shows a working disk only if the member has acknowledged
//! all entries that were sent before.
//!
//! A leader without contact to a quorum is *silenced*: it sends no heartbeats, which would keep the others from electing another
//! one. It goes on probing, and speaks again when a quorum answers.
//!
//! If its links flap, a leader may always be back before an election ends. On slow links, no request and its commit fit between two
//! outages. Such a leader loses most of its probes, and should hand over.
//!
//! Each message has a number. An answer confirms the leadership only for its own message, however late it is.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    config::{
        Timing,
        timers::{ANSWER_TIME_MAX, MEASURED_DELAY_MAX},
    },
    raft::{disk_monitor::DiskDelay, messages::ProbeReply},
    types::{DelayEstimate, Moment, NodeId},
};

/// What a member has said about itself holds for this long.
const REPORT_LIFE: Duration = Duration::from_secs(3);

/// The sets of voters of which a quorum needs a majority.
pub(in crate::raft) type VoterSets = [BTreeSet<NodeId>];

/// See the module's documentation.
pub(in crate::raft) struct Peers {
    node: NodeId,
    timing: Timing,
    /// The last term that this node has led, and since when.
    term: u64,
    leads_since: Option<Moment>,
    is_silenced: bool,
    last_message: u64,
    members: BTreeMap<NodeId, Measurements>,
}

#[derive(Default, Clone, Copy)]
struct Measurements {
    following: Following,
    round_trip: DelayEstimate,
    /// A round trip without the time in queues.
    fastest_round_trip: Option<Duration>,
    last_answer: Option<Moment>,
    report: Option<(ProbeReply, Moment)>,
}

/// The answers of a member in the term that this node leads.
#[derive(Default, Clone, Copy)]
struct Following {
    contact: Option<Moment>,
    /// The last contact at which its disk didn't hang.
    working: Option<Moment>,
    /// When the last Raft message was sent that it has accepted with nothing left to write.
    accepted: Option<Moment>,
    /// The first message with entries since it last acknowledged some.
    unanswered_entries: Option<u64>,
    /// The last message after which it had voted in no later term.
    confirmed_message: u64,
    has_later_term: bool,
    /// A bit for each of the last probes that have ended. It is set if there was no answer.
    lost_probes: u64,
}

/// A message that is being sent.
#[derive(Clone, Copy)]
pub(in crate::raft) struct Sent {
    /// The term that the sender leads.
    term: Option<u64>,
    number: u64,
    at: Moment,
    has_entries: bool,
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
    fn delay(&self, now: Moment) -> Option<PeerDelay> {
        let round_trip = self.round_trip.get();
        self.last_answer.filter(|at| now.since(*at) < REPORT_LIFE + round_trip)?;
        let report = self.report.filter(|(_, at)| now.since(*at) < REPORT_LIFE).map(|(report, _)| report);
        Some(PeerDelay {
            round_trip,
            disk: report.map(|report| report.disk).unwrap_or_default(),
            commit_time: report.and_then(|report| report.commit_time),
        })
    }
}

fn age(now: Moment, moment: Option<Moment>) -> Duration {
    moment.map_or(Duration::MAX, |moment| now.since(moment))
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
        let members = BTreeMap::new();
        Self { node, timing, term: 0, leads_since: None, is_silenced: false, last_message: 0, members }
    }

    /// Call this before a message is sent. `term` is the one that this node leads.
    pub(in crate::raft) fn begin_message(&mut self, now: Moment, term: Option<u64>) -> Sent {
        if let Some(term) = term.filter(|term| *term > self.term) {
            (self.term, self.leads_since, self.is_silenced) = (term, Some(now), false);
            self.members.values_mut().for_each(|member| member.following = Following::default());
        }
        self.last_message += 1;
        Sent { term, number: self.last_message, at: now, has_entries: false }
    }

    /// The same for a heartbeat or log entries. `None` if the leader is silenced.
    ///
    /// A silenced leader must still learn of a later term. And it gives its entries to those that it reaches, because it votes for
    /// nobody who lacks them.
    pub(in crate::raft) fn begin_append(
        &mut self,
        now: Moment,
        term: u64,
        peer: NodeId,
        has_entries: bool,
    ) -> Option<Sent> {
        let sent = Sent { has_entries, ..self.begin_message(now, Some(term)) };
        let is_needed =
            || self.following(term, peer).has_later_term || has_entries && !self.is_silent(now, term, peer);
        if self.is_silenced && !is_needed() {
            return None;
        }
        if has_entries && term == self.term {
            self.members.entry(peer).or_default().following.unanswered_entries.get_or_insert(sent.number);
        }
        Some(sent)
    }

    /// Notes an answer. Returns its round trip, and the time of the contact if the message belongs to the present term.
    fn note(
        &mut self,
        now: Moment,
        peer: NodeId,
        sent: Sent,
    ) -> (&mut Measurements, Duration, Option<Moment>) {
        let member = self.members.entry(peer).or_default();
        let took = now.since(sent.at);
        let due = sent.at + took.min(member.round_trip.get() + self.timing.heartbeat);
        member.last_answer = Some(now);
        (member, took, (sent.term == Some(self.term)).then_some(due))
    }

    /// The member has accepted this node as its leader. The answer may have waited for its disk.
    pub(in crate::raft) fn note_accepted(&mut self, now: Moment, peer: NodeId, sent: Sent) {
        let (member, took, contact) = self.note(now, peer, sent);
        member.round_trip.note_upper_bound(took);
        member.fastest_round_trip = member.fastest_round_trip.min(Some(took));
        if contact.is_none() {
            return;
        }
        let following = &mut member.following;
        following.contact = following.contact.max(contact);
        following.confirmed_message = following.confirmed_message.max(sent.number);
        following.unanswered_entries.take_if(|_| sent.has_entries);
        if following.unanswered_entries.is_none_or(|number| number > sent.number) {
            following.working = following.working.max(contact);
            following.accepted = following.accepted.max(Some(sent.at));
        }
    }

    /// The member has stored a snapshot, which replaces the entries that it didn't answer.
    pub(in crate::raft) fn note_snapshot(&mut self, peer: NodeId) {
        self.members.entry(peer).or_default().following.unanswered_entries = None;
    }

    /// The member has answered a probe. A reply that can't be decoded confirms nothing.
    pub(in crate::raft) fn note_probe(
        &mut self,
        now: Moment,
        peer: NodeId,
        sent: Sent,
        reply: Option<ProbeReply>,
    ) {
        let heartbeat = self.timing.heartbeat;
        let (member, took, contact) = self.note(now, peer, sent);
        member.round_trip.note_gradually(took, heartbeat);
        let fastest = member.fastest_round_trip.unwrap_or(took);
        member.fastest_round_trip = Some(took.min(fastest + took.saturating_sub(fastest) / 16));
        member.report = reply.map(|reply| (reply, now));
        let following = &mut member.following;
        following.lost_probes <<= 1;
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
    }

    /// A probe has got no answer.
    pub(in crate::raft) fn note_lost_probe(&mut self, peer: NodeId, sent: Sent) {
        if sent.term == Some(self.term)
            && let Some(Measurements { following, .. }) = self.members.get_mut(&peer)
        {
            following.lost_probes = following.lost_probes << 1 | 1;
        }
    }

    pub(super) fn forget_lost_probes(&mut self) {
        self.members.values_mut().for_each(|member| member.following.lost_probes = 0);
    }

    /// The member has answered a pre-vote.
    pub(in crate::raft) fn note_pre_vote(&mut self, now: Moment, peer: NodeId, sent: Sent) {
        let (member, took, _) = self.note(now, peer, sent);
        member.round_trip.note(took);
    }

    /// Forgets the nodes that are no members any more.
    pub(super) fn retain(&mut self, is_member: impl Fn(&NodeId) -> bool) {
        self.members.retain(|node, _| is_member(node));
    }

    fn following(&self, term: u64, peer: NodeId) -> Following {
        let member = self.members.get(&peer).filter(|_| self.term == term);
        member.map(|member| member.following).unwrap_or_default()
    }

    /// `None` if the member has not answered lately.
    pub(in crate::raft) fn delay(&self, now: Moment, peer: NodeId) -> Option<PeerDelay> {
        self.members.get(&peer)?.delay(now)
    }

    pub(in crate::raft) fn delays(&self, now: Moment) -> Vec<(NodeId, PeerDelay)> {
        self.members.iter().filter_map(|(node, member)| Some((*node, member.delay(now)?))).collect()
    }

    pub(in crate::raft) fn round_trip(&self, peer: NodeId) -> Duration {
        let round_trip = self.members.get(&peer).map(|member| member.round_trip.get());
        round_trip.unwrap_or_default().min(MEASURED_DELAY_MAX)
    }

    /// The time that the member needs for log entries, however few they are.
    pub(in crate::raft) fn latency(&self, now: Moment, peer: NodeId) -> Duration {
        let round_trip = self.members.get(&peer).and_then(|member| member.fastest_round_trip);
        round_trip
            .unwrap_or_default()
            .saturating_add(self.delay(now, peer).unwrap_or_default().disk.expected())
    }

    /// After this time without an answer, log entries are sent again.
    pub(in crate::raft) fn append_timeout(&self, now: Moment, peer: NodeId) -> Duration {
        let PeerDelay { round_trip, disk, .. } = self.delay(now, peer).unwrap_or_default();
        let measured = round_trip.saturating_add(disk.expected()).saturating_mul(2);
        self.timing.election_timeout_min + measured.min(ANSWER_TIME_MAX)
    }

    /// The time since the last Raft message was sent that the member has accepted with nothing left to write.
    pub(in crate::raft) fn accepted_age(&self, now: Moment, term: u64, peer: NodeId) -> Option<Duration> {
        self.following(term, peer).accepted.map(|at| now.since(at))
    }

    /// Whether the member has not accepted the last heartbeat yet, or the entries before it.
    pub(super) fn is_late(&self, now: Moment, term: u64, peer: NodeId) -> bool {
        self.accepted_age(now, term, peer).is_none_or(|age| age > self.timing.heartbeat * 3 / 2)
    }

    /// Whether the member has had no contact for longer than its link explains.
    pub(super) fn is_silent(&self, now: Moment, term: u64, peer: NodeId) -> bool {
        age(now, self.following(term, peer).contact)
            >= self.timing.election_timeout_max + self.round_trip(peer)
    }

    /// The time since the member last had contact, and a disk that works. One round trip doesn't count: over a slow link, TCP may
    /// deliver the answers in bursts.
    pub(in crate::raft) fn working_age(&self, now: Moment, term: u64, peer: NodeId) -> Option<Duration> {
        self.following(term, peer).working.map(|at| now.since(at).saturating_sub(self.round_trip(peer)))
    }

    /// Applies `value` to the other voters. This node has zero.
    fn of_quorum(&self, sets: &VoterSets, value: impl Fn(NodeId) -> Duration) -> Option<Duration> {
        of_quorum(sets, |voter| if voter == self.node { Duration::ZERO } else { value(voter) })
    }

    fn is_quorum(&self, sets: &VoterSets, counts: impl Fn(NodeId) -> bool) -> bool {
        self.of_quorum(sets, |voter| if counts(voter) { Duration::ZERO } else { Duration::MAX }).is_some()
    }

    /// The time since the leader of this term had contact to a quorum.
    pub(in crate::raft) fn quorum_age(&self, now: Moment, term: u64, sets: &VoterSets) -> Option<Duration> {
        self.of_quorum(sets, |voter| age(now, self.following(term, voter).contact))
    }

    /// Whether the members that are not [silent](Self::is_silent) are a quorum.
    pub(in crate::raft) fn has_quorum(&self, now: Moment, term: u64, sets: &VoterSets) -> bool {
        self.is_quorum(sets, |voter| !self.is_silent(now, term, voter))
    }

    /// The same, or this node has not led long enough for their first answers.
    pub(super) fn may_have_quorum(&self, now: Moment, term: u64, sets: &VoterSets) -> bool {
        self.has_quorum(now, term, sets)
            || self.leads_for(now, term)
                < self.timing.election_timeout_max + self.quorum_round_trip(now, sets)
    }

    /// The time since this node sent the first message of the term that it leads.
    pub(in crate::raft) fn leads_for(&self, now: Moment, term: u64) -> Duration {
        if self.term == term { age(now, self.leads_since) } else { Duration::ZERO }
    }

    /// Whether a quorum had voted in no later term when it got a message that was sent after `start`.
    pub(in crate::raft) fn has_confirmed(&self, start: Sent, sets: &VoterSets) -> bool {
        start.term.is_some_and(|term| {
            self.is_quorum(sets, |voter| self.following(term, voter).confirmed_message > start.number)
        })
    }

    /// The voter that should take over, if every quorum of this leader has a member that misses most probes.
    pub(in crate::raft) fn successor_if_flapping(
        &self,
        now: Moment,
        term: u64,
        sets: &VoterSets,
    ) -> Option<NodeId> {
        let is_steady = |voter| self.following(term, voter).lost_probes.count_ones() <= u64::BITS / 2;
        if self.is_quorum(sets, is_steady) {
            return None;
        }

        // The others must be able to elect a leader without this node.
        let round_trip = |voter| match self.delay(now, voter) {
            Some(delay) if !delay.disk.hangs() => delay.round_trip,
            _ => Duration::MAX,
        };
        of_quorum(sets, round_trip)?;

        sets.last()?.iter().copied().min_by_key(|voter| round_trip(*voter))
    }

    /// The round trip to the fastest quorum. Zero if it is unknown.
    pub(super) fn quorum_round_trip(&self, now: Moment, sets: &VoterSets) -> Duration {
        let round_trip = |voter| self.delay(now, voter).map_or(Duration::MAX, |delay| delay.round_trip);
        self.of_quorum(sets, round_trip).unwrap_or_default().min(MEASURED_DELAY_MAX)
    }

    /// The time in which the fastest quorum would store an entry of this node, apart from this node's own disk.
    pub(super) fn commit_time(&self, now: Moment, sets: &VoterSets) -> Option<Duration> {
        let time = |delay: PeerDelay| delay.round_trip.saturating_add(delay.disk.expected());
        self.of_quorum(sets, |voter| self.delay(now, voter).map_or(Duration::MAX, time))
    }

    /// Returns whether the leader was silenced before.
    pub(super) fn set_silenced(&mut self, is_silenced: bool) -> bool {
        std::mem::replace(&mut self.is_silenced, is_silenced)
    }

    pub(in crate::raft) fn is_silenced(&self) -> bool {
        self.is_silenced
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

    #[test]
    fn only_an_answer_to_a_later_message_of_the_same_term_confirms_the_leader() {
        let (mut peers, sets) =
            (Peers::new(node(1), Timing::default()), [BTreeSet::from([1, 2, 3].map(node))]);
        let now = Moment::ZERO;
        let [of_earlier_term, earlier, start, later] =
            [6, 7, 7, 7].map(|term| peers.begin_message(now, Some(term)));
        peers.note_accepted(now, node(2), earlier);
        peers.note_probe(now, node(2), earlier, reply(7));
        peers.note_accepted(now, node(2), Sent { number: later.number, ..of_earlier_term });
        // An unreadable reply, a member that has voted again, and a learner.
        peers.note_probe(now, node(2), later, None);
        peers.note_probe(now, node(3), later, reply(8));
        peers.note_accepted(now, node(4), later);
        assert!(peers.has_quorum(now, 7, &sets) && !peers.has_confirmed(start, &sets));
        peers.note_probe(now, node(2), later, reply(7));
        assert!(peers.has_confirmed(start, &sets));
        peers.begin_message(now, Some(9));
        assert!(!peers.has_confirmed(start, &sets));
    }
}
