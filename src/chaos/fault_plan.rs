//! The faults that the nemesis injects into a run, and when.
//!
//! [`FaultPlan::swarm`] makes a random plan for each seed: *swarm testing*. Each seed has some kinds of faults and not
//! the others, and more or fewer of them. A run with all kinds at once is seldom quiet enough for rare situations,
//! while a run with pauses alone shows what pauses alone can break. Many seeds together cover all kinds, and all pairs
//! of kinds.
//!
//! A [`ScheduledFault`] starts, lasts, and ends. [Shrinking](super::shrink()) leaves out whole faults, and does not
//! move the others.
//!
//! # Faults at failpoints
//!
//! In a third of the seeds, agents crash, lose their power or are delayed at [failpoints](super::Failpoint). These
//! faults have their own random numbers and come last in the schedule, so that they don't change the others.
//!
//! # Timers
//!
//! In half of the seeds, NTP makes the timers of the agents up to 10 % faster or slower than their clocks for leases.
//! These faults have their own random numbers.
//!
//! # Bandwidth
//!
//! Half of the bad links are also slow: they carry a limited number of bytes per second. The limits have their own random
//! numbers.
//!
//! # Changes of the membership
//!
//! In three quarters of the seeds, spare agents join, agents leave and join again, and agents lose their disks and come
//! back as new members. These faults have their own random numbers, too. `churn.rs` limits them: a cluster that loses
//! the disks of a majority of its voters has lost acknowledged data by definition. In an eighth of these seeds, a leader
//! crashes in the middle of a change of voters. A crash at a random time would hardly ever hit those milliseconds.
//!
//! # Addresses
//!
//! In a quarter of the seeds, agents swap their addresses, as pods do that are created again.
//!
//! # Copied disks
//!
//! In a third of these seeds, disks are put back to old copies, and agents join with copies of other agents' disks. The
//! agents must recognize this (`agent/forming/directory_check.rs`). The module `disaster_recovery` lists the copies that can't be
//! recognized. A swarm has none of them: it only puts back a volume if the members know a later start of the agent, and
//! copies between agents are made file by file.
//!
//! # Not in a swarm
//!
//! - *Clocks that jump forward, or run too fast or too slow by more than*
//!   [`clock_drift_max`](crate::settings::Timing::clock_drift_max): rule L1 assumes that this never happens.
//!   [`FaultPlan::swarm_beyond_drift_bound`] has such clocks. Then only fencing must hold.
//! - *Disks that ignore syncs, together with power losses or failing syncs*: no consensus survives losing acknowledged
//!   data.
//! - *Disks with corrupt synced data*: their agents don't start. Single tests use [`DiskFault::Corrupt`].
//!
//! A swarm does have clocks that jump back. Agents can't notice a small jump between two readings, so the checkers
//! ignore the leases held by such a clock. A large jump must end them at once.

use std::time::Duration;

use super::{
    aim,
    environment::DiskFault,
    faults::{DRIFT_BOUND_PPM, Fault, ScheduledFault},
    lasting, swarm,
};

/// The faults of a run. The default is [`FaultPlan::none`]. To test your own program, use [`FaultPlan::aimed_at_holders`].
///
/// # Destructors
///
/// A crash or power loss drops the clients and the tasks of tokio in the agent's process, so **their destructors run,** unlike after `kill -9`. They can't
/// reach the cluster any more, but they can change your own state.
///
/// With [`aimed_at_holders`](Self::aimed_at_holders), and in a schedule with [`Fault::CrashAfterCheck`], a client or task that ends with its
/// process runs no destructor. It is leaked with all that it refers to, and keeps its locks and its ends of channels. So don't hold a
/// lock that several agents share across an await. The client's memory stays in use, so split many thousands of seeds among
/// several processes.
#[derive(Debug, Clone, PartialEq)]
pub struct FaultPlan {
    source: Source,
    /// The numbers of the faults that are injected. `None`: all.
    only: Option<Vec<usize>>,
}

#[derive(Debug, Clone, PartialEq)]
enum Source {
    Swarm { beyond_drift_bound: bool, changes_members: bool },
    AimedAtHolders,
    Lasting,
    Overload,
    Scheduled(Vec<ScheduledFault>),
}

impl Default for FaultPlan {
    fn default() -> Self {
        Self::none()
    }
}

impl FaultPlan {
    /// No faults.
    #[must_use]
    pub fn none() -> Self {
        Self::scheduled([])
    }

