//! `chaos exec`: short runs, and their end after `kill -9`. `.ci/planted-bugs` has the long runs.
//!
//! These tests have their own binary because they fill all cores. Beside them, a renewal can take longer than the short ttl of
//! another test.

#![cfg(target_os = "linux")]
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a test observes other processes in real time, and fails by a panic"
)]

#[expect(dead_code, reason = "the binary `cli` uses the rest")]
#[path = "../cli/harness.rs"]
mod harness;

use std::{
    fs,
    path::Path,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
};

use rustix::process::Signal;

use crate::harness::{Process, command, has_tool, leasehold, program_path, report_skipped, wait_for};

/// The exit code on a system that can't create hosts.
const NO_HOSTS: i32 = 69;

/// Lets only a few tests run at once. Each starts a cluster, and with more of them beside a build, a grant takes so long to
/// reach its holder that the first fault comes before it.
fn wait_for_turn() -> MutexGuard<'static, ()> {
    static LANES: [Mutex<()>; 4] = [const { Mutex::new(()) }; 4];
    static TESTS: AtomicUsize = AtomicUsize::new(0);
    LANES[TESTS.fetch_add(1, Ordering::Relaxed) % LANES.len()].lock().unwrap_or_else(PoisonError::into_inner)
}

fn start(dir: &Path, flags: &[&str], script: &str) -> Process {
    let mut command = leasehold(&["chaos", "exec", "--out", "timeline.html"]);
    command.args(flags).args(["--", "sh", "-c", script, program_path()]);
    command.env("LEASEHOLD_TTL", "3s").env("LEASEHOLD_TTL_MAX", "3s").env("TMPDIR", dir);
    // A setting for another cluster must not reach the replicas.
    Process::spawn(command.env("LEASEHOLD_TICKET_FILE", "missing").current_dir(dir))
}

/// Waits until the condition holds, or the run has ended. `None` if the test is skipped.
fn wait_unless_skipped(mut run: Process, what: &str, holds: impl Fn(&Process) -> bool) -> Option<Process> {
    wait_for(what, || (holds(&run) || !run.is_running()).then_some(()));
    if holds(&run) {
        return Some(run);
    }
    let output = run.wait();
    output.assert(NO_HOSTS, &["can't create its hosts"]);
    report_skipped("chaos exec", output.stderr.trim());
    None
}

/// The processes of the machine that work in this directory.
fn processes_in(dir: &Path) -> usize {
    let all = fs::read_dir("/proc").unwrap().flatten();
    all.filter(|process| fs::read_link(process.path().join("cwd")).is_ok_and(|cwd| cwd == dir)).count()
}

