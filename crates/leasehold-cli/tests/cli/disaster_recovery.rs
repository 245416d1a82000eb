//! `disaster-recovery`: never recovers by accident, works in scripts, and survives a crash.

use std::{fs, os::unix::process::CommandExt as _, path::Path, time::Duration};

use rustix::process::Signal;
use serde_json::Value;

use crate::harness::{
    Cluster, LONG_TTL, NO_EARLIER_CLUSTER, Output, Process, command, free_addresses, leasehold, pause,
    program_path, report_skipped, wait_for,
};

fn output(args: &[&str]) -> Output {
    Process::spawn(&mut leasehold(args)).wait()
}

fn start_agent(dir: &str, address: &str) -> Process {
    let args = ["agent", "--name", "a", "--listen", address, "--founder", address, "--data-dir", dir];
    let agent = Process::spawn(leasehold(&args).args(NO_EARLIER_CLUSTER));
    wait_for("the agent", || agent.stdout().starts_with("ready ").then_some(()));
    agent
}

fn stop(agent: Process) {
    agent.signal(Signal::TERM);
    assert_eq!(agent.wait().code, 0);
}

fn survey(dir: &str) -> Value {
    let output = output(&["disaster-recovery", "survey", "--data-dir", dir, "--json"]);
    assert_eq!(output.code, 0, "{output:?}");
    serde_json::from_str(&output.stdout).unwrap()
}

/// Runs a shell line in this directory.
#[track_caller]
fn shell(dir: &Path, line: &str) -> String {
    let output = Process::spawn(command("sh").args(["-c", line]).current_dir(dir)).wait();
    assert_eq!(output.code, 0, "{output:?}");
    output.stdout
}

#[test]
fn backup_that_is_restored_over_the_directory_is_refused() {
    for (signal, restore) in [
        (Signal::TERM, "cp -a backup/. a"),
        (Signal::TERM, "rsync -a --checksum --delete --inplace backup/ a"),
        (Signal::KILL, "rsync -a --checksum --delete backup/ a"),
    ] {
        if restore.starts_with("rsync") && command("rsync").arg("--version").output().is_err() {
            return report_skipped("a restore with rsync", "it needs rsync");
        }
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("a");
        let dir = dir.to_str().unwrap();
        let [address] = free_addresses();
        let grant = || output(&["run", "x", "--connect", &address, "--", "true"]).assert(0, &[]);

        // New times and permissions are no restore.
        let agent = start_agent(dir, &address);
        agent.signal(signal);
        agent.wait();
        shell(parent.path(), "chmod -R g+w a && find a -exec touch {} +");
        let agent = start_agent(dir, &address);

        grant();
        agent.signal(Signal::STOP);
        shell(parent.path(), "cp -a a backup");
        agent.signal(Signal::CONT);
        grant();
        agent.signal(signal);
        agent.wait();

        shell(parent.path(), restore);
        output(&["agent", "--name", "a", "--listen", &address, "--founder", &address, "--data-dir", dir])
            .assert(1, &["was copied"]);
    }
}

#[test]
fn survey_changes_no_file() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("a");
    let dir = dir.to_str().unwrap();
    let [address] = free_addresses();
    start_agent(dir, &address).kill();
    let list = || shell(parent.path(), "find a -mindepth 1 -printf '%p %i %s %C@\\n' | sort");

    let before = list();
    for temporary in [parent.path(), &parent.path().join("missing")] {
        let mut survey = leasehold(&["disaster-recovery", "survey", "--data-dir", dir]);
        Process::spawn(survey.env("TMPDIR", temporary)).wait().assert(0, &[]);
        assert_eq!(list(), before);
        assert_eq!(shell(parent.path(), "ls"), "a\n");
    }
}

