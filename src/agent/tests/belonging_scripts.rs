//! Scripts for the machines of several agents. A script stands in for their drivers, and chooses the time and the order of their rounds.

use std::{collections::BTreeMap, time::Duration};

use super::belonging::{cluster, describe_actions, member, opened, running_machine};
use crate::{
    agent::forming::belonging::{
        Belonging, Rules,
        contacts::Contacts,
        copy_check::CheckAnswers,
        protocol::{Event, Formation, Meeting, RunningNode},
        round::{ListKind, Listing, Round, Settling},
        succession::OwnCluster,
    },
    config::Timing,
    rpc::{DirectoryEvidence, Introduction, KnownCluster, Standing},
    types::{ClusterId, Moment, NodeId, Token},
};

fn node(host: char) -> NodeId {
    NodeId::from_bits(host.into())
}

/// A cluster whose tokens start in this millisecond.
fn granting(id: ClusterId, unix_ms: u64) -> OwnCluster {
    OwnCluster { id, last_token: Some(Token::floor_at(unix_ms)) }
}

fn old() -> OwnCluster {
    granting(cluster(1), 10)
}

fn recovery(random: u32, unix_ms: u64) -> OwnCluster {
    granting(old().id.next_generation(random).unwrap(), unix_ms)
}

/// A member has answered the check of a directory, and has no objection.
pub(super) fn confirmation() -> Event {
    let voters = "abc".chars().map(node).collect();
    let evidence =
        DirectoryEvidence { forgotten: None, has_quorum: false, seen_at: None, node: node('b'), voters };
    Event::Checked(CheckAnswers { evidence: vec![evidence], ..CheckAnswers::default() })
}

struct Peer {
    machine: Belonging,
    cluster: Option<OwnCluster>,
    is_running: bool,
    has_leader: bool,
    is_commanded: bool,
}

/// Agents with one cluster name. The voters of every cluster are `a`, `b` and `c`.
struct Script {
    list: ListKind,
    now: Moment,
    settling: Settling,
    /// The hosts that no source of peers leads to.
    callers: &'static str,
    peers: BTreeMap<char, Peer>,
}

impl Script {
    fn new(list: ListKind) -> Self {
        Self { list, now: Moment::ZERO, settling: Settling::Settled, callers: "", peers: BTreeMap::new() }
    }

    fn rules(&self) -> Rules {
        Rules { list: self.list, is_durable: true, voters_max: 5, ..Rules::default() }
    }

    fn add(&mut self, host: char, machine: Belonging, cluster: Option<OwnCluster>) {
        self.peers.insert(
            host,
            Peer { machine, cluster, is_running: false, has_leader: false, is_commanded: false },
        );
    }

    fn peer(&mut self, host: char) -> &mut Peer {
        self.peers.get_mut(&host).unwrap()
    }

    fn pass(&mut self, seconds: u64) {
        self.now = self.now + Duration::from_secs(seconds);
    }

    /// Starts an agent with a data directory of this cluster.
    fn restart(&mut self, host: char, stored: OwnCluster) {
        self.add(host, Belonging::new(self.rules(), Contacts::default()), Some(stored));
        self.expect(host, opened(host, Some(stored)), "Meet");
    }

    /// The same with a recovered directory that has never led.
    fn start_recovered(&mut self, host: char, stored: OwnCluster) {
        let mut event = opened(host, Some(stored));
        if let Event::Opened { directory: Some(directory), .. } = &mut event {
            directory.is_unused_recovery = true;
            directory.has_others = false;
        }
        self.add(host, Belonging::new(self.rules(), Contacts::default()), Some(stored));
        self.expect(host, event, "Meet");
    }

    /// Adds a member that hears a leader.
    fn run(&mut self, host: char, own: OwnCluster) {
        self.add(host, running_machine(self.rules(), own.id), Some(own));
        self.peer(host).is_running = true;
        self.peer(host).has_leader = true;
    }

    /// Starts an agent in memory, until it looks for a cluster.
    fn start(&mut self, host: char) {
        let rules = Rules { is_durable: false, ..self.rules() };
        self.add(host, Belonging::new(rules, Contacts::default()), None);
        self.expect(host, Event::Opened { directory: None, stored: None }, "Meet");
        self.meet(host, "", "proceed");
        self.expect(host, Event::Recovered { is_member: false }, "Meet");
    }

