//! [`CommandQueue`]: the way of all acquires and releases to the cluster, and of the renewals that a caller waits for.
//!
//! A caller adds its command with a timeout, and waits for the reply. A task takes all commands that wait, and sends them in
//! batches (`command_queue/batch.rs`). A lone command is a batch of one, and waits for nothing. Only tasks send, so a caller whose
//! future is not polled holds nothing up. Concurrent acquires may reach the queue of a name in any order.
//!
//! The callers that one answer wakes usually add their next commands at once, on other threads. A task that took those as they come would
//! send a few at a time. So it waits for a moment, until these callers have their replies ([`Wave`]) or a batch is full. Renewals don't wait for that.
//!
//! Commands wait in four lanes, so that none waits behind another kind:
//!
//! | lane | in flight at a time | its tasks at a stop |
//! | --- | --- | --- |
//! | this process's acquires | [`Requester::acquires_max`]; the others wait here, before their ttl begins | are dropped |
//! | this process's releases | all | get some time to end |
//! | `Lease::renew`, and renewals that confirm a grant; all others are in `renewer.rs` | all | are dropped |
//! | single commands that an agent has admitted from a client or over HTTP, and [releases in the background](super::background_release) | all | are dropped |
//!
//! The limit for acquires is half of the requests that a connection accepts, so renewals, releases and reads always find room. An acquire
//! counts only until it is answered, not while it waits in the queue of its name.

mod batch;
mod lane_load;
mod retry;
#[cfg(test)]
#[path = "tests/command_queue.rs"]
mod tests;

use std::{
    collections::VecDeque,
    pin::Pin,
    sync::{Arc, Mutex, Weak},
    task::{Context, Poll},
    time::Duration,
};

use tokio::sync::{Notify, oneshot};

pub(super) use self::batch::BATCH_TIME_MAX;
use self::{batch::Batch, lane_load::LaneLoad};
use super::{
    acquisition::Acquisition,
    pending_releases::PendingRelease,
    recent_index::RecentIndex,
    requester::{Answer, Requester},
};
use crate::{
    rpc::{BatchedRequest, Call, RenewResult, Request, RequestError},
    runtime::{self, BoxFuture, lock},
    types::{Deadline, LeaseId, Moment, limits::BATCHED_REQUESTS_MAX},
};

/// The longest wait for a [`Wave`]. Its callers may be busy, or not be polled.
const WAVE_TIME_MAX: Duration = Duration::from_millis(1);

/// A caller with a time limit waits this much longer than its request, whose own timeout gives a better reason.
pub(super) const REPLY_DELAY_MAX: Duration = Duration::from_millis(250);
/// Why there is no reply even then.
pub(super) const STALLED: &str = "the tasks of this agent or client were stalled";

/// Resolves when a command is answered or its time is over. It fails if the agent or client has stopped.
pub(super) struct Reply(oneshot::Receiver<(Answer, Option<Arc<Wave>>)>);

impl Reply {
    pub(super) fn failed(failure: RequestError) -> Self {
        let (sender, receiver) = oneshot::channel();
        let _ = sender.send((Answer::new(Err(failure), false), None));
        Self(receiver)
    }

    /// The reply of a task that sends a release in several steps. A stop gives that task some time to end.
    pub(super) fn of_task(
        requester: &dyn Requester,
        task: impl Future<Output = Option<Answer>> + Send + 'static,
    ) -> Self {
        let (sender, receiver) = oneshot::channel();
        requester.spawn(Box::pin(async move {
            if let Some(answer) = task.await {
                let _ = sender.send((answer, None));
            }
        }));
        Self(receiver)
    }
}

impl Future for Reply {
    type Output = Result<Answer, oneshot::error::RecvError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx).map_ok(|(answer, _wave)| answer)
    }
}

/// The replies to one batch share it. So it is dropped when the last caller has its reply.
struct Wave(Arc<Notify>);

