//! [`Batch`]: commands that share a request, from the first copy to the answers.
//!
//! [`Requester::ask`](crate::lease::Requester::ask) repeats a request until its timeout. So commands share one only if they have about
//! the same time left. Those with much time are sent for at most [`ANSWER_TIME_MAX`] at a time, and without the ones that were given up
//! meanwhile. Every repetition is harmless (rule L7). Each command keeps its own result, and knows by itself whether a copy may have had
//! an effect. `retry.rs` decides which commands are sent again.
//!
//! The first copy is sent after each acquire has read the clock for its ttl (rule L1).

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;

use super::{
    Command, CommandQueue, Lane, Queued, Wave,
    retry::{self, CommandState, EndedRequest, NextStep, RequestEnd},
};
use crate::{
    config::timers::ANSWER_TIME_MAX,
    lease::requester::Answer,
    rpc::{BatchedRequest, Call, RequestError, Responses},
    runtime::{self, BoxFuture, Either, Stopwatch},
    state_machine::Owner,
    types::{
        Moment,
        limits::{BATCHED_REQUESTS_MAX, RENEW_MAX},
    },
};

/// The longest time for which a batch goes on after one of its callers has given up.
pub(in crate::lease) const BATCH_TIME_MAX: Duration = ANSWER_TIME_MAX.saturating_mul(2);
/// Commands share a batch if their times differ by at most this from that of its first one.
const TIME_DIFFERENCE_MAX: Duration = Duration::from_millis(10);

/// See the module's documentation.
pub(super) struct Batch {
    queue: Arc<CommandQueue>,
    lane: Lane,
    commands: Vec<Queued>,
    /// That of the first command.
    key: Option<BatchKey>,
    /// This many commands count as in flight, until the batch is dropped.
    in_flight: usize,
}

/// What decides whether two commands can share a batch.
#[derive(Clone, Copy)]
struct BatchKey {
    time: Duration,
    is_release: bool,
}

impl BatchKey {
    fn matches(self, other: Self) -> bool {
        self.is_release == other.is_release && self.time.abs_diff(other.time) <= TIME_DIFFERENCE_MAX
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        self.queue.end_flight(self.lane, self.in_flight);
    }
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
            Command::Ready(request) => matches!(request, BatchedRequest::Release { .. }),
            command => matches!(command, Command::Release(..)),
        }
    }

    /// `None` if it needs a request of its own.
    fn batch_key(&self) -> Option<BatchKey> {
        self.fits_batch().then(|| BatchKey { time: self.time(), is_release: self.is_release() })
    }

    /// Counts the time of a request that has ended now against the deadline.
    fn end_request(&mut self, now: Moment) -> CommandState {
        let time_before = self.deadline.last_remaining();
        let time_left = self.deadline.remaining(now).unwrap_or_default();
        CommandState {
            is_acquire_with_id: matches!(self.command, Command::Ready(_)) && !self.is_release(),
            may_have_effect: self.may_have_effect,
            time_before,
            time_left,
        }
    }

    fn finish(self, mut answer: Answer, wave: Option<Arc<Wave>>) {
        if self.may_have_effect && !answer.is_for_old_cluster {
            answer.result = answer.result.map_err(|failure| match failure {
                RequestError::Unavailable(detail) => RequestError::Unknown(detail),
                failure => failure,
            });
        }
        // As between two attempts of one request: after the clock went back, no ttl may count from the first copy (rule L1).
        answer.repeated |= self.may_have_effect || self.deadline.clock_went_back();

        // Before the caller goes on, and perhaps tries to acquire the name again.
        match (self.command, &answer.result) {
            (Command::Release(release, exit_code), Err(error)) => {
                let name = release.name().map(tracing::field::display);
                tracing::debug!(name, %error, "the release of a lease was not confirmed");
                if error.is_transient() && !answer.is_for_old_cluster {
                    release.repeat(exit_code);
                }
            }
            (command, _) => drop(command),
        }
        let _ = self.reply.send((answer, wave));
    }
}

/// How long to send these commands in one request. One alone has all its time, because it ends when its caller gives up.
fn timeout_of(commands: &[Queued]) -> Duration {
    let times = commands.iter().map(|command| command.deadline.last_remaining());
    let (shortest, longest) =
        times.fold((Duration::MAX, Duration::ZERO), |(least, most), time| (least.min(time), most.max(time)));
    let end_together =
        longest < BATCH_TIME_MAX && longest.saturating_sub(shortest) <= 2 * TIME_DIFFERENCE_MAX;
    if commands.len() == 1 || end_together { longest } else { shortest.min(ANSWER_TIME_MAX) }
}

fn end_of(answer: &Answer<Responses>) -> RequestEnd {
    match answer.result {
        Ok(_) => RequestEnd::Answered,
        Err(_) if answer.is_for_old_cluster => RequestEnd::ForOldCluster,
        Err(_) => RequestEnd::Failed,
    }
}

