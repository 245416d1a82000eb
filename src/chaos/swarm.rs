//! Random faults for each seed.

use std::time::Duration;

use super::{
    environment::{CopyMethod, DiskFault, FailpointEffect, FailpointRule, LinkConditions},
    executor::{Rng, RngStream},
    faults::{DRIFT_BOUND_PPM, Fault, NOTICED_CLOCK_JUMP, SPARE_AGENTS, ScheduledFault, Target},
};
use crate::{runtime::failpoint::Failpoint, types::floor_ms};

/// A kind of fault that a seed has or has not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Crash,
    PowerLoss,
    PowerLossOfAll,
    ShutDown,
    Pause,
    Suspend,
    Isolate,
    OneDirection,
    Partition,
    PartialPartition,
    Flap,
    BadLinks,
    ClockRate,
    ClockBack,
    WallClock,
    SlowDisk,
    BadDisk,
    DiskWithoutSyncs,
}

const KINDS: [Kind; 18] = [
    Kind::Crash,
    Kind::PowerLoss,
    Kind::PowerLossOfAll,
    Kind::ShutDown,
    Kind::Pause,
    Kind::Suspend,
    Kind::Isolate,
    Kind::OneDirection,
    Kind::Partition,
    Kind::PartialPartition,
    Kind::Flap,
    Kind::BadLinks,
    Kind::ClockRate,
    Kind::ClockBack,
    Kind::WallClock,
    Kind::SlowDisk,
    Kind::BadDisk,
    Kind::DiskWithoutSyncs,
];

/// A seed that has drawn no kind gets one of this many first ones. It leaves out the last three, those of disks: a disk that is
/// slow or ignores syncs shows little without another fault.
const KINDS_ALONE: u64 = KINDS.len() as u64 - 3;

/// Linux lets NTP change the speed of timers by at most 10 %.
const TIMER_PPM_MAX: i64 = 100_000;

/// The shortest and the longest fault. Each order of magnitude is equally likely.
const DURATION_MS: (u64, u64) = (20, 20_000);

/// The usual faults of a seed.
pub(super) fn random_faults(
    seed: u64,
    agents: usize,
    span: Duration,
    beyond_drift_bound: bool,
) -> Vec<ScheduledFault> {
    let mut rng = Rng::of(seed, RngStream::SwarmFaults);
    let intensity = 1 + rng.below(5);
    let mut kinds: Vec<Kind> = KINDS.into_iter().filter(|_| rng.below(8) < intensity).collect();
    let loses = |kind: &Kind| matches!(kind, Kind::PowerLoss | Kind::PowerLossOfAll | Kind::BadDisk);
    if kinds.iter().any(loses) {
        kinds.retain(|kind| *kind != Kind::DiskWithoutSyncs);
    }
    if kinds.is_empty() {
        kinds.push(KINDS[rng.below(KINDS_ALONE) as usize]);
    }
    let gap_ms = rng.between(300, 6_000);
    let mut at = Duration::ZERO;
    let mut faults = Vec::new();
    if beyond_drift_bound || kinds.contains(&Kind::ClockRate) {
        // Wrong clock rates last for the whole run, because they matter most from the start.
        for agent in 0..agents {
            let fault = Fault::ClockRate(Target::Agent(agent), rate(&mut rng, beyond_drift_bound));
            faults.push(ScheduledFault::new(Duration::ZERO, span, fault));
        }
        kinds.retain(|kind| *kind != Kind::ClockRate);
    }
    loop {
        at += Duration::from_millis(rng.between(1, 2 * gap_ms));
        if at >= span {
            return faults;
        }
        let duration = Duration::from_millis(duration_ms(&mut rng)).min(span - at);
        if beyond_drift_bound && rng.below(4) == 0 {
            let by = Duration::from_millis(duration_ms(&mut rng));
            faults.push(ScheduledFault::new(at, duration, Fault::ClockForward(target(&mut rng, agents), by)));
        }
        // There is none if the seed has wrong clock rates only.
        if let Some(kind) = kinds.get(rng.below(kinds.len() as u64) as usize) {
            faults.push(ScheduledFault::new(at, duration, fault(&mut rng, *kind, agents)));
        }
    }
}

