//! A network inside one process, for tests. It keeps the contract of the TCP transport, and can inject faults.
//!
//! The handshake messages, the limits and the order in which requests start are the same as over TCP. The difference is
//! that there are no connections to lose. A cut drops messages without a sign, like a network that loses packets. So a
//! call across a cut fails as "unknown" when its time is over. To make calls fail at once, use
//! [`refuse`](InProcessNetwork::refuse).

mod faults;

use std::{
    collections::BTreeMap,
    future::{Future, pending},
    sync::{Arc, Mutex},
    task::Poll,
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::{Semaphore, oneshot};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::faults::{Delivery, LinkFault, NetworkFaults};
use super::{
    ConnectionClass, Handler, LocalIdentity, Method, Payload, Peer, Transport,
    call::{CallFailure, CallProgress, check_size, complete_call},
    error::{BindError, CallError, NoResponseReason, NotSentReason},
    framed,
    local_handshake::{LocalHandshake, no_listener, time_in_frame},
    request_future::{RequestOutcome, request_future, start_request},
};
use crate::runtime::{Either, Spawner, lock, select2, sleep, watch};

/// A network inside one process, for tests and demonstrations. Create one and give it to several agents.
///
/// Each agent has an address such as `a:1`. The name and the port can be any. The methods that take two addresses affect messages from the first
/// to the second only, unless they say otherwise. They affect requests, responses, and messages that are already under
/// way.
///
/// A clone is the same network. All agents of a network must run on one tokio runtime.
#[derive(Clone)]
pub struct InProcessNetwork {
    shared: Arc<NetworkState>,
}

struct NetworkState {
    faults: Mutex<NetworkFaults>,
    /// The listening agents by address.
    listeners: Mutex<BTreeMap<String, Arc<Endpoint>>>,
    /// Notified when a fault changes: messages on hold check then whether they may continue.
    faults_changed: watch::Sender<()>,
}

impl InProcessNetwork {
    /// A network without faults. The seed determines which messages [`lose`](Self::lose) drops.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let shared = NetworkState {
            faults: Mutex::new(NetworkFaults::new(seed)),
            listeners: Mutex::new(BTreeMap::new()),
            faults_changed: watch::Sender::new(()),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Drops messages until [`heal`](Self::heal). The sender gets no error.
    pub fn cut(&self, from: &str, to: &str) {
        self.change(from, to, |fault| fault.is_cut = true);
    }

    /// Drops messages in both directions until [`heal_both`](Self::heal_both).
    pub fn cut_both(&self, one: &str, other: &str) {
        self.cut(one, other);
        self.cut(other, one);
    }

    /// Makes requests fail at once until [`heal`](Self::heal), as if no agent listened there. Responses are dropped.
    pub fn refuse(&self, from: &str, to: &str) {
        self.change(from, to, |fault| fault.is_refusing = true);
    }

    /// Ends [`cut`](Self::cut) and [`refuse`](Self::refuse).
    pub fn heal(&self, from: &str, to: &str) {
        self.change(from, to, |fault| (fault.is_cut, fault.is_refusing) = (false, false));
    }

    /// [`heal`](Self::heal) in both directions.
    pub fn heal_both(&self, one: &str, other: &str) {
        self.heal(one, other);
        self.heal(other, one);
    }

    /// Drops all messages to and from an address until [`rejoin`](Self::rejoin).
    pub fn isolate(&self, address: &str) {
        self.with_faults(|faults| faults.isolate(address));
    }

    /// Ends [`isolate`](Self::isolate). Cuts between two addresses remain.
    pub fn rejoin(&self, address: &str) {
        self.with_faults(|faults| faults.rejoin(address));
    }

    /// Delays messages. They keep their order. Zero ends the delay.
    pub fn delay(&self, from: &str, to: &str, delay: Duration) {
        self.change(from, to, |fault| fault.delay = delay);
    }

    /// Drops messages with this probability, from 0 to 1.
    pub fn lose(&self, from: &str, to: &str, probability: f64) {
        // The cast rounds down, as intended.
        let loss = (probability.clamp(0.0, 1.0) * 2f64.powi(32)) as u64;
        self.change(from, to, |fault| fault.loss = loss);
    }

    /// Holds messages back until [`release`](Self::release). Then they arrive in their order.
    pub fn hold(&self, from: &str, to: &str) {
        self.change(from, to, |fault| fault.is_on_hold = true);
    }

    /// Ends [`hold`](Self::hold).
    pub fn release(&self, from: &str, to: &str) {
        self.change(from, to, |fault| fault.is_on_hold = false);
    }

    /// Ends all faults.
    pub fn heal_all(&self) {
        self.with_faults(NetworkFaults::heal);
    }

    fn change(&self, from: &str, to: &str, change: impl FnOnce(&mut LinkFault)) {
        self.with_faults(|faults| faults.change(from, to, change));
    }

    fn with_faults(&self, change: impl FnOnce(&mut NetworkFaults)) {
        change(&mut lock(&self.shared.faults));
        self.shared.faults_changed.send_replace(());
    }

    /// A transport that listens on this address.
    ///
    /// # Errors
    /// [`BindError::AddressInUse`].
    pub(crate) fn bind(
        &self,
        address: &str,
        identity: watch::Receiver<LocalIdentity>,
    ) -> Result<InProcessTransport, BindError> {
        let endpoint = Arc::new(Endpoint::new(address, identity));
        let mut listeners = lock(&self.shared.listeners);
        if listeners.contains_key(address) {
            return Err(BindError::AddressInUse { address: address.to_owned() });
        }
        listeners.insert(address.to_owned(), Arc::clone(&endpoint));
        Ok(InProcessTransport { network: self.clone(), endpoint, listens: true })
    }

    /// A transport that doesn't listen. Faults can be set for its name, as for an address.
    pub(crate) fn caller(&self, name: &str, identity: watch::Receiver<LocalIdentity>) -> InProcessTransport {
        let endpoint = Arc::new(Endpoint::new(name, identity));
        InProcessTransport { network: self.clone(), endpoint, listens: false }
    }
}

impl std::fmt::Debug for InProcessNetwork {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let addresses: Vec<_> = lock(&self.shared.listeners).keys().cloned().collect();
        f.debug_struct("InProcessNetwork").field("addresses", &addresses).finish_non_exhaustive()
    }
}

