//! [`Closable`]: the close of an agent or client, and of all of them at the exit.
//!
//! A close can't know whether work runs. For example, a signal handler closes the client in the middle of a write, and that write goes
//! on when the handler returns. **So a close releases nothing** (rule L1). It makes `check` fail, and then:
//!
//! | lease | after a close |
//! | --- | --- |
//! | in an open block | is renewed until the block ends |
//! | of `acquire()` | is not renewed, and expires unless the program releases it |
//! | of a shard | is recalled, and has its grace period |
//!
//! Each lease has a grace period, so the library's stop waits for all of them. Meanwhile the agent or client can still send releases.
//! The exit uses that: if no other thread of the program lives, no work runs, and it releases what is left.
//!
//! A close begins under the GIL, as an acquire ends and a block begins. So each of those comes wholly before it, or sees it.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use futures_util::future::join_all;
use leasehold::{diagnostics::leases_are, errors::LossReason, leases::Name};
use pyo3::prelude::*;
use tokio::{sync::watch, task::JoinHandle};

use crate::{
    call::Call,
    connection::AgentOrClient,
    errors::Failure,
    http::HttpPorts,
    lease::{FAILED, Shared as SharedLease},
    process::{Process, lock},
};

/// How long a stop waits for a block. The library allows no more.
pub(crate) const GRACE_PERIOD: Duration = Duration::from_hours(24);
/// How long the caller of a close waits for blocks.
const BLOCK_WAIT: Duration = Duration::from_secs(1);
const LOOK_INTERVAL: Duration = Duration::from_millis(5);

/// The ids of a thread or greenlet, and of a task in it.
#[derive(Clone, Copy, FromPyObject)]
pub(crate) struct Caller(usize, Option<usize>);

impl Caller {
    /// Whether a block of this caller can't end while the other one waits. Without a task, that waits with its whole thread.
    fn is_held_up_by(self, other: Self) -> bool {
        self.0 == other.0 && self.1.zip(other.1).is_none_or(|(own, other)| own == other)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Open,
    /// An agent that can't leave goes on.
    Leaving,
    Closed,
}

/// An agent or client, with all that its close has to end.
pub(crate) struct Closable {
    pub(crate) inner: AgentOrClient,
    pub(crate) http_ports: HttpPorts,
    phase: watch::Sender<Phase>,
    /// The leases that the program has got, and that are neither released nor left to expire. The keys are their addresses.
    leases: Mutex<BTreeMap<usize, Weak<SharedLease>>>,
}

impl Closable {
    pub(crate) fn new(inner: AgentOrClient) -> Arc<Self> {
        let phase = watch::Sender::new(Phase::Open);
        Arc::new(Self { inner, http_ports: HttpPorts::default(), phase, leases: Mutex::default() })
    }

    pub(crate) fn add(&self, lease: &Arc<SharedLease>) {
        lock(&self.leases).insert(Arc::as_ptr(lease).addr(), Arc::downgrade(lease));
    }

    pub(crate) fn remove(&self, lease: &SharedLease) {
        lock(&self.leases).remove(&std::ptr::from_ref(lease).addr());
    }

    fn leases(&self) -> Vec<Arc<SharedLease>> {
        lock(&self.leases).values().filter_map(Weak::upgrade).collect()
    }

    pub(crate) fn is_closing(&self) -> bool {
        *self.phase.borrow() != Phase::Open
    }

    /// Resolves when a close has begun.
    pub(crate) async fn closed(&self) {
        // Can't fail, because `self` has the sender.
        let _ = self.phase.subscribe().wait_for(|phase| *phase == Phase::Closed).await;
    }

    /// Why its leases are lost when it is closed.
    pub(crate) fn loss_at_close(&self) -> LossReason {
        match self.inner {
            AgentOrClient::Agent(_) => LossReason::AgentStopped,
            AgentOrClient::Client(_) => LossReason::ClientClosed,
        }
    }

    /// Makes the checks fail. Returns the leases that are not renewed any more, and the time until the last one expires.
    fn begin(&self, next: Phase) -> (Vec<Arc<SharedLease>>, Duration) {
        self.phase
            .send_if_modified(|phase| *phase != Phase::Closed && std::mem::replace(phase, next) != next);

        let mut expiring = Vec::new();
        let mut longest = Duration::ZERO;
        for lease in self.leases() {
            match lease.handle_close() {
                None => {}
                Some(Duration::ZERO) => lease.leave_to_expire(),
                Some(left) => {
                    longest = longest.max(left);
                    expiring.push(lease);
                }
            }
        }
        (expiring, longest)
    }

    /// Begins the close. The task ends with the stop.
    fn begin_close(self: &Arc<Self>, process: &Process) -> JoinHandle<Result<(), Failure>> {
        let (expiring, left) = self.begin(Phase::Closed);
        let this = self.clone();
        process.runtime.spawn(async move {
            #[expect(clippy::disallowed_methods, reason = "decides only how long a release is still sent")]
            if tokio::time::timeout(left, this.stop()).await.is_err() {
                warn_of_expiry(this.give_up(|lease| lease.block().is_none()));
            }

            // Until here, the garbage collector must leave these to the exit.
            drop(expiring);
            this.stop().await;
            Ok(())
        })
    }

    pub(crate) fn close(self: &Arc<Self>, py: Python<'_>, caller: Caller) -> PyResult<Call> {
        let stop = self.begin_close(Process::current(py)?);
        Call::start_to_finish(py, self.clone().wait_for(stop, Some(caller)))
    }

