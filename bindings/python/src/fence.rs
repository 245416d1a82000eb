//! [`Fence`]: the library's fence. Each call may block, so it releases the GIL.
//!
//! Greenlets share a thread, and can't block it: the greenlet that has the fence's lock may be one of them. So each
//! call has a twin, `start_*`, that blocks a thread of the runtime instead.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, mpsc},
};

use leasehold::{Token, errors::FenceError};
use pyo3::prelude::*;
use tokio::sync::oneshot;

use crate::{
    call::Call,
    errors::{Failure, inherited, to_python},
    process::{ProcessBound, lock},
};

#[pyclass(frozen, module = "leasehold._native")]
pub(crate) struct Fence {
    shared: ProcessBound<Shared>,
}

#[derive(Clone)]
struct Shared {
    fence: Arc<leasehold::Fence>,
    /// Calls in the background take turns, so that a fence needs one thread however many greenlets wait.
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// An admitted token. The fence admits no other one until this is ended or dropped.
#[pyclass(frozen, module = "leasehold._native")]
pub(crate) struct Admission {
    end: ProcessBound<Mutex<Option<mpsc::Sender<()>>>>,
}

#[pymethods]
impl Admission {
    fn end(&self) {
        if let Ok(end) = self.end.get() {
            lock(end).take();
        }
    }
}

impl Fence {
    fn open(path: Option<&Path>) -> Result<Self, FenceError> {
        let fence =
            path.map_or_else(|| Ok(leasehold::Fence::in_memory()), leasehold::Fence::in_file_interruptible)?;
        Ok(Self { shared: ProcessBound::new(Shared { fence: Arc::new(fence), turn: Arc::default() }) })
    }

    fn shared(&self) -> PyResult<&Shared> {
        self.shared.get().map_err(|parent| inherited("this fence", parent))
    }

    fn call<T: Send>(
        &self,
        py: Python<'_>,
        call: impl Fn(&leasehold::Fence) -> Result<T, FenceError> + Sync,
    ) -> PyResult<T> {
        let fence = &self.shared()?.fence;
        with_signal_handlers(py, || call(fence))
    }
}

#[pymethods]
impl Fence {
    #[new]
    fn new(py: Python<'_>, path: Option<PathBuf>) -> PyResult<Self> {
        with_signal_handlers(py, || Self::open(path.as_deref()))
    }

    fn admit(&self, py: Python<'_>, token: u64) -> PyResult<()> {
        self.call(py, |fence| fence.admit(Token::new(token)))
    }

    fn admit_then(&self, py: Python<'_>, token: u64, write: Py<PyAny>) -> PyResult<Py<PyAny>> {
        self.call(py, |fence| fence.admit_then(Token::new(token), || Python::attach(|py| write.call0(py))))?
    }

    fn largest(&self, py: Python<'_>) -> PyResult<Option<u64>> {
        Ok(self.call(py, leasehold::Fence::largest)?.map(Token::get))
    }

    #[staticmethod]
    fn start_new(py: Python<'_>, path: Option<PathBuf>) -> PyResult<Call> {
        Call::start(
            py,
            on_thread(move |answer| drop(answer.send(despite_signals(|| Self::open(path.as_deref()))))),
        )
    }

    fn start_admit(&self, py: Python<'_>, token: u64) -> PyResult<Call> {
        let Shared { fence, turn } = self.shared()?.clone();
        Call::start(py, async move {
            let turn = turn.lock_owned().await;
            on_thread(move |answer| {
                let _turn = turn;
                let mut answer = Some(answer);
                let mut hold = || {
                    let (end, ended) = mpsc::channel();
                    let admission = Admission { end: ProcessBound::new(Mutex::new(Some(end))) };
                    // If the call was cancelled, the admission is dropped here.
                    drop(answer.take().map(|answer| answer.send(Ok(admission))));
                    let _sender_is_dropped = ended.recv();
                };
                let admitted = despite_signals(|| fence.admit_then(Token::new(token), &mut hold));
                if let (Err(error), Some(answer)) = (admitted, answer) {
                    drop(answer.send(Err(error)));
                }
            })
            .await
        })
    }

    fn start_largest(&self, py: Python<'_>) -> PyResult<Call> {
        let Shared { fence, turn } = self.shared()?.clone();
        Call::start(py, async move {
            let turn = turn.lock_owned().await;
            on_thread(move |answer| {
                let _turn = turn;
                drop(answer.send(despite_signals(|| fence.largest()).map(|largest| largest.map(Token::get))));
            })
            .await
        })
    }
}

/// Blocks as Python's own calls do: a signal ends the wait only if its handler raises an exception. The handler runs while this
/// thread has none of the fence's locks, so it may use the fence.
fn with_signal_handlers<T: Send>(
    py: Python<'_>,
    call: impl Fn() -> Result<T, FenceError> + Sync,
) -> PyResult<T> {
    loop {
        match py.detach(&call) {
            Err(error) if is_interruption(&error) => py.check_signals()?,
            result => return result.map_err(|error| to_python(py, error.into())),
        }
    }
}

/// For a thread of the runtime. A signal can reach it, but Python runs the handler in its main thread.
fn despite_signals<T>(mut call: impl FnMut() -> Result<T, FenceError>) -> Result<T, FenceError> {
    loop {
        match call() {
            Err(error) if is_interruption(&error) => {}
            result => return result,
        }
    }
}

fn is_interruption(error: &FenceError) -> bool {
    matches!(error, FenceError::Io { source, .. } if source.kind() == io::ErrorKind::Interrupted)
}

/// Runs the function on a thread that may block, and returns its answer. The function can go on after it has answered.
async fn on_thread<T: Send + 'static>(
    function: impl FnOnce(oneshot::Sender<Result<T, FenceError>>) + Send + 'static,
) -> Result<T, Failure> {
    let (answer, answered) = oneshot::channel();
    tokio::runtime::Handle::current().spawn_blocking(|| function(answer));
    let answer = answered.await.map_err(|_| Failure::rejected("the fence failed with a panic".to_owned()))?;
    Ok(answer?)
}
