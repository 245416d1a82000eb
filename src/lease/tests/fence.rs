use std::{fs, process::Command, thread};

use super::{
    file::{FILE_BYTES, StoredToken, with_suffix},
    *,
};

fn token(n: u64) -> Token {
    Token::new(n)
}

/// `expected`: the refused token and the largest admitted one.
fn assert_stale(result: Result<(), FenceError>, expected: (u64, u64)) {
    match result {
        Err(FenceError::Stale { token, largest }) => assert_eq!((token.get(), largest.get()), expected),
        other => panic!("{other:?}"),
    }
}

fn check_admissions(fence: &Fence) {
    assert_eq!(fence.largest().unwrap(), None);
    fence.admit(token(5)).unwrap();
    fence.admit(token(5)).unwrap();
    assert_stale(fence.admit(token(4)), (4, 5));
    assert_eq!(fence.largest().unwrap(), Some(token(5)), "a refused token has no effect");
    fence.admit(token(u64::MAX)).unwrap();
    assert_stale(fence.admit(token(u64::MAX - 1)), (u64::MAX - 1, u64::MAX));
    assert_eq!(fence.admit_then(token(u64::MAX), || 3).unwrap(), 3);
    assert!(fence.admit_then(token(1), || panic!("not run")).is_err());
}

#[test]
fn fence_in_memory_refuses_smaller_tokens() {
    check_admissions(&Fence::in_memory());
}

#[test]
fn fence_in_a_file_refuses_smaller_tokens_after_it_is_opened_again() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("orders.fence");
    check_admissions(&Fence::in_file(&path).unwrap());
    let again = Fence::in_file(&path).unwrap();
    assert_eq!(again.largest().unwrap(), Some(token(u64::MAX)));
    assert_stale(again.admit(token(7)), (7, u64::MAX));
}

#[test]
fn fences_with_the_same_file_share_its_token() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("fence");
    let (a, b) = (Fence::in_file(&path).unwrap(), Fence::in_file(&path).unwrap());
    a.admit(token(5)).unwrap();
    assert_stale(b.admit(token(4)), (4, 5));
    b.admit(token(6)).unwrap();
    assert_stale(a.admit(token(5)), (5, 6));
    // Also through a symbolic link to the file.
    #[cfg(unix)]
    {
        let link = folder.path().join("link");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        Fence::in_file(&link).unwrap().admit(token(7)).unwrap();
        assert_stale(a.admit(token(6)), (6, 7));
        assert!(link.is_symlink());
        // A link without a target is an error, and is not replaced by a file.
        let (link, file) = (folder.path().join("broken-link"), folder.path().join("missing"));
        std::os::unix::fs::symlink(&file, &link).unwrap();
        assert!(Fence::in_file(&link).is_err() && link.is_symlink());
    }
}

/// Tries every state in which a crash can leave the two files while token 9 replaces token 5.
#[test]
fn fence_has_the_old_or_the_new_token_after_a_crash_at_any_point() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("fence");
    let (old, new) = (StoredToken(5).to_bytes(), StoredToken(9).to_bytes());
    for written in 0..=FILE_BYTES {
        for rest in [None, Some(0), Some(0xff)] {
            // The first bytes are written. The others are missing, or have a wrong value.
            let mut torn = new[..written].to_vec();
            if let Some(byte) = rest {
                torn.resize(FILE_BYTES, byte);
            }
            fs::write(&path, old).unwrap();
            fs::write(with_suffix(&path, ".new"), torn).unwrap();
            let fence = Fence::in_file(&path).unwrap();
            assert_eq!(fence.largest().unwrap(), Some(token(5)));
            assert_stale(fence.admit(token(4)), (4, 5));
            fence.admit(token(9)).unwrap();
            assert_stale(fence.admit(token(5)), (5, 9));
        }
    }
    fs::write(&path, new).unwrap();
    assert_stale(Fence::in_file(&path).unwrap().admit(token(8)), (8, 9));
}

