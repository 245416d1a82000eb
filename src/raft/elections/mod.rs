//! [`Elections`]: when a voter starts an election, when it helps another candidate, and when a leader falls silent. Pure: the time
//! and the evidence are parameters, and `timer.rs` carries out the actions.
//!
//! openraft sends the heartbeats, decides every vote and commit, and alone says who leads. But its election timeout is fixed, and
//! is also the time for which a leader accepts writes without an answer. So it can't be both quick and patient (rule L11).
//! No rule for leases depends on this machine, except on [`Peers::has_confirmed`].
//!
//! | this machine decides | why openraft can't |
//! | --- | --- |
//! | when a voter asks for a pre-vote, and when it grants one | its timeouts are fixed, and it doesn't see that a connection has closed |
//! | which members get a probe | it sends one heartbeat at a time, and knows nothing of a member's disk |
//! | when a leader without a quorum falls silent, or takes a handover back | it waits for its long timeout |
//!
//! The machine has no state that says who leads. If a probe shows a later leader, openraft gets a heartbeat of that leader. The
//! node uses that leader while openraft still saves its vote, because the disk may hang (`src/raft/leadership.rs`).
//!
//! **A silent leader.** The voters take turns, so that they don't split the votes. One that grants a pre-vote lets that candidate
//! go first. If two begin at once all the same, as after a stall of both, the one with the lower id refuses the other's pre-vote, and
//! the other withdraws. A failed election is repeated after a random pause, in which the measured round trips and syncs of another
//! one fit.
//!
//! **An ended process.** The operating system closes its connections. Each voter that sees this stops to protect the leader. Then
//! one voter after the other asks the leader whether it still leads, and asks for a pre-vote if that fails.
//!
//! A connection can also break while the leader is well. That deposes no leader that can be reached half a heartbeat later: it
//! answers the question, and the others refuse the pre-vote while they hear it.
//!
//! **A failed handover.** openraft takes a handover back only after its own election timeout, and a leader can't start an
//! election. If no other voter has the leader's whole log, none can win. So the leader steps down when a handover is overdue.
//!
//! | file | contents |
//! | --- | --- |
//! | `leader_contact.rs` | what a follower has heard of its leader |
//! | `peers.rs` | what this node has measured about the others, and which of them follow it |
//! | `campaigns.rs` | the pause between two elections, and the answers to the first one |
//!
//! # Rejected alternatives
//!
//! - *Stepping down only in this machine.* openraft would go on leading, refuse to campaign, and deny its vote to every voter
//!   with a shorter log.
//! - *A slower default timing.* It would delay every failover.
//! - *Pretending that the leader has transferred its leadership* when its connection closes. One follower with a bad link could
//!   depose it.
//! - *Fewer heartbeats in an idle cluster.* A shorter pause of the leader would then cause an election.

mod campaigns;
mod leader_contact;
mod peers;
#[cfg(test)]
#[path = "../tests/elections.rs"]
mod tests;

use std::{collections::BTreeSet, time::Duration};

pub(crate) use self::peers::PeerDelay;
pub(super) use self::peers::{Sent, VoterSets};
use self::{campaigns::Campaigns, leader_contact::LeaderContact, peers::Peers};
use super::{disk_monitor::DiskDelay, messages::LeaderState};
use crate::{
    config::{Timing, timers::MEASURED_DELAY_MAX},
    types::{Moment, NodeId},
};

/// A silent learner is probed at every fourth heartbeat. There can be hundreds.
const BEATS_PER_LEARNER_PROBE: u64 = 4;
/// A commit is slow if it takes this many heartbeats.
const SLOW_COMMIT_HEARTBEATS: u32 = 2;
/// A handover has failed after this many of the longest election timeouts, each with two commits.
const HANDOVER_ELECTIONS: u32 = 2;

/// See the module's documentation.
pub(super) struct Elections {
    node: NodeId,
    timing: Timing,
    pub(super) contact: LeaderContact,
    pub(super) peers: Peers,
    campaigns: Campaigns,
    /// The last tick, and the pause that it asked for. `None` before the first one.
    last_tick: Option<(Moment, Duration)>,
    /// The last tick came late, and did nothing.
    has_overslept: bool,
    beats: u64,
    /// The term in which this node has begun to hand over, and when.
    handover: Option<(u64, Moment)>,
}

/// The state of a node that leads.
pub(super) struct LeaderView<'a> {
    pub(super) term: u64,
    pub(super) voters: &'a VoterSets,
    pub(super) learners: &'a BTreeSet<NodeId>,
    /// The index of the last committed command.
    pub(super) committed: u64,
    pub(super) disk: DiskDelay,
}

