//! The recipes for fencing in `docs/fencing.md`, with concurrent writers. The protected resource must refuse every
//! holder with an older token. `tests/fences/` tries every order of two holders, on real servers.

use std::{
    io::Write as _,
    sync::atomic::{AtomicU64, Ordering},
    thread,
};

use leasehold::{Fence, Token, errors::FenceError};

/// The number of holders. Each has a larger token than the one before.
const HOLDERS: u64 = 8;
const WRITES: u64 = 40;

/// Runs the holders as threads. Each starts when the one before it has written a few times, and writes until it is
/// refused or has written [`WRITES`] times.
///
/// A writer returns whether its write was admitted.
fn run_holders<W: Fn(Token, u64) -> bool>(writer: impl Fn() -> W + Sync) {
    let started = AtomicU64::new(1);
    thread::scope(|threads| {
        for holder in 1..=HOLDERS {
            let (started, writer) = (&started, &writer);
            threads.spawn(move || {
                let _guard = StartOthersOnPanic(started);
                let write = writer();
                while started.load(Ordering::SeqCst) < holder {
                    thread::yield_now();
                }
                for n in 0..WRITES {
                    if !write(Token::new(holder), n) {
                        return;
                    }
                    if n == 2 {
                        started.fetch_max(holder + 1, Ordering::SeqCst);
                    }
                }
            });
        }
    });
}

/// Lets all other holders start if this one panics. Otherwise they would wait for it forever, and hide the panic.
struct StartOthersOnPanic<'a>(&'a AtomicU64);

impl Drop for StartOthersOnPanic<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.store(u64::MAX, Ordering::SeqCst);
        }
    }
}

/// Checks that the tokens of the writes never decrease, and that the last holder was never refused.
fn check_writes(written: &[(u64, u64)]) {
    assert!(written.is_sorted(), "{written:?}");
    let last = written.iter().filter(|(token, _)| *token == HOLDERS).count() as u64;
    assert_eq!(last, WRITES);
    assert!(written.iter().any(|(token, _)| *token == 1), "the first holder has written nothing");
}

#[test]
fn file_with_a_fence_refuses_a_holder_with_an_older_token() {
    let folder = tempfile::tempdir().unwrap();
    let (path, fence_path) = (folder.path().join("log"), folder.path().join("fence"));
    let writer = || {
        // Each holder opens the fence itself, as separate processes do.
        let (fence, path) = (Fence::in_file(&fence_path).unwrap(), path.clone());
        move |token: Token, n: u64| {
            let append = || {
                let mut file = std::fs::File::options().append(true).create(true).open(&path).unwrap();
                writeln!(file, "{token} {n}").unwrap();
            };
            match fence.admit_then(token, append) {
                Ok(()) => true,
                Err(FenceError::Stale { .. }) => false,
                Err(other) => panic!("{other}"),
            }
        }
    };
    run_holders(writer);
    let text = std::fs::read_to_string(&path).unwrap();
    let numbers = |line: &str| {
        let (token, n) = line.split_once(' ').unwrap();
        (token.parse().unwrap(), n.parse().unwrap())
    };
    check_writes(&text.lines().map(numbers).collect::<Vec<_>>());
}
