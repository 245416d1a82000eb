//! An agent starts with a data directory that is not the newest state of its member.

use std::{
    fs,
    path::{Path, PathBuf},
};

use leasehold::{disaster_recovery, errors::StartError};

use super::{
    disaster_recovery::copy_directory,
    fixture::{Cluster, wait_until, with_timeout},
};

/// Copies a data directory as a snapshot of its disk does: the file `identity` stays the same file.
fn take_disk_snapshot(dir: &Path) -> PathBuf {
    let snapshot = dir.with_extension("snapshot");
    copy_directory(dir, &snapshot);
    fs::remove_file(snapshot.join("identity")).unwrap();
    fs::hard_link(dir.join("identity"), snapshot.join("identity")).unwrap();
    snapshot
}

/// Puts these parts of a data directory back. Removes the seal, which a snapshot of the disk would not break.
fn restore(from: &Path, dir: &Path, parts: &[&str]) {
    fs::remove_file(dir.join("seal")).unwrap();
    for part in parts {
        let _ = fs::remove_dir_all(dir.join(part));
        fs::rename(from.join(part), dir.join(part)).unwrap();
    }
}

/// Starts the agent, which must come back as a new member, with all leases.
async fn assert_returns_as_new_member(cluster: &mut Cluster, n: usize) {
    let old = cluster.agents[n].status().node;
    cluster.agents[n] = with_timeout("the agent to start", cluster.builder(n).start()).await.unwrap();
    assert_ne!(cluster.agents[n].status().node, old);
    let others: Vec<usize> = (0..3).filter(|other| *other != n).collect();
    let held = cluster.agents[others[0]].acquire("held").await.unwrap();
    let refused = cluster.agents[n].lease("held").try_acquire().await;
    assert!(refused.is_err(), "the lease was granted again: {refused:?}");
    held.release().await.unwrap();
    let next = with_timeout("a grant", cluster.agents[n].acquire("held")).await.unwrap();
    next.release().await.unwrap();
    // The old member is replaced, and the cluster has three voters again.
    wait_until("the old member to be removed", || {
        let members = cluster.agents[n].status().members;
        members.iter().all(|member| member.node != old)
            && members.iter().filter(|member| member.voter).count() == 3
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_with_an_old_disk_snapshot_comes_back_as_a_new_member() {
    let mut cluster = Cluster::start_durable(3).await;
    let n = cluster.leader().await;
    let dir = cluster.data_dir(n).unwrap();
    cluster.agents[n].shutdown().await;
    let snapshot = take_disk_snapshot(&dir);
    cluster.agents[n] = with_timeout("the restart", cluster.builder(n).start()).await.unwrap();
    let later = cluster.agents[n].acquire("later").await.unwrap().token();
    cluster.agents[n].shutdown().await;
    restore(&snapshot, &dir, &["identity", "log", "snapshots"]);
    assert_returns_as_new_member(&mut cluster, n).await;
    assert!(cluster.agents[n].acquire("later").await.unwrap().token() > later);
    cluster.stop_all().await;
}

/// The directory knows its last start, but not all entries that the agent has acknowledged since.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_that_lost_acknowledged_entries_comes_back_as_a_new_member() {
    let mut cluster = Cluster::start_durable(3).await;
    let n = cluster.followers().await[0];
    let dir = cluster.data_dir(n).unwrap();
    cluster.agents[n].shutdown().await;
    let snapshot = take_disk_snapshot(&dir);
    cluster.agents[n] = with_timeout("the restart", cluster.builder(n).start()).await.unwrap();
    cluster.agents[n].acquire("later").await.unwrap().release().await.unwrap();
    cluster.agents[n].shutdown().await;
    restore(&snapshot, &dir, &["log", "snapshots"]);
    assert_returns_as_new_member(&mut cluster, n).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_were_all_moved_start_after_an_operator_accepts_the_copies() {
    let mut cluster = Cluster::start_durable(3).await;
    let nodes: Vec<_> = cluster.agents.iter().map(|agent| agent.status().node).collect();
    let token = cluster.agents[0].acquire("x").await.unwrap().token();
    cluster.stop_all().await;
    for n in 0..3 {
        let dir = cluster.data_dir(n).unwrap();
        let moved = dir.with_extension("moved");
        copy_directory(&dir, &moved);
        fs::remove_dir_all(&dir).unwrap();
        fs::rename(&moved, &dir).unwrap();
    }
    let starts = (0..3).map(|n| cluster.builder(n).start());
    for refused in with_timeout("the refusals", futures_util::future::join_all(starts)).await {
        let refused = refused.unwrap_err();
        assert!(matches!(refused, StartError::CopiedDirectory { .. }), "{refused}");
        assert!(refused.to_string().contains("accept-copy --data-dir"), "{refused}");
    }
    for n in 0..3 {
        disaster_recovery::accept_copy(cluster.data_dir(n).unwrap()).await.unwrap();
    }
    with_timeout("the start of all agents", cluster.start_all()).await;
    assert_eq!(cluster.agents.iter().map(|agent| agent.status().node).collect::<Vec<_>>(), nodes);
    assert!(with_timeout("a grant", cluster.agents[1].acquire("x")).await.unwrap().token() > token);
    cluster.stop_all().await;

    // One copy among running members comes back as a new member.
    cluster.start_all().await;
    let dir = cluster.data_dir(2).unwrap();
    cluster.agents[2].shutdown().await;
    let copy = dir.with_extension("copy");
    copy_directory(&dir, &copy);
    restore(&copy, &dir, &["identity", "log", "snapshots"]);
    assert_returns_as_new_member(&mut cluster, 2).await;
    cluster.stop_all().await;
}
