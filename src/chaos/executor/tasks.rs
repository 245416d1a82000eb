//! The tasks of an executor, and its machines.

use std::{
    cell::Cell,
    collections::{BTreeMap, VecDeque},
    fmt,
    future::Future,
    pin::Pin,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    task::{Wake, Waker},
    thread::{self, ThreadId},
    time::Duration,
};

use super::rng::{Rng, RngStream};
use crate::{runtime::simulation::ProcessId, types::Moment};

/// A task of a simulation. It stays on the simulation's thread.
pub(super) type LocalFuture = Pin<Box<dyn Future<Output = ()>>>;

/// Identifies a task. Slots are used again, numbers are not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TaskId {
    pub(super) slot: usize,
    pub(super) number: u64,
}

impl TaskId {
    /// The future that the executor runs until it is done.
    pub(super) const ROOT: Self = Self { slot: usize::MAX, number: 0 };
}

/// Tasks that were woken and did not run since, in the order of their wakes.
#[derive(Debug)]
pub(super) struct WokenTasks {
    tasks: Mutex<Vec<TaskId>>,
    /// The thread of the executor.
    thread: ThreadId,
    has_outside_wake: AtomicBool,
}

thread_local! {
    /// Faster than `thread::current`.
    static THREAD: Cell<ThreadId> = Cell::new(thread::current().id());
}

/// From now on, the wakes of this thread count as those of the executor's thread.
pub(super) fn wake_as(executor_thread: ThreadId) {
    THREAD.set(executor_thread);
}

impl WokenTasks {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            tasks: Mutex::default(),
            thread: thread::current().id(),
            has_outside_wake: false.into(),
        })
    }

    /// Whether another thread has woken a task.
    pub(super) fn has_outside_wake(&self) -> bool {
        self.has_outside_wake.load(Ordering::Relaxed)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner).is_empty()
    }

    pub(super) fn push(&self, id: TaskId) {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner).push(id);
    }

    pub(super) fn drain_into(&self, ready: &mut VecDeque<TaskId>) {
        ready.extend(self.tasks.lock().unwrap_or_else(PoisonError::into_inner).drain(..));
    }
}

/// Wakes one task, once until it runs.
pub(super) struct TaskWaker {
    id: TaskId,
    is_woken: AtomicBool,
    woken: Arc<WokenTasks>,
}

impl TaskWaker {
    pub(super) fn new(id: TaskId, woken: &Arc<WokenTasks>) -> Arc<Self> {
        Arc::new(Self { id, is_woken: AtomicBool::new(false), woken: Arc::clone(woken) })
    }

    /// The task is about to run, so the next wake counts.
    pub(super) fn reset(&self) {
        self.is_woken.store(false, Ordering::Relaxed);
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if THREAD.get() != self.woken.thread {
            self.woken.has_outside_wake.store(true, Ordering::Relaxed);
        }
        if !self.is_woken.swap(true, Ordering::Relaxed) {
            self.woken.push(self.id);
        }
    }
}

pub(super) struct TaskEntry {
    pub(super) number: u64,
    pub(super) process: ProcessId,
    /// `None` while it runs.
    pub(super) future: Option<LocalFuture>,
    pub(super) task_waker: Arc<TaskWaker>,
    pub(super) waker: Waker,
}

#[derive(Default)]
pub(super) struct TaskTable {
    slots: Vec<Option<TaskEntry>>,
    free: Vec<usize>,
    numbers: u64,
}

impl TaskTable {
    pub(super) fn add(&mut self, process: ProcessId, future: LocalFuture, woken: &Arc<WokenTasks>) -> TaskId {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        self.numbers += 1;
        let id = TaskId { slot, number: self.numbers };
        let task_waker = TaskWaker::new(id, woken);
        let waker = Waker::from(Arc::clone(&task_waker));
        self.slots[slot] =
            Some(TaskEntry { number: id.number, process, future: Some(future), task_waker, waker });
        id
    }

    pub(super) fn find(&mut self, id: TaskId) -> Option<&mut TaskEntry> {
        self.slots.get_mut(id.slot)?.as_mut().filter(|task| task.number == id.number)
    }

    pub(super) fn remove(&mut self, id: TaskId) -> Option<TaskEntry> {
        self.find(id)?;
        self.free.push(id.slot);
        self.slots[id.slot].take()
    }

    /// Removes the tasks of a machine, and returns them, the oldest first.
    pub(super) fn remove_all(&mut self, machine: usize) -> Vec<TaskEntry> {
        let mut removed = Vec::new();
        for (slot, task) in self.slots.iter_mut().enumerate() {
            if let Some(task) = task.take_if(|task| task.process.machine == machine) {
                self.free.push(slot);
                removed.push(task);
            }
        }
        removed.sort_by_key(|task| task.number);
        removed
    }
}

/// The panic of a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TaskPanic {
    /// The true time since the start.
    pub(crate) at: Duration,
    pub(crate) machine: usize,
    pub(crate) message: String,
    /// The file and the line.
    pub(crate) location: Option<String>,
}

impl fmt::Display for TaskPanic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "machine {}: {}", self.machine, self.message)
    }
}

/// The state of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MachineState {
    /// Its process runs.
    Running,
    /// Its process is stopped, as by `SIGSTOP`. Its clocks continue.
    Paused,
    /// The machine is suspended. Its clock for timers stands still.
    Suspended,
    /// It has no process.
    Off,
}

pub(super) struct Machine {
    pub(super) incarnation: u32,
    pub(super) state: MachineState,
    pub(super) rng: Rng,
    /// Tasks that were woken while the process did not run.
    pub(super) parked: Vec<TaskId>,
    /// By the time of the clock for timers.
    pub(super) timers: BTreeMap<(Moment, u64), Waker>,
    /// The newest format version that its program knows.
    #[cfg(feature = "test-support")]
    pub(super) newest_version: u8,
}

impl Machine {
    pub(super) fn new(seed: u64, machine: usize) -> Self {
        Self {
            incarnation: 0,
            state: MachineState::Running,
            rng: Rng::of_each(seed, RngStream::Agent, machine, 0),
            parked: Vec::new(),
            timers: BTreeMap::new(),
            #[cfg(feature = "test-support")]
            newest_version: crate::codec::FORMAT_VERSION,
        }
    }
}
