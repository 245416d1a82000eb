//! Real agents and real clients under real faults. Each host is a network namespace with an agent on a small file
//! system, and a worker process. A network in user space cuts single links, and delays, loses, duplicates and reorders
//! packets. Processes are stopped and killed, and disks fill up. Then the checkers of the simulation examine what the
//! workers observed.
//!
//! All clocks except one agent's are wrong by up to 1 %, the largest error that is allowed. The recorded times are the
//! machine's. With `LEASEHOLD_SOAK_PPM=600000` the errors are up to 60 %, and a long run must fail: a worker with a slow
//! clock uses its lease beside the next holder.
//!
//! The hosts, the network and the faults are those of `leasehold chaos exec`. The test runs for about a minute; docs/testing.md says how
//! to run it for longer.
#![cfg(target_os = "linux")]
#![allow(
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::print_stdout,
    reason = "a test observes other processes in real time, and fails by a panic"
)]

mod commands;
mod faults;
#[path = "../../src/commands/chaos/harness/mod.rs"]
#[expect(dead_code, reason = "`chaos exec` uses the rest")]
mod harness;
mod observations;
mod skewed_clock;
mod worker;

use std::{
    io::{self, Write as _},
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use crate::{
    faults::Faults,
    harness::hosts::Hosts,
    worker::{NAMES, Record, WORKER},
};

const HOSTS: usize = 3;
/// After the faults have ended, each name must be granted again within this time: an election, three ttls, and some
/// time for a slow machine.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Not a test. The test program starts itself with this filter as a worker.
#[test]
fn worker() {
    if let Ok(settings) = std::env::var(WORKER) {
        worker::work(&settings);
    }
}

/// Not a test. The test program starts itself with this filter as an agent with a wrong clock.
#[test]
fn agent() {
    if let Ok(settings) = std::env::var(skewed_clock::AGENT) {
        skewed_clock::run_agent(&settings);
    }
}

#[test]
#[ignore = "runs for a minute; `.ci/full real-hosts` runs it"]
fn no_rule_is_broken_when_processes_networks_and_disks_fail() {
    if !harness::is_isolated() {
        return run_isolated("no_rule_is_broken_when_processes_networks_and_disks_fail");
    }
    let minutes = std::env::var("LEASEHOLD_SOAK_MINUTES").map_or(0.0, |text| text.parse().unwrap());
    let duration = Duration::from_secs_f64(minutes * 60.0);
    let seed = std::env::var("LEASEHOLD_SOAK_SEED").map_or(1, |text| text.parse().unwrap());
    let hosts = match Hosts::create(HOSTS, seed) {
        Ok(hosts) => hosts,
        Err(error) => return report_skipped(&error.to_string()),
    };
    let dir = hosts.dir().to_owned();
    let mut faults = Faults::start(hosts, seed);
    let start = Instant::now();
    wait_for_grants(&mut faults, &dir);
    loop {
        faults.inject_and_repair();
        wait_for_grants(&mut faults, &dir);
        let history = observations::collect(&dir, HOSTS - 1);
        let violations = observations::check(&history);
        let (delivered, lost) = faults.injector.hosts.network.packet_counts();
        println!(
            "{:4.0} s, seed {seed}: {} grants, {} leases used, {} writes, {} log entries; {delivered} packets delivered, {lost} lost; {:?}",
            start.elapsed().as_secs_f64(),
            history.calls.len(),
            history.tenures.len(),
            history.writes.len(),
            history.log.len(),
            faults.counts,
        );
        assert!(violations.is_empty(), "LEASEHOLD_SOAK_SEED={seed}: {violations:#?}");
        assert!(history.calls.len() > 20 && !history.writes.is_empty(), "too few grants or writes");
        assert!(
            history.log.len() > 20 && history.watchers.iter().any(|watcher| watcher.received.len() > 20),
            "too few changes"
        );
        if start.elapsed() >= duration {
            break;
        }
    }
}

/// Runs this test again, in the namespaces that hosts need.
fn run_isolated(test: &str) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_leasehold"));
    command.arg("__isolate").arg(std::env::current_exe().unwrap());
    match command.args([test, "--exact", "--ignored", "--nocapture"]).status().unwrap().code() {
        Some(69) => report_skipped("it needs root or user namespaces"),
        code => assert_eq!(code, Some(0)),
    }
}

/// The test harness shows what a test prints only when it fails, so this writes to the real standard error.
fn report_skipped(reason: &str) {
    let _ = writeln!(io::stderr(), "\n*** SKIPPED: real processes under faults: {reason} ***");
}

/// Waits until each name is granted again.
fn wait_for_grants(faults: &mut Faults, dir: &Path) {
    let (start, repaired_at) = (Instant::now(), worker::now());
    loop {
        let logs = observations::read_worker_logs(dir);
        let is_granted = |name: &&str| {
            let mut records = logs.iter().flat_map(|(_, records)| records);
            records.any(|record| {
                matches!(record, Record::Granted(_, at, granted, _) if *at > repaired_at && granted == name)
            })
        };
        let missing: Vec<&str> = NAMES.into_iter().filter(|name| !is_granted(name)).collect();
        if missing.is_empty() {
            return;
        }
        assert!(
            start.elapsed() < RECOVERY_TIMEOUT,
            "{missing:?} not granted within {RECOVERY_TIMEOUT:?} after the repair:\n{}",
            commands::agent_logs(dir)
        );
        faults.run_for(Duration::from_millis(500));
    }
}
