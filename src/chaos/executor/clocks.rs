//! The true time of a simulation, and the clocks of its machines.
//!
//! The true time moves from one timer to the next, when no task is ready. The clocks of a machine can run a little
//! faster or slower. Each machine has two, as on Linux:
//!
//! - The clock *for timers* (`CLOCK_MONOTONIC`) never goes back, and stands still while the machine is suspended. NTP
//!   can make it faster or slower. Every sleep and openraft's `Instant` use it.
//! - The clock *for leases* ([`MachineClock`]) counts suspend, and NTP doesn't affect it. It is the only one that can
//!   jump back: agents must survive that, while the system guarantees that timers don't go back.
//!
//! A jump forward, as after restoring a virtual machine, moves both.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::{
    runtime::{
        clock::{Clock, ClockSource, Sealed},
        injected_bug::injected,
    },
    types::Moment,
};

const MILLION: i64 = 1_000_000;
const MILLION_SQUARED: u128 = 1_000_000_000_000;

/// The true time at the start, in nanoseconds. Not 0, so that there can be earlier moments.
pub(crate) const START: u64 = 1_000_000_000_000;
/// The wall clock at the start: 1 January 2026, in milliseconds since 1970.
const START_UNIX_MS: i64 = 1_767_225_600_000;

/// The clocks of one machine.
#[derive(Debug, Clone)]
struct Readings {
    /// The true time at which the fields below were right.
    since: u64,
    timers: u64,
    /// The clock for leases shows this much more than the clock for timers.
    ahead: i64,
    /// In parts per million too fast.
    ppm: i64,
    /// The clock for timers is faster than the one for leases by this many parts per million.
    timer_ppm: i64,
    suspended: bool,
    /// The wall clock shows this much more than the right time.
    wall_ms: i64,
}

impl Readings {
    fn passed(&self, now: u64) -> u64 {
        let true_nanos = u128::from(now.saturating_sub(self.since));
        (true_nanos * (MILLION + self.ppm) as u128 / MILLION as u128) as u64
    }

    /// The rate of the clock for timers, in parts per million of a million.
    fn timer_rate(&self) -> u128 {
        if self.suspended { 0 } else { ((MILLION + self.ppm) * (MILLION + self.timer_ppm)) as u128 }
    }

    fn passed_for_timers(&self, now: u64) -> u64 {
        let true_nanos = u128::from(now.saturating_sub(self.since));
        (true_nanos * self.timer_rate() / MILLION_SQUARED) as u64
    }

    fn timers(&self, now: u64) -> u64 {
        self.timers + self.passed_for_timers(now)
    }

    fn leases(&self, now: u64) -> u64 {
        (self.timers + self.passed(now)).saturating_add_signed(self.ahead)
    }

    /// Brings the fields up to date, before one of them changes.
    fn update(&mut self, now: u64) {
        let (passed, for_timers) = (self.passed(now), self.passed_for_timers(now));
        self.ahead = self.ahead.saturating_add(passed as i64 - for_timers as i64);
        self.timers += for_timers;
        self.since = now;
    }
}

/// All clocks of a simulation.
#[derive(Debug)]
pub(crate) struct Clocks {
    now: AtomicU64,
    machines: Mutex<Vec<Readings>>,
}

