//! Calculations with waiting times: a deadline, a backoff, and an estimate of how slow something is. Pure: the time is a
//! parameter. No lease depends on them.

use std::time::Duration;

use super::Moment;

/// The end of a timeout. If the clock goes back, the time that had passed stays passed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Deadline {
    remaining: Duration,
    /// The reading of the clock at which that time remained.
    read_at: Moment,
    clock_went_back: bool,
}

impl Deadline {
    pub(crate) fn new(now: Moment, timeout: Duration) -> Self {
        Self { remaining: timeout, read_at: now, clock_went_back: false }
    }

    /// The remaining time, or `None` if the time is over.
    pub(crate) fn remaining(&mut self, now: Moment) -> Option<Duration> {
        self.clock_went_back |= now < self.read_at;
        self.remaining = self.remaining.saturating_sub(now.since(self.read_at));
        self.read_at = now;
        (!self.remaining.is_zero()).then_some(self.remaining)
    }

    /// The time that remained at the last reading.
    pub(crate) fn last_remaining(&self) -> Duration {
        self.remaining
    }

    /// Whether a reading was earlier than the one before.
    pub(crate) fn clock_went_back(&self) -> bool {
        self.clock_went_back
    }
}

/// A wait that begins with `first`, and has doubled this many times, up to `longest`.
pub(crate) fn backoff(first: Duration, doublings: u32, longest: Duration) -> Duration {
    first.saturating_mul(1 << doublings.min(31)).min(longest)
}

/// How long something takes, such as a round trip. It rises quickly, so that nobody is suspected for being slow. It falls within
/// a few samples, so that a failure is noticed soon after a slow phase.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DelayEstimate(Duration);

impl DelayEstimate {
    pub(crate) fn get(self) -> Duration {
        self.0
    }

    /// For rare samples: a longer one counts at once.
    pub(crate) fn note(&mut self, sample: Duration) {
        self.0 = sample.max(self.0 - self.0.saturating_sub(sample) / 3);
    }

    /// For frequent samples: it at most doubles and grows by `step`, so that a single stall means little.
    pub(crate) fn note_gradually(&mut self, sample: Duration, step: Duration) {
        self.note(sample.min(self.0.saturating_mul(2).saturating_add(step)));
    }

    /// For a sample that may contain other delays, too.
    pub(crate) fn note_upper_bound(&mut self, sample: Duration) {
        self.note(sample.min(self.0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn deadline_does_not_move_when_the_clock_goes_back() {
        let at = |ms| Moment::ZERO + MS * ms;
        let mut deadline = Deadline::new(at(10), 5 * MS);
        assert_eq!((deadline.remaining(at(13)), deadline.clock_went_back()), (Some(2 * MS), false));
        assert_eq!((deadline.remaining(at(1)), deadline.clock_went_back()), (Some(2 * MS), true));
        assert_eq!(deadline.remaining(at(2)), Some(MS));
        assert_eq!(deadline.remaining(at(3)), None);
    }

    #[test]
    fn backoff_doubles_up_to_its_limit() {
        let waits = [0, 1, 2, 3, u32::MAX].map(|doublings| backoff(10 * MS, doublings, 50 * MS));
        assert_eq!(waits, [10, 20, 40, 50, 50].map(|ms| MS * ms));
    }

    #[test]
    fn estimate_follows_a_slow_phase_and_forgets_it() {
        let mut estimate = DelayEstimate::default();
        let rising = [(); 5].map(|()| {
            estimate.note_gradually(1_500 * MS, 100 * MS);
            estimate.get()
        });
        assert_eq!(rising, [100, 300, 700, 1_500, 1_500].map(|ms| MS * ms));
        estimate.note_upper_bound(9_000 * MS);
        assert_eq!(estimate.get(), 1_500 * MS);
        (0..15).for_each(|_| estimate.note_upper_bound(MS));
        assert!(estimate.get() < 5 * MS, "{estimate:?}");
        estimate.note(700 * MS);
        assert_eq!(estimate.get(), 700 * MS);
    }
}
