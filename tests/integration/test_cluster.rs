//! The cluster for the tests of users: its faults have the effects of real ones.

use std::time::{Duration, Instant};

use leasehold::{
    Client, LossReason,
    test_cluster::{TestCluster, TestClusterError},
};
use tokio::time::timeout;

const SHORT: Duration = Duration::from_secs(2);
const LONG: Duration = Duration::from_secs(3_600);
const PATIENCE: Duration = Duration::from_secs(60);

#[tokio::test]
async fn clusters_of_every_size_grant_long_leases_without_a_wait() {
    for size in [3, 1, 2, 5, 9] {
        let begin = Instant::now();
        let cluster = TestCluster::start(size).await.unwrap();
        let lease = cluster.agent(size - 1).unwrap().lease("a").ttl(LONG).acquire().await.unwrap();
        println!("the first lease of {size} agents took {:?}", begin.elapsed());
        let client = Client::builder("outside").agents(cluster.addresses()).connect().await.unwrap();
        assert_eq!(client.holder("a").await.unwrap().unwrap().token, lease.token());
        let status = client.status().await.unwrap();
        assert_eq!(status.members.iter().filter(|member| member.voter).count(), size);
        assert_eq!(status.timing.memory_ttl_max, Duration::ZERO);
        client.close().await;
        cluster.shutdown().await;
        assert!(lease.check().is_err());
        assert!(cluster.addresses().iter().all(|address| std::net::TcpStream::connect(address).is_err()));
    }
}

#[tokio::test]
async fn partitioned_leader_loses_its_lease_and_returns_after_the_heal() {
    let cluster = TestCluster::start(3).await.unwrap();
    let old = cluster.leader().await.unwrap();
    let lease = cluster.agent(old).unwrap().lease("a").ttl(SHORT).acquire().await.unwrap();
    cluster.partition(&[old]).unwrap();
    let new = cluster.leader().await.unwrap();
    assert_ne!(new, old);
    let next = timeout(PATIENCE, cluster.agent(new).unwrap().acquire("a")).await.unwrap().unwrap();
    assert!(lease.check().is_err() && next.token() > lease.token());

    cluster.partition(&[new]).unwrap();
    assert!(matches!(cluster.leader().await, Err(TestClusterError::NoLeader { .. })));
    cluster.heal();
    cluster.leader().await.unwrap();
    timeout(PATIENCE, cluster.agent(old).unwrap().acquire("b")).await.unwrap().unwrap();
    cluster.shutdown().await;
}

#[tokio::test]
async fn partitioned_client_loses_its_lease_and_others_are_served() {
    let cluster = TestCluster::start(1).await.unwrap();
    let (first, second) = (cluster.client("first").await.unwrap(), cluster.client("second").await.unwrap());
    let lease = first.lease("a").ttl(SHORT).acquire().await.unwrap();
    cluster.partition_client("first");
    let next = timeout(PATIENCE, second.acquire("a")).await.unwrap().unwrap();
    assert!(lease.check().is_err() && next.token() > lease.token());
    cluster.heal();
    assert_eq!(first.holder("a").await.unwrap().unwrap().token, next.token());
    tokio::join!(first.close(), second.close());
    cluster.shutdown().await;
}

#[tokio::test]
async fn killed_agent_releases_nothing_until_it_is_restarted() {
    let cluster = TestCluster::start(3).await.unwrap();
    let old = cluster.leader().await.unwrap();
    let lease = cluster.agent(old).unwrap().lease("a").ttl(LONG).acquire().await.unwrap();
    cluster.kill(old).await.unwrap();
    assert_eq!(lease.check().unwrap_err().reason, LossReason::AgentStopped);
    assert!(std::net::TcpStream::connect(&cluster.addresses()[old]).is_err());
    cluster.agent(old).unwrap().shutdown().await;
    let leader = cluster.agent(cluster.leader().await.unwrap()).unwrap();
    assert_eq!(leader.holder("a").await.unwrap().unwrap().token, lease.token());

    let restarted = cluster.restart(old).await.unwrap();
    let next = timeout(PATIENCE, restarted.acquire("a")).await.unwrap().unwrap();
    assert!(next.token() > lease.token());
    cluster.shutdown().await;
}

#[tokio::test]
async fn lease_of_a_client_survives_the_kill_and_restart_of_all_agents() {
    let cluster = TestCluster::start(3).await.unwrap();
    let client = cluster.client("holder").await.unwrap();
    let lease = client.lease("a").ttl(LONG).acquire().await.unwrap();
    for index in 0..3 {
        cluster.kill(index).await.unwrap();
    }
    for index in 0..3 {
        cluster.restart(index).await.unwrap();
    }
    assert_eq!(cluster.agent(2).unwrap().holder("a").await.unwrap().unwrap().token, lease.token());
    assert!(lease.check().is_ok());
    client.close().await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn wrong_sizes_and_indexes_are_errors() {
    for size in [0, 10, usize::MAX] {
        assert!(matches!(TestCluster::start(size).await, Err(TestClusterError::Size { .. })));
    }
    let cluster = TestCluster::start(1).await.unwrap();
    let errors = [
        cluster.agent(1).unwrap_err(),
        cluster.partition(&[0, 1]).unwrap_err(),
        cluster.kill(1).await.unwrap_err(),
        cluster.restart(1).await.unwrap_err(),
    ];
    assert!(errors.iter().all(|error| matches!(error, TestClusterError::NoSuchAgent { index: 1, .. })));
    cluster.shutdown().await;
    cluster.shutdown().await;
    assert!(matches!(cluster.restart(0).await, Err(TestClusterError::ShutDown)));
}
