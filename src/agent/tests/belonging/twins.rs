//! Situations with the cluster of another fleet that has the same names.

use super::*;

/// The agents have one cluster name. That at `c` has a newer cluster and lists these hosts, and the own list lacks it.
fn with_twin(listed: &str) -> Scene {
    let mut scene = Scene::drawn("k1 k2");
    for agent in scene.round.agents.values_mut().chain([&mut scene.own]) {
        agent.discover = fleet_names(&agent.discover, Some(&ClusterName::new("shop").unwrap()));
    }
    scene.own.cluster = scene.round.agents["b"].cluster;
    scene.round.agents.get_mut("c").unwrap().listed = Some(listed.chars().map(String::from).collect());
    scene.round.listing.hosts.remove("c");
    scene.round.hosts.remove("c");
    scene.round.beyond_source.insert("c".to_owned());
    scene
}

#[test]
fn twin_gets_a_warning_and_neither_a_member_nor_a_report() {
    let mut scene = with_twin("cyz");
    let mut machine = running_machine(Rules::default(), cluster(1));
    let mut round = || describe_actions(&mut machine, Moment::ZERO, scene.meeting(RunningNode::default()));
    assert!(round().starts_with("Log(Twin"));
    assert_eq!(round(), "Meet");

    assert_eq!(scene.with_directory(own_cluster(1), false), "continue");
    scene.own.cluster = None;
    assert_eq!(step(scene.newcomer()), "join 1");
}

#[test]
fn address_that_a_list_may_only_remember_ties_two_clusters_if_it_stays() {
    let mut remembered = with_twin("cyz");
    remembered.round.hosts.insert("c".to_owned());
    remembered.round.listing.hosts.insert("c".to_owned());
    assert_eq!(remembered.as_member_of(1), "give up for 2", "the last answer has it");
    remembered.round.listing.remembered.insert("c".to_owned());

    for scene in [remembered, with_twin("acz"), with_twin("bcz")] {
        let mut machine = running_machine(Rules::default(), cluster(1));
        for (seconds, gives_up) in [(0, false), (9, false), (12, true)] {
            let now = Moment::ZERO + Duration::from_secs(seconds);
            let found = describe_actions(&mut machine, now, scene.meeting(RunningNode::default()));
            assert_eq!(found.contains("give up"), gives_up, "at {seconds} s: {found}");
            assert_eq!(found.contains("ttl_max: None"), gives_up, "at {seconds} s: {found}");
        }
    }
}

#[test]
fn newcomer_whose_fleet_is_silent_does_not_join_a_cluster_that_may_only_remember_its_address() {
    let mut scene = with_twin("acz");
    scene.own.cluster = None;
    scene.round.agents.remove("b");
    scene.round.silent.insert("b".to_owned(), Hindrance::failed("silent"));

    let mut machine = Belonging::new(Rules::default(), Contacts::default());
    machine.handle(Moment::ZERO, Event::Recovered { is_member: false });
    let found = outcome(&mut machine, scene.meeting(RunningNode::default()));
    assert!(found.contains("which cluster is that of this fleet"), "{found}");
}
