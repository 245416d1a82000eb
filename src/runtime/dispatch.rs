//! The runtime of a build with the feature `chaos`: the simulation on this thread if there is one, otherwise
//! tokio.
//!
//! It has the functions and types of `tokio_runtime.rs`, and the clock for timers that openraft needs.

use std::{
    future::Future,
    ops::{Add, Sub},
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::FutureExt as _;
use tokio::sync::oneshot;

#[cfg(feature = "test-support")]
use super::paused_clock;
use super::{
    host::{self, Host, HostSettings},
    simulation::{self, Panicked, ProcessId, SimulatedTask, Sleep, catch_panic},
    tokio_runtime,
};
use crate::types::Moment;

/// A spawned task. Dropping the handle doesn't end the task.
#[derive(Debug)]
pub(crate) struct Task<T>(TaskKind<T>);

#[derive(Debug)]
enum TaskKind<T> {
    Tokio(tokio_runtime::Task<T>),
    Simulated(oneshot::Receiver<Result<T, JoinError>>),
}

/// Why a task has no result.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JoinError {
    #[error("the task panicked")]
    Panicked,
    /// Its runtime, or its simulated process, has ended.
    #[error("the task was dropped")]
    Dropped,
}

impl<T> Future for Task<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.0 {
            TaskKind::Tokio(task) => task
                .poll_unpin(cx)
                .map_err(|error| if error.is_panic() { JoinError::Panicked } else { JoinError::Dropped }),
            TaskKind::Simulated(result) => {
                result.poll_unpin(cx).map(|result| result.unwrap_or(Err(JoinError::Dropped)))
            }
        }
    }
}

/// A simulated task and its handle. A panic ends only this task, as with tokio, and is reported.
fn simulated_task<F>(future: F) -> (SimulatedTask, Task<F::Output>)
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    let (sender, receiver) = oneshot::channel();
    let task = Box::pin(async move {
        let result = catch_panic(future).await.map_err(|Panicked| JoinError::Panicked);
        let _ = sender.send(result);
    });
    (task, Task(TaskKind::Simulated(receiver)))
}

/// Spawns a task, in a simulation in the process of the present task.
pub(crate) fn spawn<F>(future: F) -> Task<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    match simulation::current() {
        None => Task(TaskKind::Tokio(tokio_runtime::spawn(future))),
        Some(simulation) => {
            let (task, handle) = simulated_task(future);
            simulation.spawn(simulation.process(), task);
            handle
        }
    }
}

/// Spawns tasks on one runtime, or in one simulated process, from any thread. A lease can be dropped on a
/// thread without a runtime.
#[derive(Debug, Clone)]
pub(crate) struct Spawner(SpawnerKind);

#[derive(Debug, Clone)]
enum SpawnerKind {
    Tokio(tokio_runtime::Spawner),
    Simulated(ProcessId),
}

impl Spawner {
    /// Spawns on the current runtime, or in the current simulated process.
    pub(crate) fn current() -> Self {
        Self(match simulation::current() {
            None => SpawnerKind::Tokio(tokio_runtime::Spawner::current()),
            Some(simulation) => SpawnerKind::Simulated(simulation.process()),
        })
    }

    /// The same as [`current`](Self::current). `None` without a runtime and without a simulation.
    pub(crate) fn try_current() -> Option<Self> {
        Some(Self(match simulation::current() {
            None => SpawnerKind::Tokio(tokio_runtime::Spawner::try_current()?),
            Some(simulation) => SpawnerKind::Simulated(simulation.process()),
        }))
    }

    /// Spawns in this simulated process.
    pub(crate) fn in_process(process: ProcessId) -> Self {
        Self(SpawnerKind::Simulated(process))
    }

    /// Spawns a task. If the runtime has shut down, or the process has ended, the task is dropped.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        match &self.0 {
            SpawnerKind::Tokio(spawner) => spawner.spawn(task),
            SpawnerKind::Simulated(process) => {
                if let Some(simulation) = simulation::current() {
                    simulation.spawn(*process, simulated_task(task).0);
                }
            }
        }
    }

    /// Whether the runtime has begun to drop its tasks. Never in a simulation, where the callers end with their process.
    pub(crate) fn is_shutting_down(&self) -> bool {
        matches!(&self.0, SpawnerKind::Tokio(spawner) if spawner.is_shutting_down())
    }
}

/// Whether the time of this thread is simulated. Then it passes without waiting for other threads.
fn has_simulated_time() -> bool {
    #[cfg(feature = "test-support")]
    if paused_clock::is_followed() {
        return true;
    }
    simulation::current().is_some()
}

/// Runs the start of an agent or client. In simulated time, its tasks stay on this thread.
pub(crate) async fn run_start<F>(settings: HostSettings, start: F) -> F::Output
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    if has_simulated_time() { start.await } else { host::run_start(settings, start).await }
}

