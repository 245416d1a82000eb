//! [`HostProbe`]: measures for how long the program's runtime has run no task.
//!
//! It gives that runtime an empty task, and counts the time until the task has run. In a runtime that is only busy, the task can wait
//! behind many others. So the count begins again whenever tokio's metrics show that a worker has moved on.
//!
//! The probe has no task of its own: it costs nothing while nobody has a lease.

use std::{
    sync::Mutex,
    time::{Duration, Instant},
};

use tokio::{runtime::Handle, task::JoinHandle};

use super::{lock, tokio_runtime::boxed};

/// The shortest time between two empty tasks.
const PAUSE: Duration = Duration::from_millis(250);
/// The most that the time between two looks counts. If the whole process was stopped, the host has had no chance to run.
const GAP_MAX: Duration = Duration::from_secs(2);

/// See the module's documentation.
pub(super) struct HostProbe {
    host: Handle,
    last: Mutex<Option<Attempt>>,
}

/// One empty task.
struct Attempt {
    task: JoinHandle<()>,
    spawned: Instant,
    looked: Instant,
    waited: Duration,
    /// At the last look.
    work: Work,
}

/// What the workers of a runtime have done.
#[derive(Clone, Copy)]
struct Work {
    /// A worker adds to it only between two tasks.
    busy: Duration,
    /// The tasks in the common queue. Only a worker takes them out.
    queued: usize,
}

impl Work {
    fn of(runtime: &Handle) -> Self {
        let metrics = runtime.metrics();
        let busy = (0..metrics.num_workers()).map(|worker| metrics.worker_total_busy_duration(worker)).sum();
        Self { busy, queued: metrics.global_queue_depth() }
    }

    fn has_advanced_since(self, earlier: Self) -> bool {
        self.busy != earlier.busy || self.queued < earlier.queued
    }
}

impl HostProbe {
    pub(super) fn new(host: Handle) -> Self {
        Self { host, last: Mutex::new(None) }
    }

    /// For how long the host has run no task.
    #[expect(clippy::disallowed_methods, reason = "a simulation has no host")]
    pub(super) fn silence(&self) -> Duration {
        self.silence_at(Instant::now())
    }

    pub(super) fn silence_at(&self, now: Instant) -> Duration {
        match &mut *lock(&self.last) {
            Some(attempt) if !attempt.task.is_finished() => {
                let (work, gap) = (Work::of(&self.host), now.saturating_duration_since(attempt.looked));
                let is_busy = work.has_advanced_since(attempt.work);
                attempt.waited = if is_busy { Duration::ZERO } else { attempt.waited + gap.min(GAP_MAX) };
                (attempt.looked, attempt.work) = (now, work);
                return attempt.waited;
            }
            Some(attempt) if now.saturating_duration_since(attempt.spawned) < PAUSE => {}
            last => {
                let task = self.host.spawn(boxed(async {}));
                let work = Work::of(&self.host);
                *last = Some(Attempt { task, spawned: now, looked: now, waited: Duration::ZERO, work });
            }
        }
        Duration::ZERO
    }
}
