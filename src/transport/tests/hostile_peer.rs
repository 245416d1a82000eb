//! Tests with peers that violate the protocol. They must not affect other peers.

use std::{io, sync::Mutex as StdMutex};

use bytes::BytesMut;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

use super::{
    super::frame_codec::{Decoded, Frame, FrameKind},
    *,
};
use crate::types::limits::REQUESTS_IN_FLIGHT_MAX;

/// The shortest timeouts that work on a loaded test machine.
fn short_timeouts() -> TcpSettings {
    TcpSettings {
        handshake_timeout: Duration::from_millis(150),
        write_timeout: Duration::from_millis(150),
        keepalive_interval: Duration::from_millis(150),
        client_keepalive_interval: Duration::from_millis(150),
        callee_keepalive_interval: Duration::from_millis(150),
        ..fast_settings()
    }
}

pub(super) async fn server(handler: Arc<TestHandler>, settings: TcpSettings) -> TcpTransport {
    let server =
        TcpTransport::bind("127.0.0.1:0", fixed_identity(member("server", 1, 1)), settings).await.unwrap();
    server.serve(handler);
    server
}

async fn connect(server: &TcpTransport) -> TcpStream {
    TcpStream::connect(server.address().unwrap()).await.unwrap()
}

/// Waits until the other side closes the connection. Returns everything that it has sent.
pub(super) async fn read_until_closed(stream: &mut TcpStream) -> Vec<u8> {
    let mut received = Vec::new();
    // The connection may also end with a reset.
    let _ = with_timeout(stream.read_to_end(&mut received)).await;
    received
}

/// A connection after the handshake, on which a test can send anything.
pub(super) async fn connect_with_handshake(server: &TcpTransport) -> TcpStream {
    let mut stream = connect(server).await;
    stream.write_all(&handshake::encode_hello(&client(), ConnectionClass::Control)).await.unwrap();
    with_timeout(framed::read_handshake_message(&mut stream)).await.unwrap();
    stream
}

fn request(method: Method, call: u64) -> Vec<u8> {
    Frame::request(method, call, LONG, Bytes::from_static(b"x")).encode().to_vec()
}

pub(super) async fn next_frame(stream: &mut TcpStream, buffer: &mut BytesMut) -> Frame {
    loop {
        if let Decoded::Frame(frame) = Frame::decode(buffer).unwrap() {
            if frame.kind == FrameKind::Ping {
                continue;
            }
            return frame;
        }
        assert_ne!(with_timeout(stream.read_buf(buffer)).await.unwrap(), 0, "closed");
    }
}

/// The warnings and errors that were logged.
#[derive(Clone, Default)]
pub(super) struct Log(Arc<StdMutex<Vec<u8>>>);

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Log {
    #[cfg(feature = "tls")]
    pub(super) fn text(&self) -> String {
        String::from_utf8_lossy(&self.0.lock().unwrap()).into_owned()
    }

    fn lines(&self) -> usize {
        self.0.lock().unwrap().iter().filter(|byte| **byte == b'\n').count()
    }

    /// Records what this thread logs until the guard is dropped. The runtimes of these tests have only one thread.
    pub(super) fn record(&self) -> tracing::subscriber::DefaultGuard {
        // While there is only one subscriber, another thread that logs a message first turns that message off for all.
        static SECOND: std::sync::OnceLock<tracing::Dispatch> = std::sync::OnceLock::new();
        SECOND.get_or_init(|| tracing::Dispatch::new(tracing_subscriber::registry()));
        let log = self.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(tracing::Level::WARN)
            .with_ansi(false)
            .with_writer(move || log.clone())
            .finish();
        tracing::subscriber::set_default(subscriber)
    }
}

