//! The tokio runtime of this process, and values that only the process that made them can use.
//!
//! # After a fork
//!
//! A forked child inherits the memory of its parent, but not its threads. So nothing renews the inherited leases, a
//! lock may stay locked for ever, and the sockets are still those of the parent. The child must not even drop such a
//! value, because that would remove the socket from the epoll instance that it shares with its parent.
//! [`ProcessBound`] ensures this, and [`Process::current`] gives the child a runtime of its own.
//!
//! All calls of the library run on this runtime, never on a thread of Python. Agents and clients share it, unless there is a
//! [crowd of clients](Process::connect_client). Random numbers depend on this: a
//! generator belongs to a thread, and a fork copies that of the thread that forks. Then several children
//! would draw the same lease ids, and the cluster would refuse them. Only the end of a lease begins on a thread of
//! Python; it needs no random number.

use std::{
    mem,
    sync::{
        Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    thread::{self, ThreadId},
    time::{Duration, Instant},
};

use metrics_exporter_prometheus::PrometheusHandle;
use pyo3::{exceptions::PyOSError, prelude::*};
use tokio::runtime::{Builder, Handle, Runtime};

use crate::{call::Call, connection::OpenConnections, errors::Failure, handle, log::Messages, recorder};

/// The library needs little CPU time. A second worker would wake at each heartbeat, and find no work.
const WORKER_THREADS: usize = 1;
/// When their agent dies, all clients must connect to another one within their ttl. One worker moves only a few thousand in a second.
const CLIENTS_ON_ONE_WORKER: usize = 1_000;
/// Later clients get a worker for each core, up to this number.
const CROWD_WORKERS_MAX: usize = 4;
/// Tasks that overflow a worker's queue go to tokio's global one, which a busy worker otherwise hardly serves. When thousands of
/// clients change their agent, some renewals would wait there until all others have moved.
const GLOBAL_QUEUE_INTERVAL: u32 = 2;
/// How often Python looks for event loops that were closed while a task waited.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// For how long after the last close the errors of other threads are held back, if the interpreter takes so long to end.
const EXIT_PAUSE: Duration = Duration::from_secs(3);

/// Identifies a process among its ancestors. A process id alone can be used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProcessId {
    pub(crate) pid: u32,
    forks: u64,
}

static FORKS: AtomicU64 = AtomicU64::new(0);

impl ProcessId {
    pub(crate) fn current() -> Self {
        Self { pid: std::process::id(), forks: FORKS.load(Ordering::Relaxed) }
    }
}

/// Python calls this in each forked child.
#[pyfunction]
pub(crate) fn after_fork() {
    FORKS.fetch_add(1, Ordering::Relaxed);
}

/// The thread that ends the interpreter.
static ENDING: OnceLock<ThreadId> = OnceLock::new();
/// When the other threads go on.
static PAUSE_END: OnceLock<Instant> = OnceLock::new();

/// Python calls this when the interpreter ends, before it closes the agents and clients.
#[pyfunction]
pub(crate) fn begin_exit() {
    let _ = ENDING.set(thread::current().id());
}

/// Python calls this when it has closed them.
#[pyfunction]
pub(crate) fn end_exit() {
    #[expect(clippy::disallowed_methods, reason = "decides only how long other threads pause")]
    let _ = PAUSE_END.set(Instant::now() + EXIT_PAUSE);
}

/// Pauses this thread if another one ends the interpreter. Daemon threads usually end like this. Otherwise they would
/// report that their agent or client was closed. But a later exit hook may wait for such a thread.
pub(crate) fn pause_at_exit(py: Python<'_>) {
    if ENDING.get().is_some_and(|ending| *ending != thread::current().id()) {
        #[expect(clippy::disallowed_methods, reason = "decides only how long this thread pauses")]
        py.detach(|| thread::sleep(PAUSE_END.wait().saturating_duration_since(Instant::now())));
    }
}

