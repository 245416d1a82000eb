//! Readings of a monotonic clock, and the drift between the clocks of two agents.

use std::{
    fmt,
    ops::{Add, Sub},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::types::{Diagnose, Diagnostic, text};

/// A reading of an agent's monotonic [`Clock`](crate::time::Clock), in nanoseconds.
///
/// Each clock has its own zero, so the moments of two agents can't be compared, and no message contains one.
/// 64 bits last for 584 years.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Moment(u64);

impl Moment {
    /// The zero of the clock.
    pub const ZERO: Self = Self(0);
    /// A moment that never comes.
    pub const NEVER: Self = Self(u64::MAX);

    /// The moment this many nanoseconds after the clock's zero.
    #[must_use]
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Nanoseconds since the clock's zero.
    #[must_use]
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// The time since `earlier`. Zero if `earlier` is later than this moment.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// Whole milliseconds, rounded down.
pub(crate) fn floor_ms(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

/// Whole milliseconds, rounded up.
pub(crate) fn ceil_ms(span: Duration) -> u64 {
    span.as_secs().saturating_mul(1_000).saturating_add(span.subsec_nanos().div_ceil(1_000_000).into())
}

/// Rounds up to whole milliseconds, for texts.
pub(crate) fn round_to_ms(span: Duration) -> Duration {
    Duration::from_millis(ceil_ms(span))
}

/// Saturates at [`Moment::NEVER`].
impl Add<Duration> for Moment {
    type Output = Self;
    fn add(self, by: Duration) -> Self {
        let nanos = u64::try_from(by.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(nanos))
    }
}

/// Saturates at [`Moment::ZERO`].
impl Sub<Duration> for Moment {
    type Output = Self;
    fn sub(self, by: Duration) -> Self {
        let nanos = u64::try_from(by.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_sub(nanos))
    }
}

impl fmt::Debug for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "+{:?}", Duration::from_nanos(self.0))
    }
}

/// The largest difference in *rate* between the clocks of two agents, in parts per million.
///
/// While one clock advances by `t`, every other clock advances by at least `t × (1 − drift)` and at most `t ×
/// (1 + drift)`. The guarantee that a name has one holder depends on this assumption. The clocks don't have
/// to show the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub struct Drift {
    ppm: u32,
}

const MILLION: u32 = 1_000_000;

impl Drift {
    /// A drift in parts per million: 10 000 is 1 %. `None` for a million or more, because no ttl would be
    /// long enough.
    #[must_use]
    pub const fn from_ppm(ppm: u32) -> Option<Self> {
        if ppm < MILLION { Some(Self { ppm }) } else { None }
    }

    /// The drift in parts per million.
    #[must_use]
    pub const fn ppm(self) -> u32 {
        self.ppm
    }

    /// `span × (1 − drift)`, rounded down: how long a holder uses its lease, by its own clock.
    #[must_use]
    pub fn shorten(self, span: Duration) -> Duration {
        scale(span, MILLION - self.ppm, false)
    }

    /// `span × (1 + drift)`, rounded up: how long the leader waits before it expires a lease, by its own
    /// clock.
    #[must_use]
    pub fn lengthen(self, span: Duration) -> Duration {
        scale(span, MILLION + self.ppm, true)
    }
}

/// A number that is too large for a [`Drift`].
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.diagnostic())]
pub struct DriftError {
    /// The number, in parts per million.
    pub ppm: u32,
}

impl Diagnose for DriftError {
    fn diagnostic(&self) -> Diagnostic {
        let Self { ppm } = self;
        text!["the clock drift is {ppm} parts per million"].help("it must be below a million")
    }
}

impl TryFrom<u32> for Drift {
    type Error = DriftError;
    fn try_from(ppm: u32) -> Result<Self, DriftError> {
        Self::from_ppm(ppm).ok_or(DriftError { ppm })
    }
}

impl From<Drift> for u32 {
    fn from(drift: Drift) -> Self {
        drift.ppm
    }
}

/// `span × parts / 1,000,000` in whole nanoseconds, so that every platform rounds in the same way.
fn scale(span: Duration, parts: u32, up: bool) -> Duration {
    // A second has a whole number of parts. So only the rest needs a division, and that fits into 64 bits.
    let of_seconds = span.as_secs().saturating_mul(1_000 * u64::from(parts));
    let (rest, million) = (u64::from(span.subsec_nanos()) * u64::from(parts), u64::from(MILLION));
    Duration::from_nanos(of_seconds.saturating_add(if up { rest.div_ceil(million) } else { rest / million }))
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn spans_are_scaled_and_rounded_exactly(secs: u64, shift in 0..64, nanos in 0..1_000_000_000_u32, parts in 0..2 * MILLION) {
            let span = Duration::new(secs >> shift, nanos);
            let product = span.as_nanos() * u128::from(parts);
            let capped = |exact: u128| u64::try_from(exact).unwrap_or(u64::MAX);

            assert_eq!(scale(span, parts, false), Duration::from_nanos(capped(product / 1_000_000)));
            assert_eq!(scale(span, parts, true), Duration::from_nanos(capped(product.div_ceil(1_000_000))));
            assert_eq!(ceil_ms(span), capped(span.as_nanos().div_ceil(1_000_000)));
        }
    }

    /// This is why a name never has two holders.
    #[test]
    fn holder_stops_before_the_leader_expires_the_lease() {
        for ppm in [0, 1, 500, 10_000, 100_000, 499_999] {
            let drift = Drift::from_ppm(ppm).unwrap();
            for nanos in [1, 999, 1_000_003, 10_000_000_000, 86_400_000_000_000] {
                let ttl = Duration::from_nanos(nanos);
                let holder = drift.shorten(ttl).as_nanos();
                let leader = drift.lengthen(ttl).as_nanos();
                // The worst case: while the holder's clock advances by `holder`, the leader's advances by
                // `holder × (1 + drift)`.
                assert!(holder * u128::from(MILLION + ppm) <= leader * u128::from(MILLION), "{ppm} {nanos}");
            }
        }
    }

    #[test]
    fn moment_arithmetic_saturates() {
        assert_eq!(Moment::NEVER + Duration::from_secs(1), Moment::NEVER);
        assert_eq!(Moment::ZERO - Duration::from_secs(1), Moment::ZERO);
        assert_eq!(Moment::ZERO.since(Moment::NEVER), Duration::ZERO);
        assert_eq!(Drift::from_ppm(MILLION), None);
    }
}