#[tokio::test]
async fn other_protocols_are_closed_with_one_log_line_and_other_callers_are_served() {
    let handler = TestHandler::new();
    let server = server(handler.clone(), fast_settings()).await;
    let tls: &[u8] = &[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3, 7, 7, 7, 7];
    let mut endless_hello = handshake::MAGIC.to_vec();
    endless_hello.extend([1, 1, 0, 1, 0, 0xff, 0xff, 0xff, 0xff]);
    let mut wrong_kind = handshake::encode_welcome(&client(), FORMAT_VERSION);
    wrong_kind.extend([0; 8]);
    let cut_short = handshake::encode_hello(&client(), ConnectionClass::Control);
    let callers: [(&str, &[u8]); 7] = [
        ("a browser", b"GET / HTTP/1.1\r\nHost: leasehold\r\n\r\n"),
        ("a TLS client", tls),
        ("random bytes", &[0xa7; 5_000]),
        ("a hello of 4 GiB", &endless_hello),
        ("a welcome for a hello", &wrong_kind),
        ("half a hello", &cut_short[..20]),
        ("no bytes", b""),
    ];
    for (caller, bytes) in callers {
        let log = Log::default();
        let _recording = log.record();
        let mut stream = connect(&server).await;
        // The server may close before all is written.
        let _ = stream.write_all(bytes).await;
        if bytes.len() < 30 {
            let _ = stream.shutdown().await;
        }
        let received = read_until_closed(&mut stream).await;
        assert!(received.is_empty() || received.starts_with(&handshake::MAGIC), "{caller}: {received:?}");
        assert!(log.lines() <= 1, "{caller}: {:?}", log.0);
    }
    assert_eq!(handler.started(), 0);
    let caller = TcpTransport::caller(fixed_identity(client()), fast_settings());
    echo(&caller, &peer_of(&server)).await.unwrap();
}

#[tokio::test]
async fn silent_and_slow_callers_are_closed_after_the_handshake_timeout() {
    let server = server(TestHandler::new(), short_timeouts()).await;
    let log = Log::default();
    let _recording = log.record();
    let mut silent = connect(&server).await;
    let (mut reader, mut writer) = connect(&server).await.into_split();
    let send_slowly = async {
        for byte in handshake::encode_hello(&client(), ConnectionClass::Control) {
            if writer.write_all(&[byte]).await.is_err() {
                break;
            }
            crate::runtime::sleep(Duration::from_millis(20)).await;
        }
    };
    let received_slowly = async {
        let mut received = Vec::new();
        let _ = with_timeout(reader.read_to_end(&mut received)).await;
        received
    };
    let (received, received_slowly, ()) =
        tokio::join!(read_until_closed(&mut silent), received_slowly, send_slowly);
    assert!(received.is_empty() && received_slowly.is_empty());
    // The same host and the same reason.
    assert_eq!(log.lines(), 1, "{:?}", log.0);
}

/// The test settings with these quotas.
fn with_quotas(quotas: Quotas) -> TcpSettings {
    TcpSettings { quotas, ..fast_settings() }
}

/// Calls until there is a response.
async fn until_served(caller: &TcpTransport, server: &TcpTransport) {
    with_timeout(async {
        while echo(caller, &peer_of(server)).await.is_err() {
            // A call that fails at once never waits, and the connection's task needs this thread.
            tokio::task::yield_now().await;
        }
    })
    .await;
}

/// A client with another name is served.
async fn assert_other_client_is_served(server: &TcpTransport) {
    let another = LocalIdentity { agent: AgentName::new("another").unwrap(), ..client() };
    echo(&TcpTransport::caller(fixed_identity(another), fast_settings()), &peer_of(server)).await.unwrap();
}

#[tokio::test]
async fn silent_callers_take_a_limited_number_of_handshakes() {
    let quotas = Quotas { handshakes: 7, handshakes_per_host: 5, ..Quotas::default() };
    let settings = TcpSettings { handshake_timeout: LONG, ..with_quotas(quotas) };
    let server = server(TestHandler::new(), settings).await;
    let mut callers = Vec::new();
    for _ in 0..quotas.handshakes_per_host {
        callers.push(connect(&server).await);
    }
    // This one is closed at once, and not after the handshake timeout.
    let mut one_more = connect(&server).await;
    assert!(read_until_closed(&mut one_more).await.is_empty());
    // When one of them leaves, another caller is accepted.
    drop(callers.pop());
    let caller = TcpTransport::caller(fixed_identity(client()), fast_settings());
    until_served(&caller, &server).await;
}