/// Runs a call whose connections must outlive the current runtime. In simulated time, they stay on this thread.
pub(crate) async fn run_lasting<F>(call: F) -> F::Output
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    if has_simulated_time() { call.await } else { host::run_lasting(call).await }
}

/// Prepares tasks that must outlive the current runtime. In simulated time, they stay on this thread.
pub(crate) fn enter_lasting<T>(settings: HostSettings, make: impl FnOnce(Host) -> T) -> T {
    if has_simulated_time() { make(Host::default()) } else { host::enter_lasting(settings, make) }
}

/// Runs blocking work on a thread of its own. In simulated time it runs at once, because it takes
/// none.
pub(crate) fn spawn_blocking<F, T>(work: F) -> Task<T>
where
    F: FnOnce() -> T + Send + 'static,
    T: Send + 'static,
{
    if !has_simulated_time() {
        return Task(TaskKind::Tokio(tokio_runtime::spawn_blocking(work)));
    }
    let (sender, receiver) = oneshot::channel();
    let _ = sender.send(Ok(work()));
    Task(TaskKind::Simulated(receiver))
}

/// Sleeps. On Linux, the timer stops while the machine is suspended, so read the [`Clock`](crate::time::Clock)
/// again afterwards.
pub(crate) async fn sleep(span: Duration) {
    // The simulation must be dropped before the await, because it belongs to one thread.
    match simulation::current().map(|simulation| simulation.now() + span) {
        None => tokio_runtime::sleep(span).await,
        Some(until) => Sleep::until(until).await,
    }
}

/// The time of the wall clock since 1970.
pub(crate) fn unix_time() -> Duration {
    #[cfg(feature = "test-support")]
    if let Some(time) = paused_clock::unix_time() {
        return time;
    }
    match simulation::current() {
        None => tokio_runtime::unix_time(),
        Some(simulation) => Duration::from_millis(simulation.wall_unix_ms()),
    }
}

/// By how many seconds this machine's local time is ahead of UTC at that time. Simulated machines are in UTC.
#[cfg(feature = "cron")]
pub(crate) fn local_offset_at(time: chrono::DateTime<chrono::Utc>) -> i32 {
    if has_simulated_time() { 0 } else { tokio_runtime::local_offset_at(time) }
}

pub(crate) fn random_u128() -> u128 {
    if has_simulated_time() {
        u128::from(random_u64()) << 64 | u128::from(random_u64())
    } else {
        tokio_runtime::random_u128()
    }
}

pub(crate) fn random_u64() -> u64 {
    #[cfg(feature = "test-support")]
    if let Some(number) = paused_clock::random_u64() {
        return number;
    }
    simulation::current().map_or_else(tokio_runtime::random_u64, |simulation| simulation.random())
}

/// A reading of the clock for timers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Instant {
    Tokio(tokio::time::Instant),
    Simulated(Moment),
}

impl Instant {
    #[expect(clippy::disallowed_methods, reason = "the library reads the clock for timers here")]
    pub(crate) fn now() -> Self {
        simulation::current().map_or_else(
            || Self::Tokio(tokio::time::Instant::now()),
            |simulation| Self::Simulated(simulation.now()),
        )
    }

    /// `None` if the clock has no such reading.
    pub(crate) fn checked_add(self, span: Duration) -> Option<Self> {
        match self {
            Self::Tokio(instant) => instant.checked_add(span).map(Self::Tokio),
            Self::Simulated(moment) => (span <= Moment::NEVER.since(moment)).then(|| self + span),
        }
    }

    /// `None` if the clock has no such reading.
    pub(crate) fn checked_sub(self, span: Duration) -> Option<Self> {
        match self {
            Self::Tokio(instant) => instant.checked_sub(span).map(Self::Tokio),
            Self::Simulated(moment) => (span <= moment.since(Moment::ZERO)).then(|| self - span),
        }
    }

    /// Sleeps until this instant.
    #[expect(clippy::disallowed_methods, reason = "the library sleeps here")]
    pub(crate) async fn reached(self) {
        match self {
            Self::Tokio(instant) => tokio::time::sleep_until(instant).await,
            Self::Simulated(moment) => Sleep::until(moment).await,
        }
    }
}

impl Add<Duration> for Instant {
    type Output = Self;
    fn add(self, span: Duration) -> Self {
        match self {
            Self::Tokio(instant) => Self::Tokio(instant + span),
            Self::Simulated(moment) => Self::Simulated(moment + span),
        }
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;
    fn sub(self, span: Duration) -> Self {
        match self {
            Self::Tokio(instant) => Self::Tokio(instant - span),
            Self::Simulated(moment) => Self::Simulated(moment - span),
        }
    }
}

/// Zero if the other instant is later, or belongs to another clock.
impl Sub for Instant {
    type Output = Duration;
    fn sub(self, other: Self) -> Duration {
        match (self, other) {
            (Self::Tokio(one), Self::Tokio(other)) => one.saturating_duration_since(other),
            (Self::Simulated(one), Self::Simulated(other)) => one.since(other),
            _ => Duration::ZERO,
        }
    }
}
