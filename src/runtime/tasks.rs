//! The tasks of an agent or client. They end together, and stopping waits for them.

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::runtime::{self, BoxFuture, Spawner};

/// Why an agent or client has stopped with its runtime.
const RUNTIME_DROPPED: &str =
    "the tokio runtime on which it was started was dropped, and has to live as long as it is used";

/// The tasks of one agent or client.
#[derive(Clone)]
pub(crate) struct Tasks {
    spawner: Spawner,
    stop: CancellationToken,
    tracker: TaskTracker,
    is_runtime_dropped: Arc<AtomicBool>,
}

impl Tasks {
    /// The tasks run on the current runtime. Any thread can spawn them.
    pub(crate) fn new() -> Self {
        let (stop, tracker, is_runtime_dropped) = Default::default();
        Self { spawner: Spawner::current(), stop, tracker, is_runtime_dropped }
    }

    /// Spawns a task. It is dropped at its next await after [`stop`](Self::stop).
    pub(crate) fn spawn<F>(&self, future: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn_boxed(Box::pin(future));
    }

    /// Not generic, so that the compiler doesn't copy what is around the future for each task.
    fn spawn_boxed(&self, future: BoxFuture<'static, ()>) {
        let stop = self.stop.clone();
        let tracked = self.tracker.track_future(async move {
            let _ = runtime::select2(stop.cancelled(), future).await;
        });
        self.spawner.spawn(tracked);
    }

    /// Spawns a task that ends by itself after [`stop`](Self::stop), when it has cleaned up.
    pub(crate) fn spawn_with_cleanup<F>(&self, future: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawner.spawn(self.tracker.track_future(future));
    }

    /// Spawns a task that [`stop`](Self::stop) doesn't end, such as the one that stops the agent.
    pub(crate) fn spawn_detached<F>(&self, future: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawner.spawn(future);
    }

    /// If the runtime is dropped before `end` resolves, calls `on_drop` with the reason, and then [`stop`](Self::stop). Otherwise callers on
    /// other runtimes would wait for tasks that don't exist.
    pub(crate) fn stop_with_runtime(
        &self,
        end: impl Future<Output = ()> + Send + 'static,
        on_drop: impl FnOnce(&'static str) + Send + 'static,
    ) {
        // A simulation drops tasks when their process crashes, and then no caller is left.
        #[cfg(feature = "chaos")]
        if super::simulation::current().is_some() {
            return;
        }
        let mut guard = RuntimeGuard { tasks: self.clone(), on_drop: Some(Box::new(on_drop)) };
        self.spawner.spawn(async move {
            end.await;
            guard.disarm();
        });
    }

    /// The reason for [`stop_with_runtime`](Self::stop_with_runtime), if it has happened.
    pub(crate) fn dropped_runtime(&self) -> Option<&'static str> {
        self.is_runtime_dropped.load(Ordering::Acquire).then_some(RUNTIME_DROPPED)
    }

    /// The same, but it also asks the runtime, which costs a task. A runtime drops its tasks in any order, so a caller whose
    /// task is gone can wake before the guard has noticed anything.
    pub(crate) fn probe_dropped_runtime(&self) -> Option<&'static str> {
        let is_cause = !self.is_stopping() && self.spawner.is_shutting_down();
        is_cause.then_some(RUNTIME_DROPPED).or_else(|| self.dropped_runtime())
    }

    /// Whether [`stop`](Self::stop) was called.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Waits until [`stop`](Self::stop) is called.
    pub(crate) async fn stopping(&self) {
        self.stop.cancelled().await;
    }

    /// Makes all tasks end, and doesn't wait for that.
    pub(crate) fn stop(&self) {
        self.stop.cancel();
        self.tracker.close();
    }

    /// Waits until all tasks have ended.
    pub(crate) async fn wait(&self) {
        self.tracker.close();
        self.tracker.wait().await;
    }
}

/// Lives in a task, and notices that the runtime drops it.
struct RuntimeGuard {
    tasks: Tasks,
    on_drop: Option<Box<dyn FnOnce(&'static str) + Send>>,
}

impl RuntimeGuard {
    fn disarm(&mut self) {
        self.on_drop = None;
    }
}

impl Drop for RuntimeGuard {
    fn drop(&mut self) {
        if let Some(on_drop) = self.on_drop.take() {
            self.tasks.is_runtime_dropped.store(true, Ordering::Release);
            on_drop(RUNTIME_DROPPED);
            self.tasks.stop();
        }
    }
}
