//! Limits how many acquires an agent or client sends at the same time.
//!
//! The limit is half of the requests that a connection accepts. So renewals, releases and reads always find room,
//! even while 100,000 acquires wait for a slot. An acquire needs a slot only until it is answered, not while it waits
//! in the queue of its name. While its agent is overloaded, a client uses fewer slots (`src/admission/pace.rs`).

use std::{
    future::Future,
    panic::{AssertUnwindSafe, resume_unwind},
    pin::Pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::FutureExt as _;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};

use crate::{
    runtime::{self, Either, lock},
    types::limits::{ACQUIRES_IN_BATCHES_MAX, ACQUIRES_IN_FLIGHT_MAX, ACQUIRES_WITHOUT_TASK_MAX},
};

/// Slots for at most [`ACQUIRES_IN_FLIGHT_MAX`] acquires. Later ones wait in the order of their arrival.
pub(super) struct AcquireSlots {
    /// Only tasks wait for one: a future of the caller could get it and then never be polled, which would block the acquires
    /// behind it.
    slots: Arc<Slots>,
    /// For acquires that run in the caller's future, which saves the time to spawn a task. Fewer than the slots, because such a
    /// future may not be polled again either.
    without_task: Semaphore,
    /// For more of them, if they can be in a batch.
    in_batches: Semaphore,
}

struct Slots {
    free: Semaphore,
    counts: Mutex<SlotCounts>,
}

#[derive(Default)]
struct SlotCounts {
    /// How many slots should be out of use, and how many are.
    to_withhold: usize,
    withheld: usize,
    in_tasks: usize,
}

/// A slot in use.
struct Slot<'a> {
    slots: &'a Slots,
    permit: Option<SemaphorePermit<'a>>,
    is_in_task: bool,
}

impl Slots {
    fn take<'a>(&'a self, permit: SemaphorePermit<'a>, is_in_task: bool) -> Slot<'a> {
        if is_in_task {
            lock(&self.counts).in_tasks += 1;
        }
        Slot { slots: self, permit: Some(permit), is_in_task }
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let mut counts = lock(&self.slots.counts);
        counts.in_tasks -= usize::from(self.is_in_task);
        // The last slot of the tasks stays in use, because the others may belong to futures that are not polled.
        if counts.withheld < counts.to_withhold && counts.in_tasks > 0 {
            counts.withheld += 1;
            self.permit.take().into_iter().for_each(SemaphorePermit::forget);
        }
    }
}

/// Why an acquire was not sent.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SlotError {
    /// No slot was free in time.
    TimedOut,
    /// The agent or client in this process has stopped.
    Stopped,
}

impl Default for AcquireSlots {
    fn default() -> Self {
        Self {
            slots: Arc::new(Slots { free: Semaphore::new(ACQUIRES_IN_FLIGHT_MAX), counts: Mutex::default() }),
            without_task: Semaphore::new(ACQUIRES_WITHOUT_TASK_MAX),
            in_batches: Semaphore::new(ACQUIRES_IN_BATCHES_MAX),
        }
    }
}

impl AcquireSlots {
    /// The number of acquires that have a slot.
    pub(super) fn taken(&self) -> usize {
        let counts = lock(&self.slots.counts);
        (ACQUIRES_IN_FLIGHT_MAX - counts.withheld).saturating_sub(self.slots.free.available_permits())
    }

    /// Uses this many slots from now on, at least one. Acquires that have one go on.
    pub(super) fn set_limit(&self, limit: usize) {
        let mut counts = lock(&self.slots.counts);
        counts.to_withhold = ACQUIRES_IN_FLIGHT_MAX.saturating_sub(limit.max(1));
        if counts.withheld > counts.to_withhold {
            self.slots.free.add_permits(counts.withheld - counts.to_withhold);
            counts.withheld = counts.to_withhold;
        } else if counts.withheld < counts.to_withhold {
            let spare = self.slots.free.available_permits().saturating_sub(1);
            counts.withheld +=
                self.slots.free.forget_permits(spare.min(counts.to_withhold - counts.withheld));
        }
    }

