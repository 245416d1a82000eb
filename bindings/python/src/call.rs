//! [`Call`]: a call of the library that runs in the background, while a thread, an asyncio task or a greenlet
//! waits for it.

use std::{
    future::Future,
    sync::{Arc, Condvar, Mutex, PoisonError},
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use pyo3::{
    IntoPyObjectExt as _,
    exceptions::{PyImportError, PyRuntimeError, PyTimeoutError, PyValueError},
    prelude::*,
};
use tokio::{runtime::Runtime, task::AbortHandle};

use crate::{
    errors::{Failure, cancelled, inherited},
    process::{Events, Process, ProcessBound, lock, pause_at_exit, with_thread_locals},
};

/// How often the main thread handles signals while it waits, such as Ctrl-C.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);
const SIGINT: i32 = 2;

/// Makes the result. It needs the GIL, so the waiting thread calls it. Dropping it drops the result, which releases a
/// lease.
type MakeResult = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

/// A call that runs in the background. Dropping it cancels the call, unless it was started to finish.
#[pyclass(frozen, module = "leasehold._native")]
pub(crate) struct Call {
    running: ProcessBound<Running>,
}

struct Running {
    progress: Arc<Progress>,
    /// `None` if the task must finish even when nothing waits for it.
    task: Option<AbortHandle>,
}

impl Running {
    fn abort(&self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.abort();
    }
}

struct Progress {
    events: &'static Events,
    state: Mutex<State>,
    has_ended: Condvar,
}

impl Progress {
    fn wake(&self, waiting: Option<u64>) {
        match waiting {
            Some(key) => self.events.add_ended(key),
            None => self.has_ended.notify_all(),
        }
    }

    /// What has ended the call. `None` if it still runs after this time.
    fn take_end(&self, within: Duration) -> Option<State> {
        let is_running = |state: &mut State| matches!(state, State::Running(_));
        let waited = self.has_ended.wait_timeout_while(lock(&self.state), within, is_running);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        match &*state {
            State::Running(_) => None,
            State::Cancelled => Some(State::Cancelled),
            _ => Some(std::mem::replace(&mut *state, State::Taken)),
        }
    }
}

enum State {
    /// Contains the key of the asyncio task or greenlet that waits for the end.
    Running(Option<u64>),
    Ended(MakeResult),
    Taken,
    Cancelled,
}

/// Ends the call when the task ends, even if that is a panic.
struct EndOnDrop {
    progress: Arc<Progress>,
    result: Option<MakeResult>,
}

impl EndOnDrop {
    fn end_with(mut self, result: MakeResult) {
        self.result = Some(result);
    }
}

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        let panicked: MakeResult = Box::new(|_| Err(PyRuntimeError::new_err("the call failed with a panic")));
        let result = self.result.take().unwrap_or(panicked);
        let mut state = lock(&self.progress.state);
        // If the call was cancelled at this moment, the result is dropped.
        let State::Running(waiting) = *state else { return };
        *state = State::Ended(result);
        drop(state);
        self.progress.wake(waiting);
    }
}