impl Clocks {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { now: AtomicU64::new(START), machines: Mutex::default() })
    }

    fn machines(&self) -> MutexGuard<'_, Vec<Readings>> {
        self.machines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the clocks of a machine from now on.
    fn change(&self, machine: usize, change: impl FnOnce(&mut Readings)) {
        let now = self.now();
        if let Some(readings) = self.machines().get_mut(machine) {
            readings.update(now);
            change(readings);
        }
    }

    fn read<T>(&self, machine: usize, read: impl FnOnce(&Readings, u64) -> T) -> Option<T> {
        let now = self.now();
        self.machines().get(machine).map(|readings| read(readings, now))
    }

    /// The true time, in nanoseconds.
    pub(crate) fn now(&self) -> u64 {
        self.now.load(Ordering::Relaxed)
    }

    pub(super) fn advance_to(&self, now: u64) {
        self.now.fetch_max(now, Ordering::Relaxed);
    }

    /// Undoes an advance in which nothing has happened.
    pub(super) fn go_back_to(&self, now: u64) {
        self.now.store(now, Ordering::Relaxed);
    }

    /// Adds a machine whose clocks show the true time.
    pub(super) fn add(&self) {
        let now = self.now();
        let right = Readings {
            since: now,
            timers: now,
            ahead: 0,
            ppm: 0,
            timer_ppm: 0,
            suspended: false,
            wall_ms: 0,
        };
        self.machines().push(right);
    }

    /// The reading of the clock for timers of a machine.
    pub(super) fn timers(&self, machine: usize) -> Moment {
        Moment::from_nanos(self.read(machine, Readings::timers).unwrap_or(0))
    }

    /// The reading of the clock for leases of a machine.
    pub(crate) fn leases(&self, machine: usize) -> Moment {
        Moment::from_nanos(self.read(machine, Readings::leases).unwrap_or(0))
    }

    /// The true time at which the clock for timers of a machine will show this moment. `None` while it stands still.
    pub(super) fn due(&self, machine: usize, at: Moment) -> Option<u64> {
        let readings = self.machines().get(machine)?.clone();
        if readings.suspended {
            return None;
        }
        let missing = u128::from(at.as_nanos().saturating_sub(readings.timers));
        let spans = (missing * MILLION_SQUARED).div_ceil(readings.timer_rate());
        Some(readings.since.saturating_add(u64::try_from(spans).unwrap_or(u64::MAX)))
    }

    /// The true time that this span takes at the present rate of a machine's timers, if they count a suspend (`CLOCK_BOOTTIME`).
    pub(crate) fn true_span(&self, machine: usize, span: Duration) -> Duration {
        let rate = self.read(machine, |readings, _| Readings { suspended: false, ..*readings }.timer_rate());
        let nanos = span.as_nanos() * MILLION_SQUARED / rate.unwrap_or(MILLION_SQUARED);
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// The reading of the wall clock of a machine, in milliseconds since 1970.
    pub(super) fn wall_unix_ms(&self, machine: usize) -> u64 {
        let wrong = self.read(machine, |readings, _| readings.wall_ms).unwrap_or(0);
        let passed = (self.now() - START) / 1_000_000;
        u64::try_from((START_UNIX_MS + wrong).saturating_add_unsigned(passed)).unwrap_or(0)
    }

    /// Makes the clocks of a machine run too fast by this many parts per million.
    pub(crate) fn set_rate(&self, machine: usize, ppm: i64) {
        // A clock that runs at less than a tenth or more than twice the speed is no clock.
        self.change(machine, |readings| readings.ppm = ppm.clamp(-MILLION / 10 * 9, MILLION));
    }

    /// Makes the clock for timers of a machine faster than the one for leases by this many parts per million.
    pub(crate) fn set_timer_rate(&self, machine: usize, ppm: i64) {
        self.change(machine, |readings| readings.timer_ppm = ppm.clamp(-MILLION / 10 * 9, MILLION));
    }

    /// Makes the clocks of a machine jump forward, or the one for leases jump back.
    pub(crate) fn jump(&self, machine: usize, nanos: i64) {
        self.change(machine, |readings| match u64::try_from(nanos) {
            Ok(forward) => readings.timers = readings.timers.saturating_add(forward),
            Err(_) => readings.ahead = readings.ahead.saturating_add(nanos),
        });
    }

    /// Sets the clocks of a machine as after a reboot.
    pub(crate) fn reboot(&self, machine: usize, reading: Moment) {
        self.change(machine, |readings| {
            (readings.timers, readings.ahead, readings.suspended) = (reading.as_nanos(), 0, false);
        });
    }

    /// Sets the error of the wall clock of a machine, in milliseconds.
    pub(crate) fn set_wall(&self, machine: usize, wrong_ms: i64) {
        self.change(machine, |readings| readings.wall_ms = wrong_ms);
    }

    /// The clock for timers stands still while the machine is suspended.
    pub(super) fn suspend(&self, machine: usize, suspended: bool) {
        self.change(machine, |readings| readings.suspended = suspended);
    }
}

