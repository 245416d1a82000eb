//! Proposes the log entries of clients, within quotas and a limit of proposals in flight.
//!
//! **Quotas.** See `pending_acquires.rs`.
//!
//! **Batches.** The leader usually proposes one batch at a time. Entries wait in a
//! queue until the last batch is applied, and a task proposes them as the next one. They lose no time, because a follower
//! gets one batch at a time anyway (`replication/pipeline.rs`), and they share a pass through openraft and a write to the disk.
//! A [large](LARGE_BATCH) batch takes so long that the next one may start beside it. Then two overlap until the load pauses.
//! Under a light load, they would only be smaller.
//!
//! This also limits the log, to [`PROPOSALS_IN_FLIGHT_MAX`] entries without a commit. An entry stays in it when its client gives up, and clients without a response retry. Without
//! the limit, 100,000 clients that asked for one name created 1.2 million entries in a test, and the followers never caught up.
//!
//! A batch has its [slots](SLOTS) until it is applied or rejected. They are stored in the [`Responder`] of its last entry, which
//! travels with the entry through openraft. They are not stored in a future, because a caller may keep a future without
//! polling it, and would block them. Acquires come last in the queue: releases and all other entries come first, because
//! they free something. The leader's own entries, such as expiries, need no slot.
//!
//! **An acquire that will wait behind other waiters** starts no batch for [`WAITER_DELAY`]. Usually its caller has just
//! released the name, and the release of the next holder would have to wait for that batch. So the two share one, and a handoff
//! takes one commit instead of two. If its future is not polled, it is in the next batch, before all later acquires.
//!
//! **Rejected:** two small batches at a time, which are slower; three large ones, which are no faster; several commands in one
//! log entry, because an index would no longer identify a change.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::FutureExt as _;
use openraft::{OptionalSend, errors::ClientWriteError, raft::ClientWriteResult};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

use super::{
    Consensus, ConsensusError, LeadershipWatch, not_leader,
    pending_acquires::PendingAcquires,
    types::{self, ApplyResult, Handle, Proposal, Types},
};
use crate::{
    config::Quotas,
    raft::Replica,
    runtime::{self, Either, Tasks, lock},
    state_machine::{Acquire, Command, Entry, Outcome},
    types::{
        AgentName,
        limits::{BATCHED_REQUESTS_MAX, PROPOSALS_IN_FLIGHT_MAX},
    },
};

/// See the module's documentation.
const WAITER_DELAY: Duration = Duration::from_millis(2);

/// A large batch takes one slot, and a small one all that are free.
const SLOTS: usize = 2;
/// A batch with this many entries is large.
const LARGE_BATCH: usize = 64;
const BATCH_MAX: usize = PROPOSALS_IN_FLIGHT_MAX / SLOTS;
const _: () = assert!(BATCHED_REQUESTS_MAX <= BATCH_MAX);

type WriteResult = ClientWriteResult<Types>;

/// The results of the entries of one request. They are sent when the last [`Responder`] is done with them.
struct Results<T> {
    /// `None` where there is no result.
    results: Mutex<Vec<Option<T>>>,
    sender: Option<oneshot::Sender<Vec<Option<T>>>>,
}

impl<T> Results<T> {
    fn new(count: usize) -> (Arc<Self>, oneshot::Receiver<Vec<Option<T>>>) {
        let (sender, receiver) = oneshot::channel();
        let results = Mutex::new(std::iter::repeat_with(|| None).take(count).collect());
        (Arc::new(Self { results, sender: Some(sender) }), receiver)
    }
}

impl<T> Drop for Results<T> {
    fn drop(&mut self) {
        if let Some(sender) = self.sender.take() {
            // This fails if the client has given up.
            let _ = sender.send(std::mem::take(&mut lock(&self.results)));
        }
    }
}

/// Receives the result of an entry from openraft. openraft drops it if there will be no result.
pub(crate) struct Responder<T> {
    /// Only the last entry of a batch has it. Released when the entry is applied or rejected.
    slot: Option<OwnedSemaphorePermit>,
    results: Arc<Results<T>>,
    position: usize,
}

impl<T: OptionalSend + 'static> openraft::raft::responder::Responder<Types, T> for Responder<T> {
    fn on_complete(self, result: T) {
        drop(self.slot);
        lock(&self.results.results)[self.position] = Some(result);
    }
}

/// Proposes the entries of clients, within the limits that the module documentation describes.
pub(super) struct ProposalQueue {
    raft: Handle,
    leadership: LeadershipWatch,
    replica: Arc<Replica>,
    quotas: Quotas,
    pending_acquires: Mutex<PendingAcquires>,
    slots: Arc<Semaphore>,
    queue: Mutex<WaitingProposals<PendingProposal>>,
    entry_queued: Notify,
    tasks: Tasks,
}

struct PendingProposal {
    entry: Proposal,
    responder: Responder<WriteResult>,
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

