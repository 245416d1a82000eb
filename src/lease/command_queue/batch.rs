//! [`Batch`]: commands that share a request, from the first copy to the answers.
//!
//! [`Requester::ask`](crate::lease::Requester::ask) repeats a request until its timeout. So commands share one only if they have about
//! the same time left. Those with much time are sent for at most [`ANSWER_TIME_MAX`] at a time, and without the ones that were given up
//! meanwhile. Every repetition is harmless (rule L7). Each command keeps its own result, and knows by itself whether a copy may have had
//! an effect.
//!
//! The first copy is sent after each acquire has read the clock for its ttl (rule L1).

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;

use super::{Command, CommandQueue, Lane, Queued, Wave};
use crate::{
    config::timers::ANSWER_TIME_MAX,
    lease::requester::Answer,
    rpc::{BatchedRequest, Call, RequestError},
    runtime::{self, BoxFuture, Stopwatch},
    state_machine::{Outcome, Owner},
    types::limits::BATCHED_REQUESTS_MAX,
};

/// The longest time for which a batch goes on after one of its callers has given up.
pub(in crate::lease) const BATCH_TIME_MAX: Duration = ANSWER_TIME_MAX.saturating_mul(2);
/// Commands share a batch if their times differ by at most this from that of its first one.
const TIME_DIFFERENCE_MAX: Duration = Duration::from_millis(10);

/// See the module's documentation.
pub(super) struct Batch {
    flight: Flight,
    commands: Vec<Queued>,
}

/// Counts commands as in flight, until it is dropped.
struct Flight {
    queue: Arc<CommandQueue>,
    lane: Lane,
    commands: usize,
}

impl Drop for Flight {
    fn drop(&mut self) {
        self.queue.end_flight(self.lane, self.commands);
    }
}

/// A command that has its request.
struct Sent {
    queued: Queued,
    request: BatchedRequest,
    may_have_effect: bool,
}

impl Queued {
    /// The time that was left at the last reading of the clock. All long times are equal.
    fn time(&self) -> Duration {
        self.deadline.last_remaining().min(BATCH_TIME_MAX)
    }

    fn fits_batch(&self) -> bool {
        !matches!(&self.command, Command::Acquire(acquisition) if !acquisition.fits_batch())
    }

    /// Releases have a class of their own in the admission, so they share no request with acquires.
    fn is_release(&self) -> bool {
        match &self.command {
            Command::Admitted(request) => matches!(**request, BatchedRequest::Release { .. }),
            command => matches!(command, Command::Release(..)),
        }
    }

    fn can_share_with(&self, other: &Self) -> bool {
        self.time().abs_diff(other.time()) <= TIME_DIFFERENCE_MAX
            && self.is_release() == other.is_release()
            && self.fits_batch()
            && other.fits_batch()
    }

    fn finish(self, answer: Answer<Outcome>, wave: Option<Arc<Wave>>) {
        if let (Command::Release(release, _), Err(error)) = (&self.command, &answer.result) {
            let name = release.name().map(tracing::field::display);
            tracing::debug!(name, %error, "a lease was not released; it expires within its ttl");
        }
        // Before the caller goes on, and perhaps tries to acquire the name again.
        drop(self.command);
        let _ = self.reply.send((answer, wave));
    }
}

impl Sent {
    fn finish(self, answer: Answer<Outcome>, wave: Option<Arc<Wave>>) {
        let mut answer = if self.may_have_effect { answer.after_unknown_attempt() } else { answer };
        // As between two attempts of one request: after the clock went back, no ttl may count from the first copy (rule L1).
        answer.repeated |= self.queued.deadline.clock_went_back();
        self.queued.finish(answer, wave);
    }
}

