//! An agent that a list never had has not ended by being absent from it. And an agent knows more than its list.

use leasehold::chaos::{DnsConditions, NemesisOp};

use super::{
    harness::{Fleet, Storage, TTL_MAX, tell},
    hints::init,
};
use crate::S;

/// Gives the agent a list of addresses in place of the DNS name.
fn give_list(fleet: &Fleet, agent: usize, listed: &[usize]) {
    let addresses: Vec<String> = listed.iter().map(|agent| format!("agent-{agent}:7101")).collect();
    fleet.configure(agent, move |builder| builder.ttl_max(TTL_MAX).discover(&addresses));
}

/// The same with a cluster name. Lists without a common entry don't show that their agents are one fleet.
fn give_list_and_name(fleet: &Fleet, agent: usize, listed: &[usize]) {
    let addresses: Vec<String> = listed.iter().map(|agent| format!("agent-{agent}:7101")).collect();
    fleet.configure(agent, move |builder| builder.ttl_max(TTL_MAX).discover(&addresses).cluster_name("app"));
}

fn hide(fleet: &Fleet, hidden: &[usize]) {
    fleet.apply(NemesisOp::Dns(DnsConditions { hidden: hidden.to_vec(), ..DnsConditions::default() }));
}

#[test]
fn peer_that_is_cut_off_keeps_the_voters_that_its_list_never_had() {
    tell(Storage::Memory, async |fleet| {
        // Only lists without an expected number may lack voters.
        (0..5).for_each(|agent| fleet.set_discovery(agent, None));
        (0..3).for_each(|agent| give_list(fleet, agent, &[0, 1, 2]));
        fleet.start(0..3);
        init(fleet, 0).await.unwrap();
        let cluster = fleet.settled().await;
        for (new, old) in [(3, 1), (4, 2)] {
            give_list(fleet, new, &[0, new]);
            fleet.start([new]);
            fleet.settled().await;
            fleet.stop([old]);
            fleet.stopped().await;
        }
        fleet.until(10 * S, "the new peers vote", || fleet.voters(0) == [0, 3, 4]).await;
        fleet.apply(NemesisOp::Isolate(0));
        fleet.sleep(15 * S).await;
        assert_eq!(fleet.handle(0).unwrap().waiting_for(), None, "it has forgotten its cluster");
        fleet.apply(NemesisOp::HealAll);
        assert_eq!(fleet.settled().await, cluster);
    });
}

#[test]
fn leader_keeps_a_silent_learner_that_was_never_listed() {
    tell(Storage::Memory, async |fleet| {
        fleet.start(0..3);
        hide(fleet, &[3]);
        fleet.configure(3, |builder| builder.ttl_max(TTL_MAX).learner_only(true));
        fleet.start([3]);
        fleet.settled().await;
        fleet.apply(NemesisOp::Isolate(3));
        // It is removed only after `forget_after`, which is twice as long.
        fleet.sleep(6 * S).await;
        assert_eq!(fleet.ready(0).await.status().members.len(), 4);
    });
}

#[test]
fn agent_that_has_forgotten_its_cluster_returns_through_the_members_that_it_knew() {
    tell(Storage::Memory, async |fleet| {
        fleet.start(0..3);
        let cluster = fleet.settled().await;
        fleet.apply(NemesisOp::Isolate(0));
        hide(fleet, &[1, 2]);
        // Then the leader has removed it, and calls it no more.
        fleet.sleep(20 * S).await;
        assert!(fleet.handle(0).unwrap().waiting_for().is_some(), "the story needs an agent that forgets");
        fleet.apply(NemesisOp::HealAll);
        assert_eq!(fleet.settled().await, cluster);
    });
}

#[test]
fn restarted_agent_returns_through_the_leader_that_calls_it() {
    tell(Storage::Memory, async |fleet| {
        fleet.start(0..3);
        let cluster = fleet.settled().await;
        hide(fleet, &[1, 2]);
        fleet.start([0]);
        assert_eq!(fleet.settled_within(15 * S).await, cluster);
    });
}

#[test]
fn two_clusters_whose_lists_lack_each_other_go_on_and_warn() {
    tell(Storage::Memory, async |fleet| {
        fleet.observer(|observer| observer.allows_two_clusters = true);
        for agent in 0..6 {
            let first = agent / 3 * 3;
            give_list_and_name(fleet, agent, &[first, first + 1, first + 2]);
        }
        fleet.start(0..3);
        let older = fleet.settled().await;
        fleet.start(3..6);
        let newer = fleet.ready(3).await.status().cluster;

        give_list_and_name(fleet, 0, &[0, 1, 2, 3]);
        fleet.partition(&[0, 1, 2], &[3, 4, 5]);
        fleet.start([0]);
        let _member = fleet.ready(0).await;
        fleet.apply(NemesisOp::HealAll);
        fleet.sleep(20 * S).await;

        for (agent, other) in [(0, newer), (3, older)] {
            let handle = fleet.ready(agent).await;
            let health = fleet.spawn_on(agent, async move { handle.cluster_health().await }).await.unwrap();
            assert_eq!(health.unwrap().second_cluster, Some(other));
        }
        assert_eq!(fleet.probe(0).await, Some(older));
        assert_eq!(fleet.probe(3).await, None, "the newer cluster grants beside the older one");
    });
}
