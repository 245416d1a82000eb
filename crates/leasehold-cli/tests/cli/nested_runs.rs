//! A `run` in the command of another one is the same program for the order of the queue. No other `run` is.

use std::fs;

use rustix::process::Signal;

use crate::{
    harness::{Process, leasehold, program_path, wait_for},
    single_agent::SingleAgent,
};

#[test]
fn inner_run_passes_a_set_that_waits_for_the_outer_one() {
    let agent = SingleAgent::start("60s");
    let go = agent.path("go");
    let script =
        r#"echo started; until [ -e "$GO" ]; do sleep 0.05; done; "$0" run b -- "$0" run c -- echo inner"#;
    let outer = ["run", "a", "--", "sh", "-c", script, program_path()];
    let outer = Process::spawn(agent.command(&outer).env("GO", &go));
    wait_for("the outer command", || outer.stdout().contains("started").then_some(()));
    let set = agent.spawn(&["run", "a", "b", "c", "--", "true"]);
    agent.wait_for_waiters("b", 1);
    fs::write(go, "").unwrap();
    let output = outer.wait();
    assert_eq!((output.code, output.stdout.as_str()), (0, "started\ninner\n"), "{output:?}");
    set.wait().assert(0, &[]);
}

/// All users of a ticket have the same name.
#[test]
fn run_with_the_same_name_as_the_holder_waits_behind_the_set() {
    let agent = SingleAgent::start("60s");
    let holder = agent.hold("a", "billing", &[]);
    let set = agent.queue("b", "set", &["a"]);
    let namesake = agent.queue("b", "billing", &[]);
    assert_eq!(agent.json(&["holder", "b"])["queue"][1]["agent"], "billing");
    holder.signal(Signal::TERM);
    wait_for("the set", || set.stdout().contains("started").then_some(()));
    assert_eq!(namesake.stdout(), "");
}

#[test]
fn invalid_program_is_refused_with_the_name_of_its_variable() {
    let mut run = leasehold(&["run", "a", "--", "true"]);
    let output = Process::spawn(run.env("LEASEHOLD_PROGRAM_ID", "x".repeat(1000))).wait();
    output.assert(2, &["LEASEHOLD_PROGRAM_ID is not a valid name"]);
}

/// The command line of `run`s with these arguments, each in the command of the one before.
fn nested(runs: &[&str]) -> Vec<String> {
    let line = runs.iter().map(|args| format!("run {args} --")).collect::<Vec<_>>();
    let line = line.join(&format!(" {} ", program_path())) + " echo inner";
    line.split(' ').map(str::to_owned).collect()
}

#[test]
fn inner_run_fails_if_an_outer_one_excludes_it() {
    let agent = SingleAgent::start("60s");
    for runs in [
        &["a", "a"][..],
        &["a", "a --no-wait"],
        &["a", "a --shared --wait 1h"],
        &["a --shared", "a"],
        &["x", "a", "y", "b a"],
        &["--subtree a", "a/b"],
        &["a/b", "--subtree a"],
        &["a b", "--any a b"],
        &["a --permits 2", "a --permits 2", "a --permits 2"],
    ] {
        let output = Process::spawn(&mut agent.command(&nested(runs))).wait();
        assert!(
            output.code == 75 && output.stderr.contains("a `run` around this one"),
            "{runs:?}: {output:?}"
        );
    }
}

#[test]
fn inner_run_waits_for_others_than_the_outer_one() {
    let agent = SingleAgent::start("60s");
    for (held, runs) in
        [(&[][..], ["b", "--any b a"]), (&["--permits", "2"], ["a --permits 2", "a --permits 2"])]
    {
        let holder = agent.hold("a", "other", held);
        let run = Process::spawn(&mut agent.command(&nested(&runs)));
        wait_for("the report of the wait", || run.stderr().contains("waiting for").then_some(()));
        holder.signal(Signal::TERM);
        let output = run.wait();
        assert_eq!((output.code, output.stdout.as_str()), (0, "inner\n"), "{runs:?}: {output:?}");
    }
}

#[test]
fn inner_reader_behind_a_writer_fails_and_the_writer_keeps_its_place() {
    let agent = SingleAgent::start("60s");
    let go = agent.path("go");
    let script =
        r#"echo started; until [ -e "$GO" ]; do sleep 0.05; done; "$0" run --shared a -- echo inner"#;
    let outer = ["run", "--shared", "a", "--", "sh", "-c", script, program_path()];
    let outer = Process::spawn(agent.command(&outer).env("GO", &go));
    wait_for("the outer command", || outer.stdout().contains("started").then_some(()));
    let writer = agent.queue("a", "writer", &[]);
    fs::write(go, "").unwrap();
    outer.wait().assert(75, &["writer is earlier in the queue, and waits for the `run` around this one"]);
    wait_for("the writer", || writer.stdout().contains("started").then_some(()));
}

#[test]
fn run_that_the_outer_command_leaves_running_gets_the_name_afterwards() {
    let agent = SingleAgent::start("60s");
    let (go, log) = (agent.path("go"), agent.path("log"));
    let script = r#""$0" run a -- echo inner >"$LOG" 2>&1 & until [ -e "$GO" ]; do sleep 0.05; done"#;
    let outer = ["run", "--leave-running", "a", "--", "sh", "-c", script, program_path()];
    let outer = Process::spawn(agent.command(&outer).env("GO", &go).env("LOG", &log));
    let logged = |text| fs::read_to_string(&log).ok()?.contains(text).then_some(());
    wait_for("the warning", || logged("`run --leave-running` around this one"));
    fs::write(go, "").unwrap();
    outer.wait().assert(0, &[]);
    wait_for("the inner command", || logged("inner\n"));
}
