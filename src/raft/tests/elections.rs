//! Scripts for the pure machine: evidence at given times, and the actions that must follow. All have the default timing.

use std::{collections::BTreeSet, time::Duration};

use super::{Elections, FollowerView, LeaderActions, LeaderView, PreVote};
use crate::{
    config::Timing,
    raft::{
        disk_monitor::DiskDelay,
        messages::{LeaderState, ProbeReply},
    },
    types::{Moment, NodeId},
};

const TERM: u64 = 5;

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn node(number: u64) -> NodeId {
    NodeId::from_bits(number)
}

/// One of the voters 1 to 3. Node 1 leads, and node 4 is a learner.
struct Script {
    elections: Elections,
    view: FollowerView,
    /// In milliseconds.
    time: u64,
    chance: f64,
}

impl Script {
    fn new(number: u64) -> Self {
        let view = FollowerView {
            term: TERM,
            leader: Some(node(1)),
            last_vote: Some(Moment::ZERO),
            voters: vec![[1, 2, 3].map(node).into()],
            is_committed_voter: number <= 3,
            disk: DiskDelay::default(),
        };
        Self { elections: Elections::new(node(number), Timing::default()), view, time: 0, chance: 0.0 }
    }

    /// A member that has just heard its leader.
    fn follower(number: u64) -> Self {
        let mut script = Self::new(number);
        script.hear_heartbeat();
        script
    }

    fn now(&self) -> Moment {
        Moment::ZERO + ms(self.time)
    }

    fn at(&mut self, time: u64) -> &mut Self {
        assert!(time >= self.time);
        self.time = time;
        self
    }

    fn hear_heartbeat(&mut self) {
        self.view.last_vote = Some(self.now());
        self.elections.contact.note_message(self.now(), self.now());
    }

    fn hear_probe(&mut self, round_trip: u64, has_quorum: bool) {
        let (leader, round_trip) = (node(1), ms(round_trip));
        let state = LeaderState { leader, term: TERM, has_quorum, committed: 0, round_trip, is_slow: false };
        self.elections.contact.note_probe(self.now(), state, 0);
    }

    fn grants_pre_vote(&mut self) -> bool {
        self.elections.handle_pre_vote(self.now(), None, None)
    }

    /// The same for a candidate with an equal log.
    fn grants_rival(&mut self, rival: u64) -> bool {
        self.elections.handle_pre_vote(self.now(), Some(node(rival)), None)
    }

    fn ask(&mut self, voter: u64) -> PreVote {
        self.elections.begin_pre_vote(self.now(), node(voter))
    }

    fn counts_answer(&mut self, pre_vote: PreVote, is_granted: bool) -> bool {
        self.elections.handle_pre_vote_answer(self.now(), pre_vote, is_granted)
    }

    fn campaign_after_close(&mut self) {
        self.elections.handle_close(node(1), &self.view).unwrap();
        assert!(self.elections.handle_leader_gone(self.now()));
    }

    /// Ticks after each pause, until the node campaigns. Returns that time, or `None` if it doesn't within a minute.
    fn next_campaign(&mut self) -> Option<u64> {
        let end = self.time + 60_000;
        while self.time < end {
            let actions = self.elections.tick_as_follower(self.now(), &self.view, self.chance);
            if actions.campaigns {
                return Some(self.time);
            }
            self.time += u64::try_from(actions.pause.as_millis()).unwrap().max(1);
        }
        None
    }

    /// Its pre-vote has succeeded, and its election fails.
    fn lose_election(&mut self) {
        (self.view.term, self.view.leader, self.view.last_vote) =
            (self.view.term + 1, None, Some(self.now()));
    }

    fn lead(&mut self) -> LeaderActions {
        let (voters, learners) = (&self.view.voters, &BTreeSet::from([node(4)]));
        let view = LeaderView { term: TERM, voters, learners, committed: 0, disk: self.view.disk };
        self.elections.tick_as_leader(self.now(), &view)
    }

    fn probed(&mut self) -> Vec<u64> {
        self.lead().probes.iter().map(|(member, _)| member.to_bits()).collect()
    }

    /// These members accept a heartbeat at once.
    fn accept_heartbeat(&mut self, members: &[u64]) {
        for member in members {
            let sent = self.elections.peers.begin_append(self.now(), TERM, node(*member), false).unwrap();
            self.elections.peers.note_accepted(self.now(), node(*member), sent);
        }
    }

    fn answer_probe(&mut self, member: u64, term: u64) {
        let sent = self.elections.peers.begin_message(self.now(), Some(TERM));
        let reply = ProbeReply { term, disk: DiskDelay::default(), commit_time: None };
        self.elections.peers.note_probe(self.now(), node(member), sent, Some(reply));
    }

