//! The part of an [`Acquisition`] that gets the cluster's first answer, through the [queue](crate::lease::command_queue).

use std::{
    mem::DropGuard,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use super::{Acquisition, NO_TIMEOUT};
use crate::{
    error::AcquireError,
    lease::{
        cancel_on_drop::CancelOnDrop,
        command_queue::{Command, REPLY_DELAY_MAX, Reply, STALLED},
        requester::Answer,
    },
    rpc::{BatchedRequest, RequestError, Response},
    runtime::{self, BoxFuture, lock},
    state_machine::{Acquire, AcquireParams, Outcome, Owner},
    types::{LeaseId, Moment, floor_ms, limits::ACQUIRES_IN_FLIGHT_MAX},
    will::{Entry, Slot},
};

/// Why an acquire was not sent in time, after agents have refused others.
const NO_TURN: &str = "the cluster is overloaded, and this process's earlier acquires took all the time; send fewer at a time, or allow \
                       more time";

/// What has become of the requests of an acquisition. The caller's future shares it with the task of the queue.
#[derive(Default)]
pub(in crate::lease) struct RequestState {
    progress: Mutex<Progress>,
    /// The refusal of the last attempt, if the agent was overloaded.
    pub(super) overload: Mutex<Option<RequestError>>,
    /// Whether a lease id was drawn. Until then the call has had no effect.
    pub(super) has_requested: AtomicBool,
    /// Whether the cluster has found an attempt too old. The next lease ids [say so](LeaseId::is_retry).
    pub(super) was_too_old: AtomicBool,
    /// For a job: the last lease id that the lease table has seen. If another attempt follows, the caller never got that
    /// lease, so an expiry of it is no run (`src/state_machine/runs.rs`).
    last_run_id: Mutex<Option<Box<LeaseId>>>,
}

/// How far the queue has come with the present attempt.
#[derive(Default)]
enum Progress {
    /// There is no attempt, or its caller has given up.
    #[default]
    None,
    /// It has a lease id already, if that is in the will.
    Waiting(Option<(LeaseId, Option<Slot>)>),
    /// It was sent after this reading of the clock.
    Sent(Moment, CancelOnDrop),
}

/// The cluster's answer for a lease id.
pub(super) struct AcquireReply {
    pub(super) outcome: Outcome,
    /// The clock before the first copy of the request was sent.
    pub(super) sent: Moment,
    /// Whether an earlier copy may have been granted. Then the age of the grant is unknown, because the clock may have
    /// gone back since.
    pub(super) repeated: bool,
    pub(super) cancel: CancelOnDrop,
}

impl Acquisition {
    /// Whether the request can be in a batch.
    pub(in crate::lease) fn fits_batch(&self) -> bool {
        BatchedRequest::fits(self.options.set.as_ref(), &self.options.metadata)
    }

    fn take_progress(&self) -> Progress {
        std::mem::take(&mut lock(&self.requests.progress))
    }

    fn draw_id(&self) -> LeaseId {
        let is_retry = self.requests.was_too_old.load(Ordering::Acquire);
        LeaseId::of_attempt(runtime::random_u128(), is_retry).marked(self.holder.is_guard)
    }

    /// A will that comes too late costs only a ttl. So a stalled disk gets no more than that, and leaves time for the answer.
    fn write_will(&self, entry: Entry) -> BoxFuture<'_, Option<Slot>> {
        let within = self.left_of(self.limit.answer).map_or(self.ttl, |left| self.ttl.min(left / 2));
        Box::pin(self.context.renewer.will_slots.write(entry, within, &self.context))
    }

    /// Uses a new lease id, unless the caller has given up. `seen` was read before, so the id can't have ended at that index or earlier.
    /// The request must be sent after `now`. It shares the parameters of the last one in its batch, if they are equal.
    pub(in crate::lease) fn begin_request(
        self: &Arc<Self>,
        owner: &Owner,
        seen: u64,
        now: Moment,
        last_params: &mut Option<Arc<AcquireParams>>,
    ) -> Option<Acquire> {
        let mut progress = lock(&self.requests.progress);
        let Progress::Waiting(in_will) = &mut *progress else { return None };
        let (lease_id, slot) = in_will.take().unwrap_or_else(|| (self.draw_id(), None));
        #[cfg(feature = "chaos")]
        runtime::program_event::emit(|| {
            let ends_with_process = self.holder.ends_with_process;
            runtime::program_event::ProgramEvent::Requested {
                id: lease_id,
                node: owner.node,
                ends_with_process,
            }
        });
        self.requests.has_requested.store(true, Ordering::Release);
        *progress = Progress::Sent(now, CancelOnDrop::new(self, lease_id, owner.node));
        if let Some(slot) = slot {
            self.context.renewer.will_slots.keep(lease_id, slot);
        }

        let params = AcquireParams {
            owner: owner.clone(),
            ttl_ms: floor_ms(self.ttl),
            wait: self.options.wait,
            metadata: self.options.metadata.clone(),
            seen,
            mode: self.options.mode,
            lock_delay_ms: self.options.lock_delay_ms,
            period_ms: self.slot().map_or(0, |slot| slot.period_ms()),
            retry_failed: self.options.retry_failed,
            late_ms: 0,
            set: self.options.set.clone(),
            program: self.options.program.clone(),
            needs_durable_voters: false,
            unused_lease_id: lock(&self.requests.last_run_id).as_deref().copied(),
            watchdog: self.options.watchdog,
            slot: self.options.slot.clone(),
        };
        last_params.take_if(|last| **last != params);
        let params = last_params.get_or_insert_with(|| Arc::new(params)).clone();
        Some(Acquire { name: self.options.name.clone(), lease_id, params })
    }

    /// Requests the lease with a new id, until there is an answer. `None` if the agent is overloaded, or if another cluster has
    /// replaced the one to which the lease id and its index belong.
    pub(super) async fn request_lease(self: &Arc<Self>) -> Result<Option<AcquireReply>, AcquireError> {
        // Before the request is sent, so that the process can't end with a lease that its will lacks.
        let will = self
            .holder
            .ends_with_process
            .then(|| Entry { cluster: self.context.requester.cluster_id(), lease: self.draw_id() });
        let in_will = match will {
            Some(entry) => Some((entry.lease, self.write_will(entry).await)),
            None => None,
        };

        let timeout = self.left_up_to(self.limit.answer, NO_TIMEOUT)?;
        // The attempt ends when the caller's future is dropped. That cancels its lease id, if it has one.
        let _end = DropGuard::new(self, |acquisition| drop(acquisition.take_progress()));
        *lock(&self.requests.progress) = Progress::Waiting(in_will);
        let (reply, has_to_wait) = self.context.queue.push(Command::Acquire(self.clone()), timeout);
        let answer = match self.limit.answer {
            // Boxed, so that the futures of all other acquires stay small.
            Some(_) => Box::pin(self.reply_in_time(reply, has_to_wait)).await?,
            None => reply.await.map_err(|_| self.stop_error())?,
        };
        let repeated = answer.repeated;
        *lock(&self.requests.overload) =
            answer.result.as_ref().err().filter(|failure| failure.is_overload()).cloned();
        let Progress::Sent(sent, mut cancel) = self.take_progress() else {
            return Err(answer
                .result
                .err()
                .map_or_else(|| self.timeout_error(), |failure| self.error_of(failure)));
        };
        match answer.result.and_then(Response::into_outcome) {
            Ok(outcome) => {
                cancel.is_in_table = matches!(
                    outcome,
                    Outcome::Granted { .. } | Outcome::GrantedAny { .. } | Outcome::Queued { .. }
                );
                if self.is_job() && !matches!(outcome, Outcome::TooOld { .. } | Outcome::SlotNotBegun { .. })
                {
                    *lock(&self.requests.last_run_id) = Some(Box::new(cancel.id));
                }

                // The request may have waited for the agent's start, or for another cluster.
                if let Some(entry) = will
                    && let cluster = self.context.requester.cluster_id()
                    && cluster != entry.cluster
                    && let Some(slot) = self.write_will(Entry { cluster, ..entry }).await
                {
                    self.context.renewer.will_slots.keep(entry.lease, slot);
                }
                Ok(Some(AcquireReply { outcome, sent, repeated, cancel }))
            }
            // Nothing is to cancel: the queue reports an overload only if no copy had an effect.
            // The next attempt waits for its turn again, and its ttl counts from then.
            Err(failure) if answer.is_for_old_cluster || failure.is_overload() => {
                cancel.disarm();
                Ok(None)
            }
            // An earlier copy may have been granted.
            Err(failure @ RequestError::Refused(_)) if repeated => Err(self.error_of(failure.into_unknown())),
            Err(failure) => {
                if matches!(failure, RequestError::Refused(_) | RequestError::Unavailable(_)) {
                    // The request had no effect.
                    cancel.disarm();
                }
                Err(self.error_of(failure))
            }
        }
    }

    /// Keeps the time limit, also if the tasks of the queue don't run.
    async fn reply_in_time(&self, mut reply: Reply, has_to_wait: bool) -> Result<Answer, AcquireError> {
        // A first attempt that has its turn at once may use the time for the answer.
        let for_turn = self.limit.wait.filter(|_| has_to_wait);
        for (limit, delay) in [(for_turn, Duration::ZERO), (self.limit.answer, REPLY_DELAY_MAX)] {
            let Some(time) = self.left_of(limit).map(|left| left.saturating_add(delay)) else { continue };
            if let Ok(answer) = runtime::timeout(time, &mut reply).await {
                return answer.map_err(|_| self.stop_error());
            }
            let mut progress = lock(&self.requests.progress);
            if let Progress::Waiting(_) = *progress {
                // Under the lock, so that it isn't sent after an error that promises no effect.
                *progress = Progress::None;
                drop(progress);
                return Err(self.error_without_turn());
            }
        }
        Err(self.error_of(RequestError::Unknown(STALLED.into())))
    }

    /// The time is over before the request was sent.
    fn error_without_turn(&self) -> AcquireError {
        let is_overloaded = self.context.requester.acquires_max() < ACQUIRES_IN_FLIGHT_MAX;
        if is_overloaded {
            self.error_of(RequestError::Unavailable(NO_TURN.into()))
        } else {
            self.timeout_error()
        }
    }
}
