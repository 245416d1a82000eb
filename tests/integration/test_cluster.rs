//! The cluster for the tests of users: its faults have the effects of real ones.

use std::{
    pin::pin,
    time::{Duration, Instant},
};

use futures_util::future::{Either, select};
use leasehold::{
    Client,
    errors::LossReason,
    test_cluster::{TestCluster, TestClusterError},
};
use tokio::time::timeout;

use crate::cluster::fixture::{start_test_cluster, wait_for_renewal};

const SHORT: Duration = Duration::from_secs(2);
const LONG: Duration = Duration::from_secs(3_600);
const PATIENCE: Duration = Duration::from_secs(60);

#[tokio::test]
async fn clusters_of_every_size_grant_long_leases_without_a_wait() {
    // Nine agents in one process need more than 256 open files.
    let sizes = [3, 1, 2, 5, 9].into_iter().take(crate::effort::count(4, 5) as usize);
    for size in sizes {
        let begin = Instant::now();
        let cluster = start_test_cluster(size).await;
        let lease = cluster.agent(size - 1).unwrap().lease("a").ttl(LONG).acquire().await.unwrap();
        println!("the first lease of {size} agents took {:?}", begin.elapsed());
        let client = Client::builder("outside").agents(cluster.addresses()).connect().await.unwrap();
        assert_eq!(client.holder("a").await.unwrap().unwrap().token, lease.token());
        let status = client.status().await.unwrap();
        assert_eq!(status.members.iter().filter(|member| member.voter).count(), size);
        client.close().await;
        cluster.shutdown().await;
        assert!(lease.check().is_err());
        assert!(cluster.addresses().iter().all(|address| std::net::TcpStream::connect(address).is_err()));
    }
}

#[tokio::test]
async fn partitioned_leader_loses_its_lease_and_returns_after_the_heal() {
    let cluster = start_test_cluster(3).await;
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
    let _ = timeout(PATIENCE, cluster.agent(old).unwrap().acquire("b")).await.unwrap().unwrap();
    cluster.shutdown().await;
}

