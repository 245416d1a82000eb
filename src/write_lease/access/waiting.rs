//! Waits for the turn to write.
//!
//! The calls of one [`Access`] and its clones queue in this process. The first of them waits for the provider: in the queue of
//! the cluster, or by asking again and again, because the write-lease interface has no queue.

use std::{future::Future, time::Duration};

use super::{Access, WriteAttempt, WriteGuard, lock};
use crate::{
    error::{AccessError, AcquireError},
    lease::time_limit::FURTHER_TIME,
    lease::{Error, Result},
    runtime::{self, BoxFuture, Either, Spawner, Stopwatch},
    write_lease::{RaftLease, StoreLease, WriteLease},
};

/// The pause after the first refusal. It doubles with each further one.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// The longest pause, and at most this fraction of the ttl.
const PAUSE_MAX: Duration = Duration::from_secs(1);
const PAUSES_PER_TTL: u32 = 10;

impl Access {
    /// Acquires the right to write, and waits for its turn. The calls of this access and its clones are served in their order.
    /// So a task that has the guard already waits for itself, as with a mutex.
    ///
    /// [`WriteLease::Raft`] waits in the queue of the cluster: first come, first served. Any other provider is asked again,
    /// at least once a second, so its writers have no order. That goes on after each error that
    /// [is retryable](Error::is_retryable), and after each [`Error::Provider`], which may mean that the lease is held.
    ///
    /// Cancel-safe in the same way as [`write`](Self::write).
    ///
    /// # Errors
    /// Those of [`write`](Self::write) that waiting can't mend, such as a wrong password. [`AccessError::Closed`] if the
    /// access is closed meanwhile.
    pub async fn write_when_free(&self) -> Result<WriteGuard> {
        self.wait_boxed(None).await
    }

    /// The same as [`write_when_free`](Self::write_when_free), but waits for at most this time. An attempt that is under way
    /// then may take 1 s more. With zero, it is the same as [`write`](Self::write).
    ///
    /// # Errors
    /// Also [`AccessError::TimedOut`], with the holder or the reason of the last refusal.
    pub async fn write_within(&self, span: Duration) -> Result<WriteGuard> {
        if span.is_zero() { self.write().await } else { self.wait_boxed(Some(span)).await }
    }

    fn wait_boxed(&self, within: Option<Duration>) -> BoxFuture<'_, Result<WriteGuard>> {
        Box::pin(async move {
            let lease = self.lease.as_deref().ok_or(AccessError::ReadOnly)?;
            Spawner::try_current().ok_or(AccessError::NoRuntime)?;
            let wait = Wait { access: self, lease, began: Stopwatch::start(), within };

            let Some(turn) = wait.until_closed(wait.limited(Duration::ZERO, self.turns.lock())).await? else {
                return Err(wait.explain_timeout().await);
            };
            let granted = match (wait.begin_attempt().await?, lease) {
                (None, _) => None,
                (Some(attempt), WriteLease::Raft(raft)) => wait.queue_in_cluster(attempt, raft).await?,
                (Some(attempt), _) => Some(wait.ask_until_granted(attempt).await?),
            };

            // The next call must not wait for the explanation.
            drop(turn);
            match granted {
                Some(guard) => Ok(guard),
                None => Err(wait.explain_timeout().await),
            }
        })
    }
}

/// One call that waits.
struct Wait<'a> {
    access: &'a Access,
    lease: &'a WriteLease,
    began: Stopwatch,
    within: Option<Duration>,
}

impl<'a> Wait<'a> {
    fn left(&self) -> Option<Duration> {
        self.within.map(|within| within.saturating_sub(self.began.elapsed()))
    }

    /// The result of the future. `None` if the time and the overtime end first.
    async fn limited<F: Future>(&self, overtime: Duration, future: F) -> Option<F::Output> {
        let Some(within) = self.within else { return Some(future.await) };
        let left = within.saturating_add(overtime).saturating_sub(self.began.elapsed());
        runtime::timeout(left, future).await.ok()
    }

    async fn until_closed<F: Future>(&self, future: F) -> Result<F::Output, AccessError> {
        let closed = lock(&self.access.writer).closed.clone();
        match runtime::select2(closed.cancelled(), future).await {
            Either::First(()) => Err(AccessError::Closed),
            Either::Second(output) => Ok(output),
        }
    }

