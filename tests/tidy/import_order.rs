//! Checks that each file imports only from its own folder and from those above it in [`FOLDER_ORDER`]. ARCHITECTURE.md
//! has the same list.

use std::collections::BTreeMap;

use crate::{
    docs,
    source_files::{SourceFile, bracket_group, find_word, line_number, read_source_files},
};

/// The folders of `src/`. Each imports only from those above it.
const FOLDER_ORDER: &[&str] = &[
    "types",
    "config",
    "codec",
    "runtime",
    "state_machine",
    "expiry",
    "storage",
    "will",
    "transport",
    "raft",
    "rpc",
    "error",
    "metrics",
    "admission",
    "lease",
    "agent",
    "client",
    "environment",
    "local",
    "test_cluster",
    "write_lease",
    "http",
    "chaos",
    "migration",
    "interface",
    "lib",
];

/// Imports that the order allows, but that are forbidden: (folder, folders that it must not import from, reason).
const FORBIDDEN_IMPORTS: &[(&str, &[&str], &str)] = &[
    ("lease", &["storage", "raft"], "leases work the same for agents and clients"),
    ("client", &["agent", "storage", "raft"], "a client embeds no node"),
    ("storage", &["state_machine", "expiry"], "storage keeps opaque bytes"),
    ("transport", &["state_machine", "expiry", "storage"], "the transport sends opaque bytes"),
];

/// Folders and files without clock, I/O and async code. Time is a parameter.
const PURE_CODE: &[&str] = &[
    "src/state_machine/",
    "src/expiry/",
    "src/raft/elections/",
    "src/lease/command_queue/retry.rs",
    "src/agent/membership/planner.rs",
    "src/agent/fleet/answers.rs",
    "src/agent/forming/belonging/",
];

/// Words that are banned in pure code, because replicas or two runs of one seed could differ.
const BANNED_IN_PURE_CODE: &[&str] = &[
    "tokio",
    "async",
    "await",
    "HashMap",
    "HashSet",
    "std::fs",
    "std::net",
    "std::thread",
    "rand",
    "runtime",
    "now()",
];

fn folder_of(source: &SourceFile) -> &str {
    let path = source.path.strip_prefix("src/").unwrap();
    path.split_once('/').map_or(path.trim_end_matches(".rs"), |(folder, _)| folder)
}

fn position(folder: &str) -> Option<usize> {
    FOLDER_ORDER.iter().position(|name| *name == folder)
}

/// The paths in a use tree. For example, `a::{b, c::d}` has two.
pub(crate) fn use_paths(tree: &str) -> Vec<Vec<String>> {
    let tree = tree.trim();
    let word = tree.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(tree.len());
    if let Some(group) = tree.strip_prefix('{') {
        let mut items = vec![String::new()];
        let mut depth = 0;
        for c in group.strip_suffix('}').unwrap_or(group).chars() {
            match c {
                ',' if depth == 0 => items.push(String::new()),
                _ => {
                    depth += i32::from(c == '{') - i32::from(c == '}');
                    items.last_mut().unwrap().push(c);
                }
            }
        }
        return items
            .iter()
            .filter(|item| !item.trim().is_empty())
            .flat_map(|item| use_paths(item))
            .collect();
    }
    let first = tree[..word].to_owned();
    match tree[word..].trim_start().strip_prefix("::") {
        None => vec![vec![first]],
        Some(rest) => {
            let rest = rest.trim_start();
            let rest = if rest.starts_with('{') { bracket_group(rest) } else { rest };
            use_paths(rest).into_iter().map(|tail| [vec![first.clone()], tail].concat()).collect()
        }
    }
}

/// The modules that a file imports with `crate::`, each with its line. A name that `lib.rs` re-exports belongs to its
/// module.
fn imported_modules(code: &str, reexports: &BTreeMap<String, String>) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    for at in find_word(code, "crate::").filter(|&at| !code[..at].ends_with('$')) {
        let tree = &code[at + "crate::".len()..];
        let tree = if tree.starts_with('{') { bracket_group(tree) } else { tree };
        for path in use_paths(tree).into_iter().filter(|path| !is_test_switch(path)) {
            let module = reexports.get(&path[0]).unwrap_or(&path[0]).clone();
            found.push((line_number(code, at), module));
        }
    }
    found
}

