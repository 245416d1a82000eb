//! One TCP connection of the calling side. Many calls share it, and one task reads their responses.
//!
//! An idle client costs no buffer and no ping. Its renewals show that it is alive, and it pings only while it makes calls, or
//! when the agent's own ping is overdue. Members keep their buffers and pings, because they are few and need the speed.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    super::{
        LocalIdentity, Method,
        call::{CallFailure, CallProgress},
        error::{NoResponseReason, NotSentReason, sanitize},
        frame_codec::{Frame, FrameKind},
        framed::{self, Buffers, ConnectionClosed, FrameReader, FrameSender, ReadEvent},
        handshake::Callee,
        request_future::RequestOutcome,
        security::CurrentPermissions,
    },
    TcpContext, TcpSettings,
    connector::Connected,
    stream::{PeerCertificate, Reader},
};
use crate::{
    runtime::{Either, select2},
    types::{Rights, Role},
};

type CallResult = Result<RequestOutcome, CallFailure>;

/// The calls of a connection that wait for a response.
struct PendingCalls(Mutex<PendingCallsState>);

struct PendingCallsState {
    next_id: u64,
    /// By call id. Each call keeps its permit until it is answered, even if the caller no longer waits.
    calls: BTreeMap<u64, (oneshot::Sender<CallResult>, OwnedSemaphorePermit)>,
    /// Set when the connection is lost. No call is added after that.
    lost: Option<NoResponseReason>,
    /// Keepalive ticks since the last call.
    idle_ticks: u32,
}

impl PendingCalls {
    fn new() -> Arc<Self> {
        let calls = BTreeMap::new();
        Arc::new(Self(Mutex::new(PendingCallsState { next_id: 1, calls, lost: None, idle_ticks: 0 })))
    }

    fn lock(&self) -> MutexGuard<'_, PendingCallsState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a call. Returns `None` if the connection is lost.
    fn add(
        self: &Arc<Self>,
        permit: OwnedSemaphorePermit,
    ) -> Option<(PendingCall, oneshot::Receiver<CallResult>)> {
        let (sender, result) = oneshot::channel();
        let mut state = self.lock();
        if state.lost.is_some() {
            return None;
        }
        let id = state.next_id;
        state.next_id += 1;
        state.idle_ticks = 0;
        state.calls.insert(id, (sender, permit));
        Some((PendingCall { calls: Arc::clone(self), id }, result))
    }

    /// Passes a result to its call. Ignores it if the call has ended before.
    fn complete(&self, id: u64, result: CallResult) {
        let call = self.lock().calls.remove(&id);
        match call {
            Some((call, _permit)) => drop(call.send(result)),
            None => tracing::trace!(id, "a response came after its call had ended"),
        }
    }

    /// Fails all calls, in the order in which they were made. If this is called again, the first reason is kept.
    fn fail_all(&self, reason: NoResponseReason) {
        let mut state = self.lock();
        let reason = state.lost.get_or_insert(reason).clone();
        let calls = std::mem::take(&mut state.calls);
        drop(state);
        for (call, _permit) in calls.into_values() {
            drop(call.send(Err(reason.clone().into())));
        }
    }

    /// After a keepalive tick: whether there was no call since the tick before.
    fn is_unused(&self) -> bool {
        self.lock().idle_ticks > 1
    }

    fn is_lost(&self) -> bool {
        self.lock().lost.is_some()
    }

    /// Counts a keepalive tick. If there were no calls for more than `idle_ticks_max` ticks, it marks the connection as
    /// lost and returns `true`. No call can be added in between.
    fn close_if_idle(&self, idle_ticks_max: u32) -> bool {
        let mut state = self.lock();
        state.idle_ticks = if state.calls.is_empty() { state.idle_ticks + 1 } else { 0 };
        let is_idle = state.idle_ticks > idle_ticks_max;
        if is_idle {
            state.lost = Some(NoResponseReason::ConnectionLost { detail: "it was idle".to_owned() });
        }
        is_idle
    }
}

/// Removes the call when the caller has the response or no longer waits for it.
struct PendingCall {
    calls: Arc<PendingCalls>,
    id: u64,
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        // The call's own drop must run after the mutex is unlocked.
        let call = self.calls.lock().calls.remove(&self.id);
        drop(call);
    }
}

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
        let Connected { stream, certificate, callee, identity } = connected;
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
            keepalive: Keepalive {
                idle_ticks_max: idle_ticks(settings),
                ticks_without_ping: ticks_without_ping(identity.role, settings),
            },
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

fn idle_ticks(settings: &TcpSettings) -> u32 {
    let tick = settings.callee_keepalive_interval.as_nanos().max(1);
    let ticks = settings.idle_timeout.as_nanos().div_ceil(tick);
    u32::try_from(ticks).unwrap_or(u32::MAX)
}

