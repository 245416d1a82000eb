//! The programs of the README, as they are written.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    process::Stdio,
    sync::LazyLock,
};

use leasehold::security::Secret;
use tokio::process::Command;

use crate::cluster::fixture::{free_addresses, wait_until, with_timeout};

/// Read at run time, so that an edit compiles nothing.
static README: LazyLock<String> =
    LazyLock::new(|| fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/README.md")).unwrap());

mod cluster {
    include!("readme/cluster.rs");

    /// Runs the program in the processes of `run_three_copies`, and does nothing elsewhere.
    #[test]
    fn copy() {
        if std::env::var_os("README_COPY").is_some() {
            main().unwrap();
        }
    }
}

#[cfg(target_os = "linux")]
mod write_lease {
    include!("readme/write_lease.rs");

    #[tokio::test]
    async fn writer_gets_the_lease_and_frees_it() {
        let cluster = leasehold::test_cluster::TestCluster::start(1).await.unwrap();
        let agent = cluster.agent(0).unwrap();
        let before = agent.acquire("orders.db").await.unwrap().token();

        let database = tempfile::NamedTempFile::new().unwrap();
        super::with_timeout("the writer", write(&agent, database.path())).await.unwrap();
        assert_eq!(std::fs::read_to_string(database.path()).unwrap(), "an order\n");

        let after = agent.try_acquire("orders.db").await.unwrap().token();
        let next_token = (before.get() as f64).next_up() as u64;
        assert!(after.get() > next_token, "the cluster has granted nothing to the writer");
        cluster.shutdown().await;
    }
}

/// Runs the first program with the README's variables, on free ports. One copy must relay at a time, each slot must run once, and
/// the copies must leave no file.
async fn run_three_copies(secret: Option<&str>) {
    let exports = README.lines().find_map(|line| line.strip_prefix("export ")).unwrap();
    let exports =
        exports.replace("127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103", &free_addresses(3).join(","));
    let dir = tempfile::tempdir().unwrap();
    // One file for all copies shows the order of their lines, as a terminal does.
    let terminal = tempfile::NamedTempFile::new().unwrap();

    let mut copy = Command::new(std::env::current_exe().unwrap());
    copy.args(["--exact", "readme::cluster::copy", "--nocapture"])
        .current_dir(dir.path())
        .env("README_COPY", "1")
        .envs(exports.split(' ').map(|variable| variable.split_once('=').unwrap()))
        .envs(secret.map(|secret| ("LEASEHOLD_SECRET", secret)))
        .stdout(File::options().append(true).open(terminal.path()).unwrap())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let copies = [(); 3].map(|()| copy.spawn().unwrap());
    let after = |words: &str| -> Vec<String> {
        let printed = fs::read_to_string(terminal.path()).unwrap();
        printed.lines().filter_map(|line| Some(line.split_once(words)?.1.to_owned())).collect()
    };
    wait_until("two reports", || {
        after("reporting for ").len() >= 2 && !after("relaying with token ").is_empty()
    })
    .await;
    assert_eq!(BTreeSet::from_iter(after("relaying with token ")).len(), 1);

    for copy in copies {
        let relayed = after("relaying with token ").len();
        wait_until("a relay", || after("relaying with token ").len() > relayed).await;
        let signal = Command::new("kill").arg(copy.id().unwrap().to_string()).status().await.unwrap();
        let output = with_timeout("the copy", copy.wait_with_output()).await.unwrap();
        assert!(signal.success() && output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }

    let (tokens, slots) = (after("relaying with token "), after("reporting for "));
    assert!(
        tokens.is_sorted() && slots.is_sorted_by(|earlier, later| earlier < later),
        "{tokens:?} {slots:?}"
    );
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn tested_programs_are_those_of_the_readme() {
    let blocks = README.split("```rust,no_run\n").skip(1);
    let programs: Vec<&str> = blocks.map(|rest| rest.split_once("```").unwrap().0).collect();
    assert_eq!(programs, [include_str!("readme/cluster.rs"), include_str!("readme/write_lease.rs")]);
    let tutorial = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/service.md")).unwrap();
    assert!(tutorial.contains(programs[0]));
}

#[tokio::test]
async fn copies_of_the_first_program_share_their_work() {
    run_three_copies(None).await;
}

#[tokio::test]
async fn first_program_works_with_a_secret() {
    run_three_copies(Some(&Secret::generate().reveal())).await;
}
