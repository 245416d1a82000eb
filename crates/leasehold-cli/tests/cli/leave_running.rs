//! `run --leave-running`: a service that the command starts lives on, without the lease.

use rustix::process::Signal;

use crate::{
    harness::{Orphan, Process, is_alive, wait_for},
    single_agent::SingleAgent,
};

/// The script prints the process id of its service.
fn start(agent: &SingleAgent, flag: &str, script: &str) -> (Process, Orphan) {
    let run = agent.spawn(&["run", "x", flag, "--", "sh", "-c", script]);
    let service = Orphan(wait_for("the service", || run.stdout().strip_suffix('\n')?.parse().ok()));
    (run, service)
}

#[test]
fn service_outlives_the_command_and_the_lease() {
    let agent = SingleAgent::start("60s");
    let mut scripts =
        vec![("--leave-running", "sleep 600 & echo $!", 0), ("-o", "sleep 600 & echo $!; exit 3", 3)];
    if cfg!(target_os = "linux") {
        // Without the flag, this one would keep the lease as a daemon.
        scripts.push(("-o", "setsid sh -c 'echo $$; while :; do sleep 0.1; done' &", 0));
    }
    for (flag, script, code) in scripts {
        let (run, service) = start(&agent, flag, script);
        let output = run.wait();
        assert_eq!((output.code, output.stderr.as_str()), (code, ""));
        assert_eq!(agent.output(&["run", "x", "--no-wait", "--", "true"]).code, 0);
        assert!(is_alive(service.0), "{script}");
    }
}

#[test]
fn service_ends_if_the_command_does_not_exit_by_itself() {
    let agent = SingleAgent::start("20s");
    let script = "sleep 600 & echo $!; wait";
    let (run, service) = start(&agent, "-o", script);
    assert_eq!(agent.output(&["revoke", "x", "--reason", "a test"]).code, 0);
    assert_eq!(run.wait().code, 76);
    assert!(!is_alive(service.0));

    let (run, service) = start(&agent, "-o", "sleep 600 & echo $!; kill -9 $$");
    assert_eq!(run.wait().code, 137);
    assert!(!is_alive(service.0));

    let (run, service) = start(&agent, "-o", script);
    run.signal(Signal::KILL);
    wait_for("the end of the service", || (!is_alive(service.0)).then_some(()));
}

/// A service that inherited the streams twice would keep a pipe open after it has closed its own.
#[test]
#[cfg(target_os = "linux")]
fn command_inherits_each_stream_once() {
    let agent = SingleAgent::start("20s");
    let output = agent.output(&["run", "x", "--", "sh", "-c", "ls -l /proc/$$/fd; true"]);
    assert_eq!(output.stdout.matches("/stdout").count(), 1, "{output:?}");
}
