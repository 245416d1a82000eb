//! The format of frames. After the handshake everything on a connection is a frame. No I/O here.
//!
//! All numbers are little endian:
//!
//! | bytes | content |
//! | --- | --- |
//! | 4 | length of the rest; with these four bytes at most [`FRAME_BYTES_MAX`] |
//! | 1 | [`FrameKind`] |
//! | 1 | method, or 0 |
//! | 8 | call id: chosen by the caller, and repeated in the response |
//! | 4 | in a request: the time that the caller waits, in milliseconds; else 0 |
//! | rest | payload |
//!
//! The decoder stores only bytes that have arrived. A large length field alone allocates nothing.

use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::{
    Method,
    error::{RequestRefusal, sanitize},
};
use crate::types::limits::FRAME_BYTES_MAX;

/// The bytes before the payload.
pub(super) const HEADER_BYTES: usize = 18;
/// The length field, which doesn't include itself.
const LENGTH_BYTES: usize = 4;
/// The largest payload of a request or a response, in bytes.
pub(crate) const REQUEST_BYTES_MAX: usize = FRAME_BYTES_MAX - HEADER_BYTES;

/// The kind of a frame. The numbers on the wire never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FrameKind {
    Request = 1,
    Response = 2,
    /// The handler refused the request. The payload is a `u16` code and a text.
    Refusal = 3,
    Ping = 4,
    Pong = 5,
    /// The request was not started, because too many are under way.
    Busy = 6,
    /// The request was started, and its effect is unknown. The payload is a text.
    Failed = 7,
}

