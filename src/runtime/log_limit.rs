//! Keeps an event that repeats from flooding the log.
//!
//! The first line comes at once. While the event goes on, the pauses between its lines double, up to a minute.
//!
//! | tool | the events in a pause |
//! | --- | --- |
//! | [`LogLimit`], [`log_limited!`] | are counted in the next line, if there is one |
//! | [`SummedLog`] | get one common line at its end |

use std::{convert::Infallible, mem, sync::Mutex, time::Duration};

use tokio::sync::Notify;

use super::{
    clock::{Clock as _, SystemClock},
    lock, sleep,
};
use crate::types::Moment;

const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The number of events that a common line names.
const EXAMPLES_MAX: usize = 10;

/// Decides which events of one kind get a line.
pub(crate) struct LogLimit {
    last_line: Moment,
    pause: Duration,
    not_logged: u64,
}

impl LogLimit {
    pub(crate) const fn new() -> Self {
        Self { last_line: Moment::ZERO, pause: Duration::ZERO, not_logged: 0 }
    }

    /// Counts an event. If it gets a line, returns how many before it got none.
    pub(crate) fn admit(&mut self, now: Moment) -> Option<u64> {
        if !self.pause_left(now).is_zero() {
            self.not_logged += 1;
            return None;
        }

        let is_new_series = now < self.last_line || now.since(self.last_line) >= self.pause + PAUSE_MAX;
        self.pause = if is_new_series { PAUSE_MIN } else { (2 * self.pause).clamp(PAUSE_MIN, PAUSE_MAX) };
        self.last_line = now;
        Some(mem::take(&mut self.not_logged))
    }

    fn pause_left(&self, now: Moment) -> Duration {
        // A clock that went back must not silence the log.
        if now < self.last_line {
            return Duration::ZERO;
        }
        self.pause.saturating_sub(now.since(self.last_line))
    }
}

/// Logs as the named macro of `tracing` does, with one [`LogLimit`] for this place in the whole process. The other events are
/// debug messages.
macro_rules! log_limited {
    ($level:ident, $($event:tt)+) => {{
        use $crate::runtime::{LogLimit, clock};
        static LIMIT: std::sync::Mutex<LogLimit> = std::sync::Mutex::new(LogLimit::new());
        let admitted = $crate::runtime::lock(&LIMIT).admit(clock::Clock::now(&clock::SystemClock));
        match admitted {
            Some(before) => tracing::$level!(not_logged = std::num::NonZero::new(before), $($event)+),
            None => tracing::debug!($($event)+),
        }
    }};
}
pub(crate) use log_limited;

/// Events of one kind, of which each counts in exactly one line.
pub(crate) struct SummedLog<T> {
    /// Writes the line for this number of events. It gets the first of them, and at least one.
    write: fn(usize, &[T]),
    limit: Mutex<LogLimit>,
    /// The arguments for the next line.
    pending: Mutex<(usize, Vec<T>)>,
    added: Notify,
}

impl<T> SummedLog<T> {
    pub(crate) fn new(write: fn(usize, &[T])) -> Self {
        Self { write, limit: Mutex::new(LogLimit::new()), pending: Mutex::default(), added: Notify::new() }
    }

    /// Writes nothing, so the caller may hold locks.
    pub(crate) fn add(&self, event: T) {
        let (count, examples) = &mut *lock(&self.pending);
        *count += 1;
        if *count <= EXAMPLES_MAX {
            examples.push(event);
        }
        if *count == 1 {
            self.added.notify_one();
        }
    }

    /// Writes each line when it is due. Runs until it is dropped.
    pub(crate) async fn run(&self) -> Infallible {
        loop {
            self.added.notified().await;
            while lock(&self.limit).admit(SystemClock.now()).is_none() {
                sleep(PAUSE_MIN).await;
            }
            self.flush();
        }
    }

    /// Writes the pending line now, if there is one.
    pub(crate) fn flush(&self) {
        let (count, examples) = mem::take(&mut *lock(&self.pending));
        if count > 0 {
            (self.write)(count, &examples);
        }
    }
}

impl<T> Drop for SummedLog<T> {
    fn drop(&mut self) {
        self.flush();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds that get a line, each with the number of events that got none before it.
    fn lines(seconds: impl IntoIterator<Item = u64>) -> Vec<(u64, u64)> {
        let mut limit = LogLimit::new();
        let line = |second| Some((second, limit.admit(Moment::ZERO + Duration::from_secs(second))?));
        seconds.into_iter().filter_map(line).collect()
    }

    #[test]
    fn pauses_double_up_to_a_minute() {
        let expected = [(0, 0), (1, 0), (3, 1), (7, 3), (15, 7), (31, 15), (63, 31), (123, 59), (183, 59)];
        assert_eq!(lines(0..200), expected);
    }

    #[test]
    fn quiet_minute_or_a_clock_that_went_back_begins_a_new_series() {
        for next in [0, 300] {
            assert!(lines((100..170).chain([next, next + 1])).ends_with(&[(next, 6), (next + 1, 0)]));
        }
    }
}