impl Drop for Wave {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

/// See the module's documentation.
pub(crate) struct CommandQueue {
    requester: Arc<dyn Requester>,
    /// In the order of [`Lane`].
    lanes: [Mutex<LaneState>; 4],
    last_wave: Mutex<Weak<Wave>>,
    /// Notified when a wave has ended, or a batch is full.
    may_send: Arc<Notify>,
    pub(super) index: RecentIndex,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Lane {
    Acquires,
    Releases,
    Renewals,
    Admitted,
}

/// What a caller wants to be sent.
pub(super) enum Command {
    /// It gets its lease id when it is sent.
    Acquire(Arc<Acquisition>),
    /// With the exit code of its job. It is also sent if the reply is dropped.
    Release(PendingRelease, Option<i32>),
    Renew(LeaseId),
    /// A command that the agent has admitted, or an acquire that has its lease id.
    Ready(BatchedRequest),
}

struct Queued {
    command: Command,
    deadline: Deadline,
    /// Whether a copy that was sent may have had an effect.
    may_have_effect: bool,
    reply: oneshot::Sender<(Answer, Option<Arc<Wave>>)>,
}

#[derive(Default)]
struct LaneState {
    waiting: VecDeque<Queued>,
    /// At this length, the commands that were given up are removed.
    sweep_at: usize,
    in_flight: usize,
    /// When a task was spawned that has not taken the waiting commands yet.
    task_spawned: Option<Moment>,
}

impl Command {
    fn lane(&self) -> Lane {
        match self {
            Self::Acquire(_) => Lane::Acquires,
            Self::Release(..) => Lane::Releases,
            Self::Renew(_) => Lane::Renewals,
            Self::Ready(_) => Lane::Admitted,
        }
    }
}

impl LaneState {
    fn load(&self, limit: usize) -> LaneLoad {
        LaneLoad { waiting: self.waiting.len(), in_flight: self.in_flight, limit }
    }

    /// Removes and returns the commands that were given up, each time that a long queue has doubled. So they can't pile up while
    /// nothing is sent, and a push takes constant time on average.
    fn sweep(&mut self, limit: usize) -> VecDeque<Queued> {
        if self.waiting.len() < self.sweep_at.max(limit) {
            return VecDeque::new();
        }

        let (given_up, waiting) = self.waiting.drain(..).partition(Queued::is_given_up);
        self.waiting = waiting;
        self.sweep_at = 2 * self.waiting.len();
        given_up
    }
}

impl Queued {
    fn is_given_up(&self) -> bool {
        !matches!(self.command, Command::Release(..)) && self.reply.is_closed()
    }
}

impl CommandQueue {
    pub(crate) fn new(requester: Arc<dyn Requester>) -> Arc<Self> {
        let (lanes, last_wave, may_send, index) = Default::default();
        Arc::new(Self { requester, lanes, last_wave, may_send, index })
    }

    #[cfg(feature = "http")]
    pub(crate) fn requester(&self) -> &dyn Requester {
        &*self.requester
    }

    /// Sends a request that needs no admission, or has it. A single acquire or release shares a message with others. Cancel-safe.
    pub(crate) async fn ask(self: &Arc<Self>, request: &Request, timeout: Duration) -> Answer {
        let Some(command) = BatchedRequest::new(request) else {
            return self.requester.ask(request, timeout, None).await;
        };
        let (reply, _) = self.push(Command::Ready(command), timeout);
        reply.await.unwrap_or_else(|_| Answer::new(Err(self.requester.stop_error()), true))
    }

    /// Renews one lease id. The message is sent after this call has begun (rule L1). Cancel-safe.
    pub(super) async fn renew(
        self: &Arc<Self>,
        id: LeaseId,
        timeout: Duration,
    ) -> Result<RenewResult, RequestError> {
        #[cfg(feature = "chaos")]
        let sent = runtime::program_event::SentRenewal::now();
        let (reply, _) = self.push(Command::Renew(id), timeout);
        let reply = runtime::timeout(timeout + REPLY_DELAY_MAX, reply).await;
        let reply = reply.map_err(|runtime::TimedOut| RequestError::Unknown(STALLED.into()))?;
        let result = Call::renew_one(id).reply(reply.map_err(|_| self.requester.stop_error())?.result?);
        #[cfg(feature = "chaos")]
        if matches!(result, Ok(RenewResult::Extended)) {
            sent.confirm(id);
        }
        result
    }

