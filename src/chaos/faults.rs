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
//! agents must recognize this (`agent/forming/directory_check.rs`). `docs/recovery.md` lists the copies that can't be
//! recognized. A swarm has none of them: it only puts back a volume if the members know a later start of the agent, and
//! copies between agents are made file by file.
//!
//! # Not in a swarm
//!
//! - *Clocks that jump forward, or run too fast or too slow by more than*
//!   [`clock_drift_max`](crate::Timing::clock_drift_max): rule L1 assumes that this never happens.
//!   [`FaultPlan::swarm_beyond_drift_bound`] has such clocks. Then only fencing must hold.
//! - *Disks that ignore syncs, together with power losses or failing syncs*: no consensus survives losing acknowledged
//!   data.
//! - *Disks with corrupt synced data*: their agents don't start. Single tests use [`DiskFault::Corrupt`].
//!
//! A swarm does have clocks that jump back. Agents can't notice a small jump between two readings, so the checkers
//! ignore the leases held by such a clock. A large jump must end them at once.

use std::{fmt, time::Duration};

use super::{
    aim,
    environment::{CopyMethod, DiskFault, FailpointEffect, FailpointRule, LinkConditions},
    lasting, swarm,
};

/// The agent that a fault affects. It is chosen when the fault starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Target {
    /// The agent with this number.
    Agent(usize),
    /// The leader, or agent 0 if there is none.
    Leader,
    /// The agent that holds the lease that was granted last, or the leader if no lease is held.
    Holder,
}

/// Every running holder notices if its clock for leases jumps back by this much, because it reads the clock more often.
/// It may miss a smaller jump, or a jump while its process is stopped. Then it holds its lease for longer by as much.
pub(crate) const NOTICED_CLOCK_JUMP: Duration = Duration::from_secs(8);

/// Something that goes wrong for a while.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum Fault {
    /// The agent is killed, and restarted at the end. The [destructors](FaultPlan#destructors) of its clients run in most plans.
    Crash(Target),
    /// The agent's machine loses its power, and gets it back at the end.
    PowerLoss(Target),
    /// All machines lose their power at once, and get it back at the end.
    PowerLossOfAll,
    /// The agent is shut down, and restarted at the end.
    ShutDown(Target),
    /// The agent's process is stopped.
    Pause(Target),
    /// The agent's machine is suspended.
    Suspend(Target),
    /// The agent is cut off from all others.
    Isolate(Target),
    /// Messages to the agent are dropped.
    DropIncoming(Target),
    /// Messages from the agent are dropped.
    DropOutgoing(Target),
    /// These agents are cut off from the others.
    Partition(Vec<usize>),
    /// The agents are split into two halves, which are connected by this agent alone.
    Bridge(usize),
    /// Each agent reaches its neighbours only. With five agents, each is in a majority, and no two majorities are the
    /// same.
    MajoritiesRing,
    /// The agent is cut off and reconnected again and again, with this interval.
    Flap(Target, Duration),
    /// All links have these conditions.
    BadLinks(LinkConditions),
    /// The links from and to the agent have these conditions.
    BadLinksOf(Target, LinkConditions),
    /// The agent's clocks run too fast by this many parts per million.
    ClockRate(Target, i64),
    /// NTP makes the agent's timers faster by this many parts per million. Its clock for leases isn't affected.
    TimerRate(Target, i64),
    /// The agent's clocks jump forward. Not undone at the end.
    ClockForward(Target, Duration),
    /// The agent's clock for leases jumps back. Not undone at the end.
    ClockBack(Target, Duration),
    /// The agent's wall clock is wrong by this many milliseconds. Not undone at the end.
    WallClock(Target, i64),
    /// The agent's disk has a fault.
    Disk(Target, DiskFault),
    /// Agents crash, lose their power or are delayed at failpoints. Crashed agents are restarted a little later.
    Failpoints(FailpointRule),
    /// The spare agent is started for the first time, and joins; as a learner, if true. Not undone at the end.
    Join(usize, bool),
    /// The agent leaves the cluster, and joins again at the end.
    Leave(Target),
    /// The agent's machine loses its power and its disk, and the agent is started on an empty disk at the end. If true,
    /// it is configured to join the others. Otherwise a founder starts with the list of founders.
    LoseDisk(Target, bool),
    /// The agent and the next founder are killed, and restarted at the end. Each has the other's address from then on.
    SwapAddresses(Target),
    /// The agent's disk is copied. At the end, the copy is put back, and the agent is started with it. See *Copied disks*.
    RestoreDisk(Target, CopyMethod),
    /// As [`Join`](Self::Join), with a copy of the files on another agent's disk.
    JoinWithCopy(usize, Target),
    /// The link between the agent and the founder with this number is cut. If that is the agent itself, the next founder counts.
    CutLink(Target, usize),
    /// The same, but only for messages from the agent.
    CutOneWay(Target, usize),
    /// All disks have a fault.
    AllDisks(DiskFault),
    /// Each DNS lookup takes this long.
    SlowDns(Duration),
    /// The agent's process gets a tenth of a processor: it runs for a ninth of this time, and then pauses for this time.
    Throttle(Target, Duration),
    /// Each agent needs this time for each message that it gets, and as much again for each 64 bytes from a member. It takes one at a time.
    SlowProcessors(Duration),
    /// The leader is killed when it has done half of its next change of voters, and restarted two seconds later. Both happen within
    /// the fault's duration: without a change in that time, it does nothing.
    CrashInChangeOfVoters,
    /// Waits until a client has checked its lease, and pauses its process at one of the next awaits: for the ttl, the lock delay and
    /// the fault's duration. It ends a second before the fault time at the latest. It is left out while another fault after a check
    /// waits or lasts.
    PauseAfterCheck,
    /// The same, but the process is killed, and restarted after the fault's duration. No [destructor](FaultPlan#destructors) runs.
    CrashAfterCheck,
    /// As [`PauseAfterCheck`](Self::PauseAfterCheck), but the holder wakes up while its successor begins: at the grant, at one of the
    /// successor's first awaits, or when the successor reaches the await at which the holder was paused. The successor is then paused
    /// for up to 100 ms. So the late write can arrive between the successor's first read and its first write.
    ///
    /// Other faults after a check wait for its end. If the fault time has no room for another pause, it is a plain
    /// `PauseAfterCheck` in half of the seeds.
    PauseUntilSuccessor,
}

