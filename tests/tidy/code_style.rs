//! Rules for all source files: the length of files, whitespace, and the constants in `limits.rs`.

use crate::source_files::{SourceFile, find_word, read_files, read_source_files};

#[test]
fn files_are_short() {
    const LINES_MAX: usize = 600;
    let long: Vec<String> = read_source_files()
        .iter()
        .filter(|source| source.text.lines().count() > LINES_MAX)
        .map(|source| format!("{} has {} lines", source.path, source.text.lines().count()))
        .collect();
    assert!(long.is_empty(), "more than {LINES_MAX} lines, so move a part to another file: {long:?}");
}

#[test]
fn files_have_no_tabs_and_no_trailing_whitespace() {
    let paths = [
        "src",
        "crates",
        "bindings",
        "tests",
        "benches",
        "examples",
        "fuzz/fuzz_targets",
        "fuzz/Cargo.toml",
        "docs",
        "deploy",
        ".ci",
        "README.md",
        "ARCHITECTURE.md",
        "CHANGELOG.md",
        "Cargo.toml",
    ];
    let mut faults = Vec::new();
    const SUFFIXES: &[&str] =
        &[".rs", ".py", ".md", ".toml", ".c", ".svg", ".hex", ".html", ".json", ".yml", "/run"];
    for (path, text) in read_files(&paths, SUFFIXES) {
        for (line, content) in text.split('\n').enumerate() {
            if content.contains('\t') || content.ends_with(' ') || content.ends_with('\r') {
                faults.push(format!("{path}:{}", line + 1));
            }
        }
        if !text.ends_with('\n') || text.ends_with("\n\n") {
            faults.push(format!("{path}: ends in {:?}", text.chars().next_back()));
        }
    }
    assert!(faults.is_empty(), "{faults:?}");
}

/// Limits that follow from others. `limits.rs` asserts it, and no other file uses them.
const DERIVED_LIMITS: &[&str] = &["ENTRY_BYTES_MAX"];

/// The unit is in the type, the name or the comment.
#[test]
fn every_limit_has_a_unit_and_is_used() {
    const UNITS: &[&str] = &["bytes", "maximum number", "number of"];
    let source_files = read_source_files();
    let limits = source_files.iter().find(|source| source.path == "src/types/limits.rs").unwrap();
    let mut faults = Vec::new();
    let mut doc = String::new();
    let mut count = 0;
    for line in limits.text.lines() {
        if let Some(text) = line.strip_prefix("///") {
            doc.push_str(text);
            continue;
        }
        if let Some((name, kind)) = line.strip_prefix("pub const ").and_then(|rest| rest.split_once(": ")) {
            count += 1;
            if doc.is_empty() {
                faults.push(format!("{name} has no comment"));
            }
            if !kind.starts_with("Duration")
                && !name.contains("BYTES")
                && !UNITS.iter().any(|unit| doc.contains(unit))
            {
                faults.push(format!("{name} has no unit: {doc}"));
            }
            let is_used = |source: &&SourceFile| {
                source.path != limits.path && find_word(&source.product_code, name).next().is_some()
            };
            let is_asserted = limits.code.matches(name).count() > 2;
            let is_derived = DERIVED_LIMITS.contains(&name) && is_asserted;
            if !is_derived && !source_files.iter().any(|source| is_used(&source)) {
                faults.push(format!("{name} is not used"));
            }
        }
        doc.clear();
    }
    assert!(faults.is_empty(), "{faults:?}");
    assert!(count > 20, "only {count} limits were found: the search is broken");
}
