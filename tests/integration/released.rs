//! Files that released libraries wrote, and the part of their interface that `.ci/released` doesn't build.

use std::{
    fs::{self, File},
    path::Path,
    sync::mpsc,
    thread,
    time::Duration,
};

use leasehold::{
    Fence, Token,
    errors::{FenceError, StartError, StorageError},
    write_leases::{StoreLease, WriteLeaseProvider as _},
};
use tempfile::TempDir;

use crate::cluster::fixture::Cluster;

/// The other releases write the same files as their predecessors.
const RELEASES: [&str; 4] = ["0.2.0", "0.1.1", "0.1.0", "5134bc2"];

/// A copy of a folder in `tests/released/`.
fn copy_of(release: &str, folder: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let recorded = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(release).join(folder);
    for file in fs::read_dir(recorded).unwrap().map(Result::unwrap) {
        fs::copy(file.path(), dir.path().join(file.file_name())).unwrap();
    }
    dir
}

#[test]
fn fences_keep_their_largest_token() {
    const ADMITTED: u64 = 0x0123_4567_89ab_cdef;
    for release in RELEASES {
        let dir = copy_of(release, "fences");
        assert_eq!(Fence::in_file(dir.path().join("new")).unwrap().largest().unwrap(), None, "{release}");
        let fence = Fence::in_file(dir.path().join("admitted")).unwrap();
        assert_eq!(fence.largest().unwrap(), Some(Token::new(ADMITTED)), "{release}");
        assert!(matches!(fence.admit(Token::new(ADMITTED - 1)), Err(FenceError::Stale { .. })), "{release}");
        fence.admit(Token::new(ADMITTED + 1)).unwrap();
    }
}

/// The recorded token is far above the clock, so the next one can only come from the file.
#[tokio::test]
async fn write_lease_in_a_file_continues_after_its_last_token() {
    for release in ["0.2.0", "0.1.1", "0.1.0"] {
        let dir = copy_of(release, "write_lease");
        let lease = StoreLease::file(dir.path().join("orders.lock")).unwrap();
        let guard = lease.acquire().await.unwrap();
        assert_eq!(lease.token(&guard), Some(Token::new(9_000_000_000_000_000_002)), "{release}");
    }
}

/// Locks a file with the call of release 0.3.0. `None` if another lock is in the way.
fn try_lock_as_released(path: &Path) -> Option<File> {
    let file = File::open(path).unwrap();
    file.try_lock().ok().map(|()| file)
}

/// Waits, because a process that another test starts can have an ended lock for a moment.
fn lock_as_released(path: &Path) -> File {
    let file = File::open(path).unwrap();
    file.lock().unwrap();
    file
}

#[tokio::test]
async fn last_release_and_this_one_exclude_each_other_at_a_data_directory() {
    let cluster = Cluster::new_durable(1);
    let path = cluster.data_dir(0).unwrap().join("lock");
    let agent = cluster.builder(0).start().await.unwrap();
    assert!(try_lock_as_released(&path).is_none());
    agent.shutdown().await;

    let _released = lock_as_released(&path);
    let refused = cluster.builder(0).start().await.unwrap_err();
    assert!(matches!(refused, StartError::Storage(StorageError::Locked { .. })), "{refused}");
}

#[test]
fn last_release_and_this_one_exclude_each_other_at_a_fence() {
    let dir = copy_of("0.2.0", "fences");
    let fence = Fence::in_file(dir.path().join("new")).unwrap();
    for file in ["new.lock", "new"] {
        let path = dir.path().join(file);
        assert!(fence.admit_then(Token::new(1), || try_lock_as_released(&path)).unwrap().is_none());

        let (admitted, admission) = mpsc::channel();
        thread::scope(|scope| {
            let released = lock_as_released(&path);
            scope.spawn(|| admitted.send(fence.admit(Token::new(1))));
            assert!(admission.recv_timeout(Duration::from_millis(200)).is_err(), "{file}");
            drop(released);
            admission.recv().unwrap().unwrap();
        });
    }
}

#[tokio::test]
async fn last_release_and_this_one_exclude_each_other_at_a_write_lease_in_a_file() {
    let dir = copy_of("0.2.0", "write_lease");
    let path = dir.path().join("orders.lock");
    let lease = StoreLease::file(&path).unwrap();
    let guard = lease.acquire().await.unwrap();
    assert!(try_lock_as_released(&path).is_none());
    lease.release(guard).await.unwrap();

    let _released = lock_as_released(&path);
    assert!(lease.acquire().await.unwrap_err().is_retryable());
}

#[cfg(feature = "dynamodb")]
const _: fn(&str, &str) -> leasehold::Result<StoreLease> = StoreLease::dynamodb;
#[cfg(feature = "dynamodb")]
const _: fn(aws_sdk_dynamodb::Client, &str, &str) -> leasehold::Result<StoreLease> =
    StoreLease::dynamodb_with;
#[cfg(feature = "etcd")]
const _: fn(&str, &str) -> leasehold::Result<StoreLease> = StoreLease::etcd;
#[cfg(feature = "postgres")]
const _: fn(&str, &str) -> leasehold::Result<StoreLease> = StoreLease::postgres;
#[cfg(feature = "redis")]
const _: fn(&str, &str) -> leasehold::Result<StoreLease> = StoreLease::redis;
#[cfg(feature = "zookeeper")]
const _: fn(&str, &str) -> leasehold::Result<StoreLease> = StoreLease::zookeeper;