/// Failpoints and injected bugs are allowed everywhere. They don't exist in a build without the feature `chaos`.
fn is_test_switch(path: &[String]) -> bool {
    matches!(path, [runtime, switch, ..] if runtime == "runtime" && (switch == "injected_bug" || switch == "failpoint"))
}

/// The names that `lib.rs` re-exports, with their modules.
fn reexports(source_files: &[SourceFile]) -> BTreeMap<String, String> {
    let lib = &source_files.iter().find(|source| source.path == "src/lib.rs").unwrap().code;
    let mut names = BTreeMap::new();
    for at in find_word(lib, "pub use crate::") {
        let tree = &lib[at + "pub use crate::".len()..];
        let tree = if tree.starts_with('{') { bracket_group(tree) } else { tree.split(';').next().unwrap() };
        for path in use_paths(tree) {
            names.insert(path.last().unwrap().clone(), path[0].clone());
        }
    }
    assert!(names.len() > 20, "{names:?}");
    names
}

fn product_source_files() -> Vec<SourceFile> {
    let is_product = |source: &SourceFile| source.path.starts_with("src/") && !source.is_test_code();
    read_source_files().into_iter().filter(is_product).collect()
}

#[test]
fn files_import_only_from_folders_above_their_own() {
    let source_files = product_source_files();
    let reexports = reexports(&source_files);
    let mut faults = Vec::new();
    let mut count = 0;
    for source in &source_files {
        let folder = folder_of(source);
        let Some(own_position) = position(folder) else {
            faults.push(format!(
                "{}: add the folder {folder} to FOLDER_ORDER in tests/tidy/import_order.rs",
                source.path
            ));
            continue;
        };
        for (line, other) in imported_modules(&source.product_code, &reexports) {
            count += usize::from(other != folder);
            match position(&other) {
                None => faults.push(format!("{}:{line}: crate::{other} is not in FOLDER_ORDER", source.path)),
                Some(below) if below > own_position => {
                    faults.push(format!(
                        "{}:{line}: {folder} imports from {other}, which is below it",
                        source.path
                    ));
                }
                Some(_) => {}
            }
            for (_, others, reason) in FORBIDDEN_IMPORTS.iter().filter(|(name, ..)| *name == folder) {
                if others.contains(&&*other) {
                    faults.push(format!(
                        "{}:{line}: {folder} must not import from {other}: {reason}",
                        source.path
                    ));
                }
            }
        }
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
    assert!(count > 100, "only {count} imports were found: the search is broken");
}

#[test]
fn pure_code_has_no_clock_no_io_and_no_async() {
    let mut faults = Vec::new();
    let source_files = product_source_files();
    let pure =
        || source_files.iter().filter(|source| PURE_CODE.iter().any(|place| source.path.starts_with(place)));
    for source in pure() {
        for word in BANNED_IN_PURE_CODE {
            for at in find_word(&source.product_code, word) {
                let rest = &source.product_code[at..];
                if rest.starts_with("runtime::injected_bug") {
                    continue;
                }
                faults.push(format!("{}:{}: {word}", source.path, line_number(&source.product_code, at)));
            }
        }
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
    assert!(pure().count() > 8, "only {} files were found: the search is broken", pure().count());
}

#[test]
fn architecture_lists_the_folders_in_import_order() {
    let rows = docs::table_rows("ARCHITECTURE.md", "## Code map");
    let listed: Vec<String> = rows
        .iter()
        .filter_map(|row| docs::spans(&row[0]).into_iter().next())
        .map(|span| span.trim_start_matches("src/").trim_end_matches(".rs").trim_end_matches('/').to_owned())
        .filter(|name| position(name).is_some())
        .collect();
    assert_eq!(listed, FOLDER_ORDER);
}

#[test]
fn all_paths_of_a_use_tree_are_found() {
    let paths: Vec<String> =
        use_paths("{a, b::{c, d::E as F}, g::h}").iter().map(|path| path.join("::")).collect();
    assert_eq!(paths, ["a", "b::c", "b::d::E", "g::h"]);
    let reexports = BTreeMap::from([("Name".to_owned(), "name".to_owned())]);
    let code = "use crate::{Name, x::y}; fn f() { crate::z::g(); not_crate::no(); }";
    let found: Vec<String> =
        imported_modules(code, &reexports).into_iter().map(|(_, module)| module).collect();
    assert_eq!(found, ["name", "x", "z"]);
}
