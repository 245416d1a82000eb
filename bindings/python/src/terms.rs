//! [`Terms`]: the leases of a singleton, as a stream. The library decides when to ask for each.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use leasehold::{errors::AcquireError, loops};
use pyo3::prelude::*;
use tokio::sync::watch;

use crate::{
    call::Call,
    connection::Connection,
    errors::{Failure, inherited},
    handle::AcquireOptions,
    lease::Lease,
    names::Names,
    process::ProcessBound,
    watch::Stream,
};

/// How a term has ended.
#[pyclass(frozen, module = "leasehold._native")]
pub(crate) struct TermEnd(pub(crate) loops::TermEnd);

#[pymethods]
impl TermEnd {
    #[getter]
    fn exit_code(&self) -> Option<i32> {
        self.0.exit_code()
    }
}

#[pyclass(frozen, module = "leasehold._native")]
pub(crate) struct Terms {
    shared: ProcessBound<Arc<Shared>>,
}

struct Shared {
    connection: Connection,
    names: Names,
    options: AcquireOptions,
    stream: Stream<loops::Terms, Lease>,
    /// While a term lasts, nothing locks the stream's source.
    has_term: watch::Sender<bool>,
}

impl Terms {
    pub(crate) fn new(
        py: Python<'_>,
        connection: Connection,
        names: Names,
        options: AcquireOptions,
    ) -> PyResult<Self> {
        let (request, ..) = options.clone().request(&connection, &names)?;
        request.check().map_err(|error| Failure::from(error).into_python(py))?;

        let (stream, has_term) = (Stream::new(loops::Terms::default()), watch::Sender::new(false));
        Ok(Self {
            shared: ProcessBound::new(Arc::new(Shared { connection, names, options, stream, has_term })),
        })
    }

    fn shared(&self) -> PyResult<&Arc<Shared>> {
        self.shared.get().map_err(|parent| inherited("this singleton", parent))
    }
}

/// A blocked event loop would keep the name for ever, and never begin its work. It asks again when it runs.
async fn cancel_unless_taken(shared: Weak<Shared>, mut has_term: watch::Receiver<bool>, ttl: Duration) {
    #[expect(clippy::disallowed_methods, reason = "decides only when a grant without work is given up")]
    let is_late = tokio::time::timeout(ttl, has_term.changed()).await.is_err();
    if is_late
        && let Some(shared) = shared.upgrade()
        && let Ok(mut terms) = shared.stream.source.try_lock()
        && let Some(lease) = shared.stream.take()
    {
        tracing::warn!(
            target: "leasehold",
            "the work under {:?} has not begun within {ttl:?}, so this process gives the lease back; find the call that blocks its \
             event loop",
            shared.names.first()
        );

        // The lock holds the next request back, which would otherwise take this grant for a run.
        terms.forget_grant();
        if let Some(answered) = lease.cancel_grant() {
            answered.await;
        }
    }
}

#[pymethods]
impl Terms {
    /// Waits for the end of the present term, and then for the next lease or slot. Returns false when the agent or client has stopped.
    fn fill(&self, py: Python<'_>) -> PyResult<Call> {
        let shared = self.shared()?.clone();
        let (request, mode, waiter_tests) =
            shared.options.clone().request(&shared.connection, &shared.names)?;

        Call::start(py, async move {
            let Shared { connection, names, stream, has_term, .. } = &*shared;
            // Can't fail, because `shared` has the sender.
            let _ = has_term.subscribe().wait_for(|has_term| !has_term).await;

            let mut terms = stream.source.lock().await;
            loop {
                if connection.is_closing() && connection.stops_for_good().await {
                    return Ok(false);
                }
                let next = terms.step(&request);
                match connection.permit_waits().watch(connection, names.first(), mode, next).await {
                    Ok(None) => return Ok(true),
                    Ok(Some(lease)) => {
                        let (ttl, taken) = (lease.ttl(), has_term.subscribe());
                        stream.put(Some(Lease::new(lease, connection.clone(), waiter_tests)));
                        connection.runtime().spawn(cancel_unless_taken(Arc::downgrade(&shared), taken, ttl));
                        return Ok(true);
                    }
                    Err(AcquireError::Stopped { .. }) if connection.stops_for_good().await => {
                        return Ok(false);
                    }
                    Err(AcquireError::Stopped { .. }) => {}
                    Err(refusal) => return Err(refusal),
                }
            }
        })
    }

    /// A tuple with the next lease, or `None` if none is ready.
    fn take(&self) -> PyResult<Option<(Lease,)>> {
        Ok(self.shared()?.stream.take().map(|lease| (lease,)))
    }

    /// Gives up a lease that is ready.
    fn cancel_grant(&self) -> PyResult<()> {
        if let Some(lease) = self.shared()?.stream.take() {
            drop(lease.cancel_grant());
        }
        Ok(())
    }

    /// Call it before the next `fill`.
    fn begin(&self) -> PyResult<()> {
        self.shared()?.has_term.send_replace(true);
        Ok(())
    }

    fn end(&self, end: &TermEnd) -> PyResult<()> {
        let shared = self.shared()?;
        if let Ok(mut terms) = shared.stream.source.try_lock() {
            terms.end(end.0);
        }
        shared.has_term.send_replace(false);
        Ok(())
    }
}
