//! On the first day, one of three machines is broken: the steps in `leasehold agent --help`.

use rustix::process::Signal;

use crate::harness::{Process, free_addresses, json_lines, leasehold, wait_for};

#[test]
fn waiting_founders_name_the_missing_one_and_can_start_without_it() {
    let addresses: [String; 3] = free_addresses();
    let founders = addresses.join(",");
    let dir = tempfile::tempdir().unwrap();
    let start = |index: usize, more: &[&str]| {
        let (name, address) = (format!("agent-{index}"), &addresses[index]);
        let args = ["agent", "--name", &name, "--listen", address, "--founder", &founders, "--ttl", "2s"];
        let mut command = leasehold(&args);
        command.args(["--ttl-max", "2s", "--data-dir"]).arg(dir.path().join(&name)).args(more);
        Process::spawn(&mut command)
    };
    let missing = ["--missing-founder", &addresses[2]];
    let waiting = [start(0, &[]), start(1, &[])];
    for agent in &waiting {
        let log = wait_for("a warning", || Some(agent.stderr()).filter(|log| log.contains("WARN")));
        for part in [&addresses[2], "no connection", "has never run", "--missing-founder"] {
            assert!(log.contains(part), "{part} is missing in {log}");
        }
    }
    let mut agents: Vec<Process> = Vec::new();
    for (index, agent) in waiting.into_iter().enumerate() {
        agent.signal(Signal::TERM);
        agent.wait();
        agents.push(start(index, &missing));
    }
    let wait_ready = |agent: &Process| {
        wait_for("an agent", || agent.stdout().starts_with("ready ").then_some(()));
    };
    agents.iter().for_each(wait_ready);
    // The machine is repaired.
    agents.push(start(2, &[]));
    agents.iter().for_each(wait_ready);
    let output = Process::spawn(&mut leasehold(&["members", "--json", "--connect", &founders])).wait();
    assert_eq!(json_lines(&output.stdout).len(), 3, "{output:?}");
}
