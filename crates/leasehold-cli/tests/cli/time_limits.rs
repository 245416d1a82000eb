//! `run --wait` keeps its limit whatever doesn't answer, and an agent with a hung disk ends.

use std::{fs, path::Path};

use rustix::process::Signal;

use crate::{
    harness::{NO_EARLIER_CLUSTER, Process, command, free_addresses, leasehold, report_skipped, wait_for},
    single_agent::SingleAgent,
};

#[test]
fn shortest_wait_grants_a_free_name_and_names_the_limit_for_a_held_one() {
    let agent = SingleAgent::start("10s");
    let _holder = agent.hold("held", "holder", &[]);
    // A busy machine may need more than the further second. Then the cluster counts as unavailable.
    let run = |name| {
        wait_for("an answer in time", || {
            Some(agent.output(&["run", name, "--wait", "1ms", "--", "true"])).filter(|run| run.code != 69)
        })
    };
    run("free").assert(0, &[]);
    run("held").assert(75, &["within 1ms"]);
}

/// The library would wait for 20 s, and report that with another message.
#[cfg(target_os = "linux")]
#[test]
fn wait_also_limits_the_connection_to_the_local_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let directory = dir.path().join("local");
    fs::create_dir(&directory).unwrap();
    // As a program does that was suspended while it started the agent.
    let lock = fs::File::open(&directory).unwrap();
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::LockExclusive).unwrap();
    let mut run = leasehold(&["run", "--local", "a", "--wait", "100ms", "--", "true"]);
    Process::spawn(run.env("LEASEHOLD_LOCAL_DIR", directory)).wait().assert(69, &["within 100ms"]);
}

#[cfg(target_os = "linux")]
#[test]
#[cfg_attr(target_feature = "crt-static", ignore = "a static program ignores LD_PRELOAD")]
fn agent_with_a_hung_disk_ends_after_a_signal_and_names_the_disk() {
    let (dir, [address]) = (tempfile::tempdir().unwrap(), free_addresses());
    let (library, delay) = (dir.path().join("slow.so"), dir.path().join("delay"));
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/real_hosts/slow_syncs.c");
    match command("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status() {
        Ok(status) => assert!(status.success()),
        Err(error) => return report_skipped("a stop with a hung disk", &format!("`cc` can't run: {error}")),
    }
    let mut agent = leasehold(&["agent", "--listen", &address, "--founder", &address]);
    agent.args(NO_EARLIER_CLUSTER).arg("--data-dir").arg(dir.path().join("data"));
    let agent = Process::spawn(agent.env("LD_PRELOAD", library).env("SYNC_DELAY_FILE", &delay));
    wait_for("the agent", || agent.stdout().starts_with("ready ").then_some(()));
    fs::write(dir.path().join("new"), "1000000").unwrap();
    fs::rename(dir.path().join("new"), delay).unwrap();
    let mut run = leasehold(&["run", "--connect", &address, "a", "--wait", "100ms", "--", "true"]);
    Process::spawn(&mut run).wait().assert(69, &[]);
    agent.signal(Signal::TERM);
    agent.wait().assert(74, &["the disk hangs"]);
}