/// A client waits until the agent's own ping is overdue. The pings of thousands would cost an agent more than their renewals, and a
/// busy agent would lose its connections by answering late.
fn ticks_without_ping(role: Role, settings: &TcpSettings) -> u32 {
    let silence = if role == Role::Member { Duration::ZERO } else { 3 * settings.client_keepalive_interval };
    silence.div_duration_f64(settings.callee_keepalive_interval) as u32
}

/// What a connection without calls does at its keepalive ticks.
#[derive(Clone, Copy)]
struct Keepalive {
    /// It is closed after this many.
    idle_ticks_max: u32,
    /// The peer may be silent for this many, before it gets a ping.
    ticks_without_ping: u32,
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
    /// Whether any frame has arrived. If not, the peer may close every connection at once.
    pub(super) received_frames: bool,
}

impl ResponseReader {
    /// Passes the responses to their calls until the connection ends. The calls that still wait fail then.
    pub(super) async fn run(self) -> ConnectionEnd {
        let Self { reader, calls, frames, in_flight, certificate, permissions, keepalive, close } = self;
        let mut received_frames = false;
        let reading = read_responses(reader, &calls, &frames, keepalive, &mut received_frames);
        // Only members answer calls.
        let rights = Rights::of_role(Role::Member);
        let reading = select2(certificate.until_refused(&permissions, &rights), reading);
        let reason = match select2(close.cancelled(), reading).await {
            Either::First(()) => "it was closed".to_owned(),
            Either::Second(Either::First(reason) | Either::Second(reason)) => reason,
        };
        calls.fail_all(NoResponseReason::ConnectionLost { detail: reason.clone() });
        // Calls that wait for a permit fail as well.
        in_flight.close();
        close.cancel();
        ConnectionEnd { reason, received_frames }
    }
}

/// Returns why no more frames can be read.
async fn read_responses(
    mut reader: FrameReader<Reader>,
    calls: &PendingCalls,
    frames: &FrameSender,
    keepalive: Keepalive,
    received_frames: &mut bool,
) -> String {
    let mut excused_ticks = 0;
    loop {
        let frame = match reader.next().await {
            Ok(ReadEvent::Frame(frame)) => frame,
            Ok(ReadEvent::KeepaliveTick { received_nothing }) => {
                if calls.close_if_idle(keepalive.idle_ticks_max) {
                    return "it was idle".to_owned();
                }
                if excused_ticks < keepalive.ticks_without_ping && calls.is_unused() {
                    excused_ticks += 1;
                    reader.excuse_silence();
                } else if received_nothing {
                    frames.send_or_drop(Frame::new(FrameKind::Ping, 0, Bytes::new()));
                }
                continue;
            }
            Ok(ReadEvent::LargeFrameBegins { .. }) => continue,
            Err(error) => return error.to_string(),
        };
        (*received_frames, excused_ticks) = (true, 0);
        let result = match frame.kind {
            FrameKind::Response => Ok(RequestOutcome::Response(frame.payload)),
            FrameKind::Refusal => Ok(RequestOutcome::Refused(Frame::decode_refusal(frame.payload))),
            FrameKind::Failed => {
                Ok(RequestOutcome::Failed(sanitize(&String::from_utf8_lossy(&frame.payload))))
            }
            FrameKind::Busy => Err(NotSentReason::Busy.into()),
            FrameKind::Ping => {
                frames.send_or_drop(Frame::new(FrameKind::Pong, frame.call_id, Bytes::new()));
                continue;
            }
            FrameKind::Pong => continue,
            FrameKind::Request => return "it sent a request where only responses are allowed".to_owned(),
        };
        calls.complete(frame.call_id, result);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn permits() -> impl Fn() -> OwnedSemaphorePermit {
        let limit = framed::in_flight_limit();
        move || Arc::clone(&limit).try_acquire_owned().unwrap()
    }

    #[test]
    fn dropped_call_is_removed_and_lost_connection_accepts_no_call() {
        let (calls, permit) = (PendingCalls::new(), permits());
        let (dropped, _result) = calls.add(permit()).unwrap();
        let (pending, mut result) = calls.add(permit()).unwrap();
        assert_ne!(dropped.id, pending.id);
        drop(dropped);
        assert_eq!(calls.lock().calls.len(), 1);
        assert!(!calls.close_if_idle(0), "a call is pending");
        calls.fail_all(NoResponseReason::ShutDown);
        calls.fail_all(NoResponseReason::ConnectionLost { detail: "later".to_owned() });
        assert!(matches!(result.try_recv(), Ok(Err(CallFailure::NoResponse(NoResponseReason::ShutDown)))));
        assert!(calls.is_lost() && calls.add(permit()).is_none());
    }

    #[test]
    fn connection_is_closed_after_some_ticks_without_a_call() {
        let (calls, permit) = (PendingCalls::new(), permits());
        assert!(!calls.close_if_idle(2));
        assert!(!calls.close_if_idle(2));
        drop(calls.add(permit()).unwrap());
        assert!(!calls.close_if_idle(2));
        assert!(!calls.close_if_idle(2));
        assert!(calls.close_if_idle(2));
        assert!(calls.add(permit()).is_none(), "a call was added to a closed connection");
    }
}
