//! Membership changes: agents join, become voters, fail, return and leave.

use std::{collections::BTreeSet, time::Duration};

use leasehold::{
    Agent, AgentBuilder,
    errors::{LossReason, MemberError, StartError},
    members::{MemberReport, MemberRole, NodeId},
    settings::Timing,
};
use tokio::time::Instant;

use super::fixture::{Cluster, free_addresses, simulate_time, wait_until, with_timeout};

/// Sets the shortest times after which silent members are replaced and removed.
fn with_short_timeouts(builder: AgentBuilder) -> AgentBuilder {
    builder.dead_after(Duration::from_secs(2)).forget_after(Duration::from_secs(3))
}

impl Cluster {
    /// Starts a cluster that replaces and removes silent members quickly.
    async fn start_with_short_timeouts(count: usize) -> Self {
        Self::new_in_process(count).open().start_with(|_, builder| with_short_timeouts(builder)).await
    }

    /// The builder of an agent that joins this cluster.
    fn joining_agent(&self, name: &str) -> AgentBuilder {
        with_short_timeouts(
            Agent::builder(name)
                .listen(format!("{name}:7101"))
                .join(self.list_with(&format!("{name}:7101")))
                .timing(self.timing)
                .network(self.network()),
        )
    }

    /// Starts an agent that joins this cluster.
    async fn add_agent(&self, name: &str) -> Agent {
        with_timeout("the agent to join", self.joining_agent(name).start()).await.unwrap()
    }
}

