//! Faults that never heal while a majority still works: the plan for each seed, and what rule L11 may demand under it.
//!
//! A swarm demands progress only after its faults have ended, so it can't tell a slow cluster from a dead one. Here all agents
//! get slow links, disks or DNS, and a minority gets worse faults. They begin in the first [`ONSET`], and stay.

use std::{collections::BTreeSet, time::Duration};

use super::{
    environment::{DiskFault, LinkConditions},
    executor::{Rng, RngStream},
    faults::{Fault, ScheduledFault, Target},
};

const MS: Duration = Duration::from_millis(1);
/// All faults begin within this time.
const ONSET: Duration = Duration::from_secs(18);
/// A stall of all disks. It is the only fault that ends.
const STALL: Duration = Duration::from_secs(15);
/// A stall of one disk that outlasts every run.
const HANG: Duration = Duration::from_secs(24 * 60 * 60);

/// The quota `requests` in an overload. Each agent then works on one full batch of acquires at a time.
pub(super) const OVERLOAD_REQUESTS: usize = 8_192;
/// The work for such a batch and its releases, in messages.
const BACKLOG: u32 = 256;

/// The conditions of a run with [lasting faults](super::FaultPlan::lasting), for [rule L11](super::check::l11).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LastingFaults {
    /// The agents that have no way to a majority, or don't run. The rule promises their programs nothing.
    pub cut_off: BTreeSet<usize>,
    /// The longest round trip between two of the others, with the pauses of a throttled processor, and with the work that slow
    /// processors have admitted.
    pub round_trip: Duration,
    /// The longest sync of a majority.
    pub sync: Duration,
    /// The time for which all disks stall.
    pub stall: Duration,
    /// The time of a DNS lookup.
    pub lookup: Duration,
    /// Whether links lose messages.
    pub has_loss: bool,
    /// How many faults hit single agents or links. Each may cost an election, or the way to the leader.
    pub disruptions: u32,
    /// When the last fault began.
    pub settled: Duration,
}

impl LastingFaults {
    /// Notes a fault that begins now. `agent` is its target.
    #[deny(
        clippy::wildcard_enum_match_arm,
        clippy::match_wildcard_for_single_variants,
        reason = "a new fault needs a decision"
    )]
    pub(super) fn add(&mut self, fault: &Fault, agent: usize, now: Duration) {
        self.settled = self.settled.max(now);
        match fault {
            Fault::BadLinks(links) | Fault::BadLinksOf(_, links) => {
                self.round_trip = self.round_trip.max(2 * links.delay.1);
                self.has_loss |= links.loss > 0.0;
                self.disruptions += u32::from(fault.target().is_some());
            }
            Fault::SlowProcessors(time) => self.round_trip += *time * BACKLOG,
            Fault::SlowDns(lookup) => self.lookup = *lookup,
            Fault::AllDisks(DiskFault::SyncTime(sync)) => self.sync = *sync,
            Fault::AllDisks(_) => self.stall = STALL,
            Fault::Throttle(_, pause) => {
                self.round_trip += 2 * *pause;
                self.disruptions += 1;
            }
            Fault::Disk(..) | Fault::CutLink(..) | Fault::CutOneWay(..) => self.disruptions += 1,
            Fault::Crash(_)
            | Fault::PowerLoss(_)
            | Fault::Pause(_)
            | Fault::Isolate(_)
            | Fault::DropIncoming(_)
            | Fault::DropOutgoing(_)
            | Fault::Flap(..) => {
                self.cut_off.insert(agent);
                // An agent whose links flap can return during the election, and spoil it or win it.
                self.disruptions += if matches!(fault, Fault::Flap(..)) { 2 } else { 1 };
            }
            // No lasting plan has these, so they excuse nothing.
            Fault::PowerLossOfAll
            | Fault::ShutDown(_)
            | Fault::Suspend(_)
            | Fault::Partition(_)
            | Fault::Bridge(_)
            | Fault::MajoritiesRing
            | Fault::ClockRate(..)
            | Fault::TimerRate(..)
            | Fault::ClockForward(..)
            | Fault::ClockBack(..)
            | Fault::WallClock(..)
            | Fault::Failpoints(_)
            | Fault::Join(..)
            | Fault::Leave(_)
            | Fault::LoseDisk(..)
            | Fault::SwapAddresses(_)
            | Fault::RestoreDisk(..)
            | Fault::JoinWithCopy(..)
            | Fault::CrashInChangeOfVoters
            | Fault::PauseAfterCheck
            | Fault::CrashAfterCheck
            | Fault::PauseUntilSuccessor
            | Fault::LateRequest
            | Fault::LostAnswer
            | Fault::LongPause => {}
        }
    }
}

