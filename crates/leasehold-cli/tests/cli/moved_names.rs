//! Agents whose names lead to other hosts later. Each process has its own mount namespace, whose `/etc/hosts` this test
//! changes.

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use rustix::process::Signal;
use serde_json::Value;

use crate::harness::{NO_EARLIER_CLUSTER, Process, json_lines, leasehold, pause, report_skipped, wait_for};

const NAMES: [&str; 3] = ["db1", "db2", "db3"];

/// The arguments of `unshare` for a user who may mount in a namespace of its own. `None` if this isn't permitted.
pub(crate) fn unshare_args() -> Option<&'static [&'static str]> {
    let is_permitted = |args: &&[&str]| {
        let script = "mount --bind /etc/hosts /etc/hosts";
        let output =
            Command::new("unshare").args(*args).args(["sh", "-c", script]).stdin(Stdio::null()).output();
        output.is_ok_and(|output| output.status.success())
    };
    [&["--mount"][..], &["--user", "--map-root-user", "--mount"]].into_iter().find(is_permitted)
}

/// The same command with another `/etc/hosts`.
pub(crate) fn with_hosts(unshare: &[&str], hosts: &Path, command: &Command) -> Command {
    let mut wrapped = Command::new("unshare");
    wrapped.args(unshare).args(["sh", "-c", "mount --bind \"$0\" /etc/hosts && exec \"$@\""]).arg(hosts);
    wrapped.arg(command.get_program()).args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => wrapped.env(name, value),
            None => wrapped.env_remove(name),
        };
    }
    wrapped
}

#[test]
fn cluster_continues_when_the_names_of_two_members_are_swapped() {
    let Some(unshare) = unshare_args() else {
        return report_skipped("names of hosts", "needs the right to mount in a namespace");
    };
    let dir = tempfile::tempdir().unwrap();
    // Each process has its own part of the loopback network.
    let process = std::process::id();
    let host = |index: usize| format!("127.{}.{}.{}", 2 + process % 250, process / 250 % 250, 251 + index);
    let hosts = dir.path().join("hosts");
    let set_hosts = |order: [usize; 3]| {
        let line = |(name, index): (&str, usize)| format!("{} {name}\n", host(index));
        // Written in place, because a new file would not be seen in the namespaces.
        fs::write(&hosts, NAMES.into_iter().zip(order).map(line).collect::<String>()).unwrap();
    };
    let founders = NAMES.map(|name| format!("{name}:7101")).join(",");
    let start = |index: usize, at: usize| {
        let (name, listen) = (NAMES[index], format!("{}:7101", host(at)));
        let advertise = format!("{name}:7101");
        let args = ["agent", "--name", name, "--listen", &listen, "--advertise", &advertise];
        let mut command = leasehold(&args);
        command
            .args(NO_EARLIER_CLUSTER)
            .args(["--founder", &founders, "--danger-plaintext", "--data-dir"])
            .arg(dir.path().join(name));
        Process::spawn(&mut with_hosts(unshare, &hosts, &command))
    };
    let members = || -> Vec<Value> {
        let args = ["members", "--json", "--connect", &founders, "--danger-plaintext"];
        let output = Process::spawn(&mut with_hosts(unshare, &hosts, &leasehold(&args))).wait();
        json_lines(&output.stdout)
    };
    let are_reachable = || {
        let members = members();
        let is_reachable = |member: &Value| member["last_contact_ms"].as_u64().is_some_and(|ms| ms < 1_000);
        (members.len() == 3 && members.iter().all(is_reachable)).then_some(())
    };
    set_hosts([0, 1, 2]);
    let mut agents = vec![start(0, 0), start(1, 1), start(2, 2)];
    wait_for("the cluster", are_reachable);
    for agent in agents.drain(1..) {
        agent.signal(Signal::KILL);
        agent.wait();
    }
    agents.extend([start(1, 2), start(2, 1)]);
    // Meanwhile the first agent connects to each of them at the address of the other.
    pause(Duration::from_secs(2));
    set_hosts([0, 2, 1]);
    wait_for("all members", are_reachable);
}
