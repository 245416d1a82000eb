//! The command and all its descendants end with the lease, whichever process is killed or stopped.

use std::{
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use rustix::process::Signal;
use tempfile::TempDir;

use crate::{
    harness::{
        Cluster, LONG_TTL, Process, SHORT_TTL, is_alive, parent_of, pause, proc_stat, send_signal, wait_for,
    },
    single_agent::SingleAgent,
};

/// A command with an orphan, and with a daemon that leaves the group and the session. All of them ignore SIGTERM and
/// write their process ids to files.
const STUBBORN_COMMAND: &str = "
trap '' TERM
echo $$ > $DIR/command
(sh -c 'echo $$ > $DIR/orphan; exec sleep 600' &) &
(setsid sh -c 'sh -c \"echo \\$\\$ > $DIR/daemon; exec sleep 600\" &' &) &
while ! test -s $DIR/orphan -a -s $DIR/daemon; do sleep 0.01; done
echo started
";
const KEEP_RUNNING: &str = "while :; do sleep 0.05; done";

/// The files with the process ids.
struct Pids(TempDir);

impl Pids {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self) -> PathBuf {
        self.0.path().to_owned()
    }

    /// The process ids of the command, the orphan and the daemon, once all have started.
    #[track_caller]
    fn wait_started(&self, run: &Process) -> [i32; 3] {
        wait_for("all processes", || run.stdout().contains("started").then_some(()));
        let read = |file: &str| fs::read_to_string(self.path().join(file)).unwrap().trim().parse().unwrap();
        let pids = ["command", "orphan", "daemon"].map(read);
        assert!(pids.iter().all(|&pid| is_alive(pid)), "{pids:?}");
        pids
    }
}

/// Kills the processes if the test has failed.
impl Drop for Pids {
    fn drop(&mut self) {
        let variable = format!("DIR={}\0", self.path().display());
        for file in fs::read_dir(self.path()).unwrap() {
            let Ok(pid) = fs::read_to_string(file.unwrap().path()).unwrap().trim().parse() else { continue };
            // The process id may have been reused.
            if fs::read_to_string(format!("/proc/{pid}/environ")).is_ok_and(|all| all.contains(&variable)) {
                send_signal(pid, Signal::KILL);
            }
        }
    }
}

fn group_and_session(pid: i32) -> (String, String) {
    let fields = proc_stat(pid).unwrap();
    (fields[2].clone(), fields[3].clone())
}

fn all_ended(pids: &[i32]) -> Option<()> {
    (!pids.iter().any(|&pid| is_alive(pid))).then_some(())
}

/// Starts the command above, which then does this.
fn run_stubborn(agent: &SingleAgent, options: &[&str], then: &str) -> (Process, Pids) {
    let pids = Pids::new();
    let script = format!("{STUBBORN_COMMAND}{then}");
    let args = [&["run", "x"], options, &["--", "sh", "-c", &script]].concat();
    (Process::spawn(agent.command(&args).env("DIR", pids.path())), pids)
}

#[test]
fn processes_that_the_command_leaves_behind_are_ended() {
    let agent = SingleAgent::start(LONG_TTL);
    let end_on_request = "until test -e $DIR/end; do sleep 0.01; done; exit 7";
    let (run, pids) = run_stubborn(&agent, &["--grace", "300ms"], end_on_request);
    let [command, orphan, daemon] = pids.wait_started(&run);
    let (group, session) = group_and_session(command);
    assert_eq!(group_and_session(orphan), (group.clone(), session.clone()));
    let of_daemon = group_and_session(daemon);
    assert!(of_daemon.0 != group && of_daemon.1 != session, "the daemon must have left both");
    let requested = Instant::now();
    fs::write(pids.path().join("end"), "").unwrap();
    wait_for("the end of the command", || all_ended(&[command]));
    wait_for("the end of the others", || all_ended(&[orphan, daemon]));
    assert!(requested.elapsed() >= Duration::from_millis(300), "they have the grace period");
    let output = run.wait();
    assert_eq!(output.code, 7);
    assert!(output.stderr.contains("they are ended"), "{output:?}");
}

/// Starts a shell that becomes a daemon, and returns its process id.
fn run_daemon(agent: &SingleAgent) -> (Process, i32) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("pid");
    let script = "setsid sh -c 'echo $$ > $FILE; while :; do sleep 0.1; done' & exit 0";
    let run = Process::spawn(agent.command(&["run", "x", "--", "sh", "-c", script]).env("FILE", &file));
    let pid = wait_for("the daemon", || fs::read_to_string(&file).ok()?.trim().parse().ok());
    let note = format!("\"sh\" ({pid})");
    wait_for("`run` to report it", || run.stderr().contains(&note).then_some(()));
    (run, pid)
}

