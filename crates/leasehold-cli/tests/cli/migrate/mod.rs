//! `migrate`: data directories of format 3, which the real old program wrote.

mod cluster;
// A static program ignores LD_PRELOAD.
#[cfg(all(target_os = "linux", not(target_feature = "crt-static")))]
mod crashes;
mod fixture;

use std::{
    fs::{self, File},
    os::unix::fs::{MetadataExt as _, chown},
    path::Path,
};

use rustix::{
    fs::{FlockOperation, flock},
    process::{Signal, geteuid},
};

use self::fixture::{Fixture, PARTS, assert_needs_migration, files, migrate, on_directory, survey};
use crate::harness::{
    Output, Process, free_addresses, json_lines, leasehold, report_skipped, token_after, wait_for,
};

fn start_agent(dir: &Path, address: &str) -> Process {
    let args = ["agent", "--name", "a", "--listen", address, "--founder", address, "--data-dir"];
    Process::spawn(leasehold(&args).arg(dir))
}

#[track_caller]
fn assert_fails(output: &Output, parts: &[&str]) {
    assert!(
        output.code == 1 && parts.iter().all(|part| output.stderr.contains(part)),
        "{parts:?}: {output:?}"
    );
}

#[test]
fn every_member_keeps_its_term_its_log_its_leases_and_its_members() {
    for name in ["cluster", "diverged", "recovered"] {
        let fixture = Fixture::unpack(name);
        for agent in fixture.agents() {
            let dir = fixture.dir(&agent);
            let before = files(&dir, &PARTS);
            let output = on_directory(&["migrate"], &dir);
            assert_eq!((output.code, output.stderr.as_str()), (0, ""), "{name}/{agent}: {output:?}");
            assert!(output.stdout.starts_with("migrated: ") && output.stdout.contains("before-migration"));
            assert!(files(&dir.join("before-migration"), &PARTS) == before);
            // Format 1 is the one that every later release opens.
            assert!(fs::read(dir.join("identity")).unwrap().starts_with(b"leasehld\x01"));
            assert!(fs::read(dir.join("log/segment-0")).unwrap().starts_with(b"leaselog\x01"));
            assert_eq!(survey(&dir), fixture.old_survey(&agent), "{name}/{agent}");
        }
    }
}

#[test]
fn agent_names_the_command_and_runs_after_it() {
    let fixture = Fixture::unpack("recovered");
    let (dir, [address]) = (fixture.dir("a"), free_addresses());
    let before = files(&dir, &[""]);
    assert_needs_migration(&start_agent(&dir, &address).wait(), &dir);
    for command in [&["survey"][..], &["accept-copy"], &["recover", "--holders-gone"]] {
        assert_needs_migration(&on_directory(&[&["disaster-recovery"], command].concat(), &dir), &dir);
    }
    assert!(files(&dir, &[""]) == before);

    migrate(&dir);
    let agent = start_agent(&dir, &address);
    wait_for("the agent", || agent.stdout().starts_with("ready ").then_some(()));
    let ask = |command: &str, args: &[&str]| {
        let output = Process::spawn(leasehold(&[command, "--connect", &address]).args(args)).wait();
        assert_eq!(output.code, 0, "{output:?}");
        output.stdout
    };
    for (name, old) in fixture.old_names() {
        fixture::assert_same_report(&json_lines(&ask("holder", &[&name, "--json"]))[0], &old);
    }
    let token = ask("run", &["new", "--", "sh", "-c", "echo $LEASEHOLD_TOKEN"]);
    assert_eq!(token.trim().parse::<u64>().unwrap(), token_after(fixture.last_token("a")));
    ask("memory-budget", &["256"]);
    assert_fails(&on_directory(&["migrate"], &dir), &["in use", "stop all agents"]);
    agent.signal(Signal::TERM);
    assert_eq!(agent.wait().code, 0);

    let before = files(&dir, &[""]);
    let again = on_directory(&["migrate"], &dir);
    assert!(again.code == 0 && again.stdout.starts_with("nothing to do: "), "{again:?}");
    assert!(files(&dir, &[""]) == before);
}

#[test]
fn directory_that_is_in_use_empty_or_foreign_is_refused_and_not_changed() {
    let fixture = Fixture::unpack("recovered");
    let dir = fixture.dir("a");
    let before = files(&dir, &[""]);
    // The old program has this lock while it runs.
    let lock = File::open(dir.join("lock")).unwrap();
    flock(&lock, FlockOperation::LockExclusive).unwrap();
    assert_fails(&on_directory(&["migrate"], &dir), &["in use", "stop all agents"]);
    assert!(files(&dir, &[""]) == before);

    let other = fixture.dir("other");
    assert_fails(&on_directory(&["migrate"], &other), &["empty or doesn't exist"]);
    assert!(!other.exists());
    fs::create_dir(&other).unwrap();
    assert_fails(&on_directory(&["migrate"], &other), &["empty or doesn't exist"]);
    fs::write(other.join("notes"), "text").unwrap();
    assert_fails(&on_directory(&["migrate"], &other), &["not an agent's data directory", "notes"]);
    assert_eq!(fs::read_dir(&other).unwrap().count(), 1);
    assert_fails(
        &on_directory(&["migrate"], &other.join("notes")),
        &["notes", "check that the path is right"],
    );
}