/// The state of a node that doesn't lead.
pub(super) struct FollowerView {
    pub(super) term: u64,
    /// The leader of that term, if it is known.
    pub(super) leader: Option<NodeId>,
    /// When the node last gave a vote, or a message of the leader arrived. It may still be writing that.
    pub(super) last_vote: Option<Moment>,
    pub(super) voters: Vec<BTreeSet<NodeId>>,
    /// Whether the node votes in the last committed membership. It may be needed to commit its own removal.
    pub(super) is_committed_voter: bool,
    pub(super) disk: DiskDelay,
}

/// What a leader does at a heartbeat.
#[derive(Debug, Default, PartialEq)]
pub(super) struct LeaderActions {
    /// A quorum answers again, so replication should go on at once.
    pub(super) resumes: bool,
    pub(super) probes: Vec<(NodeId, LeaderState)>,
    /// The members whose links may be cut.
    pub(super) suspects: Vec<NodeId>,
}

/// What a follower does at a tick.
#[derive(Debug, PartialEq)]
pub(super) struct FollowerActions {
    /// It asks for a pre-vote.
    pub(super) campaigns: bool,
    /// The leader that it has just given up.
    pub(super) silent_leader: Option<NodeId>,
    /// The time until the next tick, unless the leader changes before.
    pub(super) pause: Duration,
}

/// A request for a pre-vote that is on its way.
#[derive(Clone, Copy)]
pub(super) struct PreVote {
    voter: NodeId,
    asked: Moment,
    sent: Sent,
    /// The last message of a leader before the request.
    heard_leader: Option<Moment>,
}

impl FollowerActions {
    fn wait(pause: Duration) -> Self {
        Self { campaigns: false, silent_leader: None, pause }
    }
}

impl Elections {
    pub(super) fn new(node: NodeId, timing: Timing) -> Self {
        Self {
            node,
            timing,
            contact: LeaderContact::new(&timing),
            peers: Peers::new(node, timing),
            campaigns: Campaigns::default(),
            last_tick: None,
            has_overslept: false,
            beats: 0,
            handover: None,
        }
    }

    /// Call this at each heartbeat of a leader.
    pub(super) fn tick_as_leader(&mut self, now: Moment, view: &LeaderView<'_>) -> LeaderActions {
        let LeaderView { term, voters, learners, committed, disk } = *view;
        (self.campaigns.has_led, self.has_overslept) = (true, false);
        let since_last_beat = self.last_tick.map_or(Duration::ZERO, |(last, _)| now.since(last));
        self.last_tick = Some((now, self.timing.heartbeat));
        let probes_silent_learners = self.beats.is_multiple_of(BEATS_PER_LEARNER_PROBE);
        self.beats += 1;
        let is_slow = self.commit_time(now, voters, disk).is_some_and(|time| self.is_slow_commit(time));

        let peers = &mut self.peers;
        peers.begin_message(now, Some(term));
        peers.retain(|node| learners.contains(node) || voters.iter().any(|set| set.contains(node)));
        let has_quorum = peers.may_have_quorum(now, term, voters);
        let resumes = peers.set_silenced(!has_quorum) && has_quorum;

        // Only a slow leader probes the voters that are on time, too. The losses of another one are no fair sample.
        if !is_slow {
            peers.forget_lost_probes();
        }

        let is_late = |node: &NodeId| peers.is_late(now, term, *node);
        let is_silent = |node: &NodeId| peers.is_silent(now, term, *node);
        let voters = voters.iter().flatten().filter(|voter| is_slow || is_late(voter));

        // If the beat itself is late, all learners seem to be. Probing them would double the work of a leader that is short of time.
        let has_missed_beat = |learner: &NodeId| {
            peers.accepted_age(now, term, *learner).is_none_or(|age| age > since_last_beat)
        };
        let late_learners = learners.iter().filter(|learner| {
            is_late(learner) && has_missed_beat(learner) && (probes_silent_learners || !is_silent(learner))
        });
        let due: BTreeSet<NodeId> =
            voters.chain(late_learners).copied().filter(|member| *member != self.node).collect();

        let probe = |member: &NodeId| {
            // The followers of a slow leader measure their links to all voters. A learner needn't, because it can't take over.
            let is_slow = is_slow && !learners.contains(member);
            let round_trip = peers.round_trip(*member);
            (*member, LeaderState { leader: self.node, term, has_quorum, committed, round_trip, is_slow })
        };
        let may_suspect = peers.leads_for(now, term) >= self.timing.election_timeout_max;
        let suspects = due.iter().copied().filter(|member| may_suspect && is_silent(member)).collect();
        LeaderActions { resumes, probes: due.iter().map(probe).collect(), suspects }
    }