    /// The plan for your own program. It [pauses](Fault::PauseAfterCheck) and [crashes](Fault::CrashAfterCheck) holders at the awaits
    /// that follow a successful check, so it finds a short window as often as a long one. A grant counts as a check, and so does
    /// [`Lease::guard`](crate::Lease::guard). Its crashes run no [destructors](Self#destructors). Every third seed also has the
    /// faults of a [swarm](Self::swarm) for processes, links, clocks and disks.
    ///
    /// A paused holder wakes up [between the first steps of its successor](Fault::PauseUntilSuccessor), or seconds later. A third of the
    /// seeds begin with [a pause of 2.5 ttls](Fault::LongPause).
    ///
    /// A workload with a [`Remote`](super::Remote) also gets [late requests](Fault::LateRequest) and [lost answers](Fault::LostAnswer).
    /// If its agents [call each other](super::Sim::remote_on), another third of the seeds cuts links between them.
    ///
    /// It aims at the clients of [`Sim::spawn_on`](super::Sim::spawn_on) and [`Sim::respawn_on`](super::Sim::respawn_on), and at their
    /// tasks of tokio. It can't tell the tasks of one process apart, so a window beside busy tasks needs more seeds. Choose a
    /// [fault time](super::SimBuilder::fault_time) of at least the ttl and 10 s more, so that a pause outlasts the lease. With three
    /// ttls and 10 s more, a seed has room for both kinds of pauses.
    #[must_use]
    pub fn aimed_at_holders() -> Self {
        Self { source: Source::AimedAtHolders, only: None }
    }

    pub(super) fn skips_destructors(&self) -> bool {
        match &self.source {
            Source::Scheduled(faults) => {
                faults.iter().any(|scheduled| scheduled.fault == Fault::CrashAfterCheck)
            }
            source => *source == Source::AimedAtHolders,
        }
    }

    /// Random faults for each seed, within what the rules assume. Its crashes run the clients' [destructors](Self#destructors).
    #[must_use]
    pub fn swarm() -> Self {
        let source = Source::Swarm { beyond_drift_bound: false, changes_members: true };
        Self { source, only: None }
    }

    /// A swarm with clocks that break the assumption of leases: they run too fast or too slow by more than the bound,
    /// and jump forward. Two agents can then hold a lease at once, but fencing must still protect the resource.
    #[must_use]
    pub fn swarm_beyond_drift_bound() -> Self {
        let source = Source::Swarm { beyond_drift_bound: true, changes_members: true };
        Self { source, only: None }
    }

    /// Random faults for each seed that stay for the whole [fault time](super::SimBuilder::fault_time), and leave a majority
    /// that works: slow, lossy and cut links, slow and hung disks, slow DNS, a throttled processor, and a minority that is gone.
    ///
    /// [Rule L11](super::check::l11) then takes a needless loss of a lease for a violation.
    ///
    /// ```no_run
    /// use leasehold::chaos::{FaultPlan, Sim, workload};
    ///
    /// Sim::builder().seed(7).faults(FaultPlan::lasting()).workload(workload::lasting).run().unwrap();
    /// ```
    #[must_use]
    #[doc(hidden)]
    pub fn lasting() -> Self {
        Self { source: Source::Lasting, only: None }
    }

    /// [Lasting](Self::lasting) faults for [`workload::overload`](super::workload::overload): slow processors, and in some seeds
    /// slow disks or the leader's death. The agents work on the fewest acquires at a time that their quotas can set.
    #[must_use]
    #[doc(hidden)]
    pub fn overload() -> Self {
        Self { source: Source::Overload, only: None }
    }

    pub(super) fn is_lasting(&self) -> bool {
        matches!(self.source, Source::Lasting | Source::Overload)
    }

    pub(super) fn is_overload(&self) -> bool {
        self.source == Source::Overload
    }

    /// These faults, with every seed.
    #[must_use]
    pub fn scheduled(faults: impl IntoIterator<Item = ScheduledFault>) -> Self {
        Self { source: Source::Scheduled(faults.into_iter().collect()), only: None }
    }

    /// Without the faults of a swarm that change the membership. All others stay the same.
    #[must_use]
    pub fn with_fixed_membership(mut self) -> Self {
        if let Source::Swarm { changes_members, .. } = &mut self.source {
            *changes_members = false;
        }
        self
    }

    pub(super) fn changes_members(&self) -> bool {
        matches!(self.source, Source::Swarm { changes_members: true, .. })
    }

    /// Only the faults with these numbers. They are numbered from 0 in the order of the schedule.
    #[must_use]
    pub fn only(mut self, faults: impl IntoIterator<Item = usize>) -> Self {
        self.only = Some(faults.into_iter().collect());
        self
    }

    /// Ends the effect of [`only`](Self::only).
    pub(super) fn whole(&self) -> Self {
        Self { only: None, ..self.clone() }
    }

    /// Whether the fault with this number is injected.
    pub(super) fn includes(&self, number: usize) -> bool {
        self.only.as_ref().is_none_or(|only| only.contains(&number))
    }

    /// Whether the clocks keep the drift bound that leases assume.
    #[must_use]
    pub fn keeps_drift_bound(&self) -> bool {
        match &self.source {
            Source::Swarm { beyond_drift_bound, .. } => !beyond_drift_bound,
            Source::AimedAtHolders | Source::Lasting | Source::Overload => true,
            Source::Scheduled(faults) => !faults.iter().any(|scheduled| {
                matches!(scheduled.fault, Fault::ClockForward(..))
                    || matches!(scheduled.fault, Fault::ClockRate(_, ppm) if ppm.abs() > DRIFT_BOUND_PPM)
            }),
        }
    }

