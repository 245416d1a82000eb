//! [`ProposalQueue`]: packs the commands of requests into log entries, within quotas and a limit of commands in flight.
//!
//! **Quotas.** See `pending_acquires.rs`.
//!
//! **Batches.** The leader usually proposes one batch at a time. Commands wait in a
//! queue until the last batch is applied, and a task proposes them as the next one. They lose no time, because a follower
//! gets one batch at a time anyway (`replication/pipeline.rs`). A batch is one log entry, or several if it is too large for one. While
//! a member has an older release, each command is an entry.
//! A [large](LARGE_BATCH) batch takes so long that the next one may start beside it. Then two overlap until the load pauses.
//! Under a light load, they would only be smaller.
//!
//! This also limits the log, to [`PROPOSALS_IN_FLIGHT_MAX`] commands without a commit. A command stays in it when its client gives up, and
//! clients without a response retry. Without the limit, the followers might never catch up.
//!
//! A batch has its [slots](SLOTS) until it is applied or rejected. They are stored in the [`Responder`] of its last entry, which
//! travels with the entry through openraft. They are not stored in a future, because a caller may keep a future without
//! polling it, and would block them. Requests with acquires come last in the queue: the others free something. The leader's own
//! commands, such as expiries, need no slot.
//!
//! **An acquire that will wait behind other waiters** starts no batch for [`WAITER_DELAY`]. Usually its caller has just
//! released the name, and the release of the next holder would have to wait for that batch. So the two share one, and a handoff
//! takes one commit instead of two. If its future is not polled, it is in the next batch, before all later acquires.
//!
//! **Rejected:** two small batches at a time, which are slower; three large ones, which are no faster.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::FutureExt as _;
use openraft::{OptionalSend, errors::ClientWriteError, raft::ClientWriteResult};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

use super::{
    Consensus, ConsensusError, LeadershipWatch, not_leader,
    pending_acquires::PendingAcquires,
    proposal::Proposal,
    types::{self, ApplyResult, Handle, Types},
};
use crate::{
    config::Quotas,
    raft::Replica,
    runtime::{self, Either, Tasks, injected_bug::injected, lock},
    state_machine::{Acquire, BATCHES_VERSION, Command, Entry, Outcome},
    types::{
        AgentName,
        limits::{BATCHED_REQUESTS_MAX, ENTRY_BYTES_MAX, PROPOSALS_IN_FLIGHT_MAX},
    },
};

/// See the module's documentation.
const WAITER_DELAY: Duration = Duration::from_millis(2);

/// A large batch takes one slot, and a small one all that are free.
const SLOTS: usize = 2;
/// A batch with this many commands is large.
const LARGE_BATCH: usize = 64;
const BATCH_MAX: usize = PROPOSALS_IN_FLIGHT_MAX / SLOTS;
const _: () = assert!(BATCHED_REQUESTS_MAX <= BATCH_MAX);

type WriteResult = ClientWriteResult<Types>;

type CommandResult = Result<Outcome, ConsensusError>;

/// The results of the commands of one request. They are sent when the last of its entries is done with them.
struct Results {
    /// `None` where there is no result.
    results: Mutex<Vec<Option<CommandResult>>>,
    sender: Option<oneshot::Sender<Vec<Option<CommandResult>>>>,
}

impl Results {
    fn new(count: usize) -> (Arc<Self>, oneshot::Receiver<Vec<Option<CommandResult>>>) {
        let (sender, receiver) = oneshot::channel();
        (Arc::new(Self { results: Mutex::new(vec![None; count]), sender: Some(sender) }), receiver)
    }
}

impl Drop for Results {
    fn drop(&mut self) {
        if let Some(sender) = self.sender.take() {
            // This fails if the client has given up.
            let _ = sender.send(std::mem::take(&mut lock(&self.results)));
        }
    }
}

/// Receives the result of an entry from openraft. openraft drops it if there will be no result.
pub(crate) struct Responder<T>(Box<dyn FnOnce(T) + Send>);

