//! The server side of TCP connections: accepts them, answers the handshake, and runs the requests.
//!
//! A caller is unknown until the handshake is done, so it gets little: a bounded buffer, one of a limited number of
//! handshakes, and a limited time. If all handshakes are in use, a new connection is closed at once. So unknown callers
//! can't use up the connections of known ones, and they can't fill the log either.
//!
//! `connection_limiter.rs` limits the connections and bytes of known callers.

use std::{
    convert::identity,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::Poll,
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    io::AsyncWriteExt as _,
    sync::{OwnedSemaphorePermit, Semaphore},
};
use tokio_util::sync::CancellationToken;

use super::{
    super::{
        Caller, ConnectionClass, Handler, Role,
        error::{AcceptError, CLIENT_BEFORE_CLUSTER, RejectionCode},
        frame_codec::{Frame, FrameKind},
        framed::{
            self, Buffers, ConnectionClosed, FrameReader, FrameSender, HandshakeReadError, ReadError,
            ReadEvent,
        },
        handshake::{self, HandshakeRejection},
        open_files::{self, Room},
        request_future::{CLIENT_REQUESTS_PER_TURN, RequestOutcome, request_future, start_request},
    },
    TcpContext, TcpSettings,
    connection_limiter::{ConnectionSlot, HandshakeSlot, QuotaExceeded},
    network::{Accepted, Listener, Remote},
    stream::{self, PeerCertificate, Reader, Stream},
};
use crate::{
    runtime::{
        self, BoxFuture, Either,
        clock::{Clock as _, SystemClock},
        race, select2, sleep, timeout,
    },
    types::ClusterId,
};

/// The pause after a failed accept. Usually the process has no free file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Replaces a response for which the client has no quota left.
const RESPONSE_QUOTA_EXCEEDED: &str = "the client has not read its earlier responses, and they fill the quota `response_bytes_per_peer` or \
                                       `response_bytes`; read responses faster, or request less at once";

const CANNOT_WRITE: &str = "its frames can't be written any more";

