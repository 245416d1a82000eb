//! A POSIX timer whose signal is SIGKILL. The kernel sends it to a stopped process, too, and its clock counts a suspend.
//!
//! The number of timers is limited, so a process has one, which is set to its earliest alarm. nix's timer can't leave its thread, so
//! the thread `leasehold-timer` sets it. Safety doesn't depend on that thread: a new alarm waits for it, and if it is late for a
//! postponed alarm, the earlier time stays.

use std::{
    collections::BTreeSet,
    io, process,
    sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError, mpsc},
    thread,
    time::Duration,
};

use nix::{
    sys::{
        signal::{SigEvent, SigevNotify, Signal},
        timer::{Expiration, Timer, TimerSetTimeFlags},
    },
    time::ClockId,
};

use crate::{
    runtime::{clock::boot_time, lock},
    types::{Diagnostic, Moment, text},
};

/// The timer of this process, whose thread runs.
#[derive(Clone, Copy)]
pub(crate) struct ProcessTimer(&'static Shared);

/// Its time, and a number that tells it from other alarms.
type AlarmKey = (Moment, u64);

pub(crate) struct Alarm {
    shared: &'static Shared,
    key: AlarmKey,
}

#[derive(Default)]
struct Shared {
    process: u32,
    schedule: Mutex<Schedule>,
    /// Wakes the thread.
    changed: Condvar,
    /// Wakes the callers that wait for the thread.
    applied: Condvar,
    /// A forked child inherits this memory, maybe with a locked mutex, but neither the timer nor the thread. So it starts anew here.
    of_child: OnceLock<Box<Shared>>,
}

#[derive(Default)]
struct Schedule {
    has_thread: bool,
    alarms: BTreeSet<AlarmKey>,
    last_number: u64,
    /// The time that the kernel has.
    set_to: Option<Moment>,
    /// How often the thread has brought the kernel up to date.
    rounds: u64,
}

impl Schedule {
    fn earliest(&self) -> Option<Moment> {
        self.alarms.first().map(|(at, _)| *at)
    }
}

impl ProcessTimer {
    /// The first successful call of a process creates the timer.
    pub(super) fn start() -> Result<Self, Diagnostic> {
        if process::id() == 1 {
            return Err(text!["this is process 1 of a container, which the kernel's timer can't kill"]
                .help("start the program under an init process, such as tini or `docker run --init`; in Kubernetes, set \
                     `shareProcessNamespace: true` in the pod"));
        }

        let shared = Shared::of_this_process();
        let mut schedule = lock(&shared.schedule);
        if !schedule.has_thread {
            shared.start_thread().map_err(|error| {
                text!["the system has refused its timer or thread ({error})"].help(
                    "raise the limits for pending signals and threads (`ulimit -i`, `ulimit -u`), and allow the system calls \
                     timer_create and timer_settime",
                )
            })?;
            schedule.has_thread = true;
        }
        Ok(Self(shared))
    }

    pub(super) fn arm(self, time_left: impl FnOnce() -> Duration) -> Alarm {
        let at = boot_time() + time_left();

        let mut schedule = lock(&self.0.schedule);
        schedule.last_number += 1;
        let key = (at, schedule.last_number);
        schedule.alarms.insert(key);
        self.0.wait_until_applied(schedule);

        // A process that is killed while it is stopped can't log anything then.
        let (_, number) = key;
        if number == 1 {
            tracing::info!(
                "a watchdog is armed: the kernel kills this process with SIGKILL if it keeps a lease that is not renewed"
            );
        }
        Alarm { shared: self.0, key }
    }
}

impl Alarm {
    pub(super) fn postpone(&mut self, time_left: impl FnOnce() -> Duration) {
        let at = boot_time() + time_left();

        let mut schedule = lock(&self.shared.schedule);
        schedule.alarms.remove(&self.key);
        self.key.0 = self.key.0.max(at);
        schedule.alarms.insert(self.key);
        self.shared.changed.notify_one();
    }
}

impl Drop for Alarm {
    fn drop(&mut self) {
        // A forked child has only a copy of its parent's alarm.
        if self.shared.process != process::id() {
            return;
        }

        // Without the wait, a process that is stopped right after this call would still be killed.
        let mut schedule = lock(&self.shared.schedule);
        schedule.alarms.remove(&self.key);
        self.shared.wait_until_applied(schedule);
    }
}

impl Shared {
    fn of_this_process() -> &'static Self {
        static FIRST: OnceLock<Box<Shared>> = OnceLock::new();
        let process = process::id();
        let mut slot = &FIRST;
        loop {
            let shared = slot.get_or_init(|| Box::new(Self { process, ..Self::default() }));
            if shared.process == process {
                return shared;
            }
            slot = &shared.of_child;
        }
    }

    fn start_thread(&'static self) -> io::Result<()> {
        let (report, started) = mpsc::sync_channel(1);
        thread::Builder::new().name("leasehold-timer".to_owned()).spawn(move || match create_timer() {
            Ok(timer) => {
                let _ = report.send(Ok(()));
                self.follow_schedule(timer);
            }
            Err(error) => drop(report.send(Err(io::Error::from(error)))),
        })?;
        started.recv().map_err(io::Error::other)?
    }

    /// Runs until the process ends.
    fn follow_schedule(&self, mut timer: Timer) {
        let mut schedule = lock(&self.schedule);
        loop {
            let earliest = schedule.earliest();
            // The same call has worked before, so only a new filter of system calls can refuse it. Then nothing else keeps the promise.
            if earliest != schedule.set_to && set_timer(&mut timer, earliest).is_err() {
                process::abort();
            }

            schedule.set_to = earliest;
            schedule.rounds += 1;
            self.applied.notify_all();
            schedule = self.changed.wait(schedule).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Waits until the kernel's timer follows this schedule, or a later one.
    fn wait_until_applied(&self, schedule: MutexGuard<'_, Schedule>) {
        if schedule.earliest() != schedule.set_to {
            let round = schedule.rounds;
            self.changed.notify_one();
            drop(self.applied.wait_while(schedule, |schedule| schedule.rounds == round));
        }
    }
}

fn create_timer() -> nix::Result<Timer> {
    let kill = SigEvent::new(SigevNotify::SigevSignal { signal: Signal::SIGKILL, si_value: 0 });
    let mut timer = Timer::new(ClockId::CLOCK_BOOTTIME, kill)?;
    set_timer(&mut timer, None)?;
    Ok(timer)
}

fn set_timer(timer: &mut Timer, at: Option<Moment>) -> nix::Result<()> {
    // Zero disarms the timer.
    let since_boot = at.map_or(Duration::ZERO, |at| at.since(Moment::ZERO));
    timer.set(Expiration::OneShot(since_boot.into()), TimerSetTimeFlags::TFD_TIMER_ABSTIME)
}