/// Timers that NTP makes faster or slower for the whole run.
pub(super) fn random_timer_rates(
    seed: u64,
    agents: usize,
    span: Duration,
    beyond_drift_bound: bool,
) -> Vec<ScheduledFault> {
    let mut rng = Rng::of(seed, RngStream::SwarmTimers);
    if rng.below(2) == 0 {
        return Vec::new();
    }
    let most = if beyond_drift_bound { 3 * TIMER_PPM_MAX } else { TIMER_PPM_MAX };
    let fault = |agent| Fault::TimerRate(Target::Agent(agent), random_ppm(&mut rng, most));
    (0..agents).map(fault).map(|fault| ScheduledFault::new(Duration::ZERO, span, fault)).collect()
}

/// Faults at failpoints, one after the other.
pub(super) fn random_failpoints(seed: u64, span: Duration, power_loss_allowed: bool) -> Vec<ScheduledFault> {
    let mut rng = Rng::of(seed, RngStream::SwarmFailpoints);
    let mut faults = Vec::new();
    if rng.below(3) != 0 {
        return faults;
    }
    // The cluster exists before the first fault.
    let failpoints: Vec<Failpoint> =
        Failpoint::ALL.into_iter().filter(|failpoint| !failpoint.is_of_bootstrap()).collect();
    let mut at = Duration::ZERO;
    loop {
        at += Duration::from_millis(rng.between(1, 6_000));
        if at >= span {
            return faults;
        }
        let duration = Duration::from_millis(rng.between(1_000, 15_000)).min(span - at);
        let effect = match rng.below(5) {
            0 => FailpointEffect::Delay(Duration::from_millis(1 << rng.below(12))),
            1 | 2 if power_loss_allowed => FailpointEffect::PowerLoss,
            _ => FailpointEffect::Crash,
        };
        // Often at one failpoint, which finds the rare ones, or seldom at all of them.
        let (at_one, one_in) = match rng.below(2) {
            0 => {
                let failpoint = rng.below(failpoints.len() as u64) as usize;
                (failpoints.get(failpoint).copied(), 1 << rng.below(6))
            }
            _ => (None, 100 << rng.below(8)),
        };
        let times_max = 1 + rng.below(6) as u32;
        let rule = FailpointRule { at: at_one, one_in, times_max, effect };
        faults.push(ScheduledFault::new(at, duration, Fault::Failpoints(rule)));
        at += duration;
    }
}

fn duration_ms(rng: &mut Rng) -> u64 {
    // So that a pause of 50 ms is as likely as one of 5 s.
    let (least, most) = DURATION_MS;
    let doublings = u64::from((most / least).ilog2());
    let from = least << rng.below(doublings + 1);
    rng.between(from, (from * 2).min(most))
}

fn target(rng: &mut Rng, agents: usize) -> Target {
    match rng.below(8) {
        0..3 => Target::Leader,
        3..5 => Target::Holder,
        _ => Target::Agent(rng.below(agents as u64) as usize),
    }
}

fn rate(rng: &mut Rng, beyond_drift_bound: bool) -> i64 {
    random_ppm(rng, if beyond_drift_bound { 30 * DRIFT_BOUND_PPM } else { DRIFT_BOUND_PPM })
}

fn random_ppm(rng: &mut Rng, most: i64) -> i64 {
    match rng.below(3) {
        // The worst allowed rate.
        0 => -most,
        1 => most,
        _ => rng.between(0, 2 * most.unsigned_abs()) as i64 - most,
    }
}

