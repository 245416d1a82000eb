//! Agents with discovery, over TCP. tests/chaos/ has the faults, and the assertions about time.

use std::time::Duration;

use futures_util::future::join_all;
use leasehold::{
    Agent, AgentBuilder, Client,
    errors::{AcquireError, ConfigFault, InitError, StartError},
};

use super::fixture::{free_addresses, wait_until, with_timeout};

const TTL_MAX: Duration = Duration::from_secs(2);

/// The same settings for every replica.
fn replica(addresses: &[String]) -> AgentBuilder {
    AgentBuilder::default().discover(addresses)
}

async fn start(builder: &AgentBuilder, count: usize) -> Vec<Agent> {
    let starts = join_all((0..count).map(|_| builder.clone().start_in_background())).await;
    starts.into_iter().map(Result::unwrap).collect()
}

async fn all_ready(agents: &[Agent]) {
    with_timeout("the agents", join_all(agents.iter().map(Agent::ready)))
        .await
        .into_iter()
        .for_each(Result::unwrap);
}

async fn waits_for(agent: &Agent, words: &[&str]) {
    let has_all = |wait: String| words.iter().all(|word| wait.contains(word));
    wait_until(&format!("a wait for {words:?}"), || agent.waiting_for().is_some_and(has_all)).await;
}