/// Accepts connections until the transport stops.
pub(super) async fn accept(
    shared: Arc<TcpContext>,
    mut listener: Box<dyn Listener>,
    handler: Arc<dyn Handler>,
) {
    let stop = shared.stop.clone();
    let mut is_failing = false;
    let accepting = async {
        loop {
            match listener.accept().await {
                Ok(accepted) => {
                    is_failing = false;
                    let (remote, room) = (&accepted.remote, accepted.room);
                    let Some(slot) = shared.limiter.admit_handshake(remote.origin.clone(), room) else {
                        if matches!(room, Room::LastReserve | Room::Exhausted) {
                            log_refusal(&shared, remote, &open_files::describe_shortage());
                        } else {
                            tracing::debug!(%remote, "closed a connection: too many handshakes are in progress");
                        }
                        continue;
                    };
                    let handshake = admit(Arc::clone(&shared), accepted, Arc::clone(&handler), slot);
                    shared.spawn_until_shutdown(handshake);
                }
                Err(error) => {
                    // One warning for a series of failures.
                    if !std::mem::replace(&mut is_failing, true) {
                        runtime::log_limited!(warn, %error, "can't accept connections; trying again");
                    }
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    };
    let _: Either<(), ()> = select2(stop.cancelled(), accepting).await;
}

/// Makes the handshake, and starts the tasks of the connection. They don't keep the memory that a handshake needs.
async fn admit(
    shared: Arc<TcpContext>,
    accepted: Accepted,
    handler: Arc<dyn Handler>,
    handshake_slot: HandshakeSlot,
) {
    let (shared, remote) = (&shared, accepted.remote.clone());
    let within = shared.settings.handshake_timeout;
    let handshake = timeout(within, accept_handshake(shared, accepted, &*handler));
    let handshake_result = match select2(handshake_slot.evicted(), handshake).await {
        Either::First(()) => {
            tracing::debug!(%remote, "closed a connection: the quota `handshakes` is used up, and its host has most of them");
            return;
        }
        Either::Second(result) => result,
    };
    drop(handshake_slot);
    let (caller, slot, stream, certificate) = match handshake_result {
        Ok(Ok(accepted)) => accepted,
        Ok(Err(AcceptError { reason, is_ordinary: true })) => {
            return tracing::debug!(%remote, reason, "refused a connection");
        }
        Ok(Err(AcceptError { reason, .. })) => return log_refusal(shared, &remote, &reason),
        Err(_) => return log_refusal(shared, &remote, &format!("its handshake took longer than {within:?}")),
    };
    tracing::debug!(%remote, peer = %caller.agent, node = ?caller.node, class = ?caller.class, "accepted");
    let TcpSettings { write_timeout, keepalive_interval, client_keepalive_interval, .. } = shared.settings;
    let keepalive = if caller.role == Role::Member { keepalive_interval } else { client_keepalive_interval };
    let buffers = Buffers::of(caller.role);
    let (reader, writer) = stream.into_split();
    let (frames, queue) = FrameSender::new();
    // The end of either task ends the other one, and the requests in progress.
    let stop = shared.stop.child_token();
    let stop_at_end = stop.clone().drop_guard();
    shared.spawn_until(stop.clone(), async move {
        let _stop_at_end = stop_at_end;
        let _ = framed::write_frames(writer, queue, buffers, write_timeout).await;
    });
    let mut reader = FrameReader::new(reader, buffers, keepalive)
        .with_silence_min(shared.settings.silence_min)
        .with_frame_bytes_max(slot.frame_bytes_max());
    let connection = ConnectionHandler {
        shared: Arc::clone(shared),
        handler,
        caller: Arc::new(caller),
        frames,
        slot: Arc::new(slot),
        stop: stop.clone(),
        is_silent: AtomicBool::new(false),
    };
    shared.spawn_until(stop, async move {
        let permissions = &connection.shared.settings.security.permissions;
        let refused = certificate.until_refused(permissions, &connection.caller.rights);
        let reason = race(refused, identity)
            .or(connection.slot.time_is_over(), identity)
            .or(connection.run(&mut reader), identity)
            .await;
        tracing::debug!(%remote, peer = %connection.caller.agent, reason, "a connection ended");
    });
}

/// Logs why a connection was refused. If it was logged a short time ago, or after several others, it is a debug message
/// only.
fn log_refusal(shared: &TcpContext, remote: &Remote, reason: &str) {
    match shared.limiter.count_refusal(SystemClock.now(), remote.origin.clone(), reason) {
        Some(not_logged) => {
            tracing::warn!(%remote, reason, refused_before = not_logged, "refused a connection");
        }
        None => tracing::debug!(%remote, reason, "refused a connection"),
    }
}

/// Makes the handshake with a caller. A refused caller gets the reason, if it speaks this protocol. The error is for
/// the log.
async fn accept_handshake(
    shared: &TcpContext,
    Accepted { stream, remote, room }: Accepted,
    handler: &dyn Handler,
) -> Result<(Caller, ConnectionSlot, Stream, PeerCertificate), AcceptError> {
    let (mut stream, certificate) = stream::accept(&shared.settings.security, stream).await?;
    let (header, body) = framed::read_handshake_message(&mut stream).await.map_err(|error| match error {
        HandshakeReadError::Io(error) => AcceptError::of_io(&error),
        malformed @ HandshakeReadError::Malformed(_) => malformed.to_string().into(),
    })?;
    let ours = shared.identity.borrow().clone();
    let accepted =
        handshake::check_hello(&ours, &header, &body, &remote.to_string()).and_then(|mut caller| {
            if let Some(certified) = certificate.identity() {
                caller.rights = certified
                    .check(caller.role, &caller.agent, &shared.settings.security)
                    .map_err(|text| HandshakeRejection { code: RejectionCode::Tls, text })?;
            }
            handler.admit(&caller).map_err(|refusal| HandshakeRejection {
                code: RejectionCode::NotAdmitted,
                text: refusal.text,
            })?;
            let slot = shared
                .limiter
                .admit_connection(&caller, room)
                .map_err(|text| HandshakeRejection { code: RejectionCode::TooManyConnections, text })?;
            Ok((caller, slot))
        });
    match accepted {
        Ok((caller, slot)) => {
            let reply = async {
                stream.write_all(&handshake::encode_welcome(&ours, caller.version)).await?;
                stream.flush().await
            };
            reply.await.map_err(|error| AcceptError::of_io(&error))?;
            Ok((caller, slot, stream, certificate))
        }
        Err(rejection) => {
            let reply = async {
                stream.write_all(&rejection.encode()).await?;
                stream.shutdown().await
            };
            let _ = reply.await;
            let is_ordinary = rejection.code == RejectionCode::Cluster
                && handshake::is_from_before_the_cluster(&ours, &body);
            Err(AcceptError { reason: rejection.to_string(), is_ordinary })
        }
    }
}

/// Runs the requests of one connection.
struct ConnectionHandler {
    shared: Arc<TcpContext>,
    handler: Arc<dyn Handler>,
    caller: Arc<Caller>,
    frames: FrameSender,
    slot: Arc<ConnectionSlot>,
    stop: CancellationToken,
    /// The connection ends because nothing arrives. The caller may be alive.
    is_silent: AtomicBool,
}

/// Also if the task that writes has noticed the end first.
impl Drop for ConnectionHandler {
    fn drop(&mut self) {
        if !self.is_silent.load(Ordering::Relaxed) {
            self.handler.disconnected(&self.caller);
        }
        self.stop.cancel();
    }
}

impl ConnectionHandler {
    /// Reads frames until the connection ends. Returns the reason.
    async fn run(&self, reader: &mut FrameReader<Reader>) -> String {
        let in_flight = framed::in_flight_limit();
        // For the frame that is arriving.
        let mut bytes_permit = None;
        let mut own_request: Option<BoxFuture<'static, ()>> = None;
        let mut frames_of_turn = 0;
        loop {
            if self.caller.role != Role::Member && frames_of_turn == CLIENT_REQUESTS_PER_TURN {
                frames_of_turn = 0;
                runtime::yield_now().await;
            }
            let answered = async {
                match &mut own_request {
                    Some(request) => request.await,
                    None => std::future::pending().await,
                }
            };
            let Either::Second(event) = select2(answered, reader.next()).await else {
                own_request = None;
                continue;
            };
            let frame = match event {
                Ok(ReadEvent::Frame(frame)) => frame,
                Ok(ReadEvent::LargeFrameBegins { bytes }) => {
                    match self.slot.admit_frame(bytes) {
                        Ok(permit) => bytes_permit = permit,
                        Err(QuotaExceeded) => {
                            if self.refuse_as_busy(reader.skip_frame(bytes)).await.is_err() {
                                return CANNOT_WRITE.to_owned();
                            }
                        }
                    }
                    continue;
                }
                Ok(ReadEvent::KeepaliveTick { received_nothing }) => {
                    if received_nothing {
                        self.frames.send_or_drop(Frame::new(FrameKind::Ping, 0, Bytes::new()));
                    }
                    continue;
                }
                Err(error) => {
                    self.is_silent.store(matches!(error, ReadError::Silent { .. }), Ordering::Relaxed);
                    return error.to_string();
                }
            };
            let bytes_permit = bytes_permit.take();
            frames_of_turn += 1;
            // While the send queue is full, nothing is read. So the caller has to wait, too.
            let result = match frame.kind {
                FrameKind::Request if self.is_of_another_cluster() => {
                    if self.caller.cluster == Some(ClusterId::NONE) {
                        return CLIENT_BEFORE_CLUSTER.to_owned();
                    }
                    runtime::log_limited!(
                        warn,
                        remote = self.caller.remote,
                        "closing a connection: the caller belongs to another cluster"
                    );
                    return "the caller belongs to another cluster, which was unknown at the handshake"
                        .to_owned();
                }
                FrameKind::Request => self.start(frame, bytes_permit, &in_flight, &mut own_request).await,
                FrameKind::Ping => {
                    self.frames.send(Frame::new(FrameKind::Pong, frame.call_id, Bytes::new())).await
                }
                FrameKind::Pong => Ok(()),
                kind => {
                    runtime::log_limited!(
                        warn,
                        remote = self.caller.remote,
                        ?kind,
                        "closing a connection: the caller sent a response, but only requests are allowed"
                    );
                    return format!("it sent {kind:?}, but only requests are allowed");
                }
            };
            if result == Err(ConnectionClosed) {
                return CANNOT_WRITE.to_owned();
            }
        }
    }

    /// This side may have joined its cluster after the handshake.
    fn is_of_another_cluster(&self) -> bool {
        let ours = self.shared.identity.borrow().cluster;
        matches!((ours, self.caller.cluster), (Some(ours), Some(theirs)) if ours != theirs)
    }

    /// Starts a request. If it is not ready at once, it becomes the `own_request` of the connection's task, or gets a task.
    ///
    /// If too many requests are in flight, the response is "busy". To stop reading instead would also leave pings
    /// unanswered. A caller of this library reaches the limit only if it has dropped calls.
    async fn start(
        &self,
        frame: Frame,
        bytes_permit: Option<OwnedSemaphorePermit>,
        in_flight: &Arc<Semaphore>,
        own_request: &mut Option<BoxFuture<'static, ()>>,
    ) -> Result<(), ConnectionClosed> {
        let units = framed::in_flight_units(frame.payload.len());
        // A frame that has arrived in one piece has no permit yet.
        let bytes_permit =
            bytes_permit.map_or_else(|| self.slot.admit_frame(frame.bytes()), |permit| Ok(Some(permit)));
        let (Ok(in_flight_permit), Ok(bytes_permit)) =
            (Arc::clone(in_flight).try_acquire_many_owned(units), bytes_permit)
        else {
            return self.refuse_as_busy(frame.call_id).await;
        };
        let (call_id, within) = (frame.call_id, frame.within());
        let (handler, caller) = (Arc::clone(&self.handler), Arc::clone(&self.caller));
        let mut request = request_future(handler, caller, frame.method, frame.payload, within);
        let permits = (in_flight_permit, bytes_permit);
        match start_request(&mut request).await {
            Poll::Ready(outcome) => respond(&self.frames, &self.slot, call_id, outcome, permits).await,
            Poll::Pending => {
                let (frames, slot) = (self.frames.clone(), Arc::clone(&self.slot));
                let rest = async move {
                    let outcome = request.await;
                    let _ = respond(&frames, &slot, call_id, outcome, permits).await;
                };
                // Heartbeats and log entries mostly come one at a time. A task for each would wake another thread before
                // the entry goes to the disk.
                let is_from_raft =
                    (self.caller.role, self.caller.class) == (Role::Member, ConnectionClass::Control);
                if is_from_raft && own_request.is_none() {
                    *own_request = Some(Box::pin(rest));
                } else {
                    self.shared.spawn_until(self.stop.clone(), rest);
                }
                Ok(())
            }
        }
    }

    async fn refuse_as_busy(&self, call_id: u64) -> Result<(), ConnectionClosed> {
        self.frames.send(Frame::new(FrameKind::Busy, call_id, Bytes::new())).await
    }
}

/// Queues the response to a request. `None` if the caller no longer waits for it.
async fn respond(
    frames: &FrameSender,
    slot: &ConnectionSlot,
    call_id: u64,
    outcome: Option<RequestOutcome>,
    request_permits: impl Send,
) -> Result<(), ConnectionClosed> {
    let frame = match outcome {
        Some(RequestOutcome::Response(response)) => match slot.admit_response(response.len()) {
            Ok(permit) => {
                let frame = Frame::new(FrameKind::Response, call_id, response);
                return frames.send_response(frame, permit, request_permits).await;
            }
            // The response is dropped, because responses that clients have not read fill the quota.
            Err(QuotaExceeded) => Frame::new(FrameKind::Failed, call_id, RESPONSE_QUOTA_EXCEEDED.into()),
        },
        Some(RequestOutcome::Refused(refusal)) if refusal.is_busy() => {
            Frame::new(FrameKind::Busy, call_id, Bytes::new())
        }
        Some(RequestOutcome::Refused(refusal)) => Frame::refusal(call_id, &refusal),
        Some(RequestOutcome::Failed(detail)) => Frame::new(FrameKind::Failed, call_id, detail.into()),
        None => return Ok(()),
    };
    frames.send_response(frame, None, request_permits).await
}