/// Calls a function that enters a runtime, on another thread if this one can't do that any more.
///
/// uWSGI runs Python's exit hooks inside of C's `exit`, which has destroyed the thread's local variables by then.
pub(crate) fn with_thread_locals<T: Send>(function: impl FnOnce() -> T + Send) -> PyResult<T> {
    if !Handle::try_current().is_err_and(|error| error.is_thread_local_destroyed()) {
        return Ok(function());
    }
    thread::scope(|scope| {
        let thread = thread::Builder::new().spawn_scoped(scope, function)?;
        Ok(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// The runtime of one process.
pub(crate) struct Process {
    id: ProcessId,
    pub(crate) runtime: Runtime,
    crowd_runtime: OnceLock<Runtime>,
    /// Each client that is connecting has a clone, which counts them. Thousands may connect at once.
    connecting: Arc<()>,
    pub(crate) events: &'static Events,
    pub(crate) messages: &'static Messages,
    pub(crate) connections: OpenConnections,
    pub(crate) metrics: PrometheusHandle,
}

impl Process {
    /// The runtime of this process. It is started when it is first needed, and runs until the process ends.
    pub(crate) fn current(py: Python<'_>) -> PyResult<&'static Self> {
        // A fork can't happen while this mutex is locked, because the caller and Python's `os.fork` both need the GIL.
        static CURRENT: Mutex<Option<&Process>> = Mutex::new(None);
        let mut current = lock(&CURRENT);
        match *current {
            Some(process) if process.id == ProcessId::current() => Ok(process),
            _ => {
                let events: &'static Events = Box::leak(Box::default());
                let messages = Messages::start(py);
                let runtime = start_runtime("leasehold", WORKER_THREADS)?;
                let metrics = recorder::start(&runtime)
                    .map_err(|error| PyOSError::new_err(format!("can't record metrics: {error}")))?;
                let process = Self {
                    id: ProcessId::current(),
                    runtime,
                    crowd_runtime: OnceLock::new(),
                    connecting: Arc::default(),
                    events,
                    messages,
                    connections: OpenConnections::default(),
                    metrics,
                };
                Ok(current.insert(Box::leak(Box::new(process))))
            }
        }
    }

    /// Connects a client on the runtime where it then stays. A crowd of clients gets one with more workers.
    pub(crate) fn connect_client(
        &self,
        py: Python<'_>,
        connect: impl Future<Output = Result<handle::Handle, Failure>> + Send + 'static,
    ) -> PyResult<Call> {
        let connecting = Arc::clone(&self.connecting);
        Call::start_on(py, self.runtime_for_next_client()?, async move {
            let _counted = connecting;
            connect.await
        })
    }

    fn runtime_for_next_client(&self) -> PyResult<&Runtime> {
        // One reference is that of the process.
        let connecting = Arc::strong_count(&self.connecting) - 1;
        if self.connections.count() + connecting <= CLIENTS_ON_ONE_WORKER {
            return Ok(&self.runtime);
        }
        if let Some(runtime) = self.crowd_runtime.get() {
            return Ok(runtime);
        }

        let cores = thread::available_parallelism().map_or(1, usize::from);
        let runtime = start_runtime("leasehold-crowd", cores.min(CROWD_WORKERS_MAX))?;
        Ok(self.crowd_runtime.get_or_init(|| runtime))
    }
}

fn start_runtime(name: &str, workers: usize) -> PyResult<Runtime> {
    let runtime = with_thread_locals(|| {
        Builder::new_multi_thread()
            .worker_threads(workers)
            .global_queue_interval(GLOBAL_QUEUE_INTERVAL)
            .thread_name(name)
            .enable_all()
            .build()
    })?;
    runtime.map_err(|error| PyOSError::new_err(format!("can't start threads: {error}")))
}

/// The keys of ended calls that asyncio or gevent waits for.
#[derive(Default)]
pub(crate) struct Events {
    ended: Mutex<Vec<u64>>,
    has_some: Condvar,
}

impl Events {
    pub(crate) fn add_ended(&self, key: u64) {
        let mut ended = lock(&self.ended);
        ended.push(key);

        // Each notification is a system call, and the first one is enough.
        if ended.len() == 1 {
            drop(ended);
            self.has_some.notify_all();
        }
    }
}

/// Waits for events, at most for [`IDLE_INTERVAL`]. Returns the keys of ended calls.
#[pyfunction]
pub(crate) fn next_events(py: Python<'_>) -> PyResult<Vec<u64>> {
    let events = Process::current(py)?.events;
    Ok(py.detach(|| {
        loop {
            let waited = events
                .has_some
                .wait_timeout_while(lock(&events.ended), IDLE_INTERVAL, |ended| ended.is_empty());
            let (mut ended, timeout) = waited.unwrap_or_else(PoisonError::into_inner);
            // An interpreter that ends gets no needless visit.
            if !timeout.timed_out() || ENDING.get().is_none() {
                return mem::take(&mut *ended);
            }
        }
    }))
}

/// A value that only the process that made it can use. A forked child can't reach it, and never drops it.
pub(crate) struct ProcessBound<T> {
    process: ProcessId,
    /// `None` only while it is dropped.
    value: Option<T>,
}

impl<T> ProcessBound<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { process: ProcessId::current(), value: Some(value) }
    }

    /// The value.
    ///
    /// # Errors
    /// The process that it belongs to, if that is not this one.
    pub(crate) fn get(&self) -> Result<&T, ProcessId> {
        self.value.as_ref().filter(|_| self.process == ProcessId::current()).ok_or(self.process)
    }
}

impl<T> Drop for ProcessBound<T> {
    fn drop(&mut self) {
        if self.process != ProcessId::current() {
            mem::forget(self.value.take());
        }
    }
}

/// A value is valid even if a thread has panicked while it had the lock.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
