//! Removes network namespaces of tests. Their names begin with a prefix and the id of the process that created them.

use std::process::Command;

use rustix::{
    io::Errno,
    process::{Pid, Signal, kill_process, test_kill_process},
};

/// Removes a namespace, and kills every process in it.
pub(crate) fn remove(name: &str) {
    for _ in 0..100 {
        let pids = output_of_ip(&["netns", "pids", name]);
        if pids.trim().is_empty() {
            break;
        }
        for pid in pids.lines().filter_map(|pid| pid.trim().parse().ok()).filter_map(Pid::from_raw) {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
    output_of_ip(&["netns", "del", name]);
}

/// Whether the process that created this is gone.
pub(crate) fn is_stale(prefix: &str, name: &str) -> bool {
    let owner = name.strip_prefix(prefix).and_then(|rest| rest.split('-').next());
    let owner = owner.and_then(|pid| pid.parse().ok()).and_then(Pid::from_raw);
    owner.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}

/// Removes the namespaces of test processes that are gone.
pub(crate) fn remove_stale(prefix: &str) {
    let list = output_of_ip(&["netns", "list"]);
    let names = list.lines().filter_map(|line| line.split(' ').next());
    names.filter(|name| is_stale(prefix, name)).for_each(remove);
}

/// Empty if `ip` can't be run.
fn output_of_ip(args: &[&str]) -> String {
    let output = Command::new("ip").args(args).output();
    output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
}
