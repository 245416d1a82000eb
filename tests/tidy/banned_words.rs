//! Checks that words which are banned in the code occur only in the files that are allowed to use them.
//!
//! These are the bans that clippy can't express: whole crates and modules, and functions that all tests may use.
//! `clippy.toml` has the others.

use crate::{
    import_order::use_paths,
    source_files::{SourceFile, bracket_group, find_word, line_number, read_source_files},
};

/// The code that a rule applies to.
#[derive(Clone, Copy, PartialEq)]
enum Scope {
    /// The code of the library and the command line, without tests.
    Product,
    /// The same, and the tests inside `src/`.
    Src,
}

struct Rule {
    words: &'static [&'static str],
    scope: Scope,
    reason: &'static str,
    /// Files, and folders with a trailing slash, that may use the words, each with the reason.
    exceptions: &'static [(&'static str, &'static str)],
}

const RULES: &[Rule] = &[
    Rule {
        words: &["tokio::task", "tokio::time", "rand"],
        scope: Scope::Product,
        reason: "tasks, timers and randomness come from `src/runtime/`, so that a simulation can be replayed",
        exceptions: &[
            ("src/runtime/", "provides them"),
            ("src/raft/runtime_adapter.rs", "implements openraft's trait for random numbers"),
            ("src/chaos/executor/mod.rs", "disables tokio's budget of polls"),
            ("src/chaos/executor/stepped_runtime.rs", "sets the clock of a workload's runtime"),
            ("crates/", "the command line handles signals and child processes"),
        ],
    },
    Rule {
        words: &["openraft"],
        scope: Scope::Src,
        reason: "only `src/raft/` uses its types",
        exceptions: &[("src/raft/", "the adapter to openraft")],
    },
    Rule {
        words: &["bincode"],
        scope: Scope::Src,
        reason: "so that another encoding changes one file",
        exceptions: &[("src/codec/mod.rs", "the encoding")],
    },
    Rule {
        words: &["sled"],
        scope: Scope::Src,
        reason: "sled alone is not durable; one file makes up for that",
        exceptions: &[("src/storage/sled_store.rs", "makes writes to sled durable")],
    },
    Rule {
        words: &["thread::spawn", "thread::Builder"],
        scope: Scope::Product,
        reason: "ARCHITECTURE.md lists all threads, with their owners",
        exceptions: &[
            ("src/storage/disk_journal.rs", "the writer thread"),
            ("src/storage/seal.rs", "a write that a stop may leave behind"),
            ("src/runtime/host.rs", "the runtime of agents and clients, beside that of the program"),
            (
                "src/chaos/executor/tokio_thread.rs",
                "polls tokio's tasks for a simulation inside of a runtime",
            ),
            ("src/runtime/kill_timer/linux.rs", "owns the timer of the watchdogs"),
            ("crates/leasehold-cli/src/standard_error.rs", "the thread that may wait for a reader"),
            (
                "crates/leasehold-cli/src/commands/chaos/harness/",
                "the network of `chaos exec`, and its namespaces",
            ),
        ],
    },
];

fn is_below(path: &str, exception: &str) -> bool {
    path == exception || (exception.ends_with('/') && path.starts_with(exception))
}

/// The code of the file that the rule applies to.
fn code_in_scope<'a>(rule: &Rule, source: &'a SourceFile) -> &'a str {
    let in_src = !source.is_test_code() || source.path.starts_with("src/");
    match rule.scope {
        Scope::Product => &source.product_code,
        Scope::Src if !in_src => "",
        Scope::Src => &source.code,
    }
}

#[test]
fn banned_words_occur_only_in_exceptions() {
    let source_files = read_source_files();
    let mut faults = Vec::new();
    for rule in RULES {
        let is_exception = |source: &&SourceFile| {
            rule.exceptions.iter().any(|(exception, _)| is_below(&source.path, exception))
        };
        for source in source_files.iter().filter(|source| !is_exception(source)) {
            let code = code_in_scope(rule, source);
            for word in rule.words {
                for at in find_word(code, word) {
                    let line = line_number(code, at);
                    faults.push(format!("{}:{line}: {word}: {}", source.path, rule.reason));
                }
            }
        }
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
}

/// tokio's `watch` wakes its receivers in random order, so a simulation could not be replayed.
#[test]
fn library_does_not_use_tokios_watch() {
    let mut faults = Vec::new();
    let mut count = 0;
    for source in read_source_files().iter().filter(|source| source.path.starts_with("src/")) {
        let code = if source.is_test_code() { &source.code } else { &source.product_code };
        for at in find_word(code, "tokio::") {
            let tree = &code[at..];
            let path =
                &tree[..tree.find(|c: char| !c.is_alphanumeric() && c != '_' && c != ':').unwrap_or(0)];
            let rest = &tree[path.len()..];
            let group = if rest.starts_with('{') { bracket_group(rest) } else { "" };
            for path in use_paths(&format!("{path}{group}")) {
                count += 1;
                if path.iter().take(3).eq(["tokio", "sync", "watch"]) {
                    faults.push(format!("{}:{}", source.path, line_number(code, at)));
                }
            }
        }
    }
    assert!(faults.is_empty(), "use `runtime::watch`: {faults:?}");
    assert!(count > 30, "only {count} paths that start with `tokio` were found: the search is broken");
}

#[test]
fn every_exception_is_needed() {
    let source_files = read_source_files();
    let mut unneeded = Vec::new();
    for rule in RULES {
        for (exception, _) in rule.exceptions {
            let uses_word = |source: &SourceFile| {
                let code = code_in_scope(rule, source);
                rule.words.iter().any(|word| find_word(code, word).next().is_some())
            };
            let mut files = source_files.iter().filter(|source| is_below(&source.path, exception));
            // The command line may use these words at any time.
            if *exception != "crates/" && !files.any(uses_word) {
                unneeded.push(format!("{exception} for {:?}", rule.words));
            }
        }
    }
    assert!(unneeded.is_empty(), "remove these exceptions from RULES: {unneeded:?}");
}
