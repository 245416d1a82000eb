//! Connections, and the requests and responses on them.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    task::Poll,
    time::Duration,
};

use bytes::Bytes;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio_util::sync::CancellationToken;

use super::network::{Endpoint, Shared, lock};
use crate::{
    chaos::trace::{DropCause, MessageKind, TraceEvent, digest},
    runtime::{Either, failpoint::failpoint, select2, sleep},
    transport::{
        ConnectionClass, Method, Peer, Role, TcpSettings, framed,
        local_handshake::LocalHandshake,
        request_future::{CLIENT_REQUESTS_PER_TURN, RequestOutcome, request_future, start_request},
    },
    types::limits::REQUESTS_IN_FLIGHT_MAX,
};

/// On a slow processor, this many bytes take as long as a small message.
const BYTES_PER_MESSAGE_TIME: usize = 64;

pub(super) struct SimConnection {
    pub(super) handshake: LocalHandshake,
    pub(super) host: Arc<Endpoint>,
    /// Where the caller has reached the host. A machine that has moved listens at another address than it has bound.
    address: String,
    pub(super) in_flight: Arc<Semaphore>,
    inbox: Mutex<Inbox>,
    new_request: Notify,
    /// The caller knows that it is broken, and opens a new one for its next call.
    broken: AtomicBool,
    /// Cancelled when the host knows that the caller ended.
    caller_end: CancellationToken,
    /// When a call last began or was answered, in true time.
    last_use: Mutex<Duration>,
    /// If the caller is a member.
    idle_timeout: Duration,
}

#[derive(Default)]
struct Inbox {
    arrived: VecDeque<Request>,
    /// When the last request arrives, in true time. The next one arrives after it.
    last_arrival: Duration,
}

struct Request {
    message: u64,
    from: usize,
    method: Method,
    payload: Bytes,
    within: Duration,
    /// `None` for a duplicate, because no caller waits for its response.
    respond_to: Option<(OwnedSemaphorePermit, oneshot::Sender<Reply>)>,
}

/// The outcome of a call.
pub(super) enum Reply {
    Answered(RequestOutcome),
    /// The connection broke.
    Broken,
    /// No response arrives.
    NoResponse,
}

impl Shared {
    /// Sends a request. The outcome comes from the host, or from its end.
    pub(super) fn send_request(
        self: &Arc<Self>,
        from: &Arc<Endpoint>,
        to: &Peer,
        connection: &Arc<SimConnection>,
        (method, payload, within): (Method, Bytes, Duration),
        permit: OwnedSemaphorePermit,
    ) -> oneshot::Receiver<Reply> {
        let message = self.messages.fetch_add(1, Ordering::Relaxed);
        let (caller, host) = (from.agent, connection.host.agent);
        let fate = self.fate_of(caller, host, payload.len());
        let sent = |kind| TraceEvent::Sent {
            message,
            kind,
            from: caller,
            to: host,
            method: method.0,
            bytes: payload.len(),
            digest: u64::from(crc32fast::hash(&payload)),
        };
        self.tracer.note(sent(MessageKind::Request));
        let (reply, response) = oneshot::channel();
        let request = |respond_to| Request {
            message,
            from: caller,
            method,
            payload: payload.clone(),
            within,
            respond_to,
        };
        if let Some(duplicate_after) = fate.duplicate {
            self.tracer.note(sent(MessageKind::Duplicate));
            let (shared, from, to) = (Arc::clone(self), Arc::clone(from), to.clone());
            let class = connection.handshake.caller.class;
            let duplicate = request(None);
            Self::spawn_in_harness(async move {
                sleep(fate.delay + duplicate_after).await;
                shared.deliver_duplicate(&from, &to, class, duplicate);
            });
        }
        match fate.lost {
            Some(noticed) => {
                connection.mark_broken();
                self.lost(message, MessageKind::Request, DropCause::Loss);
                Self::spawn_in_harness(async move {
                    sleep(fate.delay * 2).await;
                    let _ = reply.send(if noticed { Reply::Broken } else { Reply::NoResponse });
                    drop(permit);
                });
            }
            None => {
                let now = self.tracer.now();
                let mut arrives = now + fate.delay;
                if !fate.is_reordered {
                    let mut inbox = lock(&connection.inbox);
                    arrives = arrives.max(inbox.last_arrival + Duration::from_nanos(1));
                    inbox.last_arrival = arrives;
                }
                let request = request(Some((permit, reply)));
                let (shared, connection) = (Arc::clone(self), Arc::clone(connection));
                Self::spawn_in_harness(async move {
                    sleep(arrives - now).await;
                    shared.deliver(connection, request, fate.is_reordered).await;
                });
            }
        }
        response
    }

