//! The timing of a cluster.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    config::{ConfigFault, TtlError},
    types::{Drift, limits::TTL_MAX},
};

/// The timing of a cluster. All its agents must have the same. The defaults suit a data centre.
///
/// | setting | default | [`fast_lan`](Self::fast_lan) | [`wan`](Self::wan) |
/// | --- | --- | --- | --- |
/// | `heartbeat` | 100 ms | 50 ms | 500 ms |
/// | `election_timeout_min` | 400 ms | 150 ms | 2.5 s |
/// | `election_timeout_max` | 550 ms | 200 ms | 3 s |
/// | `ttl` | 10 s | 10 s | 30 s |
/// | `clock_drift_max` | 1 % | 1 % | 1 % |
/// | the default of [`ttl_max`](crate::AgentBuilder::ttl_max) | 10 s | 10 s | 30 s |
///
/// These are the shortest times. Over slow links and with slow disks, the agents add what they measure. They shorten
/// the times again when the fault has ended.
///
/// The agents need at least 1 Mbit/s to each other. The leader sends every acquire and release to each other agent, with its
/// metadata: 100 acquires per second with 4 KiB each take 3.5 Mbit/s per agent. An agent whose link is slower for a while
/// catches up later, and keeps its leases.
///
/// With slow disks, a grant takes one sync, and an election takes five. A leader whose commits take 200 ms or more hands over
/// within seconds, if another voter would need less, and at most a quarter as long. The next leader stays for at least a minute.
/// A leader that can't apply committed entries hands over after about 2 s, if a majority of the others can write. Slow DNS delays
/// starts and first connections; later connections use the last answer.
///
/// ```
/// let mut timing = leasehold::settings::Timing::fast_lan();
/// timing.ttl = std::time::Duration::from_secs(3);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Timing {
    /// The interval between two heartbeats of the leader. Default 100 ms.
    ///
    /// Hazard: if it is close to `election_timeout_min`, one lost packet causes an election.
    pub heartbeat: Duration,
    /// The shortest time after which an agent repeats an election. Default 400 ms. The first one starts after
    /// `election_timeout_max` and half of this time without a heartbeat.
    ///
    /// Hazard: if the leader's process can pause for longer, healthy leaders are replaced. This costs availability, but
    /// not safety.
    pub election_timeout_min: Duration,
    /// The longest such time, and the time for which a follower protects a silent leader. Default 550 ms.
    ///
    /// Hazard: a large value delays the replacement of a leader that is cut off.
    /// If only the leader's process has ended, nothing waits for this time.
    pub election_timeout_max: Duration,
    /// The ttl of a lease, unless the request for it names another one. Default 10 s.
    ///
    /// [Troubleshooting](crate::operations::troubleshooting#slow-links-and-disks) gives the round trips for which a ttl is enough.
    /// Those bounds leave room for TCP, which can hold a message back for another round trip: right after a link has become slow,
    /// and every 10 s with the congestion control BBR. A link that becomes much slower in one step can also force an election.
    pub ttl: Duration,
    /// The largest difference in rate between the clocks of two agents. Default 1 %, which is 10 000 ppm; a
    /// quartz clock has 100 ppm.
    ///
    /// Hazard: if the real drift is larger, two agents can hold the same name, and only fencing tokens
    /// protect your data.
    pub clock_drift_max: Drift,
    /// The default of `ttl_max`, which belongs to the profile. It is public for the tests.
    #[doc(hidden)]
    pub ttl_max_default: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_timeout_min: Duration::from_millis(400),
            election_timeout_max: Duration::from_millis(550),
            ttl: Duration::from_secs(10),
            clock_drift_max: ONE_PERCENT,
            ttl_max_default: Duration::from_secs(10),
        }
    }
}

#[allow(clippy::unreachable, reason = "the compiler evaluates this constant")]
const ONE_PERCENT: Drift = match Drift::from_ppm(10_000) {
    Some(drift) => drift,
    None => unreachable!(),
};

impl Timing {
    /// For agents in one network segment. A silent leader is replaced in about 0.3 s.
    ///
    /// Hazard: a leader that pauses for that long is replaced, too.
    #[must_use]
    pub fn fast_lan() -> Self {
        Self {
            heartbeat: Duration::from_millis(50),
            election_timeout_min: Duration::from_millis(150),
            election_timeout_max: Duration::from_millis(200),
            ..Self::default()
        }
    }

