//! The commands of each host: an agent on a small file system of its own, and a worker.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use rustix::mount::{MountFlags, mount};

use crate::{
    HOSTS,
    harness::{fault::Role, hosts::address, injector::Launcher},
    skewed_clock::{self, AGENT},
    worker::WORKER,
};

const PORT: u16 = 7102;

fn agent_address(host: usize) -> String {
    format!("{}:{PORT}", address(host))
}

pub(crate) fn disk(dir: &Path, host: usize) -> PathBuf {
    dir.join(format!("disk-{host}"))
}

/// Creates the disks, and draws the errors of the clocks.
pub(crate) fn launcher(dir: PathBuf, seed: u64) -> Launcher {
    for host in 0..HOSTS {
        fs::create_dir(disk(&dir, host)).unwrap();
        mount("tmpfs", disk(&dir, host), "tmpfs", MountFlags::empty(), c"size=64m").unwrap();
    }
    let (agent_errors, worker_errors) = skewed_clock::clock_errors(HOSTS, seed);
    println!("errors of the clocks in ppm: agents {agent_errors:?}, workers {worker_errors:?}");
    let mut random = StdRng::seed_from_u64(seed);
    Box::new(move |host, role| {
        let (name, mut command) = match role {
            Role::Agent => ("agent", agent(&dir, host, agent_errors[host])),
            Role::Program => ("worker", worker(&dir, host, worker_errors[host], random.random())),
        };
        let output =
            File::options().create(true).append(true).open(dir.join(format!("{name}-{host}.log.txt")))?;
        command.stdout(output.try_clone()?).stderr(output);
        Ok(command)
    })
}

/// The last host's agent is `leasehold agent`, with the machine's clock. The others are this test program.
fn agent(dir: &Path, host: usize, clock_error: i64) -> Command {
    let founders: Vec<String> = (0..HOSTS).map(agent_address).collect();
    let (name, address, data_dir) =
        (format!("agent-{host}"), agent_address(host), disk(dir, host).join("data"));
    if host + 1 < HOSTS {
        let apply_log = skewed_clock::apply_log(dir, host);
        let (data_dir, apply_log, founders) = (data_dir.display(), apply_log.display(), founders.join(" "));
        return this_program(
            "agent",
            AGENT,
            &format!("{name} {data_dir} {apply_log} {clock_error} {address} {founders}"),
        );
    }
    let mut command = Command::new(env!("CARGO_BIN_EXE_leasehold"));
    command.args(["agent", "--name", &name, "--listen", &address, "--founder", &founders.join(",")]);
    command.args(["--ttl", "2s", "--danger-holders-gone", "--danger-plaintext", "--data-dir"]).arg(data_dir);
    command
}

/// The seed also tells the logs of a host's workers apart.
fn worker(dir: &Path, host: usize, clock_error: i64, seed: u64) -> Command {
    let log = dir.join(format!("worker-{host}-{seed}.log"));
    // The agent on the same host comes first.
    let agents: Vec<String> = (host..HOSTS).chain(0..host).map(agent_address).collect();
    this_program("worker", WORKER, &format!("{} {seed} {clock_error} {}", log.display(), agents.join(" ")))
}

fn this_program(filter: &str, variable: &str, settings: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args([filter, "--exact", "--nocapture"]).env(variable, settings);
    command
}

/// The end of each agent's log.
pub(crate) fn agent_logs(dir: &Path) -> String {
    let log = |host| {
        let text = fs::read_to_string(dir.join(format!("agent-{host}.log.txt"))).unwrap_or_default();
        let start = text.char_indices().rev().nth(1_500).map_or(0, |(start, _)| start);
        format!("--- agent {host}:\n{}\n", &text[start..])
    };
    (0..HOSTS).map(log).collect()
}
