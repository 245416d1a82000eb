//! An agent starts with a copy of its data directory, which may have forgotten votes and grants.

use std::{fs, path::PathBuf};

use serde_json::Value;

use crate::harness::{Cluster, Process, command, wait_for};

/// Copies the data directory of an agent that was killed.
fn back_up(cluster: &Cluster, index: usize) {
    let paths = [cluster.path(&index.to_string()), cluster.path("backup")];
    let copied = Process::spawn(command("cp").arg("-a").args(paths)).wait();
    assert_eq!(copied.code, 0, "{copied:?}");
}

/// Replaces the data directory with the copy. Returns its path.
fn restore(cluster: &Cluster, index: usize) -> PathBuf {
    let dir = cluster.path(&index.to_string());
    cluster.wipe(index);
    fs::rename(cluster.path("backup"), &dir).unwrap();
    dir
}

/// The node ids of the three members, in the order of the agents.
fn nodes(cluster: &Cluster) -> Vec<Value> {
    wait_for("three members", || {
        let mut members = cluster.json(&["members"]);
        members.sort_by_key(|member| member["agent"].to_string());
        (members.len() == 3).then(|| members.iter().map(|member| member["node"].clone()).collect())
    })
}

#[test]
fn agent_with_an_old_copy_returns_as_a_new_member_and_refuses_a_held_lease() {
    let mut cluster = Cluster::start("60s");
    let before = nodes(&cluster);
    cluster.kill(2);
    back_up(&cluster, 2);
    cluster.restart(2);
    let holder = cluster.run("orders", "holder", &["--as", "holder", "--ttl", "60s"]);
    let (_, token) = holder.wait_started();

    cluster.kill(2);
    restore(&cluster, 2);
    cluster.restart(2);
    let refused = cluster.run("orders", "second", &["--no-wait", "--connect", &cluster.addresses()[2]]);
    let refused = refused.process.wait();
    assert!(refused.code == 75 && refused.stderr.contains("held by holder"), "{refused:?}");
    let after = nodes(&cluster);
    assert!(after[..2] == before[..2] && after[2] != before[2], "{before:?} became {after:?}");
    assert_eq!(cluster.holder("orders")["token"], token.to_string());
}

#[test]
fn agents_that_all_have_copies_start_only_after_accept_copy() {
    let mut cluster = Cluster::start("10s");
    let before = nodes(&cluster);
    let (_, token) = cluster.run("before", "before", &[]).wait_started();
    cluster.kill_all();
    let dirs = [0, 1, 2].map(|index| {
        back_up(&cluster, index);
        restore(&cluster, index)
    });

    (0..3).for_each(|index| cluster.spawn_agent(index));
    for (index, dir) in dirs.iter().enumerate() {
        let accept = ["disaster-recovery", "accept-copy", "--data-dir", dir.to_str().unwrap()];
        let refused = cluster.take(index).wait();
        assert!(refused.code == 1 && refused.stderr.contains(&accept.join(" ")), "{refused:?}");
        let accepted = cluster.output(&accept);
        assert_eq!(accepted.code, 0, "{accepted:?}");
    }
    cluster.start_all();
    assert_eq!(nodes(&cluster), before);
    assert!(cluster.run("after", "after", &[]).wait_started().1 > token);
}