/// Files that are too short or too long, or have a flipped bit.
#[test]
fn damaged_fence_admits_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("fence");
    let whole = StoredToken(0x0123_4567_89ab_cdef).to_bytes();
    let mut damaged: Vec<Vec<u8>> = (0..FILE_BYTES).map(|len| whole[..len].to_vec()).collect();
    for bit in 0..FILE_BYTES * 8 {
        let mut bytes = whole;
        bytes[bit / 8] ^= 1 << (bit % 8);
        damaged.push(bytes.to_vec());
    }
    damaged.push([&whole[..], &[0]].concat());
    damaged.push(vec![0; FILE_BYTES]);
    damaged.push(vec![b'x'; 1 << 20]);
    fs::write(&path, whole).unwrap();
    let opened_before = Fence::in_file(&path).unwrap();
    for bytes in damaged {
        fs::write(&path, &bytes).unwrap();
        let error = Fence::in_file(&path).unwrap_err();
        assert!(matches!(error, FenceError::Damaged { .. }), "{error:?} of {bytes:?}");
        assert!(error.to_string().contains(path.file_name().unwrap().to_str().unwrap()), "{error}");
        let error = opened_before.admit(token(u64::MAX)).unwrap_err();
        assert!(matches!(error, FenceError::Damaged { .. }), "{error:?}");
        assert!(opened_before.largest().is_err());
        assert_eq!(fs::read(&path).unwrap(), bytes, "the damaged file is not changed");
    }
}

#[test]
fn fence_admits_nothing_after_its_file_was_deleted() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("fence");
    let fence = Fence::in_file(&path).unwrap();
    fs::remove_file(&path).unwrap();
    assert!(matches!(fence.admit(token(9)), Err(FenceError::Gone { .. })));
    assert!(matches!(fence.largest(), Err(FenceError::Gone { .. })));
}

#[test]
fn fence_fails_when_its_file_can_not_be_opened_or_written() {
    let folder = tempfile::tempdir().unwrap();
    let missing = folder.path().join("no such folder").join("fence");
    for path in [missing.as_path(), folder.path(), Path::new(""), Path::new("/")] {
        let error = Fence::in_file(path).unwrap_err();
        assert!(matches!(error, FenceError::Io { .. }), "{error:?}");
    }
    assert!(!with_suffix(folder.path(), ".lock").exists());
    // The new file can't be created, because there is a folder with its name.
    let path = folder.path().join("fence");
    let fence = Fence::in_file(&path).unwrap();
    fence.admit(token(5)).unwrap();
    fs::create_dir(with_suffix(&path, ".new")).unwrap();
    assert!(matches!(fence.admit_then(token(6), || panic!("not run")), Err(FenceError::Io { .. })));
    assert_eq!(fence.largest().unwrap(), Some(token(5)));
    fence.admit(token(5)).unwrap();
    fs::remove_dir(with_suffix(&path, ".new")).unwrap();
    fence.admit(token(6)).unwrap();
}

#[test]
fn only_an_interrupted_call_is_repeated() {
    use io::ErrorKind::{Interrupted, StorageFull};

    for (on_signal, expected) in [(OnSignal::KeepWaiting, StorageFull), (OnSignal::Fail, Interrupted)] {
        let mut kinds = [Interrupted, Interrupted, StorageFull].into_iter();
        let result = on_signal.run::<()>(|| {
            Err(FenceError::Io {
                path: PathBuf::new(),
                operation: "open",
                source: kinds.next().unwrap().into(),
            })
        });
        assert!(matches!(result, Err(FenceError::Io { source, .. }) if source.kind() == expected));
    }
}

#[cfg(unix)]
fn syncs(fence: &Fence) -> u32 {
    match &fence.store {
        Store::File(file) => lock(file).syncs.get(),
        Store::Memory(_) => 0,
    }
}

