//! The size of the messages with log entries or parts of a snapshot. It follows the speed of the link.
//!
//! While the link carries such a message, heartbeats wait. So the link should carry each message within two thirds of a
//! heartbeat.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use crate::types::limits::{LINK_BYTES_PER_SECOND_MIN, MESSAGE_BYTES_MAX, MESSAGE_BYTES_MIN};

/// The size of the first message.
const START_BYTES: usize = 4 * MESSAGE_BYTES_MIN;

/// The size of the next message to one peer.
pub(crate) struct MessageSize {
    bytes: AtomicUsize,
    /// The time in which a message should be answered.
    target: Duration,
}

impl MessageSize {
    pub(crate) fn new(heartbeat: Duration) -> Self {
        Self { bytes: AtomicUsize::new(START_BYTES), target: heartbeat * 2 / 3 }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Adapts the size after a message of this size: it was answered after this time, or not at all.
    pub(crate) fn adapt(&self, answered_after: Option<Duration>) {
        let bytes = self.bytes();
        let suitable = match answered_after {
            Some(time) => bytes as u128 * self.target.as_nanos() / time.as_nanos().max(1),
            None => bytes as u128 / 2,
        };
        let suitable = usize::try_from(suitable).unwrap_or(usize::MAX).min(2 * bytes);
        self.bytes.store(suitable.clamp(MESSAGE_BYTES_MIN, MESSAGE_BYTES_MAX), Ordering::Relaxed);
    }
}

/// The time that the slowest supported link needs for this many bytes.
pub(crate) fn transfer_time_max(bytes: usize) -> Duration {
    Duration::from_secs(bytes as u64) / LINK_BYTES_PER_SECOND_MIN
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends messages over a link until the size is stable.
    fn stable_bytes(size: &MessageSize, bytes_per_second: usize, round_trip: Duration) -> usize {
        for _ in 0..50 {
            let transfer =
                Duration::from_secs(size.bytes() as u64) / u32::try_from(bytes_per_second).unwrap();
            size.adapt(Some(round_trip + transfer));
        }
        size.bytes()
    }

    #[test]
    fn the_size_follows_the_speed_of_the_link() {
        let ms = Duration::from_millis;
        let size = MessageSize::new(ms(99));
        assert_eq!(stable_bytes(&size, 1_000_000_000, ms(1)), MESSAGE_BYTES_MAX);
        let at_10_mbit = stable_bytes(&size, 1_250_000, ms(0));
        assert!((82_000..=83_000).contains(&at_10_mbit), "{at_10_mbit}");
        let with_long_round_trip = stable_bytes(&size, 12_500_000, ms(60));
        assert!((74_000..=76_000).contains(&with_long_round_trip), "{with_long_round_trip}");
        assert_eq!(stable_bytes(&size, 50_000, ms(1)), MESSAGE_BYTES_MIN);
    }

    #[test]
    fn the_size_is_halved_without_an_answer_and_at_most_doubled_after_one() {
        let size = MessageSize::new(Duration::from_millis(100));
        size.adapt(None);
        assert_eq!(size.bytes(), START_BYTES / 2);
        size.adapt(Some(Duration::ZERO));
        assert_eq!(size.bytes(), START_BYTES);
        size.adapt(Some(Duration::MAX));
        assert_eq!(size.bytes(), MESSAGE_BYTES_MIN);
    }
}
