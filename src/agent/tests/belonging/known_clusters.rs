//! No second cluster forms or starts beside one that an agent knows.

use super::*;

/// The agents of `listed` are at listed hosts, and those of `secondary` answer at IPv6 addresses. The first of each is the same agent.
fn with_secondary_hosts(listed: &str, secondary: &str) -> Scene {
    let mut scene = Scene::drawn(listed);
    let mut answers = Vec::new();
    for (host, mut agent) in Scene::drawn(secondary).round.agents {
        let ipv6 = format!("[{host}]");
        agent.listed = Some(vec![ipv6.clone()]);
        scene.round.listing.secondary.insert(ipv6.clone());
        answers.push((ipv6, agent));
    }
    let mut machine = Belonging::new(Rules::default(), Contacts::default());
    machine.handle_secondary_answers(&scene.own, &mut scene.round, answers);
    scene
}

#[test]
fn secondary_host_blocks_a_bootstrap_unless_it_is_silent_or_a_listed_agent() {
    let decide = |listed, secondary| with_secondary_hosts(listed, secondary).newcomer().decide();
    assert!(matches!(decide("k k", "- - -"), Decision::Form(_)));
    assert!(matches!(decide("k k", "k k"), Decision::Form(founders) if founders.members().len() == 3));
    assert_eq!(decide("k k", "k k k1"), Decision::Join { host: "[d]".to_owned(), cluster: cluster(1) });

    // No agent counts twice. And one that has only IPv6 may be about to form a cluster by an old answer of DNS.
    for (listed, secondary) in [("k", "k"), ("k k", "k k k1?"), ("k k", "k k k"), ("k", "k k")] {
        assert!(matches!(decide(listed, secondary), Decision::Wait(_)), "{listed}, {secondary}");
    }
}

/// The coordinator may not reach that host, so only this agent can hold up the bootstrap.
#[test]
fn newcomer_is_not_ready_while_a_secondary_host_has_a_cluster() {
    let mut machine = Belonging::new(Rules::default(), Contacts::default());
    machine.handle(Moment::ZERO, Event::Opened { directory: None, stored: None });
    machine.handle(Moment::ZERO, Scene::drawn("k").meeting(RunningNode::default()));
    machine.handle(Moment::ZERO, Event::Recovered { is_member: false });

    for (secondary, is_ready) in [("k k", true), ("k k1?", false), ("k -", true)] {
        machine.handle(Moment::ZERO, with_secondary_hosts("k", secondary).meeting(RunningNode::default()));
        assert_eq!(machine.stance().readiness.to_wire().is_some(), is_ready, "{secondary}");
    }
}

#[test]
fn stored_cluster_is_given_up_for_a_newer_one_at_a_secondary_host() {
    assert_eq!(with_secondary_hosts("k1?", "k1? k2").with_directory(own_cluster(1), false), "give up for 2");
}
