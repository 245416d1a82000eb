//! The number of seeds that a test runs, and the threads that run them.

use std::{
    env,
    ops::Range,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    thread,
};

use leasehold::chaos::Seeds;

use crate::effort::{Effort, count, effort};

/// The seeds to run: from the first `quick` to the first `full`, as [`count`] chooses, or those in the environment variable
/// `LEASEHOLD_SEEDS`.
pub(crate) fn seeds(quick: u32, full: u32) -> Range<u64> {
    match env::var("LEASEHOLD_SEEDS") {
        Ok(range) => range.parse::<Seeds>().unwrap().0,
        Err(_) => 0..count(quick, full).into(),
    }
}

/// The variants of one story to run: the first in every `cargo test`, and all wherever [`seeds`] has more.
pub(crate) fn variants<T, const N: usize>(all: [T; N]) -> impl Iterator<Item = T> {
    let runs_all = effort() != Effort::Quick || env::var_os("LEASEHOLD_SEEDS").is_some();
    all.into_iter().take(if runs_all { N } else { 1 })
}

/// Runs the seeds on every core, since one simulation takes one. Prints each failure when it happens, and panics in the
/// end.
pub(crate) fn run_seeds(seeds: Range<u64>, run: impl Fn(u64) -> Result<(), String> + Sync) {
    let next = AtomicU64::new(seeds.start);
    let failed = Mutex::new(Vec::new());
    let work = || {
        while let Some(seed) = Some(next.fetch_add(1, Ordering::Relaxed)).filter(|seed| *seed < seeds.end) {
            let outcome = catch_unwind(AssertUnwindSafe(|| run(seed)));
            if let Err(error) = outcome.unwrap_or_else(|_| Err("panicked".to_owned())) {
                println!("seed {seed}: {error}");
                failed.lock().unwrap().push(seed);
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
    });
    let failed = failed.into_inner().unwrap();
    assert!(failed.is_empty(), "{} seeds failed: {failed:?}", failed.len());
}