/// The number of spare agents in the cluster of a swarm, in addition to its founders.
pub const SPARE_AGENTS: usize = 2;

impl Fault {
    /// The agent that it affects, if it affects one.
    #[must_use]
    pub fn target(&self) -> Option<Target> {
        match self {
            Self::Crash(target)
            | Self::PowerLoss(target)
            | Self::ShutDown(target)
            | Self::Pause(target)
            | Self::Suspend(target)
            | Self::Isolate(target)
            | Self::DropIncoming(target)
            | Self::DropOutgoing(target)
            | Self::Flap(target, _)
            | Self::BadLinksOf(target, _)
            | Self::ClockRate(target, _)
            | Self::TimerRate(target, _)
            | Self::ClockForward(target, _)
            | Self::ClockBack(target, _)
            | Self::WallClock(target, _)
            | Self::Disk(target, _)
            | Self::Leave(target)
            | Self::CutLink(target, _)
            | Self::CutOneWay(target, _)
            | Self::Throttle(target, _)
            | Self::SwapAddresses(target)
            | Self::LoseDisk(target, _)
            | Self::RestoreDisk(target, _) => Some(*target),
            Self::Join(agent, _) | Self::JoinWithCopy(agent, _) => Some(Target::Agent(*agent)),
            Self::PowerLossOfAll
            | Self::Partition(_)
            | Self::Bridge(_)
            | Self::MajoritiesRing
            | Self::BadLinks(_)
            | Self::AllDisks(_)
            | Self::SlowDns(_)
            | Self::SlowProcessors(_)
            | Self::CrashInChangeOfVoters
            | Self::PauseAfterCheck
            | Self::CrashAfterCheck
            | Self::PauseUntilSuccessor
            | Self::Failpoints(_) => None,
        }
    }

