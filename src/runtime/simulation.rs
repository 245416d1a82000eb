//! The interface of a simulation, and the simulation that runs on this thread.
//!
//! The simulation itself is in `src/chaos/`. While it runs, it [enters](enter) its thread. Then every call of
//! `crate::runtime` on that thread goes to the simulation, and none to tokio or the operating system. Other
//! threads are not affected, so a real cluster can run at the same time.

use std::{
    any::Any,
    cell::{Cell, RefCell},
    future::{Future, poll_fn},
    panic::AssertUnwindSafe,
    pin::{Pin, pin},
    rc::Rc,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
};

use futures_util::FutureExt as _;

use super::lock;
use crate::types::Moment;

/// A simulated process: its machine, and the number of the process on it. When the process ends, its
/// tasks are dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ProcessId {
    pub(crate) machine: usize,
    pub(crate) incarnation: u32,
}

/// A timer that was started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TimerId {
    pub(crate) machine: usize,
    pub(crate) at: Moment,
    pub(crate) number: u64,
}

/// A task of a simulation.
pub(crate) type SimulatedTask = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The values of [`singleton`].
pub(crate) type Singletons = Arc<Mutex<Vec<Arc<dyn Any + Send + Sync>>>>;

/// A simulation, as the code inside it sees it.
pub(crate) trait Simulation {
    /// The process of the running task.
    fn process(&self) -> ProcessId;

    /// Says to which process the task belongs that tokio polls next.
    fn set_process(&self, process: ProcessId);

    /// Spawns a task in a process. If the process has ended, the task is dropped.
    fn spawn(&self, process: ProcessId, task: SimulatedTask);

    /// The clock for timers of the present machine.
    fn now(&self) -> Moment {
        self.now_of(self.process().machine)
    }

    /// The clock for timers of a machine.
    fn now_of(&self, machine: usize) -> Moment;

    /// The true time, which is the same on all machines.
    fn true_time(&self) -> Moment;

    /// The values of [`singleton`].
    fn singletons(&self) -> Singletons;

    /// Wakes the task when the clock for timers shows this moment, or a little later.
    fn start_timer(&self, at: Moment, waker: Waker) -> TimerId;

    /// Cancels a timer, if it has not fired yet.
    fn cancel_timer(&self, timer: TimerId);

    /// A random number of the present machine.
    fn random(&self) -> u64;

    /// The wall clock of the present machine, in milliseconds since 1970.
    fn wall_unix_ms(&self) -> u64;

    /// Reports that a task panicked.
    fn report_panic(&self, message: &str);