    /// A request reaches the machine of its host.
    async fn deliver(self: Arc<Self>, connection: Arc<SimConnection>, request: Request, is_reordered: bool) {
        let (message, caller, host) = (request.message, request.from, connection.host.agent);
        let (cause, reply) = if self.is_cut(caller, host) {
            (DropCause::Cut, Reply::NoResponse)
        } else if connection.host.has_ended() {
            let has_no_power = self.has_no_power(&connection.address);
            (DropCause::NoReceiver, if has_no_power { Reply::NoResponse } else { Reply::Broken })
        } else {
            self.tracer.note(TraceEvent::Arrived { message, kind: MessageKind::Request });
            if is_reordered {
                let host = Arc::clone(&connection.host);
                host.spawn(async move { self.serve(&connection, request).await });
            } else {
                lock(&connection.inbox).arrived.push_back(request);
                connection.new_request.notify_one();
            }
            return;
        };
        self.lost(message, MessageKind::Request, cause);
        let Some((_permit, reply_to)) = request.respond_to else { return };
        if matches!(reply, Reply::Broken) {
            // The operating system answers that there is no such connection.
            sleep(self.fate_of(host, caller, 0).delay).await;
            if self.is_cut(host, caller) {
                return drop(reply_to.send(Reply::NoResponse));
            }
            connection.mark_broken();
        }
        let _ = reply_to.send(reply);
    }

    /// A duplicate reaches the process that listens at the address now. It may be another one than at the time of
    /// sending.
    fn deliver_duplicate(&self, from: &Endpoint, to: &Peer, class: ConnectionClass, request: Request) {
        let (message, kind) = (request.message, MessageKind::Duplicate);
        let host = self.listening(&to.address);
        let Some(host) = host else { return self.lost(message, kind, DropCause::NoReceiver) };
        if self.is_cut(from.agent, host.agent) {
            return self.lost(message, kind, DropCause::Cut);
        }
        self.tracer.note(TraceEvent::Arrived { message, kind });
        let (caller, address, peer) = (from.identity.borrow().clone(), from.address.clone(), to.clone());
        host.clone().spawn(async move {
            let Ok(handler) = host.handler().await else { return };
            let handshake = LocalHandshake::run(&caller, &address, class, &host.identity.borrow(), &*handler);
            let Ok(handshake) =
                handshake.and_then(|handshake| handshake.check_node(&peer).map(|()| handshake))
            else {
                return;
            };
            let Request { method, payload, within, .. } = request;
            let _ = request_future(handler, handshake.caller, method, payload, within).await;
        });
    }

    /// Starts a request on its host. If it is not answered at once, a task of its own continues it.
    async fn serve(self: &Arc<Self>, connection: &Arc<SimConnection>, request: Request) {
        let Request { message, from, method, payload, within, respond_to } = request;
        let Ok(handler) = connection.host.handler().await else { return };
        let caller = Arc::clone(&connection.handshake.caller);
        let mut running = request_future(handler, caller, method, payload, within);
        let (shared, connection) = (Arc::clone(self), Arc::clone(connection));
        match start_request(&mut running).await {
            Poll::Ready(response) => {
                shared.respond(message, &connection.host, from, response, respond_to);
                failpoint!(AfterAnswer);
            }
            Poll::Pending => Arc::clone(&connection.host).spawn(async move {
                if let Either::Second(response) = select2(connection.caller_end.cancelled(), running).await {
                    shared.respond(message, &connection.host, from, response, respond_to);
                    failpoint!(AfterAnswer);
                }
            }),
        }
    }

