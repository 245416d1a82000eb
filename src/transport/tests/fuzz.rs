//! Bytes that an unknown peer may send: the fuzz targets `frames` and `handshake` (feature `test-support`).

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::BytesMut;
use tokio::io::{AsyncRead, ReadBuf};

#[cfg(feature = "tls")]
pub(crate) use super::tls::fuzz::credentials;
use super::{
    ConnectionClass, LocalIdentity, Role,
    error::NotSentReason,
    frame_codec::{Frame, FrameKind, HEADER_BYTES},
    framed::{self, Buffers, FrameReader, ReadError, ReadEvent},
    handshake::{self, HandshakeHeader, HandshakeRejection},
};
use crate::{
    codec::{self, FORMAT_VERSION},
    testing::fuzz::Choices,
    types::{
        AgentName, ClusterId, NodeId,
        limits::{FRAME_BYTES_MAX, HANDSHAKE_BYTES_MAX, REFUSAL_TEXT_BYTES_MAX, SOCKET_BATCH_BYTES},
    },
};

/// A stream whose bytes arrive in chunks. The choices determine the length of each chunk.
struct ChunkedStream<'a> {
    bytes: &'a [u8],
    lengths: Choices<'a>,
}

impl AsyncRead for ChunkedStream<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let length = match self.lengths.byte() {
            0 => usize::MAX,
            few @ 1..=127 => usize::from(few),
            many => usize::from(many - 127) * 512,
        };
        let (chunk, rest) = self.bytes.split_at(length.min(self.bytes.len()).min(buffer.remaining()));
        buffer.put_slice(chunk);
        self.bytes = rest;
        Poll::Ready(Ok(()))
    }
}

/// The reader returns exactly the frames that have arrived, however they are split, and an error for other bytes. Its
/// buffer is little larger than the bytes that have arrived.
pub(crate) fn frames(bytes: &[u8]) {
    let mut choices = Choices::new(bytes);
    let lengths = usize::from(choices.byte());
    let buffers = if lengths % 2 == 0 { Buffers::Kept } else { Buffers::Freed };
    let lengths = Choices::new(choices.bytes(lengths));
    let wire = choices.rest();
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_time().build() else { return };
    runtime.block_on(async {
        let stream = ChunkedStream { bytes: wire, lengths };
        let mut reader = FrameReader::new(stream, buffers, Duration::from_secs(3600));
        let mut decoded_bytes = 0;
        loop {
            let next = reader.next().await;
            let (buffered, capacity) = (reader.buffer.len(), reader.buffer.capacity());
            assert!(
                capacity <= 4 * (buffered + SOCKET_BATCH_BYTES)
                    && buffered <= FRAME_BYTES_MAX + 2 * SOCKET_BATCH_BYTES,
                "the buffer has {buffered} bytes and a capacity of {capacity}"
            );
            match next {
                Ok(ReadEvent::Frame(frame)) => {
                    check_frame(&frame, &wire[decoded_bytes..decoded_bytes + frame.bytes()]);
                    decoded_bytes += frame.bytes();
                }
                Ok(ReadEvent::KeepaliveTick { .. } | ReadEvent::LargeFrameBegins { .. }) => {}
                Err(ReadError::Closed) => {
                    assert_eq!(decoded_bytes, wire.len(), "some bytes were ignored");
                    break;
                }
                Err(ReadError::ClosedInFrame) => {
                    check_incomplete_frame(&wire[decoded_bytes..]);
                    break;
                }
                Err(ReadError::Malformed(_)) => {
                    let mut rest = BytesMut::from(&wire[decoded_bytes..]);
                    assert!(Frame::decode(&mut rest).is_err(), "a valid frame was refused");
                    break;
                }
                Err(error) => {
                    assert!(matches!(error, ReadError::Silent { .. }), "{error}");
                    break;
                }
            }
        }
    });
}

/// The reader has waited for the rest of these bytes, so they must be the start of a valid frame.
fn check_incomplete_frame(start: &[u8]) {
    assert!(!start.is_empty(), "the connection ended between two frames");
    if let Some((length, rest)) = start.split_first_chunk::<4>() {
        let bytes = u64::from(u32::from_le_bytes(*length)) + 4;
        assert!(
            (HEADER_BYTES as u64..=FRAME_BYTES_MAX as u64).contains(&bytes),
            "the reader has waited for a frame of {bytes} bytes"
        );
        assert!(
            rest.first().is_none_or(|kind| (1..=7).contains(kind)),
            "the reader has waited for a frame of kind {rest:?}"
        );
    }
}

/// Checks a frame that was decoded from these bytes.
fn check_frame(frame: &Frame, bytes: &[u8]) {
    assert!(frame.bytes() <= FRAME_BYTES_MAX, "a frame of {} bytes was accepted", frame.bytes());
    assert!(frame.encode() == bytes, "the frame is encoded differently");
    if frame.kind == FrameKind::Refusal {
        let refusal = Frame::decode_refusal(frame.payload.clone());
        assert!(refusal.text.len() <= REFUSAL_TEXT_BYTES_MAX && !refusal.text.contains(char::is_control));
        let encoded = Frame::refusal(frame.call_id, &refusal);
        assert_eq!(Frame::decode_refusal(encoded.payload), refusal);
    }
}