/// The folder is synced once for each new token, not for each write. It is also synced once for a token that another
/// process has stored, because that process may have been killed before its own sync.
#[cfg(unix)]
#[test]
fn fence_syncs_the_folder_before_it_relies_on_a_token() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("fence");
    let (a, b) = (Fence::in_file(&path).unwrap(), Fence::in_file(&path).unwrap());
    assert_eq!((syncs(&a), syncs(&b)), (1, 0));
    for _ in 0..10 {
        a.admit(token(5)).unwrap();
    }
    assert_eq!(syncs(&a), 2);
    for _ in 0..10 {
        b.admit(token(5)).unwrap();
    }
    assert_eq!(syncs(&b), 1);
    let c = Fence::in_file(&path).unwrap();
    c.admit(token(5)).unwrap();
    assert_eq!(syncs(&c), 1);
}

#[test]
fn panic_in_a_write_releases_the_locks() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("fence");
    for fence in [Fence::in_memory(), Fence::in_file(&path).unwrap()] {
        let write = || -> () { panic!("on purpose") };
        thread::scope(|s| s.spawn(|| fence.admit_then(token(5), write)).join()).unwrap_err();
        assert_stale(fence.admit(token(4)), (4, 5));
    }
    Fence::in_file(&path).unwrap().admit(token(5)).unwrap();
}

/// Writes each token that the fence admits as a line to the resource.
fn write_tokens(fence: &Fence, resource: &Path, tokens: impl Iterator<Item = u64>) {
    for n in tokens {
        let written = fence.admit_then(token(n), || {
            // Not atomic: only the fence prevents lost lines.
            let mut lines = fs::read_to_string(resource).unwrap();
            lines.push_str(&format!("{n}\n"));
            fs::write(resource, lines).unwrap();
        });
        match written {
            Ok(()) | Err(FenceError::Stale { .. }) => {}
            Err(other) => panic!("{other}"),
        }
    }
}

fn assert_tokens_increase(resource: &Path) {
    let lines = fs::read_to_string(resource).unwrap();
    let tokens: Vec<u64> = lines.lines().map(|line| line.parse().unwrap()).collect();
    assert!(tokens.is_sorted(), "an older writer wrote after a newer one: {tokens:?}");
    assert_eq!(tokens.last(), Some(&61), "the largest token is never refused");
}

#[test]
fn tokens_increase_when_threads_share_a_fence_or_a_file() {
    let folder = tempfile::tempdir().unwrap();
    let (path, resource) = (folder.path().join("fence"), folder.path().join("resource"));
    let shared = [Fence::in_memory(), Fence::in_file(&path).unwrap()];
    let separate = (0..3).map(|_| Fence::in_file(&path).unwrap()).collect::<Vec<_>>();
    for fences in [vec![&shared[0]; 3], vec![&shared[1]; 3], separate.iter().collect()] {
        fs::write(&resource, "").unwrap();
        thread::scope(|scope| {
            for (i, fence) in (0..).zip(fences) {
                let resource = &resource;
                scope.spawn(move || write_tokens(fence, resource, (i..62).step_by(3).chain([61])));
            }
        });
        assert_tokens_increase(&resource);
        let _ = fs::remove_file(&path);
        drop(Fence::in_file(&path).unwrap());
    }
}

/// Whether a process that opens this path now would have to wait for its lock.
#[cfg(unix)]
fn is_locked(path: &Path) -> bool {
    !crate::storage::try_lock(&fs::File::open(path).unwrap()).unwrap()
}

#[cfg(unix)]
#[test]
fn write_locks_both_files_after_the_lock_file_was_deleted() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("fence");
    let lock_path = with_suffix(&path, ".lock");
    let fence = Fence::in_file(&path).unwrap();
    for n in [5, 5, 6] {
        fs::remove_file(&lock_path).unwrap();
        let locked = fence.admit_then(token(n), || [is_locked(&lock_path), is_locked(&path)]).unwrap();
        assert_eq!(locked, [true, true], "token {n}");
    }
}