    /// Sends a response.
    fn respond(
        self: Arc<Self>,
        message: u64,
        host: &Endpoint,
        to: usize,
        response: Option<RequestOutcome>,
        respond_to: Option<(OwnedSemaphorePermit, oneshot::Sender<Reply>)>,
    ) {
        let (Some((permit, reply)), from) = (respond_to, host.agent) else { return };
        drop(permit);
        // The caller does not wait any longer.
        let Some(response) = response else { return drop(reply.send(Reply::NoResponse)) };
        let (bytes, text) = match &response {
            RequestOutcome::Response(payload) => (payload.len(), u64::from(crc32fast::hash(payload))),
            RequestOutcome::Refused(refusal) => (refusal.text.len(), digest(&(refusal.code, &refusal.text))),
            RequestOutcome::Failed(detail) => (detail.len(), digest(detail)),
        };
        let (fate, kind) = (self.fate_of(from, to, bytes), MessageKind::Response);
        self.tracer.note(TraceEvent::Sent { message, kind, from, to, method: 0, bytes, digest: text });
        Self::spawn_in_harness(async move {
            sleep(fate.delay).await;
            let _ = reply.send(match fate.lost {
                _ if self.is_cut(from, to) => {
                    self.lost(message, kind, DropCause::Cut);
                    Reply::NoResponse
                }
                Some(noticed) => {
                    self.lost(message, kind, DropCause::Loss);
                    if noticed { Reply::Broken } else { Reply::NoResponse }
                }
                None => {
                    self.tracer.note(TraceEvent::Arrived { message, kind });
                    Reply::Answered(response)
                }
            });
        });
    }
}

impl SimConnection {
    /// Opens a connection. The host begins to read from it.
    pub(super) fn open(
        handshake: LocalHandshake,
        host: Arc<Endpoint>,
        address: &str,
        shared: &Arc<Shared>,
        connect_time: Duration,
    ) -> Arc<Self> {
        let connection = Arc::new(Self {
            handshake,
            host: Arc::clone(&host),
            address: address.to_owned(),
            in_flight: framed::in_flight_limit(),
            inbox: Mutex::default(),
            new_request: Notify::new(),
            broken: AtomicBool::new(false),
            caller_end: CancellationToken::new(),
            last_use: Mutex::new(shared.tracer.now()),
            idle_timeout: TcpSettings::default().idle_timeout_of_member(connect_time),
        });
        host.spawn(Arc::clone(&connection).read(Arc::clone(shared)));
        connection
    }

    /// Lets the caller open a new connection for its next call.
    pub(super) fn mark_broken(&self) {
        self.broken.store(true, Ordering::Relaxed);
    }

    pub(super) fn note_use(&self, now: Duration) {
        *lock(&self.last_use) = now;
    }

    /// Whether a member would have closed it over TCP, because it has had no calls.
    pub(super) fn is_idle(&self, now: Duration) -> bool {
        self.handshake.caller.role == Role::Member
            && self.in_flight.available_permits() == REQUESTS_IN_FLIGHT_MAX
            && now > *lock(&self.last_use) + self.idle_timeout
    }

    pub(super) fn is_broken(&self) -> bool {
        self.broken.load(Ordering::Relaxed)
    }

    /// Notifies the host that the caller ended, or closed the connection.
    pub(super) fn caller_ended(&self) {
        self.caller_end.cancel();
    }

    /// Whether the caller can use it for the next call.
    pub(super) fn is_usable(&self, caller: &Endpoint) -> bool {
        !self.is_broken()
            && self.handshake.is_current(&caller.identity.borrow(), &self.host.identity.borrow())
    }

    /// On a slow processor, takes the time for the requests of one turn, and returns their number. The connections take turns as those
    /// of TCP do.
    async fn take_time(&self, shared: &Shared) -> usize {
        let time = *lock(&shared.message_time);
        if time.is_zero() || lock(&self.inbox).arrived.is_empty() {
            return 0;
        }
        let _processor = self.host.processor.lock().await;
        // A client's request causes its work only when it is admitted, and comes back in the messages of members.
        let is_member = self.handshake.caller.role == Role::Member;
        let units = |request: &Request| {
            1 + if is_member { request.payload.len() / BYTES_PER_MESSAGE_TIME } else { 0 } as u32
        };
        let most = if is_member { usize::MAX } else { CLIENT_REQUESTS_PER_TURN };
        let units: Vec<u32> = lock(&self.inbox).arrived.iter().take(most).map(units).collect();
        sleep(time * units.iter().sum::<u32>()).await;
        units.len()
    }

    /// Starts the requests that arrive, in their order.
    async fn read(self: Arc<Self>, shared: Arc<Shared>) {
        // The first requests of the inbox, whose time has been taken.
        let mut paid = 0;
        loop {
            if paid == 0 {
                paid = self.take_time(&shared).await;
            }
            let request = lock(&self.inbox).arrived.pop_front();
            paid = paid.saturating_sub(1);
            match request {
                Some(request) => shared.serve(&self, request).await,
                None if self.caller_end.is_cancelled() => break,
                None => drop(select2(self.caller_end.cancelled(), self.new_request.notified()).await),
            }
        }
        if let Ok(handler) = self.host.handler().await {
            handler.disconnected(&self.handshake.caller);
        }
    }
}