/// Resolves when no caller waits for these commands any more.
async fn all_given_up(commands: &mut [Queued]) {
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
        let size_max = match lane {
            Lane::Renewals => RENEW_MAX,
            _ => BATCHED_REQUESTS_MAX,
        };
        let (mut batches, capacity) = (Vec::<Self>::new(), commands.len().min(BATCHED_REQUESTS_MAX));
        for mut command in commands {
            command.deadline.remaining(now);
            let key = command.batch_key();
            let has_room = |batch: &&mut Self| {
                batch.commands.len() < size_max
                    && batch.key.zip(key).is_some_and(|(first, key)| first.matches(key))
            };
            if let Some(batch) = batches.iter_mut().rev().take(BATCHED_REQUESTS_MAX).find(has_room) {
                batch.in_flight += 1;
                batch.commands.push(command);
            } else {
                let mut commands = Vec::with_capacity(capacity);
                commands.push(command);
                batches.push(Self { queue: queue.clone(), lane, commands, key, in_flight: 1 });
            }
        }
        batches
    }

    /// Sends the commands until each is answered, given up, or out of time.
    pub(super) async fn send(mut self) {
        let commands = std::mem::take(&mut self.commands);
        self.send_until_answered(commands).await;
    }

    async fn send_until_answered(&self, mut commands: Vec<Queued>) {
        loop {
            let began = Stopwatch::start();
            let began_at = self.queue.requester.clock().now();
            commands.retain_mut(|queued| {
                queued.deadline.remaining(began_at);
                !queued.is_given_up()
            });
            if commands.is_empty() {
                return;
            }

            let timeout = timeout_of(&commands);
            let Some(answer) = self.send_once(&mut commands, timeout).await else { continue };

            let now = self.queue.requester.clock().now();
            // The stopwatch misses a suspend, and the clock may have gone back.
            let elapsed = began.elapsed().max(now.since(began_at));
            let request = EndedRequest { end: end_of(&answer), commands: commands.len(), timeout, elapsed };
            let must_split = self.finish_or_keep(&mut commands, &request, answer, now);
            if must_split {
                return self.send_each_alone(commands).await;
            }
        }
    }

    /// Gives the finished commands their results, and keeps the others. Returns whether each of those must be sent alone.
    fn finish_or_keep(
        &self,
        commands: &mut Vec<Queued>,
        request: &EndedRequest,
        answer: Answer<Responses>,
        now: Moment,
    ) -> bool {
        let Answer { result, repeated, is_for_old_cluster } = answer;
        let begins_wave = result.is_ok() && request.commands > 1 && self.lane != Lane::Renewals;
        let wave = if begins_wave { Some(self.queue.begin_wave()) } else { None };
        let results = result.unwrap_or_else(|failure| vec![Err(failure); request.commands]);

        let mut must_split = false;
        for (mut queued, result) in std::mem::take(commands).into_iter().zip(results) {
            let step = retry::decide(request, &queued.end_request(now), result.as_ref().err());
            if step == NextStep::Finish {
                queued.finish(Answer { result, repeated, is_for_old_cluster }, wave.clone());
                continue;
            }

            // The next request knows nothing of this one, so its failure must not promise that nothing has happened.
            queued.may_have_effect |=
                repeated || matches!(result, Err(RequestError::Unknown(_) | RequestError::Stopped(_)));
            must_split |= step == NextStep::SendAlone;
            commands.push(queued);
        }
        must_split
    }

    /// Sends one request for the commands, which are of one lane. Acquires first need their lease ids. Returns `None` if it has
    /// drawn those, or if all callers have given up.
    async fn send_once(&self, commands: &mut Vec<Queued>, timeout: Duration) -> Option<Answer<Responses>> {
        let (mut requests, mut renewals) = (Vec::with_capacity(commands.len()), Vec::new());
        for queued in commands.iter() {
            match queued.command {
                Command::Acquire(_) => {
                    let failure = self.draw_lease_ids(commands, timeout).await.err();
                    return failure.map(|failure| Answer::new(Err(failure), false));
                }
                Command::Release(ref release, exit_code) => {
                    requests.push(BatchedRequest::Release { lease_id: release.lease_id(), exit_code });
                }
                Command::Renew(id) => renewals.push(id),
                Command::Ready(ref request) => requests.push(request.clone()),
            }
        }
        let call = if renewals.is_empty() { Call::commands(requests) } else { Call::renewals(renewals) };
        match runtime::select2(call.send(&*self.queue.requester, timeout), all_given_up(commands)).await {
            Either::First(answer) => Some(answer),
            Either::Second(()) => None,
        }
    }

    /// Reads the index `seen` and the clock, and makes these acquires ready. Takes out those that were given up.
    async fn draw_lease_ids(
        &self,
        acquires: &mut Vec<Queued>,
        timeout: Duration,
    ) -> Result<(), RequestError> {
        let requester = &*self.queue.requester;
        // Read before the index. So an index of one cluster never comes with a node id of the next one.
        let owner = Owner { agent: requester.agent_name().clone(), node: requester.node_id() };
        let index = self.queue.index.read(requester, owner.node, timeout);
        let Either::First(seen) = runtime::select2(index, all_given_up(acquires)).await else {
            return Ok(());
        };
        let seen = seen.map_err(RequestError::of_read)?;
        let now = requester.clock().now();
        let mut last_params = None;
        acquires.retain_mut(|queued| {
            let Command::Acquire(acquisition) = &queued.command else { return true };
            let Some(acquire) = acquisition.begin_request(&owner, seen, now, &mut last_params) else {
                return false;
            };
            queued.command = Command::Ready(BatchedRequest::Acquire(acquire));
            true
        });
        Ok(())
    }

    fn send_each_alone(&self, commands: Vec<Queued>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            join_all(commands.into_iter().map(|queued| self.send_until_answered(vec![queued]))).await;
        })
    }
}
