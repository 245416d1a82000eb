//! The partitions and kills of a test cluster, in a transport around each agent's TCP transport.
//!
//! A partition holds a request or its response back, until it is healed or the caller's time is over. TCP does the same when
//! packets are lost. Between agents the caller does that. Clients may be in other processes, so the agent that they call does it.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

use crate::{
    runtime::{self, BoxFuture, lock, watch},
    transport::{
        CallError, Caller, ConnectionClass, Handler, Method, Payload, Peer, RequestRefusal, Role, Transport,
        call::{CallProgress, complete_call},
    },
};

/// The partitions of a cluster.
pub(super) struct Faults {
    /// The addresses of the agents.
    addresses: Vec<String>,
    partitions: watch::Sender<Partitions>,
}

#[derive(Default)]
struct Partitions {
    /// Groups of agents without a common one. All other agents are one more group.
    groups: Vec<BTreeSet<usize>>,
    /// The names of clients that reach no agent.
    clients: BTreeSet<String>,
}

impl Partitions {
    /// `None` is an agent that has joined from outside.
    fn are_connected(&self, from: usize, to: Option<usize>) -> bool {
        self.groups.iter().all(|group| group.contains(&from) == to.is_some_and(|to| group.contains(&to)))
    }
}

impl Faults {
    pub(super) fn new(addresses: Vec<String>) -> Arc<Self> {
        Arc::new(Self { addresses, partitions: watch::Sender::new(Partitions::default()) })
    }

    pub(super) fn partition(&self, agents: &[usize]) {
        self.partitions.send_modify(|partitions| {
            partitions.groups.iter_mut().for_each(|group| group.retain(|agent| !agents.contains(agent)));
            partitions.groups.push(agents.iter().copied().collect());
            partitions.groups.retain(|group| !group.is_empty());
        });
    }

    pub(super) fn partition_client(&self, name: &str) {
        self.partitions.send_modify(|partitions| {
            partitions.clients.insert(name.to_owned());
        });
    }

    pub(super) fn heal(&self) {
        self.partitions.send_replace(Partitions::default());
    }

    pub(super) fn are_connected(&self, from: usize, to: usize) -> bool {
        self.partitions.borrow().are_connected(from, Some(to))
    }

    async fn wait_until(&self, condition: impl Fn(&Partitions) -> bool) {
        let mut changes = self.partitions.subscribe();
        // The sender lives as long as `self`, so this can't fail.
        let _ = changes.wait_for(|partitions| condition(partitions)).await;
    }
}

/// Stands for the process of one start of an agent.
pub(super) struct Process {
    faults: Arc<Faults>,
    index: usize,
    killed: CancellationToken,
    /// The agent's latest TCP transport.
    tcp: Mutex<Option<Weak<dyn Transport>>>,
}

impl Process {
    pub(super) fn new(faults: Arc<Faults>, index: usize) -> Arc<Self> {
        Arc::new(Self { faults, index, killed: CancellationToken::new(), tcp: Mutex::new(None) })
    }

    pub(super) fn wrap(self: &Arc<Self>, tcp: Arc<dyn Transport>) -> Arc<dyn Transport> {
        *lock(&self.tcp) = Some(Arc::downgrade(&tcp));
        Arc::new(FaultyTransport { process: self.clone(), tcp })
    }

    /// No request and no response leaves the process any more.
    pub(super) fn kill(&self) {
        self.killed.cancel();
    }

    pub(super) fn is_killed(&self) -> bool {
        self.killed.is_cancelled()
    }

    pub(super) async fn close_connections(&self) {
        let tcp = lock(&self.tcp).as_ref().and_then(Weak::upgrade);
        if let Some(tcp) = tcp {
            tcp.shutdown().await;
        }
    }

    /// Waits until a message can pass between this agent and a caller.
    async fn wait_for_caller(&self, caller: &Caller) {
        if caller.role != Role::Member {
            self.faults.wait_until(|partitions| !partitions.clients.contains(caller.agent.as_str())).await;
        }
        if self.is_killed() {
            std::future::pending::<()>().await;
        }
    }
}

struct FaultyTransport {
    process: Arc<Process>,
    tcp: Arc<dyn Transport>,
}

#[async_trait]
impl Transport for FaultyTransport {
    fn address(&self) -> Option<&str> {
        self.tcp.address()
    }

    fn serve(&self, handler: Arc<dyn Handler>) {
        self.tcp.serve(Arc::new(FaultyHandler { process: self.process.clone(), handler }));
    }

    async fn call_versioned(
        &self,
        to: &Peer,
        class: ConnectionClass,
        method: Method,
        payload: Payload<'_>,
        within: Duration,
    ) -> Result<Bytes, CallError> {
        let Process { faults, index, killed, .. } = &*self.process;
        let callee = faults.addresses.iter().position(|address| *address == to.address);
        let connected = || faults.wait_until(move |partitions| partitions.are_connected(*index, callee));
        let progress = CallProgress::default();
        let call = async {
            connected().await;
            progress.set_sent();
            let result = self.tcp.call_versioned(to, class, method, payload, within).await;
            connected().await;
            result
        };
        // This only ends with an error: at the kill, or when the time is over.
        let ended = complete_call(to, within, killed, &progress, std::future::pending());
        let (runtime::Either::First(result) | runtime::Either::Second(result)) =
            runtime::select2(ended, call).await;
        result
    }

    async fn admit_work(&self, caller: &Caller, units: u32) -> Option<OwnedSemaphorePermit> {
        self.tcp.admit_work(caller, units).await
    }

    fn connection_failure(&self, address: &str) -> Option<String> {
        self.tcp.connection_failure(address)
    }

    async fn shutdown(&self) {
        self.tcp.shutdown().await;
    }
}

struct FaultyHandler {
    process: Arc<Process>,
    handler: Arc<dyn Handler>,
}

impl Handler for FaultyHandler {
    fn handle<'a>(
        &'a self,
        caller: &'a Caller,
        method: Method,
        payload: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, RequestRefusal>> {
        Box::pin(async move {
            self.process.wait_for_caller(caller).await;
            let response = self.handler.handle(caller, method, payload).await;
            self.process.wait_for_caller(caller).await;
            response
        })
    }

    fn admit(&self, caller: &Caller) -> Result<(), RequestRefusal> {
        self.handler.admit(caller)
    }

    fn disconnected(&self, caller: &Caller) {
        self.handler.disconnected(caller);
    }
}