/// How long to send these commands in one request. One alone has all its time, because it ends when its caller gives up.
fn timeout_of<'a>(commands: impl ExactSizeIterator<Item = &'a Queued>) -> Duration {
    let is_alone = commands.len() == 1;
    let times = commands.map(|command| command.deadline.last_remaining());
    let (shortest, longest) =
        times.fold((Duration::MAX, Duration::ZERO), |(least, most), time| (least.min(time), most.max(time)));
    let end_together =
        longest < BATCH_TIME_MAX && longest.saturating_sub(shortest) <= 2 * TIME_DIFFERENCE_MAX;
    if is_alone || end_together { longest } else { shortest.min(ANSWER_TIME_MAX) }
}

/// Resolves when no caller waits for these commands any more.
async fn all_given_up(commands: impl Iterator<Item = &mut Queued>) {
    for queued in commands {
        if matches!(queued.command, Command::Release(..)) {
            std::future::pending::<()>().await;
        }
        queued.reply.closed().await;
    }
}

impl Batch {
    /// Divides commands that count as in flight into batches.
    pub(super) fn divide(queue: &Arc<CommandQueue>, lane: Lane, commands: Vec<Queued>) -> Vec<Self> {
        let now = queue.requester.clock().now();
        let size_max = if queue.requester.takes_batches() { BATCHED_REQUESTS_MAX } else { 1 };
        let (mut batches, capacity) = (Vec::<Self>::new(), commands.len().min(size_max));
        for mut command in commands {
            command.deadline.remaining(now);
            let has_room = |batch: &&mut Self| {
                batch.commands.len() < size_max && batch.commands[0].can_share_with(&command)
            };
            if let Some(batch) = batches.iter_mut().rev().take(BATCHED_REQUESTS_MAX).find(has_room) {
                batch.flight.commands += 1;
                batch.commands.push(command);
            } else {
                let mut commands = Vec::with_capacity(capacity);
                commands.push(command);
                batches.push(Self { flight: Flight { queue: queue.clone(), lane, commands: 1 }, commands });
            }
        }
        batches
    }

    /// Sends the commands until each is answered, given up, or out of time.
    pub(super) async fn send(self) {
        let Self { flight, mut commands } = self;
        let queue = &flight.queue;
        let mut origin = None;
        if flight.lane == Lane::Acquires {
            origin = queue.read_origin(&mut commands).await;
        }
        let now = queue.requester.clock().now();
        let begin = |queued: Queued| {
            let request = match &queued.command {
                Command::Acquire(acquisition) => {
                    let (owner, seen) = origin.clone()?;
                    BatchedRequest::Acquire(acquisition.begin_request(owner, seen, now)?)
                }
                Command::Release(release, exit_code) => {
                    BatchedRequest::Release { lease_id: release.lease_id(), exit_code: *exit_code }
                }
                Command::Admitted(request) => (**request).clone(),
            };
            Some(Sent { queued, request, may_have_effect: false })
        };
        let commands = commands.into_iter().filter_map(begin).collect();
        queue.send_until_answered(commands).await;
    }
}

impl CommandQueue {
    /// The owner and the index `seen` for these acquires. If it returns `None`, they have their errors.
    async fn read_origin(&self, acquires: &mut Vec<Queued>) -> Option<(Owner, u64)> {
        let requester = &*self.requester;
        while !acquires.is_empty() {
            // Read before the index. So an index of one cluster never comes with a node id of the next one.
            let owner = Owner { agent: requester.agent_name().clone(), node: requester.node_id() };
            let (timeout, began, began_at) =
                (timeout_of(acquires.iter()), Stopwatch::start(), requester.clock().now());
            let index = self.index.read(requester, owner.node, timeout);
            let failure = match runtime::select2(index, all_given_up(acquires.iter_mut())).await {
                runtime::Either::First(Ok(seen)) => return Some((owner, seen)),
                // Reading the index has no effect.
                runtime::Either::First(Err(RequestError::Unknown(detail))) => {
                    RequestError::Unavailable(detail)
                }
                runtime::Either::First(Err(failure)) => failure,
                runtime::Either::Second(()) => return None,
            };
            // The stopwatch misses a suspend, and the clock may have gone back.
            let now = requester.clock().now();
            let has_timed_out = began.elapsed().max(now.since(began_at)) >= timeout / 2;
            for mut acquire in std::mem::take(acquires) {
                let has_more_time = acquire.deadline.last_remaining() > timeout;
                if has_timed_out && has_more_time && acquire.deadline.remaining(now).is_some() {
                    acquires.push(acquire);
                } else {
                    acquire.finish(Answer::new(Err(failure.clone()), false), None);
                }
            }
        }
        None
    }

