//! What lets an agent carry many clients: idle connections cost little, and their number doesn't multiply other bounds.

use bytes::BytesMut;
use futures_util::FutureExt as _;
use tokio::io::AsyncWriteExt as _;

use super::{
    super::{
        frame_codec::{Decoded, Frame, FrameKind},
        framed::{Buffers, FrameReader, ReadEvent, SMALL_FRAME_BYTES_MAX, until_multiple},
        request_future::CLIENT_REQUESTS_PER_TURN,
    },
    hostile_peer::{
        accept_handshake, connect_with_handshake, next_frame, read_until_closed, server, start_server,
    },
    *,
};
use crate::runtime::{Either, select2};

fn request(method: Method, call: u64, payload_bytes: usize) -> BytesMut {
    Frame::request(method, call, LONG, vec![7; payload_bytes].into()).encode()
}

fn kinds_of_frames(bytes: &[u8]) -> Vec<FrameKind> {
    let mut buffer = BytesMut::from(bytes);
    let next = || match Frame::decode(&mut buffer).unwrap() {
        Decoded::Frame(frame) => Some(frame.kind),
        Decoded::NeedsBytes(_) => None,
    };
    std::iter::from_fn(next).collect()
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn burst_of_connections_waits_until_the_agent_accepts_them() {
    let system_max: usize =
        std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap().trim().parse().unwrap();
    let identity = fixed_identity(member("server", 1, 1));
    let server = TcpTransport::bind("127.0.0.1:0", identity, fast_settings()).await.unwrap();
    // A closed connection stays in the backlog.
    for _ in 0..system_max.min(500) {
        with_timeout(tokio::net::TcpStream::connect(server.address().unwrap())).await.unwrap();
    }
}

#[tokio::test]
async fn clients_whose_sockets_are_full_take_turns() {
    let handler = TestHandler::new();
    let server = server(handler.clone(), fast_settings()).await;
    let mut clients = [connect_with_handshake(&server).await, connect_with_handshake(&server).await];
    // The size of the payload tells the clients apart. The server shares this thread, so it reads nothing in between.
    for (size, client) in clients.iter_mut().enumerate() {
        let flood: Vec<u8> = (0..100).flat_map(|call| request(ECHO, call, size)).collect();
        client.write_all(&flood).now_or_never().unwrap().unwrap();
    }
    handler.wait_for_started(200).await;
    let started = handler.started.lock().unwrap();
    let longest_turn = started.chunk_by(|one, other| one.len() == other.len()).map(<[_]>::len).max();
    assert_eq!(longest_turn, Some(CLIENT_REQUESTS_PER_TURN));
}

#[tokio::test]
async fn idle_connection_of_a_client_keeps_no_buffer() {
    let (mut peer, stream) = tokio::io::duplex(1 << 20);
    let mut reader = FrameReader::new(stream, Buffers::of(Role::Client), LONG);
    for payload_bytes in [10, 5_000, 200_000] {
        peer.write_all(&request(ECHO, 1, payload_bytes)).await.unwrap();
        let frame = loop {
            if let ReadEvent::Frame(frame) = reader.next().await.unwrap() {
                break frame;
            }
        };
        assert!(reader.next().now_or_never().is_none());
        assert_eq!(frame.payload, vec![7; payload_bytes]);
        assert!(frame.payload.is_unique() && reader.buffer.capacity() == 0, "{payload_bytes}");
    }
}

#[tokio::test]
async fn unfinished_large_requests_fill_their_quota_and_small_ones_are_served() {
    let quotas = Quotas { large_request_bytes: 101_000, ..Quotas::default() };
    let handler = TestHandler::new();
    let server = server(handler.clone(), TcpSettings { quotas, ..fast_settings() }).await;
    let unfinished = request(WAIT_FOR_GATE, 1, 100_000);
    let (mut slow, mut other) =
        (connect_with_handshake(&server).await, connect_with_handshake(&server).await);
    slow.write_all(&unfinished[..100]).await.unwrap();
    let mut buffer = BytesMut::new();
    let mut ask = async |payload_bytes: usize| {
        other.write_all(&request(ECHO, payload_bytes as u64, payload_bytes)).await.unwrap();
        let frame = next_frame(&mut other, &mut buffer).await;
        assert_eq!(frame.call_id, payload_bytes as u64);
        frame.kind
    };
    with_timeout(async { while ask(50_000).await != FrameKind::Busy {} }).await;
    // This one arrives in one piece.
    assert_eq!(ask(SMALL_FRAME_BYTES_MAX).await, FrameKind::Busy);
    assert_eq!(ask(1_500).await, FrameKind::Response);
    // It counts until it is answered.
    let started = handler.started();
    slow.write_all(&unfinished[100..]).await.unwrap();
    handler.wait_for_started(started + 1).await;
    assert_eq!(ask(50_000).await, FrameKind::Busy);
    handler.gate.add_permits(1);
    assert_eq!(next_frame(&mut slow, &mut BytesMut::new()).await.payload.len(), 100_000);
    assert_eq!(ask(50_000).await, FrameKind::Response);
}

#[tokio::test]
async fn client_without_a_call_pings_only_an_agent_whose_own_ping_is_overdue() {
    let tick = Duration::from_millis(200);
    for (identity, client_keepalive_interval, idle_ticks, expected) in [
        (client(), LONG, 4, vec![]),
        (client(), tick, 20, vec![FrameKind::Ping]),
        (member("caller", 2, 0), LONG, 4, vec![]),
    ] {
        let after_the_call = watch::Sender::new(None);
        let received = after_the_call.clone();
        let peer = start_server(move |stream| {
            let received = received.clone();
            async move {
                let mut stream = accept_handshake(stream).await;
                let call_id = next_frame(&mut stream, &mut BytesMut::new()).await.call_id;
                stream
                    .write_all(&Frame::new(FrameKind::Response, call_id, Bytes::new()).encode())
                    .await
                    .unwrap();
                received.send_replace(Some(kinds_of_frames(&read_until_closed(&mut stream).await)));
            }
        })
        .await;
        let settings = TcpSettings {
            callee_keepalive_interval: tick,
            client_keepalive_interval,
            idle_timeout: idle_ticks * tick,
            member_idle_timeout: idle_ticks * tick,
            ..fast_settings()
        };
        let caller = TcpTransport::caller(fixed_identity(identity), settings);
        echo(&caller, &peer).await.unwrap();
        let mut kinds = after_the_call.subscribe();
        assert_eq!(*with_timeout(kinds.wait_for(Option::is_some)).await.unwrap(), Some(expected));
    }
}

#[tokio::test]
async fn silent_server_is_detected_by_calls_that_end_before_a_tick() {
    let closed = watch::Sender::new(false);
    let is_closed = closed.clone();
    let peer = start_server(move |stream| {
        let is_closed = is_closed.clone();
        async move {
            read_until_closed(&mut accept_handshake(stream).await).await;
            is_closed.send_replace(true);
        }
    })
    .await;
    let settings = TcpSettings { callee_keepalive_interval: Duration::from_millis(100), ..fast_settings() };
    let caller = TcpTransport::caller(fixed_identity(client()), settings);
    let calls = async {
        loop {
            // The call is sent at its first poll, and then dropped.
            let _ = echo(&caller, &peer).now_or_never();
            crate::runtime::sleep(Duration::from_millis(10)).await;
        }
    };
    let mut closed = closed.subscribe();
    let _: Either<_, ()> = with_timeout(select2(closed.wait_for(|is_closed| *is_closed), calls)).await;
}

#[tokio::test]
async fn silent_client_is_closed_after_its_own_interval() {
    let settings = TcpSettings {
        keepalive_interval: LONG,
        client_keepalive_interval: Duration::from_millis(20),
        ..fast_settings()
    };
    let server = server(TestHandler::new(), settings).await;
    let received = read_until_closed(&mut connect_with_handshake(&server).await).await;
    assert!(kinds_of_frames(&received).iter().all(|kind| *kind == FrameKind::Ping), "{received:?}");
}

#[test]
fn ticks_of_members_meet_and_leave_time_for_an_answer() {
    let ms = Duration::from_millis;
    for (now, left) in [(7_000, 1_000), (7_002, 998), (7_125, 875), (7_126, 1_874), (7_999, 1_001)] {
        assert_eq!(until_multiple(crate::types::Moment::ZERO + ms(now), ms(1_000)), ms(left));
    }
}
