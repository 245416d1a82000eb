//! The watchdog: the kernel kills the command before the lease ends, even if `run` and the guard are frozen with it.
//!
//! A kernel timer can signal only its own process, and doesn't survive an `exec`. So it takes two steps:
//!
//! 1. The guard has a timer that sends it SIGKILL shortly before the deadline.
//! 2. The guard has pipes that no other process has. When one end of a pipe is closed, the kernel signals the *owner*
//!    of the other end, which can be a process or a process group. Here that signal is SIGKILL.
//!
//! | owner of a pipe | reaches |
//! | --- | --- |
//! | the guard's group, in which the command starts | a writer behind a shell or a launcher |
//! | the group that the command leads, once it makes one | a writer behind `timeout` or `setsid` |
//! | the command | the command itself, whichever group it has joined |
//!
//! Both ends of each pipe have the owner, so the order in which the kernel closes the files of a dead guard doesn't
//! matter. The kernel refers to the owner itself, and not to its number, so a reused process id is never killed.
//!
//! # Limits
//!
//! The kill misses groups that descendants make, such as daemons, and processes of other users unless `run` is root.
//! A guard that cgroup v1 has frozen dies only at the thaw, so the command can then run for a moment.
//!
//! # Rejected alternative
//!
//! *The parent-death signal*: children don't inherit it, and a change of user or an `exec` in a second thread clears it.

use std::{
    io,
    os::{
        fd::{AsRawFd as _, OwnedFd},
        unix::process::CommandExt as _,
    },
    process::Command,
    sync::Arc,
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
    unistd::{getpgrp, getpid},
};
use rustix::fs::{OFlags, fcntl_setfl};

/// NTP can make the timer's clock 10 % slower than the clock for leases, so the timer gets only this share of the time
/// that is left.
const TIMER_PERCENT: u32 = 90;
/// The command of `fcntl` that chooses the signal for a file's owner. The crate libc lacks it.
const F_SETSIG: libc::c_int = 10;

/// Both ends of a pipe for each owner.
type Pipes = [[OwnedFd; 2]; 3];

/// Kills the guard and the command, unless it is dropped before.
pub(super) struct Watchdog {
    timer: Timer,
    pipes: Arc<Pipes>,
    /// The kill comes this long before the deadline at the latest.
    margin: Duration,
}

impl Watchdog {
    /// Arms a watchdog for the process that `command` will start. After an error, `command` starts without one.
    pub(super) fn arm(command: &mut Command, deadline: Moment, margin: Duration) -> io::Result<Self> {
        let kill = SigevNotify::SigevSignal { signal: Signal::SIGKILL, si_value: 0 };
        let timer = Timer::new(ClockId::CLOCK_BOOTTIME, SigEvent::new(kill))?;
        let pipe = || io::pipe().map(|(reader, writer)| [reader.into(), writer.into()]);
        let mut watchdog = Self { timer, pipes: Arc::new([pipe()?, pipe()?, pipe()?]), margin };

        watchdog.set_timer(deadline)?;
        for end in watchdog.pipes.as_flattened() {
            fcntl_setfl(end, OFlags::ASYNC)?;
        }
        give_pipes_to(command, Arc::clone(&watchdog.pipes))?;
        Ok(watchdog)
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

impl Drop for Watchdog {
    fn drop(&mut self) {
        // Otherwise closing the pipes would kill the processes that `--leave-running` permits, and the guard itself.
        for end in self.pipes.as_flattened() {
            let _ = fcntl_setfl(end, OFlags::empty());
        }
    }
}

/// Lets the command's process make itself and its groups the owners of the pipes, before its `exec`. The guard would
/// learn the process id too late: the command could leave the group and be frozen first.
#[expect(unsafe_code, reason = "neither nix nor rustix has F_SETOWN and F_SETSIG")]
fn give_pipes_to(command: &mut Command, pipes: Arc<Pipes>) -> io::Result<()> {
    let become_owner = move || {
        let (process, group) = (getpid().as_raw(), getpgrp().as_raw());

        // A negative number is a process group.
        for (pipe, owner) in pipes.iter().zip([-group, -process, process]) {
            for end in pipe {
                for (call, argument) in [(F_SETSIG, libc::SIGKILL), (libc::F_SETOWN, owner)] {
                    // SAFETY: The file is open, and both calls take an integer, so they touch no memory.
                    Errno::result(unsafe { libc::fcntl(end.as_raw_fd(), call, argument) })?;
                }
            }
        }
        Ok(())
    };

    // The guard tries it first, because a refusal in the new process would look like a command that can't be run.
    become_owner()?;

    // SAFETY: Between `fork` and `exec`, the closure makes only the async-signal-safe calls getpid, getpgrp and fcntl.
    // It takes no lock, and allocates nothing, not even for its error.
    unsafe { command.pre_exec(become_owner) };
    Ok(())
}
