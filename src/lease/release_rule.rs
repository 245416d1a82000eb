//! Who may release a lease, and when. Pure: [`decide`] has no clock and sends nothing.
//!
//! A release frees the name at once. So it must come after the last work under the lease (rule L1), and only the program knows when
//! that is. For example, a thread checks its lease and begins a write of 5 s, and then an operator revokes the lease. A release by the
//! library would let the next holder start during that write.
//!
//! **Invariant: only the program, or the expiry, frees a name.** A revocation or a stop ends the lease in this process, and with it the
//! renewals. It is no [`Trigger`].
//!
//! Where a part of the library has the `Lease`, these acts of the program count:
//!
//! | holder | releases when | after a revocation, a stop or another loss |
//! | --- | --- | --- |
//! | `lead_while` | the work returns, or the call's future is dropped | it runs the work under `guard` |
//! | `lead_gracefully` | the work has returned, and all clones of the leadership are dropped | the same; after the grace period, the lease expires |
//! | a shard worker | the `Shard` is released or dropped | the same, also after the grace period |
//! | an `Access` | the `WriteGuard` is closed or dropped | the same, also after `Access::close`; after a grace period, the lease expires |
//!
//! Dropping a future stops no thread. So once `guard` has dropped running work, the program's next act proves nothing: the lease counts
//! as [lost](Standing::Lost), and its release waits for its deadline. After an outage that has passed, so the takeover stays quick.
//!
//! No work runs under a worker's presence, under a shard that the program has not taken, or under a grant that no acquire has returned.
//! So the library gives those up by itself.
//!
//! A lost lease needs a release, too. For example, agent a holds "db", and the cluster loses its quorum for a minute. After one ttl,
//! a's lease is lost, and its program stops writing. But the lease is still in the table when the quorum returns, and the new leader
//! counts its ttl anew (rule L4). Without a release, nobody could write for that time.
//!
//! Only `Lease::release_lost` doesn't ask this file. With that call, the program overrides all rules for lost leases.

use crate::expiry::holder::LossReason;

/// What the owner of the `Lease` has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trigger {
    /// It has called a method that gives the lease up.
    Call,
    Drop,
}

/// What a request has chosen about the release of its lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ReleasePolicy {
    /// Whether only a call releases it. For `manual_release`, and for a `LeaseGuard`, which outlives its `Lease`.
    pub(super) is_manual: bool,
    /// Whether it must expire if it is [lost](Standing::Lost): for a lock delay, and after `Lease::expire_if_lost`.
    pub(super) expires_if_lost: bool,
}

/// The state of a lease that the cluster may still have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    /// It was valid until the trigger.
    Valid,
    /// A revocation, a stop or `hold_at_most` has ended it, while its renewals were answered.
    Withdrawn,
    /// It has ended in this process for another reason, usually because no renewal was answered. Or `guard` has dropped its work.
    Lost,
    /// Its cluster is gone. Its lease id means nothing to the next cluster.
    ClusterLost,
}

/// The result of [`decide`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Release {
    /// The trigger releases nothing, and the lease expires.
    No,
    /// The release is sent, and a call or a stop waits for its answer. So does a later `try_acquire` of the name.
    Awaited,
    /// The release is repeated in the background, and no call waits for it. The outage that has cost the lease may last for hours.
    InBackground,
}

impl ReleasePolicy {
    /// That of a request without options.
    pub(super) const DEFAULT: Self = Self { is_manual: false, expires_if_lost: false };
}

impl Standing {
    /// `end` is why the lease had ended before the trigger, if it had.
    pub(super) fn of(end: Option<&LossReason>) -> Self {
        match end {
            None | Some(LossReason::Released | LossReason::AccessClosed) => Self::Valid,
            Some(LossReason::Revoked { .. } | LossReason::Transferred { .. }) => Self::Withdrawn,
            Some(LossReason::AgentStopped | LossReason::ClientClosed) => Self::Withdrawn,
            Some(LossReason::NoProgress { .. }) => Self::Withdrawn,
            Some(LossReason::ClusterLost) => Self::ClusterLost,
            Some(_) => Self::Lost,
        }
    }
}

/// Whether this trigger releases a lease. The first rule that applies decides.
pub(super) fn decide(policy: ReleasePolicy, trigger: Trigger, standing: Standing, is_armed: bool) -> Release {
    // A watchdog promises that the program has given the lease up, or is dead, before the name is free. Giving it up disarms it.
    if is_armed {
        return Release::No;
    }

    if policy.is_manual && trigger == Trigger::Drop {
        return Release::No;
    }

    match standing {
        Standing::Valid | Standing::Withdrawn => Release::Awaited,
        Standing::ClusterLost => Release::No,

        // The holder was cut off, so its requests may still be under way. Only an expiry starts the delay that protects against them.
        Standing::Lost if policy.expires_if_lost => Release::No,
        Standing::Lost => Release::InBackground,
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Release::{Awaited, InBackground, No},
        Standing::{ClusterLost, Lost, Valid, Withdrawn},
        *,
    };

    #[test]
    fn table_says_which_trigger_releases_which_lease() {
        let plain = ReleasePolicy::DEFAULT;
        let manual = ReleasePolicy { is_manual: true, ..plain };
        let delayed = ReleasePolicy { expires_if_lost: true, ..plain };

        // The columns are a call and a drop.
        for (policy, standing, expected) in [
            (plain, Valid, [Awaited, Awaited]),
            (manual, Valid, [Awaited, No]),
            (delayed, Valid, [Awaited, Awaited]),
            (plain, Withdrawn, [Awaited, Awaited]),
            (manual, Withdrawn, [Awaited, No]),
            (delayed, Withdrawn, [Awaited, Awaited]),
            (plain, Lost, [InBackground, InBackground]),
            (manual, Lost, [InBackground, No]),
            (delayed, Lost, [No, No]),
            (plain, ClusterLost, [No, No]),
        ] {
            let decisions = |is_armed| {
                [Trigger::Call, Trigger::Drop].map(|trigger| decide(policy, trigger, standing, is_armed))
            };
            assert_eq!(decisions(false), expected, "{policy:?}, {standing:?}");
            assert_eq!(decisions(true), [No; 2], "armed: {policy:?}, {standing:?}");
        }
    }
}
