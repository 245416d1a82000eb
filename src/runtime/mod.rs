//! The runtime of the library: tasks, timers, randomness, and the `watch` channel.
//!
//! | file | content |
//! | --- | --- |
//! | `tokio_runtime.rs` | tokio: the runtime of every build without the feature `chaos` |
//! | `dispatch.rs` | the runtime of builds with `chaos`: the simulation on this thread if there is one, otherwise tokio |
//! | `host.rs` | the thread on which agents and clients run, beside the program's runtime |
//! | `host_probe.rs` | for how long the program's runtime has run no task |
//! | `simulation.rs` | the interface that a simulation implements |
//! | `guarded_work.rs` | lets a simulated pause come between a guard's look at its lease and its work |
//! | `tokio_trap.rs` | notices that code in a simulation uses tokio's runtime |
//! | `watch.rs` | a replacement for tokio's `watch` that wakes its receivers in a fixed order |
//! | `clock.rs` | the clock for leases, and the wall clock |
//! | `file_system.rs` | the file operations that differ between Unix and Windows |
//! | `paths.rs` | paths that keep their meaning when the working directory changes |
//! | `private_directory.rs` | the directory that only this user can enter |
//! | `foreign.rs` | runs a future of the program, which may block or panic |
//! | `kill_timer.rs` | the timer with which a watchdog kills this process |
//! | `log_limit.rs` | keeps an event that repeats from flooding the log |
//! | `loop_state.rs` | what a loop tells a simulation |
//! | `race.rs` | a wait for the first of three or more things, with named outcomes |
//! | `signals.rs` | the signals that ask a program to end, and its exit |
//! | `task_output.rs` | the handle of a task, which keeps the type of its output from tokio |
//! | `tasks.rs` | the tasks of one agent or client |
//! | `turns.rs` | lets other tasks pass work that is heavy on the processor |
//!
//! A simulated cluster can replay a run from its seed, because the library spawns, sleeps, selects and draws
//! random numbers only through this module. `clippy.toml` bans the other ways. The synchronisation types of
//! `tokio::sync` can be used directly: they wake in the order of arrival and use no time or randomness.
//! `watch` is the exception.