    /// The member answers one probe, and misses these of this term.
    fn lose_probes(&mut self, member: u64, term: u64, count: usize) {
        self.answer_probe(member, TERM);
        for _ in 0..count {
            let sent = self.elections.peers.begin_message(self.now(), Some(term));
            self.elections.peers.note_lost_probe(node(member), sent);
        }
    }

    fn successor(&self) -> Option<NodeId> {
        self.elections.peers.successor_if_flapping(self.now(), TERM, &self.view.voters)
    }

    fn may_send(&mut self, member: u64, has_entries: bool) -> bool {
        self.elections.peers.begin_append(self.now(), TERM, node(member), has_entries).is_some()
    }
}

#[test]
fn voters_take_turns_after_a_silence_and_a_learner_never_campaigns() {
    let campaigns = [2, 3, 4].map(|number| Script::follower(number).next_campaign());
    assert_eq!(campaigns, [Some(750), Some(850), None]);
}

#[test]
fn voter_campaigns_until_its_removal_is_committed() {
    for (is_committed_voter, expected) in [(true, Some(750)), (false, None)] {
        let mut script = Script::follower(2);
        script.view.voters = vec![[1, 3].map(node).into()];
        script.view.is_committed_voter = is_committed_voter;
        assert_eq!(script.next_campaign(), expected);
    }
}

#[test]
fn only_voter_campaigns_at_its_start() {
    let mut script = Script::new(1);
    (script.view.voters, script.view.leader) = (vec![[node(1)].into()], None);
    assert_eq!(script.next_campaign(), Some(0));
}

#[test]
fn slow_link_lengthens_the_turns_and_the_protection() {
    let mut script = Script::follower(3);
    script.at(500).hear_probe(700, true);
    assert!(!script.at(1_749).grants_pre_vote());
    assert_eq!(script.next_campaign(), Some(500 + 750 + 700 + 100 + 700));
}

#[test]
fn probe_of_a_leader_without_a_quorum_delays_no_election() {
    let mut script = Script::follower(2);
    script.at(500).hear_probe(0, false);
    assert_eq!(script.next_campaign(), Some(750));
}

#[test]
fn message_that_is_still_being_written_delays_the_election() {
    let mut script = Script::follower(2);
    script.at(600).view.last_vote = Some(Moment::ZERO + ms(600));
    assert_eq!(script.next_campaign(), Some(1_350));
}

#[test]
fn follower_protects_its_leader_and_then_gives_way_once() {
    let mut script = Script::follower(3);
    assert!(!script.at(549).grants_pre_vote());
    assert!(script.at(750).grants_pre_vote());
    assert!(script.at(1_100).grants_pre_vote());
    assert_eq!(script.next_campaign(), Some(750 + 400));
}

#[test]
fn of_two_voters_that_begin_at_once_the_lower_id_goes_first() {
    let grants_after = |number: u64, rival: Option<u64>, campaigns: usize, delay: u64| {
        let mut script = Script::follower(number);
        let start = (0..campaigns).filter_map(|_| script.next_campaign()).last().unwrap();
        let now = script.at(start + delay).now();
        script.elections.handle_pre_vote(now, rival.map(node), None)
    };
    assert!(!grants_after(2, Some(3), 1, 399));
    assert!(grants_after(3, Some(2), 1, 0));
    assert!(grants_after(2, None, 1, 0), "it can't win against a longer log");
    assert!(grants_after(2, Some(3), 1, 400), "its own pre-vote is overdue");
    assert!(grants_after(2, Some(3), 2, 0), "it may be deaf");
}

#[test]
fn lower_id_also_goes_first_after_each_dead_leader() {
    let mut script = Script::follower(2);
    for heard in [0, 5_000] {
        script.at(heard).hear_heartbeat();
        script.at(heard + 480).campaign_after_close();
        assert!(!script.elections.tick_as_follower(script.now(), &script.view, 0.0).campaigns);
        assert!(!script.at(heard + 600).grants_rival(3));
    }
}

#[test]
fn lower_id_goes_first_until_the_rival_refuses_or_is_unreachable() {
    let grants_after = |voter: u64, outcome: fn(&mut Script, PreVote)| {
        let mut script = Script::follower(2);
        script.next_campaign().unwrap();
        let pre_vote = script.ask(voter);
        outcome(script.at(850), pre_vote);
        script.grants_rival(3)
    };
    let fail = |script: &mut Script, pre_vote: PreVote| script.elections.handle_failed_pre_vote(pre_vote);
    assert!(grants_after(3, fail));
    assert!(grants_after(3, |script, pre_vote| assert!(!script.counts_answer(pre_vote, false))));
    assert!(!grants_after(1, fail), "that is only the dead leader");
    assert!(!grants_after(3, |script, pre_vote| assert!(script.counts_answer(pre_vote, true))));
}

