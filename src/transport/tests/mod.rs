//! The contract of [`Transport`], tested on each implementation, and misbehaving peers over TCP.

mod golden_files;
mod hostile_peer;
mod in_process;
#[cfg(feature = "tls")]
mod key_exchange;
mod many_clients;
mod names;
#[cfg(feature = "chaos")]
mod simulated;
mod streams;
#[cfg(feature = "tls")]
mod tls;
mod transport_contract;
mod unused_connections;

use std::sync::{
    Mutex,
    atomic::{AtomicU64, Ordering},
};

use tokio::sync::Semaphore;

use super::{
    error::{NoResponseReason, RejectionCode},
    frame_codec::REQUEST_BYTES_MAX,
    in_process::InProcessTransport,
    *,
};
use crate::{
    codec::FORMAT_VERSION,
    config::Quotas,
    runtime::{BoxFuture, watch},
    types::limits::FRAME_BYTES_MAX,
};

/// Answers with the payload.
const ECHO: Method = Method(0);
/// Refuses with code 7 and the payload as text.
const REFUSE: Method = Method(1);
/// Answers when a permit is added to [`TestHandler::gate`].
const WAIT_FOR_GATE: Method = Method(2);
/// Answers with one byte more than a frame can have.
const TOO_LARGE_RESPONSE: Method = Method(3);
const PANIC: Method = Method(4);
/// Answers with the caller in its `Debug` format.
const DESCRIBE_CALLER: Method = Method(5);

/// Longer than any successful call takes.
const LONG: Duration = Duration::from_secs(20);

/// A handler with the methods above. It records the order in which requests start.
struct TestHandler {
    gate: Semaphore,
    /// The payloads of all requests, in the order in which they started.
    started: Mutex<Vec<Bytes>>,
    count: watch::Sender<usize>,
    admits: bool,
}

impl TestHandler {
    fn new() -> Arc<Self> {
        Self::admitting(true)
    }

    fn admitting(admits: bool) -> Arc<Self> {
        let count = watch::Sender::new(0);
        Arc::new(Self { gate: Semaphore::new(0), started: Mutex::new(Vec::new()), count, admits })
    }

    /// Waits until this many requests have started.
    async fn wait_for_started(&self, count: usize) {
        let mut counts = self.count.subscribe();
        with_timeout(counts.wait_for(|started| *started >= count)).await.unwrap();
    }

    fn started(&self) -> usize {
        *self.count.borrow()
    }
}

impl Handler for TestHandler {
    fn handle<'a>(
        &'a self,
        caller: &'a Caller,
        method: Method,
        payload: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, RequestRefusal>> {
        Box::pin(async move {
            self.started.lock().unwrap().push(payload.clone());
            self.count.send_modify(|count| *count += 1);
            match method {
                ECHO => Ok(payload),
                REFUSE => Err(RequestRefusal::new(7, String::from_utf8_lossy(&payload))),
                WAIT_FOR_GATE => {
                    self.gate.acquire().await.unwrap().forget();
                    Ok(payload)
                }
                TOO_LARGE_RESPONSE => Ok(vec![0; REQUEST_BYTES_MAX + 1].into()),
                PANIC => panic!("the test requested this panic"),
                DESCRIBE_CALLER => Ok(format!("{caller:?}").into()),
                _ => Err(RequestRefusal::new(404, "no such method")),
            }
        })
    }

    fn admit(&self, _: &Caller) -> Result<(), RequestRefusal> {
        if self.admits { Ok(()) } else { Err(RequestRefusal::new(1, "removed from the cluster")) }
    }
}

/// Fails the test if it hangs.
async fn with_timeout<F: Future>(future: F) -> F::Output {
    crate::runtime::timeout(LONG, future).await.expect("timeout")
}

fn member(name: &str, node: u64, cluster: u128) -> LocalIdentity {
    LocalIdentity {
        cluster_name: None,
        cluster: (cluster != 0).then(|| ClusterId::from_bits(cluster)),
        node: Some(NodeId::from_bits(node)),
        role: Role::Member,
        agent: AgentName::new(name).unwrap(),
        version: FORMAT_VERSION,
    }
}

