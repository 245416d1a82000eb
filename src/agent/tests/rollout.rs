//! When an agent that isn't ready lets a rollout go on.

use std::time::Duration;

use crate::{
    agent::forming::belonging::{
        kinship::View,
        reasons::Hindrance,
        rollout::RolloutGate,
        round::{ListKind, Round},
    },
    config::Timing,
    raft::Member,
    rpc::{Introduction, KnownCluster},
    types::{ClusterId, Moment, NodeId},
};

/// `has_leader` is `None` without a cluster.
fn agent(has_leader: Option<bool>) -> Introduction {
    Introduction {
        node: NodeId::default(),
        member: Member::default(),
        secondary_hosts: Vec::new(),
        is_continuous: false,
        is_only_voter: false,
        timing: Timing::default(),
        discover: Vec::new(),
        expect: Some(3),
        listed: None,
        cluster: has_leader.map(|has_leader| KnownCluster {
            id: ClusterId::NONE,
            has_leader,
            tokens_above: None,
        }),
        standing: None,
    }
}

/// Each character is a listed host:
///
/// | `i` | `n` | `m` | `L` | `r` | `-` | `?` |
/// | --- | --- | --- | --- | --- | --- | --- |
/// | the agent itself | a newcomer | a member without a leader | one with a leader | refuses | is silent | was not asked |
fn round(hosts: &str) -> Round {
    let mut round = Round::default();
    for (number, kind) in hosts.chars().enumerate() {
        let host = number.to_string();
        round.listing.hosts.insert(host.clone());
        if kind == 'r' {
            round.refusing.insert(host.clone());
        }

        match kind {
            'i' => round.own_hosts.push(host),
            'n' => drop(round.agents.insert(host, agent(None))),
            'm' | 'L' => drop(round.agents.insert(host, agent(Some(kind == 'L')))),
            'r' | '-' => drop(round.silent.insert(host, Hindrance::failed("silent"))),
            _ => round.unasked += 1,
        }
    }
    round
}

/// The rounds are 5 s apart.
fn opens(own: &Introduction, rounds: impl IntoIterator<Item = Round>) -> bool {
    let mut gate = RolloutGate::default();
    for (round, number) in rounds.into_iter().zip(0..) {
        gate.handle_round(Moment::ZERO + Duration::from_secs(5 * number), View { own, round: &round });
    }
    gate.is_open()
}

#[test]
fn rollout_goes_on_only_without_a_working_cluster() {
    for (situation, rounds, expected) in [
        ("old replicas without agents", "i--- i--- i---", true),
        ("fewer replicas than expected", "i i i", true),
        ("a lost quorum", "im-- im-- im--", true),
        ("too early", "i--- i---", false),
        ("an old answer of DNS", "--- --- --- i---", false),
        ("a working cluster", "iL-- iL-- iL--", false),
        ("two elections", "immm immm iLLL immm immm", false),
        ("a cluster after the gate has opened", "inn inn inn iLL", true),
        ("a refused release", "irrr irrr irrr", false),
        ("the same with all new replicas at once", "innrr- innrr- innrr-", false),
        ("the same while the old replicas restart", "irrr i--- i--- i---", false),
        ("the same after the old replicas are gone", "irrr i i i", true),
        ("the same after its secret is corrected", "irrr immm immm immm", true),
        ("the good release beside a refused replica", "innr innr innr", true),
        ("samples of the new replicas", "inn??? inn??? inn???", false),
        ("samples of most replicas", "inn??? ???--? inn??? inn???", true),
    ] {
        assert_eq!(opens(&agent(None), rounds.split(' ').map(round)), expected, "{situation}");
    }
}

#[test]
fn one_refusal_from_a_crash_loop_does_not_stall_the_rollout_for_ever() {
    let after_a_refusal = |hosts| [vec![round("ir--")], vec![round(hosts); 20]].concat();
    assert!(opens(&agent(None), after_a_refusal("i---")));
    assert!(!opens(&agent(None), after_a_refusal("ir--")));
}

#[test]
fn joining_agent_that_hears_a_leader_holds_the_rollout_up() {
    assert!(!opens(&agent(Some(true)), vec![round("i---"); 3]));
    assert!(opens(&agent(Some(false)), vec![round("i---"); 3]));
}

#[test]
fn only_a_complete_list_shows_that_there_is_no_cluster() {
    let mut hints = round("i--");
    hints.listing.list = ListKind::Hints;
    assert!(!opens(&agent(None), vec![hints; 3]));

    let mut failed = round("i--");
    failed.listing.failures.insert("app:7100".to_owned(), "no answer".to_owned());
    assert!(!opens(&agent(None), vec![failed; 3]));
}

#[test]
fn agent_that_never_votes_needs_no_listing() {
    let mut learner = agent(None);
    learner.member.learner_only = true;
    assert!(opens(&learner, vec![round("---"); 3]));
    assert!(!opens(&learner, vec![round(""); 3]));
}
