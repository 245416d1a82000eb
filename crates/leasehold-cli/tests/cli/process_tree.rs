//! Which processes end with the command, which don't, and what happens to the lease if one can't be killed.

#![cfg(target_os = "linux")]

use std::{
    fs,
    io::Read as _,
    os::unix::{fs::PermissionsExt as _, process::CommandExt as _},
    path::Path,
    process::Stdio,
    time::Duration,
};

use rustix::process::{Pid, Signal, geteuid, kill_process};

use crate::{
    harness::{
        LONG_TTL, Process, SHORT_TTL, command, default_secret, is_alive, pause, proc_stat, program_path,
        report_skipped, wait_for,
    },
    single_agent::SingleAgent,
};

fn read_pid(path: &Path) -> Option<i32> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Kills a process when dropped.
struct KillOnDrop(i32);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        if running_threads(self.0) > 0 {
            let _ = kill_process(Pid::from_raw(self.0).unwrap(), Signal::KILL);
        }
    }
}

fn running_threads(pid: i32) -> usize {
    let Some(fields) = proc_stat(pid) else { return 0 };
    let threads: usize = fields[17].parse().unwrap();
    // The main thread may have ended before the others.
    threads.saturating_sub(usize::from(fields[0] == "Z"))
}

#[test]
fn a_process_without_its_main_thread_ends_with_the_command() {
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("zombie-leader");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cli/zombie_leader.c");
    let mut compiler = command("cc");
    compiler.arg("-pthread").arg("-o").arg(&program).arg(source);
    if !compiler.status().is_ok_and(|status| status.success()) {
        return report_skipped("a process that looks like a zombie", "needs a C compiler");
    }
    let agent = SingleAgent::start(LONG_TTL);
    let file = dir.path().join("pid");
    let script = "$PROGRAM $FILE & while ! test -s $FILE; do sleep 0.01; done; sleep 0.3; exit 3";
    let mut run = agent.command(&["run", "x", "--grace", "100ms", "--", "sh", "-c", script]);
    let run = Process::spawn(run.env("PROGRAM", program).env("FILE", &file));
    let pid = wait_for("the process", || read_pid(&file));
    let _killed = KillOnDrop(pid);
    wait_for("the end of its main thread", || (!is_alive(pid)).then_some(()));
    assert_eq!(run.wait().code, 3);
    assert_eq!(running_threads(pid), 0);
}

/// A shell that replaces itself by `run` leaves its own children to it.
#[test]
fn processes_older_than_the_command_are_not_ended() {
    let agent = SingleAgent::start(LONG_TTL);
    for (then, code) in [("exit 4", 4), ("kill -9 $PPID; sleep 600", 1)] {
        let dir = tempfile::tempdir().unwrap();
        let script = "sh -c 'echo $$ > $DIR/child; sleep 600 & echo $! > $DIR/grandchild; wait' &
            while ! test -s $DIR/grandchild; do sleep 0.01; done
            exec $PROGRAM run x -- sh -c \"$COMMAND\"";
        let mut shell = command("sh");
        shell.args(["-c", script]).env("DIR", dir.path()).env("COMMAND", then);
        shell.env("PROGRAM", program_path()).env("LEASEHOLD_CONNECT", &agent.address);
        let run = Process::spawn(&mut shell);
        let [child, grandchild] =
            ["child", "grandchild"].map(|file| wait_for(file, || read_pid(&dir.path().join(file))));
        let _killed = (KillOnDrop(child), KillOnDrop(grandchild));
        assert_eq!(run.wait().code, code);
        assert!(is_alive(child) && is_alive(grandchild));
    }
}

#[test]
fn the_lease_is_kept_while_a_process_cannot_be_killed() {
    check_process_of_another_user(false);
}

#[test]
fn the_lease_is_kept_while_a_hidden_process_cannot_be_killed() {
    check_process_of_another_user(true);
}