#[tokio::test]
async fn partitioned_client_loses_its_lease_and_others_are_served() {
    let cluster = start_test_cluster(1).await;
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
async fn killed_agent_releases_nothing_and_neither_does_its_restart() {
    let cluster = start_test_cluster(3).await;
    let old = cluster.leader().await.unwrap();
    let lease = cluster.agent(old).unwrap().lease("a").ttl(LONG).acquire().await.unwrap();
    cluster.kill(old).await.unwrap();
    assert_eq!(lease.check().unwrap_err().reason, LossReason::AgentStopped);
    assert!(std::net::TcpStream::connect(&cluster.addresses()[old]).is_err());
    cluster.agent(old).unwrap().shutdown().await;
    let leader = cluster.agent(cluster.leader().await.unwrap()).unwrap();
    assert_eq!(leader.holder("a").await.unwrap().unwrap().token, lease.token());

    let restarted = cluster.restart(old).await.unwrap();
    assert_eq!(restarted.holder("a").await.unwrap().unwrap().token, lease.token());
    cluster.shutdown().await;
}

#[tokio::test]
async fn lease_of_a_client_survives_the_kill_and_restart_of_all_agents() {
    let cluster = start_test_cluster(3).await;
    let client = cluster.client("holder").await.unwrap();
    let lease = client.lease("a").ttl(LONG).acquire().await.unwrap();
    for index in 0..3 {
        cluster.kill(index).await.unwrap();
    }
    for index in 0..3 {
        let _ = cluster.restart(index).await.unwrap();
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
    let cluster = start_test_cluster(1).await;
    let errors = [
        cluster.agent(1).unwrap_err(),
        cluster.partition(&[0, 1]).unwrap_err(),
        cluster.cut_link(0, 1).unwrap_err(),
        cluster.cut_link_one_way(1, 0).unwrap_err(),
        cluster.delay_link(0, 1, SHORT).unwrap_err(),
        cluster.heal_link(1, 0).unwrap_err(),
        cluster.slow_disk(1, SHORT).unwrap_err(),
        cluster.stall_disk(1).unwrap_err(),
        cluster.heal_disk(1).unwrap_err(),
        cluster.kill(1).await.unwrap_err(),
        cluster.restart(1).await.unwrap_err(),
    ];
    assert!(errors.iter().all(|error| matches!(error, TestClusterError::NoSuchAgent { index: 1, .. })));
    assert!(matches!(cluster.cut_link(0, 0), Err(TestClusterError::NoSuchLink { index: 0, .. })));
    cluster.shutdown().await;
    cluster.shutdown().await;
    assert!(matches!(cluster.restart(0).await, Err(TestClusterError::ShutDown)));
}

/// A cluster of two needs both agents for each grant, so it can't avoid a fault.
async fn pair() -> (TestCluster, usize, usize) {
    let cluster = start_test_cluster(2).await;
    let leader = cluster.leader().await.unwrap();
    (cluster, leader, 1 - leader)
}

async fn time_of_an_acquire(cluster: &TestCluster, index: usize, name: &str) -> Duration {
    let begin = Instant::now();
    let _ = timeout(PATIENCE, cluster.agent(index).unwrap().acquire(name)).await.unwrap().unwrap();
    begin.elapsed()
}

/// Asserts that an acquire at this agent waits, and that it succeeds after the heal.
async fn assert_acquire_waits_for(cluster: &TestCluster, index: usize, heal: impl FnOnce()) {
    let agent = cluster.agent(index).unwrap();
    let mut acquire = pin!(agent.lease("waiting").ttl(LONG).acquire());
    assert!(timeout(SHORT, &mut acquire).await.is_err());
    heal();
    let _ = timeout(PATIENCE, acquire).await.unwrap().unwrap();
}

#[tokio::test]
async fn delayed_link_delays_requests_and_answers() {
    const DELAY: Duration = Duration::from_millis(25);
    let (cluster, leader, follower) = pair().await;
    cluster.delay_link(leader, follower, DELAY).unwrap();
    for (index, name) in [(leader, "a"), (follower, "b")] {
        assert!(time_of_an_acquire(&cluster, index, name).await >= 2 * DELAY);
    }
    cluster.delay_link(leader, follower, LONG).unwrap();
    assert_acquire_waits_for(&cluster, leader, || cluster.heal_link(follower, leader).unwrap()).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn cut_link_holds_its_messages_until_it_is_healed() {
    let (cluster, leader, follower) = pair().await;
    cluster.cut_link(leader, follower).unwrap();
    assert!(matches!(cluster.leader().await, Err(TestClusterError::NoLeader { .. })));
    assert_acquire_waits_for(&cluster, follower, || cluster.heal_link(leader, follower).unwrap()).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn cut_link_leaves_the_other_links_alone() {
    let cluster = start_test_cluster(3).await;
    cluster.cut_link(0, 1).unwrap();
    time_of_an_acquire(&cluster, 2, "a").await;
    cluster.kill(2).await.unwrap();
    assert!(matches!(cluster.leader().await, Err(TestClusterError::NoLeader { .. })));
    cluster.shutdown().await;
}

#[tokio::test]
async fn link_that_is_cut_one_way_passes_requests_in_the_other_direction() {
    for is_leader_heard in [true, false] {
        let cluster = start_test_cluster(3).await;
        let leader = cluster.leader().await.unwrap();
        let (follower, third) = ((leader + 1) % 3, (leader + 2) % 3);
        cluster.cut_link(follower, third).unwrap();
        let (from, to) = if is_leader_heard { (follower, leader) } else { (leader, follower) };
        cluster.cut_link_one_way(from, to).unwrap();

        let agent = cluster.agent(follower).unwrap();
        let _acquire = tokio::spawn(async move { agent.lease("a").ttl(LONG).acquire().await });
        let leader = cluster.agent(leader).unwrap();
        let arrival = async {
            while leader.holder("a").await.unwrap().is_none() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let has_arrived = timeout(if is_leader_heard { SHORT } else { PATIENCE }, arrival).await.is_ok();
        assert_eq!(has_arrived, !is_leader_heard);
        cluster.shutdown().await;
    }
}

#[tokio::test]
async fn slow_disk_delays_each_write() {
    const DELAY: Duration = Duration::from_millis(200);
    let (cluster, leader, follower) = pair().await;
    cluster.slow_disk(follower, DELAY).unwrap();
    assert!(time_of_an_acquire(&cluster, leader, "b").await >= DELAY);
    cluster.slow_disk(follower, LONG).unwrap();
    assert_acquire_waits_for(&cluster, leader, || cluster.heal()).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn stalled_disk_finishes_its_writes_when_it_is_healed() {
    let cluster = start_test_cluster(1).await;
    cluster.stall_disk(0).unwrap();
    assert_acquire_waits_for(&cluster, 0, || cluster.heal_disk(0).unwrap()).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn restart_and_shutdown_do_not_wait_for_a_stalled_disk() {
    let cluster = start_test_cluster(3).await;
    let leader = cluster.leader().await.unwrap();
    (0..3).for_each(|index| cluster.stall_disk(index).unwrap());
    assert!(timeout(SHORT, cluster.agent(leader).unwrap().acquire("a")).await.is_err());
    // The election that follows waits for the votes to be saved.
    let restarted = timeout(PATIENCE, cluster.restart(leader)).await.unwrap().unwrap();
    assert!(timeout(SHORT, restarted.acquire("b")).await.is_err());
    timeout(PATIENCE, cluster.shutdown()).await.unwrap();
}

/// More than the work that an agent does for one client, and more than the places of its connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_keeps_its_lease_while_its_changes_wait_for_stalled_disks() {
    let cluster = start_test_cluster(3).await;
    let client = cluster.client("busy").await.unwrap();
    let held = client.acquire("held").await.unwrap();
    let names: Vec<String> = (0..600).map(|number| format!("dropped/{number}")).collect();
    let acquire = |name: &String| client.lease(name).ttl(LONG).acquire();
    let dropped = futures_util::future::try_join_all(names.iter().map(acquire)).await.unwrap();
    (0..3).for_each(|index| cluster.stall_disk(index).unwrap());
    drop(dropped);
    let mut again = pin!(futures_util::future::try_join_all(names.iter().map(acquire)));
    // The first renewal may have been sent before the changes.
    let renewals = pin!(async {
        wait_for_renewal(&held).await;
        wait_for_renewal(&held).await;
    });
    assert!(matches!(select(again.as_mut(), renewals).await, Either::Right(_)));
    cluster.heal();
    assert_eq!(timeout(PATIENCE, again).await.unwrap().unwrap().len(), names.len());
    client.close().await;
    cluster.shutdown().await;
}

/// Runs in a process of its own, which has its own log and temporary directory.
#[test]
fn dropped_cluster_logs_no_error_and_leaves_no_files() {
    const CHILD: &str = "DROPS_TEST_CLUSTERS";
    if std::env::var_os(CHILD).is_none() {
        let dir = tempfile::tempdir().unwrap();
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child
            .args(["dropped_cluster_logs_no_error", "--nocapture"])
            .env(CHILD, "1")
            .env("TMPDIR", dir.path());
        let log = String::from_utf8(child.output().unwrap().stdout).unwrap();
        assert!(
            log.contains("1 passed") && !log.contains("ERROR") && !log.contains("leasehold::storage"),
            "{log}"
        );
        return assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    }

    tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).init();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        for is_busy in [false, true] {
            let cluster = start_test_cluster(3).await;
            let agents = [0, 1, 2].map(|index| cluster.agent(index).unwrap());
            let mut acquires = futures_util::stream::FuturesUnordered::new();
            if is_busy {
                acquires.extend((0..200).map(|number| agents[0].lease(&format!("job/{number}")).acquire()));
            }
            let _first = futures_util::StreamExt::next(&mut acquires).await;

            drop(cluster);
            futures_util::future::join_all(agents.iter().map(|agent| agent.shutdown())).await;
        }
    });
}

/// The program of the processes below: starts clusters until one fails. It does nothing without their environment.
#[tokio::test]
async fn process_with_many_clusters() {
    let Ok(size) = std::env::var("TEST_CLUSTER_SIZE") else { return };
    let mut clusters = Vec::new();
    for _ in 0..3 {
        let cluster = TestCluster::start(size.parse().unwrap()).await.unwrap();
        let nameless = cluster.client("").await;
        assert!(matches!(nameless, Err(TestClusterError::Connect(_))), "an invalid name has the wrong error");
        let client = cluster.client("worker").await.unwrap();
        clusters.push((client, cluster));
    }
}

/// The output of `process_with_many_clusters`, after `setup` in its shell.
#[cfg(unix)]
fn output_of_many_clusters(setup: &str, size: &str) -> String {
    let script = format!("{setup} && exec \"$0\" --exact test_cluster::process_with_many_clusters");
    let output = std::process::Command::new("sh")
        .args(["-c", &script])
        .arg(std::env::current_exe().unwrap())
        .env("TEST_CLUSTER_SIZE", size)
        .output();
    String::from_utf8(output.unwrap().stdout).unwrap()
}

#[cfg(unix)]
#[test]
fn shortage_of_files_does_not_hide_an_unusable_temporary_directory() {
    let output = output_of_many_clusters("ulimit -n 32 && export TMPDIR=/dev/null", "1");
    assert!(output.contains("of its 32 open files") && output.contains("check TMPDIR"), "{output}");
}

#[cfg(unix)]
#[test]
fn clusters_raise_a_low_limit_of_open_files_or_name_it() {
    let with_soft_limit = output_of_many_clusters("ulimit -Sn 64", "3");
    assert!(with_soft_limit.contains("1 passed"), "{with_soft_limit}");

    // The reserve is most of 40 files, so the only agent refuses its client while many files are free.
    for (limit, size) in [(64, "3"), (40, "1")] {
        let with_hard_limit = output_of_many_clusters(&format!("ulimit -n {limit}"), size);
        assert!(
            with_hard_limit.contains(&format!("of its {limit} open files | "))
                && with_hard_limit.contains("; raise the limit (ulimit -n)"),
            "{with_hard_limit}"
        );
    }
}