/// The faults of a seed.
pub(super) fn random_faults(seed: u64, agents: usize, span: Duration) -> Vec<ScheduledFault> {
    let mut rng = Rng::of(seed, RngStream::LastingFaults);
    let mut faults = Vec::new();
    // Conditions for all links replace those of single ones, so they come first.
    if rng.below(2) == 0 {
        faults.push((0, Fault::BadLinks(slow_links(&mut rng))));
    }
    if rng.below(4) == 0 {
        faults.push((0, Fault::SlowDns(between(&mut rng, 500, 5_000))));
    }
    if rng.below(8) == 0 {
        // No leader can be elected meanwhile, so none may fail.
        faults.push((1, Fault::AllDisks(DiskFault::Stall(STALL))));
    } else {
        if rng.below(3) == 0 {
            faults.push((0, Fault::AllDisks(DiskFault::SyncTime(between(&mut rng, 20, 1_000)))));
        }
        for _ in 0..agents.saturating_sub(1) / 2 {
            if rng.below(8) > 0 {
                faults.push((1, fault_of_one(&mut rng, agents)));
            }
        }
    }
    let half = ONSET.min(span) / 2;
    let schedule = |(phase, fault): (u32, Fault)| {
        let start = half * phase + between(&mut rng, 0, half.as_millis() as u64);
        ScheduledFault::new(start, span.saturating_sub(start), fault)
    };
    faults.into_iter().map(schedule).collect()
}

/// The faults of a seed with too much demand.
pub(super) fn overload_faults(seed: u64, span: Duration) -> Vec<ScheduledFault> {
    let mut rng = Rng::of(seed, RngStream::LastingFaults);
    let mut faults =
        vec![(Duration::ZERO, Fault::SlowProcessors(Duration::from_micros(rng.between(500, 2_000))))];
    match rng.below(4) {
        0 => faults
            .push((between(&mut rng, 0, ONSET.min(span).as_millis() as u64), Fault::Crash(Target::Leader))),
        1 => faults.push((Duration::ZERO, Fault::AllDisks(DiskFault::SyncTime(between(&mut rng, 5, 100))))),
        _ => {}
    }
    faults
        .into_iter()
        .map(|(start, fault)| ScheduledFault::new(start, span.saturating_sub(start), fault))
        .collect()
}

fn between(rng: &mut Rng, least_ms: u64, most_ms: u64) -> Duration {
    Duration::from_millis(rng.between(least_ms, most_ms))
}

/// Round trips of up to 1.5 s, with or without jitter, or a few lost messages.
fn slow_links(rng: &mut Rng) -> LinkConditions {
    let most = match rng.below(6) {
        0 => between(rng, 1, 20),
        1 => between(rng, 350, 750),
        _ => between(rng, 50, 350),
    };
    let least = if rng.below(2) == 0 { most } else { most / 4 };
    let loss = if rng.below(4) == 0 { 0.01 } else { 0.0 };
    LinkConditions { delay: (least, most), slow: 0.0, loss, ..LinkConditions::default() }
}

fn fault_of_one(rng: &mut Rng, agents: usize) -> Fault {
    let target =
        if rng.below(2) == 0 { Target::Leader } else { Target::Agent(rng.below(agents as u64) as usize) };
    let other = rng.below(agents as u64) as usize;
    match rng.below(16) {
        0 => Fault::Crash(target),
        1 => Fault::PowerLoss(target),
        2 => Fault::Pause(target),
        3 => Fault::Isolate(target),
        4 => Fault::DropIncoming(target),
        5 => Fault::DropOutgoing(target),
        6 => Fault::Flap(target, between(rng, 1_000, 3_000)),
        7..10 => Fault::CutLink(target, other),
        10 => Fault::CutOneWay(target, other),
        11 | 12 => Fault::Disk(target, DiskFault::Stall(HANG)),
        13 => Fault::Disk(target, DiskFault::SyncTime(between(rng, 350, 3_000))),
        14 => Fault::BadLinksOf(target, slow_links(rng)),
        _ => Fault::Throttle(target, 90 * MS),
    }
}
