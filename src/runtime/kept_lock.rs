//! [`KeptLock`]: file locks that can outlive their agent or client.
//!
//! A successor on this machine takes a free lock as proof that the last holder's process has ended, and expires its leases at once
//! (rule L1). That would be wrong for a lease that was left to expire, because its work may still run. So a thread keeps the lock
//! until the deadline of the last such lease. A task would end with its runtime, and the work may not.

use std::{
    fmt,
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use super::{
    clock::{Clock as _, SystemClock},
    lock,
};
use crate::types::Moment;

/// The longest sleep. While the machine is suspended, the clock goes on but timers don't.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// Open files with their locks, which end with the last reference.
pub(crate) struct KeptLock {
    _files: Box<dyn Send + Sync>,
    /// `None` while no thread has a reference.
    until: Mutex<Option<Moment>>,
}

impl KeptLock {
    pub(crate) fn new(files: impl Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self { _files: Box::new(files), until: Mutex::default() })
    }

    /// Keeps the locks for at least this time, or until the process ends.
    pub(crate) fn keep_for(self: Arc<Self>, span: Duration) {
        let mut until = lock(&self.until);
        let has_thread = until.is_some();
        *until = until.max(Some(SystemClock.now() + span));
        drop(until);
        if has_thread {
            return;
        }
        let kept = self.clone();
        if let Err(error) =
            thread::Builder::new().name("leasehold-lock".to_owned()).spawn(move || kept.wait())
        {
            tracing::warn!(%error, "can't start a thread, so a file lock stays until this process ends; raise the limit for threads");
            std::mem::forget(self);
        }
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "it has a thread of its own, and a simulation has no file locks"
    )]
    fn wait(&self) {
        loop {
            let mut until = lock(&self.until);
            let left = until.map_or(Duration::ZERO, |until| until.since(SystemClock.now()));
            if left.is_zero() {
                *until = None;
                return;
            }
            drop(until);
            thread::sleep(left.min(SLEEP_MAX));
        }
    }
}

impl fmt::Debug for KeptLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeptLock").field("until", &self.until).finish_non_exhaustive()
    }
}
