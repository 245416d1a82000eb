//! The simulated network: it keeps the contract of [`transport`](crate::transport) with connections that take time and
//! break.
//!
//! # Messages
//!
//! The contract is that of TCP connections: each call delivers its request at most once, and the requests of one
//! connection start in order. So single packets can't be lost, duplicated or reordered. But connections can break, and
//! that has these effects:
//!
//! - *Loss* breaks the connection. The outcome of the call is unknown, whether the caller notices or runs into its
//!   timeout. The next call opens a new connection.
//! - *Reordering* means that a request travels on another connection than its neighbours, after one was replaced.
//! - *Duplication* means that a caller got no answer and repeated its request, while the first one still arrives. The
//!   network plays that caller: it delivers the same bytes again, on a new connection, to the process that listens by
//!   then. It drops the answer. All methods are duplicated, since consensus and routing both repeat requests (rule L7).
//! - *A cut* drops all messages in one direction, also those on their way. Connections survive it.
//! - *A crash* resets the connections of the process. After a *power loss* the machine answers nothing at all.
//!
//! # Tasks
//!
//! A message on its way belongs to the harness, so it outlives its sender. After its arrival it belongs to the
//! receiving process: it waits while that is paused, and is lost when that ends.

#[cfg(feature = "test-support")]
#[path = "tests/moved_listener.rs"]
mod moved_listener;

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::AtomicU64},
    time::Duration,
};

use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    connection::SimConnection,
    dns::Dns,
    link_conditions::{LinkConditions, Links, MessageFate, OUTSIDE},
    middleboxes::Middleboxes,
    transport::SimTransport,
};
use crate::{
    chaos::{
        executor::HARNESS,
        trace::{DropCause, MessageKind, TraceEvent, Tracer},
    },
    runtime::{Spawner, select2, sleep, watch},
    transport::{BindError, ConnectionClass, Handler, LocalIdentity},
};

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// How a process ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProcessEnd {
    /// The operating system resets its connections.
    Killed,
    /// Nothing resets its connections.
    PowerLost,
}

/// How the loss of a program's message shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Undelivered {
    /// The connection is reset, so the caller notices at once.
    Reset,
    Silent,
}

/// Clones are the same network.
#[derive(Clone)]
pub(crate) struct SimNetwork {
    shared: Arc<Shared>,
}

pub(super) struct Shared {
    pub(super) tracer: Tracer,
    links: Mutex<Links>,
    endpoints: Mutex<Endpoints>,
    pub(super) dns: Mutex<Dns>,
    pub(super) middleboxes: Mutex<Middleboxes>,
    pub(super) messages: AtomicU64,
    /// The time that a process needs for a small message.
    pub(super) message_time: Mutex<Duration>,
    handshakes: Mutex<HandshakeProcessor>,
}

/// One processor makes the handshakes of all agents in turn, as when a fleet runs on one machine.
#[derive(Default)]
pub(super) struct HandshakeProcessor {
    /// The time for one handshake.
    pub(super) cost: Duration,
    /// In true time.
    busy_until: Duration,
    pub(super) count: usize,
}

#[derive(Default)]
struct Endpoints {
    /// The agent at each address.
    agents: BTreeMap<String, usize>,
    listening: BTreeMap<String, Arc<Endpoint>>,
    /// All endpoints, in the order of their creation.
    all: Vec<Arc<Endpoint>>,
    /// Addresses of machines without power.
    without_power: BTreeSet<String>,
    /// The agents whose machines have not got their addresses yet.
    offline: BTreeSet<usize>,
}

