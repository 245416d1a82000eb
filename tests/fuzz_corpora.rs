//! Runs the fuzz targets with all inputs in `fuzz/corpus/`, and checks their results and their use of memory. This
//! needs no fuzzer. `fuzz/README.md` describes the files.

#[path = "../fuzz/src/memory_limits.rs"]
mod memory_limits;

use std::{
    collections::BTreeSet,
    fs, panic,
    path::{Path, PathBuf},
};

use leasehold::testing::FUZZ_TARGETS;

/// Small enough for the repository, and for a test of a few seconds.
const CORPORA_BYTES_MAX: usize = 400 * 1024;

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus")
}

/// The saved inputs of a target, each with its file and line.
fn corpus(target: &str) -> Vec<(String, Vec<u8>)> {
    let file = format!("{target}.txt");
    let text = fs::read_to_string(folder().join(&file)).unwrap();

    let mut inputs = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let (digits, _name) = line.split_once(' ').unwrap_or((line, ""));
        let byte_at = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
        inputs.push((format!("{file}:{number}"), (0..digits.len()).step_by(2).map(byte_at).collect()));
    }
    inputs
}

fn run_target(target: &str, place: &str, bytes: &[u8]) {
    let result = panic::catch_unwind(|| memory_limits::run_within_limit(target, bytes));
    assert!(result.is_ok(), "the target {target} fails with an input from {place}: {bytes:?}");
}

/// `.ci/fuzz` runs the targets that have a corpus.
#[test]
fn every_target_has_a_corpus() {
    let expected: BTreeSet<String> = FUZZ_TARGETS.iter().map(|(name, _)| format!("{name}.txt")).collect();
    assert_eq!(expected.len(), FUZZ_TARGETS.len(), "two targets have the same name");

    let files = fs::read_dir(folder()).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
    assert_eq!(files.collect::<BTreeSet<_>>(), expected);
}

#[test]
fn targets_accept_their_corpora_within_their_memory_limits() {
    let mut total = 0;
    for (target, _) in FUZZ_TARGETS {
        let inputs = corpus(target);
        assert!(inputs.len() >= 20, "the corpus of {target} has only {} inputs", inputs.len());
        for (place, bytes) in &inputs {
            total += bytes.len();
            run_target(target, place, bytes);
        }
    }
    assert!(
        total <= CORPORA_BYTES_MAX,
        "the corpora have {total} bytes; `.ci/fuzz --save` makes them smaller"
    );
}

/// Cuts each message at each position, and appends a very large length without any data after it.
#[test]
fn false_length_allocates_no_memory() {
    const FALSE_LENGTHS: [&[u8]; 4] = [
        &[251, 0xff, 0xff],
        &[252, 0, 0, 0, 2],
        &[252, 0xff, 0xff, 0xff, 0xff],
        &[253, 0, 0, 0, 0, 0, 0, 0, 0x7f],
    ];
    let mut inputs = 0;
    for (place, bytes) in corpus("messages") {
        for at in 1..bytes.len().min(200) {
            for length in FALSE_LENGTHS {
                run_target("messages", &place, &[&bytes[..at], length].concat());
                inputs += 1;
            }
        }
    }
    assert!(inputs > 10_000, "only {inputs} inputs were tested");
}
