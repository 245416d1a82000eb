//! An agent's transport on the simulated network.

use std::{future::pending, io, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::oneshot;

use super::{
    connection::{Reply, SimConnection},
    dns::{DNS_NAME, RUNNING_NAME, SECOND_DNS_NAME},
    middleboxes::BALANCER,
    network::{Endpoint, Shared, lock},
};
use crate::{
    runtime::{BoxFuture, RecentDelay, Stopwatch, failpoint::failpoint, sleep, timeout},
    transport::{
        CallError, ConnectionClass, Handler, HandshakeState, Method, Payload, Peer, Transport,
        call::{CallFailure, CallProgress, check_size, complete_call},
        error::{NoResponseReason, NotSentReason},
        framed,
        local_handshake::{LocalHandshake, no_listener, time_in_frame},
        lookups::Lookups,
        open_handshakes::OpenHandshakes,
        request_future::RequestOutcome,
    },
};

/// The same as over TCP.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct SimTransport {
    shared: Arc<Shared>,
    endpoint: Arc<Endpoint>,
    listens: bool,
    lookups: Arc<Lookups<String>>,
    round_trip: Arc<RecentDelay>,
    handshakes: Arc<OpenHandshakes>,
}

/// Makes a connection, in a task that outlives the call that needs it.
struct Connector {
    shared: Arc<Shared>,
    endpoint: Arc<Endpoint>,
    lookups: Arc<Lookups<String>>,
    round_trip: Arc<RecentDelay>,
    handshakes: Arc<OpenHandshakes>,
}

fn look_up(shared: &Arc<Shared>, name: &str, asker: usize) -> BoxFuture<'static, io::Result<Vec<String>>> {
    let (shared, name) = (Arc::clone(shared), name.to_owned());
    Box::pin(async move {
        let (delay, fails) = lock(&shared.dns).fate_of_query();
        sleep(delay).await;
        if fails {
            return Err(io::Error::other("temporary failure in name resolution"));
        }
        lock(&shared.dns).answer(&name, asker, shared.tracer.now())
    })
}

impl SimTransport {
    pub(super) fn new(shared: &Arc<Shared>, endpoint: Arc<Endpoint>, listens: bool) -> Self {
        Self {
            shared: Arc::clone(shared),
            endpoint,
            listens,
            lookups: Arc::default(),
            round_trip: Arc::default(),
            handshakes: Arc::default(),
        }
    }

    fn connector(&self) -> Connector {
        let Self { shared, endpoint, lookups, round_trip, handshakes, .. } = self;
        Connector {
            shared: shared.clone(),
            endpoint: endpoint.clone(),
            lookups: lookups.clone(),
            round_trip: round_trip.clone(),
            handshakes: handshakes.clone(),
        }
    }

    /// The connection to a peer. Opens one if there is none.
    async fn connection(
        &self,
        to: &Peer,
        class: ConnectionClass,
    ) -> Result<Arc<SimConnection>, NotSentReason> {
        let mut present = self.endpoint.connection_to(&to.address, class).lock_owned().await;
        if let Some(idle) = present.take_if(|connection| connection.is_idle(self.shared.tracer.now())) {
            self.shared.close_connection(&self.endpoint, idle);
        }
        if let Some(connection) = present.as_ref().filter(|connection| connection.is_usable(&self.endpoint)) {
            return Ok(Arc::clone(connection));
        }
        // Over a connection that is only out of date, earlier calls go on.
        if let Some(old) = present.take().filter(|old| old.is_broken()) {
            self.shared.close_connection(&self.endpoint, old);
        }
        let connector = self.connector();
        let (address, (sender, result)) = (to.address.clone(), oneshot::channel());
        self.endpoint.spawn(async move {
            let connected = connector.connect(&address, class).await;
            *present = connected.as_ref().ok().cloned();
            let _ = sender.send(connected);
        });
        result.await.unwrap_or(Err(NotSentReason::ShutDown))
    }