    /// Call this at each heartbeat of a leader that hands over. Returns whether nobody has taken over in time, so that it must step
    /// down.
    pub(super) fn tick_in_handover(&mut self, now: Moment, term: u64, commit_delay: Duration) -> bool {
        self.handover.take_if(|(began_in, _)| *began_in != term);
        let (_, since) = *self.handover.get_or_insert((term, now));
        let is_overdue =
            now.since(since) >= (self.timing.election_timeout_max + 2 * commit_delay) * HANDOVER_ELECTIONS;
        // The others have had their turns.
        self.campaigns.has_led &= !is_overdue;
        is_overdue
    }

    /// Call this when the node starts, when the leader changes, and after each pause. `chance` is a random number from 0 to 1.
    pub(super) fn tick_as_follower(
        &mut self,
        now: Moment,
        view: &FollowerView,
        chance: f64,
    ) -> FollowerActions {
        let heartbeat = self.timing.heartbeat;
        let is_late = |(last, pause): (Moment, Duration)| now.since(last) > pause + pause / 8 + heartbeat / 2;
        self.has_overslept = !self.has_overslept && self.last_tick.is_some_and(is_late);
        let actions = if self.last_tick.is_none() && view.voters == [BTreeSet::from([self.node])] {
            FollowerActions { campaigns: true, ..FollowerActions::wait(self.timing.election_timeout_min) }
        } else if self.has_overslept {
            // A follower that was stalled itself may have heartbeats in its socket.
            FollowerActions::wait(heartbeat)
        } else {
            self.campaign_if_due(now, view, chance)
        };
        self.last_tick = Some((now, actions.pause));
        actions
    }

    fn campaign_if_due(&mut self, now: Moment, view: &FollowerView, chance: f64) -> FollowerActions {
        let timing = self.timing;
        let Some(rank) = self.rank(view) else { return FollowerActions::wait(timing.election_timeout_max) };
        let remaining =
            |span: Duration, since: Option<Moment>| since.map_or(Duration::ZERO, |at| (at + span).since(now));
        let (round_trip, heard) = (self.contact.round_trip(), self.contact.last_message());
        let turn = timing.election_timeout_max
            + timing.election_timeout_min / 2
            + round_trip
            + (timing.heartbeat + round_trip) * rank;
        if !remaining(turn, heard).is_zero() {
            self.forget_old_campaigns();
            return FollowerActions::wait(remaining(turn, heard));
        }
        let round_trip = round_trip.max(self.peers.quorum_round_trip(now, &view.voters));
        let pause = self.campaigns.pause(&timing, view, round_trip, chance);
        let heard_leader = view.leader.filter(|_| heard.is_some());
        let wait = remaining(if heard_leader.is_some() { turn } else { pause }, view.last_vote)
            .max(remaining(pause, self.campaigns.last_start().max(self.contact.gave_way())));
        if !wait.is_zero() {
            // The pause may get shorter.
            return FollowerActions::wait(wait.min(turn));
        }
        // Its vote would wait behind the other writes, and keep the others waiting.
        if view.disk.stalled_for > timing.election_timeout_max {
            // Not a whole heartbeat, which would end exactly at the turn of the next voter.
            return FollowerActions::wait(timing.heartbeat.mul_f64(0.25 + chance / 2.0));
        }
        let silent_leader = heard_leader.filter(|_| self.campaigns.last_start().is_none());
        self.campaigns.start(now);
        FollowerActions { campaigns: true, silent_leader, pause: timing.election_timeout_min }
    }

    /// A message of a leader ends the campaigns before it. One that a closed connection has started since then goes on.
    fn forget_old_campaigns(&mut self) {
        if self.campaigns.last_start() <= self.contact.last_message() {
            self.campaigns = Campaigns::default();
        }
    }

    /// The position of this node among the voters that don't lead. `None` if it is no voter.
    fn rank(&self, view: &FollowerView) -> Option<u32> {
        let voters: BTreeSet<NodeId> = view.voters.iter().flatten().copied().collect();
        let before = voters.range(..self.node).filter(|voter| Some(**voter) != view.leader).count();
        (voters.contains(&self.node) || view.is_committed_voter)
            .then(|| u32::try_from(before).unwrap_or(u32::MAX))
    }

    /// The connection over which this member sends Raft messages has closed. If it is the leader, returns the time after which this
    /// node should ask it whether it still leads, provided that it still [suspects](Self::suspects_leader) it.
    pub(super) fn handle_close(&mut self, member: NodeId, view: &FollowerView) -> Option<Duration> {
        let rank = self.rank(view).filter(|_| view.leader == Some(member))?;
        self.contact.note_closed();
        // A proxy may be restarting, and the others may notice it a moment later. If two voters begin at the same time, neither
        // may win.
        Some(self.timing.heartbeat / 2 * (1 + rank) + self.contact.round_trip() * rank)
    }