#[cfg(unix)]
#[test]
fn tokens_increase_while_a_cleaner_deletes_the_lock_file() {
    let folder = tempfile::tempdir().unwrap();
    let path = &folder.path().join("fence");
    let resource = &folder.path().join("resource");
    fs::write(resource, "").unwrap();
    thread::scope(|scope| {
        // The writers also race to create the fence.
        let writers = [0, 1, 2].map(|first| {
            let tokens = (first..62).step_by(3).chain([61]);
            scope.spawn(move || write_tokens(&Fence::in_file(path).unwrap(), resource, tokens))
        });
        while !writers.iter().all(thread::ScopedJoinHandle::is_finished) {
            let _ = fs::remove_file(with_suffix(path, ".lock"));
            thread::yield_now();
        }
    });
    assert_tokens_increase(resource);
}

#[test]
fn fences_in_one_folder_do_not_block_each_other() {
    let folder = tempfile::tempdir().unwrap();
    let outer = Fence::in_file(folder.path().join("outer")).unwrap();
    let inner = Fence::in_file(folder.path().join("inner")).unwrap();
    outer.admit_then(token(5), || inner.admit(token(3))).unwrap().unwrap();
    assert_eq!(inner.largest().unwrap(), Some(token(3)));
}

const CHILD: &str = "LEASEHOLD_TEST_FENCE_CHILD";

/// The test starts its own program with the name of this test, and with an environment variable that makes it a writer.
#[test]
fn tokens_increase_when_processes_share_a_file() {
    if let Ok(arguments) = std::env::var(CHILD) {
        let (first, folder) = arguments.split_once(' ').unwrap();
        let folder = Path::new(folder);
        let fence = Fence::in_file(folder.join("fence")).unwrap();
        let tokens = (first.parse().unwrap()..62).step_by(3).chain([61]);
        return write_tokens(&fence, &folder.join("resource"), tokens);
    }
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("resource"), "").unwrap();
    let children: Vec<_> = (0..3)
        .map(|first| {
            Command::new(std::env::current_exe().unwrap())
                .args(["--exact", "lease::fence::tests::tokens_increase_when_processes_share_a_file"])
                .env(CHILD, format!("{first} {}", folder.path().display()))
                .stdout(std::process::Stdio::null())
                .spawn()
                .unwrap()
        })
        .collect();
    for mut child in children {
        assert!(child.wait().unwrap().success());
    }
    assert_tokens_increase(&folder.path().join("resource"));
}

#[test]
fn file_format_does_not_change() {
    let bytes = StoredToken(0x0102_0304_0506_0708).to_bytes();
    assert_eq!(bytes[..16], *b"LHFENCE\x01\x08\x07\x06\x05\x04\x03\x02\x01");
    assert_eq!(StoredToken::from_bytes(&bytes), Ok(StoredToken(0x0102_0304_0506_0708)));
    let mut newer = bytes;
    newer[7] = 2;
    assert!(StoredToken::from_bytes(&newer).unwrap_err().contains("version 2"));
}

#[test]
fn file_matches_its_golden_files() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("resource");
    let fence = Fence::in_file(&path).unwrap();
    let new = crate::testing::golden::check_unversioned("fence/new", &fs::read(&path).unwrap());
    fence.admit(token(0x0102_0304_0506_0708)).unwrap();
    let admitted = crate::testing::golden::check_unversioned("fence/admitted", &fs::read(&path).unwrap());

    for (golden, largest) in [(&new, None), (&admitted, Some(token(0x0102_0304_0506_0708)))] {
        fs::write(&path, golden).unwrap();
        assert_eq!(Fence::in_file(&path).unwrap().largest().unwrap(), largest);
    }
    crate::testing::golden::for_each_damaged(&[new, admitted], |bytes| {
        if let Ok(stored) = StoredToken::from_bytes(bytes) {
            assert_eq!(stored.to_bytes(), bytes);
        }
    });
}
