//! The leader is killed or stopped while `run` holds a lease with a short ttl.
//!
//! These tests have their own binary, because an election and a renewal must fit into 1.6 s. Beside the other tests of the
//! command line, which fill all cores, they can take longer.

#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a test observes other processes in real time, and fails by a panic"
)]

#[expect(dead_code, reason = "the binary `cli` uses the rest")]
#[path = "cli/harness.rs"]
mod harness;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use rustix::process::Signal;

use crate::harness::{Cluster, Process, is_alive, pause, wait_for};

/// Leaves time for an election between the last renewal and the end of a command.
const TTL: Duration = Duration::from_secs(4);

#[test]
fn a_lease_survives_the_leader_and_passes_on_when_the_holder_dies() {
    let mut cluster = Cluster::start("4s");
    let mut first = cluster.run("orders", "first", &[]);
    let (first_pid, first_token) = first.wait_started();
    let mut second = cluster.run("orders", "second", &[]);
    cluster.wait_for_waiters("orders", 1);

    let leader = cluster.leader();
    cluster.kill(leader);
    assert_ne!(cluster.leader(), leader);
    // A lease that the new leader didn't renew would be lost by then.
    pause(TTL * 5 / 4);
    assert!(first.process.is_running() && is_alive(first_pid), "{}", first.process.stderr());
    let holder = cluster.holder("orders");
    assert_eq!((&holder["token"], &holder["waiters"]), (&first_token.to_string().into(), &1.into()));
    assert!(second.started().is_none() && second.process.is_running());

    first.process.kill();
    // The guard ends the command long before the next holder gets the lease.
    wait_for("the first command to end", || (!is_alive(first_pid)).then_some(()));
    assert!(second.started().is_none());
    let (_, second_token) = second.wait_started();
    assert!(second_token > first_token);

    // The killed agent comes back and catches up.
    cluster.restart(leader);
    wait_for("the restarted agent to catch up", || {
        let agents = cluster.statuses();
        let is_equal = |key: &str| agents.iter().all(|agent| agent[key] == agents[0][key]);
        (is_equal("term") && is_equal("leader") && is_equal("applied")).then_some(())
    });
    // Without one of the others, the restarted agent is needed for a majority. Not the leader: an election would take
    // time.
    let follower = (0..3).find(|index| ![leader, cluster.leader()].contains(index)).unwrap();
    cluster.kill(follower);
    assert_eq!(cluster.holder("orders")["token"], second_token.to_string());
    second.process.signal(Signal::TERM);
    assert_eq!(second.process.wait().code, 128 + 15);
}

/// Like a careless upgrade: each agent in turn is killed and restarted under load.
#[test]
fn no_lease_is_lost_when_agents_are_killed_and_restarted_in_turn() {
    let mut cluster = Cluster::start("4s");
    let mut holder = cluster.run("orders", "first", &[]);
    let (pid, token) = holder.wait_started();
    let is_done = Arc::new(AtomicBool::new(false));
    let workers = ["own", "shared", "shared"].map(|name| {
        let mut command = cluster.command(&["run", name, "--wait", "25s", "--", "sleep", "0.1"]);
        let (is_done, rounds) = (is_done.clone(), Arc::new(AtomicU32::new(0)));
        let counter = rounds.clone();
        let thread = std::thread::spawn(move || {
            while !is_done.load(Ordering::Relaxed) {
                let output = Process::spawn(&mut command).wait();
                assert_eq!(output.code, 0, "{name}: {output:?}");
                counter.fetch_add(1, Ordering::Relaxed);
            }
        });
        (thread, rounds)
    });
    let leader = cluster.leader();
    let leader_last = (0..3).filter(|index| *index != leader).chain([leader]);
    for index in leader_last {
        cluster.kill(index);
        cluster.restart(index);
        assert!(
            holder.process.is_running() && is_alive(pid),
            "after agent {index}: {}",
            holder.process.stderr()
        );
        assert_eq!(cluster.holder("orders")["token"], token.to_string());
        for (thread, rounds) in &workers {
            let before = rounds.load(Ordering::Relaxed);
            wait_for("a round", || {
                (rounds.load(Ordering::Relaxed) > before || thread.is_finished()).then_some(())
            });
        }
    }
    is_done.store(true, Ordering::Relaxed);
    workers.into_iter().for_each(|(thread, _)| thread.join().unwrap());
    holder.process.signal(Signal::TERM);
    assert_eq!(holder.process.wait().code, 128 + 15);
}

#[test]
fn no_lease_is_lost_when_the_leader_is_stopped_and_resumed() {
    let cluster = Cluster::start("4s");
    let mut runs: Vec<_> =
        (0..3).map(|index| cluster.run(&format!("name{index}"), &format!("file{index}"), &[])).collect();
    let tokens: Vec<_> = runs.iter().map(|run| run.wait_started().1).collect();
    let leader = cluster.leader();
    cluster.signal(leader, Signal::STOP);
    // Longer than the election timeout, and than every ttl.
    pause(TTL * 5 / 4);
    cluster.signal(leader, Signal::CONT);
    pause(TTL * 5 / 4);
    for (index, run) in runs.iter_mut().enumerate() {
        assert!(run.process.is_running(), "{}", run.process.stderr());
        assert_eq!(cluster.holder(&format!("name{index}"))["token"], tokens[index].to_string());
    }
}