/// The clock for leases of a simulated machine.
pub(crate) struct MachineClock {
    pub(crate) clocks: Arc<Clocks>,
    pub(crate) machine: usize,
}

impl Clock for MachineClock {
    fn now(&self) -> Moment {
        injected!(ClockFollowsNtp => return self.clocks.timers(self.machine));
        self.clocks.leases(self.machine)
    }

    fn clock_source(&self, _: Sealed) -> ClockSource {
        ClockSource::SimulatedMachine(self.machine)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: u64 = 1_000_000_000;

    fn two() -> Arc<Clocks> {
        let clocks = Clocks::new();
        clocks.add();
        clocks.add();
        clocks
    }

    fn shown(clocks: &Clocks) -> (u64, u64) {
        let since = |moment: Moment| moment.as_nanos() - START;
        (since(clocks.timers(1)), since(clocks.leases(1)))
    }

    #[test]
    fn timers_of_fast_and_slow_clocks_fire_at_the_first_possible_time() {
        for ppm in [-300_000, -77, 0, 1, 77, 300_000, 999_983] {
            let clocks = two();
            clocks.advance_to(START + 7);
            clocks.set_rate(1, ppm);
            clocks.advance_to(START + S);
            let expected = 7 + ((S - 7) as i128 * i128::from(MILLION + ppm) / 1_000_000) as u64;
            assert_eq!(shown(&clocks), (expected, expected));
            for wanted in (expected + 1..expected + 2_000).step_by(37) {
                let at = Moment::from_nanos(START + wanted);
                let due = clocks.due(1, at).unwrap();
                let readings = clocks.machines()[1].clone();
                assert!(readings.timers(due) >= at.as_nanos(), "{ppm}");
                assert!(readings.timers(due - 1) < at.as_nanos(), "{ppm}");
            }
        }
    }

    #[test]
    fn ntp_changes_only_the_speed_of_timers() {
        for ppm in [-100_000, -77, 100_000] {
            let clocks = two();
            clocks.set_rate(1, 10_000);
            clocks.set_timer_rate(1, ppm);
            clocks.advance_to(START + S);
            let leases = S / 100 * 101;
            let timers = (leases as i128 * i128::from(MILLION + ppm) / 1_000_000) as u64;
            assert_eq!(shown(&clocks), (timers, leases));
            let due = clocks.due(1, Moment::from_nanos(START + timers + 1_000)).unwrap();
            clocks.set_timer_rate(1, 0);
            assert_eq!(shown(&clocks), (timers, leases), "a new rate counts from now on");
            clocks.set_timer_rate(1, ppm);
            clocks.advance_to(due - 1);
            assert!(clocks.timers(1).as_nanos() < START + timers + 1_000);
            clocks.advance_to(due);
            assert!(clocks.timers(1).as_nanos() >= START + timers + 1_000);
        }
    }

    #[test]
    fn only_the_clock_for_leases_counts_suspend_and_jumps_back() {
        let clocks = two();
        clocks.advance_to(START + S);
        clocks.suspend(1, true);
        assert_eq!(clocks.due(1, Moment::from_nanos(START + 9 * S)), None);
        clocks.advance_to(START + 3 * S);
        assert_eq!(shown(&clocks), (S, 3 * S));
        clocks.suspend(1, false);
        clocks.advance_to(START + 4 * S);
        assert_eq!(shown(&clocks), (2 * S, 4 * S));
        clocks.jump(1, -(S as i64) / 2);
        assert_eq!(shown(&clocks), (2 * S, 4 * S - S / 2));
        clocks.jump(1, S as i64);
        assert_eq!(shown(&clocks), (3 * S, 5 * S - S / 2));
        clocks.reboot(1, Moment::from_nanos(START));
        assert_eq!(shown(&clocks), (0, 0));
        // Other machines are not affected.
        assert_eq!(clocks.timers(0).as_nanos(), START + 4 * S);
    }
}