/// The network of one process.
pub(super) struct Endpoint {
    pub(super) agent: usize,
    pub(super) address: String,
    spawner: Spawner,
    /// Locked while the process takes its time for a message.
    pub(super) processor: tokio::sync::Mutex<()>,
    pub(super) identity: watch::Receiver<LocalIdentity>,
    handler: watch::Sender<Option<Arc<dyn Handler>>>,
    /// Its connections to others.
    connections: Mutex<BTreeMap<(String, ConnectionClass), Arc<PooledConnection>>>,
    ended_by: Mutex<Option<ProcessEnd>>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

/// The endpoint of a process that ended. Dropping it breaks the reference cycle between the endpoint and its agent.
pub(crate) struct RemovedEndpoint(Arc<Endpoint>);

impl Drop for RemovedEndpoint {
    fn drop(&mut self) {
        self.0.break_cycle();
    }
}

/// The first caller connects, and the others wait for it.
pub(super) type PooledConnection = tokio::sync::Mutex<Option<Arc<SimConnection>>>;

impl SimNetwork {
    /// Without listeners.
    pub(crate) fn new(seed: u64, conditions: LinkConditions, tracer: Tracer) -> Self {
        let shared = Shared {
            tracer,
            links: Mutex::new(Links::new(seed, conditions)),
            endpoints: Mutex::default(),
            dns: Mutex::new(Dns::new(seed)),
            middleboxes: Mutex::default(),
            messages: AtomicU64::new(0),
            message_time: Mutex::default(),
            handshakes: Mutex::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Assigns an address to an agent.
    pub(crate) fn assign(&self, address: &str, agent: usize) {
        lock(&self.shared.endpoints).agents.insert(address.to_owned(), agent);
    }

    /// The address of an agent, unless its machine is offline.
    pub(super) fn address_of(&self, agent: usize) -> Option<String> {
        let endpoints = lock(&self.shared.endpoints);
        let (address, _) = endpoints.agents.iter().find(|(_, owner)| **owner == agent)?;
        (!endpoints.offline.contains(&agent)).then(|| address.clone())
    }

    /// Takes the network and the address from an agent's machine, or gives them back.
    #[cfg(feature = "test-support")]
    pub(super) fn set_offline(&self, agent: usize, is_offline: bool) {
        if is_offline {
            self.change(|links| links.isolate(agent));
            lock(&self.shared.endpoints).offline.insert(agent);
        } else {
            self.change(|links| links.rejoin(agent));
            lock(&self.shared.endpoints).offline.remove(&agent);
        }
    }

    /// Changes the conditions on the links.
    pub(super) fn change(&self, change: impl FnOnce(&mut Links)) {
        change(&mut lock(&self.shared.links));
    }

    /// Whether messages get through in both directions.
    pub(super) fn connects(&self, one: usize, other: usize) -> bool {
        !self.shared.is_cut(one, other) && !self.shared.is_cut(other, one)
    }

    /// Whether a message of the program gets through. `None` is outside of the cluster.
    pub(crate) fn reaches(&self, from: Option<usize>, to: Option<usize>) -> bool {
        !self.shared.is_cut(from.unwrap_or(OUTSIDE), to.unwrap_or(OUTSIDE))
    }

    /// Waits while such a message is on its way. Call it in a task of the harness.
    pub(crate) async fn carry(&self, from: Option<usize>, to: Option<usize>) -> Result<(), Undelivered> {
        // No fault hits a message within one machine. It takes time, so that a loop of calls doesn't stop the clock.
        if from == to {
            sleep(LinkConditions::default().delay.1).await;
            return Ok(());
        }

        let has_left = self.reaches(from, to);
        let fate = self.shared.fate_of(from.unwrap_or(OUTSIDE), to.unwrap_or(OUTSIDE), 0);
        sleep(fate.delay).await;
        match fate.lost {
            None if has_left && self.reaches(from, to) => Ok(()),
            Some(true) => Err(Undelivered::Reset),
            None | Some(false) => Err(Undelivered::Silent),
        }
    }

    pub(super) fn set_message_time(&self, time: Duration) {
        *lock(&self.shared.message_time) = time;
    }

    #[cfg(feature = "test-support")]
    pub(super) fn handshakes(&self) -> MutexGuard<'_, HandshakeProcessor> {
        lock(&self.shared.handshakes)
    }

    /// The DNS name of all agents.
    pub(super) fn dns(&self) -> MutexGuard<'_, Dns> {
        lock(&self.shared.dns)
    }

    pub(super) fn middleboxes(&self) -> MutexGuard<'_, Middleboxes> {
        lock(&self.shared.middleboxes)
    }

