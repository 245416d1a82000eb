//! The directories that the old program wrote, and what it said about them. `make.py` beside them describes each.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use serde_json::Value;
use tempfile::TempDir;

use crate::{
    archive,
    harness::{Output, Process, leasehold},
    released::data_directory::contains,
};

/// The content of a data directory, in both formats.
pub(super) const PARTS: [&str; 3] = ["identity", "log", "snapshots"];

pub(super) fn repository_file(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

pub(super) struct Fixture(TempDir);

impl Fixture {
    pub(super) fn unpack(name: &str) -> Self {
        Self(archive::unpack(repository_file(&format!("tests/fixtures/format-3/{name}.tar.xz"))))
    }

    pub(super) fn dir(&self, agent: &str) -> PathBuf {
        self.0.path().canonicalize().unwrap().join(agent)
    }

    fn json(&self, name: &str) -> Value {
        serde_json::from_slice(&fs::read(self.0.path().join(format!("{name}.json"))).unwrap()).unwrap()
    }

    /// The old program's survey of this agent's directory.
    pub(super) fn old_survey(&self, agent: &str) -> Value {
        self.json(agent)
    }

    /// The old program's report on each name.
    pub(super) fn old_names(&self) -> BTreeMap<String, Value> {
        serde_json::from_value(self.json("names")).unwrap()
    }

    pub(super) fn last_token(&self, agent: &str) -> u64 {
        self.old_survey(agent)["last_token"].as_str().unwrap().parse().unwrap()
    }

    /// The members, by the names of their agents.
    pub(super) fn members(&self) -> BTreeMap<String, Value> {
        let members = self.old_survey("a")["members"].as_array().unwrap().clone();
        members.into_iter().map(|member| (member["agent"].as_str().unwrap().to_owned(), member)).collect()
    }

    pub(super) fn agents(&self) -> Vec<String> {
        self.members().into_keys().collect()
    }

    /// Gives one directory other content of format 3, by moving it there from another one.
    pub(super) fn replace_parts(&self, of: &str, from: &str) {
        for part in PARTS {
            let path = self.dir(of).join(part);
            if path.is_dir() {
                fs::remove_dir_all(&path).unwrap();
            }
            fs::rename(self.dir(from).join(part), path).unwrap();
        }
    }
}

/// The files and directories below these parts of a directory. Directories have no content.
pub(super) fn files(dir: &Path, parts: &[&str]) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut found = BTreeMap::new();
    let mut paths: Vec<PathBuf> = parts.iter().map(PathBuf::from).collect();
    while let Some(path) = paths.pop() {
        let full = dir.join(&path);
        if full.is_dir() {
            paths.extend(fs::read_dir(&full).unwrap().map(|item| path.join(item.unwrap().file_name())));
            found.insert(path, None);
        } else if full.exists() {
            found.insert(path, Some(fs::read(&full).unwrap()));
        }
    }
    found
}

pub(super) fn on_directory(args: &[&str], dir: &Path) -> Output {
    Process::spawn(leasehold(args).arg("--data-dir").arg(dir)).wait()
}

#[track_caller]
pub(super) fn migrate(dir: &Path) {
    let output = on_directory(&["migrate"], dir);
    assert!(output.code == 0 && output.stdout.starts_with("migrated: "), "{output:?}");
}

#[track_caller]
pub(super) fn survey(dir: &Path) -> Value {
    let output = on_directory(&["disaster-recovery", "survey", "--json"], dir);
    assert_eq!(output.code, 0, "{output:?}");
    serde_json::from_str(&output.stdout).unwrap()
}

#[track_caller]
pub(super) fn assert_needs_migration(output: &Output, dir: &Path) {
    let command = format!("`leasehold migrate --data-dir {dir:?}`");
    assert!(output.code == 1 && output.stderr.contains(&command), "{output:?}");
}

/// Compares the holders, the queue and the lock delay of a name with what the old program said. Keys may have been added.
#[track_caller]
pub(super) fn assert_same_report(new: &Value, old: &Value) {
    for (field, value) in old.as_object().unwrap() {
        let field = if field == "closed" { "lock_delay" } else { field };
        assert!(
            contains(&new[field], value),
            "{field} of {}: {} instead of {value}",
            old["name"],
            new[field]
        );
    }
}
