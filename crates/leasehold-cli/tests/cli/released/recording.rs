//! Unpacks what `.ci/record_data.py` has written to `tests/released/`.

use std::{fs, path::Path};

use serde_json::Value;
use tempfile::TempDir;

use crate::{
    cluster::remove_time_left,
    harness::{Process, command, leasehold},
};

const RECORDINGS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/released");

/// A folder with the files of a recording, and what the released program reported about them.
pub(super) fn unpack(release: &str, name: &str, data_dirs: &[&str]) -> (TempDir, Value) {
    let dir = tempfile::tempdir().unwrap();
    let recording = Path::new(RECORDINGS).join(release).join(name);
    let mut tar = command("tar");
    tar.arg("-xzf").arg(recording.with_extension("tar.gz")).current_dir(dir.path());
    Process::spawn(&mut tar).wait().assert(0, &[]);

    // The unpacked files are copies.
    for data_dir in data_dirs {
        let mut accept = leasehold(&["disaster-recovery", "accept-copy", "--data-dir", data_dir]);
        let output = Process::spawn(accept.current_dir(dir.path())).wait();
        assert!(output.code == 0 && output.stdout.starts_with("accepted"), "{output:?}");
    }

    // No document shows this key, which repeats `lock_delay`.
    let mut reports: Value = fs::read_to_string(recording.with_extension("json")).unwrap().parse().unwrap();
    for report in reports["names"].as_array_mut().into_iter().flatten() {
        report.as_object_mut().unwrap().remove("closed");
    }
    remove_time_left(&mut reports);
    (dir, reports)
}
