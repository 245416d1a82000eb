//! Who may release a lease, and when. Pure: [`decide`] has no clock and sends nothing.
//!
//! A release frees the name at once. So it must come after the last work under the lease (rule L1), and only the program knows when
//! that is. A program accepts a release by the library unless it has chosen another [`ReleaseMode`] or a watchdog.
//!
//! A lost lease needs a release, too. For example, agent a holds "db", and the cluster loses its quorum for a minute. After one ttl,
//! a's lease is lost, and its program stops writing. But the lease is still in the table when the quorum returns, and the new leader
//! counts its ttl anew (rule L4). Without a release, nobody could write for that time.
//!
//! Only `Lease::release_lost` doesn't ask this file. With that call, the program overrides all rules for lost leases.

use crate::expiry::holder::LossReason;

/// Why a release is considered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trigger {
    /// The owner of the `Lease` calls a method that gives it up.
    Call,
    /// The owner drops the `Lease`.
    Drop,
    /// The agent or client stops.
    Stop,
    /// The agent or client learns that the lease is revoked.
    Revocation,
}

/// The triggers that may release a lease. Each mode allows one more than the mode before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReleaseMode {
    /// Only a call. For `manual_release`, and for a `LeaseGuard`, whose user can't notice an early end.
    Manual,
    /// Also a drop. For a lease with a grace period, whose work may outlast a stop or a revocation.
    ByOwner,
    /// Also a stop. For a `with` block of Python, which handles a stop itself.
    KeptIfRevoked,
    /// Also a revocation.
    Automatic,
}

/// What a request has chosen about the release of its lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ReleasePolicy {
    pub(super) mode: ReleaseMode,
    pub(super) has_lock_delay: bool,
    /// Whether the owner of the `Lease` is a part of the library, such as the task of a shard. That owner lets go of a lost lease at
    /// once, while the program's threads may still work.
    pub(super) is_owned_by_library: bool,
}

/// The state of a lease that the cluster may still have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    /// It was valid until the trigger.
    Valid,
    Revoked,
    /// It has ended in this process for another reason, usually because no renewal was answered.
    Lost,
    /// Its cluster is gone. Its lease id means nothing to the next cluster.
    ClusterLost,
}

/// The result of [`decide`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Release {
    /// The trigger releases nothing. The lease expires, unless a later trigger releases it.
    No,
    /// The release is sent, and the call or stop waits for its answer. So does a later `try_acquire` of the name.
    Awaited,
    /// The release is repeated in the background, and nothing waits for it. The outage that has cost the lease may last for hours.
    InBackground,
}

impl ReleasePolicy {
    /// That of a request without options.
    pub(super) const DEFAULT: Self =
        Self { mode: ReleaseMode::Automatic, has_lock_delay: false, is_owned_by_library: false };

    /// Allows at most the triggers of this mode.
    pub(super) fn restrict_to(&mut self, mode: ReleaseMode) {
        self.mode = self.mode.min(mode);
    }
}

impl Standing {
    /// `end` is why the lease had ended before the trigger, if it had.
    pub(super) fn of(end: Option<&LossReason>) -> Self {
        match end {
            None | Some(LossReason::Released | LossReason::AccessClosed) => Self::Valid,
            Some(LossReason::Revoked { .. } | LossReason::Transferred { .. }) => Self::Revoked,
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

    let mode_min = match trigger {
        Trigger::Call => ReleaseMode::Manual,
        Trigger::Drop => ReleaseMode::ByOwner,
        Trigger::Stop => ReleaseMode::KeptIfRevoked,
        Trigger::Revocation => ReleaseMode::Automatic,
    };
    if policy.mode < mode_min {
        return Release::No;
    }

    match standing {
        Standing::Valid | Standing::Revoked => Release::Awaited,
        Standing::ClusterLost => Release::No,

        // The holder was cut off, so its requests may still be under way. Only an expiry starts the delay that protects against them.
        Standing::Lost if policy.has_lock_delay => Release::No,

        // A stop ends the tasks in the background.
        Standing::Lost if trigger == Trigger::Stop => Release::Awaited,

        Standing::Lost if policy.is_owned_by_library => Release::No,
        Standing::Lost => Release::InBackground,
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Release::{Awaited, InBackground, No},
        ReleaseMode::{Automatic, ByOwner, KeptIfRevoked, Manual},
        Standing::{ClusterLost, Lost, Revoked, Valid},
        *,
    };

    const TRIGGERS: [Trigger; 4] = [Trigger::Call, Trigger::Drop, Trigger::Stop, Trigger::Revocation];

    #[test]
    fn table_says_which_trigger_releases_which_lease() {
        let plain = |mode| ReleasePolicy { mode, ..ReleasePolicy::DEFAULT };
        let delayed = ReleasePolicy { has_lock_delay: true, ..ReleasePolicy::DEFAULT };
        let of_library = ReleasePolicy { is_owned_by_library: true, ..ReleasePolicy::DEFAULT };

        // The columns are a call, a drop, a stop and a revocation.
        for (policy, standing, expected) in [
            (plain(Automatic), Valid, [Awaited, Awaited, Awaited, Awaited]),
            (plain(KeptIfRevoked), Valid, [Awaited, Awaited, Awaited, No]),
            (plain(ByOwner), Valid, [Awaited, Awaited, No, No]),
            (plain(Manual), Valid, [Awaited, No, No, No]),
            (delayed, Valid, [Awaited, Awaited, Awaited, Awaited]),
            (of_library, Valid, [Awaited, Awaited, Awaited, Awaited]),
            (plain(Automatic), Revoked, [Awaited, Awaited, Awaited, Awaited]),
            (plain(KeptIfRevoked), Revoked, [Awaited, Awaited, Awaited, No]),
            (plain(ByOwner), Revoked, [Awaited, Awaited, No, No]),
            (plain(Manual), Revoked, [Awaited, No, No, No]),
            (delayed, Revoked, [Awaited, Awaited, Awaited, Awaited]),
            (of_library, Revoked, [Awaited, Awaited, Awaited, Awaited]),
            (plain(Automatic), Lost, [InBackground, InBackground, Awaited, InBackground]),
            (plain(KeptIfRevoked), Lost, [InBackground, InBackground, Awaited, No]),
            (plain(ByOwner), Lost, [InBackground, InBackground, No, No]),
            (plain(Manual), Lost, [InBackground, No, No, No]),
            (delayed, Lost, [No, No, No, No]),
            (of_library, Lost, [No, No, Awaited, No]),
            (plain(Automatic), ClusterLost, [No, No, No, No]),
        ] {
            let decisions = |is_armed| TRIGGERS.map(|trigger| decide(policy, trigger, standing, is_armed));
            assert_eq!(decisions(false), expected, "{policy:?}, {standing:?}");
            assert_eq!(decisions(true), [No; 4], "armed: {policy:?}, {standing:?}");
        }
    }
}
