//! [`Connection`]: keeps an agent or a client running, and closes it before the process ends.

use std::{
    collections::BTreeMap,
    ops::Deref,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use leasehold::{Agent, Client, ClusterHandle, diagnostics::Diagnostic, errors::LossReason};
use pyo3::prelude::*;

use crate::{
    call::Call,
    errors::rejected,
    http::HttpPorts,
    lease::{Lease, release_at_close},
    permit_waits::PermitWaits,
    process::{Process, lock, pause_at_exit},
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
    /// Those with smaller keys are closed because the process ends.
    closing_below: AtomicU64,
    open: Mutex<BTreeMap<u64, AgentOrClient>>,
}

impl OpenConnections {
    pub(crate) fn count(&self) -> usize {
        lock(&self.open).len()
    }
}

/// Marks all agents and clients of this process as closing.
#[pyfunction]
pub(crate) fn begin_close_all(py: Python<'_>) -> PyResult<()> {
    let connections = &Process::current(py)?.connections;
    connections.closing_below.store(connections.next_key.load(Ordering::Relaxed), Ordering::Release);
    Ok(())
}

/// Releases these leases, and closes the marked agents and clients, at the same time.
#[pyfunction]
pub(crate) fn close_all(py: Python<'_>, to_release: Vec<Bound<'_, Lease>>) -> PyResult<Call> {
    let process = Process::current(py)?;
    let marked = ..process.connections.closing_below.load(Ordering::Acquire);
    let open: Vec<_> =
        lock(&process.connections.open).range(marked).map(|(_, inner)| inner.clone()).collect();
    let release = release_at_close(&to_release);
    Call::start_to_finish(py, async move {
        release();
        let closing: Vec<_> =
            open.into_iter().map(|inner| process.runtime.spawn(async move { inner.close().await })).collect();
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
    is_closing: AtomicBool,
    http_ports: HttpPorts,
    permit_waits: PermitWaits,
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
        Self(Arc::new(Shared {
            process,
            key,
            inner,
            is_closing: AtomicBool::new(false),
            http_ports: HttpPorts::default(),
            permit_waits: PermitWaits::default(),
        }))
    }

    /// `None` for a client.
    pub(crate) fn agent(&self) -> Option<&Agent> {
        match &self.0.inner {
            AgentOrClient::Agent(agent) => Some(agent),
            AgentOrClient::Client(_) => None,
        }
    }

    pub(crate) fn http_ports(&self) -> &HttpPorts {
        &self.0.http_ports
    }

    pub(crate) fn permit_waits(&self) -> &PermitWaits {
        &self.0.permit_waits
    }

    /// Whether Python has begun to close it: see `leasehold/_lease_users.py`.
    pub(crate) fn is_closing(&self) -> bool {
        let Shared { process, key, is_closing, .. } = &*self.0;
        is_closing.load(Ordering::Acquire) || *key < process.connections.closing_below.load(Ordering::Acquire)
    }

    pub(crate) fn check_open(&self, py: Python<'_>) -> PyResult<()> {
        if !self.is_closing() {
            return Ok(());
        }
        pause_at_exit(py);
        Err(rejected(match self.agent() {
            Some(_) => Diagnostic::of("the agent has stopped (it was closed), so the call had no effect")
                .help("start it again"),
            None => Diagnostic::of("the client was closed, so the call had no effect").help("connect again"),
        }))
    }

    pub(crate) fn set_closing(&self, is_closing: bool) {
        self.0.is_closing.store(is_closing, Ordering::Release);
    }

    /// Why its leases are lost when it is closed.
    pub(crate) fn loss_at_close(&self) -> LossReason {
        if self.agent().is_some() { LossReason::AgentStopped } else { LossReason::ClientClosed }
    }

    pub(crate) async fn close(&self) {
        self.0.inner.close().await;
        self.0.http_ports.close().await;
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