#[tokio::test]
async fn client_with_too_many_connections_is_rejected_and_others_are_served() {
    let quotas = Quotas { connections_per_peer: 3, ..Quotas::default() };
    let server = server(TestHandler::new(), with_quotas(quotas)).await;
    let mut connections = Vec::new();
    for _ in 0..quotas.connections_per_peer {
        connections.push(connect_with_handshake(&server).await);
    }
    let caller = TcpTransport::caller(fixed_identity(client()), fast_settings());
    let reason = not_sent_reason(echo(&caller, &peer_of(&server)).await);
    assert!(
        matches!(reason, NotSentReason::Rejected { code: RejectionCode::TooManyConnections, .. }),
        "{reason}"
    );
    assert!(reason.to_string().contains("connections_per_peer"), "{reason}");
    assert_other_client_is_served(&server).await;
    drop(connections);
    until_served(&caller, &server).await;
}

#[tokio::test]
async fn frames_of_clients_are_limited_by_their_quota() {
    let server = server(TestHandler::new(), with_quotas(Quotas::default())).await;
    let caller = TcpTransport::caller(fixed_identity(client()), fast_settings());
    let send = async |bytes| {
        caller
            .call(&peer_of(&server), ConnectionClass::Control, ECHO, Bytes::from(vec![7; bytes]), LONG)
            .await
    };
    let frame_bytes_max = Quotas::default().request_bytes;
    assert_eq!(send(frame_bytes_max - 64).await.unwrap().len(), frame_bytes_max - 64);
    assert!(matches!(
        no_response_reason(send(frame_bytes_max).await),
        NoResponseReason::ConnectionLost { .. }
    ));
    // Members have no such quota, because log entries and snapshots are larger.
    let member = TcpTransport::caller(fixed_identity(member("other", 2, 1)), fast_settings());
    let large = Bytes::from(vec![7; 4 * frame_bytes_max]);
    member.call(&peer_of(&server), ConnectionClass::Control, ECHO, large, LONG).await.unwrap();
}

#[tokio::test]
async fn responses_fail_when_a_client_does_not_read_them() {
    const LARGE: usize = 4 << 20;
    // The quota is enough for two responses.
    let quotas = Quotas { response_bytes_per_peer: 10 << 20, request_bytes: 8 << 20, ..Quotas::default() };
    let handler = TestHandler::new();
    let server = server(handler.clone(), TcpSettings { write_timeout: LONG, ..with_quotas(quotas) }).await;
    let mut stream = connect_with_handshake(&server).await;
    let large = |call| Frame::request(ECHO, call, LONG, Bytes::from(vec![0; LARGE])).encode();
    for call in 0..8 {
        with_timeout(stream.write_all(&large(call))).await.unwrap();
    }
    handler.wait_for_started(8).await;
    let mut buffer = BytesMut::new();
    let mut kinds = Vec::new();
    for _ in 0..8 {
        kinds.push(next_frame(&mut stream, &mut buffer).await.kind);
    }
    let failed = kinds.iter().filter(|kind| **kind == FrameKind::Failed).count();
    assert!((1..=6).contains(&failed), "{kinds:?}");
    // After the client has read them, it gets responses again.
    stream.write_all(&large(9)).await.unwrap();
    assert_eq!(next_frame(&mut stream, &mut buffer).await.kind, FrameKind::Response);
}

#[tokio::test]
async fn caller_with_a_newer_protocol_version_is_rejected() {
    let server = server(TestHandler::new(), fast_settings()).await;
    let mut hello = handshake::encode_hello(&client(), ConnectionClass::Control);
    hello[9..13].copy_from_slice(&[70, 0, 90, 0]);
    let mut stream = connect(&server).await;
    stream.write_all(&hello).await.unwrap();
    let received = read_until_closed(&mut stream).await;
    let (header, body) = handshake::HandshakeHeader::split(&received).unwrap();
    let reason = handshake::check_reply(&client(), &header, body).unwrap_err();
    assert!(matches!(reason, NotSentReason::Rejected { code: RejectionCode::Version, .. }), "{reason}");
    assert!(reason.to_string().contains("70 to 90"), "{reason}");
}

