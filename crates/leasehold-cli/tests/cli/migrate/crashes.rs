//! A migration is killed before one of its file operations, or that operation fails. The library of the power-loss tests
//! is preloaded for that.

use std::{
    fs,
    path::{Path, PathBuf},
};

use tempfile::TempDir;

use super::fixture::{
    Fixture, PARTS, assert_needs_migration, files, migrate, on_directory, repository_file, survey,
};
use crate::{
    effort::{Effort, effort},
    harness::{Output, Process, command, leasehold, report_skipped},
};

const KILLED: i32 = 128 + 9;
/// These include all operations from the commit of the new content on.
const LAST_OPERATIONS: usize = 28;

struct Shim(TempDir);

impl Shim {
    fn compile() -> Option<Self> {
        let shim = Self(tempfile::tempdir().unwrap());
        let mut compiler = command("cc");
        compiler.args(["-shared", "-fPIC", "-o"]).arg(shim.library());
        match compiler.arg(repository_file("tests/integration/power_loss/shim.c")).arg("-lpthread").status() {
            Ok(status) => assert!(status.success()),
            Err(error) => {
                report_skipped("crashes of a migration", &format!("`cc` can't run: {error}"));
                return None;
            }
        }
        Some(shim)
    }

    fn library(&self) -> PathBuf {
        self.0.path().join("shim.so")
    }

    fn migrate(&self, dir: &Path, fault: &str, at: impl ToString) -> Output {
        let trace = self.0.path().join("trace");
        fs::write(&trace, "").unwrap();
        let mut migrate = leasehold(&["migrate", "--data-dir"]);
        migrate.arg(dir).env("LD_PRELOAD", self.library()).env("POWER_ROOT", dir).env("POWER_TRACE", trace);
        Process::spawn(migrate.env(fault, at.to_string())).wait()
    }
}

/// Which content a directory has after an interruption.
#[derive(Debug, PartialEq)]
enum Content {
    Old,
    New,
}

/// Checks that an interrupted migration has left the old or the new content, and that it can be finished.
fn check_and_finish(fixture: &Fixture, untouched: &Fixture) -> Content {
    let (dir, old_survey) = (fixture.dir("a"), fixture.old_survey("a"));
    let old = files(&untouched.dir("a"), &PARTS);
    let content = if files(&dir, &PARTS) == old {
        assert_needs_migration(&on_directory(&["disaster-recovery", "survey"], &dir), &dir);
        migrate(&dir);
        Content::Old
    } else {
        // Every command that opens the directory finishes it. The old program refuses it without its identity.
        assert!(!fs::read(dir.join("identity")).is_ok_and(|bytes| bytes.starts_with(b"leasehld\x03")));
        let copy = fixture.dir("copy");
        assert!(command("cp").arg("-R").args([&dir, &copy]).status().unwrap().success());
        assert_eq!(survey(&copy), old_survey);
        let again = on_directory(&["migrate"], &dir);
        assert_eq!(again.code, 0, "{again:?}");
        Content::New
    };
    assert_eq!(survey(&dir), old_survey);
    assert!(files(&dir.join("before-migration"), &PARTS) == old);
    let mut names: Vec<_> = fs::read_dir(&dir).unwrap().map(|item| item.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["before-generation-1", "before-migration", "identity", "lock", "log", "snapshots"]);
    content
}

/// Calls `interrupt` with numbers of file operations. It returns `None` if the migration has fewer operations.
///
/// Most of them only write the new content beside the old one. Of those, only the long tests take each.
fn for_each_operation(mut interrupt: impl FnMut(usize) -> Option<Content>) {
    let step = if effort() == Effort::Full { 1 } else { 23 };
    let end = (1..).step_by(step).find(|operation| interrupt(*operation).is_none()).unwrap();
    let from_the_end = (1..end).rev().filter_map(interrupt);
    let contents: Vec<Content> = from_the_end.take(LAST_OPERATIONS).collect();
    assert_eq!((contents.first(), contents.last()), (Some(&Content::New), Some(&Content::Old)));
}

#[test]
fn killed_migration_leaves_the_old_or_the_new_content() {
    let Some(shim) = Shim::compile() else { return };
    let untouched = Fixture::unpack("recovered");
    for_each_operation(|operation| {
        let fixture = Fixture::unpack("recovered");
        let output = shim.migrate(&fixture.dir("a"), "POWER_CUT", operation);
        println!("killed before operation {operation}: {output:?}");
        assert!([0, KILLED].contains(&output.code));
        (output.code == KILLED).then(|| check_and_finish(&fixture, &untouched))
    });
}

#[test]
fn migration_on_a_failing_disk_leaves_the_old_or_the_new_content() {
    let Some(shim) = Shim::compile() else { return };
    let untouched = Fixture::unpack("recovered");
    let has_operation = |operation| {
        shim.migrate(&Fixture::unpack("recovered").dir("a"), "POWER_CUT", operation).code == KILLED
    };
    for_each_operation(|operation| {
        let fixture = Fixture::unpack("recovered");
        let output = shim.migrate(&fixture.dir("a"), "POWER_FAIL", operation);
        println!("operation {operation} failed: {output:?}");
        // The advice for damage is to give the directory up.
        assert!([0, 1].contains(&output.code) && !output.stderr.contains("is damaged"));
        // Some failures do no harm, such as that of creating a directory that exists.
        (output.code == 1 || has_operation(operation)).then(|| check_and_finish(&fixture, &untouched))
    });
}

/// The old program doesn't know the prepared content, and acknowledges entries that it lacks.
#[test]
fn prepared_content_is_not_used_if_the_old_program_could_run_since() {
    let Some(shim) = Shim::compile() else { return };
    let fixture = Fixture::unpack("diverged");
    let dir = fixture.dir("a");
    assert_eq!(shim.migrate(&dir, "POWER_CUT_AFTER", "replacement").code, KILLED);
    assert!(dir.join("replacement/identity").exists());
    fixture.replace_parts("a", "b");
    assert_needs_migration(&on_directory(&["disaster-recovery", "survey"], &dir), &dir);
    migrate(&dir);
    assert_eq!(survey(&dir), fixture.old_survey("b"));
}