    async fn attempt(
        &self,
        to: &Peer,
        class: ConnectionClass,
        (method, payload, within): (Method, Payload<'_>, Duration),
        progress: &CallProgress,
    ) -> Result<RequestOutcome, CallFailure> {
        progress.set_connecting();
        let connection = self.connection(to, class).await?;
        if let Err(other) = connection.handshake.check_node(to) {
            // The process at the other end may have ended without a notice. Over TCP, an unanswered ping would have
            // revealed that before.
            if connection.host.has_ended() {
                connection.mark_broken();
            }
            return Err(other.into());
        }
        let payload = payload.for_version(connection.handshake.caller.version);
        connection.note_use(self.shared.tracer.now());
        progress.set_waiting();
        let permit =
            framed::acquire_units(&connection.in_flight, framed::in_flight_units(payload.len())).await;
        let permit = permit.map_err(|_| NotSentReason::ShutDown)?;
        failpoint!(BeforeSend);
        progress.set_sent();
        let request = (method, payload, time_in_frame(within));
        let reply = self.shared.send_request(&self.endpoint, to, &connection, request, permit);
        failpoint!(AfterSend);
        let reply = reply.await;
        connection.note_use(self.shared.tracer.now());
        let detail = match reply {
            Ok(Reply::Answered(answer)) => return Ok(answer),
            Ok(Reply::NoResponse) => return pending().await,
            Ok(Reply::Broken) => "the connection broke",
            // The task that would have answered ended with the host.
            Err(_) => {
                let (caller, host_agent) = (self.endpoint.agent, connection.host.agent);
                sleep(self.shared.fate_of(host_agent, caller, 0).delay).await;
                if connection.host.lost_power() || self.shared.is_cut(host_agent, caller) {
                    return pending().await;
                }
                "the process of the other side ended"
            }
        };
        connection.mark_broken();
        Err(NoResponseReason::ConnectionLost { detail: detail.to_owned() }.into())
    }
}

impl Connector {
    /// Connects to the first host behind the address that accepts.
    async fn connect(
        &self,
        address: &str,
        class: ConnectionClass,
    ) -> Result<Arc<SimConnection>, NotSentReason> {
        let look_up = || look_up(&self.shared, address, self.endpoint.agent);
        let has_cluster = self.endpoint.identity.borrow().cluster.is_some();
        let hosts = match address {
            DNS_NAME if has_cluster => {
                self.lookups.for_connection(address, look_up).await.map(|(hosts, _)| hosts)
            }
            DNS_NAME => self.lookups.fresh(address, look_up).await,
            BALANCER => Ok(Vec::from_iter(lock(&self.shared.middleboxes).choose_backend())),
            _ => Ok(vec![address.to_owned()]),
        };
        for host in hosts.map_err(|error| NotSentReason::Unresolved { detail: error.to_string() })? {
            match timeout(CONNECT_TIMEOUT, self.connect_to_host(address, &host, class)).await {
                Ok(Err(NotSentReason::Unreachable { .. })) => {}
                connected => {
                    return connected
                        .unwrap_or(Err(NotSentReason::ConnectTimedOut { within: CONNECT_TIMEOUT }));
                }
            }
        }
        Err(no_listener())
    }

