//! `--local`: its server process starts and ends by itself, and nothing gives a name two holders.

use std::{
    fs::{self, Permissions},
    os::unix::{fs::PermissionsExt as _, process::CommandExt as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use rustix::process::{Pid, Signal, geteuid, kill_process};
use tempfile::TempDir;

use crate::{
    full_disk::SmallDisk,
    harness::{
        Output, Process, command, is_alive, leasehold, proc_stat, program_path, report_skipped, wait_for,
    },
};

const PRINT_TOKEN: [&str; 4] = ["--", "sh", "-c", "echo $LEASEHOLD_TOKEN"];

/// A directory for the local cluster. Its server is killed when it is dropped.
struct Machine(TempDir);

impl Machine {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn directory(&self) -> PathBuf {
        self.0.path().canonicalize().unwrap().join("local")
    }

    fn spawn(&self, subcommand: &str, args: &[&str]) -> Process {
        Process::spawn(
            leasehold(&[subcommand, "--local"]).args(args).env("LEASEHOLD_LOCAL_DIR", self.directory()),
        )
    }

    fn try_run(&self, args: &[&str]) -> Output {
        self.spawn("run", &[&["--no-wait"], args, &PRINT_TOKEN].concat()).wait()
    }

    /// Holds `a` until [`finish`](Self::finish). Also returns the token.
    fn hold(&self, ttl: &str) -> (Process, u64) {
        let script = "echo $LEASEHOLD_TOKEN; while [ ! -e \"$0\" ]; do sleep 0.05; done";
        let done = self.0.path().join("done");
        let holder =
            self.spawn("run", &["--ttl", ttl, "a", "--", "sh", "-c", script, done.to_str().unwrap()]);
        let token = wait_for("the token", || holder.stdout().strip_suffix('\n')?.parse().ok());
        (holder, token)
    }

    fn finish(&self, holder: Process) -> Output {
        fs::write(self.0.path().join("done"), "").unwrap();
        holder.wait()
    }

    fn server(&self) -> i32 {
        wait_for("one server", || Some(servers(&self.directory())).filter(|all| all.len() == 1))[0]
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        servers(&self.directory()).into_iter().for_each(kill);
    }
}

/// The server processes of a test's directory.
fn servers(directory: &Path) -> Vec<i32> {
    let end = format!("\0local-server\0{}\0", directory.display());
    let pids =
        fs::read_dir("/proc").unwrap().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    pids.filter(|pid| {
        fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.ends_with(&end))
    })
    .collect()
}

fn kill(pid: i32) {
    let _ = kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL);
    wait_for("the end of the server", || (!is_alive(pid)).then_some(()));
}

#[track_caller]
fn token(output: &Output) -> u64 {
    output.stdout.trim().parse().unwrap_or_else(|_| panic!("{output:?}"))
}

#[test]
fn server_keeps_nothing_of_its_starter_and_ends_when_idle_with_its_data_kept() {
    let machine = Machine::new();
    let mut shell = command("sh");
    shell.args(["-c", "exec \"$0\" \"$@\" 7>&1", program_path()]);
    shell.args(["run", "--local", "--cron", "@yearly", "job"]).args(PRINT_TOKEN);
    // This returns only when no process has the pipes open.
    let first = shell.env("LEASEHOLD_LOCAL_DIR", machine.directory()).stdin(Stdio::null()).output().unwrap();
    let first: u64 =
        String::from_utf8_lossy(&first.stdout).trim().parse().unwrap_or_else(|_| panic!("{first:?}"));
    let server = machine.server();
    assert_eq!(proc_stat(server).unwrap()[3], server.to_string(), "it has its own session");
    for query in [&["status"][..], &["leases"], &["members"], &["history", "job"]] {
        let output = machine.spawn(query[0], &query[1..]).wait();
        assert_eq!(output.code, 0, "{output:?}");
        assert!(output.stdout.matches("leader").count() <= 1, "the agent is listed twice: {output:?}");
    }
    wait_for("the end of the idle server", || (!is_alive(server)).then_some(()));

    let again = machine.try_run(&["--cron", "@yearly", "job"]);
    assert_eq!((again.code, &*again.stdout), (0, ""), "{again:?}");
    assert!(token(&machine.try_run(&["other"])) > first);
}

