//! What the connections of a member cost while it makes few calls. The clock is paused, and the test plays the peer.

use std::io;

use bytes::BytesMut;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream},
    sync::mpsc,
};

use super::{
    super::{
        frame_codec::{Decoded, Frame, FrameKind},
        framed::{Buffers, FrameReader, ReadEvent},
    },
    *,
};
use crate::runtime::{Stopwatch, sleep, timeout};

const S: Duration = Duration::from_secs(1);

/// A member with the default timeouts, and the far ends of the streams that it opens.
fn dialing_member() -> (TcpTransport, mpsc::Receiver<DuplexStream>) {
    let (sender, dialed) = mpsc::channel(8);
    let network = StreamNetwork::new(move |_| {
        let (near, far) = tokio::io::duplex(4_096);
        sender.try_send(far).unwrap();
        std::future::ready(io::Result::Ok(near))
    });
    let security = Security { plaintext_anywhere: true, ..Security::default() };
    let settings = TcpSettings { security, ..TcpSettings::on(Some(&network)) };
    (TcpTransport::caller(fixed_identity(member("caller", 2, 1)), settings), dialed)
}

async fn call(caller: &TcpTransport) -> Result<Bytes, CallError> {
    echo(caller, &Peer { address: "peer".to_owned(), node: None }).await
}

struct ScriptedPeer {
    stream: DuplexStream,
    buffer: BytesMut,
}

impl ScriptedPeer {
    async fn accept(dialed: &mut mpsc::Receiver<DuplexStream>) -> Self {
        let mut stream = with_timeout(dialed.recv()).await.unwrap();
        framed::read_handshake_message(&mut stream).await.unwrap();
        stream.write_all(&handshake::encode_welcome(&member("peer", 1, 1), FORMAT_VERSION)).await.unwrap();
        Self { stream, buffer: BytesMut::new() }
    }

    /// Lets the member make a call that needs a new connection.
    async fn after_first_call(caller: &TcpTransport, dialed: &mut mpsc::Receiver<DuplexStream>) -> Self {
        let serve = async {
            let mut peer = Self::accept(dialed).await;
            peer.answer().await;
            peer
        };
        let (result, peer) = tokio::join!(call(caller), serve);
        result.unwrap();
        peer
    }

    /// `None` when the member has closed the connection.
    async fn next(&mut self) -> Option<Frame> {
        loop {
            if let Decoded::Frame(frame) = Frame::decode(&mut self.buffer).unwrap() {
                return Some(frame);
            }
            if with_timeout(self.stream.read_buf(&mut self.buffer)).await.unwrap() == 0 {
                return None;
            }
        }
    }

    async fn send(&mut self, kind: FrameKind, call_id: u64) {
        self.stream.write_all(&Frame::new(kind, call_id, Bytes::new()).encode()).await.unwrap();
    }

    async fn answer(&mut self) {
        let request = self.next().await.unwrap();
        assert_eq!(request.kind, FrameKind::Request);
        self.send(FrameKind::Response, request.call_id).await;
    }
}

#[tokio::test(start_paused = true)]
async fn member_keeps_a_connection_between_calls_without_pings_and_then_closes_it() {
    let (caller, mut dialed) = dialing_member();
    let mut peer = ScriptedPeer::after_first_call(&caller, &mut dialed).await;
    for pause in [5 * S, S / 10, S / 10, 2 * S, 5 * S, 5 * S] {
        sleep(pause).await;
        tokio::join!(call(&caller), peer.answer()).0.unwrap();
    }

    let unused = Stopwatch::start();
    assert_eq!(peer.next().await, None);
    assert_eq!(unused.elapsed().as_secs(), 6);
    ScriptedPeer::after_first_call(&caller, &mut dialed).await;
}

#[tokio::test(start_paused = true)]
async fn pings_of_an_older_agent_are_answered_and_keep_no_connection_open() {
    let (caller, mut dialed) = dialing_member();
    let mut peer = ScriptedPeer::after_first_call(&caller, &mut dialed).await;
    let unused = Stopwatch::start();
    for _ in 0..5 {
        sleep(S).await;
        peer.send(FrameKind::Ping, 0).await;
        assert_eq!(peer.next().await.unwrap().kind, FrameKind::Pong);
    }

    assert_eq!(peer.next().await, None);
    assert_eq!(unused.elapsed().as_secs(), 6);
}

#[tokio::test(start_paused = true)]
async fn dropped_call_on_a_parked_connection_still_finds_a_silent_peer() {
    let (caller, mut dialed) = dialing_member();
    let mut peer = ScriptedPeer::after_first_call(&caller, &mut dialed).await;
    sleep(3 * S).await;
    assert!(timeout(S / 10, call(&caller)).await.is_err());

    assert_eq!(peer.next().await.unwrap().kind, FrameKind::Request);
    assert_eq!(peer.next().await.unwrap().kind, FrameKind::Ping);
    assert_eq!(peer.next().await, None);
}

#[tokio::test(start_paused = true)]
async fn connection_that_came_too_late_for_its_call_stays_longer_and_its_end_fails_no_call() {
    let (caller, mut dialed) = dialing_member();
    assert!(timeout(2 * S, call(&caller)).await.is_err());
    let mut peer = ScriptedPeer::accept(&mut dialed).await;

    let unused = Stopwatch::start();
    assert_eq!(peer.next().await, None);
    assert!(unused.elapsed() >= 14 * S, "{:?}", unused.elapsed());
    ScriptedPeer::after_first_call(&caller, &mut dialed).await;
}

#[tokio::test(start_paused = true)]
async fn rare_failures_to_connect_do_not_lengthen_the_backoff() {
    let (caller, mut dialed) = dialing_member();
    for _ in 0..8 {
        sleep(3 * S).await;
        let hang_up = async { drop(dialed.recv().await) };
        tokio::join!(call(&caller), hang_up).0.unwrap_err();
    }

    sleep(2 * TcpSettings::default().backoff_min).await;
    ScriptedPeer::after_first_call(&caller, &mut dialed).await;
}

#[tokio::test(start_paused = true)]
async fn steady_answers_cause_no_tick_and_the_first_tick_after_them_asks_for_a_ping() {
    let (mut peer, stream) = tokio::io::duplex(4_096);
    let mut reader = FrameReader::new(stream, Buffers::Kept, Duration::from_millis(275));
    for call_id in 0..30 {
        assert!(timeout(S / 10, reader.next()).await.is_err());
        peer.write_all(&Frame::new(FrameKind::Response, call_id, Bytes::new()).encode()).await.unwrap();
        assert!(matches!(reader.next().await, Ok(ReadEvent::Frame(_))));
        reader.postpone_tick();
    }

    assert!(matches!(reader.next().await, Ok(ReadEvent::KeepaliveTick { received_nothing: true })));
}

#[test]
fn idle_timeout_of_a_member_grows_with_a_slow_timing() {
    let election_timeout = 60 * S;
    let settings = TcpSettings { callee_keepalive_interval: election_timeout / 2, ..TcpSettings::default() };
    assert!(settings.idle_timeout_of_member(Duration::ZERO) > election_timeout);
}