    /// As [`close`](Self::close), but the agent leaves the cluster for good.
    pub(crate) fn leave(self: &Arc<Self>, py: Python<'_>, caller: Caller) -> PyResult<Call> {
        let had_leases = !self.leases().is_empty();
        self.begin(Phase::Leaving);

        // The caller wants the result, so only blocks may delay it.
        let names = self.give_up(|lease| lease.block().is_none());
        let this = self.clone();
        let stop = Process::current(py)?.runtime.spawn(async move {
            warn_of_expiry(names);
            let AgentOrClient::Agent(agent) = &this.inner else { return Ok(()) };
            agent.leave().await.map_err(|error| {
                tracing::warn!(target: "leasehold", "the agent has not left the cluster, and goes on: {error}");
                this.phase.send_if_modified(|phase| {
                    *phase == Phase::Leaving && std::mem::replace(phase, Phase::Open) != Phase::Open
                });
                if had_leases { Failure::partial_leave(error) } else { error.into() }
            })
        });
        Call::start_to_finish(py, self.clone().wait_for(stop, Some(caller)))
    }

    /// Waits a moment for the blocks, and then for the stop, unless that has to wait for the program.
    #[expect(clippy::disallowed_methods, reason = "decides only how long the caller waits")]
    async fn wait_for(
        self: Arc<Self>,
        stop: JoinHandle<Result<(), Failure>>,
        caller: Option<Caller>,
    ) -> Result<(), Failure> {
        let blocks = || self.leases().iter().filter_map(|lease| lease.block()).collect::<Vec<_>>();
        if caller.is_some_and(|caller| blocks().iter().any(|block| block.is_held_up_by(caller))) {
            return Ok(());
        }

        let all_ended = async {
            while !blocks().is_empty() {
                tokio::time::sleep(LOOK_INTERVAL).await;
            }
        };
        let _is_late = tokio::time::timeout(BLOCK_WAIT, all_ended).await;
        if self.waits_for_program() {
            return Ok(());
        }

        // A panic has printed its message.
        stop.await.unwrap_or(Ok(()))
    }

    /// The library limits the wait for a shard.
    fn waits_for_program(&self) -> bool {
        self.leases().iter().any(|lease| !lease.is_shard())
    }

    /// Leaves the chosen leases to expire, so that the stop doesn't wait for them. Returns their names.
    pub(crate) fn give_up(&self, is_chosen: impl Fn(&SharedLease) -> bool) -> Vec<Name> {
        let mut names = Vec::new();
        for lease in self.leases() {
            if !lease.is_shard() && is_chosen(&lease) {
                lease.leave_to_expire();
                names.push(lease.lease().name().clone());
            }
        }
        names
    }

    /// The library's stop. Cancel-safe, and may be called more than once.
    pub(crate) async fn stop(&self) {
        match &self.inner {
            AgentOrClient::Agent(agent) => agent.shutdown().await,
            AgentOrClient::Client(client) => client.close().await,
        }
        self.http_ports.close().await;
    }
}

fn warn_of_expiry(names: Vec<Name>) {
    let Some(subject) = leases_are(names) else { return };
    tracing::warn!(
        target: "leasehold",
        "{subject} left to expire, because no release has come after the close, so the next holder waits for up to a ttl; end \
         the work under each lease and release it, before you close its agent or client, or exit"
    );
}

/// Whether the program has any lease.
#[pyfunction]
pub(crate) fn has_leases(py: Python<'_>) -> PyResult<bool> {
    Ok(Process::current(py)?.connections.all().iter().any(|closable| !closable.leases().is_empty()))
}

/// Closes all agents and clients, at the same time. If the caller `is_alone` in its program, it also releases their leases, as those
/// of failed work.
#[pyfunction]
pub(crate) fn close_all(py: Python<'_>, is_alone: bool) -> PyResult<Call> {
    let process = Process::current(py)?;
    let mut waits = Vec::new();
    for closable in process.connections.all() {
        let stop = closable.begin_close(process);
        for lease in closable.leases() {
            // A database may still be open, so only the program disarms a watchdog.
            if is_alone && !lease.lease().has_watchdog() {
                lease.release(py, FAILED)?;
            }
        }
        waits.push(process.runtime.spawn(closable.wait_for(stop, None)));
    }
    join(py, waits)
}

/// Finishes the stops that still wait for a release. `is_exit`: no block will end any more. Otherwise it concerns only agents without
/// an open block, because a new agent may need the port or the directory.
#[pyfunction]
pub(crate) fn finish_stops(py: Python<'_>, is_exit: bool) -> PyResult<Call> {
    let process = Process::current(py)?;
    let mut stops = Vec::new();
    for closable in process.connections.all() {
        let is_agent = matches!(closable.inner, AgentOrClient::Agent(_));
        if closable.is_closing() && closable.waits_for_program() && (is_exit || is_agent) {
            stops.push(process.runtime.spawn(async move {
                warn_of_expiry(closable.give_up(|lease| is_exit || lease.block().is_none()));
                if !closable.waits_for_program() {
                    closable.stop().await;
                }
            }));
        }
    }
    join(py, stops)
}

fn join<T: Send + 'static>(py: Python<'_>, tasks: Vec<JoinHandle<T>>) -> PyResult<Call> {
    Call::start_to_finish(py, async move {
        // A panic has printed its message.
        join_all(tasks).await;
        Ok::<_, Failure>(())
    })
}