    fn command(&mut self, host: char) {
        self.peer(host).is_commanded = true;
        self.peer(host).machine.handle_command();
    }

    fn introduction(&self, host: char) -> Introduction {
        let Peer { machine, cluster, is_running, has_leader, .. } = &self.peers[&host];
        let stance = machine.stance();
        Introduction {
            node: node(host),
            member: member(host),
            secondary_hosts: Vec::new(),
            is_continuous: false,
            is_only_voter: false,
            timing: Timing::default(),
            discover: vec!["cluster-name=chat".to_owned()],
            expect: None,
            listed: stance.readiness.to_wire(),
            cluster: cluster.map(|it| KnownCluster {
                id: it.id,
                has_leader: *has_leader,
                tokens_above: it.last_token.or(Some(Token::floor_at(1_000))),
            }),
            standing: Some(Standing {
                is_running: *is_running,
                is_forming: stance.is_forming,
                ..Standing::default()
            }),
        }
    }

    /// Ends a round of this agent, in which those `others` have answered.
    #[track_caller]
    fn meet(&mut self, host: char, others: &str, expected: &str) {
        let round = Round {
            listing: Listing { list: self.list, ..Listing::default() },
            own_hosts: vec![host.into()],
            agents: others.chars().map(|other| (other.into(), self.introduction(other))).collect(),
            beyond_source: self.callers.chars().map(String::from).collect(),
            settling: self.settling,
            ..Round::default()
        };
        let Peer { cluster, has_leader, is_commanded, .. } = self.peers[&host];
        let last_token = cluster.and_then(|it| it.last_token);
        let node = RunningNode {
            has_leader,
            is_leader: has_leader,
            has_commands: last_token.is_some(),
            last_token,
            voters: super::belonging::voters_abc(),
            members: Vec::new(),
        };
        let meeting = Meeting { own: self.introduction(host), round, is_commanded, node };
        self.expect(host, Event::Met(Box::new(meeting)), expected);
    }

    #[track_caller]
    fn expect(&mut self, host: char, event: Event, expected: &str) {
        let now = self.now;
        let found = describe_actions(&mut self.peer(host).machine, now, event);
        assert!(found.contains(expected), "{host} doesn't do {expected:?}: {found}");
        assert_eq!(found.contains("give up"), expected.contains("give up"), "{host}: {found}");
    }
}

#[test]
fn old_directory_waits_for_its_hints_and_joins_the_cluster_that_they_show() {
    let mut script = Script::new(ListKind::Hints);
    script.run('x', granting(cluster(2), 20));
    script.restart('a', old());
    script.restart('b', old());
    script.settling = Settling::Offline;
    script.meet('a', "", "for a network");
    script.settling = Settling::NewHints;
    script.meet('a', "b", "no new address");
    script.meet('b', "ax", "give up: Replaced");
    script.meet('a', "x", "give up: Replaced");
}

#[test]
fn wait_for_hints_ends_with_a_leader_of_the_stored_cluster_or_at_its_bound() {
    let mut script = Script::new(ListKind::Hints);
    script.settling = Settling::NewHints;
    script.run('b', old());
    script.restart('a', old());
    script.meet('a', "b", "CheckDirectory");
    script.expect('a', confirmation(), "proceed");
    script.restart('c', old());
    script.meet('c', "", "no new address");
    script.pass(30);
    script.meet('c', "", "CheckDirectory");
}

#[test]
fn directory_that_has_waited_for_its_members_looks_once_more_before_it_votes() {
    let mut script = Script::new(ListKind::Complete);
    script.restart('a', old());
    script.meet('a', "", "CheckDirectory");
    script.expect('a', Event::Checked(CheckAnswers::default()), "waiting for other members");
    script.restart('x', granting(cluster(2), 20));
    script.expect('a', confirmation(), "Meet");
    script.meet('a', "x", "waiting for a leader of a cluster that is newer");
}

#[test]
fn lost_majority_follows_a_recovery_with_every_source_of_peers() {
    for list in [ListKind::Complete, ListKind::Hints] {
        let mut script = Script::new(list);
        script.run('c', recovery(1, 20));
        script.peer('c').has_leader = false;
        for host in ['a', 'b'] {
            script.restart(host, old());
        }
        script.meet('a', "bc", "waiting for a leader of the generation");
        script.peer('c').has_leader = true;
        script.meet('b', "ac", "whether the earlier one still has a leader");
        script.pass(3);
        script.meet('a', "b", "waiting for another answer");
        script.pass(3);
        script.meet('a', "bc", "granted_after: Some(20), ttl_min: 0ns }]); give up: Recovered");
        script.meet('b', "c", "give up: Recovered");
    }
}