    async fn send_until_answered(&self, mut commands: Vec<Sent>) {
        while !commands.is_empty() {
            let now = self.requester.clock().now();
            commands.retain_mut(|sent| {
                sent.queued.deadline.remaining(now);
                !sent.queued.is_given_up()
            });
            let (timeout, began) = (timeout_of(commands.iter().map(|sent| &sent.queued)), Stopwatch::start());
            let call = match commands.as_slice() {
                [] => return,
                [only] => Call::single(only.request.clone()),
                all => Call::batch(all.iter().map(|sent| sent.request.clone()).collect()),
            };
            let given_up = all_given_up(commands.iter_mut().map(|sent| &mut sent.queued));
            let runtime::Either::First(answer) =
                runtime::select2(call.send(&*self.requester, timeout), given_up).await
            else {
                return;
            };
            let (count, Answer { result, repeated, is_for_old_cluster, .. }) = (commands.len(), answer);
            let failure = match result {
                Ok(results) if results.len() == count => {
                    commands = self.finish_answered(commands, results, repeated);
                    continue;
                }
                Ok(results) => {
                    RequestError::Unknown(format!("{} results for {count} requests", results.len()).into())
                }
                Err(failure) => failure,
            };
            let may_have_effect = repeated || matches!(failure, RequestError::Unknown(_));
            let is_final = is_for_old_cluster || matches!(failure, RequestError::Stopped(_));
            let has_timed_out =
                began.elapsed() >= timeout / 2 && !matches!(failure, RequestError::Refused(_));
            if count > 1 && !is_final && !has_timed_out && !failure.is_overload() {
                commands.iter_mut().for_each(|sent| sent.may_have_effect |= may_have_effect);
                return self.send_each_alone(commands).await;
            }
            let now = self.requester.clock().now();
            for mut sent in std::mem::take(&mut commands) {
                let deadline = &mut sent.queued.deadline;
                // After an overload, the caller begins again with another lease id, unless this one may have been granted.
                let goes_on = match failure.is_overload() {
                    true => sent.may_have_effect,
                    false => has_timed_out && deadline.last_remaining() > timeout,
                };
                if !is_final && goes_on && deadline.remaining(now).is_some() {
                    sent.may_have_effect |= may_have_effect;
                    commands.push(sent);
                } else {
                    sent.finish(
                        Answer { is_for_old_cluster, ..Answer::new(Err(failure.clone()), repeated) },
                        None,
                    );
                }
            }
        }
    }

    /// Passes the results on. Returns the commands that may succeed at another attempt: never all, because that is a
    /// [failure](crate::rpc::Response::into_result) of the request.
    fn finish_answered(
        &self,
        commands: Vec<Sent>,
        results: Vec<Result<Outcome, RequestError>>,
        repeated: bool,
    ) -> Vec<Sent> {
        let (now, mut again) = (self.requester.clock().now(), Vec::new());
        let wave = (commands.len() > 1).then(|| self.begin_wave());
        for (mut sent, result) in commands.into_iter().zip(results) {
            sent.queued.deadline.remaining(now);
            if matches!(result, Ok(_) | Err(RequestError::Refused(_))) {
                sent.finish(Answer::new(result, repeated), wave.clone());
            } else {
                sent.may_have_effect |=
                    repeated || matches!(result, Err(RequestError::Unknown(_) | RequestError::Stopped(_)));
                again.push(sent);
            }
        }
        again
    }

    /// An agent of an older release refuses a whole batch for one command, or every batch of a client.
    fn send_each_alone(&self, commands: Vec<Sent>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            join_all(commands.into_iter().map(|sent| self.send_until_answered(vec![sent]))).await;
        })
    }
}
