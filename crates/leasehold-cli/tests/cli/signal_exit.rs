//! A signal that ends the wait or the command also ends `run`. Shells and systemd tell that from an exit code.

#![cfg(target_os = "linux")]

use rustix::process::Signal;

use crate::{
    harness::{
        Cluster, LONG_TTL, Orphan, Process, command, free_addresses, is_alive, leasehold, program_path,
        report_skipped, wait_for,
    },
    single_agent::SingleAgent,
};

const ENDING_SIGNALS: [Signal; 4] = [Signal::INT, Signal::QUIT, Signal::TERM, Signal::HUP];

fn wait_started(run: &Process) {
    wait_for("the command to start", || run.stdout().contains("started").then_some(()));
}

#[track_caller]
fn assert_ends_by(run: Process, signal: Signal) {
    run.signal(signal);
    let output = run.wait();
    let is_typed = [Signal::INT, Signal::QUIT].contains(&signal);
    let expected = (128 + signal.as_raw(), is_typed.then_some(signal.as_raw()));
    assert_eq!((output.code, output.signal), expected, "{output:?}");
}

/// systemd counts the exit code 143 as a failure, unless the unit says otherwise.
#[test]
fn sigterm_ends_run_as_the_main_process_of_a_systemd_service() {
    let agent = SingleAgent::start("60s");
    for (pid, signal) in [("$$", Some(Signal::TERM.as_raw())), ("1", None)] {
        let mut unit = command("sh");
        unit.args(["-c", &format!("SYSTEMD_EXEC_PID={pid} exec \"$@\""), "sh", program_path()]);
        unit.args([
            "run",
            "x",
            "--connect",
            &agent.address,
            "--",
            "sh",
            "-c",
            "echo started; exec sleep 600",
        ]);
        let run = Process::spawn(&mut unit);
        wait_started(&run);
        run.signal(Signal::TERM);
        let output = run.wait();
        assert_eq!((output.code, output.signal), (143, signal), "{output:?}");
    }
}

#[test]
fn signal_ends_run_while_it_waits_for_the_cluster_or_the_lease() {
    let agent = SingleAgent::start("20s");
    let _holder = agent.hold("x", "holder", &[]);
    for signal in ENDING_SIGNALS {
        assert_ends_by(agent.queue("x", "waiter", &[]), signal);
        agent.wait_for_waiters("x", 0);
    }
    let [nobody] = free_addresses();
    let run = Process::spawn(&mut leasehold(&["run", "x", "--connect", &nobody, "--", "true"]));
    wait_for("the wait", || run.stderr().contains("waiting for the cluster").then_some(()));
    assert_ends_by(run, Signal::TERM);
}

#[test]
fn signal_ends_run_after_its_command_and_the_release() {
    let agent = SingleAgent::start("60s");
    for signal in ENDING_SIGNALS {
        let run = agent.spawn(&["run", "x", "--", "sh", "-c", "ulimit -c 0; echo started; exec sleep 600"]);
        wait_started(&run);
        assert_ends_by(run, signal);
        assert_eq!(agent.json(&["holder", "x"])["held"], false);
    }
    // A Java program exits like this.
    let run =
        agent.spawn(&["run", "x", "--", "sh", "-c", "trap 'exit 143' TERM; echo started; sleep 600 & wait"]);
    wait_started(&run);
    assert_ends_by(run, Signal::TERM);
}

#[test]
fn run_exits_with_a_code_if_it_got_no_signal_itself() {
    let agent = SingleAgent::start("20s");
    for (script, code) in [("kill -INT $$", 130), ("kill -TERM 0", 143), ("exit 130", 130)] {
        let output = agent.output(&["run", "x", "--", "sh", "-c", script]);
        assert_eq!((output.code, output.signal), (code, None), "{script}");
    }
}

#[test]
fn ctrl_c_ends_run_while_the_release_gets_no_answer() {
    let cluster = Cluster::start_one(LONG_TTL);
    let end = cluster.path("end");
    let script = "echo started; while ! test -e $END; do sleep 0.01; done";
    let mut run = Process::spawn(cluster.command(&["run", "x", "--", "sh", "-c", script]).env("END", &end));
    wait_started(&run);
    cluster.signal_all(Signal::STOP);
    std::fs::write(end, "").unwrap();
    let children = format!("/proc/{0}/task/{0}/children", run.pid());
    wait_for("the end of the guard", || {
        std::fs::read_to_string(&children).unwrap_or_default().is_empty().then_some(())
    });
    wait_for("the end of `run`", || {
        run.signal(Signal::INT);
        (!run.is_running()).then_some(())
    });
    assert_eq!(run.wait().signal, Some(Signal::INT.as_raw()));
}

#[test]
fn signal_reaches_a_command_that_has_become_a_daemon() {
    let agent = SingleAgent::start("20s");
    let script = "setsid sh -c 'echo $$; while :; do sleep 0.1; done' & exit 0";
    let run = agent.spawn(&["run", "x", "--", "sh", "-c", script]);
    let daemon = Orphan(wait_for("the daemon", || run.stdout().trim().parse().ok()));
    wait_for("`run` to report it", || run.stderr().contains("keeps the lease and waits").then_some(()));
    assert_ends_by(run, Signal::TERM);
    assert!(!is_alive(daemon.0));
}

/// As the first process of a container, `run` can't be ended by its own signal.
#[test]
fn first_process_exits_with_the_code_of_the_signal() {
    let flags = ["--pid", "--fork", "--mount-proc"];
    if !command("unshare").args(flags).arg("true").output().is_ok_and(|output| output.status.success()) {
        return report_skipped("`run` as the first process", "needs root and unshare");
    }
    let agent = SingleAgent::start("20s");
    let mut run = command("unshare");
    run.args(flags).args([program_path(), "run", "x", "--connect", &agent.address]);
    // Inside the new namespace, process 1 is `run`.
    let output = Process::spawn(run.args(["--", "sh", "-c", "kill -TERM 1; exec sleep 600"])).wait();
    assert_eq!((output.code, output.signal), (143, None), "{output:?}");
}

#[test]
fn stopped_agent_exits_with_0_with_or_without_a_majority() {
    let mut cluster = Cluster::start(LONG_TTL);
    for index in 0..3 {
        let agent = cluster.take(index);
        agent.signal(Signal::TERM);
        agent.wait().assert(0, &[]);
    }
    cluster.spawn_agent(0);
    wait_for("the agent to start", || cluster.log(0).contains("waiting for other members").then_some(()));
    let agent = cluster.take(0);
    agent.signal(Signal::TERM);
    agent.wait().assert(0, &[]);
}