    /// Adds a command, which is sent until it is answered or the time is over. Also returns whether it has to wait for its turn.
    pub(super) fn push(self: &Arc<Self>, command: Command, timeout: Duration) -> (Reply, bool) {
        let lane = command.lane();
        let now = self.requester.clock().now();
        let limit = self.limit(lane);
        let deadline = Deadline::new(now, timeout);
        let (reply, receiver) = oneshot::channel();

        let mut state = lock(&self.lanes[lane as usize]);
        let _given_up = state.sweep(limit);
        state.waiting.push_back(Queued { command, deadline, may_have_effect: false, reply });

        let load = state.load(limit);
        if load.waiting == BATCHED_REQUESTS_MAX {
            self.may_send.notify_waiters();
        }
        if load.needs_task(state.task_spawned.map(|at| now.since(at))) {
            state.task_spawned = Some(now);
            drop(state);
            self.spawn_task(lane);
        }

        let has_to_wait = load.sendable() < load.waiting;
        (Reply(receiver), has_to_wait)
    }

    fn limit(&self, lane: Lane) -> usize {
        if lane == Lane::Acquires { self.requester.acquires_max() } else { usize::MAX }
    }

    fn spawn(&self, lane: Lane, task: BoxFuture<'static, ()>) {
        if lane == Lane::Releases { self.requester.spawn(task) } else { self.requester.spawn_abortable(task) }
    }

    /// Spawns a task that sends the waiting commands.
    fn spawn_task(self: &Arc<Self>, lane: Lane) {
        let mut task = SpawnedTask { queue: self.clone(), lane, has_run: false };
        let send = async move {
            task.queue.wait_for_wave(lane).await;
            let mut batches = task.take_batches().into_iter();
            let first = batches.next();
            batches.for_each(|batch| task.queue.spawn(lane, Box::pin(batch.send())));
            if let Some(batch) = first {
                batch.send().await;
            }
        };
        self.spawn(lane, Box::pin(send));
    }

    fn begin_wave(&self) -> Arc<Wave> {
        let wave = Arc::new(Wave(self.may_send.clone()));
        *lock(&self.last_wave) = Arc::downgrade(&wave);
        wave
    }

    /// Waits for a moment, so that callers which are about to add a command get into the same batch.
    async fn wait_for_wave(&self, lane: Lane) {
        // A renewal must not be late, so it waits only for the tasks that are ready to run.
        if lane == Lane::Renewals {
            return runtime::yield_now().await;
        }

        // A command in an idle lane doesn't even wait for those.
        if lock(&self.lanes[lane as usize]).in_flight > 0 {
            runtime::yield_now().await;
        }

        // A wave that takes too long is forgotten, so it delays only one batch.
        if runtime::timeout(WAVE_TIME_MAX, self.wait_while_batch_may_grow(lane)).await.is_err() {
            *lock(&self.last_wave) = Weak::new();
        }
    }

    async fn wait_while_batch_may_grow(&self, lane: Lane) {
        loop {
            // Created first, so that no notification is missed.
            let may_send = self.may_send.notified();
            let has_wave_ended = lock(&self.last_wave).strong_count() == 0;
            if has_wave_ended {
                return;
            }

            // Another task has taken the commands, or their batch is full.
            let waiting = lock(&self.lanes[lane as usize]).waiting.len();
            if waiting == 0 || waiting >= BATCHED_REQUESTS_MAX {
                return;
            }
            may_send.await;
        }
    }

    /// These commands are no longer in flight.
    fn end_flight(self: &Arc<Self>, lane: Lane, commands: usize) {
        let mut state = lock(&self.lanes[lane as usize]);
        state.in_flight -= commands;
        if !state.waiting.is_empty() && state.task_spawned.is_none() {
            state.task_spawned = Some(self.requester.clock().now());
            drop(state);
            self.spawn_task(lane);
        }
    }
}

/// If the task is dropped before it has run, the agent or client has stopped. Then the waiting commands fail.
struct SpawnedTask {
    queue: Arc<CommandQueue>,
    lane: Lane,
    has_run: bool,
}

impl SpawnedTask {
    fn take_batches(&mut self) -> Vec<Batch> {
        let queue = &self.queue;
        let limit = queue.limit(self.lane);
        let commands: Vec<_> = {
            let mut state = lock(&queue.lanes[self.lane as usize]);
            let count = state.load(limit).sendable();
            state.in_flight += count;
            state.task_spawned = None;
            self.has_run = true;
            state.waiting.drain(..count).collect()
        };
        Batch::divide(queue, self.lane, commands)
    }
}

impl Drop for SpawnedTask {
    fn drop(&mut self) {
        if !self.has_run {
            let mut state = lock(&self.queue.lanes[self.lane as usize]);
            state.task_spawned = None;
            let _waiting = std::mem::take(&mut state.waiting);
            drop(state);
        }
    }
}