    async fn connect_to_host(
        &self,
        address: &str,
        to: &str,
        class: ConnectionClass,
    ) -> Result<Arc<SimConnection>, NotSentReason> {
        let shared = &self.shared;
        let caller = self.endpoint.agent;
        let Some(host_agent) = shared.agent_at(to) else { return Err(no_listener()) };
        if address != BALANCER && lock(&shared.middleboxes).unroutable.contains(&(caller, host_agent)) {
            return pending().await;
        }
        let (there, back) = (shared.fate_of(caller, host_agent, 0), shared.fate_of(host_agent, caller, 0));
        let began = Stopwatch::start();
        sleep(there.delay).await;
        if shared.is_cut(caller, host_agent) || there.lost.is_some() || shared.has_no_power(to) {
            return pending().await;
        }
        let (host, waits_since) = (shared.listening(to), Stopwatch::start());
        let handshake = match &host {
            None => Err(no_listener()),
            Some(host) => {
                let open = self.handshakes.begin(address);
                let (sender, receiver) = oneshot::channel();
                let (caller, address) =
                    (self.endpoint.identity.borrow().clone(), self.endpoint.address.clone());
                let callee = Arc::clone(host);
                let network = Arc::clone(shared);
                host.spawn(async move {
                    let Ok(handler) = callee.handler().await else { return };
                    network.work_on_handshake().await;
                    let handshake_result =
                        LocalHandshake::run(&caller, &address, class, &callee.identity.borrow(), &*handler);
                    let _ = sender.send(handshake_result);
                });
                match receiver.await {
                    Ok(handshake_result) => handshake_result.inspect(|_| open.succeed()),
                    Err(_) if host.lost_power() => return pending().await,
                    Err(_) => Err(no_listener()),
                }
            }
        };
        // As over TCP, the time for the handshake doesn't count.
        let handshake_time = waits_since.elapsed();
        sleep(back.delay).await;
        if shared.is_cut(host_agent, caller) || back.lost.is_some() {
            return pending().await;
        }
        self.round_trip.note(began.elapsed().saturating_sub(handshake_time));
        let (handshake, Some(host)) = (handshake?, host) else { return Err(no_listener()) };
        Ok(SimConnection::open(handshake, host, to, shared, began.elapsed()))
    }
}

#[async_trait]
impl Transport for SimTransport {
    fn address(&self) -> Option<&str> {
        self.listens.then_some(self.endpoint.address.as_str())
    }

    fn serve(&self, handler: Arc<dyn Handler>) {
        if self.listens {
            self.endpoint.serve(handler);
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
        // Boxed, because it is large and would be moved from future to future.
        let attempt = Box::pin(self.attempt(to, class, (method, payload, within), &progress));
        complete_call(to, within, self.endpoint.closing(), &progress, attempt).await
    }

    async fn reconnect(&self, address: &str, within: Duration) -> Result<bool, NotSentReason> {
        let class = ConnectionClass::Request;
        let pooled = self.endpoint.connection_to(address, class);
        let is_open =
            |present: &Option<Arc<SimConnection>>| present.as_ref().is_some_and(|it| !it.is_broken());
        if !pooled.try_lock().is_ok_and(|present| is_open(&present)) {
            return Ok(false);
        }
        let new = timeout(within, self.connector().connect(address, class)).await;
        let new = new.unwrap_or(Err(NotSentReason::ConnectTimedOut { within }))?;
        let old = pooled.lock().await.replace(new.clone());
        Ok(old.is_some_and(|old| !Arc::ptr_eq(&old.host, &new.host)))
    }

    async fn resolve(&self, address: &str) -> io::Result<Vec<String>> {
        if address == RUNNING_NAME {
            return Ok(lock(&self.shared.dns).running());
        }
        if ![DNS_NAME, SECOND_DNS_NAME].contains(&address) {
            return Ok(vec![address.to_owned()]);
        }
        self.lookups.fresh(address, || look_up(&self.shared, address, self.endpoint.agent)).await
    }

    fn last_hosts(&self, address: &str) -> Option<Vec<String>> {
        self.lookups.last_hosts(address)
    }

    fn slowest_lookup(&self) -> Option<(String, Duration)> {
        self.lookups.slowest()
    }

    fn round_trip(&self) -> Duration {
        self.round_trip.get()
    }

    fn handshake_state(&self, address: &str) -> HandshakeState {
        self.handshakes.state(address)
    }

    async fn shutdown(&self) {
        self.shared.close(&self.endpoint);
        self.endpoint.ended().await;
    }
}

impl Drop for SimTransport {
    fn drop(&mut self) {
        self.shared.close(&self.endpoint);
    }
}
