//! Files that released libraries wrote, and the part of their interface that `.ci/released` doesn't build.

use std::{fs, path::Path};

use leasehold::{
    Fence, Token,
    errors::FenceError,
    write_leases::{StoreLease, WriteLeaseProvider as _},
};
use tempfile::TempDir;

/// Release 0.1.2 writes these files with the code of 0.1.1.
const RELEASES: [&str; 3] = ["0.1.1", "0.1.0", "5134bc2"];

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
    for release in ["0.1.1", "0.1.0"] {
        let dir = copy_of(release, "write_lease");
        let lease = StoreLease::file(dir.path().join("orders.lock")).unwrap();
        let guard = lease.acquire().await.unwrap();
        assert_eq!(lease.token(&guard), Some(Token::new(9_000_000_000_000_000_002)), "{release}");
    }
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
