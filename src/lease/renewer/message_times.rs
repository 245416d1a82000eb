//! [`MessageTimes`]: how long the renewer waits for the response to one message. Pure.

use std::time::Duration;

use crate::{config::timers::ANSWER_TIME_MAX, expiry::holder::RENEWALS_PER_TTL};

/// The hedge delay is at least this fraction of the shortest ttl in the message, within the limits below.
const HEDGES_PER_TTL: u32 = 6;
const HEDGE_FLOOR_MIN: Duration = Duration::from_millis(100);
pub(super) const HEDGE_FLOOR_MAX: Duration = Duration::from_secs(2);

/// What happens after which time without a response, the shortest time first. With a ttl of 10 s and a fast link, the
/// times are about 0.8 s, 1.7 s and 6.7 s.
pub(super) struct MessageTimes {
    /// A client sends this same message to another agent as well, in case its own agent is the slow part. To the
    /// renewer, that is still one message with one time of sending.
    pub(super) patience: Duration,
    /// The renewer schedules the renewals again, for a new message with its own time of sending. This message stays
    /// open.
    pub(super) hedge_delay: Duration,
    /// The message is given up.
    pub(super) timeout: Duration,
}

impl MessageTimes {
    pub(super) fn new(shortest_ttl: Duration, longest_ttl: Duration, usual_answer: Duration) -> Self {
        let floor = (shortest_ttl / HEDGES_PER_TTL).clamp(HEDGE_FLOOR_MIN, HEDGE_FLOOR_MAX);

        // More messages make a slow link no faster. But the shortest lease must get a second chance.
        let hedge_delay = (2 * usual_answer).min(shortest_ttl / RENEWALS_PER_TTL).max(floor);

        // A slow answer may be too late for the shortest lease, and still save the others.
        let left_of_longest = longest_ttl - longest_ttl / RENEWALS_PER_TTL;
        let timeout = left_of_longest.min(ANSWER_TIME_MAX).max(hedge_delay);

        Self { patience: floor / 2, hedge_delay, timeout }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortest_ttl_limits_the_hedge_delay_and_the_longest_the_timeout() {
        let ms = Duration::from_millis;
        for (shortest, longest, usual, expected) in [
            (3_000, 3_000, 1, [250, 500, 2_000]),
            (3_000, 6_000, 1, [250, 500, 4_000]),
            (3_000, 3_000, 400, [250, 800, 2_000]),
            (3_000, 3_000, 900, [250, 1_000, 2_000]),
            (120, 120, 1, [50, 100, 100]),
            (600_000, 600_000, 1, [1_000, 2_000, ANSWER_TIME_MAX.as_millis()]),
        ] {
            let times = MessageTimes::new(ms(shortest), ms(longest), ms(usual));
            let found = [times.patience, times.hedge_delay, times.timeout].map(|time| time.as_millis());
            assert_eq!(found, expected, "{shortest}, {longest}, {usual}");
        }
    }
}
