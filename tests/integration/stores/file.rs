//! A lease in a file, between real processes.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use leasehold::{
    conformance::Conformance,
    write_leases::{Access, StoreLease, WriteLease, WriteLeaseProvider as _},
};

use super::{
    connect, contention,
    processes::{self, LEASE, Writer},
    ttl,
};
use crate::cluster::fixture::{simulate_time, with_timeout};

/// The lease of the writers in this folder. With its ttl, no request times out on a busy machine.
fn lease_in(folder: &Path) -> WriteLease {
    WriteLease::Store(StoreLease::file(folder.join(LEASE)).unwrap().ttl(Duration::from_secs(3_600)))
}

fn start_writer(folder: &Path) -> Writer {
    Writer::start("FILE", folder.to_str().unwrap(), folder)
}

/// In simulated time, work on the disk takes none.
#[tokio::test]
async fn file_lease_conforms() {
    simulate_time();
    let folder = tempfile::tempdir().unwrap();
    let address = folder.path().to_str().unwrap().to_owned();
    let suite = Conformance::new(ttl("FILE"), move |resource| connect("FILE", &address, resource));
    suite.contention(contention()).run().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn processes_share_a_file_lease() {
    let folder = tempfile::tempdir().unwrap();
    processes::check("FILE", folder.path().to_str().unwrap(), || {}).await;
}

#[tokio::test]
async fn killed_process_frees_its_lease_without_waiting_for_the_ttl() {
    let folder = tempfile::tempdir().unwrap();
    let mut writer = start_writer(folder.path());
    let token: u64 = writer.wait_for("granted ").parse().unwrap();
    // Kills the process, and waits for its end.
    drop(writer);
    let lease = lease_in(folder.path());
    let guard = lease.acquire().await.unwrap();
    assert!(lease.token(&guard).unwrap().get() > token);
}

/// The exception from the other systems: a paused process keeps the lock.
#[cfg(unix)]
#[tokio::test]
async fn paused_process_keeps_its_lease_also_when_it_goes_on() {
    let folder = tempfile::tempdir().unwrap();
    let mut paused = start_writer(folder.path());
    let lease = lease_in(folder.path());
    let token: u64 = paused.wait_for("granted ").parse().unwrap();
    for signal in ["-STOP", "-CONT"] {
        paused.signal(signal);
        let started = Instant::now();
        while started.elapsed() < ttl("FILE") * 5 / 4 {
            lease.acquire().await.unwrap_err();
            tokio::time::sleep(ttl("FILE") / 20).await;
        }
    }

    paused.let_release();
    let guard = with_timeout("the lease", Access::read_write(lease).write_when_free()).await.unwrap();
    assert!(guard.token().unwrap().get() > token);
}

#[tokio::test]
async fn deleted_lock_file_ends_the_lease_at_the_next_heartbeat() {
    let folder = tempfile::tempdir().unwrap();
    let lease = lease_in(folder.path());
    let guard = lease.acquire().await.unwrap();
    fs::remove_file(folder.path().join(LEASE)).unwrap();
    lease.heartbeat(&guard).await.unwrap_err();
}

#[tokio::test]
async fn damaged_token_file_is_an_error_that_names_it() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("write.lock.token"), "x").unwrap();
    let error = lease_in(folder.path()).acquire().await.unwrap_err().to_string();
    assert!(error.contains("write.lock.token") && error.contains("restore it"), "{error}");
    let error = StoreLease::file("/").unwrap_err().to_string();
    assert!(error.contains("file name"), "{error}");
}

#[tokio::test]
async fn missing_directory_and_unusable_token_files_are_not_retryable() {
    let folder = tempfile::tempdir().unwrap();
    let token_file = folder.path().join("write.lock.token");
    let refusal = async |folder: &Path, cause: &str| {
        let lease = StoreLease::file(folder.join(LEASE)).unwrap().ttl(ttl("FILE") * 100);
        let error = lease.acquire().await.unwrap_err();
        assert!(!error.is_retryable() && !error.has_unknown_effect(), "{error}");
        assert!(error.to_string().contains(cause), "{error}");
    };
    refusal(&folder.path().join("missing"), "a directory that exists").await;
    fs::write(&token_file, [0xff]).unwrap();
    refusal(folder.path(), "contains no fencing token").await;
    fs::File::create(&token_file).unwrap().set_len(1025).unwrap();
    refusal(folder.path(), "more than 1024 bytes").await;
    // As an editor on Windows saves it.
    fs::write(&token_file, "\u{feff}9000000000000000000\r\n").unwrap();
    let lease = StoreLease::file(folder.path().join(LEASE)).unwrap().ttl(ttl("FILE") * 100);
    assert_eq!(lease.token(&lease.acquire().await.unwrap()).unwrap().get(), 9_000_000_000_000_000_001);
}