    /// Checks the quotas, and replaces the entries that exceed them by errors. The other acquires count as pending until the
    /// returned guard is dropped.
    fn check_quotas(&self, entries: &mut [Result<Proposal, ConsensusError>]) -> PendingAcquireGuard<'_> {
        let mut guard = PendingAcquireGuard { pending_acquires: &self.pending_acquires, counted: Vec::new() };
        if !entries.iter().flatten().any(is_acquire) {
            return guard;
        }
        let leadership = self.leadership.now();
        let replica = self.replica.read();
        // A leader that has applied an entry of its own term knows every earlier release.
        let is_ready = leadership.is_leader && leadership.term == replica.term();
        let mut pending = lock(&self.pending_acquires);
        for entry in entries {
            let Ok(Proposal(proposal)) = entry else { continue };
            let Command::Acquire(acquire) = &proposal.command else { continue };
            match pending.add(acquire, replica.table(), is_ready, &self.quotas) {
                Ok(true) => guard.add(acquire),
                Ok(false) => {}
                Err(quota) => *entry = Err(ConsensusError::Refused(quota)),
            }
        }
        drop(pending);
        guard
    }

    /// Whether this is an acquire that will wait behind other waiters.
    fn can_wait(&self, entry: &Proposal) -> bool {
        matches!(&entry.0.command, Command::Acquire(acquire)
            if acquire.wait && acquire.set.is_none() && self.replica.read().table().waiter_count(&acquire.name) > 0)
    }

    /// The task that proposes the entries in the queue.
    async fn propose_queued(self: Arc<Self>) {
        let mut leadership = self.leadership.clone();
        loop {
            self.entry_queued.notified().await;
            if lock(&self.queue).entries.is_empty() {
                continue;
            }
            let mut slot = self.next_slot(&mut leadership).await;
            // The entries of this batch may have left a notification.
            let _ = runtime::is_ready(std::pin::pin!(self.entry_queued.notified()));
            let mut batch = {
                let mut queue = lock(&self.queue);
                let batch = queue.take(BATCH_MAX);
                if !queue.entries.is_empty() {
                    self.entry_queued.notify_one();
                }
                batch
            };
            if let Some(slot) = &mut slot
                && batch.iter().map(Vec::len).sum::<usize>() < LARGE_BATCH
                && let Ok(other) = self.slots.clone().try_acquire_owned()
            {
                slot.merge(other);
            }
            if let Some(last) = batch.last_mut().and_then(|entries| entries.last_mut()) {
                last.responder.slot = slot;
            }
            propose(self.raft.clone(), batch.into_iter().flatten()).await;
        }
    }

    /// Proposes an entry without the queue, if nothing waits and nothing is being committed. That saves a switch of tasks.
    /// Otherwise the entry stays.
    fn propose_if_idle(&self, entries: &mut Vec<PendingProposal>) {
        if let [only] = entries.as_mut_slice()
            && lock(&self.queue).entries.is_empty()
            && let Ok(slots) = self.slots.clone().try_acquire_many_owned(SLOTS as u32)
        {
            only.responder.slot = Some(slots);
            let mut proposal = Box::pin(propose(self.raft.clone(), entries.pop().into_iter()));
            // It waits only if openraft's channel is full. The caller might never poll it again.
            if !runtime::is_ready(proposal.as_mut()) {
                self.tasks.spawn(proposal);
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

async fn propose(raft: Handle, entries: impl Iterator<Item = PendingProposal>) {
    for PendingProposal { entry, responder } in entries {
        if let Err(error) = raft.write(entry).responder(responder).await {
            // openraft has dropped the responder, so the client gets an error, too.
            tracing::debug!(%error, "an entry could not be proposed, because the Raft node has stopped");
        }
    }
}

fn is_acquire(entry: &Proposal) -> bool {
    matches!(entry.0.command, Command::Acquire(_))
}

impl Consensus {
    /// Proposes a client's entry. Returns the outcome when the entry is committed and applied. If the future is dropped
    /// earlier, the entry may still be committed.
    ///
    /// # Errors
    /// [`ConsensusError::Refused`] names the quota that is used up.
    pub(crate) async fn propose(&self, entry: Entry) -> Result<Outcome, ConsensusError> {
        self.propose_all([entry]).await.pop().unwrap_or_else(|| outcome_of(None))
    }

    /// The same for the entries of one request, at most [`BATCHED_REQUESTS_MAX`]. Returns a result for each.
    pub(crate) async fn propose_all(
        &self,
        entries: impl IntoIterator<Item = Entry>,
    ) -> Vec<Result<Outcome, ConsensusError>> {
        let proposals = &self.proposals;
        let mut entries: Vec<_> = entries.into_iter().map(|entry| Ok(Proposal(Arc::new(entry)))).collect();
        let count = entries.len();
        // openraft would accept them, and their effect would be unknown.
        let is_silenced = self.elections.lock().peers.is_silenced();
        if is_silenced && !self.has_recent_quorum_ack() {
            return vec![Err(ConsensusError::NotLeader { leader: None }); count];
        }
        let _pending = proposals.check_quotas(&mut entries);
        let can_wait = entries.iter().flatten().all(|entry| proposals.can_wait(entry));
        let (results, receiver) = Results::new(count);
        let (mut refusals, mut others, mut acquires) = (Vec::new(), Vec::new(), Vec::new());
        for (position, entry) in entries.into_iter().enumerate() {
            match entry {
                Ok(entry) => {
                    let list = if is_acquire(&entry) { &mut acquires } else { &mut others };
                    list.reserve(count - position);
                    let responder = Responder { slot: None, results: results.clone(), position };
                    list.push(PendingProposal { entry, responder });
                }
                Err(refusal) => refusals.push((position, refusal)),
            }
        }
        drop(results);
        if count == 1 && !can_wait {
            proposals.propose_if_idle(if others.is_empty() { &mut acquires } else { &mut others });
        }
        let queued = [(false, others), (true, acquires)].map(|(are_acquires, entries)| {
            (!entries.is_empty()).then(|| WaitingProposals::push(&proposals.queue, are_acquires, entries))
        });
        let start_batch = async {
            if can_wait {
                runtime::sleep(WAITER_DELAY).await;
            }
            if queued.iter().any(Option::is_some) {
                proposals.entry_queued.notify_one();
            }
        };
        let results =
            match runtime::select2(receiver, start_batch.then(|()| proposals.tasks.stopping())).await {
                Either::First(results) => results.unwrap_or_default(),
                Either::Second(()) => Vec::new(),
            };
        let mut results = results.into_iter();
        let mut outcomes: Vec<_> = (0..count).map(|_| outcome_of(results.next().flatten())).collect();
        for (position, refusal) in refusals {
            outcomes[position] = Err(refusal);
        }
        outcomes
    }

    /// Proposes an entry of the leader itself. It is added to the log only if this node is the leader of `term`.
    pub(crate) async fn propose_in(&self, term: u64, entry: Entry) -> Result<Outcome, ConsensusError> {
        let (results, receiver) = Results::new(1);
        let request = self.raft.write(Proposal(Arc::new(entry))).with_leader(types::leader_of(term));
        let sent = request.responder(Responder { slot: None, results, position: 0 }).await;
        sent.map_err(|error| ConsensusError::Stopped(error.to_string()))?;
        outcome_of(receiver.await.unwrap_or_default().pop().flatten())
    }
}

/// Converts openraft's result. `None` means that the node stopped before there was a result.
fn outcome_of(result: Option<WriteResult>) -> Result<Outcome, ConsensusError> {
    match result {
        Some(Ok(response)) => {
            let ApplyResult(outcome) = response.data;
            outcome.ok_or_else(|| ConsensusError::Unknown("the entry has no outcome".to_owned()))
        }
        Some(Err(ClientWriteError::ForwardToLeader(forward))) => Err(not_leader(&forward)),
        Some(Err(error)) => Err(ConsensusError::Unknown(error.to_string())),
        None => Err(ConsensusError::Unknown("the node stopped before the entry was committed".to_owned())),
    }
}

/// Entries that wait for a slot, in the order of arrival, but acquires after all others. Its length needs no limit,
/// because a pending future belongs to each entry.
struct WaitingProposals<T> {
    /// The entries of each request. The key is whether they are acquires, and their number.
    entries: BTreeMap<(bool, u64), Vec<T>>,
    last_number: u64,
}

/// Removes entries from the queue when it is dropped, unless they were proposed before.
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
    fn push(queue: &Mutex<Self>, are_acquires: bool, entries: Vec<T>) -> QueueGuard<'_, T> {
        let mut locked = lock(queue);
        locked.last_number += 1;
        let key = (are_acquires, locked.last_number);
        locked.entries.insert(key, entries);
        QueueGuard { queue, key }
    }

    /// Removes the entries of the first requests.
    fn take(&mut self, mut count_max: usize) -> Vec<Vec<T>> {
        let next = || {
            let first = self.entries.first_entry()?;
            count_max = count_max.checked_sub(first.get().len())?;
            Some(first.remove())
        };
        std::iter::from_fn(next).collect()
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
            .map(|(is_acquire, entry)| WaitingProposals::push(&queue, is_acquire, vec![entry]));
        // The client of this entry gives up.
        drop(d);
        assert_eq!(lock(&queue).take(3), [["a"], ["b"], ["c"]]);
        assert_eq!(lock(&queue).take(3), [["e"]]);
        drop((a, b, c, e));
        assert!(lock(&queue).entries.is_empty());
    }

    #[test]
    fn entries_of_one_request_stay_together_within_the_limit() {
        let queue = Mutex::default();
        let _queued =
            [vec![1, 2], vec![3, 4], vec![5]].map(|entries| WaitingProposals::push(&queue, true, entries));
        assert_eq!(lock(&queue).take(3), [[1, 2]]);
        assert_eq!(lock(&queue).take(3), [vec![3, 4], vec![5]]);
    }
}
