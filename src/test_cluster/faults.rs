//! The faults of a test cluster. Those of the network, and kills, are in a transport around each agent's TCP transport.
//!
//! A partition holds a request or its response back, until it is healed or the caller's time is over. TCP does the same when
//! packets are lost. Between agents the caller does that. Clients may be in other processes, so the agent that they call does it.
//!
//! A request on a slow link waits at its receiver. So it arrives even if its caller has given up meanwhile, as in a real network.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use super::faulty_journal::FaultyJournal;
use crate::{
    runtime::{
        self, BoxFuture,
        clock::{Clock as _, SystemClock},
        lock, watch,
    },
    transport::{
        CallError, Caller, ConnectionClass, Handler, Method, Payload, Peer, RequestRefusal, Role, Transport,
        call::{CallProgress, complete_call},
    },
    types::Moment,
};

/// A wait that only the end of a fault can end.
const FOR_EVER: Duration = Duration::MAX;
/// A longer wait is several sleeps, because timers have a limit.
const SLEEP_MAX: Duration = Duration::from_secs(3_600);

/// The faults of a cluster.
pub(super) struct Faults {
    /// The addresses of the agents.
    addresses: Vec<String>,
    state: watch::Sender<FaultState>,
}

#[derive(Default)]
struct FaultState {
    /// Groups of agents without a common one. All other agents are one more group.
    groups: Vec<BTreeSet<usize>>,
    /// The names of clients that reach no agent.
    clients: BTreeSet<String>,
    /// Senders and receivers between which no message passes.
    cut_links: BTreeSet<(usize, usize)>,
    /// By sender and receiver.
    link_delays: BTreeMap<(usize, usize), Duration>,
    /// How long each write of an agent takes.
    disk_delays: BTreeMap<usize, Duration>,
}

impl FaultState {
    /// How long a message takes. `None` is an agent that has joined from outside.
    fn link_delay(&self, from: Option<usize>, to: Option<usize>) -> Duration {
        let contains =
            |group: &BTreeSet<usize>, agent: Option<usize>| agent.is_some_and(|agent| group.contains(&agent));
        let link = from.zip(to);
        if self.groups.iter().any(|group| contains(group, from) != contains(group, to))
            || link.is_some_and(|link| self.cut_links.contains(&link))
        {
            return FOR_EVER;
        }
        link.and_then(|link| self.link_delays.get(&link).copied()).unwrap_or_default()
    }
}

impl Faults {
    pub(super) fn new(addresses: Vec<String>) -> Arc<Self> {
        Arc::new(Self { addresses, state: watch::Sender::new(FaultState::default()) })
    }

    fn change<T>(&self, change: impl FnOnce(&mut FaultState) -> T) {
        self.state.send_modify(|state| drop(change(state)));
    }

    pub(super) fn partition(&self, agents: &[usize]) {
        self.change(|state| {
            state.groups.iter_mut().for_each(|group| group.retain(|agent| !agents.contains(agent)));
            state.groups.push(agents.iter().copied().collect());
            state.groups.retain(|group| !group.is_empty());
        });
    }

    pub(super) fn partition_client(&self, name: &str) {
        self.change(|state| state.clients.insert(name.to_owned()));
    }

    pub(super) fn cut_link(&self, from: usize, to: usize) {
        self.change(|state| state.cut_links.insert((from, to)));
    }

    pub(super) fn delay_link(&self, from: usize, to: usize, delay: Duration) {
        self.change(|state| state.link_delays.insert((from, to), delay));
    }

    pub(super) fn heal_link(&self, from: usize, to: usize) {
        self.change(|state| (state.cut_links.remove(&(from, to)), state.link_delays.remove(&(from, to))));
    }

    pub(super) fn slow_disk(&self, agent: usize, delay: Duration) {
        self.change(|state| state.disk_delays.insert(agent, delay));
    }

    pub(super) fn stall_disk(&self, agent: usize) {
        self.slow_disk(agent, FOR_EVER);
    }

    pub(super) fn heal(&self) {
        self.state.send_replace(FaultState::default());
    }

