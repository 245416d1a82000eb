//! `chaos exec`: a short run, and its end after `kill -9`. `.ci/planted-bugs` has the long runs.

use std::{fs, path::Path};

use crate::harness::{Process, leasehold, report_skipped, wait_for};

/// The exit code on a system that can't create hosts.
const NO_HOSTS: i32 = 69;

fn start(dir: &Path, flags: &[&str], script: &str) -> Process {
    let mut command = leasehold(&["chaos", "exec", "--out", "timeline.html"]);
    command.args(flags).args(["--", "sh", "-c", script, env!("CARGO_BIN_EXE_leasehold")]);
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
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().canonicalize().unwrap();
    let script =
        "setsid sleep 600 & cat /proc/net/route > $HOSTNAME.new; mv $HOSTNAME.new $(uname -n); sleep 600";
    let routes = ["replica-1", "replica-2"].map(|host| dir.join(host));
    // Without a grant, the run would end by itself before this test gives up.
    let run = start(&dir, &["--replicas", "2", "--grants-within", "90s"], script);
    let Some(run) = wait_unless_skipped(run, "the replicas", |_| routes.iter().all(|file| file.exists()))
    else {
        return;
    };
    for file in routes {
        let table = fs::read_to_string(file).unwrap();
        let destinations: Vec<_> =
            table.lines().skip(1).map(|line| line.split('\t').nth(1).unwrap()).collect();
        assert_eq!(destinations, [format!("{:08X}", u32::from_ne_bytes([10, 78, 0, 0]))]);
    }
    assert!(processes_in(&dir) >= 7);
    run.kill();
    wait_for("all processes to end", || (processes_in(&dir) == 0).then_some(()));
}
