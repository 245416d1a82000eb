//! The clock for leases, and the wall clock. Only this file reads a clock of the operating system.
//!
//! Leases need a monotonic clock with two more properties:
//!
//! - It *counts while the machine is suspended*. `std::time::Instant` stops on Linux during that time, so a
//!   holder would continue to use an expired lease after waking up.
//! - *NTP doesn't change its speed.* chrony corrects errors by running `CLOCK_MONOTONIC` and `CLOCK_BOOTTIME`
//!   up to 8.3 % faster or slower. The clocks of two agents may differ by only 1 %.
//!
//! No clock of Linux has both. So [`SystemClock`] adds the suspended time to `CLOCK_MONOTONIC_RAW`.
//!
//! On macOS, `CLOCK_MONOTONIC_RAW` has both: it is `mach_continuous_time`. The other clocks there don't fit. `Instant`
//! stops during a suspend, and `CLOCK_MONOTONIC` is the wall clock minus the time of the boot, which can step back.
//!
//! On Windows, `Instant` has both: it is `QueryPerformanceCounter`. On other systems, the clock is `Instant`, too: don't
//! suspend a machine there while its agents hold leases, or rely on fencing tokens.

#[cfg(any(target_os = "linux", target_os = "android"))]
use std::sync::atomic::AtomicI64;
use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

pub(crate) use self::sealed::{ClockSource, Sealed};
use crate::{
    runtime,
    types::{Moment, floor_ms},
};

/// A monotonic clock that also counts while the machine is suspended.
///
/// The readings of a clock are only compared with each other, never with those of another agent. If a reading
/// is below an earlier one, all leases of this process are lost.
pub trait Clock: Send + Sync + 'static {
    /// The present reading. [`Lease::check`](crate::Lease::check) calls this each time, so it should take
    /// only tens of nanoseconds.
    fn now(&self) -> Moment;

    /// Not part of the interface: a watchdog recognizes the clocks that its timer can follow.
    #[doc(hidden)]
    fn clock_source(&self, _: Sealed) -> ClockSource {
        ClockSource::Custom
    }
}

mod sealed {
    /// Other crates can't name this type, so they can't override a method that takes it.
    pub struct Sealed;

    /// Where the readings of a clock come from.
    #[derive(PartialEq, Eq)]
    pub enum ClockSource {
        System,
        #[cfg(feature = "chaos")]
        SimulatedMachine(usize),
        Custom,
    }
}

/// The clock of the machine: `CLOCK_MONOTONIC_RAW` plus the time of suspends on Linux and Android,
/// `CLOCK_MONOTONIC_RAW` on macOS, `Instant` on other systems. In a simulated run, it shows the true simulated time.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Moment {
        // Not the clock of a simulated machine: several machines may share a write guard or a provider.
        #[cfg(feature = "chaos")]
        if let Some(simulation) = runtime::simulation::current() {
            return simulation.true_time();
        }
        #[cfg(all(feature = "chaos", feature = "test-support"))]
        if let Some(now) = runtime::paused_clock::now() {
            return now;
        }
        system_now()
    }

    fn clock_source(&self, _: Sealed) -> ClockSource {
        #[cfg(all(feature = "chaos", feature = "test-support"))]
        if runtime::paused_clock::is_followed() {
            return ClockSource::Custom;
        }
        ClockSource::System
    }
}

/// The clock of the timer that kills this process. Linux has no timers on `CLOCK_MONOTONIC_RAW`.
#[cfg(target_os = "linux")]
pub(super) fn boot_time() -> Moment {
    from_timespec(rustix::time::clock_gettime(rustix::time::ClockId::Boottime))
}

cfg_select! {
    any(target_os = "linux", target_os = "android") => {
        fn system_now() -> Moment {
            use rustix::time::{ClockId, clock_gettime};
            static SUSPENDED: SuspendedTime = SuspendedTime(AtomicI64::new(i64::MIN));
            // In this order, so that the result is never later than the present; see `SuspendedTime`.
            let boottime = from_timespec(clock_gettime(ClockId::Boottime));
            let monotonic = from_timespec(clock_gettime(ClockId::Monotonic));
            let suspended = SUSPENDED.update(boottime, monotonic);
            let raw = from_timespec(clock_gettime(ClockId::MonotonicRaw));
            Moment::from_nanos(raw.as_nanos().saturating_add_signed(suspended))
        }

        /// The time for which the machine has been suspended: `CLOCK_BOOTTIME - CLOCK_MONOTONIC`, in nanoseconds.
        ///
        /// The two clocks can't be read together. `CLOCK_BOOTTIME` is read first, so the difference is too small by the
        /// time between the readings, which is long if the thread was preempted. It is never too large, and the
        /// suspended time never shrinks. So the largest difference so far is the best one, and it never goes back.
        struct SuspendedTime(AtomicI64);

        impl SuspendedTime {
            /// Takes a reading of both clocks into account, and returns the suspended time.
            fn update(&self, boottime: Moment, monotonic: Moment) -> i64 {
                // Negative in some time namespaces, which have offsets of their own.
                let difference = boottime.as_nanos().wrapping_sub(monotonic.as_nanos()).cast_signed();
                // Usually nothing has changed. Then no thread writes, and they don't slow each other down.
                let largest = self.0.load(Ordering::Relaxed);
                if difference <= largest {
                    largest
                } else {
                    self.0.fetch_max(difference, Ordering::Relaxed).max(difference)
                }
            }
        }

        fn from_timespec(t: rustix::time::Timespec) -> Moment {
            let seconds = u64::try_from(t.tv_sec).unwrap_or(0);
            let nanos = u64::try_from(t.tv_nsec).unwrap_or(0);
            Moment::from_nanos(seconds.saturating_mul(1_000_000_000).saturating_add(nanos))
        }
    }
    target_vendor = "apple" => {
        fn system_now() -> Moment {
            use nix::{libc::CLOCK_MONOTONIC_RAW, time::ClockId};
            // Every supported version of the system has this clock. A failure would look like a step back, which ends all leases.
            ClockId::from_raw(CLOCK_MONOTONIC_RAW)
                .now()
                .map_or(Moment::ZERO, |now| Moment::ZERO + Duration::from(now))
        }
    }
    _ => {
        #[expect(clippy::disallowed_methods, reason = "the documented fallback")]
        fn system_now() -> Moment {
            use std::{sync::OnceLock, time::Instant};
            static ZERO: OnceLock<Instant> = OnceLock::new();
            let zero = *ZERO.get_or_init(Instant::now);
            Moment::ZERO + zero.elapsed()
        }
    }
}