impl NetworkState {
    /// Waits until a message arrives. Returns `false` if it is dropped.
    async fn deliver(&self, from: &str, to: &str, mut delivery: Delivery) -> bool {
        let mut faults_changed = self.faults_changed.subscribe();
        loop {
            delivery = match delivery {
                Delivery::Dropped | Delivery::Refused => return false,
                Delivery::After(delay) if delay.is_zero() => return true,
                Delivery::After(delay) => {
                    sleep(delay).await;
                    match self.present_delivery(from, to) {
                        Delivery::After(_) => return true,
                        changed => changed,
                    }
                }
                Delivery::OnHold => match self.present_delivery(from, to) {
                    Delivery::OnHold => {
                        // This can't fail: `self` owns the sender.
                        let _ = faults_changed.changed().await;
                        self.present_delivery(from, to)
                    }
                    changed => changed,
                },
            };
        }
    }

    fn send(&self, from: &str, to: &str) -> Delivery {
        lock(&self.faults).send(from, to)
    }

    fn present_delivery(&self, from: &str, to: &str) -> Delivery {
        lock(&self.faults).present_delivery(from, to)
    }
}

/// An agent or a client on the network.
struct Endpoint {
    address: String,
    identity: watch::Receiver<LocalIdentity>,
    handler: watch::Sender<Option<Arc<dyn Handler>>>,
    /// The connections that others have to this endpoint, by the caller's address.
    connections: Mutex<BTreeMap<(String, ConnectionClass), Connection>>,
    spawner: Spawner,
    tasks: TaskTracker,
    shutdown: CancellationToken,
}

#[derive(Clone)]
struct Connection {
    handshake: LocalHandshake,
    in_flight: Arc<Semaphore>,
    /// Resolves when the previous request was started, so that the next one doesn't start before it.
    previous_started: Arc<Mutex<Option<oneshot::Receiver<()>>>>,
}

impl Endpoint {
    fn new(address: &str, identity: watch::Receiver<LocalIdentity>) -> Self {
        Self {
            address: address.to_owned(),
            identity,
            handler: watch::Sender::new(None),
            connections: Mutex::new(BTreeMap::new()),
            spawner: Spawner::current(),
            tasks: TaskTracker::new(),
            shutdown: CancellationToken::new(),
        }
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let shutdown = self.shutdown.clone();
        self.spawner.spawn(self.tasks.track_future(async move {
            select2(shutdown.cancelled(), task).await;
        }));
    }

    /// Waits until there is a handler.
    async fn handler(&self) -> Result<Arc<dyn Handler>, NotSentReason> {
        if let Some(handler) = &*self.handler.borrow() {
            return Ok(Arc::clone(handler));
        }
        let mut handlers = self.handler.subscribe();
        let served =
            async { handlers.wait_for(Option::is_some).await.ok().and_then(|handler| handler.clone()) };
        match select2(self.shutdown.cancelled(), served).await {
            Either::Second(Some(handler)) => Ok(handler),
            Either::First(()) | Either::Second(None) => Err(no_listener()),
        }
    }

    /// The connection from a caller to this endpoint. Makes a new handshake if one of the two identities has changed.
    fn connection(
        &self,
        from: &Self,
        class: ConnectionClass,
        handler: &dyn Handler,
    ) -> Result<Connection, NotSentReason> {
        let (caller, callee) = (from.identity.borrow().clone(), self.identity.borrow().clone());
        let key = (from.address.clone(), class);
        let present = lock(&self.connections).get(&key).cloned();
        if let Some(connection) = present.filter(|present| present.handshake.is_current(&caller, &callee)) {
            return Ok(connection);
        }
        let handshake = LocalHandshake::run(&caller, &from.address, class, &callee, handler)?;
        let connection = Connection {
            handshake,
            in_flight: framed::in_flight_limit(),
            previous_started: Arc::new(Mutex::new(None)),
        };
        lock(&self.connections).insert(key, connection.clone());
        Ok(connection)
    }
}

