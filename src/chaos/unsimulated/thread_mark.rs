//! [`ThreadMark`]: finds the threads that a run has started.
//!
//! On Linux, a thread without a name of its own inherits the name that its creator has in the kernel. So the thread of a run gets
//! a name that no other one has. Counting the threads would not do, because other tests start threads at the same time.

use std::{
    fs,
    sync::atomic::{AtomicU32, Ordering},
};

const OWN_NAME: &str = "/proc/thread-self/comm";
/// The kernel keeps 15 bytes. The others are a `#` and five digits.
const KEPT_BYTES: usize = 9;

/// Changes the name of this thread until it is dropped.
pub(super) struct ThreadMark {
    before: Vec<u8>,
    mark: Vec<u8>,
}

impl ThreadMark {
    /// `None` on other systems.
    pub(super) fn new() -> Option<Self> {
        static MARKS: AtomicU32 = AtomicU32::new(0);
        let before = fs::read(OWN_NAME).ok()?.trim_ascii_end().to_vec();
        let number = format!("#{:05x}", MARKS.fetch_add(1, Ordering::Relaxed) & 0xf_ffff);
        let mark: Vec<u8> = before.iter().copied().take(KEPT_BYTES).chain(number.bytes()).collect();
        fs::write(OWN_NAME, &mark).ok()?;
        Some(Self { before, mark })
    }

    /// Whether another thread has inherited the name, and still runs.
    pub(super) fn has_heir(&self) -> bool {
        let threads = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
        let names = threads.filter_map(|thread| fs::read(thread.path().join("comm")).ok());
        names.filter(|name| name.trim_ascii_end() == self.mark).count() > 1
    }
}

impl Drop for ThreadMark {
    fn drop(&mut self) {
        let _ = fs::write(OWN_NAME, &self.before);
    }
}
