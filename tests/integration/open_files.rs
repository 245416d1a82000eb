//! The tests of this process run side by side, and together need more open files than the 256 that a terminal of macOS allows.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
};

/// Enough for all tests at once.
const SIDE_BY_SIDE_MIN: u64 = 1_024;

static TURN: Mutex<()> = Mutex::new(());

thread_local! {
    /// Each test has its own thread, so its turn ends with it.
    static OWN_TURN: MutexGuard<'static, ()> = TURN.lock().unwrap_or_else(PoisonError::into_inner);
}

/// Makes room for real agents. Under a low hard limit, the tests that call this take turns. Each fixture calls it, because a
/// test binary has no common start.
pub(crate) fn reserve() {
    // A further thread of a test would wait for that test.
    let is_test_thread = thread::current().name().is_some_and(|name| name.contains("::"));
    if raise_limit() < SIDE_BY_SIDE_MIN && is_test_thread {
        OWN_TURN.with(|_| ());
    }
}

/// Raises the soft limit. Returns how many files the process may open at least.
pub(crate) fn raise_limit() -> u64 {
    /// macOS may report no hard limit, and still refuse more than this.
    const WANTED: u64 = 10_240;

    #[cfg(unix)]
    {
        use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        let wanted = maximum.map_or(WANTED, |maximum| maximum.min(WANTED));
        if current.is_some_and(|current| current < wanted) {
            setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum }).unwrap();
        }
        wanted
    }
    #[cfg(not(unix))]
    WANTED
}