fn voters(agent: &Agent) -> usize {
    agent.status().members.iter().filter(|member| member.voter).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn identical_replicas_form_a_cluster_when_all_listed_ones_answer() {
    let addresses = free_addresses(3);
    let builder = replica(&addresses).expect(2).ttl_max(TTL_MAX);
    let mut agents = start(&builder, 2).await;
    waits_for(&agents[0], &["waiting for the agents that discovery lists", &addresses[2]]).await;
    agents.extend(start(&builder, 1).await);
    all_ready(&agents).await;

    assert_eq!(agents[0].waiting_for(), None);
    let mut own: Vec<String> = agents.iter().map(|agent| agent.status().address).collect();
    own.sort_by_key(|address| addresses.iter().position(|it| it == address));
    assert_eq!(own, addresses);
    assert!(agents.iter().all(|agent| agent.name().as_str().ends_with(&agent.status().address)));
    assert_eq!(agents[1].acquire("a").await.unwrap().ttl(), TTL_MAX);
    let refused = agents[2].lease("b").ttl(TTL_MAX * 2).acquire().await.unwrap_err();
    assert!(
        matches!(refused, AcquireError::Refused { .. }) && refused.to_string().contains("`ttl_max`"),
        "{refused}"
    );
    join_all(agents.iter().map(Agent::shutdown)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_formed_by_command_grows_and_shrinks_to_one() {
    let addresses = free_addresses(5);
    let builder = replica(&addresses);
    let mut agents = start(&builder, 3).await;
    waits_for(&agents[1], &[&addresses[3], &addresses[4]]).await;
    agents.extend(start(&builder, 2).await);
    waits_for(&agents[1], &["leasehold init"]).await;
    let operator = || Client::builder("operator").agents(&addresses).connect_within(Duration::from_secs(100));
    let cluster = operator().init_holders_gone().await.unwrap();
    all_ready(&agents).await;
    assert!(
        matches!(operator().init().await, Err(InitError::AlreadyFormed { cluster: it }) if it == cluster)
    );

    let survivor = agents.remove(1);
    let refused = survivor.lease("orders").ttl(Duration::from_secs(300)).acquire().await.unwrap_err();
    assert!(refused.to_string().contains("the longest in this cluster is 10s"), "{refused}");
    let lease = survivor.acquire("orders").await.unwrap();
    wait_until("five voters", || voters(&survivor) == 5).await;
    for agent in agents {
        agent.shutdown().await;
    }
    wait_until("one member", || survivor.status().members.len() == 1).await;
    assert_eq!(survivor.status().cluster, cluster);
    assert_eq!(survivor.holder("orders").await.unwrap().unwrap().token, lease.token());
    survivor.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn voters_with_data_directories_stay_three_and_return_with_their_tokens() {
    let (addresses, dir) = (free_addresses(3), tempfile::tempdir().unwrap());
    let start_all = async || {
        let mut agents = Vec::new();
        for n in 0..3 {
            let builder =
                replica(&addresses).expect(3).ttl_max(TTL_MAX).data_dir(dir.path().join(n.to_string()));
            agents.push(builder.start_in_background().await.unwrap());
        }
        all_ready(&agents).await;
        agents
    };
    let agents = start_all().await;
    let (cluster, token) = (agents[0].status().cluster, agents[0].acquire("a").await.unwrap().token());
    for agent in &agents {
        agent.shutdown().await;
        assert_eq!(voters(&agents[2]), 3);
    }
    let agents = start_all().await;
    assert_eq!(agents[1].status().cluster, cluster);
    assert!(agents[1].acquire("a").await.unwrap().token() > token);
    join_all(agents.iter().map(Agent::shutdown)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_that_plain_addresses_lack_starts_only_if_it_never_votes() {
    let addresses = free_addresses(3);
    let listed = replica(&addresses[..1]).start_in_background().await.unwrap();
    listed.init_holders_gone().await.unwrap();
    let unlisted = replica(&addresses[..1]).listen(&addresses[1]).start();
    let refused = with_timeout("the refusal", unlisted).await.unwrap_err();
    assert!(refused.to_string().contains("`learner_only` (--learner-only)"), "{refused}");

    let learner = replica(&addresses[..1]).listen(&addresses[2]).learner_only(true).start();
    let learner = with_timeout("the learner", learner).await.unwrap();
    assert_eq!(learner.status().members.len(), 2);
    join_all([&listed, &learner].map(Agent::shutdown)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_that_is_not_among_the_founders_joins_only_without_a_vote() {
    let addresses = free_addresses(2);
    let builder =
        |n: usize| AgentBuilder::default().listen(&addresses[n]).founders(&addresses[..1]).ttl_max(TTL_MAX);
    let founder = with_timeout("the founder", builder(0).start()).await.unwrap();
    assert!(matches!(founder.init().await, Err(InitError::AlreadyFormed { .. })));

    let refused = with_timeout("the refusal", builder(1).start()).await.unwrap_err();
    let StartError::Config(error) = refused else { panic!("{refused}") };
    assert!(matches!(error.faults[..], [ConfigFault::NotInList { .. }]), "{error}");

    let further = with_timeout("the learner", builder(1).learner_only(true).start()).await.unwrap();
    assert_eq!(founder.status().members.len(), 2);
    further.shutdown().await;
    wait_until("one member", || founder.status().members.len() == 1).await;
    founder.shutdown().await;
}

#[tokio::test]
async fn settings_that_contradict_discovery_are_refused() {
    let listed = || replica(&["127.0.0.1:7101".to_owned()]);
    let (ttl, max) = (Duration::from_secs(30), Duration::from_secs(10));
    for (builder, expected) in [
        (listed().join(["127.0.0.1:7102"]), ConfigFault::DiscoverAndList),
        (listed().expect(0), ConfigFault::Expect { expect: 0 }),
        (listed().expect(3).ttl(ttl), ConfigFault::TtlMax { ttl, max }),
    ] {
        let Err(StartError::Config(error)) = builder.start().await else { panic!("no {expected:?}") };
        assert_eq!(error.faults, [expected]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_that_was_shut_down_is_not_ready() {
    let agent = replica(&free_addresses(1)).start_in_background().await.unwrap();
    agent.init_holders_gone().await.unwrap();
    agent.ready().await.unwrap();
    agent.shutdown().await;
    assert!(matches!(agent.ready().await, Err(StartError::Stopped)));
}

#[tokio::test(flavor = "multi_thread")]
async fn one_agent_more_than_the_list_has_ports_is_told_of_all_of_them() {
    let addresses = free_addresses(2);
    let agents = start(&replica(&addresses), 2).await;
    let error = replica(&addresses).start_in_background().await.unwrap_err().to_string();
    assert!(error.contains(&addresses.join(", ")) && error.contains("per_host()"), "{error}");
    join_all(agents.iter().map(Agent::shutdown)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rollout_waits_for_a_refused_agent_and_not_for_replicas_without_agents() {
    let addresses = free_addresses(3);
    let secret = leasehold::security::Secret::generate();
    let good = replica(&addresses).secret(secret).cluster_name("app");
    let member = good.clone().discover(&addresses[..1]).start_in_background().await.unwrap();
    member.init_holders_gone().await.unwrap();
    member.ready().await.unwrap();
    assert!(member.allows_rollout());

    let mut refused = start(&good.clone().cluster_name("other"), 1).await;
    refused.extend(start(&good.secret(leasehold::security::Secret::generate()), 1).await);

    // These start later, one after the other. So the refused agents have had twice the time that is needed.
    for _ in 0..2 {
        let first = replica(&free_addresses(3)).expect(3).start_in_background().await.unwrap();
        waits_for(&first, &["may have no agent"]).await;
        wait_until("the rollout", || first.allows_rollout()).await;
        assert!(first.waiting_for().is_some());

        first.shutdown().await;
        assert!(!first.allows_rollout());
    }
    assert!(!refused.iter().any(Agent::allows_rollout));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_voter_of_a_cluster_refuses_to_start_beside_the_cluster_to_join() {
    let addresses = free_addresses(2);
    let (other_list, own_list) = addresses.split_at(1);
    let folder = tempfile::tempdir().unwrap();
    let own = Agent::builder("own").listen(&own_list[0]).data_dir(folder.path());
    let start_alone = async |builder: AgentBuilder| {
        let agent = builder.start_in_background().await.unwrap();
        let cluster = agent.init_holders_gone().await.unwrap();
        agent.ready().await.unwrap();
        (agent, cluster)
    };
    let other_folder = tempfile::tempdir().unwrap();
    let other = replica(other_list).data_dir(other_folder.path());
    start_alone(other.clone()).await.0.shutdown().await;
    let (trial, cluster) = start_alone(own.clone().discover(own_list)).await;
    trial.shutdown().await;

    // Silence is no reason to refuse, and no consent.
    let early = own.clone().join(&addresses).start_in_background().await.unwrap();
    waits_for(&early, &["only voter", &other_list[0]]).await;
    early.shutdown().await;

    let other = with_timeout("the restart", other.start()).await.unwrap();
    for builder in [own.clone().join(&addresses), own.clone().founders(&addresses)] {
        let refused = with_timeout("the refusal", builder.start()).await.unwrap_err();
        assert!(matches!(refused, StartError::MembershipRefused { .. }), "{refused}");
        assert!(refused.to_string().contains("an empty data directory"), "{refused}");
    }

    // Both remedies work.
    let kept = with_timeout("the start", own.clone().founders(own_list).start()).await.unwrap();
    assert_eq!(kept.status().cluster, cluster);
    kept.shutdown().await;

    let empty = tempfile::tempdir().unwrap();
    let joined = with_timeout("the join", own.data_dir(empty.path()).join(&addresses).start()).await.unwrap();
    assert_eq!(joined.status().cluster, other.status().cluster);
    join_all([&joined, &other].map(Agent::shutdown)).await;
}