    /// The longest time for which a message waited for a slow link.
    pub(super) fn link_wait_max(&self) -> Duration {
        lock(&self.shared.links).wait_max()
    }

    /// A listening transport for the current process.
    pub(crate) fn bind(
        &self,
        agent: usize,
        listen: &str,
        identity: watch::Receiver<LocalIdentity>,
    ) -> Result<SimTransport, BindError> {
        let endpoint = Arc::new(Endpoint::new(agent, listen, identity));
        let mut endpoints = lock(&self.shared.endpoints);
        if endpoints.listening.contains_key(listen) {
            return Err(BindError::AddressInUse { address: listen.to_owned() });
        }
        endpoints.listening.insert(listen.to_owned(), Arc::clone(&endpoint));
        endpoints.all.push(Arc::clone(&endpoint));
        Ok(SimTransport::new(&self.shared, endpoint, true))
    }

    /// A transport that only calls.
    pub(crate) fn caller(
        &self,
        agent: usize,
        name: &str,
        identity: watch::Receiver<LocalIdentity>,
    ) -> SimTransport {
        let endpoint = Arc::new(Endpoint::new(agent, name, identity));
        lock(&self.shared.endpoints).all.push(Arc::clone(&endpoint));
        SimTransport::new(&self.shared, endpoint, false)
    }

    /// Removes the address of a process that ended. Drop the return value after the tasks of the process.
    pub(crate) fn remove(&self, address: &str, how: ProcessEnd) -> Option<RemovedEndpoint> {
        let endpoint = {
            let mut endpoints = lock(&self.shared.endpoints);
            if how == ProcessEnd::PowerLost {
                endpoints.without_power.insert(address.to_owned());
            }
            endpoints.listening.remove(address)
        };
        let endpoint = endpoint?;
        self.shared.mark_ended(&endpoint, how);
        Some(RemovedEndpoint(endpoint))
    }

    /// The machine at this address has power again.
    pub(crate) fn power_up(&self, address: &str) {
        lock(&self.shared.endpoints).without_power.remove(address);
    }
}

impl Shared {
    pub(super) fn fate_of(&self, from: usize, to: usize, bytes: usize) -> MessageFate {
        lock(&self.links).fate_of((from, to), bytes, self.tracer.now())
    }

    pub(super) fn is_cut(&self, from: usize, to: usize) -> bool {
        lock(&self.links).is_cut(from, to)
    }

    /// Waits until the processor has made this handshake. It also makes those that their callers have given up.
    pub(super) async fn work_on_handshake(&self) {
        let now = self.tracer.now();
        let done = {
            let mut processor = lock(&self.handshakes);
            processor.count += 1;
            processor.busy_until = processor.busy_until.max(now) + processor.cost;
            processor.busy_until
        };
        if done > now {
            sleep(done - now).await;
        }
    }

    pub(super) fn has_no_power(&self, address: &str) -> bool {
        lock(&self.endpoints).without_power.contains(address)
    }

    pub(super) fn lost(&self, message: u64, kind: MessageKind, cause: DropCause) {
        self.tracer.note(TraceEvent::Lost { message, kind, cause });
    }

    /// The agent at this address.
    pub(super) fn agent_at(&self, address: &str) -> Option<usize> {
        lock(&self.endpoints).agents.get(address).copied()
    }

    /// The endpoint that listens at this address.
    pub(super) fn listening(&self, address: &str) -> Option<Arc<Endpoint>> {
        lock(&self.endpoints).listening.get(address).cloned()
    }

    /// Closes an endpoint.
    pub(super) fn close(self: &Arc<Self>, endpoint: &Arc<Endpoint>) {
        endpoint.stop.cancel();
        {
            let mut endpoints = lock(&self.endpoints);
            if endpoints.listening.get(&endpoint.address).is_some_and(|other| Arc::ptr_eq(other, endpoint)) {
                endpoints.listening.remove(&endpoint.address);
            }
        }
        self.mark_ended(endpoint, ProcessEnd::Killed);
        endpoint.break_cycle();
    }

    /// Starts a task that does not end with any process.
    pub(super) fn spawn_in_harness(task: impl Future<Output = ()> + Send + 'static) {
        Spawner::in_process(HARNESS).spawn(task);
    }

