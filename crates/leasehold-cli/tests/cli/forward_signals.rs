//! `run --forward-signals command`: a service can be reloaded, and its workers go on.

use rustix::process::Signal;

use crate::{
    harness::{LONG_TTL, Orphan, Process, is_alive, wait_for},
    single_agent::SingleAgent,
};

const TO_COMMAND: [&str; 2] = ["--forward-signals", "command"];
const RELOADS: [Signal; 3] = [Signal::HUP, Signal::USR1, Signal::USR2];
/// Prints the process id of its worker, and then a line for each signal.
const SERVICE: &str = "trap 'echo signalled' HUP USR1 USR2 TERM
    sh -c 'echo $$; exec sleep 600' &
    while kill -0 $!; do sleep 0.05; done";

fn start(agent: &SingleAgent, flags: &[&str], script: &str) -> Process {
    agent.spawn(&[&["run", "x"], flags, &["--", "sh", "-c", script]].concat())
}

fn wait_for_worker(run: &Process) -> Orphan {
    Orphan(wait_for("the worker", || run.stdout().split_once('\n')?.0.parse().ok()))
}

#[test]
fn worker_gets_no_signal_until_the_lease_is_lost() {
    let agent = SingleAgent::start(LONG_TTL);
    let run = start(&agent, &TO_COMMAND, SERVICE);
    let worker = wait_for_worker(&run);

    for (earlier, signal) in RELOADS.into_iter().chain([Signal::TERM]).enumerate() {
        run.signal(signal);
        wait_for(signal, || run.stdout().matches("signalled").nth(earlier).map(drop));
        assert!(is_alive(worker.0), "{signal:?}");
    }

    agent.output(&["revoke", "x", "--reason", "a test"]).assert(0, &[]);
    assert_eq!(run.wait().code, 76);
    assert!(!is_alive(worker.0));
}

#[test]
fn worker_gets_the_signal_by_default() {
    let agent = SingleAgent::start(LONG_TTL);
    let run = start(&agent, &[], SERVICE);
    let worker = wait_for_worker(&run);

    run.signal(Signal::HUP);
    assert!(run.wait().stdout.contains("signalled"));
    assert!(!is_alive(worker.0));
}

#[test]
fn waiting_run_ignores_a_reload_but_not_a_stop() {
    let agent = SingleAgent::start(LONG_TTL);
    let holder = start(&agent, &TO_COMMAND, "echo $$; exec sleep 600");
    let _command = wait_for_worker(&holder);
    let reloaded = start(&agent, &TO_COMMAND, "echo taken over");
    let stopped = start(&agent, &TO_COMMAND, "true");
    agent.wait_for_waiters("x", 2);

    for signal in RELOADS {
        reloaded.signal(signal);
    }
    for run in [stopped, holder] {
        run.signal(Signal::TERM);
        assert_eq!(run.wait().code, 143);
    }

    let output = reloaded.wait();
    assert_eq!((output.code, output.stdout.as_str()), (0, "taken over\n"));
}