#[test]
fn agent_starts_after_root_has_worked_on_its_directory() {
    const USER: u32 = 54_321;
    if command("true").uid(USER).status().is_err() {
        return report_skipped("a recovery by root", "it needs root");
    }
    let parent = tempfile::tempdir().unwrap();
    let as_root = |line: &str| shell(parent.path(), &format!("umask 077 && {line}"));
    let program = parent.path().join("leasehold");
    as_root(&format!("install {:?} . && chmod 755 . && install -d -o {USER} a", program_path()));

    let [address] = free_addresses();
    let start_and_stop = || {
        let mut agent = command(&program);
        agent.args(["agent", "--name", "a", "--listen", &address, "--founder", &address, "--data-dir", "a"]);
        agent.env("LEASEHOLD_SECRET", crate::replicas::new_secret());
        let agent = Process::spawn(agent.args(NO_EARLIER_CLUSTER).current_dir(&parent).uid(USER).gid(USER));
        wait_for("the agent", || agent.stdout().starts_with("ready ").then_some(()));
        stop(agent);
    };
    start_and_stop();

    let cluster = &survey(parent.path().join("a").to_str().unwrap())["cluster"];
    for subcommand in ["survey", "accept-copy", &format!("recover --holders-gone --yes --cluster {cluster}")]
    {
        as_root(&format!("rm a/lock && ./leasehold disaster-recovery {subcommand} --data-dir a"));
        assert_eq!(as_root("find a -user root"), "", "{subcommand}");
        start_and_stop();
    }

    // A recovery that was killed early leaves this.
    as_root("mkdir -p a/replacement.new/log");
    start_and_stop();
}

#[test]
fn recover_needs_a_confirmation_and_keeps_tokens_growing() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("a");
    let dir = dir.to_str().unwrap();
    let [address] = free_addresses();
    let recover =
        |args: &[&str]| output(&[&["disaster-recovery", "recover", "--data-dir", dir], args].concat());

    let missing = output(&["disaster-recovery", "survey", "--data-dir", dir]);
    assert_eq!(missing.code, 1, "{missing:?}");
    assert!(!fs::exists(dir).unwrap(), "survey must not create the directory");
    let agent = start_agent(dir, &address);
    let refused = recover(&["--holders-gone"]);
    assert!(refused.code == 1 && refused.stderr.contains("running"), "{refused:?}");
    stop(agent);

    let before = survey(dir);
    let cluster = before["cluster"].as_str().unwrap();
    assert_eq!((&before["generation"], &before["members"][0]["agent"]), (&0.into(), &"a".into()));
    let other_cluster = "0000000000000000000000000000beef";
    for (args, expected) in [
        (&[][..], "--wait-out"),
        (&["--holders-gone"], cluster),
        (&["--holders-gone", "--yes"], "--cluster"),
        (&["--holders-gone", "--cluster", cluster], "--yes"),
        (&["--holders-gone", "--yes", "--cluster", other_cluster], other_cluster),
        (&["--holders-gone", "--wait-out", "1s"], "cannot be used with"),
        (&["--wait-out", "0", "--yes", "--cluster", cluster, "--advertise", "nowhere"], "nowhere"),
    ] {
        let refused = recover(args);
        assert!(refused.code == 2 && refused.stderr.contains(expected), "{args:?}: {refused:?}");
        assert_eq!(survey(dir), before);
    }

    let recovered = recover(&["--wait-out", "300ms", "--yes", "--cluster", cluster]);
    assert_eq!(recovered.code, 0, "{recovered:?}");
    for expected in [cluster, "waiting 300ms", "generation 1", "before-generation-1", "to their lists"] {
        assert!(recovered.stdout.contains(expected), "{expected}: {recovered:?}");
    }
    let after = survey(dir);
    let last_token = |survey: &Value| survey["last_token"].as_str().unwrap().parse::<u64>().unwrap();
    assert!(after["generation"] == 1 && last_token(&after) > last_token(&before), "{after}");
    let agent = start_agent(dir, &address);
    let run = output(&["run", "x", "--connect", &address, "--", "sh", "-c", "echo $LEASEHOLD_TOKEN"]);
    assert!(run.stdout.trim().parse::<u64>().unwrap() > last_token(&after), "{run:?}");
    stop(agent);

    let cluster = after["cluster"].as_str().unwrap();
    let recovered = recover(&["--holders-gone", "--yes", "--cluster", cluster, "--json"]);
    let json: Value = serde_json::from_str(&recovered.stdout).unwrap_or_else(|_| panic!("{recovered:?}"));
    assert!(json["generation"] == 2 && json["recovered"] == cluster && json["address"] == *address, "{json}");
}