impl<T: OptionalSend + 'static> openraft::raft::responder::Responder<Types, T> for Responder<T> {
    fn on_complete(self, result: T) {
        (self.0)(result);
    }
}

/// The commands of one request.
struct PendingRequest {
    commands: Vec<Entry>,
    results: Arc<Results>,
}

/// A log entry that is not proposed yet.
struct PendingEntry {
    first: Entry,
    others: Vec<Entry>,
    bytes: usize,
    /// The places for the outcomes, in the order of the commands.
    places: Vec<(Arc<Results>, Range<usize>)>,
    /// Only the last entry of a batch has it. Released when the entry is applied or rejected.
    slot: Option<OwnedSemaphorePermit>,
}

impl PendingEntry {
    /// Puts the commands into as few entries as they fit into, in their order. Each entry has at least one.
    fn pack(requests: impl IntoIterator<Item = PendingRequest>, bytes_max: usize) -> Vec<Self> {
        let mut entries = Vec::<Self>::new();
        for PendingRequest { commands, results } in requests {
            let count = commands.len();
            for (position, command) in commands.into_iter().enumerate() {
                let (bytes, place) = (command.bytes_max(), || (results.clone(), position..position + 1));
                let Some(entry) = entries.last_mut().filter(|entry| entry.bytes + bytes <= bytes_max) else {
                    let places = vec![place()];
                    entries.push(Self { first: command, others: Vec::new(), bytes, places, slot: None });
                    continue;
                };
                entry.others.reserve(count - position);
                entry.others.push(command);
                entry.bytes += bytes;
                match entry.places.last_mut().filter(|_| position > 0) {
                    Some((_, positions)) => positions.end += 1,
                    None => entry.places.push(place()),
                }
            }
        }
        entries
    }

    fn into_proposal(self) -> (Proposal, Responder<WriteResult>) {
        let Self { first, others, places, slot, .. } = self;
        let respond = move |result: WriteResult| {
            drop(slot);
            let (outcomes, failure) = match result {
                Ok(response) => (response.data, None),
                Err(ClientWriteError::ForwardToLeader(to)) => {
                    (ApplyResult(Vec::new()), Some(not_leader(&to)))
                }
                Err(error) => (ApplyResult(Vec::new()), Some(ConsensusError::Unknown(error.to_string()))),
            };
            injected!(AnswersSwapped => let outcomes = ApplyResult(outcomes.0.into_iter().rev().collect()));
            let mut outcomes = outcomes.0.into_iter();
            for (request, positions) in places {
                lock(&request.results)[positions]
                    .fill_with(|| outcomes.next().map(Ok).or_else(|| failure.clone().map(Err)));
            }
        };
        (Proposal::new(first, others), Responder(Box::new(respond)))
    }
}

/// See the module's documentation.
pub(super) struct ProposalQueue {
    raft: Handle,
    leadership: LeadershipWatch,
    replica: Arc<Replica>,
    quotas: Quotas,
    pending_acquires: Mutex<PendingAcquires>,
    slots: Arc<Semaphore>,
    queue: Mutex<WaitingProposals<PendingRequest>>,
    entry_queued: Notify,
    tasks: Tasks,
}

impl ProposalQueue {
    pub(super) fn new(
        raft: Handle,
        leadership: LeadershipWatch,
        replica: Arc<Replica>,
        quotas: Quotas,
        tasks: Tasks,
    ) -> Arc<Self> {
        let proposals = Arc::new(Self {
            raft,
            leadership,
            replica,
            quotas,
            pending_acquires: Mutex::default(),
            slots: Arc::new(Semaphore::new(SLOTS)),
            queue: Mutex::default(),
            entry_queued: Notify::new(),
            tasks: tasks.clone(),
        });
        tasks.spawn(proposals.clone().propose_queued());
        proposals
    }

