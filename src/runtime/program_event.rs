//! Tells a simulation what a program does with its leases, so that a workload needn't record it.

use std::{
    any::Any,
    cell::RefCell,
    fs::File,
    panic::Location,
    rc::Rc,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use super::{LoopState, guarded_work::WorkWaker};
use crate::types::{AgentName, LeaseId, Name, NodeId};

/// Stands for a lease. No other lease has the same address while this exists.
pub(crate) type LeaseIdentity = Weak<dyn Send + Sync>;

type SimCall = Box<dyn FnOnce(&dyn Any) + Send>;

/// What the running task has done.
pub(crate) enum ProgramEvent {
    /// It has drawn a lease id, for the agent or client with this node id.
    Requested { id: LeaseId, node: NodeId, ends_with_process: bool },
    /// The cluster has granted it this name. The first check of that lease follows.
    Granted(Name),
    /// It gets the lease for the slot of a scheduled job that begins at this time.
    RunBegan { name: Name, id: LeaseId, slot_unix_ms: u64, retry_failed: bool },
    /// Its loop for this name has a new state.
    Loop { holder: AgentName, name: Name, state: LoopState },
    /// It sends a renewal, and needs the true time for [`Renewed`](Self::Renewed).
    Renewing(Arc<OnceLock<Duration>>),
    /// The cluster has confirmed the renewal of a lease or waiter that was sent at this true time.
    Renewed(LeaseId, Duration),
    /// The call at this location has found a lease with this ttl valid.
    Checked(LeaseIdentity, &'static Location<'static>, Duration),
    /// It has ended a lease, or learnt of its end.
    Ended(LeaseIdentity),
    /// It begins work under a guard.
    Guarded(Weak<WorkWaker>),
    /// It has locked a file, which the system unlocks at the end of the process.
    Locked(Weak<File>),
    /// The process on this machine must crash after this time, if the alarm is still pending then.
    AlarmSet { machine: usize, left: Duration, pending: Weak<()> },
    /// It has called the simulation without having a `Sim`. This function gets one.
    Called(SimCall),
    /// It is a task of tokio, and has reached an await or its end.
    TokioTaskPolled,
    /// It ends its process.
    Exited,
    /// Its process has ended.
    ProcessEnded,
}

/// A renewal that waits for its answer.
pub(crate) struct SentRenewal(Arc<OnceLock<Duration>>);

impl SentRenewal {
    /// Call this before the renewal is sent.
    pub(crate) fn now() -> Self {
        let sent = Arc::<OnceLock<Duration>>::default();
        emit(|| ProgramEvent::Renewing(sent.clone()));
        Self(sent)
    }

    /// The cluster has extended this lease id.
    pub(crate) fn confirm(&self, id: LeaseId) {
        if let Some(sent) = self.0.get() {
            emit(|| ProgramEvent::Renewed(id, *sent));
        }
    }
}

type Listener = Rc<dyn Fn(ProgramEvent)>;

thread_local! {
    static LISTENER: RefCell<Option<Listener>> = const { RefCell::new(None) };
}

/// Makes the event only if a simulation listens on this thread.
pub(crate) fn emit(event: impl FnOnce() -> ProgramEvent) {
    if let Ok(Some(listener)) = LISTENER.try_with(|listener| listener.borrow().clone()) {
        listener(event());
    }
}

/// Passes the events of this thread to the listener, until the guard is dropped.
pub(crate) fn listen(listener: impl Fn(ProgramEvent) + 'static) -> ListenerGuard {
    ListenerGuard(LISTENER.replace(Some(Rc::new(listener))))
}

/// Restores the listener from before [`listen`].
pub(crate) struct ListenerGuard(Option<Listener>);

impl Drop for ListenerGuard {
    fn drop(&mut self) {
        drop(LISTENER.try_with(|listener| listener.replace(self.0.take())));
    }
}