    /// The faults of the run with this seed, with their numbers. First the usual faults in the order of their starts,
    /// then those at failpoints, the rates of timers, changes of the membership and of addresses, and copied disks.
    /// Those that only a workload with a [`Remote`](super::Remote) gets come last.
    #[must_use]
    pub fn schedule(&self, seed: u64, founders: usize, span: Duration) -> Vec<(usize, ScheduledFault)> {
        let mut faults = match &self.source {
            Source::Swarm { beyond_drift_bound, .. } => {
                let mut faults = swarm::random_faults(seed, founders, span, *beyond_drift_bound);
                swarm::limit_bandwidth(seed, &mut faults);
                faults
            }
            Source::AimedAtHolders => aim::random_faults(seed, founders, span),
            Source::Lasting => lasting::random_faults(seed, founders, span),
            Source::Overload => lasting::overload_faults(seed, span),
            Source::Scheduled(faults) => faults.clone(),
        };
        faults.sort_by_key(|scheduled| scheduled.start);
        if let Source::Swarm { changes_members, beyond_drift_bound } = self.source {
            let ignores_syncs = |scheduled: &ScheduledFault| {
                matches!(scheduled.fault, Fault::Disk(_, DiskFault::IgnoreSyncs(_)))
            };
            let power_loss_allowed = !faults.iter().any(ignores_syncs);
            faults.extend(swarm::random_failpoints(seed, span, power_loss_allowed));
            faults.extend(swarm::random_timer_rates(seed, founders, span, beyond_drift_bound));
            if changes_members {
                faults.extend(swarm::random_churn(seed, founders, span));
                faults.extend(swarm::random_swaps(seed, founders, span));
                faults.extend(swarm::random_copies(seed, founders, span));
            }
        }
        if self.source == Source::AimedAtHolders {
            faults.extend(aim::random_request_faults(seed, founders, span, &faults));
        }
        faults.into_iter().enumerate().filter(|(number, _)| self.includes(*number)).collect()
    }

    /// The number of the first fault that only a workload with a `Remote` gets.
    pub(super) fn first_for_requests(&self, seed: u64, founders: usize, span: Duration) -> Option<usize> {
        (self.source == Source::AimedAtHolders).then(|| aim::random_faults(seed, founders, span).len())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::chaos::Target;

    const SPAN: Duration = Duration::from_secs(60);

    fn labels(faults: &FaultPlan, seed: u64) -> BTreeSet<&'static str> {
        faults.schedule(seed, 5, SPAN).iter().map(|(_, scheduled)| scheduled.fault.label()).collect()
    }

    #[test]
    fn each_seed_has_some_kinds_of_faults_and_all_seeds_have_all() {
        let per_seed: Vec<_> = (0..200).map(|seed| labels(&FaultPlan::swarm(), seed)).collect();
        let all: BTreeSet<_> = per_seed.iter().flatten().copied().collect();
        assert_eq!(all.len(), 37, "{all:?}");
        assert!(!all.contains("clock forward"));
        // Nearly all seeds change the membership, so that is left out here.
        let fixed = FaultPlan::swarm().with_fixed_membership();
        let per_seed: Vec<_> = (0..200).map(|seed| labels(&fixed, seed)).collect();
        let few = per_seed.iter().filter(|labels| labels.len() <= 4).count();
        let many = per_seed.iter().filter(|labels| labels.len() >= 12).count();
        assert!(few > 20 && many > 10, "{few} {many}");
    }

    #[test]
    fn a_schedule_follows_from_its_seed_and_keeps_its_numbers_when_faults_are_left_out() {
        let all = FaultPlan::swarm().schedule(7, 5, SPAN);
        assert_eq!(all, FaultPlan::swarm().schedule(7, 5, SPAN));
        assert_ne!(all, FaultPlan::swarm().schedule(8, 5, SPAN));
        let some = FaultPlan::swarm().only([1, 3]).schedule(7, 5, SPAN);
        assert_eq!(some, [all[1].clone(), all[3].clone()]);
        assert!(all.iter().all(|(_, scheduled)| scheduled.start + scheduled.duration <= SPAN));
    }

    #[test]
    fn a_swarm_keeps_to_what_the_rules_assume() {
        for seed in 0..500 {
            let labels = labels(&FaultPlan::swarm(), seed);
            let power = ["power loss", "power loss of all", "power loss at a failpoint"];
            let power = power.iter().any(|label| labels.contains(label));
            assert!(!(power && labels.contains("disk without syncs")), "{seed}");
            for (_, scheduled) in FaultPlan::swarm().schedule(seed, 5, SPAN) {
                if let Fault::ClockRate(_, ppm) = scheduled.fault {
                    assert!(ppm.abs() <= DRIFT_BOUND_PPM);
                }
            }
        }
        assert!(FaultPlan::swarm().keeps_drift_bound());
        assert!(!FaultPlan::swarm_beyond_drift_bound().keeps_drift_bound());
        let beyond = Fault::ClockRate(Target::Agent(0), DRIFT_BOUND_PPM + 1);
        assert!(!FaultPlan::scheduled([ScheduledFault::new(SPAN, SPAN, beyond)]).keeps_drift_bound());
    }
}