#[test]
fn runs_that_start_together_take_turns() {
    let machine = Machine::new();
    let inside = machine.0.path().join("inside");
    let args =
        ["a", "--", "sh", "-c", "mkdir \"$0\" && sleep 0.05 && rmdir \"$0\"", inside.to_str().unwrap()];
    let runs: Vec<Process> = (0..6).map(|_| machine.spawn("run", &args)).collect();
    for output in runs.into_iter().map(Process::wait) {
        assert_eq!(output.code, 0, "{output:?}");
    }
}

#[test]
fn holder_starts_a_killed_server_again_and_keeps_its_lease() {
    let machine = Machine::new();
    let (holder, first) = machine.hold("9s");
    let old = machine.server();
    kill(old);
    assert_ne!(machine.server(), old);
    let second = machine.try_run(&["a"]);
    assert!(second.code != 0 && second.stdout.is_empty(), "{second:?}");
    let held = machine.finish(holder);
    assert_eq!(held.code, 0, "{held:?}");
    assert!(token(&machine.try_run(&["a"])) > first);
}

#[test]
fn deleted_directory_gives_no_second_holder() {
    let machine = Machine::new();
    let (holder, first) = machine.hold("1h");
    let old = machine.server();
    fs::remove_dir_all(machine.directory()).unwrap();
    let assert_refused = || {
        let second = machine.try_run(&["a"]);
        assert!(
            second.code != 0 && second.stdout.is_empty() && second.stderr.contains("was deleted"),
            "{second:?}"
        );
    };
    assert_refused();
    holder.signal(Signal::STOP);
    kill(old);
    assert_refused();
    holder.kill();
    assert!(token(&machine.try_run(&["a"])) > first);
}

#[test]
fn server_is_no_part_of_a_command_that_starts_it() {
    let (outer, inner) = (Machine::new(), Machine::new());
    let variable = format!("LEASEHOLD_LOCAL_DIR={}", inner.directory().display());
    let program = program_path();
    let output = outer.spawn("run", &["a", "--", "env", &variable, program, "leases", "--local"]).wait();
    assert_eq!(output.code, 0, "{output:?}");
    assert_eq!(servers(&inner.directory()).len(), 1);
}

/// Runs `run --local` in a network of its own. `None` if this user can't create one.
fn run_in_sandbox(machine: &Machine, args: &[&str]) -> Option<Process> {
    let sandbox = |script: &str| {
        let mut unshare = command("unshare");
        let path = format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap());
        unshare.args(["--map-root-user", "--net", "sh", "-c", &format!("ip link set lo up && {script}")]);
        unshare.env("PATH", path).env("LEASEHOLD_LOCAL_DIR", machine.directory());
        unshare
    };
    if !sandbox("true").output().is_ok_and(|output| output.status.success()) {
        report_skipped("the local cluster in a sandbox", "it needs ip, and the right to run unshare");
        return None;
    }
    let mut run = sandbox("exec \"$0\" run --local \"$@\"");
    Some(Process::spawn(run.arg(program_path()).args(args)))
}

#[test]
fn server_in_a_sandbox_makes_way_when_it_serves_nobody() {
    let machine = Machine::new();
    let Some(holder) = run_in_sandbox(
        &machine,
        &["--ttl", "1h", "a", "--", "sh", "-c", "echo $LEASEHOLD_TOKEN; exec sleep 600"],
    ) else {
        return;
    };
    let first: u64 = wait_for("the token", || holder.stdout().strip_suffix('\n')?.parse().ok());
    let inside = machine.server();
    let impatient = machine.spawn("run", &[&["--wait", "1s", "b"][..], &PRINT_TOKEN].concat());
    impatient.wait().assert(69, &["runs in another network"]);
    let patient = machine.spawn("run", &[&["a"][..], &PRINT_TOKEN].concat());
    wait_for("the reason", || patient.stderr().contains("runs in another network").then_some(()));
    assert_eq!(servers(&machine.directory()), [inside]);

    holder.signal(Signal::TERM);
    let second = token(&patient.wait());
    assert!(second > first);
    let back = run_in_sandbox(&machine, &[&["--no-wait", "a"][..], &PRINT_TOKEN].concat()).unwrap();
    assert!(token(&back.wait()) > second);
}

