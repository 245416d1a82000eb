//! Agents without data directories are restarted: one after the other, faster than they can replace each other, or all
//! at once.

use std::{process::Command, time::Duration};

use rustix::process::Signal;

use crate::harness::{Process, free_addresses, leasehold, pause, wait_for};

fn start_agent(addresses: &[String], index: usize) -> Process {
    start_agent_with(addresses, index, |command| command)
}

fn start_agent_with(
    addresses: &[String],
    index: usize,
    add_args: impl FnOnce(&mut Command) -> &mut Command,
) -> Process {
    let (name, address, founders) = (format!("agent-{index}"), &addresses[index], addresses.join(","));
    let args = ["agent", "--name", &name, "--listen", address, "--founder", &founders, "--ttl", "2s"];
    Process::spawn(add_args(leasehold(&args).args(["--ttl-max", "2s"])))
}

fn wait_ready(agents: &[Process]) {
    for agent in agents {
        wait_for("an agent", || agent.stdout().starts_with("ready ").then_some(()));
    }
}

#[test]
fn in_memory_cluster_grants_leases_after_all_agents_were_restarted() {
    let addresses: [String; 3] = free_addresses();
    let founders = addresses.join(",");
    let start = |index: usize| start_agent(&addresses, index);
    let acquire = |agents: &[Process]| -> u64 {
        wait_ready(agents);
        let args = ["run", "orders", "--connect", &founders, "--", "sh", "-c", "echo $LEASEHOLD_TOKEN"];
        let output = Process::spawn(&mut leasehold(&args)).wait();
        assert_eq!(output.code, 0, "{output:?}");
        output.stdout.trim().parse().unwrap()
    };
    let mut agents: Vec<Process> = (0..3).map(start).collect();
    let before = acquire(&agents);
    for index in 0..3 {
        let agent = agents.remove(index);
        agent.signal(Signal::TERM);
        let output = agent.wait();
        assert_eq!(output.code, 0, "{output:?}");
        agents.insert(index, start(index));
        pause(Duration::from_secs(1));
    }
    let after = acquire(&agents);
    assert!(after > before, "{after} after {before}");
}

/// As containers without volumes. The holder's command ignores SIGTERM, so it runs until its lease ends.
#[test]
fn cluster_that_lost_all_data_directories_waits_for_the_old_holder() {
    let addresses: [String; 3] = free_addresses();
    let connect = addresses.join(",");
    let dir = tempfile::tempdir().unwrap();
    let start_all = |number: &str| {
        let start = |index: usize| {
            let data_dir = dir.path().join(number).join(index.to_string());
            start_agent_with(&addresses, index, |command| command.arg("--data-dir").arg(data_dir))
        };
        let agents: Vec<Process> = (0..3).map(start).collect();
        wait_ready(&agents);
        agents
    };
    let run = |script: &str| {
        let args = ["run", "job", "--ttl", "2s", "--connect", &connect, "--", "sh", "-c", script];
        Process::spawn(leasehold(&args).current_dir(dir.path()))
    };
    let agents = start_all("first");
    let holder = run("trap '' TERM; echo $$ > pid.new; mv pid.new pid; while :; do sleep 0.1; done");
    wait_for("the holder", || dir.path().join("pid").exists().then_some(()));
    agents.into_iter().for_each(Process::kill);
    let _agents = start_all("second");
    // A killed process has no `exe` any more, also before its parent has noticed.
    let next = run("! readlink /proc/$(cat pid)/exe").wait();
    assert_eq!(next.code, 0, "the old command still runs: {next:?}");
    assert_eq!(holder.wait().code, 76);
}

#[test]
fn waiting_clients_continue_after_all_agents_were_restarted() {
    let addresses: [String; 3] = free_addresses();
    let connect = addresses.join(",");
    let start_all = || {
        let agents: Vec<Process> = (0..3).map(|index| start_agent(&addresses, index)).collect();
        wait_ready(&agents);
        agents
    };
    let run = |script: &str| {
        Process::spawn(&mut leasehold(&["run", "job", "--connect", &connect, "--", "sh", "-c", script]))
    };
    let agents = start_all();
    let holder = run("echo started; exec sleep 600");
    wait_for("the holder", || holder.stdout().contains("started").then_some(()));
    let waiter = run("echo started");
    wait_for("the position in the queue", || waiter.stderr().contains("position 1").then_some(()));
    let watch = Process::spawn(&mut leasehold(&["watch", "job", "--current", "--connect", &connect]));
    wait_for("the watch", || watch.stdout().contains("held").then_some(()));
    agents.into_iter().for_each(Process::kill);

    let agents = start_all();
    let output = holder.wait();
    assert_eq!(output.code, 76, "{output:?}");
    let output = waiter.wait();
    assert!(output.code == 0 && output.stdout.contains("started"), "{output:?}");
    wait_for("the new grant in the watch", || watch.stdout().contains("granted").then_some(()));
    for agent in &agents {
        let log = agent.stderr();
        let refused = log.lines().filter(|line| line.contains("refused a connection")).count();
        assert!(refused <= 6, "two or three clients, and each refusal is logged once a minute: {log}");
    }
}

#[test]
fn restart_of_an_agent_in_memory_is_no_warning() {
    let addresses: [String; 3] = free_addresses();
    let mut agents: Vec<Process> = (0..3).map(|index| start_agent(&addresses, index)).collect();
    wait_ready(&agents);
    let agent = agents.remove(0);
    agent.signal(Signal::TERM);
    assert_eq!(agent.wait().code, 0);
    let agent = start_agent(&addresses, 0);
    wait_for("the agent", || agent.stdout().starts_with("ready ").then_some(()));
    let log = agent.stderr();
    assert!(log.contains("INFO") && !log.contains("WARN") && !log.contains("ERROR"), "{log}");
}
