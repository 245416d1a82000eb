//! Finds the requests of a replica that contain a fencing token. Pure: time is a parameter.
//!
//! Such a request belongs to a holder's work, and is probably a write. Nearly every protocol sends a number as decimal text or as eight
//! bytes, and tokens are too large to occur by chance. Encryption, compression and the border between two frames hide a token.

use std::{ops::Range, time::Duration};

/// A holder may send its token before the observer has seen the grant. So this many tokens count, from a known token.
const TOKENS_AHEAD: u64 = 1 << 32;
/// The frames of one request follow each other within this time. It separates requests that get no answer.
const FRAME_GAP_MAX: Duration = Duration::from_millis(150);

#[derive(Clone, Copy)]
struct LastRequest {
    /// The replica's port.
    port: u16,
    at: Duration,
    is_answered: bool,
}

#[derive(Default)]
pub(crate) struct TokenRequests {
    tokens: Range<u64>,
    last: Option<LastRequest>,
    /// The number of those that have reached the service.
    pub(crate) count: u64,
}

impl TokenRequests {
    /// From now on, only this token and later tokens count.
    pub(crate) fn search_from(&mut self, token: u64) {
        self.tokens = token..token.saturating_add(TOKENS_AHEAD);
    }

    pub(super) fn has_token(&self, frame: &[u8]) -> bool {
        // Without `--service-faults`, no search begins.
        let Some(exponent) = self.tokens.start.checked_ilog10() else { return false };

        let decimal = frame
            .split(|byte| !byte.is_ascii_digit())
            .flat_map(|digits| digits.windows(exponent as usize + 1))
            .filter_map(|digits| std::str::from_utf8(digits).ok()?.parse::<u64>().ok());
        let binary = frame
            .windows(8)
            .filter_map(|bytes| <[u8; 8]>::try_from(bytes).ok())
            .flat_map(|bytes| [u64::from_be_bytes(bytes), u64::from_le_bytes(bytes)]);
        decimal.chain(binary).any(|number| self.tokens.contains(&number))
    }

    /// Whether a frame from this port is a further part of the last request with a token.
    pub(super) fn continues_last(&self, port: u16, now: Duration) -> bool {
        self.last.is_some_and(|last| last.port == port && !last.is_answered && now < last.at + FRAME_GAP_MAX)
    }

    /// Whether a frame from this port is a later request on the connection of the last request with a token.
    pub(super) fn follows_last(&self, port: u16) -> bool {
        self.last.is_some_and(|last| last.port == port && last.is_answered)
    }

    /// A frame with a token reaches the service.
    pub(super) fn handle_token(&mut self, port: u16, now: Duration) {
        if !self.continues_last(port, now) {
            self.count += 1;
            self.last = Some(LastRequest { port, at: now, is_answered: false });
        }
    }

    pub(super) fn handle_answer(&mut self, port: u16) {
        if let Some(last) = &mut self.last
            && last.port == port
        {
            last.is_answered = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: u64 = 1_885_929_443_053_010_945;

    #[test]
    fn later_tokens_are_found_as_text_and_as_bytes_and_other_numbers_are_not() {
        let mut requests = TokenRequests::default();
        assert!(!requests.has_token(&[0; 20]));

        requests.search_from(TOKEN);
        let nanoseconds = (TOKEN >> 20) * 1_000_000;
        for (number, is_found) in
            [(TOKEN, true), (TOKEN + 900, true), (TOKEN - 1, false), (nanoseconds, false)]
        {
            for bytes in [number.to_string().as_bytes(), &number.to_be_bytes(), &number.to_le_bytes()] {
                let frame = [b"SET 0", bytes, b"7\r\n"].concat();
                assert_eq!(requests.has_token(&frame), is_found, "{frame:?}");
            }
        }
    }

    #[test]
    fn request_in_several_frames_counts_once() {
        let mut requests = TokenRequests::default();
        requests.handle_token(1, Duration::ZERO);
        requests.handle_answer(2);
        requests.handle_token(1, Duration::ZERO);
        assert_eq!(requests.count, 1);

        requests.handle_answer(1);
        requests.handle_token(1, Duration::ZERO);
        requests.handle_token(1, FRAME_GAP_MAX);
        assert_eq!(requests.count, 3);
    }
}