    /// Its kind, in words.
    #[must_use]
    pub fn label(&self) -> &'static str {
        match self {
            Self::Crash(_) => "crash",
            Self::CrashInChangeOfVoters => "crash in a change of voters",
            Self::CrashAfterCheck => "crash after a check",
            Self::PauseAfterCheck => "pause after a check",
            Self::PauseUntilSuccessor => "pause until the successor begins",
            Self::PowerLoss(_) => "power loss",
            Self::PowerLossOfAll => "power loss of all",
            Self::ShutDown(_) => "shutdown",
            Self::Pause(_) => "pause",
            Self::Suspend(_) => "suspend",
            Self::Isolate(_) => "isolation",
            Self::DropIncoming(_) => "no incoming messages",
            Self::DropOutgoing(_) => "no outgoing messages",
            Self::Partition(_) => "partition",
            Self::Bridge(_) => "bridge",
            Self::MajoritiesRing => "majorities ring",
            Self::Flap(..) => "flapping links",
            Self::BadLinks(_) => "bad links",
            Self::BadLinksOf(..) => "bad links of an agent",
            Self::ClockRate(..) => "clock rate",
            Self::TimerRate(..) => "timer rate",
            Self::ClockForward(..) => "clock forward",
            Self::ClockBack(_, by) if *by < NOTICED_CLOCK_JUMP => "clock back a little",
            Self::ClockBack(..) => "clock back",
            Self::WallClock(..) => "wall clock",
            Self::CutLink(..) => "cut link",
            Self::CutOneWay(..) => "link that works one way",
            Self::SlowDns(_) => "slow DNS",
            Self::SlowProcessors(_) => "slow processors",
            Self::Throttle(..) => "throttled processor",
            Self::Disk(_, fault) | Self::AllDisks(fault) => match fault {
                DiskFault::Slow(_) | DiskFault::SyncTime(_) => "slow disk",
                DiskFault::Stall(_) => "stalled disk",
                DiskFault::Full(_) => "full disk",
                DiskFault::FailSome(_) => "failing disk",
                DiskFault::IgnoreSyncs(_) => "disk without syncs",
                DiskFault::CorruptUnsynced(_) => "corrupt disk cache",
                DiskFault::Corrupt(_) => "corrupt disk",
                DiskFault::Repair => "repaired disk",
            },
            Self::Failpoints(rule) => match rule.effect {
                FailpointEffect::Crash => "crash at a failpoint",
                FailpointEffect::PowerLoss => "power loss at a failpoint",
                FailpointEffect::Delay(_) => "delay at a failpoint",
            },
            Self::Join(..) => "join",
            Self::Leave(_) => "leave",
            Self::LoseDisk(..) => "lost disk",
            Self::SwapAddresses(_) => "swapped addresses",
            Self::RestoreDisk(_, CopyMethod::Files) => "restored backup",
            Self::RestoreDisk(_, CopyMethod::Volume) => "restored volume",
            Self::JoinWithCopy(..) => "join with a copy",
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.label())?;
        match self {
            Self::Partition(side) => write!(f, " of {side:?}"),
            Self::Bridge(agent) => write!(f, " over agent {agent}"),
            Self::Flap(_, period) => write!(f, " every {period:?}"),
            Self::ClockRate(_, ppm) | Self::TimerRate(_, ppm) => write!(f, " {ppm:+} ppm"),
            Self::ClockForward(_, by) | Self::ClockBack(_, by) => write!(f, " by {by:?}"),
            Self::WallClock(_, ms) => write!(f, " {ms:+} ms"),
            Self::Disk(_, fault) => write!(f, " {fault:?}"),
            Self::AllDisks(fault) => write!(f, " {fault:?}, all agents"),
            Self::CutLink(_, other) | Self::CutOneWay(_, other) => write!(f, " to agent {other}"),
            Self::SlowDns(time) | Self::SlowProcessors(time) => write!(f, ", {time:?}"),
            Self::Failpoints(rule) => write!(f, ": {rule}"),
            Self::Join(_, true) => f.write_str(" as a learner"),
            Self::LoseDisk(_, true) => f.write_str(" and join"),
            _ => Ok(()),
        }?;
        match self.target() {
            Some(Target::Agent(agent)) => write!(f, ", agent {agent}"),
            Some(Target::Leader) => f.write_str(", the leader"),
            Some(Target::Holder) => f.write_str(", the holder"),
            None => Ok(()),
        }
    }
}

/// A fault with its times.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct ScheduledFault {
    /// When it starts, after the start of the workload.
    pub start: Duration,
    /// Its duration.
    pub duration: Duration,
    /// The fault.
    pub fault: Fault,
}

impl ScheduledFault {
    /// A fault that starts and ends at these times.
    #[must_use]
    pub fn new(start: Duration, duration: Duration, fault: Fault) -> Self {
        Self { start, duration, fault }
    }
}

impl fmt::Display for ScheduledFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (start, duration) = (self.start.as_secs_f64(), self.duration.as_secs_f64());
        write!(f, "{start:8.3} s, for {duration:6.3} s: {}", self.fault)
    }
}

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
    /// A paused holder wakes up [between the first steps of its successor](Fault::PauseUntilSuccessor), or seconds later.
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
    pub fn lasting() -> Self {
        Self { source: Source::Lasting, only: None }
    }

    /// [Lasting](Self::lasting) faults for [`workload::overload`](super::workload::overload): slow processors, and in some seeds
    /// slow disks or the leader's death. The agents work on the fewest acquires at a time that their quotas can set.
    #[must_use]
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
        faults.into_iter().enumerate().filter(|(number, _)| self.includes(*number)).collect()
    }
}

/// The default of [`clock_drift_max`](crate::Timing::clock_drift_max). It is enough that each clock keeps this bound
/// against the true time (ARCHITECTURE.md, "Clocks and drift").
pub(super) const DRIFT_BOUND_PPM: i64 = 10_000;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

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
