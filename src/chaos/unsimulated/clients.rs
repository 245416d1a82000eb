//! Observes the clients of a workload: which one has used tokio, and which one waits for a task outside of the simulation.
//!
//! A channel doesn't tell where its other side is. So a run fails if both signs are there: a client has waited until its end for
//! something other than a timer or a call of this library, and the runtime around the simulation has tasks. A client that the
//! workload has once woken from such a wait is taken to be idle. So are clients that have spawned tasks of tokio, for which they may wait.

use std::{
    future::{Future, poll_fn},
    pin::Pin,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use super::{Cause, Detector, Finding, Origin};
use crate::runtime::simulation::{self, ProcessId};

/// A shorter wait may be for a message that is on its way.
const WAIT_MIN: Duration = Duration::from_secs(1);

impl Detector {
    /// The same client, observed.
    pub(in crate::chaos) fn observe<F: Future>(
        self: &Rc<Self>,
        origin: Origin,
        client: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let number = self.clients.replace(self.clients.get() + 1);
        let mut observer =
            Observer { detector: self.clone(), origin, number, process: None, relay: None, is_served: false };
        let mut client = Box::pin(client);
        poll_fn(move |cx| observer.poll(client.as_mut(), cx))
    }

    /// The client that has waited longest for something that may be outside of the simulation, and since when.
    pub(super) fn unserved_client(&self) -> Option<(Duration, Origin)> {
        let longest = self.waiting.borrow().values().copied().min_by_key(|(since, _)| *since);
        longest.filter(|(since, _)| self.is_long(*since))
    }

    /// That client, if a task of the runtime around the simulation may be the reason.
    pub(super) fn client_of_outer_task(&self) -> Option<Finding> {
        let (since, origin) = self.unserved_client()?;
        let is_suspect = self.trap.upgrade()?.outer_tasks() > 0 && !self.has_tokio_tasks.get();
        is_suspect.then(|| Finding::new(since, Cause::OuterTask, Some(origin), None))
    }

    fn is_long(&self, since: Duration) -> bool {
        self.executor.elapsed() >= since + WAIT_MIN
    }
}

/// Passes wakes on. Its references tell whether anything can wake the client.
struct Relay {
    task: Waker,
    was_woken: AtomicBool,
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.was_woken.store(true, Ordering::Relaxed);
        self.task.wake_by_ref();
    }
}

struct Observer {
    detector: Rc<Detector>,
    origin: Origin,
    number: u64,
    /// `None` before the first poll.
    process: Option<ProcessId>,
    /// The waker of a task never changes.
    relay: Option<(Arc<Relay>, Waker)>,
    /// It has been woken from a wait for something else than the library.
    is_served: bool,
}

impl Observer {
    fn poll<F: Future>(&mut self, client: Pin<&mut F>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let detector = &self.detector;
        self.process.get_or_insert_with(|| detector.executor.current());
        let (relay, waker) = self.relay.get_or_insert_with(|| {
            let relay = Arc::new(Relay { task: cx.waker().clone(), was_woken: AtomicBool::new(false) });
            (relay.clone(), relay.into())
        });
        // What has happened before is not this client's.
        detector.inspect(None);
        let waited = detector.waiting.borrow_mut().remove(&self.number);
        self.is_served |= relay.was_woken.swap(false, Ordering::Relaxed) && waited.is_some();
        let own_waits = simulation::own_waits();
        let polled = simulation::poll_observed(client, waker, &relay.task);
        if detector.executor.has_tokio_tasks(detector.executor.current().machine) {
            detector.has_tokio_tasks.set(true);
        }
        // `self.relay` has two of the references.
        let can_be_woken = polled.is_pending() && Arc::strong_count(relay) > 2;
        if can_be_woken && !self.is_served && simulation::own_waits() == own_waits {
            // A guard wakes its task now and then.
            let wait = waited.unwrap_or((detector.executor.elapsed(), self.origin));
            detector.waiting.borrow_mut().insert(self.number, wait);
        }
        detector.inspect(Some(self.origin));
        polled
    }
}

impl Drop for Observer {
    fn drop(&mut self) {
        let (Some(process), detector) = (self.process, &self.detector) else { return };
        // A panic has skipped the rest of `poll`.
        detector.inspect(Some(self.origin));
        let has_crashed = detector.executor.process(process.machine) != process;
        let mut waiting = detector.waiting.borrow_mut();
        if has_crashed || waiting.get(&self.number).is_some_and(|(since, _)| !detector.is_long(*since)) {
            waiting.remove(&self.number);
        }
    }
}
