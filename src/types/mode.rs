//! How a lease shares its name with other leases.
//!
//! A permit includes the total number of permits. Holders that give different numbers exclude each other, so a mistake causes
//! delays and nothing worse.
//!
//! Rejected: semaphores that must be created first, with state that outlives their holders.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::types::limits::PERMITS_MAX;

/// How a lease shares its name with other leases.
///
/// Leases that are not compatible wait in a queue, first come first served. A later reader doesn't overtake a
/// waiting writer, so no agent waits for ever.
///
/// Encoded by position: append variants, never move or remove one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Mode {
    /// The only lease on the name: a lock.
    #[default]
    Exclusive,
    /// Compatible with other shared leases. Readers of a readers-writer lock are shared, writers are
    /// exclusive.
    Shared,
    /// One of several permits: a semaphore. Only permits with the same total are compatible.
    Permits {
        /// The total number of permits: 1 to 100,000.
        of: u32,
    },
}

impl Mode {
    /// Whether a lease of this mode can be granted while the name has `count` leases of the mode `other`.
    pub(crate) fn is_compatible(self, other: Self, count: usize) -> bool {
        match self {
            Self::Exclusive => false,
            Self::Shared => other == Self::Shared,
            Self::Permits { of } => other == self && u64::from(of) > count as u64,
        }
    }

    /// Whether the number of permits is within its limits.
    pub(crate) fn is_valid(self) -> bool {
        match self {
            Self::Exclusive | Self::Shared => true,
            Self::Permits { of } => (1..=PERMITS_MAX).contains(&of),
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exclusive => f.pad("exclusive"),
            Self::Shared => f.pad("shared"),
            Self::Permits { of } => f.pad(&format!("permit of {of}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shared_leases_and_equal_permits_are_compatible() {
        let of = |of| Mode::Permits { of };
        let all = [Mode::Exclusive, Mode::Shared, of(1), of(2), of(3)];
        for new in all {
            for held in all {
                let expected = matches!(
                    (new, held),
                    (Mode::Shared, Mode::Shared)
                        | (Mode::Permits { of: 2 }, Mode::Permits { of: 2 })
                        | (Mode::Permits { of: 3 }, Mode::Permits { of: 3 })
                );
                assert_eq!(new.is_compatible(held, 1), expected, "{new} while {held}");
            }
        }
        assert!(of(3).is_compatible(of(3), 2) && !of(3).is_compatible(of(3), 3));
        assert!(Mode::Shared.is_compatible(Mode::Shared, usize::MAX));
        assert!(!of(0).is_valid() && of(1).is_valid() && !of(PERMITS_MAX + 1).is_valid());
    }
}