    /// Waits until the access has no other writer. `None` if the time ends first.
    async fn begin_attempt(&self) -> Result<Option<WriteAttempt<'a>>, AccessError> {
        loop {
            match self.limited(FURTHER_TIME, self.access.begin_attempt()).await {
                Some(Err(AccessError::AlreadyWriting)) => {}
                attempt => return attempt.transpose(),
            }
            let guard = lock(&self.access.writer).guard.clone().filter(|guard| guard.check().is_ok());
            let other_writer = async {
                match guard {
                    Some(guard) => drop(guard.lease_state().lost().await),
                    // A call of `write` is under way.
                    None => runtime::sleep(PAUSE_MIN).await,
                }
            };
            if self.until_closed(self.limited(Duration::ZERO, other_writer)).await?.is_none() {
                return Ok(None);
            }
        }
    }

    /// `None` if the time ends in the queue.
    async fn queue_in_cluster(
        &self,
        attempt: WriteAttempt<'a>,
        raft: &RaftLease,
    ) -> Result<Option<WriteGuard>> {
        let mut request = self.access.request(raft)?;
        if let Some(left) = self.left() {
            // Zero would mean not to queue, with a timeout of its own.
            request = request.wait_at_most(left.max(Duration::from_millis(1)));
        }

        let mut error = match self.until_closed(request.acquire()).await? {
            Ok(granted) => return attempt.finish(granted.into()).map(Some),
            Err(AcquireError::TimedOut { .. }) => return Ok(None),
            Err(error) => error,
        };

        // The last request names only the rest of the time.
        if let AcquireError::Unavailable { detail, .. } | AcquireError::Unknown { detail, .. } = &mut error
            && let Some(within) = self.within
            && self.began.elapsed() >= within
        {
            detail.text = format!("at the end of a wait of {within:?}, {detail}");
        }
        Err(error.into())
    }

    /// The error of a call whose time has ended in a queue. It names what is in the way.
    async fn explain_timeout(&self) -> Error {
        if lock(&self.access.writer).guard.as_ref().is_some_and(|guard| guard.check().is_ok()) {
            return self.timed_out(&AccessError::AlreadyWriting.into());
        }

        let detail = if let WriteLease::Raft(raft) = self.lease {
            match self.limited(FURTHER_TIME, raft.cluster().holder(raft.name().as_str())).await {
                Some(Ok(Some(holder))) => format!("it is {holder}"),
                Some(Ok(None) | Err(_)) => "it is not free".to_owned(),
                None => "the cluster has not answered who holds it".to_owned(),
            }
        } else {
            let refusal = lock(&self.access.writer).refusal.clone();
            refusal.unwrap_or_else(|| "an earlier call of this access has no answer yet".to_owned())
        };
        self.timed_out_with(&detail, false)
    }

    async fn ask_until_granted(&self, attempt: WriteAttempt<'a>) -> Result<WriteGuard> {
        let ttl = self.lease.store().map_or(self.access.ttl_at_most, StoreLease::granted_ttl);
        let pause_max = (ttl / PAUSES_PER_TTL).clamp(PAUSE_MIN, PAUSE_MAX);
        let (mut pause, mut last_failure) = (PAUSE_MIN, String::new());
        loop {
            // Closing the access doesn't drop this call. Otherwise its lease would not be released.
            let acquire = self.access.acquire(attempt.lease, &attempt.runtime.spawner);
            let error = match self.limited(FURTHER_TIME, acquire).await {
                Some(Ok(granted)) => return attempt.finish(granted),
                Some(Err(error)) if error.is_retryable() || matches!(error, Error::Provider(_)) => error,
                Some(Err(error)) => return Err(error),
                None if last_failure.is_empty() => return Err(self.timed_out_with("no answer", true)),
                None => return Err(self.timed_out_with(&format!("no answer; before: {last_failure}"), true)),
            };
            if last_failure.is_empty() {
                tracing::info!(lease = ?self.lease, %error, "waiting for a write lease");
            }
            last_failure = error.to_string();
            lock(&self.access.writer).refusal = Some(last_failure.clone());
            let left = self.left().unwrap_or(Duration::MAX);
            if left.is_zero() {
                return Err(self.timed_out(&error));
            }
            self.until_closed(runtime::sleep(runtime::random_between(pause / 2, pause).min(left))).await?;
            pause = (pause * 2).min(pause_max);
        }
    }

    fn timed_out(&self, last: &Error) -> Error {
        self.timed_out_with(&last.to_string(), last.has_unknown_effect())
    }

    fn timed_out_with(&self, detail: &str, has_unknown_effect: bool) -> Error {
        let (lease, within) = (format!("{:?}", self.lease), self.within.unwrap_or(Duration::MAX));
        AccessError::TimedOut { lease, within, detail: detail.to_owned(), has_unknown_effect }.into()
    }
}
