//! [`Connection`]: keeps an agent or a client running, and closes it before the process ends.

use std::{
    collections::BTreeMap,
    ops::Deref,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use leasehold::{
    Agent, Client, ClusterHandle,
    diagnostics::Diagnostic,
    select::{Either, select2},
};
use pyo3::prelude::*;
use tokio::runtime::Runtime;

use crate::{
    closing::Closable,
    errors::rejected,
    http::HttpPorts,
    permit_waits::PermitWaits,
    process::{Process, lock, pause_at_exit},
};

/// How often a loop looks whether its agent still tries to leave.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone)]
pub(crate) enum AgentOrClient {
    Agent(Agent),
    Client(Client),
}

/// The agents and clients of a process, until they have been dropped and closed.
///
/// Python drops a local variable when `main` returns, just before the process ends. The agent in it is then still
/// handing its vote over, and the process must wait for that.
#[derive(Default)]
pub(crate) struct OpenConnections {
    next_key: AtomicU64,
    open: Mutex<BTreeMap<u64, Arc<Closable>>>,
}

impl OpenConnections {
    pub(crate) fn count(&self) -> usize {
        lock(&self.open).len()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Closable>> {
        lock(&self.open).values().cloned().collect()
    }
}

/// Keeps an agent or client running. Dropping the last clone closes it in the background.
#[derive(Clone)]
pub(crate) struct Connection(Arc<Shared>);

struct Shared {
    process: &'static Process,
    key: u64,
    closable: Arc<Closable>,
    permit_waits: PermitWaits,
}

impl Drop for Shared {
    fn drop(&mut self) {
        let (process, key, closable) = (self.process, self.key, self.closable.clone());
        process.runtime.spawn(async move {
            closable.stop().await;
            lock(&process.connections.open).remove(&key);
        });
    }
}

impl Connection {
    pub(crate) fn new(process: &'static Process, inner: AgentOrClient) -> Self {
        let key = process.connections.next_key.fetch_add(1, Ordering::Relaxed);
        let closable = Closable::new(inner);
        lock(&process.connections.open).insert(key, closable.clone());
        Self(Arc::new(Shared { process, key, closable, permit_waits: PermitWaits::default() }))
    }

    pub(crate) fn runtime(&self) -> &'static Runtime {
        &self.0.process.runtime
    }

    pub(crate) fn closable(&self) -> &Arc<Closable> {
        &self.0.closable
    }

    /// `None` for a client.
    pub(crate) fn agent(&self) -> Option<&Agent> {
        match &self.0.closable.inner {
            AgentOrClient::Agent(agent) => Some(agent),
            AgentOrClient::Client(_) => None,
        }
    }

    pub(crate) fn http_ports(&self) -> &HttpPorts {
        &self.0.closable.http_ports
    }

    pub(crate) fn permit_waits(&self) -> &PermitWaits {
        &self.0.permit_waits
    }

    /// Whether Python has begun to close it.
    pub(crate) fn is_closing(&self) -> bool {
        self.0.closable.is_closing()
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

    /// Waits for the outcome of a stop that is under way. False if the agent goes on, because it can't leave its cluster.
    pub(crate) async fn stops_for_good(&self) -> bool {
        let Some(agent) = self.agent() else { return true };
        loop {
            #[expect(clippy::disallowed_methods, reason = "decides only when a loop asks again")]
            if tokio::time::timeout(LOOK_INTERVAL, self.until_closed(agent.stopped())).await.is_ok() {
                return true;
            }
            if !self.is_closing() {
                return false;
            }
        }
    }

    /// The result of the future, or `None` after a close. The stop itself may wait for a block that waits for this future.
    pub(crate) async fn until_closed<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        match select2(future, self.0.closable.closed()).await {
            Either::First(output) => Some(output),
            Either::Second(()) => None,
        }
    }
}

impl Deref for Connection {
    type Target = ClusterHandle;

    fn deref(&self) -> &ClusterHandle {
        match &self.0.closable.inner {
            AgentOrClient::Agent(agent) => agent,
            AgentOrClient::Client(client) => client,
        }
    }
}