    /// Takes out the commands that exceed a quota, and adds their positions to `refusals`. The other acquires count as pending until
    /// the returned guard is dropped.
    fn check_quotas(
        &self,
        commands: &mut Vec<Entry>,
        refusals: &mut Vec<(usize, String)>,
    ) -> PendingAcquireGuard<'_> {
        let mut guard = PendingAcquireGuard { pending_acquires: &self.pending_acquires, counted: Vec::new() };
        if !commands.iter().any(is_acquire) {
            return guard;
        }
        let leadership = self.leadership.now();
        let replica = self.replica.read();
        // A leader that has applied an entry of its own term knows every earlier release.
        let is_ready = leadership.is_leader && leadership.term == replica.term();
        let mut pending = lock(&self.pending_acquires);
        let mut count = 0;
        commands.retain(|entry| {
            count += 1;
            let Command::Acquire(acquire) = &entry.command else { return true };
            match pending.add(acquire, replica.table(), is_ready, &self.quotas) {
                Ok(true) => guard.add(acquire),
                Ok(false) => {}
                Err(quota) => {
                    refusals.push((count - 1, quota));
                    return false;
                }
            }
            true
        });
        drop(pending);
        guard
    }

    /// Whether this is an acquire that will wait behind other waiters.
    fn can_wait(&self, entry: &Entry) -> bool {
        matches!(&entry.command, Command::Acquire(acquire)
            if acquire.wait && acquire.set.is_none() && self.replica.read().table().waiter_count(&acquire.name) > 0)
    }

    /// The task that proposes the commands in the queue.
    async fn propose_queued(self: Arc<Self>) {
        let mut leadership = self.leadership.clone();
        loop {
            self.entry_queued.notified().await;
            if lock(&self.queue).entries.is_empty() {
                continue;
            }
            let mut slot = self.next_slot(&mut leadership).await;
            // The requests of this batch may have left a notification.
            let _ = runtime::is_ready(std::pin::pin!(self.entry_queued.notified()));
            let (batch, count) = {
                let mut queue = lock(&self.queue);
                let batch = queue.take(BATCH_MAX);
                if !queue.entries.is_empty() {
                    self.entry_queued.notify_one();
                }
                batch
            };
            if let Some(slot) = &mut slot
                && count < LARGE_BATCH
                && let Ok(other) = self.slots.clone().try_acquire_owned()
            {
                slot.merge(other);
            }
            self.proposal_of(batch, slot).await;
        }
    }

    /// Proposes a request without the queue, if nothing waits and nothing is being committed. That saves a switch of tasks.
    /// Otherwise returns the request.
    fn propose_if_idle(&self, request: PendingRequest) -> Option<PendingRequest> {
        let is_idle = lock(&self.queue).entries.is_empty();
        let slots = is_idle.then(|| self.slots.clone().try_acquire_many_owned(SLOTS as u32));
        let Some(Ok(slots)) = slots else { return Some(request) };
        let mut proposal = Box::pin(self.proposal_of(vec![request], Some(slots)));
        // It waits only if openraft's channel is full. The caller might never poll it again.
        if !runtime::is_ready(proposal.as_mut()) {
            self.tasks.spawn(proposal);
        }
        None
    }

    /// The future that proposes a batch.
    fn proposal_of(
        &self,
        batch: Vec<PendingRequest>,
        slot: Option<OwnedSemaphorePermit>,
    ) -> impl Future<Output = ()> + use<> {
        let all_read_batches = self.replica.read().table().version() >= BATCHES_VERSION;
        let mut entries = PendingEntry::pack(batch, if all_read_batches { ENTRY_BYTES_MAX } else { 0 });
        if let Some(last) = entries.last_mut() {
            last.slot = slot;
        }
        let raft = self.raft.clone();
        async move {
            for (proposal, responder) in entries.into_iter().map(PendingEntry::into_proposal) {
                if let Err(error) = raft.write(proposal).responder(responder).await {
                    // openraft has dropped the responder, so the client gets an error, too.
                    tracing::debug!(%error, "an entry could not be proposed, because the Raft node has stopped");
                }
            }
        }
    }

    /// Waits until a slot is free. Returns `None` at once if this node is not the leader. A batch needs no slot
    /// then, because openraft rejects it and names the leader.
    async fn next_slot(&self, leadership: &mut LeadershipWatch) -> Option<OwnedSemaphorePermit> {
        while leadership.now().is_leader {
            match runtime::select2(self.slots.clone().acquire_owned(), leadership.changed()).await {
                Either::First(slot) => return slot.ok(),
                Either::Second(Some(_)) => {}
                Either::Second(None) => break,
            }
        }
        None
    }
}