/// A clock for tests. It only moves when the test moves it.
#[derive(Debug, Default)]
pub struct ManualClock {
    nanos: AtomicU64,
}

impl ManualClock {
    /// A clock that shows this moment.
    #[must_use]
    pub fn at(moment: Moment) -> Self {
        Self { nanos: AtomicU64::new(moment.as_nanos()) }
    }

    /// Moves the clock forward.
    pub fn advance(&self, by: Duration) {
        let nanos = u64::try_from(by.as_nanos()).unwrap_or(u64::MAX);
        self.nanos.fetch_add(nanos, Ordering::SeqCst);
    }

    /// Sets the clock. This can also move it back.
    pub fn set(&self, moment: Moment) {
        self.nanos.store(moment.as_nanos(), Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Moment {
        Moment::from_nanos(self.nanos.load(Ordering::SeqCst))
    }
}

/// The wall clock, in milliseconds since 1970. It is shown to people, and the tokens of a new cluster start
/// with it.
pub(crate) fn wall_unix_ms() -> u64 {
    floor_ms(runtime::unix_time())
}

/// The wall clock. The write-lease interface compares the expiry dates of foreign providers with it; leases
/// don't depend on it.
pub(crate) fn wall_now() -> chrono::DateTime<chrono::Utc> {
    (std::time::UNIX_EPOCH + runtime::unix_time()).into()
}

/// The time that the wall clock will show after this span. For display, and for the write-lease interface.
pub(crate) fn wall_after(span: Duration) -> chrono::DateTime<chrono::Utc> {
    let now = wall_now();
    chrono::Duration::from_std(span).ok().and_then(|span| now.checked_add_signed(span)).unwrap_or(now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "real time must pass")]
    fn system_clock_goes_forward() {
        let first = SystemClock.now();
        std::thread::sleep(Duration::from_millis(5));
        assert!(SystemClock.now().since(first) >= Duration::from_millis(4));
    }

    /// NTP doesn't steer `CLOCK_MONOTONIC_RAW`, which leaves out the suspended time.
    #[test]
    #[cfg(target_os = "linux")]
    fn system_clock_is_the_raw_clock_and_the_suspended_time() {
        use rustix::time::{ClockId, clock_gettime};
        let read = |clock| from_timespec(clock_gettime(clock));
        // The readings are not made together, but the suspended time only grows.
        let suspended = |since| read(ClockId::Boottime).since(since);
        let before = read(ClockId::MonotonicRaw) + suspended(read(ClockId::Monotonic));
        let now = SystemClock.now();
        let after = read(ClockId::MonotonicRaw) + suspended(read(ClockId::Monotonic));
        let tolerance = Duration::from_secs(1);
        assert!(now + tolerance > before && now < after + tolerance, "{before:?} {now:?} {after:?}");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn preempted_reading_does_not_look_like_a_clock_that_went_back() {
        let ms = |ms: u64| Moment::from_nanos(ms * 1_000_000);
        let clock = SuspendedTime(AtomicI64::new(i64::MIN));
        assert_eq!(clock.update(ms(5_000), ms(4_000)), 1_000_000_000);
        // The thread was preempted for 300 ms between the two readings.
        assert_eq!(clock.update(ms(6_000), ms(5_300)), 1_000_000_000);
        // The machine was suspended for 2 s, and the thread was preempted again.
        assert_eq!(clock.update(ms(9_000), ms(6_300)), 2_700_000_000);
        assert_eq!(clock.update(ms(9_400), ms(6_400)), 3_000_000_000);
    }

    #[test]
    fn system_clock_never_goes_back_between_threads() {
        let latest = AtomicU64::new(0);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..50_000 {
                        let before = latest.load(Ordering::Acquire);
                        let now = SystemClock.now().as_nanos();
                        assert!(now >= before, "{now} after {before}");
                        latest.fetch_max(now, Ordering::AcqRel);
                    }
                });
            }
        });
    }
}