fn bad_links(rng: &mut Rng) -> LinkConditions {
    let ms = |least, most| (Duration::from_millis(least), Duration::from_millis(most));
    let share = |rng: &mut Rng, most: u64| rng.below(most + 1) as f64 / 1_000.0;
    let slow = [5, 30, 120, 400][rng.below(4) as usize];
    LinkConditions {
        delay: (Duration::from_micros(50), Duration::from_millis(rng.between(1, 1 + slow / 4))),
        slow: share(rng, 100),
        slow_delay: ms(1, slow * 5),
        loss: share(rng, 150),
        duplication: share(rng, 150),
        reordering: share(rng, 200),
        bytes_per_second: None,
    }
}

/// Limits the bandwidth of half of the bad links, to 64 kB/s or up to 128 times as much.
pub(super) fn limit_bandwidth(seed: u64, faults: &mut [ScheduledFault]) {
    let mut rng = Rng::of(seed, RngStream::SwarmBandwidth);
    for scheduled in faults {
        if let Fault::BadLinks(conditions) | Fault::BadLinksOf(_, conditions) = &mut scheduled.fault {
            conditions.bytes_per_second = (rng.below(2) == 0).then(|| 64_000 << rng.below(8));
        }
    }
}

fn fault(rng: &mut Rng, kind: Kind, agents: usize) -> Fault {
    let target = target(rng, agents);
    match kind {
        Kind::Crash => Fault::Crash(target),
        Kind::PowerLoss => Fault::PowerLoss(target),
        Kind::PowerLossOfAll => Fault::PowerLossOfAll,
        Kind::ShutDown => Fault::ShutDown(target),
        Kind::Pause => Fault::Pause(target),
        Kind::Suspend => Fault::Suspend(target),
        Kind::Isolate => Fault::Isolate(target),
        Kind::OneDirection if rng.below(2) == 0 => Fault::DropIncoming(target),
        Kind::OneDirection => Fault::DropOutgoing(target),
        Kind::Partition => {
            let side = 1 + rng.below((agents as u64).saturating_sub(1).max(1)) as usize;
            let first = rng.below(agents as u64) as usize;
            Fault::Partition((0..side).map(|at| (first + at) % agents).collect())
        }
        Kind::PartialPartition if rng.below(2) == 0 => Fault::MajoritiesRing,
        Kind::PartialPartition => Fault::Bridge(rng.below(agents as u64) as usize),
        Kind::Flap => Fault::Flap(target, Duration::from_millis(rng.between(50, 1_500))),
        Kind::BadLinks if rng.below(2) == 0 => Fault::BadLinks(bad_links(rng)),
        Kind::BadLinks => Fault::BadLinksOf(target, bad_links(rng)),
        Kind::ClockRate => Fault::ClockRate(target, rate(rng, false)),
        Kind::ClockBack if rng.below(2) == 0 => {
            Fault::ClockBack(target, NOTICED_CLOCK_JUMP + Duration::from_millis(duration_ms(rng)))
        }
        Kind::ClockBack => Fault::ClockBack(target, Duration::from_millis(duration_ms(rng))),
        Kind::WallClock => Fault::WallClock(target, rng.between(0, 20_000_000) as i64 - 10_000_000),
        Kind::SlowDisk if rng.below(2) == 0 => {
            Fault::Disk(target, DiskFault::Stall(Duration::from_millis(duration_ms(rng))))
        }
        Kind::SlowDisk => Fault::Disk(target, DiskFault::Slow(rng.between(5, 200) as u32)),
        Kind::BadDisk => {
            let fault = match rng.below(3) {
                0 => DiskFault::Full(true),
                1 => DiskFault::FailSome(0.001 * rng.between(1, 200) as f64),
                _ => DiskFault::CorruptUnsynced(0.001 * rng.between(1, 500) as f64),
            };
            Fault::Disk(target, fault)
        }
        Kind::DiskWithoutSyncs => Fault::Disk(target, DiskFault::IgnoreSyncs(true)),
    }
}

