//! Unusual ways to start the program: with ignored signals, with closed standard streams, or in another PID namespace.

use std::time::Duration;

use rustix::process::Signal;

#[cfg(target_os = "linux")]
use crate::harness::report_skipped;
use crate::{
    harness::{
        LONG_TTL, NO_EARLIER_CLUSTER, Process, command, free_addresses, pause, program_path, wait_for,
    },
    single_agent::SingleAgent,
};

/// A shell command that starts the program with these changes.
fn leasehold_after(setup: &str, args: &[&str]) -> std::process::Command {
    let mut shell = command("sh");
    shell.args(["-c", &format!("{setup} exec \"$0\" \"$@\""), program_path()]).args(args);
    shell
}

/// `nohup` ignores SIGHUP, and a script ignores SIGINT and SIGQUIT in its background jobs.
#[test]
fn ignored_signals_stay_ignored_in_run_and_in_its_command() {
    let agent = SingleAgent::start(LONG_TTL);
    let args = ["run", "x", "--connect", &agent.address, "--", "sh", "-c", "echo started; sleep 0.5; exit 3"];
    let run = Process::spawn(&mut leasehold_after("trap '' HUP INT QUIT;", &args));
    wait_for("the command to start", || run.stdout().contains("started").then_some(()));
    for signal in [Signal::HUP, Signal::INT, Signal::QUIT] {
        run.signal(signal);
    }
    assert_eq!(run.wait().code, 3);

    // The same while it waits for the lease. SIGTERM still ends it.
    let _holder = agent.hold("x", "holder", &[]);
    let mut run = Process::spawn(&mut leasehold_after("trap '' HUP INT QUIT;", &args));
    agent.wait_for_waiters("x", 1);
    for signal in [Signal::HUP, Signal::INT, Signal::QUIT] {
        run.signal(signal);
    }
    pause(Duration::from_millis(300));
    assert!(run.is_running());
    run.signal(Signal::TERM);
    assert_eq!(run.wait().code, 128 + 15);
}

/// Some programs start others with SIGCHLD ignored. Then the system would reap the command, and its end would go
/// unnoticed.
#[test]
fn run_works_if_sigchld_was_ignored() {
    let agent = SingleAgent::start(LONG_TTL);
    let args = ["run", "x", "--connect", &agent.address, "--", "sh", "-c", "exit 3"];
    let output = Process::spawn(&mut leasehold_after("trap '' CHLD;", &args)).wait();
    assert_eq!(output.code, 3, "{output:?}");
}

#[test]
fn agent_and_run_work_with_closed_standard_streams() {
    let [address] = free_addresses();
    let args = ["agent", "--name", "a", "--listen", &address, "--founder", &address];
    let dir = tempfile::tempdir().unwrap();
    let agent = Process::spawn(
        leasehold_after("exec <&- 2>&-;", &args).args(NO_EARLIER_CLUSTER).arg("--data-dir").arg(dir.path()),
    );
    wait_for("the agent", || agent.stdout().starts_with("ready ").then_some(()));
    let args = ["run", "x", "--connect", &address, "--", "sh", "-c", "echo started"];
    let output = Process::spawn(&mut leasehold_after("exec <&- 2>&-;", &args)).wait();
    assert_eq!((output.code, output.stdout.as_str()), (0, "started\n"), "{output:?}");
    let args = ["run", "x", "--connect", &address, "--", "sh", "-c", "exit 4"];
    assert_eq!(Process::spawn(&mut leasehold_after("exec <&- >&- 2>&-;", &args)).wait().code, 4);
    agent.signal(Signal::TERM);
    assert_eq!(agent.wait().code, 0);
}

/// There, the process group of the parent has the id 0. Without `--mount-proc`, `/proc` shows the processes outside.
#[test]
#[cfg(target_os = "linux")]
fn run_works_in_another_pid_namespace() {
    let agent = SingleAgent::start(LONG_TTL);
    for flags in [&["--pid", "--fork"][..], &["--pid", "--fork", "--mount-proc"]] {
        if !command("unshare").args(flags).arg("true").output().is_ok_and(|output| output.status.success()) {
            return report_skipped("`run` in another PID namespace", "needs root and unshare");
        }
        let mut run = command("unshare");
        run.args(flags).args([program_path(), "run", "x", "--connect", &agent.address]);
        let output = Process::spawn(run.args(["--", "sh", "-c", "sleep 600 & exit 3"])).wait();
        assert_eq!(output.code, 3, "{flags:?}: {output:?}");
    }
}