#[test]
fn jobs_run_on_a_full_disk_from_reserved_space() {
    let Some(disk) = SmallDisk::mount() else { return };
    let machine = Machine(tempfile::tempdir_in(disk.path()).unwrap());
    let mut last = token(&machine.try_run(&["a"]));
    // Each time, another program takes all that the server has left.
    for _ in 0..2 {
        kill(machine.server());
        disk.fill();
        let next = token(&machine.try_run(&["a"]));
        assert!(next > last);
        last = next;
    }

    // The log of a running server outgrows its file.
    let (server, metadata) = (machine.server(), "x".repeat(4_000));
    disk.fill();
    for _ in 0..100 {
        token(&machine.spawn("run", &[&["--metadata", &metadata, "a"][..], &PRINT_TOKEN].concat()).wait());
        if !is_alive(server) {
            break;
        }
    }
    assert!(!is_alive(server));

    let unprepared = Machine(tempfile::tempdir_in(disk.path()).unwrap());
    disk.fill();
    unprepared.try_run(&["a"]).assert(1, &["the disk is full"]);
}

#[test]
fn user_without_a_home_must_name_a_directory_and_has_no_access_to_others() {
    // No account has this id, so it has no home directory.
    let uid = 2_000_000_000 + std::process::id();
    if !geteuid().is_root() || Command::new("true").uid(uid).status().is_err() {
        return report_skipped("the local cluster of another user", "it needs root");
    }
    let machine = Machine::new();
    fs::set_permissions(machine.0.path(), Permissions::from_mode(0o755)).unwrap();
    let program = machine.0.path().join("leasehold");
    let built = program_path();
    fs::hard_link(built, &program).or_else(|_| fs::copy(built, &program).map(drop)).unwrap();
    let run_as_other = |args: &[&str], variables: &[(&str, &Path)]| {
        let mut run = command(&program);
        run.uid(uid)
            .gid(uid)
            .current_dir("/")
            .env_clear()
            .env("PATH", "/usr/bin:/bin")
            .envs(variables.iter().copied());
        Process::spawn(run.args(["run", "--local", "--no-wait"]).args(args).args(PRINT_TOKEN)).wait()
    };
    let (holder, _) = machine.hold("1h");
    let refused = run_as_other(&["b"], &[("LEASEHOLD_LOCAL_DIR", &machine.directory())]);
    assert!(refused.code != 0 && refused.stderr.contains("belongs to user 0"), "{refused:?}");

    // No variable of the session stands in for the home directory.
    let old = PathBuf::from(format!("/var/tmp/leasehold-{uid}"));
    let variables =
        ["HOME", "TMPDIR", "XDG_RUNTIME_DIR", "XDG_STATE_HOME"].map(|name| (name, machine.0.path()));
    let homeless = run_as_other(&["a"], &variables);
    assert!(homeless.code != 0 && homeless.stderr.contains("LEASEHOLD_LOCAL_DIR"), "{homeless:?}");
    assert!(!old.exists() && !homeless.stderr.contains("/var/tmp"), "{homeless:?}");

    fs::create_dir(&old).unwrap();
    fs::set_permissions(&old, Permissions::from_mode(0o700)).unwrap();
    std::os::unix::fs::chown(&old, Some(uid), Some(uid)).unwrap();
    let advised = run_as_other(&["a"], &[]);
    let named = run_as_other(&["a"], &[("LEASEHOLD_LOCAL_DIR", &old)]);
    servers(&old).into_iter().for_each(kill);
    fs::remove_dir_all(&old).unwrap();
    assert!(advised.code != 0 && advised.stderr.contains(old.to_str().unwrap()), "{advised:?}");
    token(&named);
    assert_eq!(machine.finish(holder).code, 0);
}
