//! [`Connection`]: keeps an agent or a client running, and closes it before the process ends.

use std::{
    collections::BTreeMap,
    ops::Deref,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use leasehold::{Agent, Client, ClusterHandle};
use pyo3::prelude::*;

use crate::{
    call::Call,
    process::{Process, lock},
};

#[derive(Clone)]
pub(crate) enum AgentOrClient {
    Agent(Agent),
    Client(Client),
}

impl AgentOrClient {
    async fn close(&self) {
        match self {
            Self::Agent(agent) => agent.shutdown().await,
            Self::Client(client) => client.close().await,
        }
    }
}

/// The agents and clients of a process, until they have been dropped and closed.
///
/// Python drops a local variable when `main` returns, just before the process ends. The agent in it is then still
/// handing its vote over, and the process must wait for that.
#[derive(Default)]
pub(crate) struct OpenConnections {
    next_key: AtomicU64,
    open: Mutex<BTreeMap<u64, AgentOrClient>>,
}

/// Closes all agents and clients of this process, at the same time.
#[pyfunction]
pub(crate) fn close_all(py: Python<'_>) -> PyResult<Call> {
    let process = Process::current(py)?;
    let open: Vec<_> = lock(&process.connections.open).values().cloned().collect();
    let closing: Vec<_> =
        open.into_iter().map(|inner| process.runtime.spawn(async move { inner.close().await })).collect();
    Call::start_to_finish(py, async move {
        for task in closing {
            // A panic has printed its message, and the others must still be awaited.
            let _ = task.await;
        }
        Ok::<_, leasehold::Error>(())
    })
}

/// Keeps an agent or client running. Dropping the last clone closes it in the background.
#[derive(Clone)]
pub(crate) struct Connection(Arc<Shared>);

struct Shared {
    process: &'static Process,
    key: u64,
    inner: AgentOrClient,
}

impl Drop for Shared {
    fn drop(&mut self) {
        let (process, key, inner) = (self.process, self.key, self.inner.clone());
        process.runtime.spawn(async move {
            inner.close().await;
            lock(&process.connections.open).remove(&key);
        });
    }
}

impl Connection {
    pub(crate) fn new(process: &'static Process, inner: AgentOrClient) -> Self {
        let key = process.connections.next_key.fetch_add(1, Ordering::Relaxed);
        lock(&process.connections.open).insert(key, inner.clone());
        Self(Arc::new(Shared { process, key, inner }))
    }

    /// `None` for a client.
    pub(crate) fn agent(&self) -> Option<&Agent> {
        match &self.0.inner {
            AgentOrClient::Agent(agent) => Some(agent),
            AgentOrClient::Client(_) => None,
        }
    }

    pub(crate) async fn close(&self) {
        self.0.inner.close().await;
    }
}

impl Deref for Connection {
    type Target = ClusterHandle;

    fn deref(&self) -> &ClusterHandle {
        match &self.0.inner {
            AgentOrClient::Agent(agent) => agent,
            AgentOrClient::Client(client) => client,
        }
    }
}
