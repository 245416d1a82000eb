//! Agents that change their addresses, and agents that were given the address or the name of another one.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use leasehold::{
    Agent,
    members::{MemberReport, MemberRole, NodeId},
};

use super::fixture::{Cluster, free_addresses, wait_until, with_timeout};

/// Polls until the leader's list of members meets the condition.
async fn wait_for_members(agent: &Agent, what: &str, condition: impl Fn(&[MemberReport]) -> bool) {
    with_timeout(what, async {
        while !agent.members().await.is_ok_and(|members| condition(&members)) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

fn addresses(members: &[MemberReport]) -> BTreeMap<NodeId, String> {
    members.iter().map(|member| (member.node, member.address.clone())).collect()
}

/// As pods that are created again at the same time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_swap_addresses_stay_members_and_others_keep_their_leases() {
    let mut cluster = Cluster::start_durable(3).await;
    // Long, because the machine may be busy during the restart.
    let lease = cluster.agents[2].lease("x").ttl(Duration::from_secs(60)).acquire().await.unwrap();
    for agent in &cluster.agents[..2] {
        agent.shutdown().await;
    }
    cluster.addresses.swap(0, 1);
    let starts = futures_util::future::join(cluster.builder(0).start(), cluster.builder(1).start());
    let (first, second) = with_timeout("the restart", starts).await;
    let expected = |cluster: &Cluster| {
        let node = |n: usize| (cluster.agents[n].status().node, cluster.addresses[n].clone());
        BTreeMap::from([node(0), node(1), node(2)])
    };
    let expected = expected(&cluster);
    (cluster.agents[0], cluster.agents[1]) = (first.unwrap(), second.unwrap());
    wait_for_members(&cluster.agents[2], "the new addresses", |members| addresses(members) == expected).await;
    lease.check().unwrap();
    for agent in &cluster.agents {
        assert_eq!(agent.holder("x").await.unwrap().unwrap().token, lease.token());
    }
    drop(lease);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voter_keeps_its_vote_when_another_member_takes_its_address() {
    let mut cluster = Cluster::new_durable(3).open();
    cluster.start_all().await;
    let spare_dir = tempfile::tempdir().unwrap();
    let own = free_addresses(1).remove(0);
    let spare = |address: &str| {
        let agent = Agent::builder("spare").listen(address).join(cluster.list_with(address));
        // Otherwise it would rightly take the vote of an agent that has announced its stop.
        agent.learner_only(true).timing(cluster.timing).data_dir(spare_dir.path().join("spare"))
    };
    let learner = with_timeout("the learner to join", spare(&own).start()).await.unwrap();
    let follower = cluster.followers().await[0];
    let (voter, address) = (cluster.agents[follower].status().node, cluster.addresses[follower].clone());
    for agent in [&learner, &cluster.agents[follower]] {
        agent.shutdown().await;
    }
    let learner = with_timeout("the learner to move", spare(&address).start()).await.unwrap();
    let leader = &cluster.agents[cluster.leader().await];
    wait_for_members(leader, "the silence of the voter", |members| {
        let listed =
            members.iter().find(|member| member.node == voter).expect("the voter must stay a member");
        assert_eq!(listed.role, MemberRole::Follower);
        listed.last_contact.is_none_or(|ago| ago > cluster.timing.election_timeout_max * 5)
    })
    .await;
    learner.shutdown().await;
    cluster.stop_all().await;
}

/// As a machine that comes back after it was replaced: with its address, or with its name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_with_the_address_or_name_of_a_running_member_waits_outside() {
    let dead_after = leasehold::settings::Timing::default().election_timeout_max * 10;
    let mut cluster =
        Cluster::new_durable(3).open().start_with(|_, builder| builder.dead_after(dead_after)).await;
    let own = free_addresses(1).remove(0);
    let dir = tempfile::tempdir().unwrap();
    let members = addresses(&cluster.agents[0].members().await.unwrap());
    for (name, advertised, reason) in [
        ("returned", &cluster.addresses[1], "agent-1 runs at the address"),
        ("agent-1", &own, "another agent with the name agent-1 runs at"),
    ] {
        let agent = Agent::builder(name).listen(&own).advertise(advertised).join(cluster.list_with(&own));
        let agent = agent.data_dir(dir.path().join(name)).timing(cluster.timing);
        let agent = agent.start_in_background().await.unwrap();

        // A time limit for the start could end before the leader has answered.
        let has_reason = |text: String| text.contains(reason) && text.contains(&cluster.addresses[1]);
        let gives_reason = || agent.waiting_for().is_some_and(has_reason);
        wait_until(reason, gives_reason).await;
        let ready = tokio::time::timeout(Duration::from_secs(2), agent.ready()).await;
        assert!(ready.is_err(), "{ready:?}");
        wait_until(reason, gives_reason).await;

        agent.shutdown().await;
        assert_eq!(addresses(&cluster.agents[0].members().await.unwrap()), members);
    }
    // It joins when the other one has ended, and is ready when it has the vote. So the next one can be replaced then.
    cluster.agents[1].shutdown().await;
    let successor =
        Agent::builder("agent-1").listen(&own).join(cluster.list_with(&own)).timing(cluster.timing);
    let successor = successor.data_dir(dir.path().join("successor")).start();
    let successor = with_timeout("the successor to join", successor).await.unwrap();
    let members = cluster.agents[0].members().await.unwrap();
    let voters = members.iter().filter(|member| member.role != MemberRole::Learner);
    let voters: BTreeSet<_> = voters.map(|member| member.node).collect();
    assert!(voters.len() == 3 && voters.contains(&successor.status().node), "{members:?}");
    successor.shutdown().await;
    cluster.stop_all().await;
}
