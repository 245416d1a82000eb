//! One TCP connection of the calling side. Many calls share it, and one task reads their responses.
//!
//! An idle client costs no buffer. Members keep their buffers, because they need the speed. `keepalive.rs` decides about pings, and about
//! the end of an unused connection.

use std::{convert::identity, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    super::{
        LocalIdentity, Method,
        call::CallProgress,
        error::{NoResponseReason, NotSentReason, sanitize},
        frame_codec::{Frame, FrameKind},
        framed::{self, Buffers, ConnectionClosed, FrameReader, FrameSender, ReadEvent},
        handshake::Callee,
        request_future::RequestOutcome,
        security::CurrentPermissions,
    },
    TcpContext,
    connector::Connected,
    keepalive::{Keepalive, Usage},
    pending_calls::{CallResult, IDLE, PendingCalls},
    stream::{PeerCertificate, Reader},
};
use crate::{
    runtime::{Either, race, select2},
    types::{Rights, Role},
};

/// A connection that accepts calls.
pub(super) struct ClientConnection {
    pub(super) callee: Callee,
    /// The other side's certificate.
    pub(super) certificate: Arc<PeerCertificate>,
    /// This side's identity at the handshake.
    identity: LocalIdentity,
    calls: Arc<PendingCalls>,
    frames: FrameSender,
    in_flight: Arc<Semaphore>,
    /// Closes the connection when the last call has released it.
    _close: DropGuard,
}

impl ClientConnection {
    /// Starts a task that writes requests. The caller must run the returned reader.
    pub(super) fn start(shared: &TcpContext, connected: Connected) -> (Arc<Self>, ResponseReader) {
        let Connected { stream, certificate, callee, identity, connect_time } = connected;
        let settings = &shared.settings;
        let buffers = Buffers::of(identity.role);
        let (reader, writer) = stream.into_split();
        let (frames, queue) = FrameSender::new();
        let (calls, in_flight) = (PendingCalls::new(), framed::in_flight_limit());
        let certificate = Arc::new(certificate);
        let close = CancellationToken::new();
        shared.spawn_until_shutdown({
            let (calls, close, write_timeout) = (Arc::clone(&calls), close.clone(), settings.write_timeout);
            async move {
                let written =
                    select2(close.cancelled(), framed::write_frames(writer, queue, buffers, write_timeout))
                        .await;
                if let Either::Second(Err(error)) = written {
                    calls.fail_all(NoResponseReason::ConnectionLost { detail: error.to_string() });
                }
                close.cancel();
            }
        });
        let reader = ResponseReader {
            reader: FrameReader::new(reader, buffers, settings.callee_keepalive_interval)
                .with_silence_min(settings.silence_min),
            calls: Arc::clone(&calls),
            frames: frames.clone(),
            in_flight: Arc::clone(&in_flight),
            certificate: Arc::clone(&certificate),
            permissions: settings.security.permissions.clone(),
            keepalive: Keepalive::new(identity.role, settings, connect_time),
            close: close.clone(),
        };
        let _close = close.drop_guard();
        (Arc::new(Self { callee, certificate, identity, calls, frames, in_flight, _close }), reader)
    }

    /// Whether a new connection is needed: this one is lost, or this side's identity has changed since the handshake.
    pub(super) fn is_stale(&self, shared: &TcpContext) -> bool {
        let present = shared.identity.borrow();
        present.cluster != self.identity.cluster || present.node != self.identity.node || self.calls.is_lost()
    }

    /// Sends a request and waits for the response. Returns `None` if the connection was lost before anything was sent.
    pub(super) async fn call(
        &self,
        method: Method,
        payload: Bytes,
        within: Duration,
        progress: &CallProgress,
    ) -> Option<CallResult> {
        let units = framed::in_flight_units(payload.len());
        let permit = framed::acquire_units(&self.in_flight, units).await.ok()?;
        let (pending, result) = self.calls.add(permit)?;
        let request = Frame::request(method, pending.id, within, payload);
        if self.frames.send(request).await == Err(ConnectionClosed) {
            // Mark the connection as lost here, and don't wait for the reading task to do it. Otherwise callers would
            // try this connection again and again, and could keep that task from running.
            self.calls.fail_all(NoResponseReason::ConnectionLost { detail: "it was closed".to_owned() });
            return None;
        }
        progress.set_sent();
        Some(result.await.unwrap_or_else(|_| Err(NoResponseReason::ShutDown.into())))
    }
}