/// Spare agents that join, agents that leave, and agents that lose their disks.
pub(super) fn random_churn(seed: u64, founders: usize, span: Duration) -> Vec<ScheduledFault> {
    let mut rng = Rng::of(seed, RngStream::SwarmMembers);
    let mut faults = Vec::new();
    if rng.below(4) == 0 {
        return faults;
    }
    let agents = founders + SPARE_AGENTS;
    let span_ms = floor_ms(span);
    for spare in founders..agents {
        let at = Duration::from_millis(rng.below(span_ms / 2));
        let learner_only = rng.below(4) == 0;
        if rng.below(5) > 0 {
            faults.push(ScheduledFault::new(at, Duration::ZERO, Fault::Join(spare, learner_only)));
        }
    }
    let gap_ms = rng.between(2_000, 12_000);
    let leaves = rng.below(5);
    let mut at = Duration::ZERO;
    loop {
        at += Duration::from_millis(rng.between(1, 2 * gap_ms));
        if at >= span {
            break;
        }
        let duration = Duration::from_millis(duration_ms(&mut rng)).min(span - at);
        let target = match rng.below(8) {
            0..2 => Target::Leader,
            2..4 => Target::Holder,
            _ => Target::Agent(rng.below(agents as u64) as usize),
        };
        let joins = rng.below(2) == 0;
        let fault = if rng.below(4) < leaves { Fault::Leave(target) } else { Fault::LoseDisk(target, joins) };
        faults.push(ScheduledFault::new(at, duration, fault));
    }
    if rng.below(8) == 0 {
        let at = Duration::from_millis(rng.below(span_ms / 2));
        faults.push(ScheduledFault::new(at, span - at, Fault::CrashInChangeOfVoters));
    }
    faults.sort_by_key(|scheduled| scheduled.start);
    faults
}

/// Founders that swap their addresses.
pub(super) fn random_swaps(seed: u64, founders: usize, span: Duration) -> Vec<ScheduledFault> {
    let mut rng = Rng::of(seed, RngStream::SwarmAddresses);
    let count = if founders > 1 && rng.below(4) == 0 { 1 + rng.below(3) } else { 0 };
    let span_ms = floor_ms(span);
    let mut faults: Vec<ScheduledFault> = (0..count)
        .map(|_| {
            let start = Duration::from_millis(rng.below(span_ms));
            let duration = Duration::from_millis(duration_ms(&mut rng)).min(span - start);
            ScheduledFault::new(start, duration, Fault::SwapAddresses(target(&mut rng, founders)))
        })
        .collect();
    faults.sort_by_key(|scheduled| scheduled.start);
    faults
}

/// Disks that are put back to old copies, and spare agents that start with copies of other disks.
pub(super) fn random_copies(seed: u64, founders: usize, span: Duration) -> Vec<ScheduledFault> {
    let mut rng = Rng::of(seed, RngStream::SwarmCopies);
    let mut faults = Vec::new();
    if rng.below(3) != 0 {
        return faults;
    }
    let span_ms = floor_ms(span);
    for _ in 0..1 + rng.below(4) {
        let at = Duration::from_millis(rng.below(span_ms));
        // Longer than other faults, because the agent starts again in between.
        let duration = Duration::from_millis(rng.between(2_000, 20_000)).min(span - at);
        let method = if rng.below(3) == 0 { CopyMethod::Files } else { CopyMethod::Volume };
        let fault = match rng.below(4) {
            0 => {
                let spare = founders + rng.below(SPARE_AGENTS as u64) as usize;
                Fault::JoinWithCopy(spare, target(&mut rng, founders))
            }
            _ => Fault::RestoreDisk(target(&mut rng, founders), method),
        };
        faults.push(ScheduledFault::new(at, duration, fault));
    }
    faults.sort_by_key(|scheduled| scheduled.start);
    faults
}
