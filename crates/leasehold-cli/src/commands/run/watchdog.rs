//! The watchdog: the kernel kills the command before the lease ends, even if `run` and the guard are frozen with it.
//!
//! A kernel timer can signal only its own process, and doesn't survive an `exec`. So it takes two steps:
//!
//! 1. The guard has a timer that sends it SIGKILL shortly before the deadline.
//! 2. The guard has pipes that no other process has. When one end of a pipe is closed, the kernel signals the *owner*
//!    of the other end, which can be a process or a process group. Here that signal is SIGKILL.
//!
//! The first pipe is for the guard's group, in which the command starts. The guard adds one for each other group that it
//! finds among its descendants, such as that of `timeout`, `setsid` or `su`. It names no group that doesn't exist yet,
//! which gVisor would refuse.
//!
//! Both ends of each pipe have the owner, so the order in which the kernel closes the files of a dead guard doesn't
//! matter. The kernel refers to the owner itself, and not to its number, so a reused process id is never killed.
//!
//! # Limits
//!
//! The kill misses a group that is younger than the guard's last look, and processes of other users unless `run` is root.
//! A guard that cgroup v1 has frozen dies only at the thaw, so the command can then run for a moment.
//!
//! # Rejected alternative
//!
//! *The parent-death signal*: children don't inherit it, and a change of user or an `exec` in a second thread clears it.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    os::fd::{AsRawFd as _, OwnedFd},
    time::Duration,
};

use leasehold::time::{Clock as _, Moment, SystemClock};
use nix::{
    errno::Errno,
    libc,
    sys::{
        signal::{SigEvent, SigevNotify, Signal},
        timer::{Expiration, Timer, TimerSetTimeFlags},
    },
    time::{ClockId, clock_gettime},
    unistd::getpgrp,
};
use rustix::{
    fs::{OFlags, fcntl_setfl},
    process::{Resource, getrlimit},
};

/// NTP can make the timer's clock 10 % slower than the clock for leases, so the timer gets only this share of the time
/// that is left.
const TIMER_PERCENT: u32 = 90;
/// The command of `fcntl` that chooses the signal for a file's owner. The crate libc lacks it.
const F_SETSIG: libc::c_int = 10;
/// The guard needs so many files for other purposes, such as finding the processes that it must end.
const RESERVED_FILES: u64 = 64;

/// Kills the guard and the command, unless it is dropped before.
pub(super) struct Watchdog {
    timer: Timer,
    _own_group: KillPipe,
    /// By their owners.
    others: BTreeMap<i32, KillPipe>,
    /// The kill comes this long before the deadline at the latest.
    margin: Duration,
}

impl Watchdog {
    /// Arms a watchdog for this process and its group.
    pub(super) fn arm(deadline: Moment, margin: Duration) -> io::Result<Self> {
        let kill = SigevNotify::SigevSignal { signal: Signal::SIGKILL, si_value: 0 };
        let timer = Timer::new(ClockId::CLOCK_BOOTTIME, SigEvent::new(kill))?;
        let own_group = KillPipe::new(-getpgrp().as_raw())?;

        let mut watchdog = Self { timer, _own_group: own_group, others: BTreeMap::new(), margin };
        watchdog.set_timer(deadline)?;
        Ok(watchdog)
    }

    /// From now on, the kill also reaches these processes, and no earlier ones. A negative number is a process group.
    pub(super) fn cover(&mut self, owners: &BTreeSet<i32>) {
        self.others.retain(|owner, _| owners.contains(owner));

        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let pipes_max = files.saturating_sub(RESERVED_FILES) / 2;
        for &owner in owners {
            // The owner may have ended since it was found. After any other error, the next call tries again.
            if !self.others.contains_key(&owner)
                && (self.others.len() as u64) < pipes_max
                && let Ok(pipe) = KillPipe::new(owner)
            {
                self.others.insert(owner, pipe);
            }
        }
    }

    /// Moves the kill towards this deadline. It comes earlier by a tenth of the time until then, so a guard that runs
    /// must call this again and again.
    pub(super) fn postpone(&mut self, deadline: Moment) {
        // After a failure, the earlier time stays.
        let _ = self.set_timer(deadline);
    }

    fn set_timer(&mut self, deadline: Moment) -> io::Result<()> {
        // The timer's clock is read first, so a pause in between only makes the kill earlier.
        let now = Duration::from(clock_gettime(ClockId::CLOCK_BOOTTIME)?);
        let at = now + (deadline - self.margin).since(SystemClock.now()) / 100 * TIMER_PERCENT;
        Ok(self.timer.set(Expiration::OneShot(at.into()), TimerSetTimeFlags::TFD_TIMER_ABSTIME)?)
    }
}

/// Both ends of a pipe, which kills its owner if this process dies.
struct KillPipe([OwnedFd; 2]);

impl KillPipe {
    #[expect(unsafe_code, reason = "neither nix nor rustix has F_SETOWN and F_SETSIG")]
    fn new(owner: i32) -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        let pipe = Self([reader.into(), writer.into()]);
        for end in &pipe.0 {
            for (call, argument) in [(F_SETSIG, libc::SIGKILL), (libc::F_SETOWN, owner)] {
                // SAFETY: The file is open, and both calls take an integer, so they touch no memory.
                Errno::result(unsafe { libc::fcntl(end.as_raw_fd(), call, argument) })?;
            }
            fcntl_setfl(end, OFlags::ASYNC)?;
        }
        Ok(pipe)
    }
}

impl Drop for KillPipe {
    fn drop(&mut self) {
        // Otherwise closing the pipe would kill the processes that the guard lets go, and the guard itself.
        for end in &self.0 {
            let _ = fcntl_setfl(end, OFlags::empty());
        }
    }
}