/// `run` can't kill a child that has become another user's. `/proc` may hide it, too.
fn check_process_of_another_user(is_hidden: bool) {
    const NOBODY: u32 = 65_534;
    let dir = tempfile::tempdir().unwrap();
    let set_mode = |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    // A program that runs as root, whoever starts it.
    let program = dir.path().join("setpriv");
    let is_copied = ["/usr/bin/setpriv", "/bin/setpriv"].iter().any(|path| fs::copy(path, &program).is_ok());
    let nobody_can_run_leasehold = || {
        let mut version = command(program_path());
        version.arg("--version").uid(NOBODY).stdout(Stdio::null());
        version.status().is_ok_and(|status| status.success())
    };
    if !geteuid().is_root() || !is_copied || !nobody_can_run_leasehold() {
        let needs = "needs root, setpriv, and a target directory that every user can read";
        return report_skipped("a process of another user", needs);
    }
    set_mode(dir.path(), 0o777);
    set_mode(&program, 0o4755);
    let agent = SingleAgent::start(SHORT_TTL);
    let file = dir.path().join("pid");
    let script = "$PROGRAM --reuid 0 --regid 0 --clear-groups sh -c 'echo $$ > $FILE; exec sleep 600' &
        while ! test -s $FILE; do sleep 0.01; done; exit 3";
    let run = ["run", "x", "--grace", "100ms", "--", "sh", "-c", script];
    let as_nobody = "exec setpriv --reuid 65534 --regid 65534 --clear-groups \"$@\"";
    let hidden = format!("mount -t proc -o hidepid=2 proc /proc && {as_nobody}");
    let can_hide = command("unshare")
        .args(["-m", "sh", "-c", "mount -t proc -o hidepid=2 proc /proc"])
        .status()
        .is_ok_and(|status| status.success());
    if is_hidden && !can_hide {
        return report_skipped("a process that /proc hides", "needs the right to mount /proc");
    }
    let mut command = command(if is_hidden { "unshare" } else { "sh" });
    if is_hidden {
        command.args(["-m", "sh"]);
    }
    command.args(["-c", if is_hidden { &hidden } else { as_nobody }, "sh"]);
    command.arg(program_path()).args(run);
    command.env("LEASEHOLD_CONNECT", &agent.address).env("PROGRAM", &program).env("FILE", &file);
    command.env("LEASEHOLD_SECRET", default_secret());

    // `run` keeps the lease beyond its ttl, until the process has ended.
    let _ = fs::remove_file(&file);
    let run = Process::spawn(&mut command);
    let pid = wait_for("the process", || read_pid(&file));
    let survivor = KillOnDrop(pid);
    let next = agent.queue("x", "next", &[]);
    wait_for("`run` to report it", || {
        run.stderr().contains(&format!("can't kill process {pid} ")).then_some(())
    });
    pause(Duration::from_secs(5));
    assert!(is_alive(pid) && !next.stdout().contains("started"), "two commands at once");
    drop(survivor);
    assert_eq!(run.wait().code, 3);
    wait_for("the next one", || next.stdout().contains("started").then_some(()));
    next.signal(Signal::TERM);
    next.wait();

    // If `run` has to end earlier, it doesn't release the lease.
    fs::remove_file(&file).unwrap();
    let run = Process::spawn(&mut command);
    let pid = wait_for("the process", || read_pid(&file));
    let _survivor = KillOnDrop(pid);
    wait_for("`run` to report it", || run.stderr().contains("can't kill").then_some(()));
    run.signal(Signal::TERM);
    let output = run.wait();
    assert_eq!(output.code, 76, "{output:?}");
    assert!(output.stderr.contains("not released"), "{output:?}");
    wait_for("the lease to expire", || (agent.json(&["holder", "x"])["held"] == false).then_some(()));
}

#[test]
fn a_command_that_changes_the_user_is_refused_unless_run_is_root() {
    let agent = SingleAgent::start(LONG_TTL);
    let mut command = agent.command(&["run", "x", "--", "/usr/bin/sudo", "-n", "true"]);
    if geteuid().is_root() {
        command.uid(65_534).gid(65_534);
    }
    if command.stdin(Stdio::null()).output().is_err() {
        return report_skipped("sudo as a command", "needs a target directory that every user can read");
    }
    let output = Process::spawn(&mut command).wait();
    assert_eq!(output.code, 2, "{output:?}");
    assert!(output.stderr.contains("sudo leasehold run"), "{output:?}");
}

/// Finding the command's processes among many takes time, and SIGKILL must not be late for that.
#[test]
fn the_command_ends_in_time_among_many_processes() {
    const PROCESSES: usize = 2_000;
    let agent = SingleAgent::start("1100ms");
    // They wait for input, and end when it ends.
    let script =
        "i=0; while test $i -lt $COUNT; do { read line <&3; } & i=$((i+1)); done 3<&0; echo up; wait";
    let mut others = command("sh")
        .args(["-c", script])
        .env("COUNT", PROCESSES.to_string())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    others.stdout.as_mut().unwrap().read_exact(&mut [0; 3]).unwrap();
    // Heartbeats every few milliseconds, without starting a process.
    let script =
        "trap '' TERM; echo started; while :; do read now rest < /proc/uptime; echo $now >> $FILE; done";
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("heartbeats");
    for _ in 0..2 {
        let mut run = agent.command(&["run", "x", "--grace", "0", "--", "sh", "-c", script]);
        let run = Process::spawn(run.env("FILE", &file));
        wait_for("the command to start", || run.stdout().contains("started").then_some(()));
        let next_script = "read now rest < /proc/uptime; echo $now; sleep 600 & wait";
        let next = agent.spawn(&["run", "x", "--", "sh", "-c", next_script]);
        agent.wait_for_waiters("x", 1);
        run.signal(Signal::STOP);
        let next_start: f64 = wait_for("the next one", || next.stdout().trim().parse().ok());
        pause(Duration::from_millis(500));
        let heartbeats = fs::read_to_string(&file).unwrap();
        // The last line may be incomplete.
        let (complete, _) = heartbeats.rsplit_once('\n').unwrap();
        let last: f64 = complete.lines().next_back().unwrap().parse().unwrap();
        assert!(last <= next_start, "alive {} s after the next one has started", last - next_start);
        run.signal(Signal::CONT);
        assert_eq!(run.wait().code, 76);
        next.signal(Signal::TERM);
        next.wait();
    }
    drop(others.stdin.take());
    others.wait().unwrap();
}