/// An identity that never changes.
fn fixed_identity(identity: LocalIdentity) -> watch::Receiver<LocalIdentity> {
    watch::Sender::new(identity).subscribe()
}

fn client() -> LocalIdentity {
    LocalIdentity { cluster: None, node: None, role: Role::Client, ..member("client", 1, 0) }
}

/// The default settings with a short wait after failures, and with the same limits for clients as for members.
fn fast_settings() -> TcpSettings {
    TcpSettings {
        quotas: Quotas { request_bytes: FRAME_BYTES_MAX, ..Quotas::default() },
        backoff_min: Duration::from_millis(1),
        backoff_max: Duration::from_millis(10),
        ..TcpSettings::default()
    }
}

fn peer_of(transport: &dyn Transport) -> Peer {
    Peer { address: transport.address().unwrap().to_owned(), node: None }
}

async fn echo(from: &dyn Transport, peer: &Peer) -> Result<Bytes, CallError> {
    from.call(peer, ConnectionClass::Control, ECHO, Bytes::from_static(b"hello"), LONG).await
}

fn not_sent_reason(ended: Result<Bytes, CallError>) -> NotSentReason {
    match ended {
        Err(CallError::NotSent { reason, .. }) => reason,
        other => panic!("expected that the request was not sent, found {other:?}"),
    }
}

fn no_response_reason(ended: Result<Bytes, CallError>) -> NoResponseReason {
    match ended {
        Err(CallError::Unknown { reason, .. }) => reason,
        other => panic!("expected that the effect is unknown, found {other:?}"),
    }
}

/// A network on which the contract is tested.
#[async_trait]
trait TestNetwork: Send + Sync {
    /// Listens on the given address, or on any free one.
    async fn bind(
        &self,
        at: Option<&str>,
        identity: watch::Receiver<LocalIdentity>,
    ) -> Result<Box<dyn Transport>, BindError>;

    fn caller(&self, identity: watch::Receiver<LocalIdentity>) -> Box<dyn Transport>;

    /// A server with this handler, and a client.
    async fn pair(&self, handler: Arc<TestHandler>) -> (Box<dyn Transport>, Box<dyn Transport>) {
        let server = self.bind(None, fixed_identity(member("server", 1, 1))).await.unwrap();
        server.serve(handler);
        (server, self.caller(fixed_identity(client())))
    }
}

struct Tcp;

#[async_trait]
impl TestNetwork for Tcp {
    async fn bind(
        &self,
        at: Option<&str>,
        identity: watch::Receiver<LocalIdentity>,
    ) -> Result<Box<dyn Transport>, BindError> {
        let bound = TcpTransport::bind(at.unwrap_or("127.0.0.1:0"), identity, fast_settings()).await?;
        Ok(Box::new(bound))
    }

    fn caller(&self, identity: watch::Receiver<LocalIdentity>) -> Box<dyn Transport> {
        Box::new(TcpTransport::caller(identity, fast_settings()))
    }
}

struct InProcess {
    network: InProcessNetwork,
    next: AtomicU64,
}

impl InProcess {
    fn new() -> Self {
        Self { network: InProcessNetwork::new(1), next: AtomicU64::new(1) }
    }

    fn name(&self) -> String {
        format!("end-{}", self.next.fetch_add(1, Ordering::Relaxed))
    }
}

#[async_trait]
impl TestNetwork for InProcess {
    async fn bind(
        &self,
        at: Option<&str>,
        identity: watch::Receiver<LocalIdentity>,
    ) -> Result<Box<dyn Transport>, BindError> {
        let address = at.map_or_else(|| self.name(), str::to_owned);
        Ok(Box::new(self.network.bind(&address, identity)?))
    }

    fn caller(&self, identity: watch::Receiver<LocalIdentity>) -> Box<dyn Transport> {
        Box::new(self.network.caller(&self.name(), identity))
    }
}