#[test]
fn damaged_directory_is_refused_and_not_changed() {
    const SNAPSHOT: &str = "snapshots/snapshot-0000000000000001";
    let flip = |path: &Path| {
        let mut bytes = fs::read(path).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(path, bytes).unwrap();
    };
    let cut = |path: &Path| File::options().write(true).open(path).unwrap().set_len(10).unwrap();
    let remove = |path: &Path| fs::remove_file(path).unwrap();
    // sled skips the damaged write, and returns the state before it.
    let flip_last_entry = |path: &Path| {
        let mut bytes = fs::read(path).unwrap();
        let places: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(b"large")).collect();
        assert!(!places.is_empty());
        places.into_iter().for_each(|at| bytes[at] ^= 1);
        fs::write(path, bytes).unwrap();
    };
    type Damage<'a> = &'a dyn Fn(&Path);
    let cases: [(&str, Damage<'_>, &str); 11] = [
        ("identity", &flip, "is damaged"),
        ("identity", &cut, "is damaged"),
        ("log/acknowledged", &flip, "is damaged"),
        ("log/acknowledged", &remove, "is missing"),
        ("log/db", &flip_last_entry, "is damaged"),
        ("log/db", &cut, "is damaged"),
        ("log/db", &remove, "is missing"),
        ("log/conf", &remove, "is missing"),
        (SNAPSHOT, &flip, "is damaged"),
        (SNAPSHOT, &cut, "is damaged"),
        (SNAPSHOT, &remove, "is missing"),
    ];
    for (file, damage, expected) in cases {
        let fixture = Fixture::unpack("recovered");
        let dir = fixture.dir("a");
        damage(&dir.join(file));
        let before = files(&dir, &[""]);
        assert_fails(&on_directory(&["migrate"], &dir), &[file, expected]);
        assert!(files(&dir, &[""]) == before, "{file}");
    }
}

/// The old program puts recovered content in its place with these renames.
#[test]
fn interrupted_recovery_of_the_old_program_is_finished_first() {
    let (old, new) = ("before-generation-1/", "successor/");
    let renames = [
        ("identity", "", old),
        ("log", "", old),
        ("log", new, ""),
        ("snapshots", "", old),
        ("snapshots", new, ""),
        ("identity", new, ""),
    ];
    for done in 0..renames.len() {
        let fixture = Fixture::unpack("recovered");
        let dir = fixture.dir("a");
        let before_recovery = files(&dir.join(old), &PARTS);
        fs::create_dir(dir.join(new)).unwrap();
        for (part, from, to) in renames[done..].iter().rev() {
            fs::rename(dir.join(to).join(part), dir.join(from).join(part)).unwrap();
        }
        assert_needs_migration(&on_directory(&["disaster-recovery", "survey"], &dir), &dir);
        migrate(&dir);
        assert_eq!(survey(&dir), fixture.old_survey("a"), "after {done} renames");
        assert!(files(&dir.join(old), &PARTS) == before_recovery && !dir.join(new).exists());
    }
}

#[test]
fn earlier_old_content_is_not_overwritten() {
    let fixture = Fixture::unpack("diverged");
    let dir = fixture.dir("a");
    let (first, second) = (files(&dir, &PARTS), files(&fixture.dir("b"), &PARTS));
    migrate(&dir);
    fixture.replace_parts("a", "b");
    migrate(&dir);
    assert_eq!(survey(&dir), fixture.old_survey("b"));
    assert!(files(&dir.join("before-migration"), &PARTS) == first);
    assert!(files(&dir.join("before-migration-2"), &PARTS) == second);
}

#[test]
fn new_files_belong_to_the_owner_of_the_old_ones() {
    if !geteuid().is_root() {
        return report_skipped("a migration by root", "the tests don't run as root");
    }
    let fixture = Fixture::unpack("recovered");
    let dir = fixture.dir("a");
    chown(dir.join("identity"), Some(1234), Some(5678)).unwrap();
    migrate(&dir);
    for path in files(&dir, &PARTS).keys() {
        let found = fs::metadata(dir.join(path)).unwrap();
        assert_eq!((found.uid(), found.gid()), (1234, 5678), "{path:?}");
    }
}
