//! How agents bootstrap a cluster, restart and stop, and which configurations they refuse.

use std::time::Duration;

use futures_util::FutureExt as _;
use leasehold::{
    Agent,
    errors::{ConfigFault, StartError},
    settings::{InProcessNetwork, Timing},
};

use super::fixture::{Cluster, free_addresses, simulate_time, wait_until, with_timeout};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_tokens_and_node_ids_survive_a_restart_of_all_agents() {
    let mut cluster = Cluster::start_durable(3).await;
    let lease =
        cluster.agents[0].lease("x").ttl(Duration::from_secs(5)).without_renewal().acquire().await.unwrap();
    let (token, ids) = (lease.token(), cluster.agents.iter().map(|a| a.status().node).collect::<Vec<_>>());
    let cluster_id = cluster.agents[0].status().cluster;
    cluster.stop_all().await;
    drop(lease);
    cluster.start_all().await;
    for (n, agent) in cluster.agents.iter().enumerate() {
        let status = agent.status();
        assert_eq!(
            (status.node, status.cluster),
            (ids[n], cluster_id),
            "an agent must keep its node id and its cluster"
        );
    }
    // The agent may have released the lease during its shutdown. Otherwise the lease is still held.
    if let Some(holder) = cluster.agents[2].holder("x").await.unwrap() {
        assert_eq!((holder.token, holder.agent.as_str()), (token, "agent-0"));
    }
    let next = with_timeout("the next grant", cluster.agents[1].acquire("x")).await.unwrap();
    assert!(next.token() > token);
    drop(next);
    cluster.stop_all().await;
}

#[tokio::test]
async fn founders_can_start_one_after_the_other() {
    simulate_time();
    let network = InProcessNetwork::new(1);
    let founders = ["a:1", "b:1", "c:1"];
    let start = |at: usize| {
        Agent::builder(format!("agent-{at}"))
            .listen(founders[at])
            .founders(founders)
            .network(&network)
            .timing(Timing::fast_lan())
            .start()
    };
    // The founder that forms the cluster starts last.
    let third = tokio::spawn(start(2));
    tokio::time::sleep(Duration::from_millis(300)).await;
    let second = tokio::spawn(start(1));
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(!third.is_finished() && !second.is_finished());
    let first = with_timeout("the bootstrap", start(0)).await.unwrap();
    let second = with_timeout("the second founder", second).await.unwrap().unwrap();
    let third = with_timeout("the third founder", third).await.unwrap().unwrap();
    let clusters = [first.status().cluster, second.status().cluster, third.status().cluster];
    assert!(clusters.iter().all(|cluster| *cluster == clusters[0]));
    for agent in [first, second, third] {
        agent.shutdown().await;
    }
}

