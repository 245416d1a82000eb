//! The watchdog of `run`: the command is dead before the next grant, even if `run` and its guard are stopped with it.

#![cfg(target_os = "linux")]

use std::{fs, os::unix::fs::PermissionsExt as _, time::Duration};

use rustix::process::Signal;

use crate::{
    harness::{
        LONG_TTL, Orphan, Process, SHORT_TTL, command, has_tool, is_alive, parent_of, pause, program_path,
        send_signal, wait_for,
    },
    single_agent::SingleAgent,
};

/// Each of these starts the words after it, and the first word is its tool.
const LAUNCHERS: [&[&str]; 8] = [
    &["env"],
    &["sh", "-c", r#""$@"; true"#, "sh"],
    &["timeout", "600"],
    &["setsid", "sh", "-c", r#""$@"; true"#, "sh"],
    &[
        "python3",
        "-c",
        "import os, sys, threading as t; t.Thread(target=os.execvp, args=(sys.argv[1], sys.argv[1:])).start()",
    ],
    // The command joins a group that its child leads.
    &[
        "python3",
        "-c",
        "import os, subprocess as s, sys\n\
         child = s.Popen('true', preexec_fn=os.setpgrp); os.setpgid(0, child.pid); os.execvp(sys.argv[1], sys.argv[1:])",
    ],
    // A descendant makes a session, as under `su -c`.
    &["setsid", "--fork", "--wait"],
    &["setpriv", "--reuid", "65534"],
];

#[test]
fn writer_is_killed_before_the_next_grant_although_all_processes_are_stopped() {
    let agent = SingleAgent::start(SHORT_TTL);
    let is_usable = |launcher: &&[&str]| {
        has_tool("a launcher under the watchdog", launcher[0])
            && (launcher[0] != "setpriv" || rustix::process::geteuid().is_root())
    };
    let mut runs = Vec::new();
    for (index, launcher) in LAUNCHERS.into_iter().filter(is_usable).enumerate() {
        let name = format!("x{index}");
        // SIGHUP would also end a stopped process whose group has lost its parent.
        let writer = ["sh", "-c", "trap '' HUP; echo $$; exec sleep 600"];
        let run = agent.spawn(&[&["run", &name, "--"], launcher, &writer].concat());
        let writer = Orphan(wait_for(launcher, || run.stdout().trim().parse().ok()));
        runs.push((name, launcher, run, writer));
    }

    // Renewals postpone the kill.
    pause(Duration::from_secs(5));
    for (_, launcher, run, writer) in &mut runs {
        assert!(is_alive(writer.0) && run.is_running(), "{launcher:?}");
        run.signal(Signal::STOP);
        let mut process = writer.0;
        while process != run.pid() {
            send_signal(process, Signal::STOP);
            process = parent_of(process);
        }
    }

    for (name, launcher, run, writer) in runs {
        let state = format!("grep -s State /proc/{}/status; exit 0", writer.0);
        let next = agent.output(&["run", &name, "--", "sh", "-c", &state]);
        assert!(next.code == 0 && !next.stdout.contains("stopped"), "{launcher:?}: {next:?}");
        wait_for(launcher, || (!is_alive(writer.0)).then_some(()));

        run.signal(Signal::CONT);
        assert_eq!(run.wait().code, 76);
    }
}

#[test]
fn run_names_the_watchdog_that_has_killed_a_frozen_guard() {
    let agent = SingleAgent::start(SHORT_TTL);

    // Mostly before, and after, the guard has reported the start.
    for script in ["kill -STOP $PPID; exec sleep 600", "sleep 1; kill -STOP $PPID; exec sleep 600"] {
        agent
            .output(&["run", "x", "--", "sh", "-c", script])
            .assert(76, &["the watchdog has killed the command"]);
    }
}

#[test]
fn refused_watchdog_is_an_error_only_with_the_flag() {
    let agent = SingleAgent::start(LONG_TTL);
    let run = |flags: &[&str]| {
        let mut shell = command("bash");
        shell.args(["-c", r#"ulimit -i 0; exec "$@""#, "bash", program_path()]);
        shell.args(["run", "x", "--connect", &agent.address]).args(flags);
        Process::spawn(shell.arg("--").arg(script_without_first_line(&agent)).arg("a b")).wait()
    };

    let output = run(&[]);
    output.assert(3, &["refused its watchdog", "ulimit -i"]);
    assert_eq!(output.stdout, "1 a b\n");

    let output = run(&["--watchdog"]);
    output.assert(1, &["was not started", "refused its watchdog"]);
    assert_eq!(output.stdout, "");
}

fn script_without_first_line(agent: &SingleAgent) -> String {
    // Another process writes it. A child of another test could inherit the open file, and make it busy.
    let path = agent.path("job");
    assert!(
        command("sh")
            .args(["-c", r#"echo 'echo $# "$1"; exit 3' > "$0""#])
            .arg(&path)
            .status()
            .unwrap()
            .success()
    );
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path.display().to_string()
}

#[test]
fn script_without_a_first_line_runs() {
    let agent = SingleAgent::start(LONG_TTL);
    let output = agent.output(&["run", "x", "--", &script_without_first_line(&agent), "a b"]);
    assert_eq!((output.code, output.stdout.as_str(), output.stderr.as_str()), (3, "1 a b\n", ""));
}

#[test]
fn command_has_its_streams_and_exit_code_and_a_failed_start_its_cause() {
    let agent = SingleAgent::start(LONG_TTL);
    let run = |command: &[&str]| agent.output(&[&["run", "x", "--watchdog", "--"], command].concat());

    let output = run(&["sh", "-c", "echo out; echo error >&2; ls /proc/$$/fd; exit 7"]);

    // Its only other file is the pipe of the job.
    let stdout = output.stdout.replacen("\n30\n", "\n", 1);
    let plain =
        Process::spawn(command("sh").args(["-c", "echo out; echo error >&2; ls /proc/$$/fd; exit 7"])).wait();
    assert_eq!((output.code, &stdout, &output.stderr), (7, &plain.stdout, &plain.stderr));

    run(&["no-such-program"]).assert(127, &["can't run", "no-such-program"]);
    run(&["/dev/null"]).assert(126, &["can't run"]);
}