fn is_acquire(entry: &Entry) -> bool {
    matches!(entry.command, Command::Acquire(_))
}

impl Consensus {
    /// Proposes the commands of one request, at most [`BATCHED_REQUESTS_MAX`]. Returns a result for each, when they are committed and
    /// applied. If the future is dropped earlier, they may still be committed.
    ///
    /// # Errors
    /// [`ConsensusError::Refused`] names the quota that is used up.
    pub(crate) async fn propose_all(&self, mut commands: Vec<Entry>) -> Vec<CommandResult> {
        let (proposals, mut refusals) = (&self.proposals, Vec::new());
        // openraft would accept them, and their effect would be unknown.
        let is_silenced = self.elections.lock().peers.is_silenced();
        if is_silenced && !self.has_recent_quorum_ack() {
            return vec![Err(ConsensusError::NotLeader { leader: None }); commands.len()];
        }
        let _pending = proposals.check_quotas(&mut commands, &mut refusals);
        let (count, has_acquire) = (commands.len(), commands.iter().any(is_acquire));
        let can_wait = commands.iter().all(|command| proposals.can_wait(command));
        let (results, receiver) = Results::new(count);
        let request = Some(PendingRequest { commands, results }).filter(|_| count > 0);
        let is_urgent = count == 1 && !can_wait;
        let request = if is_urgent { request.and_then(|it| proposals.propose_if_idle(it)) } else { request };
        let queued =
            request.map(|request| WaitingProposals::push(&proposals.queue, has_acquire, count, request));
        let start_batch = async {
            if can_wait {
                runtime::sleep(WAITER_DELAY).await;
            }
            if queued.is_some() {
                proposals.entry_queued.notify_one();
            }
        };
        let results =
            match runtime::select2(receiver, start_batch.then(|()| proposals.tasks.stopping())).await {
                Either::First(results) => results.unwrap_or_default(),
                Either::Second(()) => Vec::new(),
            };
        let mut results: Vec<_> = results.into_iter().map(or_stopped).collect();
        results.resize_with(count, || or_stopped(None));
        for (position, quota) in refusals {
            results.insert(position, Err(ConsensusError::Refused(quota)));
        }
        results
    }

    /// The same for one command.
    pub(crate) async fn propose(&self, command: Entry) -> CommandResult {
        or_stopped(self.propose_all(vec![command]).await.pop())
    }

    /// Proposes a command of the leader itself. It is added to the log only if this node is the leader of `term`.
    pub(crate) async fn propose_in(&self, term: u64, first: Entry) -> CommandResult {
        let (results, receiver) = Results::new(1);
        let entry =
            PendingEntry { first, others: Vec::new(), bytes: 0, places: vec![(results, 0..1)], slot: None };
        let (proposal, responder) = entry.into_proposal();
        let sent = self.raft.write(proposal).with_leader(types::leader_of(term)).responder(responder).await;
        sent.map_err(|error| ConsensusError::Stopped(error.to_string()))?;
        or_stopped(receiver.await.unwrap_or_default().pop().flatten())
    }
}

/// `None` means that the node stopped before there was a result.
fn or_stopped(result: Option<CommandResult>) -> CommandResult {
    result.unwrap_or_else(|| {
        Err(ConsensusError::Unknown("the node stopped before the entry was committed".to_owned()))
    })
}

/// Requests that wait for a slot, in the order of arrival, but those with acquires after all others. Its length needs no limit,
/// because a pending future belongs to each request.
struct WaitingProposals<T> {
    /// Each request, and its number of commands. The key is whether it has acquires, and its number.
    entries: BTreeMap<(bool, u64), (usize, T)>,
    last_number: u64,
}

/// Removes a request from the queue when it is dropped, unless it was proposed before.
struct QueueGuard<'a, T> {
    queue: &'a Mutex<WaitingProposals<T>>,
    key: (bool, u64),
}

