//! Disaster recovery: a majority is lost for good, and the cluster continues from one data directory.

use std::{path::Path, time::Duration};

use leasehold::{
    Agent, Client, Token,
    disaster_recovery::{self, Holders, Recovery},
    errors::{LossReason, RecoverError, StartError},
    events::ChangeKind,
    members::MemberRole,
};

use super::fixture::{Cluster, free_addresses, wait_until, with_timeout};

/// A stopped cluster. One agent stopped earlier than the others, so its replica is behind.
struct StoppedCluster {
    cluster: Cluster,
    /// The agent that stopped first. Tests recover its data directory.
    survivor: usize,
    /// The last token in the survivor's replica.
    survivor_token: Token,
    /// The last token that the cluster granted.
    last_token: Token,
    /// The log index of this last grant.
    last_index: u64,
}

/// Each grant that the survivor misses takes two commits, which are slow on a busy disk.
async fn stop_survivor_first(missed_grants: usize) -> StoppedCluster {
    let cluster = Cluster::start_durable(3).await;
    let survivor = cluster.followers().await[0];
    let others: Vec<usize> = (0..3).filter(|n| *n != survivor).collect();
    let client = Client::builder("client").agents(&cluster.addresses).connect().await.unwrap();
    let request = || client.lease("held").ttl(Duration::from_secs(4));
    let held = request().acquire().await.unwrap();
    let mut waiter = Box::pin(request().acquire());
    with_timeout("the waiter in the queue", async {
        while cluster.agents[survivor].holder_local("held").unwrap().is_none_or(|held| held.waiters == 0) {
            assert!(tokio::time::timeout(Duration::from_millis(5), &mut waiter).await.is_err());
        }
    })
    .await;
    let survivor_token = held.token();
    cluster.agents[survivor].shutdown().await;
    let mut watch = cluster.agents[others[0]].watch_prefix("").await.unwrap();
    let mut last_token = survivor_token;
    for _ in 0..missed_grants {
        let lease = with_timeout("a grant by the remaining agents", client.acquire("other")).await.unwrap();
        last_token = lease.token();
        lease.release().await.unwrap();
    }
    let mut last_index = 0;
    while last_index == 0 {
        let change = with_timeout("a change", watch.next()).await.unwrap();
        if matches!(change.kind, ChangeKind::Granted { token, .. } if token == last_token) {
            last_index = change.index;
        }
    }
    // The survivor's replica still has this lease and its waiter.
    drop(waiter);
    held.release().await.unwrap();
    for n in others {
        cluster.agents[n].shutdown().await;
    }
    client.close().await;
    StoppedCluster { cluster, survivor, survivor_token, last_token, last_index }
}

pub fn copy_directory(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for item in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(item.file_name());
        if item.file_type().unwrap().is_dir() {
            copy_directory(&item.path(), &to);
        } else {
            std::fs::copy(item.path(), to).unwrap();
        }
    }
}