    /// Marks an endpoint as ended. If its machine still has power, it notifies the connected endpoints.
    fn mark_ended(self: &Arc<Self>, endpoint: &Arc<Endpoint>, how: ProcessEnd) {
        if endpoint.has_ended() {
            return;
        }
        *lock(&endpoint.ended_by) = Some(how);
        let others = {
            let mut endpoints = lock(&self.endpoints);
            endpoints.all.retain(|other| !Arc::ptr_eq(other, endpoint));
            endpoints.all.clone()
        };
        if how == ProcessEnd::PowerLost {
            return;
        }
        let connections_of = |endpoint: &Endpoint| -> Vec<Arc<SimConnection>> {
            // A locked connection is not open yet.
            lock(&endpoint.connections)
                .values()
                .filter_map(|pooled| pooled.try_lock().ok()?.clone())
                .collect()
        };
        for connection in connections_of(endpoint) {
            self.close_connection(endpoint, connection);
        }
        for caller in others {
            for connection in connections_of(&caller)
                .into_iter()
                .filter(|connection| Arc::ptr_eq(&connection.host, endpoint))
            {
                self.send_notice(endpoint.agent, caller.agent, move || connection.mark_broken());
            }
        }
    }

    /// Notifies the host that the caller has closed a connection.
    pub(super) fn close_connection(self: &Arc<Self>, caller: &Endpoint, connection: Arc<SimConnection>) {
        let host = connection.host.agent;
        self.send_notice(caller.agent, host, move || connection.caller_ended());
    }

    /// Notifies another machine that a process ended. The notice can be lost.
    fn send_notice(self: &Arc<Self>, from: usize, to: usize, deliver: impl FnOnce() + Send + 'static) {
        let (shared, fate) = (Arc::clone(self), self.fate_of(from, to, 0));
        Self::spawn_in_harness(async move {
            sleep(fate.delay).await;
            if !shared.is_cut(from, to) {
                deliver();
            }
        });
    }
}

impl Endpoint {
    fn new(agent: usize, address: &str, identity: watch::Receiver<LocalIdentity>) -> Self {
        Self {
            agent,
            address: address.to_owned(),
            spawner: Spawner::current(),
            processor: tokio::sync::Mutex::default(),
            identity,
            handler: watch::Sender::new(None),
            connections: Mutex::default(),
            ended_by: Mutex::default(),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
        }
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.spawner.spawn(self.tasks.track_future(async move {
            select2(stop.cancelled(), task).await;
        }));
    }

    /// Breaks the reference cycle of endpoint and agent.
    fn break_cycle(&self) {
        self.handler.send_replace(None);
        lock(&self.connections).clear();
    }

    /// Sets the handler, unless there is one or the endpoint is closed.
    pub(super) fn serve(&self, handler: Arc<dyn Handler>) {
        if !self.stop.is_cancelled() {
            self.handler.send_if_modified(|present| {
                let first = present.is_none();
                present.get_or_insert(handler);
                first
            });
        }
    }

    /// The connection to a peer, if there is one.
    pub(super) fn connection_to(&self, address: &str, class: ConnectionClass) -> Arc<PooledConnection> {
        lock(&self.connections).entry((address.to_owned(), class)).or_default().clone()
    }

    /// Cancelled when the endpoint closes.
    pub(super) fn closing(&self) -> &CancellationToken {
        &self.stop
    }

    /// Resolves when all its tasks have ended.
    pub(super) async fn ended(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Whether its machine lost power.
    pub(super) fn lost_power(&self) -> bool {
        *lock(&self.ended_by) == Some(ProcessEnd::PowerLost)
    }

    pub(super) fn has_ended(&self) -> bool {
        lock(&self.ended_by).is_some()
    }

    /// The handler, as soon as there is one.
    pub(super) async fn handler(&self) -> Result<Arc<dyn Handler>, watch::RecvError> {
        let mut handlers = self.handler.subscribe();
        let found = handlers.wait_for(Option::is_some).await?;
        found.clone().ok_or(watch::RecvError)
    }
}