    /// Whether messages pass in both directions.
    pub(super) fn are_connected(&self, one: usize, other: usize) -> bool {
        let state = self.state.borrow();
        [(one, other), (other, one)]
            .iter()
            .all(|&(from, to)| state.link_delay(Some(from), Some(to)) != FOR_EVER)
    }

    pub(super) fn has_stalled_disk(&self) -> bool {
        self.state.borrow().disk_delays.values().any(|delay| *delay == FOR_EVER)
    }

    async fn wait_while(&self, condition: impl Fn(&FaultState) -> bool) {
        self.wait(SystemClock.now(), |state| if condition(state) { FOR_EVER } else { Duration::ZERO }).await;
    }

    /// Waits until this delay has passed since a moment. A change of the faults also changes the waits that have begun.
    async fn wait(&self, since: Moment, delay: impl Fn(&FaultState) -> Duration) {
        let mut changes = self.state.subscribe();
        loop {
            let left = delay(&changes.borrow_and_update()).saturating_sub(SystemClock.now().since(since));
            if left.is_zero() {
                return;
            }
            // The sender lives as long as `self`, so only the time can be over.
            let _ = runtime::timeout(left.min(SLEEP_MAX), changes.changed()).await;
        }
    }
}

/// The name of the agent with this index.
pub(super) fn agent_name(index: usize) -> String {
    format!("agent-{index}")
}

/// Stands for the process of one start of an agent.
pub(super) struct Process {
    faults: Arc<Faults>,
    index: usize,
    killed: CancellationToken,
    /// For each agent: its delayed requests queue for this lock, which keeps their order.
    arrivals: Vec<tokio::sync::Mutex<()>>,
    /// The agent's latest TCP transport.
    tcp: Mutex<Option<Weak<dyn Transport>>>,
    /// The agent's latest journal.
    pub(super) journal: Mutex<Weak<FaultyJournal>>,
}

impl Process {
    pub(super) fn new(faults: Arc<Faults>, index: usize) -> Arc<Self> {
        let arrivals = faults.addresses.iter().map(|_| tokio::sync::Mutex::new(())).collect();
        Arc::new(Self {
            faults,
            index,
            killed: CancellationToken::new(),
            arrivals,
            tcp: Mutex::new(None),
            journal: Mutex::default(),
        })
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

    /// Waits until the disk has finished a write that the real one has finished at this moment. After a kill, no write waits,
    /// so that the agent can end.
    pub(super) async fn wait_for_disk(&self, since: Moment) {
        let delay = |state: &FaultState| state.disk_delays.get(&self.index).copied().unwrap_or_default();
        runtime::select2(self.faults.wait(since, delay), self.killed.cancelled()).await;
    }

    /// Waits until a request has passed the link from its caller.
    async fn wait_for_request(&self, caller: &Caller) {
        let is_caller =
            |index: &usize| caller.role == Role::Member && caller.agent.as_str() == agent_name(*index);
        let Some(from) = (0..self.arrivals.len()).find(is_caller) else { return };
        let sent = SystemClock.now();
        let _turn = self.arrivals[from].lock().await;
        self.faults.wait(sent, |state| state.link_delay(Some(from), Some(self.index))).await;
    }

    /// Waits until a message can pass between this agent and a caller.
    async fn wait_for_caller(&self, caller: &Caller) {
        if caller.role != Role::Member {
            let is_cut_off = |state: &FaultState| state.clients.contains(caller.agent.as_str());
            self.faults.wait_while(is_cut_off).await;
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
        let is_cut = |state: &FaultState| state.link_delay(Some(*index), callee) == FOR_EVER;
        let progress = CallProgress::default();
        let call = async {
            faults.wait_while(is_cut).await;
            progress.set_sent();
            let result = self.tcp.call_versioned(to, class, method, payload, within).await;
            faults.wait(SystemClock.now(), |state| state.link_delay(callee, Some(*index))).await;
            result
        };
        // This only ends with an error: at the kill, or when the time is over.
        let ended = complete_call(to, within, killed, &progress, std::future::pending());
        let (runtime::Either::First(result) | runtime::Either::Second(result)) =
            runtime::select2(ended, call).await;
        result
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
            self.process.wait_for_request(caller).await;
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