impl FrameKind {
    const fn from_number(number: u8) -> Option<Self> {
        Some(match number {
            1 => Self::Request,
            2 => Self::Response,
            3 => Self::Refusal,
            4 => Self::Ping,
            5 => Self::Pong,
            6 => Self::Busy,
            7 => Self::Failed,
            _ => return None,
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Frame {
    pub(super) kind: FrameKind,
    pub(super) method: Method,
    pub(super) call_id: u64,
    pub(super) within_ms: u32,
    pub(super) payload: Bytes,
}

/// The bytes are not a frame. The connection is useless then, because it is unknown where the next frame begins.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum FrameError {
    #[error("a frame of {bytes} bytes, the least is {HEADER_BYTES}")]
    TooShort { bytes: usize },
    #[error("a frame of {bytes} bytes, the most is {FRAME_BYTES_MAX}")]
    TooLong { bytes: usize },
    #[error("a frame of unknown kind {kind}")]
    UnknownKind { kind: u8 },
}

/// The result of decoding a buffer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Decoded {
    Frame(Frame),
    /// The next frame is incomplete. The buffer needs at least this many bytes.
    NeedsBytes(usize),
}

impl Frame {
    /// A request. The time that the caller waits is rounded up to milliseconds.
    pub(super) fn request(method: Method, call_id: u64, within: Duration, payload: Bytes) -> Self {
        let within_ms = u32::try_from(within.as_micros().div_ceil(1_000)).unwrap_or(u32::MAX);
        Self { kind: FrameKind::Request, method, call_id, within_ms, payload }
    }

    /// Any other frame.
    pub(super) const fn new(kind: FrameKind, call_id: u64, payload: Bytes) -> Self {
        Self { kind, method: Method(0), call_id, within_ms: 0, payload }
    }

    pub(super) fn refusal(call_id: u64, refusal: &RequestRefusal) -> Self {
        let text = sanitize(&refusal.text);
        let mut payload = BytesMut::with_capacity(2 + text.len());
        payload.put_u16_le(refusal.code);
        payload.put_slice(text.as_bytes());
        Self::new(FrameKind::Refusal, call_id, payload.freeze())
    }

    /// The time that the caller of a request waits.
    pub(super) const fn within(&self) -> Duration {
        Duration::from_millis(self.within_ms as u64)
    }

    /// The length on the wire.
    pub(super) const fn bytes(&self) -> usize {
        HEADER_BYTES + self.payload.len()
    }

    /// Appends everything before the payload.
    pub(super) fn encode_header(&self, buffer: &mut BytesMut) {
        // No frame is larger than FRAME_BYTES_MAX. The peer would refuse the length.
        buffer.put_u32_le(u32::try_from(self.bytes() - LENGTH_BYTES).unwrap_or(u32::MAX));
        buffer.put_u8(self.kind as u8);
        buffer.put_u8(self.method.0);
        buffer.put_u64_le(self.call_id);
        buffer.put_u32_le(self.within_ms);
    }

    /// Takes the first frame out of the buffer, if it is complete.
    ///
    /// The payload shares the buffer's memory. Copy it to keep it for long.
    pub(super) fn decode(buffer: &mut BytesMut) -> Result<Decoded, FrameError> {
        let Some((length, _)) = buffer.split_first_chunk::<LENGTH_BYTES>() else {
            return Ok(Decoded::NeedsBytes(HEADER_BYTES));
        };
        let bytes = (u32::from_le_bytes(*length) as usize).saturating_add(LENGTH_BYTES);
        if bytes < HEADER_BYTES {
            return Err(FrameError::TooShort { bytes });
        }
        if bytes > FRAME_BYTES_MAX {
            return Err(FrameError::TooLong { bytes });
        }
        let Some(&kind) = buffer.get(LENGTH_BYTES) else { return Ok(Decoded::NeedsBytes(bytes)) };
        let kind = FrameKind::from_number(kind).ok_or(FrameError::UnknownKind { kind })?;
        if buffer.len() < bytes {
            return Ok(Decoded::NeedsBytes(bytes));
        }
        let mut frame = buffer.split_to(bytes).freeze();
        frame.advance(LENGTH_BYTES + 1);
        let method = Method(frame.get_u8());
        let call_id = frame.get_u64_le();
        let within_ms = frame.get_u32_le();
        Ok(Decoded::Frame(Self { kind, method, call_id, within_ms, payload: frame }))
    }

    /// The call id of the frame that begins with these bytes. `None` if they are too few.
    pub(super) fn peek_call_id(bytes: &[u8]) -> Option<u64> {
        bytes.get(LENGTH_BYTES + 2..)?.first_chunk().copied().map(u64::from_le_bytes)
    }

    /// Decodes the payload of a refusal. A malformed one is decoded as far as possible.
    pub(super) fn decode_refusal(mut payload: Bytes) -> RequestRefusal {
        let code = if payload.len() >= 2 { payload.get_u16_le() } else { u16::MAX };
        RequestRefusal { code, text: sanitize(&String::from_utf8_lossy(&payload)) }
    }

    #[cfg(any(test, feature = "test-support"))]
    pub(super) fn encode(&self) -> BytesMut {
        let mut buffer = BytesMut::new();
        self.encode_header(&mut buffer);
        buffer.put_slice(&self.payload);
        buffer
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn request_and_refusal_have_the_documented_bytes() {
        let request =
            Frame::request(Method(3), 0x0102, Duration::from_micros(1_500), Bytes::from_static(b"hi"));
        assert_eq!(
            request.encode().as_ref(),
            [16, 0, 0, 0, 1, 3, 2, 1, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, b'h', b'i']
        );
        let refusal = Frame::refusal(9, &RequestRefusal::new(0x0304, "no"));
        assert_eq!(
            refusal.encode().as_ref(),
            [18, 0, 0, 0, 3, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 4, 3, b'n', b'o']
        );
        assert_eq!(Frame::decode_refusal(refusal.payload), RequestRefusal::new(0x0304, "no"));
    }

    #[test]
    fn wrong_length_or_kind_is_refused_before_the_rest_arrives() {
        let decode = |bytes: &[u8]| Frame::decode(&mut BytesMut::from(bytes));
        assert_eq!(decode(&[13, 0, 0, 0]), Err(FrameError::TooShort { bytes: 17 }));
        assert_eq!(decode(&[14, 0, 0, 0]), Ok(Decoded::NeedsBytes(18)));
        let largest = u32::try_from(FRAME_BYTES_MAX - LENGTH_BYTES).unwrap();
        assert_eq!(decode(&largest.to_le_bytes()), Ok(Decoded::NeedsBytes(FRAME_BYTES_MAX)));
        assert_eq!(
            decode(&(largest + 1).to_le_bytes()),
            Err(FrameError::TooLong { bytes: FRAME_BYTES_MAX + 1 })
        );
        assert!(matches!(decode(&[255; 4]), Err(FrameError::TooLong { .. })));
        assert_eq!(decode(&[14, 0, 0, 0, 8]), Err(FrameError::UnknownKind { kind: 8 }));
    }

    #[test]
    fn malformed_refusal_is_decoded_as_far_as_possible() {
        assert_eq!(Frame::decode_refusal(Bytes::from_static(&[1])).code, u16::MAX);
        let refusal = Frame::decode_refusal(Bytes::from_static(&[1, 0, b'a', b'\n', 0xff, b'b']));
        assert_eq!(refusal, RequestRefusal::new(1, "a \u{fffd}b"));
        let long = Frame::refusal(1, &RequestRefusal::new(1, "é".repeat(10_000)));
        assert_eq!(long.payload.len(), 2 + crate::types::limits::REFUSAL_TEXT_BYTES_MAX);
    }

    fn frames() -> impl Strategy<Value = Vec<Frame>> {
        let frame =
            (1u8..=7, any::<u8>(), any::<u64>(), any::<u32>(), prop::collection::vec(any::<u8>(), 0..300))
                .prop_map(|(kind, method, call_id, within_ms, payload)| Frame {
                    kind: FrameKind::from_number(kind).unwrap(),
                    method: Method(method),
                    call_id,
                    within_ms,
                    payload: payload.into(),
                });
        prop::collection::vec(frame, 0..12)
    }

    proptest! {
        #[test]
        fn frames_are_decoded_however_the_bytes_are_split(frames in frames(), chunk_bytes in 1usize..50) {
            let wire: Vec<u8> = frames.iter().flat_map(|frame| frame.encode().to_vec()).collect();
            let (mut buffer, mut decoded) = (BytesMut::new(), Vec::new());
            for chunk in wire.chunks(chunk_bytes) {
                buffer.put_slice(chunk);
                while let Decoded::Frame(frame) = Frame::decode(&mut buffer).unwrap() {
                    decoded.push(frame);
                }
            }
            prop_assert!(buffer.is_empty());
            prop_assert_eq!(decoded, frames);
        }

        /// Random bytes are an error or an incomplete frame. They never cause a panic, or a request for too many bytes.
        #[test]
        fn random_bytes_never_need_more_than_the_largest_frame(
            bytes in prop::collection::vec(any::<u8>(), 0..200)
        ) {
            let mut buffer = BytesMut::from(&bytes[..]);
            loop {
                let capacity = buffer.capacity();
                match Frame::decode(&mut buffer) {
                    Ok(Decoded::Frame(frame)) => prop_assert!(frame.bytes() <= FRAME_BYTES_MAX),
                    Ok(Decoded::NeedsBytes(needed)) => {
                        prop_assert!(needed <= FRAME_BYTES_MAX && needed > buffer.len());
                        prop_assert_eq!(buffer.capacity(), capacity);
                        break;
                    }
                    Err(_) => break,
                }
            }
        }
    }
}