#[tokio::test]
async fn cluster_forms_without_a_founder_once_the_others_have_dropped_it_from_their_lists() {
    simulate_time();
    let network = InProcessNetwork::new(1);
    let builder = |at: &str, founders: &[&str]| {
        Agent::builder(at).listen(at).founders(founders.iter().copied()).network(&network)
    };
    let (short, long) = (["a:1", "b:1"], ["a:1", "b:1", "c:1"]);

    let waiting = builder("b:1", &long).start_in_background().await.unwrap();
    let error = builder("a:1", &long).start_within(Duration::from_secs(30)).start().await.unwrap_err();
    assert!(matches!(error, StartError::NotReady { .. }) && error.to_string().contains("c:1"), "{error}");
    waiting.shutdown().await;

    let starts = short.map(|at| builder(at, &short).start());
    let agents = with_timeout("the bootstrap", futures_util::future::try_join_all(starts)).await.unwrap();
    assert_eq!(agents[0].status().cluster, agents[1].status().cluster);

    // These two could now form another cluster without the third, so it gets no vote.
    let error = builder("c:1", &long).start_within(Duration::from_secs(30)).start().await.unwrap_err();
    assert!(error.to_string().contains("lacks c:1"), "{error}");
    assert_eq!(agents[0].status().members.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn address_or_data_directory_in_use_is_refused() {
    let mut cluster = Cluster::start_durable(1).await;
    let taken = cluster.builder(0).start().await.unwrap_err();
    assert!(matches!(taken, StartError::Bind(_)), "{taken}");

    let other = free_addresses(1).remove(0);
    let locked = Agent::builder("b").listen(&other).founders([&other]).data_dir(cluster.data_dir(0).unwrap());
    let locked = locked.start().await.unwrap_err();
    assert!(matches!(locked, StartError::Storage(_)), "{locked}");
    assert!(locked.to_string().contains("another agent is running"), "{locked}");
    // The failed start has freed its address.
    let dir = tempfile::tempdir().unwrap();
    let free = Agent::builder("b").listen(&other).founders([&other]).data_dir(dir.path().join("b"));
    let free = free.start().await.unwrap();
    free.shutdown().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn config_error_lists_every_invalid_setting() {
    let error = Agent::builder("").founders(["a:1", "a:1", "b"]).start().await.unwrap_err();
    let StartError::Config(error) = error else { panic!("{error}") };
    assert!(error.faults.iter().any(|fault| matches!(fault, ConfigFault::Name(_))));
    assert!(error.faults.iter().any(|fault| matches!(fault, ConfigFault::DuplicateFounder { .. })));
    assert!(error.faults.iter().any(|fault| matches!(fault, ConfigFault::Address { .. })));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_stops_when_its_last_handle_is_dropped() {
    let mut cluster = Cluster::start_durable(1).await;
    let lease = cluster.agents[0].acquire("x").await.unwrap();
    let clone = cluster.agents[0].clone();
    cluster.agents.clear();
    lease.check().unwrap();
    drop(clone);
    with_timeout("the loss", lease.lost()).await;
    // The agent can be started again when its address and its data directory are free.
    let mut again = None;
    with_timeout("the restart", async {
        while again.is_none() {
            again = cluster.builder(0).start().await.ok();
        }
    })
    .await;
    let again = again.unwrap();
    wait_until("the bootstrap", || again.status().applied > 0).await;
    again.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn start_times_out_and_frees_its_address() {
    let founders = free_addresses(2);
    let start = || {
        Agent::builder("a")
            .listen(&founders[0])
            .founders(founders.clone())
            .start_within(Duration::from_millis(200))
    };
    for _ in 0..2 {
        let error = start().start().await.unwrap_err();
        assert!(matches!(error, StartError::NotReady { .. }), "{error}");
    }
}

/// This includes the founder that formed the cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_founder_can_restart_while_another_is_down() {
    let mut cluster = Cluster::start_durable(3).await;
    for (down, restarted) in [(0, 1), (1, 2), (2, 0)] {
        cluster.agents[down].shutdown().await;
        cluster.agents[restarted].shutdown().await;
        cluster.agents[restarted] =
            with_timeout("the restart", cluster.builder(restarted).start()).await.unwrap();
        let lease = with_timeout("a grant", cluster.agents[restarted].acquire("x")).await.unwrap();
        drop(lease);
        cluster.agents[down] =
            with_timeout("the other agent to restart", cluster.builder(down).start()).await.unwrap();
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_start_frees_its_address_and_data_directory() {
    let cluster = Cluster::new_durable(2);
    // The agent waits for the other founder.
    let starting = tokio::time::timeout(Duration::from_millis(300), cluster.builder(0).start()).await;
    assert!(starting.is_err());
    let again = with_timeout("the address and the data directory", async {
        loop {
            let started = cluster.builder(0).start_within(Duration::from_millis(100)).start().await;
            if !matches!(started, Err(StartError::Bind(_) | StartError::Storage(_) | StartError::Stopped)) {
                return started;
            }
        }
    })
    .await;
    assert!(matches!(again, Err(StartError::NotReady { .. })), "{again:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn shutdown_frees_the_address_and_the_data_directory_before_it_returns() {
    let cluster = Cluster::new_durable(1);
    let agent = cluster.builder(0).share_runtime(true).start().await.unwrap();
    let mut watch = agent.watch_prefix("").await.unwrap();
    // The first call is dropped before it is done, on the agent's only thread. Two more calls wait for the same shutdown.
    let clone = agent.clone();
    assert_eq!(tokio::spawn(async move { clone.shutdown().now_or_never() }).await.unwrap(), None);
    with_timeout("the shutdown", futures_util::future::join(agent.shutdown(), agent.shutdown())).await;
    let again = cluster.builder(0).start().await.unwrap();
    assert_eq!(with_timeout("the end of the watch", watch.next()).await, None);
    again.shutdown().await;
}