impl Call {
    /// Runs the future on the runtime of this process. Cancelling the call drops the future.
    pub(crate) fn start<F, T, E>(py: Python<'_>, future: F) -> PyResult<Self>
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        E: Into<Failure> + Send + 'static,
    {
        Self::start_on(py, &Process::current(py)?.runtime, future)
    }

    /// As [`start`](Self::start), on one of the runtimes of this process.
    pub(crate) fn start_on<F, T, E>(py: Python<'_>, runtime: &Runtime, future: F) -> PyResult<Self>
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        E: Into<Failure> + Send + 'static,
    {
        let (progress, task) = spawn(Process::current(py)?, runtime, future);
        Ok(Self { running: ProcessBound::new(Running { progress, task: Some(task) }) })
    }

    /// Runs the future to its end. Cancelling the call only discards the result.
    ///
    /// The futures of the library go on in the background once they were polled. But an aborted task may never be
    /// polled at all.
    pub(crate) fn start_to_finish<F, T, E>(py: Python<'_>, future: F) -> PyResult<Self>
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        E: Into<Failure> + Send + 'static,
    {
        let process = Process::current(py)?;
        let (progress, _) = spawn(process, &process.runtime, future);
        Ok(Self { running: ProcessBound::new(Running { progress, task: None }) })
    }

    /// As [`start_to_finish`](Self::start_to_finish), with the first poll on this thread. A lease ends at the first
    /// poll of its release or transfer, so every later call of this process comes after that end.
    ///
    /// The first poll must not block, and must draw no random number: see `process.rs`.
    pub(crate) fn begin_here<F, T, E>(py: Python<'_>, future: F) -> PyResult<Self>
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        E: Into<Failure> + Send + 'static,
    {
        let runtime = &Process::current(py)?.runtime;
        let mut future = Box::pin(future);
        let first_poll = with_thread_locals(|| {
            let _runtime = runtime.enter();
            future.as_mut().poll(&mut Context::from_waker(Waker::noop()))
        })?;
        Self::start_to_finish(py, async move {
            match first_poll {
                Poll::Ready(result) => result,
                Poll::Pending => future.await,
            }
        })
    }

    fn running(&self) -> PyResult<&Running> {
        self.running.get().map_err(|parent| inherited("this call", parent))
    }
}

fn spawn<F, T, E>(process: &Process, runtime: &Runtime, future: F) -> (Arc<Progress>, AbortHandle)
where
    F: Future<Output = Result<T, E>> + Send + 'static,
    T: for<'py> IntoPyObject<'py> + Send + 'static,
    E: Into<Failure> + Send + 'static,
{
    let (events, state) = (process.events, Mutex::new(State::Running(None)));
    let progress = Arc::new(Progress { events, state, has_ended: Condvar::new() });
    let end = EndOnDrop { progress: progress.clone(), result: None };

    // tokio aligns each task to a cache line, and glibc reuses little of what large aligned blocks leave between small ones.
    let future = Box::pin(future);
    let task = runtime.spawn(async move {
        let result = future.await;
        end.end_with(Box::new(move |py| match result {
            Ok(value) => value.into_py_any(py),
            Err(error) => Err(error.into().into_python(py)),
        }));
    });
    (progress, task.abort_handle())
}

/// Whether Python runs signal handlers on this thread. `threading.main_thread` can be another one, as in a server that embeds
/// Python.
fn handles_signals(py: Python<'_>) -> PyResult<bool> {
    // An import hook runs Python code, and so the handler of a pending signal. Only at the interpreter's end does the import itself fail.
    let module = match py.import("_signal") {
        Err(error) if error.is_instance_of::<PyImportError>(py) => return Ok(true),
        module => module?,
    };

    // `None` is no handler, so this changes nothing. But first, the call refuses all other threads with `ValueError`.
    let result = module.call_method1("signal", (SIGINT, py.None()));
    Ok(!result.is_err_and(|error| error.is_instance_of::<PyValueError>(py)))
}

#[pymethods]
impl Call {
    /// Waits for the result, without the GIL. Raises `TimeoutError` after `timeout` seconds, `Cancelled` after
    /// `cancel`, and the exceptions of signal handlers. Without a result, the call is cancelled.
    #[pyo3(signature = (timeout=None))]
    fn wait(&self, py: Python<'_>, timeout: Option<f64>) -> PyResult<Py<PyAny>> {
        let running = self.running()?;
        let progress = &running.progress;
        #[expect(clippy::disallowed_methods, reason = "decides only how long this thread waits")]
        let now = Instant::now;
        // A deadline that is too far away is none.
        let timeout = timeout.and_then(|seconds| Duration::try_from_secs_f64(seconds.max(0.0)).ok());
        let deadline = timeout.and_then(|timeout| now().checked_add(timeout));
        let mut interval = SIGNAL_INTERVAL;
        loop {
            let left = deadline.map_or(interval, |deadline| deadline.duration_since(now()));
            // An event loop only fetches the result. Without the GIL, it would have to wait for another thread's turn.
            let has_ended = !matches!(*lock(&progress.state), State::Running(_));
            let take_end = || progress.take_end(left.min(interval));
            let state = if has_ended { take_end() } else { py.detach(take_end) };
            match state {
                Some(State::Ended(make_result)) => {
                    return make_result(py).inspect_err(|_| pause_at_exit(py));
                }
                Some(State::Cancelled) => return Err(cancelled()),
                Some(_) => return Err(PyRuntimeError::new_err("the result was already taken")),
                None => {}
            }

            // Each waking takes the GIL, so a few thousand waiting threads would leave the program no time.
            let checked = py.check_signals().and_then(|()| {
                if !handles_signals(py)? {
                    interval = Duration::MAX;
                }
                Ok(())
            });
            let interrupted = match checked {
                Ok(()) if deadline.is_none_or(|deadline| now() < deadline) => continue,
                Ok(()) => PyTimeoutError::new_err("the call has not ended in time"),
                Err(interrupted) => interrupted,
            };
            self.cancel();
            return Err(interrupted);
        }
    }

    /// Makes `next_events` return this key when the call has ended, instead of waking a thread in `wait`.
    fn notify(&self, key: u64) -> PyResult<()> {
        let progress = &self.running()?.progress;
        let mut state = lock(&progress.state);
        match &mut *state {
            State::Running(waiting) => *waiting = Some(key),
            _ => progress.events.add_ended(key),
        }
        Ok(())
    }

    /// Cancels the call, and wakes its waiter. If it was granted a lease, that is released. Returns false if the result
    /// was taken or the call was cancelled before.
    fn cancel(&self) -> bool {
        let Ok(running) = self.running.get() else { return false };
        let mut state = lock(&running.progress.state);
        let waiting = match *state {
            State::Running(waiting) => waiting,
            State::Ended(_) => None,
            State::Taken | State::Cancelled => return false,
        };
        let result = std::mem::replace(&mut *state, State::Cancelled);
        drop(state);
        drop(result);
        running.abort();
        running.progress.wake(waiting);
        true
    }
}