fn random_identity(choices: &mut Choices<'_>) -> Option<LocalIdentity> {
    let flags = choices.byte();
    Some(LocalIdentity {
        cluster_name: None,
        cluster: (flags & 1 != 0).then(|| ClusterId::from_bits(u128::from(flags >> 4))),
        node: (flags & 2 != 0).then(|| NodeId::from_bits(u64::from(flags >> 4))),
        role: match flags & 14 {
            6 | 14 => Role::Member,
            8.. => Role::Reader,
            _ => Role::Client,
        },
        agent: AgentName::new("agent-a").ok()?,
        version: FORMAT_VERSION,
    })
}

/// A handshake message is either refused, or decoded to an identity that both sides agree on.
pub(crate) fn handshake(bytes: &[u8]) {
    let mut choices = Choices::new(bytes);
    let Some(ours) = random_identity(&mut choices) else { return };
    if choices.chance(16) {
        return handshake_of_two_agents(&ours, &mut choices);
    }
    let lengths = choices.below(16);
    let lengths = Choices::new(choices.bytes(lengths));
    let message = choices.rest();
    let mut stream = ChunkedStream { bytes: message, lengths };
    // The stream is always ready, so this never waits.
    let read = futures_util::FutureExt::now_or_never(framed::read_handshake_message(&mut stream));
    let Some(Ok((header, body))) = read else { return };
    assert!(
        body.len() + handshake::HEADER_BYTES <= HANDSHAKE_BYTES_MAX,
        "a message with a body of {} bytes was accepted",
        body.len()
    );
    assert!(message[handshake::HEADER_BYTES..].starts_with(&body), "the body has other bytes");
    match handshake::check_hello(&ours, &header, &body, "remote") {
        Ok(caller) => {
            assert!(codec::is_supported(caller.version));
            assert!(caller.role != Role::Member || caller.node.is_some());
            assert!(ours.cluster.is_none() || caller.cluster.is_none() || ours.cluster == caller.cluster);
            let theirs = LocalIdentity {
                cluster_name: None,
                cluster: caller.cluster,
                node: caller.node,
                role: caller.role,
                agent: caller.agent.clone(),
                version: caller.version,
            };
            let encoded = handshake::encode_hello(&theirs, caller.class);
            let decoded = HandshakeHeader::split(&encoded)
                .map(|(header, body)| handshake::check_hello(&ours, &header, body, "remote"));
            assert_eq!(decoded, Ok(Ok(caller)), "the hello is decoded differently");
        }
        Err(rejection) => check_rejection(&ours, &rejection),
    }
    match handshake::check_reply(&ours, &header, &body) {
        Ok(callee) => {
            assert!(codec::is_supported(callee.version));
            assert!(ours.cluster.is_none() || callee.cluster.is_none() || ours.cluster == callee.cluster);
        }
        Err(NotSentReason::Rejected { text, .. }) => {
            assert!(text.len() <= REFUSAL_TEXT_BYTES_MAX && !text.contains(char::is_control));
        }
        Err(_) => {}
    }
}

/// A rejection has a bounded size, and the caller can decode it.
fn check_rejection(ours: &LocalIdentity, rejection: &HandshakeRejection) {
    let bytes = rejection.encode();
    assert!(bytes.len() <= HANDSHAKE_BYTES_MAX, "a rejection of {} bytes", bytes.len());
    let decoded =
        HandshakeHeader::split(&bytes).map(|(header, body)| handshake::check_reply(ours, &header, body));
    assert!(
        matches!(&decoded, Ok(Err(NotSentReason::Rejected { code, .. })) if *code == rejection.code),
        "{rejection} is decoded as {decoded:?}"
    );
}

/// Two agents accept each other, unless they belong to different clusters.
fn handshake_of_two_agents(callee: &LocalIdentity, choices: &mut Choices<'_>) {
    let (Some(caller), Some(class)) = (random_identity(choices), ConnectionClass::ALL.get(choices.below(3)))
    else {
        return;
    };
    let hello = handshake::encode_hello(&caller, *class);
    let accepted = HandshakeHeader::split(&hello)
        .map(|(header, body)| handshake::check_hello(callee, &header, body, ""));
    let other_cluster =
        callee.cluster.is_some() && caller.cluster.is_some() && callee.cluster != caller.cluster;
    match accepted {
        Ok(Ok(accepted)) => {
            assert!(!other_cluster, "a caller of another cluster was accepted");
            assert_eq!(
                (accepted.cluster, accepted.node, accepted.class),
                (caller.cluster, caller.node, *class)
            );
            let welcome = handshake::encode_welcome(callee, accepted.version);
            let decoded = HandshakeHeader::split(&welcome)
                .map(|(header, body)| handshake::check_reply(&caller, &header, body));
            assert!(
                matches!(&decoded, Ok(Ok(found)) if (found.cluster, found.node) == (callee.cluster, callee.node)),
                "the welcome is decoded as {decoded:?}"
            );
        }
        Ok(Err(rejection)) => {
            assert!(other_cluster, "{rejection}");
            check_rejection(&caller, &rejection);
        }
        Err(malformed) => assert!(other_cluster, "{malformed}"),
    }
}