    /// For agents in different places: fewer heartbeats, and a longer ttl.
    #[must_use]
    pub fn wan() -> Self {
        Self {
            heartbeat: Duration::from_millis(500),
            election_timeout_min: Duration::from_millis(2_500),
            election_timeout_max: Duration::from_secs(3),
            ttl: Duration::from_secs(30),
            ttl_max_default: Duration::from_secs(30),
            ..Self::default()
        }
    }

    /// A member counts as reachable for this long after its last answer to the leader: two of the longest election timeouts.
    pub(crate) fn reachable_within(&self) -> Duration {
        self.election_timeout_max.saturating_mul(2)
    }

    /// The shortest ttl: two of the longest election timeouts. So a lease can survive the loss of the leader.
    #[must_use]
    pub fn ttl_min(&self) -> Duration {
        // Another agent may have sent this timing, so no value may cause a panic.
        self.election_timeout_max.saturating_mul(2)
    }

    /// Checks the ttl of a lease.
    ///
    /// # Errors
    /// [`TtlError`] if it is shorter than [`ttl_min`](Self::ttl_min) or longer than 24 h.
    pub fn check_ttl(&self, ttl: Duration) -> Result<(), TtlError> {
        if ttl < self.ttl_min() {
            return Err(TtlError::TooShort { ttl, min: self.ttl_min() });
        }
        if ttl > TTL_MAX {
            return Err(TtlError::TooLong { ttl, max: TTL_MAX });
        }
        Ok(())
    }

    /// Appends everything that is wrong with these settings.
    pub(crate) fn faults(&self, faults: &mut Vec<ConfigFault>) {
        let settings = [
            ("heartbeat", self.heartbeat),
            ("election_timeout_min", self.election_timeout_min),
            ("election_timeout_max", self.election_timeout_max),
            ("ttl", self.ttl),
        ];
        for (setting, value) in settings {
            if !value.subsec_nanos().is_multiple_of(1_000_000) || value > TTL_MAX {
                faults.push(ConfigFault::Duration { setting, value });
            }
        }
        if self.heartbeat < Duration::from_millis(1) {
            faults.push(ConfigFault::Heartbeat { heartbeat: self.heartbeat });
        }
        let min = self.heartbeat.saturating_mul(2);
        if self.election_timeout_min < min {
            let election_timeout_min = self.election_timeout_min;
            faults.push(ConfigFault::ElectionTimeoutTooShort { min, election_timeout_min });
        }
        if self.election_timeout_max <= self.election_timeout_min {
            let (min, max) = (self.election_timeout_min, self.election_timeout_max);
            faults.push(ConfigFault::ElectionTimeoutRange { min, max });
        }
        if let Err(error) = self.check_ttl(self.ttl) {
            faults.push(ConfigFault::Ttl(error));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ConfigError;

    #[test]
    fn profiles_have_no_faults() {
        for timing in [Timing::default(), Timing::fast_lan(), Timing::wan()] {
            let mut faults = Vec::new();
            timing.faults(&mut faults);
            assert_eq!(faults, []);
        }
    }

    #[test]
    fn all_faults_are_reported() {
        let mut faults = Vec::new();
        let timing = Timing {
            heartbeat: Duration::ZERO,
            election_timeout_min: Duration::from_millis(5),
            election_timeout_max: Duration::from_millis(5),
            ttl: Duration::ZERO,
            ..Timing::default()
        };
        timing.faults(&mut faults);
        assert_eq!(faults.len(), 3, "{faults:?}");
        let text = ConfigError { faults }.to_string();
        assert!(text.contains("3 settings") && text.contains("ttl of 0ns"), "{text}");
    }

    /// Another agent may have sent these values.
    #[test]
    fn extreme_values_cause_faults_and_no_panic() {
        let max = Duration::MAX;
        let timing = Timing {
            heartbeat: max,
            election_timeout_min: max,
            election_timeout_max: max,
            ttl: max,
            ..Timing::default()
        };
        let mut faults = Vec::new();
        timing.faults(&mut faults);
        // One for each of the four, one for the empty range of the election timeout, and one for the ttl.
        assert_eq!(faults.len(), 6, "{faults:?}");
        assert!(timing.check_ttl(Duration::from_secs(10)).is_err());
    }

    #[test]
    fn ttl_is_limited_to_its_range() {
        let timing = Timing::default();
        assert!(timing.check_ttl(timing.ttl_min()).is_ok());
        assert!(timing.check_ttl(timing.ttl_min() - Duration::from_nanos(1)).is_err());
        assert!(timing.check_ttl(TTL_MAX).is_ok());
        assert!(timing.check_ttl(TTL_MAX + Duration::from_nanos(1)).is_err());
    }
}
