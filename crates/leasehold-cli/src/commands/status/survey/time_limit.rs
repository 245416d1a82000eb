//! [`TimeLimit`]: `status` ends in about two seconds, also if agents are silent, because health checks call it.
//!
//! All rounds of a survey share that time. A cluster with long timeouts or slow links gets more, and so does a
//! process that is [held up](Stopwatch). The client's own timeouts, for the first connection and for each question, don't wait
//! for that. So they still bound a survey.

use std::time::Duration;

use leasehold::{Client, errors::ReadError, http::json};

use super::stopwatch::Stopwatch;

/// The time for a whole survey.
pub(super) const STATUS_TIMEOUT: Duration = Duration::from_millis(1_800);
/// The part of it for finding the first agent. The rest is for the others.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_400);
/// A new connection with TLS and its first answer take this many round trips, and one more is spare.
const ROUND_TRIPS: u32 = 5;

/// The time of one survey.
#[derive(Clone, Copy)]
pub(super) struct TimeLimit<'a> {
    pub(super) client: &'a Client,
    pub(super) stopwatch: &'a Stopwatch,
}

impl TimeLimit<'_> {
    /// The time for the next round. It is never zero, so that a silent agent doesn't make those of later rounds look silent.
    pub(super) fn remaining(self) -> Duration {
        let used = self.stopwatch.elapsed();
        self.total().saturating_sub(used).max(self.client.timing().election_timeout_min)
    }

    /// The answer, if it comes within the [remaining](Self::remaining) time.
    pub(super) async fn wait<T>(self, answer: impl Future<Output = T>) -> Option<T> {
        self.wait_at_least(Duration::ZERO, answer).await
    }

    /// The same, with this much time even if less remains.
    pub(super) async fn wait_at_least<T>(self, span: Duration, answer: impl Future<Output = T>) -> Option<T> {
        let within = self.remaining().max(span);

        // The client may measure a slow link only while it connects over it. So the limit can grow during the wait.
        self.stopwatch.timeout(|| within + self.time_on_links(), answer).await
    }

    /// The error for an agent whose answer hasn't come in time.
    pub(super) fn silence(self) -> ReadError {
        let ms = json::milliseconds(self.total() + self.time_on_links());
        ReadError::Unavailable { detail: format!("no answer within {ms} ms").into() }
    }

    /// A cluster with longer timeouts has a slower network.
    fn total(self) -> Duration {
        STATUS_TIMEOUT.max(self.client.timing().election_timeout_max * 2)
    }

    fn time_on_links(self) -> Duration {
        ROUND_TRIPS * self.client.round_trip()
    }
}