#[test]
fn status_fails_if_the_lost_majority_comes_back() {
    let mut cluster = Cluster::start(LONG_TTL);
    cluster.kill_all();
    let dir = cluster.path("0");
    let dir = dir.to_str().unwrap();
    let id = survey(dir)["cluster"].as_str().unwrap().to_owned();
    let args = ["--data-dir", dir, "--holders-gone", "--yes", "--cluster", &id];
    let recovered = output(&[&["disaster-recovery", "recover"], &args[..]].concat());
    assert_eq!(recovered.code, 0, "{recovered:?}");
    // Only a recovered directory that has led starts beside the old cluster.
    cluster.restart(0);
    cluster.kill(0);
    // The old majority gets its quorum before it can find the recovered agent.
    cluster.spawn_agent(1);
    cluster.restart(2);
    cluster.restart(0);
    for order in [[0, 1, 2], [1, 0, 2]] {
        let connect = order.map(|index: usize| cluster.addresses()[index].as_str()).join(",");
        let status = output(&["status", "--connect", &connect]);
        let explains = status.stderr.contains("generation 0") && status.stderr.contains("generation 1");
        assert!(status.code == 1 && explains && !status.stdout.contains("no answer"), "{status:?}");
        let last_column: Vec<_> =
            status.stdout.lines().take(4).filter_map(|row| row.rsplit(' ').next()).collect();
        assert!(
            last_column[0] == "GENERATION" && last_column.contains(&"0") && last_column.contains(&"1"),
            "{status:?}"
        );
    }
    for index in 0..3 {
        wait_for("the error in the log", || cluster.log(index).contains("split brain").then_some(()));
    }
    output(&["status", "--connect", &cluster.addresses()[0]]).assert(1, &["rival", "generation 0"]);

    cluster.kill(1);
    cluster.kill(2);
    cluster.spawn_agent(1);
    cluster.restart(2);
    cluster.output(&["status", "--wait", "50s"]).assert(0, &[]);
    let log = cluster.log(2);
    let join = log.lines().find(|line| line.contains("a disaster recovery has replaced the cluster"));
    assert!(join.is_some_and(|line| line.contains("INFO")), "{log}");
}

/// After a crash at any moment, the directory has the old or the new content.
#[test]
fn recover_can_be_repeated_after_a_crash() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("a");
    let dir = dir.to_str().unwrap();
    let [address] = free_addresses();
    stop(start_agent(dir, &address));
    let mut generations = vec![0];
    for crash_after_ms in 0..30 {
        let survey = survey(dir);
        generations.push(survey["generation"].as_u64().unwrap());
        let cluster = survey["cluster"].as_str().unwrap();
        let recover = Process::spawn(leasehold(&["disaster-recovery", "recover", "--data-dir", dir]).args([
            "--holders-gone",
            "--yes",
            "--cluster",
            cluster,
        ]));
        // After this table, it begins to write.
        wait_for("the survey", || recover.stdout().contains("MEMBER").then_some(()));
        pause(Duration::from_millis(crash_after_ms));
        recover.signal(Signal::KILL);
        recover.wait();
    }
    let is_same_or_next = |pair: &[u64]| pair[1] == pair[0] || pair[1] == pair[0] + 1;
    assert!(generations.windows(2).all(is_same_or_next), "{generations:?}");
    stop(start_agent(dir, &address));
}