impl<T> Default for WaitingProposals<T> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), last_number: 0 }
    }
}

impl<T> WaitingProposals<T> {
    fn push(queue: &Mutex<Self>, has_acquire: bool, commands: usize, request: T) -> QueueGuard<'_, T> {
        let mut locked = lock(queue);
        locked.last_number += 1;
        let key = (has_acquire, locked.last_number);
        locked.entries.insert(key, (commands, request));
        QueueGuard { queue, key }
    }

    /// Removes the first requests. Also returns the number of their commands.
    fn take(&mut self, count_max: usize) -> (Vec<T>, usize) {
        let (mut requests, mut count) = (Vec::new(), 0);
        while let Some(first) = self.entries.first_entry().filter(|first| count + first.get().0 <= count_max)
        {
            let (commands, request) = first.remove();
            count += commands;
            requests.push(request);
        }
        (requests, count)
    }
}

impl<T> Drop for QueueGuard<'_, T> {
    fn drop(&mut self) {
        let entry = lock(self.queue).entries.remove(&self.key);
        // Drop the entry after the lock is released, because this may wake a task.
        drop(entry);
    }
}

/// Counts acquires as pending until it is dropped.
struct PendingAcquireGuard<'a> {
    pending_acquires: &'a Mutex<PendingAcquires>,
    /// Agents, and their numbers of names.
    counted: Vec<(AgentName, usize)>,
}

impl PendingAcquireGuard<'_> {
    fn add(&mut self, acquire: &Acquire) {
        let (agent, names) = (&acquire.owner.agent, acquire.names().count());
        match self.counted.last_mut().filter(|(last, _)| last == agent) {
            Some((_, count)) => *count += names,
            None => self.counted.push((agent.clone(), names)),
        }
    }
}

impl Drop for PendingAcquireGuard<'_> {
    fn drop(&mut self) {
        for (agent, names) in &self.counted {
            lock(self.pending_acquires).remove(agent, *names);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_returns_acquires_last_and_keeps_the_order_of_arrival() {
        let queue = Mutex::default();
        let [c, a, d, b, e] = [(true, "c"), (false, "a"), (true, "d"), (false, "b"), (true, "e")]
            .map(|(is_acquire, entry)| WaitingProposals::push(&queue, is_acquire, 1, entry));
        // The client of this entry gives up.
        drop(d);
        assert_eq!(lock(&queue).take(3), (vec!["a", "b", "c"], 3));
        assert_eq!(lock(&queue).take(3), (vec!["e"], 1));
        drop((a, b, c, e));
        assert!(lock(&queue).entries.is_empty());
    }

    #[test]
    fn commands_of_one_request_stay_together_within_the_limit() {
        let queue = Mutex::default();
        let _queued =
            ["ab", "cd", "e"].map(|request| WaitingProposals::push(&queue, true, request.len(), request));
        assert_eq!(lock(&queue).take(3), (vec!["ab"], 2));
        assert_eq!(lock(&queue).take(3), (vec!["cd", "e"], 3));
    }

    #[test]
    fn entries_are_filled_across_requests_and_each_command_has_its_own_place() {
        let command = Command::Cancel { lease_id: crate::LeaseId::from_bits(1) };
        let command = Entry { wall_unix_ms: 0, command };
        let request =
            |count| PendingRequest { commands: vec![command.clone(); count], results: Results::new(count).0 };
        let places = |bytes_max| -> Vec<Vec<_>> {
            let entries = PendingEntry::pack([2, 3, 1].map(request), bytes_max).into_iter();
            entries
                .map(|entry| entry.places.into_iter().map(|(_, at)| (at.start, at.end)).collect())
                .collect()
        };
        assert_eq!(places(4 * command.bytes_max()), [[(0, 2), (0, 2)], [(2, 3), (0, 1)]]);
        assert_eq!(places(0), [[(0, 1)], [(1, 2)], [(0, 1)], [(1, 2)], [(2, 3)], [(0, 1)]]);
    }
}
