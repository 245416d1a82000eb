//! Logs when this agent's `ttl_max` holds for all leases: every leader enforces it, and the longer leases from before have ended.

use std::time::Duration;

use super::TtlLimit;
use crate::{raft::FLEET_VERSION, runtime};

/// How often an agent looks for longer leases, until they have ended. Each look reads the whole table.
const ADOPTION_INTERVAL: Duration = Duration::from_secs(2);
/// One is not enough, because an acquire may have been on its way into the log.
const CLEAN_LOOKS: u32 = 2;

const LONGER_LEASES: &str = "longer leases from before are still held";
const OLDER_RELEASE: &str = "a member has an older release, which doesn't know it";

impl TtlLimit {
    /// Ends when it has logged the adoption.
    pub(crate) async fn report_adoption(self) {
        let Some(ttl_max) = self.settings.ttl_max else { return };
        let mut clean_looks = 0;
        let mut has_warned = false;

        while clean_looks < CLEAN_LOOKS {
            runtime::sleep(ADOPTION_INTERVAL).await;
            let Some(look) = self.look() else { continue };

            match look.judge(ttl_max) {
                Finding::Clean => clean_looks += 1,
                Finding::Unknown => {}
                Finding::NotEnforcedYet => clean_looks = 0,
                Finding::Obstacle(reason) => {
                    clean_looks = 0;
                    if !has_warned {
                        has_warned = true;
                        tracing::warn!(
                            ?ttl_max,
                            longest = ?look.longest_ttl,
                            "`ttl_max` (--ttl-max) doesn't protect this cluster yet: {reason}"
                        );
                    }
                }
            }
        }

        // Operators wait for these words.
        tracing::info!(?ttl_max, "all leases now respect `--ttl-max`");
    }

    /// `None` unless this node is a member of a bootstrapped cluster.
    fn look(&self) -> Option<Look> {
        let reading = self.replica.read();
        if !reading.table().is_bootstrapped() {
            return None;
        }
        let longest_ttl = Duration::from_millis(reading.table().longest_ttl_ms());
        drop(reading);

        let membership = self.consensus.membership();
        Some(Look {
            longest_ttl,
            is_limit_in_membership: membership.members.get(&self.node_id)?.member.ttl_max_ms > 0,
            is_membership_committed: membership.is_committed,
            has_older_release: membership.members.values().any(|seat| seat.member.version < FLEET_VERSION),
            is_replica_current: self.consensus.has_quorum()
                && self.consensus.unapplied_commands() == 0
                && self.consensus.replica_lag().is_zero(),
        })
    }
}

/// What this agent sees of its cluster at one moment.
#[derive(Debug, Clone, Copy)]
struct Look {
    longest_ttl: Duration,
    is_limit_in_membership: bool,
    is_membership_committed: bool,
    has_older_release: bool,
    is_replica_current: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Finding {
    /// The limit is enforced, and no lease is longer.
    Clean,
    Unknown,
    /// That passes by itself.
    NotEnforcedYet,
    /// The operator should know this reason.
    Obstacle(&'static str),
}

impl Look {
    /// The first rule that applies decides.
    fn judge(&self, ttl_max: Duration) -> Finding {
        if self.longest_ttl > ttl_max {
            return Finding::Obstacle(LONGER_LEASES);
        }

        // Other leaders know the limit only from the membership, which has no field for it in an older release.
        if !self.is_limit_in_membership && self.has_older_release {
            return Finding::Obstacle(OLDER_RELEASE);
        }
        if !self.is_limit_in_membership || !self.is_membership_committed {
            return Finding::NotEnforcedYet;
        }

        // A replica that is behind may lack a longer lease.
        if self.is_replica_current { Finding::Clean } else { Finding::Unknown }
    }
}

#[cfg(test)]
mod tests {
    use super::{Finding::*, *};

    #[test]
    fn look_is_clean_only_with_a_committed_limit_and_a_current_replica() {
        let ttl_max = Duration::from_secs(30);
        let clean = Look {
            longest_ttl: ttl_max,
            is_limit_in_membership: true,
            is_membership_committed: true,
            has_older_release: false,
            is_replica_current: true,
        };
        let behind = Look { is_replica_current: false, ..clean };
        let unlisted = Look { is_limit_in_membership: false, ..clean };

        for (look, expected) in [
            (clean, Clean),
            (behind, Unknown),
            (unlisted, NotEnforcedYet),
            (Look { is_membership_committed: false, ..behind }, NotEnforcedYet),
            (Look { has_older_release: true, ..unlisted }, Obstacle(OLDER_RELEASE)),
            (Look { longest_ttl: 2 * ttl_max, ..behind }, Obstacle(LONGER_LEASES)),
        ] {
            assert_eq!(look.judge(ttl_max), expected, "{look:?}");
        }
    }
}
