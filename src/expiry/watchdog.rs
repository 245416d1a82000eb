//! When a lease with a watchdog is lost, and when its process is killed.
//!
//! Both times are shares of `ttl × (1 − drift)`, for which no other holder can get the lease (`holder.rs`). The kernel's timer
//! runs on a clock that NTP can make up to 10 % slower or faster than the clock for leases:
//!
//! | the timer's clock | the kill comes at | which is |
//! | --- | --- | --- |
//! | 10 % slower | 85 % / 0.9 = 94.4 % | before any other holder, with time for the process to die |
//! | 10 % faster | 85 % / 1.1 = 77.3 % | after the loss at 70 %, with time for the program to give the lease up |

use std::time::Duration;

/// The shortest ttl. It leaves about 100 ms for each of the two margins.
pub(crate) const WATCHDOG_TTL_MIN: Duration = Duration::from_secs(2);

const LOSS_PERCENT: u32 = 70;
const KILL_PERCENT: u32 = 85;

/// The part of this span after which the lease is lost.
pub(crate) fn until_loss(span: Duration) -> Duration {
    span / 100 * LOSS_PERCENT
}

/// The part of this span after which the process is killed.
pub(super) fn until_kill(span: Duration) -> Duration {
    span / 100 * KILL_PERCENT
}

#[cfg(test)]
#[path = "tests/watchdog.rs"]
mod tests;