    /// Runs all tasks until this future is ready. Returns false if it can't become ready any more.
    fn block_on(&self, root: Pin<&mut (dyn Future<Output = ()> + '_)>) -> bool;
}

thread_local! {
    static CURRENT: RefCell<Option<Rc<dyn Simulation>>> = const { RefCell::new(None) };
    static OWN_WAITS: Cell<u64> = const { Cell::new(0) };
    /// `None` outside of [`awaited_timers`].
    static AWAITED_TIMERS: RefCell<Option<Vec<TimerId>>> = const { RefCell::new(None) };
    /// The data of the waker with which the present client is observed, and the waker of its task.
    static OBSERVED: RefCell<Option<(*const (), Waker)>> = const { RefCell::new(None) };
}

/// The simulation that runs on this thread, if there is one.
pub(crate) fn current() -> Option<Rc<dyn Simulation>> {
    // `try_with` fails while the thread shuts down. Destructors find no simulation then.
    CURRENT.try_with(|current| current.borrow().clone()).ok().flatten()
}

/// The value of this type that the simulation has in place of a static one, so that no run affects another. `None` outside of a
/// simulation.
pub(crate) fn singleton<T: Any + Send + Sync>(make: impl FnOnce() -> T) -> Option<Arc<T>> {
    let singletons = current()?.singletons();
    let known = lock(&singletons).iter().find_map(|value| value.clone().downcast().ok());
    Some(known.unwrap_or_else(|| {
        let value = Arc::new(make());
        lock(&singletons).push(value.clone());
        value
    }))
}

/// How often a poll on this thread has waited for something that a simulation provides, such as a timer. A task that waits for
/// anything else may wait for the real world.
pub(crate) fn own_waits() -> u64 {
    OWN_WAITS.get()
}

/// Adds the present poll to [`own_waits`].
pub(crate) fn count_own_wait() {
    OWN_WAITS.set(OWN_WAITS.get().wrapping_add(1));
}

/// Polls a client with the waker `observer`, which passes wakes on to `task`.
pub(crate) fn poll_observed<F: Future>(
    client: Pin<&mut F>,
    observer: &Waker,
    task: &Waker,
) -> Poll<F::Output> {
    OBSERVED.set(Some((observer.data(), task.clone())));
    let polled = client.poll(&mut Context::from_waker(observer));
    OBSERVED.set(None);
    polled
}

/// Polls a future so that the observer of the client doesn't see its wait.
pub(super) fn poll_unobserved<F: Future>(future: Pin<&mut F>, cx: &mut Context<'_>) -> Poll<F::Output> {
    let observed = OBSERVED.try_with(|observed| observed.borrow().clone()).ok().flatten();
    let Some((_, task)) = observed.filter(|(observer, _)| *observer == cx.waker().data()) else {
        return future.poll(cx);
    };
    let before = OWN_WAITS.get();
    let polled = future.poll(&mut Context::from_waker(&task));
    OWN_WAITS.set(before);
    polled
}

/// Makes a poll. Also returns the timers for which it has waited.
pub(super) fn awaited_timers<T>(poll: impl FnOnce() -> T) -> (T, Vec<TimerId>) {
    let outer = AWAITED_TIMERS.replace(Some(Vec::new()));
    let polled = std::panic::catch_unwind(AssertUnwindSafe(poll));
    let timers = AWAITED_TIMERS.replace(outer).unwrap_or_default();
    note_awaited(&timers);
    (polled.unwrap_or_else(|payload| std::panic::resume_unwind(payload)), timers)
}

fn note_awaited(timers: &[TimerId]) {
    AWAITED_TIMERS.with_borrow_mut(|awaited| {
        if let Some(awaited) = awaited {
            awaited.extend_from_slice(timers);
        }
    });
}

/// Counts a future in [`own_waits`]. For public calls that can wait for long with neither a timer nor a `watch` channel.
pub(crate) async fn own_wait<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    poll_fn(|cx| {
        let polled = future.as_mut().poll(cx);
        if polled.is_pending() {
            count_own_wait();
        }
        polled
    })
    .await
}

/// Runs this simulation on the thread until the guard is dropped.
pub(crate) fn enter(simulation: Rc<dyn Simulation>) -> EnterGuard {
    let before = CURRENT.with(|current| current.borrow_mut().replace(simulation));
    EnterGuard { before }
}

/// The guard of [`enter`].
pub(crate) struct EnterGuard {
    before: Option<Rc<dyn Simulation>>,
}

impl Drop for EnterGuard {
    fn drop(&mut self) {
        let before = self.before.take();
        // Drop the old value after the borrow has ended, because its destructor may call `current`.
        let old = CURRENT.try_with(|current| std::mem::replace(&mut *current.borrow_mut(), before));
        drop(old);
    }
}

/// The future panicked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Panicked;

/// Runs a future, and reports a panic to the simulation instead of passing it on.
pub(crate) async fn catch_panic<F: Future>(future: F) -> Result<F::Output, Panicked> {
    AssertUnwindSafe(future).catch_unwind().await.map_err(|payload| {
        if let Some(simulation) = current() {
            simulation.report_panic(panic_message(payload.as_ref()));
        }
        Panicked
    })
}

/// The text of a panic.
pub(crate) fn panic_message(payload: &(dyn Any + Send)) -> &str {
    match (payload.downcast_ref::<&str>(), payload.downcast_ref::<String>()) {
        (Some(text), _) => text,
        (None, Some(text)) => text,
        (None, None) => "a panic without a message",
    }
}

/// Waits until the clock for timers shows this moment, on the machine that polls it.
#[derive(Debug)]
pub(crate) struct Sleep {
    until: Moment,
    timer: Option<(TimerId, Waker)>,
}

impl Sleep {
    pub(crate) fn until(until: Moment) -> Self {
        Self { until, timer: None }
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let Some(simulation) = current() else { return Poll::Pending };
        if simulation.now() >= self.until {
            return Poll::Ready(());
        }
        // The timer has not fired yet, because it never fires early. Start a new one only for another waker.
        if self.timer.as_ref().is_none_or(|(_, waker)| !waker.will_wake(cx.waker())) {
            if let Some((timer, _)) = self.timer.take() {
                simulation.cancel_timer(timer);
            }
            let timer = simulation.start_timer(self.until, cx.waker().clone());
            self.timer = Some((timer, cx.waker().clone()));
        }
        note_awaited(self.timer.as_ref().map(|(timer, _)| *timer).as_slice());
        count_own_wait();
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some((timer, _)) = self.timer.take()
            && let Some(simulation) = current()
        {
            simulation.cancel_timer(timer);
        }
    }
}
