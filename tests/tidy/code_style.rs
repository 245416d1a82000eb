//! Rules for all source files: the length of files, and whitespace.

use crate::source_files::{find_word, read_files, read_source_files, repository_root};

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

/// The command line can't inherit the lints of the workspace, because nothing can lift their ban on unsafe code.
#[test]
fn command_line_has_the_lints_of_the_workspace_and_one_unsafe_function() {
    let read = |path| std::fs::read_to_string(repository_root().join(path)).unwrap();
    let own = read("crates/leasehold-cli/Cargo.toml");
    let lints = own[own.find("[lints.rust]").unwrap()..].replace("[lints.", "[workspace.lints.");
    let lints = lints.replace(r#"unsafe_code = "deny""#, r#"unsafe_code = "forbid""#);
    assert!(read("Cargo.toml").contains(&format!("{lints}\n[package]")), "the two lists of lints differ");

    let mut exceptions = Vec::new();
    for source in read_source_files() {
        exceptions.extend(find_word(&source.code, "unsafe_code").map(|_| source.path.clone()));
    }
    assert_eq!(exceptions, ["crates/leasehold-cli/src/commands/run/watchdog.rs"]);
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
        "fuzz/src",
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