#[test]
fn lower_id_goes_first_over_a_slow_link_that_the_leader_has_not_told_of() {
    let mut script = Script::follower(2);
    let earlier = script.ask(3);
    script.at(1_400).counts_answer(earlier, false);
    script.hear_heartbeat();

    let began = script.next_campaign().unwrap();
    assert!(!script.at(began + 700).grants_rival(3));
}

#[test]
fn answers_from_before_the_last_message_of_the_leader_count_for_nothing() {
    let mut script = Script::follower(2);
    script.next_campaign().unwrap();
    let old = script.ask(3);
    script.at(800).hear_probe(0, true);
    script.next_campaign().unwrap();

    assert!(!script.counts_answer(old, true));
    script.elections.handle_failed_pre_vote(old);
    assert!(!script.grants_rival(3));
}

#[test]
fn higher_id_withdraws_only_its_first_campaign() {
    let mut script = Script::follower(3);
    script.view.voters = vec![[1, 2, 3, 4, 5].map(node).into()];
    let goes_on = [(); 2].map(|()| {
        script.next_campaign().unwrap();
        let pre_vote = script.ask(5);
        assert!(script.grants_rival(2));
        script.counts_answer(pre_vote, true)
    });
    assert_eq!(goes_on, [false, true]);
}

#[test]
fn stalled_follower_first_reads_its_socket() {
    let mut script = Script::follower(2);
    assert_eq!(script.elections.tick_as_follower(Moment::ZERO, &script.view, 0.0).pause, ms(750));
    assert_eq!(script.at(5_000).next_campaign(), Some(5_100));
}

#[test]
fn voter_with_a_stalled_disk_does_not_campaign() {
    let mut script = Script::follower(2);
    script.view.disk.stalled_for = ms(551);
    assert_eq!(script.next_campaign(), None);
}

#[test]
fn pauses_double_after_failed_elections_up_to_a_limit() {
    let mut script = Script::follower(2);
    script.next_campaign().unwrap();
    let pauses = [(); 5].map(|()| {
        let lost = script.time + 100;
        script.at(lost).lose_election();
        script.next_campaign().unwrap() - lost
    });
    assert_eq!(pauses, [400, 800, 1_600, 1_600, 1_600]);
}

#[test]
fn pause_has_a_random_part_and_room_for_slow_syncs() {
    let mut script = Script::new(2);
    (script.view.leader, script.view.disk.last_write, script.chance) = (None, ms(1_000), 0.5);
    assert_eq!(script.next_campaign(), Some(400 + 3_000 + (150 + 2_000) / 2));
}

#[test]
fn voters_ask_in_turn_after_the_connection_of_the_leader_has_closed() {
    for (number, pause) in [(2, 50), (3, 100)] {
        let mut script = Script::follower(number);
        assert_eq!(script.elections.handle_close(node(4), &script.view), None);
        assert!(!script.grants_pre_vote());
        assert_eq!(script.elections.handle_close(node(1), &script.view), Some(ms(pause)));
        let now = script.at(pause).now();
        assert!(script.elections.handle_leader_gone(now));
        assert!(!script.elections.handle_leader_gone(now), "it campaigns twice");
    }
}

#[test]
fn closed_connection_starts_no_election_after_the_leader_or_a_candidate_has_spoken() {
    let speakers: [fn(&mut Script); 2] = [Script::hear_heartbeat, |script| assert!(script.grants_pre_vote())];
    for speak in speakers {
        let mut script = Script::follower(3);
        script.elections.handle_close(node(1), &script.view).unwrap();
        assert!(script.elections.suspects_leader());
        speak(script.at(50));
        assert!(!script.elections.handle_leader_gone(script.now()));
    }
}

#[test]
fn leader_probes_only_late_members_and_silent_learners_rarely() {
    let mut script = Script::new(1);
    script.accept_heartbeat(&[2, 3, 4]);
    assert_eq!(script.at(100).probed(), [0; 0]);
    script.accept_heartbeat(&[2]);
    assert_eq!(script.at(200).probed(), [3, 4]);
    let probed = [600, 700, 800, 900].map(|time| {
        script.at(time).accept_heartbeat(&[2]);
        script.probed()
    });
    assert_eq!(probed, [vec![3], vec![3], vec![3, 4], vec![3]]);
    assert_eq!(script.lead().suspects, [node(3)]);
}