use std::{
    future::{Future, poll_fn},
    pin::Pin,
    sync::{Mutex, MutexGuard, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use futures_util::FutureExt as _;

pub(crate) mod clock;
#[cfg(feature = "chaos")]
mod dispatch;
pub(crate) mod failpoint;
pub(crate) mod file_system;
mod foreign;
#[cfg(feature = "chaos")]
pub(crate) mod guarded_work;
mod host;
mod host_probe;
pub(crate) mod injected_bug;
mod kill_timer;
pub(crate) mod locked_file;
mod log_limit;
mod loop_state;
pub(crate) mod paths;
#[cfg(all(feature = "chaos", feature = "test-support"))]
#[path = "tests/paused_clock.rs"]
pub(crate) mod paused_clock;
#[cfg(all(feature = "tls", any(target_os = "linux", target_vendor = "apple")))]
pub(crate) mod private_directory;
#[cfg(feature = "chaos")]
pub(crate) mod program_event;
mod race;
mod recent_delay;
mod signals;
#[cfg(feature = "chaos")]
pub(crate) mod simulation;
mod stopwatch;
mod task_output;
mod tasks;
mod tokio_runtime;
#[cfg(feature = "chaos")]
pub(crate) mod tokio_trap;
#[cfg(feature = "tls")]
mod turns;
pub(crate) mod watch;

pub use self::race::race;
pub(crate) use self::{
    foreign::run_foreign,
    host::{Host, HostSettings, is_on_own_thread},
    kill_timer::{Alarm, KillTimer},
    log_limit::{LogLimit, SummedLog, log_limited},
    loop_state::LoopState,
    recent_delay::RecentDelay,
    signals::{exit_process, termination_signal},
    stopwatch::Stopwatch,
    tasks::Tasks,
};

#[cfg(feature = "tls")]
pub(crate) use self::turns::{in_turns, in_turns_or_beside};
#[cfg(feature = "chaos")]
pub(crate) use self::{dispatch::*, guarded_work::guarded};
#[cfg(not(feature = "chaos"))]
pub(crate) use self::{
    host::{enter_lasting, run_lasting, run_start},
    tokio_runtime::*,
};

/// A future that is compiled here, and not again in every crate that awaits it.
///
/// The compiler generates the code of an `async fn` in the crate that awaits it. So a public `async fn` with much
/// behind it awaits a `BoxFuture`, made by a function that is neither async nor generic. That saves a program that
/// embeds an agent most of its build time.
pub(crate) use futures_util::future::BoxFuture;

/// How long to sleep before a deadline of the lease [`Clock`](crate::time::Clock). Then read that clock again.
///
/// NTP doesn't steer that clock, but can make timers up to 10 % slower. So a timer for the whole time would fire
/// after the deadline. For the last milliseconds, the error doesn't matter.
pub(crate) fn sleep_before_deadline(left: Duration) -> Duration {
    if left < Duration::from_millis(5) { left } else { left - left / 8 }
}

/// Locks a mutex, also after a panic. Use it for values that no call leaves half changed.
pub(crate) fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The time was over before the future was ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TimedOut;

/// Runs a future for at most this time, then drops it.
pub(crate) fn timeout<F: Future>(
    span: Duration,
    future: F,
) -> impl Future<Output = Result<F::Output, TimedOut>> {
    select2(future, sleep(span)).map(|first| match first {
        Either::First(output) => Ok(output),
        Either::Second(()) => Err(TimedOut),
    })
}

/// Polls a future once, and returns whether it is ready. tokio's budget for a task can't make it look pending.
pub(crate) fn is_ready(future: Pin<&mut impl Future<Output = ()>>) -> bool {
    tokio::task::unconstrained(future).now_or_never().is_some()
}

/// Lets the other tasks run that are ready. tokio runs a task that was just woken before them, so a task that collects
/// their work would get one piece at a time.
///
/// After tokio's own `yield_now`, no other thread can take the task over. A task of the program that blocks its thread would
/// then stop renewals.
pub(crate) async fn yield_now() {
    let mut has_yielded = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// The result of [`select2`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Either<A, B> {
    /// The first future's.
    First(A),
    /// The second future's.
    Second(B),
}

/// A wait that only interrupts the program's work. It doesn't hide from a simulation what that work waits for.
#[cfg(feature = "chaos")]
pub(crate) async fn interruption<F: Future>(future: F) -> F::Output {
    let mut future = std::pin::pin!(future);
    std::future::poll_fn(|cx| simulation::poll_unobserved(future.as_mut(), cx)).await
}

#[cfg(not(feature = "chaos"))]
pub(crate) use std::convert::identity as interruption;

/// Runs the program's work until its lease is lost. The loss wins if both are ready.
#[cfg(not(feature = "chaos"))]
pub(crate) fn guarded<S, L: Future, F: Future>(_lease: &S, lost: L, work: F) -> Select2<L, F> {
    select2(lost, work)
}

/// Waits until one of two futures is ready, and drops the other one. If both are ready, the first one wins,
/// so that a simulation can replay the choice.
pub fn select2<A: Future, B: Future>(first: A, second: B) -> Select2<A, B> {
    Select2 { second, first }
}

pin_project_lite::pin_project! {
    /// The future of [`select2`]. An `async fn` would contain each argument twice, so that the size of a request would
    /// double with each timeout around it.
    #[must_use]
    pub struct Select2<A, B> {
        #[pin]
        second: B,
        #[pin]
        first: A,
    }
}

impl<A: Future, B: Future> Future for Select2<A, B> {
    type Output = Either<A::Output, B::Output>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        if let Poll::Ready(output) = this.first.poll(cx) {
            return Poll::Ready(Either::First(output));
        }
        this.second.poll(cx).map(Either::Second)
    }
}

/// A random number generator that gives the same numbers for a seed on every machine and in every version:
/// splitmix64 (Steele, Lea and Flood, 2014). Its numbers can be predicted, so it is not for ids.
#[derive(Debug, Clone)]
pub(crate) struct SeededRng(u64);

impl SeededRng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}

/// A random time from `least` to `most`. Back-off uses it, so that agents don't retry at the same time.
pub(crate) fn random_between(least: Duration, most: Duration) -> Duration {
    let width = u64::try_from(most.saturating_sub(least).as_nanos()).unwrap_or(u64::MAX);
    least + Duration::from_nanos(if width == u64::MAX { random_u64() } else { random_u64() % (width + 1) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn select2_prefers_the_first_future() {
        for _ in 0..100 {
            assert_eq!(select2(async { 1 }, async { 2 }).await, Either::First(1));
        }
        assert_eq!(timeout(Duration::from_millis(1), std::future::pending::<()>()).await, Err(TimedOut));
    }

    #[test]
    fn slow_timer_reaches_a_deadline_in_few_steps_and_not_late() {
        let (mut left, mut steps) = (Duration::from_secs(10), 0);
        while !left.is_zero() {
            let slept = sleep_before_deadline(left).mul_f64(1.1);
            assert!(slept < left + Duration::from_millis(1));
            left = left.saturating_sub(slept);
            steps += 1;
        }
        assert!(steps < 10, "{steps}");
    }

    #[test]
    fn random_time_is_within_its_range() {
        let (least, most) = (Duration::from_millis(3), Duration::from_millis(5));
        assert!((0..1000).map(|_| random_between(least, most)).all(|span| span >= least && span <= most));
        assert_eq!(random_between(least, least), least);
    }
}