async fn recover(dir: &Path) -> disaster_recovery::Recovered {
    let report = disaster_recovery::survey(dir).await.unwrap();
    disaster_recovery::recover(dir, Recovery::new(report.cluster, Holders::Gone)).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovered_agent_keeps_its_leases_and_other_agents_join_it() {
    let StoppedCluster { cluster, survivor, survivor_token, last_token, last_index } =
        stop_survivor_first(20).await;
    let dir = cluster.data_dir(survivor).unwrap();
    let report = disaster_recovery::survey(&dir).await.unwrap();
    assert_eq!((report.last_token, report.members.len()), (survivor_token, 3));
    assert!(last_token > survivor_token, "the survivor's replica must be behind");
    for n in (0..3).filter(|n| *n != survivor) {
        std::fs::remove_dir_all(cluster.data_dir(n).unwrap()).unwrap();
    }
    let recovered = recover(&dir).await;
    assert_eq!((recovered.cluster.generation(), &recovered.address), (1, &cluster.addresses[survivor]));

    let one = with_timeout("the survivor to start", cluster.builder(survivor).start()).await.unwrap();
    assert_eq!((one.status().cluster, one.status().members.len()), (recovered.cluster, 1));
    let refused = disaster_recovery::survey(&dir).await.unwrap_err();
    assert!(matches!(refused, RecoverError::Storage(_)), "{refused}");
    assert!(refused.to_string().contains("another agent is running"), "{refused}");
    // The leases in its replica are still held, and expire because no holder renews them.
    let held = one.holder("held").await.unwrap().expect("held");
    assert_eq!((held.token, held.waiters), (survivor_token, 1));
    // A watch that had seen later changes than this replica gets the current leases.
    let mut watch = one.watch_prefix("").await.unwrap().since(last_index);
    let change = with_timeout("the current leases", watch.next()).await.unwrap();
    assert!(matches!(change.kind, ChangeKind::CurrentLeases { lagged: true, .. }), "{change:?}");

    // The other founders join with empty data directories.
    let [two, three] = [1, 2].map(|distance| cluster.builder((survivor + distance) % 3).start());
    let two = with_timeout("a founder without its data directory", two).await.unwrap();
    let three = with_timeout("the last founder", three).await.unwrap();
    let all = [&one, &two, &three];
    with_timeout("three voters", async {
        let voters = || three.status().members.iter().filter(|member| member.voter).count();
        while voters() < 3 || all.iter().all(|agent| agent.status().role != MemberRole::Leader) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    let lease = with_timeout("a grant", two.acquire("new")).await.unwrap();
    assert!(lease.token() > last_token, "{} after {last_token}", lease.token());
    assert!(lease.token() > recovered.tokens_above);
    let next = with_timeout("the expired lease", three.acquire("held")).await.unwrap();
    assert!(next.token() > lease.token());
    // The three voters tolerate one failure.
    one.shutdown().await;
    let _ = with_timeout("a grant by the other two", three.acquire("newer")).await.unwrap();
    lease.check().unwrap();
    drop((lease, next));
    for agent in [two, three] {
        agent.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovered_directory_is_refused_until_the_old_majority_stops() {
    let cluster = Cluster::start_durable(3).await;
    let survivor = cluster.followers().await[0];
    cluster.agents[survivor].shutdown().await;
    let recovered = recover(&cluster.data_dir(survivor).unwrap()).await;

    for _ in 0..2 {
        let refused = with_timeout("the refusal", cluster.builder(survivor).start()).await.unwrap_err();
        assert!(matches!(refused, StartError::MembershipRefused { .. }), "{refused}");
        assert!(refused.to_string().contains(&cluster.addresses[(survivor + 1) % 3]), "{refused}");
    }

    for agent in &cluster.agents {
        agent.shutdown().await;
    }
    let agent = with_timeout("the recovered agent", cluster.builder(survivor).start()).await.unwrap();
    assert_eq!(agent.status().cluster, recovered.cluster);
    agent.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovered_cluster_and_old_majority_stay_separate_while_both_have_a_quorum() {
    let StoppedCluster { cluster, survivor, .. } = stop_survivor_first(1).await;
    let dir = cluster.data_dir(survivor).unwrap();
    let recovered = recover(&dir).await;
    let old: Vec<usize> = (0..3).filter(|n| *n != survivor).collect();
    // Only a recovered directory that has led starts beside the old cluster.
    with_timeout("the first start", cluster.builder(survivor).start()).await.unwrap().shutdown().await;
    // Two old members are a majority of the old cluster. They continue it, because the recovered agent doesn't run.
    let starts = old.iter().map(|n| cluster.builder(*n).start());
    let again =
        with_timeout("the old majority to start", futures_util::future::try_join_all(starts)).await.unwrap();
    assert!(again.iter().all(|agent| agent.status().cluster.generation() == 0));
    let old_lease = with_timeout("a grant by the old majority", again[0].acquire("x")).await.unwrap();
    let old_token = old_lease.token();
    old_lease.release().await.unwrap();
    let one = with_timeout("the survivor to start", cluster.builder(survivor).start()).await.unwrap();
    let new_lease = with_timeout("a grant by the recovered agent", one.acquire("x")).await.unwrap();
    assert!(new_lease.token() > old_token, "a fence must refuse the old cluster's holder");
    // A client with addresses of both clusters connects to the recovered one.
    let addresses = [&cluster.addresses[survivor], &cluster.addresses[old[0]]];
    let client = Client::builder("c").agents(addresses).connect().await.unwrap();
    assert_eq!(client.status().await.unwrap().cluster, recovered.cluster);
    client.close().await;
    assert_eq!((again[0].status().members.len(), one.status().members.len()), (3, 1));
    // One old member is left. A client that asks it first doesn't stay with the old cluster.
    again[1].shutdown().await;
    let addresses = [&cluster.addresses[old[0]], &cluster.addresses[survivor]];
    let client = Client::builder("d").agents(addresses).connect().await.unwrap();
    let _ = client.lease("y").wait_at_most(Duration::from_secs(10)).acquire().await.unwrap();
    assert_eq!(client.status().await.unwrap().cluster, recovered.cluster);
    client.close().await;
    drop(new_lease);
    // Without a quorum, that member follows the recovery. The other one does so at its start.
    wait_until("the last old member to follow", || again[0].status().cluster == recovered.cluster).await;
    let last = with_timeout("the other old member", cluster.builder(old[1]).start()).await.unwrap();
    assert_eq!(last.status().cluster, recovered.cluster);
    for n in old {
        let mut files = std::fs::read_dir(cluster.data_dir(n).unwrap()).unwrap();
        assert!(files.any(|file| file.unwrap().file_name().to_string_lossy().starts_with("before-member-")));
    }
    for agent in [&one, &again[0], &last] {
        agent.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survivor_returns_to_the_old_cluster_with_its_directory_from_before_the_recovery() {
    let StoppedCluster { mut cluster, survivor, .. } = stop_survivor_first(1).await;
    let dir = cluster.data_dir(survivor).unwrap();
    let backup = dir.parent().unwrap().join("backup");
    copy_directory(&dir, &backup);
    recover(&dir).await;
    std::fs::rename(&dir, dir.with_extension("recovered")).unwrap();
    std::fs::rename(&backup, &dir).unwrap();
    cluster.start_all().await;
    let _ = with_timeout("a grant by all three", cluster.agents[survivor].acquire("x")).await.unwrap();
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_recovery_starts_a_generation_that_older_members_follow() {
    let mut cluster = Cluster::new_durable(1);
    // A client with longer leases than this looks for a new cluster. Otherwise only its next renewal would meet one.
    cluster.timing.ttl_max_default = Duration::from_millis(1);
    let mut cluster = cluster.open();
    cluster.start_all().await;
    let dir = cluster.data_dir(0).unwrap();
    let joining_agent = |dir: &Path, address: &str| {
        Agent::builder("joiner")
            .listen(address)
            .join([&cluster.addresses[0]])
            .learner_only(true)
            .timing(cluster.timing)
            .data_dir(dir)
            .start_within(Duration::from_secs(30))
    };
    let folder = tempfile::tempdir().unwrap();
    let address = free_addresses(1).remove(0);
    let first =
        with_timeout("a joining agent", joining_agent(folder.path(), &address).start()).await.unwrap();
    let lease = with_timeout("a grant", first.acquire("x")).await.unwrap();
    let mut last = lease.token();
    drop(lease);
    first.shutdown().await;
    let client = Client::builder("client").agents(&cluster.addresses).connect().await.unwrap();
    let mut held = client.lease("0").ttl(Duration::from_secs(300)).acquire().await.unwrap();
    cluster.agents[0].shutdown().await;
    for generation in 1..=2 {
        let recovered = recover(&dir).await;
        assert_eq!(recovered.cluster.generation(), generation);
        let again = with_timeout("the recovered agent", cluster.builder(0).start()).await.unwrap();
        let member =
            with_timeout("the older member", joining_agent(folder.path(), &address).start()).await.unwrap();
        assert_eq!(member.status().cluster, recovered.cluster);
        member.shutdown().await;
        let lease = with_timeout("a grant", again.acquire("x")).await.unwrap();
        assert!(lease.token() > last);
        // The client follows, and loses its lease, although the recovered directory contains it.
        let lost = with_timeout("the loss of the old lease", held.lost()).await;
        assert_eq!(lost.reason, LossReason::ClusterLost);
        let name = generation.to_string();
        let request = client.lease(&name).ttl(Duration::from_secs(300));
        held = with_timeout("a grant to the client", request.acquire()).await.unwrap();
        last = held.token();
        again.shutdown().await;
    }
    // With an empty data directory, the agent can join.
    let again = with_timeout("the recovered agent", cluster.builder(0).start()).await.unwrap();
    let empty = tempfile::tempdir().unwrap();
    let new = with_timeout("the new member", joining_agent(empty.path(), &address).start()).await.unwrap();
    wait_until("the local replica", || new.status().members.iter().any(|it| it.node == new.status().node))
        .await;
    new.shutdown().await;
    again.shutdown().await;
}