#[test]
fn member_that_answers_heartbeats_but_no_entries_is_probed_and_does_not_work() {
    let mut script = Script::new(1);
    script.accept_heartbeat(&[2, 3, 4]);
    let entries = script.elections.peers.begin_append(Moment::ZERO, TERM, node(3), true).unwrap();
    script.at(200).accept_heartbeat(&[2, 3, 4]);
    assert_eq!(script.probed(), [3]);
    assert_eq!(script.elections.peers.working_age(script.now(), TERM, node(3)), Some(ms(200)));
    script.elections.peers.note_accepted(script.now(), node(3), entries);
    script.at(300).accept_heartbeat(&[2, 3, 4]);
    assert_eq!(script.probed(), [0; 0]);
}

#[test]
fn slow_leader_probes_all_voters() {
    let mut script = Script::new(1);
    script.accept_heartbeat(&[2, 3, 4]);
    script.view.disk.last_write = ms(200);
    let probes = script.lead().probes;
    assert!(probes.len() == 2 && probes.iter().all(|(_, state)| state.is_slow), "{probes:?}");
}

#[test]
fn slow_leader_asks_no_learner_to_measure_its_links() {
    let mut script = Script::new(1);
    script.accept_heartbeat(&[2, 3]);
    script.view.disk.last_write = ms(200);
    let told: Vec<bool> = script.lead().probes.iter().map(|(_, state)| state.is_slow).collect();
    assert_eq!(told, [true, true, false]);
}

#[test]
fn late_beat_probes_no_learner_that_has_answered_the_last_one() {
    let mut script = Script::new(1);
    script.lead();
    script.accept_heartbeat(&[2, 3, 4]);
    assert_eq!(script.at(300).probed(), [2, 3]);
    assert_eq!(script.at(400).probed(), [2, 3, 4]);
}

#[test]
fn leader_without_a_quorum_falls_silent_and_speaks_again() {
    let mut script = Script::new(1);
    let protects_itself =
        |script: &Script| script.elections.protects_leader(script.now(), Some((TERM, &script.view.voters)));
    assert!(script.lead().probes.iter().all(|(_, state)| state.has_quorum));
    assert!(script.at(549).may_send(2, false) && protects_itself(&script));
    assert!(script.at(550).lead().probes.iter().all(|(_, state)| !state.has_quorum));
    assert!(!script.may_send(2, false) && !script.may_send(2, true) && !protects_itself(&script));
    script.answer_probe(2, TERM);
    assert!(script.may_send(2, true));
    assert!(script.at(650).lead().resumes && script.may_send(3, false) && protects_itself(&script));
    assert!(!script.at(750).lead().resumes);
}

#[test]
fn leader_that_loses_most_probes_to_all_has_a_successor_until_it_is_fast() {
    let mut script = Script::new(1);
    script.lead();
    script.lose_probes(2, TERM, 40);
    script.lose_probes(3, TERM, 32);
    script.lose_probes(3, TERM - 1, 5);
    assert_eq!(script.successor(), None);

    script.lose_probes(3, TERM, 1);
    assert_eq!(script.successor(), Some(node(2)));

    script.lead();
    assert_eq!(script.successor(), None);
}

#[test]
fn leader_that_loses_most_probes_stays_while_a_needed_disk_hangs() {
    let mut script = Script::new(1);
    script.lead();
    script.lose_probes(2, TERM, 40);
    script.lose_probes(3, TERM, 40);

    let sent = script.elections.peers.begin_message(script.now(), Some(TERM));
    let disk = DiskDelay { stalled_for: ms(60_000), ..DiskDelay::default() };
    let reply = ProbeReply { term: TERM, disk, commit_time: None };
    script.elections.peers.note_probe(script.now(), node(3), sent, Some(reply));
    assert_eq!(script.successor(), None);
}

#[test]
fn silent_leader_sends_a_heartbeat_to_a_member_with_a_later_term() {
    let mut script = Script::new(1);
    script.lead();
    script.at(600).answer_probe(2, TERM + 1);
    assert!(!script.lead().resumes);
    assert!(script.may_send(2, false) && !script.may_send(3, false));
}

#[test]
fn deposed_leader_lets_the_others_go_first_unless_its_handover_has_failed() {
    for (hands_over, pause) in [(false, 1_600), (true, 400)] {
        let mut script = Script::new(1);
        script.lead();
        if hands_over {
            let overdue = [0, 1_499, 1_500].map(|time| {
                let now = script.at(time).now();
                script.elections.tick_in_handover(now, TERM, ms(100))
            });
            assert_eq!(overdue, [false, false, true]);
        }
        script.at(1_500).lose_election();
        assert_eq!(script.next_campaign(), Some(1_500 + pause));
    }
}