#[tokio::test]
async fn malformed_frame_ends_only_its_connection() {
    let handler = TestHandler::new();
    let server = server(handler.clone(), fast_settings()).await;
    let caller = TcpTransport::caller(fixed_identity(client()), fast_settings());
    let peer = peer_of(&server);
    let other =
        caller.call(&peer, ConnectionClass::Control, WAIT_FOR_GATE, Bytes::from_static(b"other"), LONG);
    let send_malformed_frames = async {
        handler.wait_for_started(1).await;
        let answer = Frame::new(FrameKind::Response, 1, Bytes::new()).encode();
        let frames: [(&str, &[u8]); 4] = [
            ("a frame of 4 GiB", &[0xff; 40]),
            ("a frame of no length", &[0; 40]),
            ("an unknown kind", &[14, 0, 0, 0, 99, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
            ("an answer from a caller", &answer),
        ];
        for (what, bytes) in frames {
            let mut stream = connect_with_handshake(&server).await;
            stream.write_all(bytes).await.unwrap();
            assert!(read_until_closed(&mut stream).await.is_empty(), "{what}");
        }
        handler.gate.add_permits(1);
    };
    let (other, ()) = tokio::join!(other, send_malformed_frames);
    assert_eq!(other.unwrap(), "other");
    assert_eq!(handler.started(), 1);
}

#[tokio::test]
async fn requests_beyond_the_limit_are_answered_with_busy() {
    const FLOOD: usize = 3_000;
    let handler = TestHandler::new();
    let server = server(handler.clone(), fast_settings()).await;
    let mut stream = connect_with_handshake(&server).await;
    let flood: Vec<u8> = (0..FLOOD as u64).flat_map(|call| request(WAIT_FOR_GATE, call)).collect();
    with_timeout(stream.write_all(&flood)).await.unwrap();
    let mut buffer = BytesMut::new();
    for call in REQUESTS_IN_FLIGHT_MAX..FLOOD {
        let frame = next_frame(&mut stream, &mut buffer).await;
        assert_eq!((frame.kind, frame.call_id), (FrameKind::Busy, call as u64));
    }
    assert_eq!(handler.started(), REQUESTS_IN_FLIGHT_MAX);
    // It still answers pings, and completes the requests that have started.
    stream.write_all(&Frame::new(FrameKind::Ping, 77, Bytes::new()).encode()).await.unwrap();
    let pong = next_frame(&mut stream, &mut buffer).await;
    assert_eq!((pong.kind, pong.call_id), (FrameKind::Pong, 77));
    handler.gate.add_permits(REQUESTS_IN_FLIGHT_MAX);
    for _ in 0..REQUESTS_IN_FLIGHT_MAX {
        assert_eq!(next_frame(&mut stream, &mut buffer).await.kind, FrameKind::Response);
    }
}

#[tokio::test]
async fn caller_that_reads_no_responses_is_closed() {
    let handler = TestHandler::new();
    let server = server(handler.clone(), short_timeouts()).await;
    let mut stream = connect_with_handshake(&server).await;
    let large = Frame::request(ECHO, 1, LONG, Bytes::from(vec![0; 256 * 1024])).encode();
    let sent = with_timeout(async {
        let mut sent = 0;
        while stream.write_all(&large).await.is_ok() {
            sent += 1;
        }
        sent
    })
    .await;
    // The send queue (32 MiB) and the socket buffers have no room for more.
    assert!(sent < 400, "{sent}");
    assert!(handler.started() <= sent + 1);
}

#[tokio::test]
async fn requests_end_when_their_connection_is_lost() {
    let handler = TestHandler::new();
    let server = server(handler.clone(), fast_settings()).await;
    let mut stream = connect_with_handshake(&server).await;
    stream.write_all(&request(WAIT_FOR_GATE, 1)).await.unwrap();
    handler.wait_for_started(1).await;
    let references = Arc::strong_count(&handler);
    drop(stream);
    with_timeout(async {
        // The request and the connection release the handler.
        while Arc::strong_count(&handler) > references - 2 {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

/// A server that handles each connection with this function.
pub(super) async fn start_server<F, Handling>(handle: F) -> Peer
where
    F: Fn(TcpStream) -> Handling + Send + 'static,
    Handling: Future<Output = ()> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    crate::runtime::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            crate::runtime::spawn(handle(stream));
        }
    });
    Peer { address, node: None }
}

pub(super) async fn accept_handshake(mut stream: TcpStream) -> TcpStream {
    framed::read_handshake_message(&mut stream).await.unwrap();
    stream.write_all(&handshake::encode_welcome(&member("server", 6, 0), FORMAT_VERSION)).await.unwrap();
    stream
}

#[tokio::test]
async fn call_fails_as_not_sent_when_the_server_has_another_protocol() {
    let mail_server = start_server(|mut stream| async move {
        let _ = stream.write_all(b"220 mail_server.example ESMTP at your service\r\n").await;
        let _ = read_until_closed(&mut stream).await;
    });
    let silent_server = start_server(|mut stream| async move { drop(read_until_closed(&mut stream).await) });
    let caller = TcpTransport::caller(fixed_identity(client()), short_timeouts());
    for (peer, hint) in [(mail_server.await, "first bytes"), (silent_server.await, "no answer to the hello")]
    {
        let reason = not_sent_reason(echo(&caller, &peer).await);
        assert!(matches!(reason, NotSentReason::Handshake { .. }), "{reason}");
        assert!(reason.to_string().contains(hint), "{reason}");
    }
}

#[tokio::test]
async fn peer_that_has_accepted_is_queued_when_another_handshake_succeeds() {
    let settings = TcpSettings { handshake_timeout: LONG, ..TcpSettings::default() };
    let caller = TcpTransport::caller(fixed_identity(client()), settings);
    let try_once = async || {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let late = Peer { address: listener.local_addr().unwrap().to_string(), node: None };
        let other = start_server(|stream| async { drop(accept_handshake(stream).await) }).await;

        let observe = async {
            let (stream, _) = listener.accept().await.unwrap();
            stream.peek(&mut [0]).await.unwrap();
            assert_eq!(caller.handshake_state(&late.address), HandshakeState::Open);

            let _unanswered = echo(&caller, &other).await;
            caller.handshake_state(&late.address) == HandshakeState::Queued
        };
        tokio::join!(observe, echo(&caller, &late)).0
    };

    // On a busy machine, the success may come too late, or be too old when the test looks.
    with_timeout(async { while !try_once().await {} }).await;
}

#[tokio::test]
async fn unreachable_address_fails_calls_at_once_and_is_retried_after_a_wait() {
    let unused = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().to_string();
    let settings = TcpSettings { backoff_min: LONG, backoff_max: LONG, ..TcpSettings::default() };
    let caller = TcpTransport::caller(fixed_identity(client()), settings);
    let peer = Peer { address: unused.clone(), node: None };
    let first = not_sent_reason(echo(&caller, &peer).await);
    assert!(matches!(first, NotSentReason::Unreachable { .. }), "{first}");
    // A server listens now, but calls still fail with the first reason until the wait is over.
    let listener = TcpListener::bind(&unused).await.unwrap();
    for _ in 0..3 {
        assert_eq!(not_sent_reason(echo(&caller, &peer).await), first);
        let connected = crate::runtime::timeout(Duration::from_millis(20), listener.accept()).await;
        assert!(connected.is_err());
    }
    let nowhere = Peer { address: "no port".to_owned(), node: None };
    let reason = not_sent_reason(echo(&caller, &nowhere).await);
    assert!(
        matches!(reason, NotSentReason::Unresolved { .. })
            && reason.to_string().contains("can't be resolved"),
        "{reason}"
    );
}

#[tokio::test]
async fn server_that_closes_every_connection_is_retried_after_a_wait() {
    let connections = watch::Sender::new(0);
    let counted = connections.clone();
    let peer = start_server(move |stream| {
        counted.send_modify(|count| *count += 1);
        async move { drop(accept_handshake(stream).await) }
    })
    .await;
    let settings = TcpSettings { backoff_min: LONG, backoff_max: LONG, ..TcpSettings::default() };
    let caller = TcpTransport::caller(fixed_identity(client()), settings);
    with_timeout(async {
        for _ in 0..100 {
            echo(&caller, &peer).await.unwrap_err();
        }
    })
    .await;
    assert_eq!(*connections.borrow(), 1);
}

#[tokio::test]
async fn silent_server_is_detected_by_ping() {
    let peer =
        start_server(
            |stream| async move { drop(read_until_closed(&mut accept_handshake(stream).await).await) },
        )
        .await;
    let caller = TcpTransport::caller(fixed_identity(client()), short_timeouts());
    let NoResponseReason::ConnectionLost { detail } =
        no_response_reason(with_timeout(echo(&caller, &peer)).await)
    else {
        panic!("expected a lost connection")
    };
    assert!(detail.contains("ping"), "{detail}");
}

#[tokio::test]
async fn responses_without_a_call_are_ignored() {
    let peer = start_server(|stream| async move {
        let mut stream = accept_handshake(stream).await;
        let request = next_frame(&mut stream, &mut BytesMut::new()).await;
        for call in [request.call_id + 1, 0, u64::MAX, request.call_id, request.call_id] {
            let payload = Bytes::copy_from_slice(&call.to_le_bytes());
            stream.write_all(&Frame::new(FrameKind::Response, call, payload).encode()).await.unwrap();
        }
        read_until_closed(&mut stream).await;
    })
    .await;
    let caller = TcpTransport::caller(fixed_identity(client()), fast_settings());
    let answer = with_timeout(echo(&caller, &peer)).await.unwrap();
    assert_eq!(answer, 1u64.to_le_bytes().as_slice(), "the response with the call's id");
}

#[tokio::test]
async fn call_fails_as_unknown_when_the_response_is_malformed() {
    for bytes in [&[0xff; 40][..], &request(ECHO, 1)] {
        let bytes = bytes.to_vec();
        let peer = start_server(move |stream| {
            let bytes = bytes.clone();
            async move {
                let mut stream = accept_handshake(stream).await;
                next_frame(&mut stream, &mut BytesMut::new()).await;
                stream.write_all(&bytes).await.unwrap();
                read_until_closed(&mut stream).await;
            }
        })
        .await;
        let caller = TcpTransport::caller(fixed_identity(client()), fast_settings());
        let reason = no_response_reason(with_timeout(echo(&caller, &peer)).await);
        assert!(matches!(reason, NoResponseReason::ConnectionLost { .. }), "{reason}");
    }
}

#[tokio::test]
async fn idle_connection_is_closed_and_the_next_call_connects_again() {
    let settings = TcpSettings {
        callee_keepalive_interval: Duration::from_millis(10),
        idle_timeout: Duration::from_millis(30),
        ..fast_settings()
    };
    // The interval is so short that a loaded machine may also close a connection that isn't idle. The test allows that.
    let connections = watch::Sender::new(0);
    let closed = watch::Sender::new(0);
    let counted = (connections.clone(), closed.clone());
    let peer = start_server(move |stream| {
        counted.0.send_modify(|count| *count += 1);
        let closed = counted.1.clone();
        async move {
            let mut stream = accept_handshake(stream).await;
            let mut buffer = BytesMut::new();
            let request = next_frame(&mut stream, &mut buffer).await;
            let answer = Frame::new(FrameKind::Response, request.call_id, request.payload);
            let _ = stream.write_all(&answer.encode()).await;
            while stream.write_all(&Frame::new(FrameKind::Ping, 0, Bytes::new()).encode()).await.is_ok() {
                crate::runtime::sleep(Duration::from_millis(5)).await;
            }
            closed.send_modify(|count| *count += 1);
        }
    })
    .await;
    let caller = TcpTransport::caller(fixed_identity(client()), settings);
    with_timeout(echo(&caller, &peer)).await.unwrap();
    with_timeout(closed.subscribe().wait_for(|count| *count == 1)).await.unwrap();
    with_timeout(echo(&caller, &peer)).await.unwrap();
    assert_eq!(*connections.borrow(), 2);
}