    /// Whether the leader's connection has closed, and neither the leader nor a candidate has spoken since.
    pub(super) fn suspects_leader(&self) -> bool {
        self.contact.is_closed() && self.contact.gave_way().is_none()
    }

    /// The leader didn't answer that question. Returns whether this node campaigns.
    pub(super) fn handle_leader_gone(&mut self, now: Moment) -> bool {
        if !self.suspects_leader() {
            return false;
        }

        // Another closed connection must start no second campaign.
        self.contact.give_way(now);
        self.forget_old_campaigns();
        self.campaigns.start(now);
        true
    }

    /// Whether this node has a leader that works, which may be itself. Then it helps to elect no other one. `leads` has the term that
    /// it leads, and the voters.
    pub(super) fn protects_leader(&self, now: Moment, leads: Option<(u64, &VoterSets)>) -> bool {
        match leads {
            Some((term, voters)) => self.peers.may_have_quorum(now, term, voters),
            None => self.contact.is_recent(now) && !self.contact.is_closed(),
        }
    }

    /// A candidate whose term and log would get this node's vote asks for a pre-vote. Returns whether it is granted. `rival` is the
    /// candidate, unless its log is longer than this node's.
    pub(super) fn handle_pre_vote(
        &mut self,
        now: Moment,
        rival: Option<NodeId>,
        leads: Option<(u64, &VoterSets)>,
    ) -> bool {
        if self.protects_leader(now, leads) {
            return false;
        }

        // The leader tells its round trip in probes, which a flapping link may have lost. The rival's was measured here.
        let to_rival = rival.map(|rival| self.peers.round_trip(rival)).unwrap_or_default();
        let round_trip = self.contact.round_trip().max(to_rival);

        // Two campaigns have crossed. Only the first one breaks the tie, because either candidate may not hear its answers.
        if self.campaigns.is_first_open(now, &self.timing, round_trip) {
            match rival {
                // The lower id goes first, while it may get the rival's vote.
                Some(rival) if self.node < rival => {
                    if !self.campaigns.is_refused_by(rival) {
                        return false;
                    }
                }
                // Among five voters, both could get enough pre-votes from the others.
                _ => self.campaigns.has_withdrawn = true,
            }
        }

        self.contact.give_way(now);
        true
    }

    /// Call this before a voter is asked for its pre-vote.
    pub(super) fn begin_pre_vote(&mut self, now: Moment, voter: NodeId) -> PreVote {
        let sent = self.peers.begin_message(now, None);
        PreVote { voter, asked: now, sent, heard_leader: self.contact.last_message() }
    }

    /// The voter has answered. Returns whether that counts as a grant.
    pub(super) fn handle_pre_vote_answer(
        &mut self,
        now: Moment,
        pre_vote: PreVote,
        is_granted: bool,
    ) -> bool {
        self.peers.note_pre_vote(now, pre_vote.voter, pre_vote.sent);
        if !is_granted {
            self.handle_failed_pre_vote(pre_vote);
            return false;
        }

        // openraft ends a pre-vote at a heartbeat, but knows nothing of probes.
        let leader_has_spoken = self.contact.last_message() != pre_vote.heard_leader;
        !leader_has_spoken && !self.campaigns.has_withdrawn
    }

    /// The voter has refused, or the call has failed.
    pub(super) fn handle_failed_pre_vote(&mut self, pre_vote: PreVote) {
        self.campaigns.note_refusal(pre_vote.voter, pre_vote.asked);
    }

    /// The time in which this node and its fastest quorum store an entry. `None` if this node has not measured that.
    pub(super) fn commit_time(&self, now: Moment, voters: &VoterSets, disk: DiskDelay) -> Option<Duration> {
        Some(self.peers.commit_time(now, voters)?.max(disk.expected()))
    }

    /// Whether a voter with this [commit time](Self::commit_time) would be a slow leader.
    pub(super) fn is_slow_commit(&self, commit_time: Duration) -> bool {
        commit_time >= self.timing.heartbeat * SLOW_COMMIT_HEARTBEATS
    }

    /// The round trip from a leader to its fastest quorum, or from a follower to its leader. Zero if heartbeats are on time.
    pub(super) fn round_trip(&self, now: Moment, is_leader: bool, voters: &VoterSets) -> Duration {
        if is_leader { self.peers.quorum_round_trip(now, voters) } else { self.contact.round_trip() }
    }

    /// What a timeout must add for each round trip with a sync that it waits for.
    pub(super) fn commit_delay(
        &self,
        now: Moment,
        is_leader: bool,
        voters: &VoterSets,
        disk: DiskDelay,
    ) -> Duration {
        let unmeasured = || self.round_trip(now, is_leader, voters) + disk.last_write;
        self.peers.commit_time(now, voters).unwrap_or_else(unmeasured).min(MEASURED_DELAY_MAX)
    }
}