/// Polls the leader until its list of members meets the condition.
async fn wait_for_members(
    agent: &Agent,
    what: &str,
    condition: impl Fn(&[MemberReport]) -> bool,
) -> Vec<MemberReport> {
    with_timeout(what, async {
        loop {
            match agent.members().await {
                Ok(members) if condition(&members) => return members,
                _ => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    })
    .await
}

fn voters(members: &[MemberReport]) -> BTreeSet<&str> {
    let votes = |member: &&MemberReport| member.role != MemberRole::Learner;
    members.iter().filter(votes).map(|member| member.agent.as_str()).collect()
}

fn nodes(members: &[MemberReport]) -> BTreeSet<NodeId> {
    members.iter().map(|member| member.node).collect()
}

#[tokio::test]
async fn joining_agents_become_voters_in_twos() {
    simulate_time();
    let mut cluster = Cluster::start_with_short_timeouts(3).await;
    let one = cluster.add_agent("one").await;
    assert_eq!(one.status().role, MemberRole::Learner);
    assert_eq!(one.status().cluster, cluster.agents[0].status().cluster);
    // A learner can acquire and read leases.
    let lease = with_timeout("a grant", one.acquire("x")).await.unwrap();
    assert_eq!(one.holder("x").await.unwrap().unwrap().token, lease.token());
    wait_until("the local replica", || one.holder_local("x").unwrap().is_some()).await;
    // Four voters tolerate no more failures than three. So the first learner becomes a voter only together with a second one.
    let two = cluster.add_agent("two").await;
    let members = wait_for_members(&two, "five voters", |members| voters(members).len() == 5).await;
    assert_eq!(voters(&members), BTreeSet::from(["agent-0", "agent-1", "agent-2", "one", "two"]));
    assert!(members.iter().all(|member| member.behind < 10 && member.last_contact.is_some()), "{members:?}");
    // Five voters tolerate two failures.
    lease.check().unwrap();
    for founder in cluster.agents.drain(..2) {
        founder.shutdown().await;
    }
    lease.check().unwrap();
    with_timeout("the release", lease.release()).await.unwrap();
    let _ = with_timeout("a grant by the remaining agents", two.acquire("x")).await.unwrap();
    for agent in [one, two] {
        agent.shutdown().await;
    }
}

#[tokio::test]
async fn learner_only_agent_becomes_a_voter_only_by_promote() {
    simulate_time();
    let mut cluster = Cluster::new_in_process(5)
        .open()
        .start_with(|_, builder| with_short_timeouts(builder).voters_max(9))
        .await;
    let learner =
        with_timeout("the learner to join", cluster.joining_agent("one").learner_only(true).start())
            .await
            .unwrap();
    let voter = cluster.add_agent("two").await;
    let other = cluster.add_agent("three").await;
    let members = wait_for_members(&voter, "seven voters", |members| voters(members).len() == 7).await;
    assert!(!voters(&members).contains("one"), "{members:?}");
    let mut watch = learner.watch("x").await.unwrap();
    let lease = with_timeout("a grant", voter.acquire("x")).await.unwrap();
    assert!(with_timeout("the grant in the learner's replica", watch.next()).await.is_some());
    with_timeout("the promotion", learner.promote(learner.status().node)).await.unwrap();
    let members = wait_for_members(&voter, "eight voters", |members| voters(members).len() == 8).await;
    assert!(voters(&members).contains("one"), "{members:?}");
    drop(lease);
    for agent in [learner, voter, other] {
        agent.shutdown().await;
    }
    cluster.stop_all().await;
}

#[tokio::test]
async fn dead_voter_is_replaced_and_then_removed() {
    simulate_time();
    let mut cluster = Cluster::start_with_short_timeouts(3).await;
    let spare = cluster.add_agent("spare").await;
    let dead = cluster.followers().await[0];
    let lease = with_timeout("a grant", spare.acquire("x")).await.unwrap();
    let stopped = cluster.agents.remove(dead);
    let old = stopped.status().node;
    cluster.isolate(dead);
    stopped.shutdown().await;
    // During the joint configuration, the old and the new voter are both listed.
    let replaced = |members: &[MemberReport]| voters(members).contains("spare") && voters(members).len() == 3;
    let members = wait_for_members(&spare, "the replacement", replaced).await;
    let name = format!("agent-{dead}");
    assert!(!voters(&members).contains(name.as_str()), "{members:?}");
    wait_for_members(&spare, "the removal", |members| !nodes(members).contains(&old)).await;
    lease.check().unwrap();
    spare.shutdown().await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn agent_that_lost_its_data_returns_as_a_new_member() {
    simulate_time();
    let mut cluster = Cluster::start_with_short_timeouts(3).await;
    let lost = cluster.followers().await[0];
    let agent = cluster.agents.remove(lost);
    let (old, id) = (agent.status().node, agent.status().cluster);
    // Otherwise it would leave.
    cluster.isolate(lost);
    agent.shutdown().await;
    cluster.rejoin(lost);
    // The new member has the address of the old one, so the old one is replaced at once.
    let start = Instant::now();
    let again = with_timeout("the member to return", cluster.builder(lost).start()).await.unwrap();
    let new = again.status().node;
    assert_ne!(new, old, "an agent without data must get a new id");
    assert_eq!(again.status().cluster, id);
    let members = wait_for_members(&again, "the new member's vote", |members| {
        !nodes(members).contains(&old) && voters(members).len() == 3
    })
    .await;
    assert!(members.iter().any(|member| member.node == new && member.role != MemberRole::Learner));
    println!("the agent was a voter again after {:?}", start.elapsed());
    again.shutdown().await;
    cluster.stop_all().await;
}

/// Both the learner and the leader hold a lease that a follower waits for.
#[tokio::test]
async fn leaving_members_release_their_leases_and_transfer_leadership() {
    simulate_time();
    let mut cluster = Cluster::start_with_short_timeouts(3).await;
    let learner = cluster.add_agent("learner").await;
    let leader = cluster.leader().await;
    let leader = cluster.agents.remove(leader);
    let learner_lease = learner.acquire("learner's").await.unwrap();
    let leader_lease = with_timeout("a grant", leader.acquire("leader's")).await.unwrap();
    let follower = &cluster.agents[0];
    let mut learner_waiter = Box::pin(follower.acquire("learner's"));
    let mut leader_waiter = Box::pin(follower.acquire("leader's"));
    assert!(futures_util::poll!(&mut learner_waiter).is_pending());
    assert!(futures_util::poll!(&mut leader_waiter).is_pending());

    with_timeout("the learner to leave", learner.leave()).await.unwrap();
    assert!(learner.has_left() && learner.status().stopped.is_some());
    assert_eq!(learner_lease.lost().await.reason, LossReason::AgentStopped);
    let _ = with_timeout("the learner's lease", learner_waiter).await.unwrap();
    wait_for_members(follower, "three members", |members| members.len() == 3).await;

    let node = leader.status().node;
    with_timeout("the leader to leave", leader.leave()).await.unwrap();
    assert_eq!(leader_lease.lost().await.reason, LossReason::AgentStopped);
    let _ = with_timeout("the leader's lease", leader_waiter).await.unwrap();
    let members = wait_for_members(follower, "two members", |members| members.len() == 2).await;
    assert!(!nodes(&members).contains(&node));
    // One more member can leave. The last one can't, because it is the only voter.
    let last = cluster.agents.remove(0);
    with_timeout("a follower to leave", cluster.agents.remove(0).leave()).await.unwrap();
    wait_for_members(&last, "one member", |members| members.len() == 1).await;
    let refused = with_timeout("the refusal", last.leave()).await.unwrap_err();
    assert!(
        matches!(&refused, MemberError::Refused { detail } if detail.contains("only voter")),
        "{refused}"
    );
    let _ = with_timeout("a grant after the refusal", last.acquire("x")).await.unwrap();
    last.shutdown().await;
}

#[tokio::test]
async fn agent_continues_after_a_failed_leave() {
    simulate_time();
    let mut cluster = Cluster::start_in_process(3).await;
    let isolated = cluster.followers().await[0];
    let held = with_timeout("a grant", cluster.agents[isolated].acquire("x")).await.unwrap();
    cluster.isolate(isolated);
    with_timeout("the failed leave", cluster.agents[isolated].leave()).await.unwrap_err();
    assert!(held.check().is_err(), "an agent must release its leases before it leaves");
    cluster.rejoin(isolated);
    let lease = with_timeout("a grant", cluster.agents[isolated].acquire("y")).await.unwrap();
    lease.renew().await.unwrap();
    lease.check().unwrap();
    cluster.stop_all().await;
}

#[tokio::test]
async fn dead_voter_does_not_prevent_a_leave_and_a_reachable_member_is_not_removed() {
    simulate_time();
    let mut cluster = Cluster::start_with_short_timeouts(3).await;
    let followers = cluster.followers().await;
    let (isolated, leaving) = (followers[0], followers[1]);
    let other = 3 - isolated - leaving;
    cluster.isolate(isolated);
    with_timeout("the leave", cluster.agents[leaving].leave()).await.unwrap();
    // With the dead voter, the last one would have no majority.
    let _ = with_timeout("a grant by the last voter", cluster.agents[other].acquire("x")).await.unwrap();
    let node = cluster.agents[isolated].status().node;
    cluster.rejoin(isolated);
    let _ =
        with_timeout("a grant to the returning agent", cluster.agents[isolated].acquire("y")).await.unwrap();
    // A reachable member can't be removed. It must leave by itself.
    wait_for_members(&cluster.agents[other], "a recent response of the member", |members| {
        let is_recent = |ago| ago < Duration::from_millis(100);
        members.iter().any(|m| m.node == node && m.last_contact.is_some_and(is_recent))
    })
    .await;
    let refused = cluster.agents[other].remove(node).await.unwrap_err();
    assert!(refused.to_string().contains("tell it to leave"), "{refused}");
    cluster.stop_all().await;
}

#[tokio::test]
async fn removed_learner_becomes_a_member_again_when_it_returns() {
    simulate_time();
    let mut cluster = Cluster::start_with_short_timeouts(1).await;
    let learner = cluster.add_agent("learner").await;
    let node = learner.status().node;
    cluster.network().isolate("learner:7101");
    wait_for_members(&cluster.agents[0], "the removal", |members| members.len() == 1).await;
    cluster.network().rejoin("learner:7101");
    let members =
        wait_for_members(&cluster.agents[0], "the learner to return", |members| members.len() == 2).await;
    assert!(nodes(&members).contains(&node));
    let _ = with_timeout("a grant", learner.acquire("x")).await.unwrap();
    learner.shutdown().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_agent_keeps_its_node_id_at_another_address() {
    let mut cluster = Cluster::new_durable(3).open();
    cluster.start_all().await;
    let moved = cluster.followers().await[0];
    let node = cluster.agents[moved].status().node;
    cluster.agents[moved].shutdown().await;
    let address = free_addresses(1).remove(0);
    let builder = Agent::builder(format!("agent-{moved}"))
        .listen(&address)
        .join(cluster.list_with(&address))
        .timing(cluster.timing)
        .data_dir(cluster.data_dir(moved).unwrap());
    cluster.agents[moved] = with_timeout("the restart", builder.start()).await.unwrap();
    assert_eq!(cluster.agents[moved].status().node, node);
    let members = cluster.agents[moved].members().await.unwrap();
    assert_eq!(members.len(), 3);
    assert!(members.iter().any(|member| member.node == node && member.address == address), "{members:?}");
    // Without one of the others, the quorum needs the agent's vote. So the others reach it at its new address.
    let stopped = cluster.followers().await.into_iter().find(|n| *n != moved).unwrap();
    let stopped = cluster.agents.remove(stopped);
    stopped.shutdown().await;
    let _ = with_timeout("a grant by the remaining agents", cluster.agents[0].acquire("x")).await.unwrap();
    cluster.stop_all().await;
}

/// Only a leader can commit the new addresses, but its election needs votes from members whose old addresses are
/// stored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_restarts_when_all_addresses_have_changed() {
    let mut cluster = Cluster::start_durable(3).await;
    let before = nodes(&cluster.agents[0].members().await.unwrap());
    let token = with_timeout("a grant", cluster.agents[0].acquire("x")).await.unwrap().token();
    cluster.stop_all().await;
    cluster.addresses = free_addresses(3);
    let moved = |n: usize| {
        Agent::builder(format!("agent-{n}"))
            .listen(&cluster.addresses[n])
            .join(cluster.addresses.clone())
            .timing(cluster.timing)
            .data_dir(cluster.data_dir(n).unwrap())
    };
    let starts = futures_util::future::try_join_all((0..3).map(|n| moved(n).start()));
    cluster.agents = with_timeout("the restart", starts).await.unwrap();
    let members = cluster.agents[1].members().await.unwrap();
    assert_eq!(nodes(&members), before);
    assert!(members.iter().all(|member| cluster.addresses.contains(&member.address)), "{members:?}");
    let lease = with_timeout("a grant", cluster.agents[2].acquire("x")).await.unwrap();
    assert!(lease.token() > token);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_that_joined_keeps_its_node_id_after_a_restart_and_after_leaving() {
    let mut cluster = Cluster::start_durable(1).await;
    let folder = tempfile::tempdir().unwrap();
    let address = free_addresses(1).remove(0);
    let builder = || {
        Agent::builder("learner")
            .listen(&address)
            .join(cluster.addresses.clone())
            .learner_only(true)
            .timing(cluster.timing)
            .data_dir(folder.path())
    };
    let learner = with_timeout("the agent to join", builder().start()).await.unwrap();
    let node = learner.status().node;
    learner.shutdown().await;
    let learner = with_timeout("the restart", builder().start()).await.unwrap();
    assert_eq!(learner.status().node, node);
    // An agent that has left can join again with the same data directory.
    with_timeout("the member to leave", learner.leave()).await.unwrap();
    wait_for_members(&cluster.agents[0], "one member", |members| members.len() == 1).await;
    let learner = with_timeout("the member to return", builder().start()).await.unwrap();
    assert_eq!(learner.status().node, node);
    let members = wait_for_members(&cluster.agents[0], "two members", |members| members.len() == 2).await;
    assert!(nodes(&members).contains(&node));
    learner.shutdown().await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn dead_member_can_be_removed() {
    simulate_time();
    let mut cluster = Cluster::new_in_process(1).open();
    cluster.start_all().await;
    let learner = cluster.add_agent("learner").await;
    let node = learner.status().node;
    cluster.network().isolate("learner:7101");
    learner.shutdown().await;
    with_timeout("the removal", async {
        while cluster.agents[0].remove(node).await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    assert_eq!(cluster.agents[0].members().await.unwrap().len(), 1);
    cluster.stop_all().await;
}

#[tokio::test]
async fn join_error_names_different_timing_and_missing_agents() {
    simulate_time();
    let mut cluster = Cluster::start_with_short_timeouts(1).await;
    let other = cluster.joining_agent("joiner").timing(Timing::default());
    let other = other.dead_after(Duration::from_secs(30)).forget_after(Duration::from_secs(30));
    let refused = with_timeout("the refusal", other.start()).await.unwrap_err();
    assert!(matches!(refused, StartError::TimingDiffers { .. }), "{refused}");
    assert!(refused.to_string().contains("heartbeat 100ms"), "{refused}");
    let without_agents = cluster
        .joining_agent("joiner")
        .join(["nowhere:7101", "joiner:7101"])
        .start_within(Duration::from_millis(300));
    let refused = without_agents.start().await.unwrap_err();
    assert!(matches!(refused, StartError::NotReady { .. }), "{refused}");
    cluster.stop_all().await;
}