    /// Waits for a slot, then runs the future that `acquire` returns. The timeout limits only the wait for the slot.
    ///
    /// `spawn` spawns a task. Dropping the future also drops that of `acquire`.
    pub(super) async fn run<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        spawn: impl FnOnce(Pin<Box<dyn Future<Output = ()> + Send>>),
        timeout: Option<Duration>,
        fits_batch: bool,
        acquire: impl FnOnce() -> F,
    ) -> Result<T, SlotError> {
        // While others wait for a slot, none is free. So this acquire doesn't overtake them.
        let in_batch = || fits_batch.then(|| self.in_batches.try_acquire().ok()).flatten();
        let has_all_slots = lock(&self.slots.counts).to_withhold == 0;
        if has_all_slots
            && let Some(_without_task) = self.without_task.try_acquire().ok().or_else(in_batch)
            && let Ok(permit) = self.slots.free.try_acquire()
        {
            let _slot = self.slots.take(permit, false);
            return Ok(acquire().await);
        }
        let (mut sender, receiver) = oneshot::channel();
        let (slots, acquire) = (self.slots.clone(), Box::pin(acquire()));
        spawn(Box::pin(async move {
            let output = async {
                let permit = match timeout {
                    Some(timeout) => runtime::timeout(timeout, slots.free.acquire()).await.ok()?,
                    None => slots.free.acquire().await,
                };
                let _slot = slots.take(permit.ok()?, true);
                Some(AssertUnwindSafe(acquire).catch_unwind().await)
            };
            if let Either::Second(output) = runtime::select2(sender.closed(), output).await {
                let _ = sender.send(output);
            }
        }));
        match receiver.await {
            Ok(Some(Ok(output))) => Ok(output),
            Ok(Some(Err(panic))) => resume_unwind(panic),
            Ok(None) => Err(SlotError::TimedOut),
            Err(_) => Err(SlotError::Stopped),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::future::join_all;

    use super::*;
    use crate::runtime::Tasks;

    const MAX: usize = ACQUIRES_IN_FLIGHT_MAX;
    /// In each round, the runtime polls a few dozen tasks.
    const ROUNDS: usize = MAX;

    /// Runs acquires that finish only when they get a permit.
    struct Harness {
        slots: AcquireSlots,
        tasks: Tasks,
        permits: Arc<Semaphore>,
        /// The number of acquires that got a slot.
        started: Arc<AtomicUsize>,
        fits_batch: bool,
    }

    impl Harness {
        fn new() -> Self {
            let (slots, started) = Default::default();
            Self {
                slots,
                tasks: Tasks::new(),
                permits: Arc::new(Semaphore::new(0)),
                started,
                fits_batch: false,
            }
        }

        fn acquire(&self, timeout: Option<Duration>) -> impl Future<Output = Result<(), SlotError>> + '_ {
            let (permits, started) = (self.permits.clone(), self.started.clone());
            let acquire = async move {
                started.fetch_add(1, Ordering::Relaxed);
                permits.acquire().await.unwrap().forget();
            };
            self.slots.run(|task| self.tasks.spawn(task), timeout, self.fits_batch, || acquire)
        }

        fn started(&self) -> usize {
            self.started.load(Ordering::Relaxed)
        }

        /// Lets all tasks run until none makes progress.
        async fn run_tasks(&self) {
            for _ in 0..ROUNDS {
                tokio::task::yield_now().await;
            }
        }
    }

    #[tokio::test]
    async fn acquires_in_flight_are_limited_and_later_ones_wait_in_order() {
        let harness = Harness::new();
        let mut all = std::pin::pin!(join_all((0..3 * MAX).map(|_| harness.acquire(None))));
        let mut run_tasks = async || {
            for _ in 0..ROUNDS {
                assert!(all.as_mut().now_or_never().is_none());
                tokio::task::yield_now().await;
            }
        };
        run_tasks().await;
        assert_eq!(harness.started(), MAX);
        harness.permits.add_permits(10);
        run_tasks().await;
        assert_eq!(harness.started(), MAX + 10);
        // A new acquire doesn't overtake those that wait.
        let mut late = std::pin::pin!(harness.acquire(None));
        assert!(late.as_mut().now_or_never().is_none());
        assert_eq!(harness.started(), MAX + 10);
        harness.permits.add_permits(3 * MAX);
        assert!(all.await.iter().all(|result| result == &Ok(())));
        assert_eq!(late.await, Ok(()));
        assert_eq!(harness.slots.taken(), 0);
        assert_eq!(harness.slots.without_task.available_permits(), ACQUIRES_WITHOUT_TASK_MAX);
    }

    #[tokio::test]
    async fn lower_limit_holds_for_later_acquires_and_leaves_a_slot_beside_unpolled_futures() {
        let harness = Harness::new();
        let mut all: Vec<_> = (0..2 * MAX).map(|_| Box::pin(harness.acquire(None))).collect();
        assert!(all.iter_mut().all(|acquire| acquire.as_mut().now_or_never().is_none()));
        harness.run_tasks().await;
        harness.slots.set_limit(8);
        harness.permits.add_permits(MAX);
        harness.run_tasks().await;
        assert_eq!((harness.started(), harness.slots.taken()), (MAX + 1, ACQUIRES_WITHOUT_TASK_MAX + 1));
        harness.slots.set_limit(MAX);
        harness.run_tasks().await;
        assert_eq!(harness.slots.taken(), MAX);
    }

    #[tokio::test]
    async fn unpolled_futures_do_not_block_other_acquires() {
        for (fits_batch, in_batches) in [(false, 0), (true, ACQUIRES_IN_BATCHES_MAX)] {
            let harness = Harness { fits_batch, ..Harness::new() };
            let mut unpolled: Vec<_> = (0..3 * MAX).map(|_| Box::pin(harness.acquire(None))).collect();
            assert!(unpolled.iter_mut().all(|acquire| acquire.as_mut().now_or_never().is_none()));
            assert_eq!(harness.started(), ACQUIRES_WITHOUT_TASK_MAX + in_batches);
            harness.permits.add_permits(4 * MAX);
            assert_eq!(harness.acquire(None).await, Ok(()));
            assert_eq!(harness.started(), 3 * MAX + 1);
        }
    }

    #[tokio::test]
    async fn acquire_does_not_start_after_it_was_cancelled_or_timed_out() {
        let harness = Harness::new();
        let mut first: Vec<_> = (0..MAX).map(|_| Box::pin(harness.acquire(None))).collect();
        assert!(first.iter_mut().all(|acquire| acquire.as_mut().now_or_never().is_none()));
        harness.run_tasks().await;
        let mut cancelled = Box::pin(harness.acquire(None));
        assert!(cancelled.as_mut().now_or_never().is_none());
        drop(cancelled);
        assert_eq!(harness.acquire(Some(Duration::from_millis(1))).await, Err(SlotError::TimedOut));
        drop(first);
        harness.run_tasks().await;
        assert_eq!(harness.started(), MAX);
        assert_eq!(harness.slots.taken(), 0);
        // The timeout doesn't apply after the acquire has a slot.
        let _taken = harness.slots.without_task.try_acquire_many(ACQUIRES_WITHOUT_TASK_MAX as u32).unwrap();
        let mut acquire = std::pin::pin!(harness.acquire(Some(Duration::from_millis(1))));
        assert!(acquire.as_mut().now_or_never().is_none());
        harness.run_tasks().await;
        assert_eq!(harness.started(), MAX + 1);
        runtime::sleep(Duration::from_millis(2)).await;
        assert!(acquire.as_mut().now_or_never().is_none());
        harness.permits.add_permits(1);
        assert_eq!(acquire.await, Ok(()));
    }

    #[tokio::test]
    async fn acquire_with_a_timeout_completes_or_fails_when_the_process_stops() {
        let harness = Harness::new();
        let timeout = Some(Duration::from_secs(10));
        let mut all = std::pin::pin!(join_all((0..2 * MAX).map(|_| harness.acquire(timeout))));
        assert!(all.as_mut().now_or_never().is_none());
        harness.run_tasks().await;
        harness.permits.add_permits(2 * MAX);
        assert!(all.await.iter().all(|result| result == &Ok(())));
        let _taken = harness.slots.without_task.try_acquire_many(ACQUIRES_WITHOUT_TASK_MAX as u32).unwrap();
        let mut acquire = std::pin::pin!(harness.acquire(timeout));
        assert!(acquire.as_mut().now_or_never().is_none());
        harness.tasks.stop();
        assert_eq!(acquire.await, Err(SlotError::Stopped));
    }

    #[tokio::test]
    async fn panic_reaches_only_its_caller_and_frees_the_slot() {
        let harness = Harness::new();
        let _taken = harness.slots.without_task.try_acquire_many(ACQUIRES_WITHOUT_TASK_MAX as u32).unwrap();
        let started = harness.started.clone();
        let panics = async move { assert_eq!(started.load(Ordering::Relaxed), 7, "on purpose") };
        let acquire = harness.slots.run(|task| harness.tasks.spawn(task), None, false, || panics);
        assert!(AssertUnwindSafe(acquire).catch_unwind().await.is_err());
        harness.permits.add_permits(1);
        assert_eq!(harness.acquire(None).await, Ok(()));
        assert_eq!(harness.slots.taken(), 0);
    }

    #[tokio::test]
    async fn waiting_acquires_fail_when_the_process_stops() {
        let harness = Harness::new();
        let mut all = std::pin::pin!(join_all((0..2 * MAX).map(|_| harness.acquire(None))));
        assert!(all.as_mut().now_or_never().is_none());
        harness.run_tasks().await;
        harness.tasks.stop();
        // An acquire without a task learns this from the response to its request.
        harness.permits.add_permits(ACQUIRES_WITHOUT_TASK_MAX);
        let all = all.await;
        assert!(all.iter().take(ACQUIRES_WITHOUT_TASK_MAX).all(|result| result == &Ok(())));
        assert!(all.iter().skip(ACQUIRES_WITHOUT_TASK_MAX).all(|result| result == &Err(SlotError::Stopped)));
    }
}