#[test]
fn cluster_with_a_quorum_outlasts_a_rehearsal_also_in_a_long_election() {
    let mut script = Script::new(ListKind::Hints);
    "abc".chars().for_each(|host| script.run(host, old()));
    script.run('x', recovery(1, 20));
    script.meet('a', "x", "Conflict");
    script.meet('x', "a", "Conflict");
    script.start('n');
    script.meet('n', "ax", "rival generations");

    script.restart('a', old());
    "bc".chars().for_each(|host| script.peer(host).has_leader = false);
    script.meet('n', "bcx", "had a leader a moment ago");
    for _ in 0..3 {
        script.meet('a', "bcx", "whether the earlier one still has a leader");
        script.meet('b', "acx", "Meet");
        script.pass(60);
    }
    script.peer('b').has_leader = true;
    script.meet('a', "bcx", "CheckDirectory");
    script.meet('x', "", "Meet");
    assert_eq!(script.peer('x').machine.conflict(), None);
}

#[test]
fn recovery_that_only_calls_or_has_smaller_tokens_or_a_rival_is_not_followed() {
    for (callers, others, expected) in
        [("x", "x", "CheckDirectory"), ("", "y", "CheckDirectory"), ("", "xz", "rival generations")]
    {
        let mut script = Script { callers, ..Script::new(ListKind::Hints) };
        script.run('x', recovery(1, 20));
        script.run('y', recovery(2, 5));
        script.run('z', recovery(3, 30));
        script.restart('a', old());
        script.meet('a', others, expected);
        script.pass(60);
        script.meet('a', others, "Meet");
        script.meet('x', "z", "Conflict");
    }
}

#[test]
fn unused_recovery_is_refused_only_by_a_leader_of_the_earlier_generation() {
    for list in [ListKind::Complete, ListKind::Hints] {
        let mut script = Script::new(list);
        script.run('a', old());
        script.start_recovered('x', recovery(1, 20));
        script.meet('x', "a", "Fail(");
        script.start_recovered('x', recovery(1, 20));
        script.meet('x', "", "proceed");

        script.peer('a').has_leader = false;
        for host in ['x', 'y'] {
            script.start_recovered(host, recovery(1, 20));
            script.meet(host, "a", "elects a leader");
        }
        script.pass(3);
        script.meet('x', "a", "proceed");
        script.peer('a').has_leader = true;
        script.meet('y', "a", "Fail(");
    }
}

#[test]
fn later_cluster_waits_for_the_leases_of_a_working_one_before_it_has_a_leader() {
    for later in [granting(cluster(2), 20), recovery(1, 20)] {
        let mut script = Script::new(ListKind::Hints);
        script.run('a', old());
        script.restart('x', later);
        script.meet('x', "a", "AwaitReport");
        script.meet('a', "x", "renews_for: Some(5.5s), granted_after: None");
    }
}

#[test]
fn advice_names_the_stray_agent_of_a_later_cluster() {
    let mut script = Script::new(ListKind::Hints);
    script.restart('x', granting(cluster(2), 20));
    script.restart('a', old());
    script.start('n');
    let advice = r#"stop "agent-x" at "x"; only if"#;
    script.meet('a', "x", advice);
    script.meet('n', "ax", advice);
}

#[test]
fn one_of_several_agents_with_a_command_forms_the_cluster() {
    for list in [ListKind::Complete, ListKind::Hints] {
        let mut script = Script::new(list);
        for host in "abc".chars() {
            script.start(host);
            script.meet(host, "", "leasehold init");
            script.command(host);
        }
        script.meet('c', "ab", "another agent that forms");
        script.meet('a', "bc", "another agent that forms");
        script.meet('b', "ac", "another agent that forms");
        "abc".chars().for_each(|host| script.command(host));
        script.meet('a', "bc", "Form(");
        script.meet('b', "ac", "another agent that forms");
        // An agent that has stepped back must announce itself again.
        script.meet('c', "", "another agent that forms");
        script.expect('b', Event::Promised, "proceed");
        script.expect('a', Event::Formed(Formation::Promised(cluster(1))), "AnswerCommands(Some(Formed");
    }
}
