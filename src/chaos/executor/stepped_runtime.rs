//! [`SteppedRuntime`]: a runtime of tokio that polls one task at a time, on a clock that a simulation sets.
//!
//! With an event interval of 1, the scheduler does this between two polls of the future in `block_on`: it polls one task, if one
//! is ready, and then fires the timers that are due. That future only yields, so the runtime never waits, and never moves its
//! paused clock by itself.
//!
//! tokio doesn't tell whether it has polled a task. But its queue is first in, first out. So a step puts a *marker* task at the
//! end of the queue: if the marker runs next, no other task was ready.

use std::{
    future::{Future, poll_fn},
    io,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};

use futures_util::task::AtomicWaker;
use tokio::{
    runtime::{Builder, Handle, Runtime, RuntimeMetrics},
    task::yield_now,
};

use super::START;
use crate::{runtime::guarded_work::IS_STEPPING_TOKIO, types::Moment};

struct Marker {
    is_queued: AtomicBool,
    waker: AtomicWaker,
}

/// See the module's documentation. It has no driver for I/O, so it opens no file, and sockets panic.
pub(super) struct SteppedRuntime {
    /// `None` only while it is dropped.
    runtime: Option<Runtime>,
    handle: Handle,
    metrics: RuntimeMetrics,
    marker: Arc<Marker>,
    /// The moment to which the clock was last set, in nanoseconds.
    clock: AtomicU64,
}

impl SteppedRuntime {
    /// A call of `spawn_blocking` sets `has_blocked`.
    #[cfg_attr(not(tokio_unstable), expect(unused_variables, reason = "only unstable tokio takes a seed"))]
    pub(super) fn new(seed: u64, now: Moment, has_blocked: Arc<AtomicBool>) -> io::Result<Self> {
        let mut builder = Builder::new_current_thread();
        builder.enable_time().start_paused(true).event_interval(1);
        // Tasks that were woken between two steps are in the global queue. They must run before the marker.
        builder.global_queue_interval(1);
        // The caller of `spawn_blocking` asks for the name, so no other thread decides when the flag is set.
        builder.thread_name_fn(move || {
            has_blocked.store(true, Ordering::Relaxed);
            "leasehold-unsimulated".to_owned()
        });
        #[cfg(tokio_unstable)]
        builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
        let runtime = builder.build()?;

        let marker = Arc::new(Marker { is_queued: AtomicBool::new(true), waker: AtomicWaker::new() });
        let task_marker = marker.clone();
        runtime.spawn(poll_fn(move |cx| {
            task_marker.waker.register(cx.waker());
            task_marker.is_queued.store(false, Ordering::Relaxed);
            Poll::<()>::Pending
        }));

        Ok(Self {
            handle: runtime.handle().clone(),
            metrics: runtime.metrics(),
            runtime: Some(runtime),
            marker,
            // So the `Instant` of a restarted process is later than those of the last one. The clock of a machine that has
            // just booted shows less than `START`.
            clock: AtomicU64::new(START.min(now.as_nanos())),
        })
    }

    pub(super) fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Whether it has a task besides the marker.
    pub(super) fn has_tasks(&self) -> bool {
        self.metrics.num_alive_tasks() > 1
    }

    /// False if only a timer can give the next step a task.
    pub(super) fn may_have_ready_task(&self) -> bool {
        self.has_tasks()
            && (self.marker.is_queued.load(Ordering::Relaxed) || self.metrics.global_queue_depth() > 0)
    }

    /// Sets the clock, and fires no timer. Call it while this runtime is the current one. tokio yields after it has moved a clock,
    /// so the scheduler of this thread gets `waker`.
    pub(super) fn set_clock(&self, now: Moment, waker: &Waker) {
        let before = self.clock.fetch_max(now.as_nanos(), Ordering::Relaxed);
        if before < now.as_nanos() {
            let advance = tokio::time::advance(Duration::from_nanos(now.as_nanos() - before));
            let _ = pin!(advance).poll(&mut Context::from_waker(waker));
        }
    }

    /// Sets the clock, fires the timers that are due, and polls at most one task. Returns whether it has polled one. Panics inside
    /// of another runtime.
    pub(super) fn step(&self, now: Moment) -> bool {
        let Some(runtime) = &self.runtime else { return false };
        IS_STEPPING_TOKIO.set(true);
        let has_polled = runtime.block_on(async {
            self.set_clock(now, Waker::noop());

            // The tasks of due timers must be in the queue before the marker.
            if !self.may_have_ready_task() {
                yield_now().await;
            }
            self.has_tasks() && self.poll_next_task().await
        });
        IS_STEPPING_TOKIO.set(false);
        has_polled
    }

    async fn poll_next_task(&self) -> bool {
        loop {
            // If an earlier step has left the marker in the queue, tasks may be behind it.
            let is_last = !self.marker.is_queued.swap(true, Ordering::Relaxed);
            self.marker.waker.wake();
            yield_now().await;

            if self.marker.is_queued.load(Ordering::Relaxed) {
                return true;
            }
            if is_last {
                return false;
            }
        }
    }
}

impl Drop for SteppedRuntime {
    fn drop(&mut self) {
        // Any other way to drop a runtime panics inside of another one.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
