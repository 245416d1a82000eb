//! [`Guarded`]: the work under `Lease::guard`, which a simulated pause can overtake.
//!
//! A guard looks for the loss, and then polls its work. A real process can be paused in between, and then makes one more step with
//! a lost lease. A simulation pauses only between two polls, so the guard would always see the loss first, and pass for a fence.
//!
//! So the work gets one last poll if the lease has run out during a pause, and the work became *due* while the lease was valid. A
//! real process would have woken up for that work, and found the lease valid. Any other poll could blame a correct program.
//!
//! | the work waits for | it was due in time if |
//! | --- | --- |
//! | a channel, a lock or an answer | the lease is valid at the wake |
//! | a timer of the simulation | the executor has such a timer before the deadline |
//! | a timer of tokio, whose time is private | it fires before another timer, which is set to the deadline when the pause ends |
//!
//! None of this changes a run before the end of such a pause.

use std::{
    cell::Cell,
    collections::BTreeMap,
    future::Future,
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use tokio::time::{Instant, Sleep, sleep_until};

use super::{
    Either, lock,
    program_event::{self, ProgramEvent},
    simulation::{self, TimerId},
};

/// tokio fires the timers of one such span in any order.
const TOKIO_RESOLUTION: Duration = Duration::from_millis(1);
/// An older timer gives the work no last poll.
const TIMERS_MAX: usize = 256;

thread_local! {
    /// Whether this thread is inside of a simulated runtime of tokio. Outside of its tasks, only timers wake then.
    pub(crate) static IS_STEPPING_TOKIO: Cell<bool> = const { Cell::new(false) };
}

/// The deadline of a lease.
pub(crate) trait Deadline: Send + Sync {
    /// How long ago it has passed: zero while the lease is valid. `None` once the lease has ended. Changes nothing.
    fn overdue(&self) -> Option<Duration>;
}

pin_project_lite::pin_project! {
    /// The same as `select2(lost, work)`, except after a simulated pause.
    #[must_use]
    pub(crate) struct Guarded<L, F> {
        #[pin]
        work: F,
        #[pin]
        lost: L,
        followed: Option<(Arc<WorkWaker>, Waker)>,
    }
}

/// Runs the program's work until its lease is lost.
pub(crate) fn guarded<L, F>(lease: &Arc<impl Deadline + 'static>, lost: L, work: F) -> Guarded<L, F> {
    let mut offered = None;
    program_event::emit(|| {
        let waker =
            Arc::new(WorkWaker { lease: lease.clone(), state: Mutex::default(), timers: Mutex::default() });
        ProgramEvent::Guarded(Arc::downgrade(offered.insert(waker)))
    });

    // The simulation keeps its reference only for the guards of a user's program.
    let followed = offered.filter(|it| Arc::weak_count(it) > 0).map(|it| (it.clone(), it.into()));
    Guarded { work, lost, followed }
}

impl<L: Future, F: Future> Future for Guarded<L, F> {
    type Output = Either<L::Output, F::Output>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        if this.followed.as_ref().is_some_and(|(followed, _)| followed.yields_to_timers()) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if let Poll::Ready(lost) = simulation::poll_unobserved(this.lost, cx) {
            if this.followed.as_ref().is_some_and(|(followed, _)| followed.has_last_poll()) {
                let _ = this.work.poll(cx);
            }
            return Poll::Ready(Either::First(lost));
        }
        let Some((followed, waker)) = this.followed else { return this.work.poll(cx).map(Either::Second) };

        *lock(&followed.state) = WorkState { task: Some(cx.waker().clone()), ..WorkState::default() };
        let (polled, timers) = simulation::awaited_timers(|| this.work.poll(&mut Context::from_waker(waker)));
        followed.remember(timers);

        // A simulation counts the references to a client's waker, to see whether it can be woken. `followed` has two of these.
        if Arc::strong_count(followed) == 2 {
            lock(&followed.state).task = None;
        }
        polled.map(Either::Second)
    }
}

/// Passes the wakes of the work on, and notes whether they were due in time.
pub(crate) struct WorkWaker {
    lease: Arc<dyn Deadline>,
    state: Mutex<WorkState>,
    /// The newest timers of the simulation that the work has waited for. A poll of `FuturesUnordered` doesn't reach all of them.
    timers: Mutex<BTreeMap<u64, TimerId>>,
}

/// What has happened since the last poll of the work.
#[derive(Default)]
struct WorkState {
    task: Option<Waker>,
    was_due_in_time: bool,
    has_expired_in_pause: bool,
    has_yielded: bool,
    deadline_timer: Option<(Pin<Box<Sleep>>, Arc<HasFired>)>,
}

impl WorkState {
    fn awaits_deadline_timer(&self) -> bool {
        self.deadline_timer.as_ref().is_some_and(|(_, has_fired)| !has_fired.0.load(Ordering::Relaxed))
    }
}

#[derive(Default)]
struct HasFired(AtomicBool);

impl Wake for HasFired {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl WorkWaker {
    /// A pause has ended, and no task has run yet. Call it in the process's runtime of tokio. `is_overdue` says whether a timer of
    /// the simulation is still set, and was due more than this long ago.
    #[expect(clippy::disallowed_methods, reason = "the timer must be among those of the program")]
    pub(crate) fn handle_resume(&self, is_overdue: impl Fn(TimerId, Duration) -> bool) {
        let Some(overdue) = self.lease.overdue().filter(|overdue| !overdue.is_zero()) else { return };
        let mut state = lock(&self.state);
        state.has_expired_in_pause = true;
        state.was_due_in_time |= lock(&self.timers).values().any(|timer| is_overdue(*timer, overdue));

        let Some(deadline) = Instant::now().checked_sub(overdue + TOKIO_RESOLUTION) else { return };
        let mut timer = Box::pin(sleep_until(deadline));
        let has_fired = Arc::new(HasFired::default());
        if timer.as_mut().poll(&mut Context::from_waker(&has_fired.clone().into())).is_pending() {
            state.deadline_timer = Some((timer, has_fired));
        }
    }

    fn remember(&self, awaited: Vec<TimerId>) {
        let mut timers = lock(&self.timers);
        timers.extend(awaited.into_iter().map(|timer| (timer.number, timer)));
        while timers.len() > TIMERS_MAX {
            timers.pop_first();
        }
    }

    /// Whether the task must yield once. tokio polls a task that is ready after a pause before it fires its timers.
    fn yields_to_timers(&self) -> bool {
        let mut state = lock(&self.state);
        IS_STEPPING_TOKIO.get()
            && state.awaits_deadline_timer()
            && !std::mem::replace(&mut state.has_yielded, true)
    }

    fn has_last_poll(&self) -> bool {
        let state = lock(&self.state);
        state.has_expired_in_pause && state.was_due_in_time
    }
}

impl Wake for WorkWaker {
    fn wake(self: Arc<Self>) {
        let is_valid = self.lease.overdue() == Some(Duration::ZERO);
        let is_tokio_timer = IS_STEPPING_TOKIO.get() && tokio::task::try_id().is_none();

        let mut state = lock(&self.state);
        state.was_due_in_time |= is_valid || is_tokio_timer && state.awaits_deadline_timer();
        let task = state.task.clone();
        drop(state);

        if let Some(task) = task {
            task.wake();
        }
    }
}