/// The transport of an agent or a client on an [`InProcessNetwork`].
pub(crate) struct InProcessTransport {
    network: InProcessNetwork,
    endpoint: Arc<Endpoint>,
    listens: bool,
}

impl InProcessTransport {
    /// Stops all tasks, and frees the address, unless another agent has it by now.
    fn close(&self) {
        self.endpoint.shutdown.cancel();
        self.endpoint.handler.send_replace(None);
        let mut listeners = lock(&self.network.shared.listeners);
        let listener = listeners.get(&self.endpoint.address);
        if listener.is_some_and(|listener| Arc::ptr_eq(listener, &self.endpoint)) {
            listeners.remove(&self.endpoint.address);
        }
    }

    async fn send_request(
        &self,
        to: &Peer,
        class: ConnectionClass,
        method: Method,
        payload: Payload<'_>,
        within: Duration,
        progress: &CallProgress,
    ) -> Result<RequestOutcome, CallFailure> {
        let (network, from) = (&self.network.shared, &self.endpoint);
        let delivery = network.send(&from.address, &to.address);
        match delivery {
            Delivery::Refused => return Err(no_listener().into()),
            Delivery::Dropped => {
                progress.set_sent();
                return pending().await;
            }
            Delivery::OnHold | Delivery::After(_) => {}
        }
        let callee = lock(&network.listeners).get(&to.address).cloned().ok_or_else(no_listener)?;
        let handler = callee.handler().await?;
        let connection = callee.connection(from, class, &*handler)?;
        connection.handshake.check_node(to)?;
        let payload = payload.for_version(connection.handshake.caller.version);
        progress.set_waiting();
        let units = framed::in_flight_units(payload.len());
        let permit = framed::acquire_units(&connection.in_flight, units).await;
        let permit = permit.map_err(|_| NotSentReason::ShutDown)?;
        let caller = Arc::clone(&connection.handshake.caller);
        let mut request = request_future(handler, caller, method, payload, time_in_frame(within));
        progress.set_sent();

        let (started, is_started) = oneshot::channel();
        let previous_started = lock(&connection.previous_started).replace(is_started);
        let (responder, outcome) = oneshot::channel();
        callee.spawn({
            let (network, from, to) = (Arc::clone(network), from.address.clone(), to.address.clone());
            async move {
                if !network.deliver(&from, &to, delivery).await {
                    let _ = responder.send(None);
                    return;
                }
                if let Some(previous_started) = previous_started {
                    // An error means that the previous request was dropped, so it is this one's turn as well.
                    let _ = previous_started.await;
                }
                let first_poll = start_request(&mut request).await;
                drop(started);
                let outcome = match first_poll {
                    Poll::Ready(outcome) => outcome,
                    Poll::Pending => request.await,
                };
                drop(permit);
                let delivered = match outcome {
                    Some(outcome) => {
                        let delivery = network.send(&to, &from);
                        network.deliver(&to, &from, delivery).await.then_some(outcome)
                    }
                    None => None,
                };
                let _ = responder.send(delivered);
            }
        });
        match outcome.await {
            Ok(Some(outcome)) => Ok(outcome),
            // The request or its response was dropped, or the caller's time is over.
            Ok(None) => pending().await,
            // The callee was shut down. The caller notices the lost connection, unless messages from there are dropped.
            Err(_) if network.present_delivery(&to.address, &from.address) == Delivery::Dropped => {
                pending().await
            }
            Err(_) => {
                let detail = "the other side was shut down".to_owned();
                Err(NoResponseReason::ConnectionLost { detail }.into())
            }
        }
    }
}

#[async_trait]
impl Transport for InProcessTransport {
    fn address(&self) -> Option<&str> {
        self.listens.then_some(self.endpoint.address.as_str())
    }

    fn serve(&self, handler: Arc<dyn Handler>) {
        if self.listens && !self.endpoint.shutdown.is_cancelled() {
            self.endpoint.handler.send_if_modified(|present| {
                let is_first = present.is_none();
                if is_first {
                    *present = Some(handler);
                }
                is_first
            });
        }
    }

    async fn call_versioned(
        &self,
        to: &Peer,
        class: ConnectionClass,
        method: Method,
        payload: Payload<'_>,
        within: Duration,
    ) -> Result<Bytes, CallError> {
        check_size(to, &payload.newest)?;
        let progress = CallProgress::default();
        let call = self.send_request(to, class, method, payload, within, &progress);
        complete_call(to, within, &self.endpoint.shutdown, &progress, call).await
    }

    async fn shutdown(&self) {
        self.close();
        self.endpoint.tasks.close();
        self.endpoint.tasks.wait().await;
    }
}

impl Drop for InProcessTransport {
    fn drop(&mut self) {
        self.close();
    }
}