#[test]
fn fault_takes_the_lease_from_its_holder_and_a_failed_check_tells_its_story() {
    let _turn = wait_for_turn();
    let dir = tempfile::tempdir().unwrap();
    let work = r#"echo "<b>$LEASEHOLD_TOKEN"; echo $LEASEHOLD_TOKEN >> tokens; exec sleep 600"#;
    let script = format!(r#"while :; do "$0" run job -- sh -c '{work}'; done"#);
    let flags = ["--agents", "--for", "3s", "--seed", "7", "--check", "cat tokens; exit 5"];
    let run = start(dir.path(), &flags, &script);
    let Some(run) = wait_unless_skipped(run, "a fault", |run| run.stderr().contains("round 1")) else {
        return;
    };
    wait_for("the end of the faults", || run.stderr().contains("quiet").then_some(()));
    let output = run.wait();
    output.assert(1, &["the check has ended with exit code 5"]);

    for text in ["which the check names", "it holds \"job\"", ": expired", "--for 3s --seed 7 --agents"] {
        assert!(output.stdout.contains(text), "{text:?} is missing in {output:?}");
    }
    let tokens = fs::read_to_string(dir.path().join("tokens")).unwrap();
    let first = tokens.lines().next().unwrap();
    let timeline = fs::read_to_string(dir.path().join("timeline.html")).unwrap();
    assert!(timeline.contains(&format!("&lt;b&gt;{first}")), "{timeline}");
    assert_eq!(processes_in(&dir.path().canonicalize().unwrap()), 0);
}

#[test]
fn hosts_have_no_way_out_and_no_process_outlives_kill_9() {
    let _turn = wait_for_turn();
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().canonicalize().unwrap();
    let script = "LC_ALL=C bash -c ': > /dev/tcp/192.0.2.1/9' 2> $HOSTNAME.error
        setsid sleep 600 & cat /proc/net/route > $HOSTNAME.new; mv $HOSTNAME.new $(uname -n); sleep 600";
    let routes = ["replica-1", "replica-2"].map(|host| dir.join(host));
    // Without a grant, the run would end by itself before this test gives up.
    let run = start(&dir, &["--replicas", "2", "--grants-within", "90s"], script);
    let Some(run) = wait_unless_skipped(run, "the replicas", |_| routes.iter().all(|file| file.exists()))
    else {
        return;
    };
    for file in routes {
        let error = fs::read_to_string(file.with_extension("error")).unwrap();
        assert!(error.contains("unreachable"), "{error}");
        let table = fs::read_to_string(file).unwrap();
        let destinations: Vec<_> =
            table.lines().skip(1).map(|line| line.split('\t').nth(1).unwrap()).collect();
        assert_eq!(
            destinations,
            ["00000000".to_owned(), format!("{:08X}", u32::from_ne_bytes([10, 78, 0, 0]))]
        );
    }
    assert!(processes_in(&dir) >= 7);
    run.kill();
    wait_for("all processes to end", || (processes_in(&dir) == 0).then_some(()));
}

/// Waits for each of these lines of progress in turn. `None` if the test is skipped.
fn follow(run: Process, progress: &[&str]) -> Option<Process> {
    progress
        .iter()
        .try_fold(run, |run, text| wait_unless_skipped(run, text, |run| run.stderr().contains(text)))
}

const STORE: &str = "python3 store.py serve";
/// Closes idle connections sooner than a lease can move.
const IMPATIENT_STORE: &str = "IDLE=2 python3 store.py serve";
const WRITER: &str = r#"exec "$0" run job -- python3 store.py write"#;

/// Runs with `--service-faults` until the first request is held back. `None` if the test is skipped.
fn start_with_store(dir: &Path, length: &str, service: &str, script: &str) -> Option<Process> {
    if !has_tool("chaos exec --service-faults", "python3") {
        return None;
    }
    fs::write(dir.join("store.py"), include_str!("store.py")).unwrap();

    let flags = [
        "--agents",
        "--restart",
        "--grants-within",
        "30s",
        "--service-faults",
        "--for",
        length,
        "--service",
        service,
    ];
    follow(start(dir, &flags, script), &["round 1", "late request:"])
}

#[test]
fn service_faults_deliver_a_write_after_that_of_the_next_holder_and_lose_an_answer() {
    let _turn = wait_for_turn();
    let dir = tempfile::tempdir().unwrap();
    let Some(run) = start_with_store(dir.path(), "2m", STORE, WRITER) else { return };
    let run = follow(run, &["after those of the next holder", "round 2", "lost answer:"]).unwrap();
    let ledger = wait_for("a repeated write", || {
        let ledger = fs::read_to_string(dir.path().join("ledger")).unwrap();
        ledger.lines().zip(ledger.lines().skip(1)).any(|(one, next)| one == next).then_some(ledger)
    });
    assert!(!ledger.lines().is_sorted_by_key(|line| line.split(' ').next()), "{ledger}");
    run.signal(Signal::TERM);
    let output = run.wait();
    assert!(
        output.stdout.contains("late requests: ") && !output.stdout.contains("late requests: 0;"),
        "{output:?}"
    );
}

#[test]
fn write_among_reads_arrives_between_the_first_read_and_the_first_write_of_the_next_holder() {
    let _turn = wait_for_turn();
    let dir = tempfile::tempdir().unwrap();
    let script = r#"exec "$0" run job -- python3 store.py read-and-write"#;
    let Some(run) = start_with_store(dir.path(), "2m", STORE, script) else { return };
    let run =
        follow(run, &["after those of the next holder", "round 2", "round 3", "likely first write"]).unwrap();

    wait_for("a holder that repeats the number of an earlier holder", || {
        let ledger = fs::read_to_string(dir.path().join("ledger")).unwrap();
        let entries: Vec<_> = ledger.lines().filter_map(|line| line.split_once(' ')).collect();
        entries.windows(2).any(|pair| pair[0].0 < pair[1].0 && pair[0].1 == pair[1].1).then_some(())
    });
    run.signal(Signal::TERM);
    run.wait();
}

#[test]
fn request_on_a_closed_connection_is_not_counted_and_the_pass_warns() {
    let _turn = wait_for_turn();
    let dir = tempfile::tempdir().unwrap();
    let Some(run) = start_with_store(dir.path(), "3s", IMPATIENT_STORE, WRITER) else { return };
    let output = follow(run, &["delivered no request", "quiet", "get SIGTERM"]).unwrap().wait();

    output.assert(0, &["the service had closed their connections"]);
    assert!(output.stdout.contains("late requests: 0;"), "{output:?}");
}

#[test]
fn write_arrives_late_on_a_new_connection_if_the_service_closes_idle_ones() {
    let _turn = wait_for_turn();
    let dir = tempfile::tempdir().unwrap();
    let script = r#"while :; do "$0" run job -- sh -c 'while echo $LEASEHOLD_TOKEN; do sleep 0.3; done'; done |
        python3 store.py forward"#;
    let Some(run) = start_with_store(dir.path(), "3s", IMPATIENT_STORE, script) else { return };
    let output = follow(run, &["delivered no request", "quiet", "get SIGTERM"]).unwrap().wait();

    let ledger = fs::read_to_string(dir.path().join("ledger")).unwrap();
    assert!(!ledger.lines().is_sorted(), "{ledger} {output:?}");
    output.assert(0, &["no late request arrived before the next holder's first write"]);
    assert!(
        output.stdout.contains("late requests: 1;") && !output.stdout.contains("shown little"),
        "{output:?}"
    );
}

#[test]
fn pass_without_a_visible_token_warns_that_the_late_requests_may_have_been_reads() {
    let _turn = wait_for_turn();
    let dir = tempfile::tempdir().unwrap();
    let script = r#"exec "$0" run job -- env LEASEHOLD_TOKEN=hidden python3 store.py read-and-write"#;
    let Some(run) = start_with_store(dir.path(), "3s", STORE, script) else { return };
    follow(run, &["quiet", "get SIGTERM"]).unwrap().wait().assert(0, &["may all have been reads"]);
}

#[test]
fn check_in_the_manual_passes_only_a_ledger_that_was_read_and_is_in_order() {
    let _turn = wait_for_turn();
    let manual = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/testing-your-program.md");
    let manual = fs::read_to_string(manual).unwrap();
    let check = manual.lines().find(|line| line.starts_with("psql ")).unwrap();
    let dir = tempfile::tempdir().unwrap();

    for (psql, passes) in
        [("echo 9; echo 10", true), ("echo 9; echo 7", false), ("true", false), ("echo 9; false", false)]
    {
        let script = format!("psql() {{ {psql}; }}; {check}");
        let output = command("sh").args(["-c", &script]).current_dir(dir.path()).output().unwrap();
        assert_eq!(output.status.success(), passes, "{psql}");
    }
}

#[test]
fn pass_warns_of_a_dead_scheduler_of_killed_processes_and_of_untested_windows() {
    let _turn = wait_for_turn();
    let dir = tempfile::tempdir().unwrap();
    // The scheduler gets the first grant, so that the first fault can't miss it.
    let script = r#"mkdir once && "$0" run scheduler -- sh -c 'touch runs; exec sleep 600' &
        until [ -e runs ]; do sleep 0.1; done
        sleep 600 &
        while :; do "$0" run "alive/$HOSTNAME" -- sleep 600; done"#;
    let run = start(dir.path(), &["--agents", "--for", "3s", "--seed", "7", "--check", "true"], script);
    let Some(run) = follow(run, &["round 1", "quiet", "get SIGTERM"]) else { return };
    let output = run.wait();
    output.assert(0, &[]);
    for text in [
        "warning: \"scheduler\" expired",
        "give --restart instead of a loop",
        "embedded database, sleep",
        "only if the storage is a server",
    ] {
        assert!(output.stdout.contains(text), "{text:?} is missing in {output:?}");
    }
}

#[test]
fn service_is_awaited_and_stopped_gracefully_and_a_program_that_ends_is_restarted() {
    let _turn = wait_for_turn();
    let dir = tempfile::tempdir().unwrap();
    // The outer shell passes no signal on.
    let service = r#"sh -c 'trap "sleep 0.2; touch saved; exit" TERM; until [ -e asked ]; do sleep 0.1; done
        readlink /proc/self/ns/ipc > up; while :; do sleep 0.1; done'; true"#;
    let ready = "test -s up && echo table > schema || { touch asked; false; }";
    let flags = ["--restart", "--grants-within", "90s", "--service", service, "--service-ready", ready];
    let run = start(dir.path(), &flags, "cat schema >> $HOSTNAME 2>&1; exit 1");
    let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap_or_default();
    let Some(run) = wait_unless_skipped(run, "a restart", |_| read("replica-1").lines().count() > 1) else {
        return;
    };
    assert!(read("replica-1").starts_with("table\ntable"), "{}", read("replica-1"));
    assert_ne!(Path::new(read("up").trim()), fs::read_link("/proc/self/ns/ipc").unwrap());
    run.signal(Signal::TERM);
    let output = run.wait();
    assert!(dir.path().join("saved").exists(), "{output:?}");
}

#[test]
fn run_that_has_shown_nothing_names_the_likely_causes_with_their_flags() {
    let _turn = wait_for_turn();
    let cases: [(&[&str], &[&str]); 2] = [
        (&[], &["no lease was granted", "give --agents", "with --service", "raise --grants-within"]),
        (&["--service", "sleep 600", "--service-ready", "false"], &["--service-ready didn't succeed"]),
    ];
    for (flags, expected) in cases {
        let dir = tempfile::tempdir().unwrap();
        let run = start(dir.path(), &[&["--grants-within", "100ms"], flags].concat(), "exec sleep 600");
        let Some(run) = follow(run, &["shown nothing"]) else { return };
        run.wait().assert(3, expected);
    }
}
