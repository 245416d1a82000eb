//! [`Watch`] and [`Observer`]: streams of elements.
//!
//! `fill` waits until an element is ready, and `take` returns it. The result of a cancelled call is discarded, so it must
//! not contain the element.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use leasehold::{
    errors::ReadError,
    events::{Change, ChangeKind},
    leases::{HolderInfo, Name},
};
use pyo3::prelude::*;

use crate::{
    call::Call,
    connection::Connection,
    errors::{Failure, inherited},
    handle::all_leases,
    process::{ProcessBound, lock},
    reports::{ChangeFields, LeaderFields},
};

/// The pause after a failed listing.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

pub(crate) struct Stream<S, T> {
    pub(crate) source: tokio::sync::Mutex<S>,
    ready: Mutex<Option<T>>,
}

impl<S, T> Stream<S, T> {
    pub(crate) fn new(source: S) -> Self {
        Self { source: source.into(), ready: Mutex::new(None) }
    }

    pub(crate) fn take(&self) -> Option<T> {
        lock(&self.ready).take()
    }

    pub(crate) fn is_ready(&self) -> bool {
        lock(&self.ready).is_some()
    }

    /// Returns false at the end of the stream.
    pub(crate) fn put(&self, element: Option<T>) -> bool {
        let has_element = element.is_some();
        *lock(&self.ready) = element;
        has_element
    }
}

/// The library's watch, with all current leases in place of their first page.
struct Changes {
    watch: leasehold::events::Watch,
    connection: Connection,
    name: String,
    is_prefix: bool,
    /// The change whose leases are being listed. It is here, so that a cancellation doesn't lose it.
    next: Option<Change>,
}

impl Changes {
    /// `None` when the agent or client has stopped. Cancel-safe.
    async fn next(&mut self) -> Option<Change> {
        if self.next.is_none() {
            self.next = self.connection.until_closed(self.watch.next()).await.flatten();
        }

        if let ChangeKind::CurrentLeases { complete: false, .. } = self.next.as_ref()?.kind {
            let all = self.list().await?;
            if let ChangeKind::CurrentLeases { leases, .. } = &mut self.next.as_mut()?.kind {
                *leases = all;
            }
        }
        self.next.take()
    }

    /// Like the watch itself, this waits through an outage.
    async fn list(&self) -> Option<Vec<(Name, HolderInfo)>> {
        let mut has_warned = false;
        loop {
            match all_leases(&self.connection, &self.name).await {
                Ok(mut all) => {
                    all.retain(|(name, _)| self.is_prefix || name.as_str() == self.name);
                    return Some(all);
                }
                Err(ReadError::Stopped { .. }) => return None,
                Err(error) if !has_warned => {
                    has_warned = true;
                    tracing::warn!(target: "leasehold", "the watch of {:?} waits for its current leases: {error}", self.name);
                }
                Err(_) => {}
            }

            #[expect(clippy::disallowed_methods, reason = "decides only when it asks again")]
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

/// The changes of names.
#[pyclass(frozen, module = "leasehold._native")]
pub(crate) struct Watch {
    stream: ProcessBound<Arc<Stream<Changes, ChangeFields>>>,
}

impl Watch {
    pub(crate) fn new(
        watch: leasehold::events::Watch,
        connection: Connection,
        name: String,
        is_prefix: bool,
    ) -> Self {
        let changes = Changes { watch, connection, name, is_prefix, next: None };
        Self { stream: ProcessBound::new(Arc::new(Stream::new(changes))) }
    }

    fn stream(&self) -> PyResult<&Arc<Stream<Changes, ChangeFields>>> {
        self.stream.get().map_err(|parent| inherited("this watch", parent))
    }
}

#[pymethods]
impl Watch {
    /// Returns false when the agent or client has stopped.
    fn fill(&self, py: Python<'_>) -> PyResult<Call> {
        let stream = self.stream()?.clone();
        Call::start(py, async move {
            let mut watch = stream.source.lock().await;
            Ok::<_, Failure>(stream.is_ready() || stream.put(watch.next().await.map(ChangeFields::from)))
        })
    }

    /// A tuple with the next change, or `None` if none is ready.
    fn take(&self) -> PyResult<Option<(ChangeFields,)>> {
        Ok(self.stream()?.take().map(|change| (change,)))
    }
}

/// A leader, or `None` while there is none.
type Leadership = Option<LeaderFields>;
type Leaders = (leasehold::elections::Observer, Connection);

/// The leaders of an election.
#[pyclass(frozen, module = "leasehold._native")]
pub(crate) struct Observer {
    stream: ProcessBound<Arc<Stream<Leaders, Leadership>>>,
}

impl Observer {
    pub(crate) fn new(observer: leasehold::elections::Observer, connection: Connection) -> Self {
        Self { stream: ProcessBound::new(Arc::new(Stream::new((observer, connection)))) }
    }

    fn stream(&self) -> PyResult<&Arc<Stream<Leaders, Leadership>>> {
        self.stream.get().map_err(|parent| inherited("this observer", parent))
    }
}

#[pymethods]
impl Observer {
    /// Returns false when the agent or client has stopped.
    fn fill(&self, py: Python<'_>) -> PyResult<Call> {
        let stream = self.stream()?.clone();
        Call::start(py, async move {
            let (observer, connection) = &mut *stream.source.lock().await;
            let next = connection.until_closed(observer.next());
            let fields = |leader: Option<leasehold::elections::Leader>| leader.map(LeaderFields::from);
            Ok::<_, Failure>(stream.is_ready() || stream.put(next.await.flatten().map(fields)))
        })
    }

    /// A tuple with the next leader or `None`, or `None` if nothing is ready.
    fn take(&self) -> PyResult<Option<(Leadership,)>> {
        Ok(self.stream()?.take().map(|leader| (leader,)))
    }
}