#[test]
fn the_lease_is_kept_while_a_daemon_of_the_command_runs() {
    let agent = SingleAgent::start(SHORT_TTL);
    let (run, daemon) = run_daemon(&agent);
    pause(Duration::from_secs(5));
    assert!(is_alive(daemon) && agent.json(&["holder", "x"])["held"] == true);
    send_signal(daemon, Signal::TERM);
    assert_eq!(run.wait().code, 0, "the code is that of the command");
    assert_eq!(agent.json(&["holder", "x"])["held"], false);

    let (run, daemon) = run_daemon(&agent);
    run.kill();
    wait_for("the end of the daemon", || all_ended(&[daemon]));
}

#[test]
fn the_command_ends_when_run_is_killed() {
    let agent = SingleAgent::start(LONG_TTL);
    let (run, pids) = run_stubborn(&agent, &["--grace", "300ms"], KEEP_RUNNING);
    let all = pids.wait_started(&run);
    let guard = parent_of(all[0]);
    run.kill();
    wait_for("the end of all processes", || all_ended(&all));
    wait_for("the end of the guard", || all_ended(&[guard]));
}

#[test]
fn the_command_ends_when_run_is_stopped() {
    let agent = SingleAgent::start("8s");
    let (run, pids) = run_stubborn(&agent, &[], KEEP_RUNNING);
    let all = pids.wait_started(&run);
    let stopped = Instant::now();
    run.signal(Signal::STOP);
    wait_for("the end of all processes", || all_ended(&all));
    assert!(stopped.elapsed() < Duration::from_secs(8), "{:?}", stopped.elapsed());
    run.signal(Signal::CONT);
    assert_eq!(run.wait().code, 76);
}

#[test]
fn the_command_ends_when_the_guard_is_killed() {
    let agent = SingleAgent::start("20s");
    let (run, pids) = run_stubborn(&agent, &[], KEEP_RUNNING);
    let all = pids.wait_started(&run);
    send_signal(parent_of(all[0]), Signal::KILL);
    let output = run.wait();
    assert_eq!(output.code, 1, "{output:?}");
    assert!(output.stderr.contains("guard process was killed"), "{}", output.stderr);
    assert_eq!(all_ended(&all), Some(()));
    assert_eq!(agent.json(&["holder", "x"])["held"], false, "the lease is released");
}

#[test]
fn the_command_ends_when_the_guard_is_stopped_and_no_agent_answers() {
    let cluster = Cluster::start_one("8s");
    let pids = Pids::new();
    let script = format!("{STUBBORN_COMMAND}{KEEP_RUNNING}");
    let mut command = cluster.command(&["run", "x", "--", "sh", "-c", &script]);
    let run = Process::spawn(command.env("DIR", pids.path()));
    let all = pids.wait_started(&run);
    send_signal(parent_of(all[0]), Signal::STOP);
    cluster.signal_all(Signal::STOP);
    let silent = Instant::now();
    wait_for("the end of all processes", || all_ended(&all));
    assert!(silent.elapsed() < Duration::from_secs(8), "{:?}", silent.elapsed());
    cluster.signal_all(Signal::CONT);
    assert_eq!(run.wait().code, 76);
}

/// The clock that the command below prints, in seconds.
fn uptime() -> f64 {
    fs::read_to_string("/proc/uptime").unwrap().split(' ').next().unwrap().parse().unwrap()
}

#[test]
fn the_grace_period_is_cut_only_if_it_does_not_fit_into_the_ttl() {
    let cluster = Cluster::start_one(SHORT_TTL);
    let script = "trap 'read now rest < /proc/uptime; echo terminated $now' TERM; echo started; \
                  while :; do read now rest < /proc/uptime; echo $now; sleep 0.05; done";
    // The requested grace period, and whether it is cut.
    let cases = [("1h", true), ("400ms", false), ("0s", false)];
    let runs = cases.map(|(grace, ..)| {
        let args = ["run", grace, "--grace", grace, "--", "sh", "-c", script];
        let run = Process::spawn(&mut cluster.command(&args));
        wait_for("the command to start", || run.stdout().contains("started").then_some(()));
        run
    });
    cluster.signal_all(Signal::STOP);
    let silent = uptime();
    wait_for("the losses", || {
        runs.iter().all(|run| run.stderr().contains("not renewed in time")).then_some(())
    });
    wait_for("the end of the commands", || {
        let lengths = || runs.each_ref().map(|run| run.stdout().len());
        let before = lengths();
        pause(Duration::from_millis(300));
        (lengths() == before).then_some(())
    });
    cluster.signal_all(Signal::CONT);
    for (run, (grace, is_cut)) in runs.into_iter().zip(cases) {
        let output = run.wait();
        assert_eq!(output.code, 76, "{output:?}");
        let last: f64 = output.stdout.lines().filter_map(|line| line.parse().ok()).next_back().unwrap();
        assert!(last < silent + 4.0, "--grace {grace}: alive {} s after the last renewal", last - silent);
        assert!(grace == "0s" || output.stdout.contains("terminated"), "--grace {grace}: no time to react");
        assert_eq!(output.stderr.contains("it is shortened to"), is_cut, "{}", output.stderr);
    }
}
