//! The README's first program, as it is written: alone, and with the README's changes as a cluster.

use std::{collections::BTreeSet, path::Path, process::Stdio};

use leasehold::Secret;
use tokio::process::Command;

use crate::cluster::fixture::{free_addresses, with_timeout};

const README: &str = include_str!("../../README.md");
const ALONE: &str = include_str!("readme/alone.rs");

/// Declares a test that runs the program in the processes of [`run_three_copies`], and does nothing elsewhere.
macro_rules! program {
    ($module:ident, $file:literal) => {
        mod $module {
            include!($file);

            #[test]
            fn copy() {
                if std::env::var_os("README_COPY").is_some() {
                    main().unwrap();
                }
            }
        }
    };
}

program!(alone, "readme/alone.rs");
program!(cluster, "readme/cluster.rs");

/// Each copy must write, with a token of its own.
async fn run_three_copies(module: &str, dir: &Path, variables: &[(&str, &str)]) {
    let mut copy = Command::new(std::env::current_exe().unwrap());
    copy.args(["--exact", &format!("readme::{module}::copy"), "--nocapture"])
        .current_dir(dir)
        .env("README_COPY", "1")
        .envs(variables.iter().copied())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let copies = [(); 3].map(|()| copy.spawn().unwrap().wait_with_output());
    let mut tokens = BTreeSet::new();
    for output in with_timeout("the copies", futures_util::future::join_all(copies)).await {
        let output = output.unwrap();
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "{printed}{}", String::from_utf8_lossy(&output.stderr));
        tokens.extend(printed.lines().find_map(|line| Some(line.split_once(" with token ")?.1.to_owned())));
    }
    assert_eq!(tokens.len(), 3, "{tokens:?}");
    assert_eq!(std::fs::read_to_string(dir.join("report.txt")).unwrap(), "done\n");
}

#[tokio::test]
async fn copies_of_the_first_program_take_turns() {
    assert!(README.contains(ALONE), "the README has changed");
    let dir = tempfile::tempdir().unwrap();
    // Only so that the test leaves the user's own local cluster alone.
    let local = dir.path().join("local");
    run_three_copies("alone", dir.path(), &[("LEASEHOLD_LOCAL_DIR", local.to_str().unwrap())]).await;
}

#[tokio::test]
async fn changed_program_works_as_a_cluster() {
    let diff = README.split("```diff\n").nth(1).unwrap().split("```").next().unwrap();
    let lines: Vec<&str> = diff.lines().map(|line| &line[1..]).collect();
    let changed = lines.chunks(2).fold(ALONE.to_owned(), |program, pair| program.replace(pair[0], pair[1]));
    assert_eq!(changed, include_str!("readme/cluster.rs"), "the README has changed");
    let dir = tempfile::tempdir().unwrap();
    run_three_copies("cluster", dir.path(), &[("LEASEHOLD_DISCOVER", &free_addresses(3).join(","))]).await;
}

#[tokio::test]
async fn changed_program_works_with_a_secret() {
    let dir = tempfile::tempdir().unwrap();
    let addresses = free_addresses(3).join(",");
    let secret = Secret::generate().reveal();
    let variables = [("LEASEHOLD_DISCOVER", &*addresses), ("LEASEHOLD_SECRET", &*secret)];
    run_three_copies("cluster", dir.path(), &variables).await;
}