/// Reads the responses of a connection.
pub(super) struct ResponseReader {
    reader: FrameReader<Reader>,
    calls: Arc<PendingCalls>,
    frames: FrameSender,
    in_flight: Arc<Semaphore>,
    certificate: Arc<PeerCertificate>,
    permissions: CurrentPermissions,
    keepalive: Keepalive,
    close: CancellationToken,
}

/// The end of a connection.
pub(super) struct ConnectionEnd {
    pub(super) reason: String,
    /// A frame has arrived, or the connection has lasted until its idle timeout. If not, the peer may close every connection at once.
    pub(super) has_worked: bool,
}

impl ResponseReader {
    /// Passes the responses to their calls until the connection ends. The calls that still wait fail then.
    pub(super) async fn run(self) -> ConnectionEnd {
        let Self { reader, calls, frames, in_flight, certificate, permissions, keepalive, close } = self;
        let mut has_worked = false;
        let reading = read_responses(reader, &calls, &frames, keepalive, &mut has_worked);
        // Only members answer calls.
        let rights = Rights::of_role(Role::Member);
        let reason = race(close.cancelled(), |()| "it was closed".to_owned())
            .or(certificate.until_refused(&permissions, &rights), identity)
            .or(reading, identity)
            .await;

        calls.fail_all(NoResponseReason::ConnectionLost { detail: reason.clone() });
        // Calls that wait for a permit fail as well.
        in_flight.close();
        close.cancel();
        ConnectionEnd { reason, has_worked }
    }
}

/// Returns why no more frames can be read.
async fn read_responses(
    mut reader: FrameReader<Reader>,
    calls: &PendingCalls,
    frames: &FrameSender,
    mut keepalive: Keepalive,
    has_worked: &mut bool,
) -> String {
    loop {
        let frame = match keepalive.next_event(calls, &mut reader).await {
            Ok(ReadEvent::Frame(frame)) => frame,
            Ok(ReadEvent::KeepaliveTick { received_nothing }) => {
                match keepalive.handle_tick(calls, &mut reader) {
                    Usage::AwaitsAnswer if received_nothing => {
                        frames.send_or_drop(Frame::new(FrameKind::Ping, 0, Bytes::new()));
                    }
                    Usage::AwaitsAnswer | Usage::Unused => {}
                    Usage::Closed => {
                        *has_worked = true;
                        return IDLE.to_owned();
                    }
                }
                continue;
            }
            Ok(ReadEvent::LargeFrameBegins { .. }) => continue,
            Err(error) => return error.to_string(),
        };
        *has_worked = true;

        let complete = |result: CallResult| calls.complete(frame.call_id, result);
        match frame.kind {
            FrameKind::Response => complete(Ok(RequestOutcome::Response(frame.payload))),
            FrameKind::Refusal => complete(Ok(RequestOutcome::Refused(Frame::decode_refusal(frame.payload)))),
            FrameKind::Failed => {
                complete(Ok(RequestOutcome::Failed(sanitize(&String::from_utf8_lossy(&frame.payload)))));
            }
            FrameKind::Busy => complete(Err(NotSentReason::Busy.into())),
            FrameKind::Pong => {}
            FrameKind::Ping => {
                frames.send_or_drop(Frame::new(FrameKind::Pong, frame.call_id, Bytes::new()));
                keepalive.handle_ping();
                continue;
            }
            FrameKind::Request => return "it sent a request where only responses are allowed".to_owned(),
        }
        keepalive.handle_answer(calls, &mut reader);
    }
}
