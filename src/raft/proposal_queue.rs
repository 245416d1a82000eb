//! [`ProposalQueue`]: packs the commands of requests into log entries, within quotas and a limit of commands in flight.
//!
//! **Quotas.** See `pending_acquires.rs`.
//!
//! **Batches.** The leader usually proposes one batch at a time. Commands wait in a
//! queue until the last batch is applied, and a task proposes them as the next one. They lose no time, because a follower
//! gets one batch at a time anyway (`replication/pipeline.rs`). A batch is one log entry, or several if it is too large for one. While
//! the cluster has a format before 5, each command is an entry.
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
//! **A set counts once for each of its names.** Renewals wait until the committed entries are applied, and that takes time for each name.
//!
//! **Rejected:** two small batches at a time, which are slower; three large ones, which are no faster.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use openraft::{OptionalSend, errors::ClientWriteError, raft::ClientWriteResult};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

use super::{
    Consensus, ConsensusError, LeadershipWatch, not_leader,
    pending_acquires::{AgentRun, PendingAcquires, QuotaCheck},
    proposal::Proposal,
    types::{self, Handle, Types},
    waiting_proposals::WaitingProposals,
};
use crate::{
    config::Quotas,
    raft::Replica,
    runtime::{self, Either, Tasks, injected_bug::injected, lock},
    state_machine::{BATCHES_VERSION, Command, Entry, LeaseTable, Outcome},
    types::limits::{BATCHED_REQUESTS_MAX, ENTRY_BYTES_MAX, PROPOSALS_IN_FLIGHT_MAX},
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

type Outcomes = Result<Vec<Outcome>, ConsensusError>;

/// Receives the result of an entry from openraft. openraft drops it if there will be no result.
pub(crate) struct Responder<T>(Box<dyn FnOnce(T) + Send>);

impl<T: OptionalSend + 'static> openraft::raft::responder::Responder<Types, T> for Responder<T> {
    fn on_complete(self, result: T) {
        (self.0)(result);
    }
}

/// Commands of one request that fit into one log entry.
struct Part {
    commands: Vec<Entry>,
    outcomes: oneshot::Sender<Outcomes>,
}

impl Part {
    /// The receiver fails if the node stops before there is a result.
    fn new(commands: Vec<Entry>) -> (Self, PartReceiver) {
        let (outcomes, receiver) = oneshot::channel();
        let receiver = PartReceiver { commands: commands.len(), outcomes: receiver };
        (Self { commands, outcomes }, receiver)
    }

    fn bytes_max(&self) -> usize {
        self.commands.iter().map(Entry::bytes_max).sum()
    }
}

/// When the commands of a request start a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BatchStart {
    /// Without the queue if the leader is idle, and otherwise as [`Self::Queued`].
    AtOnceIfIdle,
    /// As soon as a slot is free.
    Queued,
    /// After [`WAITER_DELAY`], unless the batch of another request has taken them along.
    Delayed,
}

impl BatchStart {
    fn of(commands: usize, will_all_wait: bool) -> Self {
        match (commands, will_all_wait) {
            (_, true) => Self::Delayed,
            (1, false) => Self::AtOnceIfIdle,
            (_, false) => Self::Queued,
        }
    }
}

/// Receives the outcomes of a [`Part`].
struct PartReceiver {
    commands: usize,
    outcomes: oneshot::Receiver<Outcomes>,
}

/// Appends one result for each command of these parts. If the future is dropped, the results so far stay.
async fn receive_results<E: From<ConsensusError>>(
    parts: Vec<PartReceiver>,
    results: &mut Vec<Result<Outcome, E>>,
) {
    for PartReceiver { commands, outcomes } in parts {
        let failures = |error| vec![error; commands].into_iter().map(|error| Err(E::from(error)));
        match outcomes.await {
            Ok(Ok(outcomes)) if outcomes.len() == commands => results.extend(outcomes.into_iter().map(Ok)),
            Ok(Err(error)) => results.extend(failures(error)),
            Ok(Ok(_)) | Err(_) => results.extend(failures(stopped())),
        }
    }
}

/// Puts the items into as few groups as they fit into, in their order. Each group has at least one.
fn pack<T>(items: Vec<T>, item_size: impl Fn(&T) -> usize + Copy, size_max: usize) -> Vec<Vec<T>> {
    // The usual case, which moves no item.
    if !items.is_empty() && items.iter().map(item_size).sum::<usize>() <= size_max {
        return vec![items];
    }
    let (mut groups, mut size) = (Vec::<Vec<T>>::new(), 0);
    for item in items {
        size += item_size(&item);
        match groups.last_mut().filter(|_| size <= size_max) {
            Some(group) => group.push(item),
            None => {
                size = item_size(&item);
                groups.push(vec![item]);
            }
        }
    }
    groups
}

/// How much of a batch a request takes. Each one fits.
fn size_of_request(table: &LeaseTable, request: &[Part]) -> usize {
    let commands = request.iter().flat_map(|part| &part.commands);
    commands.map(|entry| table.names_of(&entry.command, BATCH_MAX)).sum::<usize>().min(BATCH_MAX)
}

/// The log entry with these parts, of which there is at least one. It has the slot until it is applied or rejected.
fn entry_of(
    parts: Vec<Part>,
    slot: Option<OwnedSemaphorePermit>,
    version: u8,
) -> (Proposal, Responder<WriteResult>) {
    let mut commands = Vec::with_capacity(parts.iter().map(|part| part.commands.len()).sum());
    let mut senders = Vec::with_capacity(parts.len());
    for mut part in parts {
        senders.push((part.outcomes, part.commands.len()));
        commands.append(&mut part.commands);
    }
    let respond = move |result: WriteResult| {
        drop(slot);
        let mut outcomes = result.map(|response| response.data.0.into_iter()).map_err(|error| match error {
            ClientWriteError::ForwardToLeader(to) => not_leader(&to),
            error => ConsensusError::Unknown(error.to_string()),
        });
        injected!(AnswersSwapped => outcomes.iter_mut().for_each(|all| all.as_mut_slice().reverse()));
        for (sender, count) in senders {
            // This fails if the client has given up.
            let _ = sender
                .send(outcomes.as_mut().map(|all| all.take(count).collect()).map_err(|error| error.clone()));
        }
    };
    (Proposal::new(commands.remove(0), commands, version), Responder(Box::new(respond)))
}

/// See the module's documentation.
pub(super) struct ProposalQueue {
    raft: Handle,
    leadership: LeadershipWatch,
    replica: Arc<Replica>,
    quotas: Quotas,
    pending_acquires: Mutex<PendingAcquires>,
    slots: Arc<Semaphore>,
    queue: Mutex<WaitingProposals<Vec<Part>>>,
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

    /// Refuses the commands that exceed a quota. The other acquires count as pending until the returned guard is dropped.
    fn check_quotas<E: From<ConsensusError>>(
        &self,
        commands: &mut [Result<Entry, E>],
    ) -> PendingAcquireGuard<'_> {
        let mut guard = PendingAcquireGuard { pending_acquires: &self.pending_acquires, counted: Vec::new() };
        if !commands.iter().flatten().any(is_acquire) {
            return guard;
        }
        let leadership = self.leadership.now();
        let replica = self.replica.read();
        // A leader that has applied an entry of its own term knows every earlier release.
        let is_ready = leadership.is_leader && leadership.term == replica.term();
        let check = QuotaCheck { table: replica.table(), is_ready, quotas: &self.quotas };
        guard.counted = lock(&self.pending_acquires).add(commands, check);
        guard
    }

    /// Commands share an entry up to this size. While the cluster has a format before 5, they don't.
    fn entry_bytes_max(&self) -> usize {
        if self.replica.version() >= BATCHES_VERSION { ENTRY_BYTES_MAX } else { 0 }
    }

    /// Whether this is an acquire that will wait behind other waiters.
    fn can_wait(&self, entry: &Entry) -> bool {
        matches!(&entry.command, Command::Acquire(acquire)
            if acquire.wait && acquire.set.is_none() && self.replica.read().table().waiter_count(&acquire.name) > 0)
    }

    /// Returns the results of the commands, in their order. The last ones are missing if the node stops.
    async fn propose<E: From<ConsensusError>>(&self, commands: Vec<Entry>) -> Vec<Result<Outcome, E>> {
        let mut results = Vec::with_capacity(commands.len());
        if commands.is_empty() {
            return results;
        }

        let has_acquire = commands.iter().any(is_acquire);
        let start = BatchStart::of(commands.len(), commands.iter().all(|command| self.can_wait(command)));

        let parts = pack(commands, Entry::bytes_max, self.entry_bytes_max());
        let (request, receivers): (Vec<_>, Vec<_>) = parts.into_iter().map(Part::new).unzip();
        let unproposed = match start {
            BatchStart::AtOnceIfIdle => self.propose_if_idle(request),
            BatchStart::Queued | BatchStart::Delayed => Some(request),
        };
        let queued = unproposed.map(|request| WaitingProposals::push(&self.queue, has_acquire, request));

        // The results may come during the delay. Only they or a stop end the wait.
        let start_batch_then_await_stop = async {
            if start == BatchStart::Delayed {
                runtime::sleep(WAITER_DELAY).await;
            }
            if queued.is_some() {
                self.entry_queued.notify_one();
            }
            self.tasks.stopping().await;
        };
        runtime::select2(receive_results(receivers, &mut results), start_batch_then_await_stop).await;
        results
    }

    /// The task that proposes the commands in the queue.
    async fn propose_queued(self: Arc<Self>) {
        let mut leadership = self.leadership.clone();
        loop {
            self.entry_queued.notified().await;
            if lock(&self.queue).is_empty() {
                continue;
            }

            let mut slot = self.next_slot(&mut leadership).await;
            let (batch, size) = self.take_batch();

            // A small batch takes the other slot, too, so that no batch starts beside it.
            if size < LARGE_BATCH
                && let Some(slot) = &mut slot
                && let Ok(other) = self.slots.clone().try_acquire_owned()
            {
                slot.merge(other);
            }
            self.proposal_of(batch, slot).await;
        }
    }

    /// Removes the requests of the next batch from the queue, and returns them with their size.
    fn take_batch(&self) -> (Vec<Vec<Part>>, usize) {
        // The requests of this batch may have left a notification, which would start the next batch too early.
        let _ = runtime::is_ready(std::pin::pin!(self.entry_queued.notified()));

        // The table first, so that no request waits for the queue while an entry is applied.
        let reading = self.replica.read();
        let mut queue = lock(&self.queue);
        let batch = queue.take(BATCH_MAX, |request| size_of_request(reading.table(), request));
        if !queue.is_empty() {
            self.entry_queued.notify_one();
        }
        batch
    }

    /// Proposes a request without the queue, if nothing waits and nothing is being committed. That saves a switch of tasks.
    /// Otherwise returns the request.
    fn propose_if_idle(&self, request: Vec<Part>) -> Option<Vec<Part>> {
        let is_idle = lock(&self.queue).is_empty();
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
        batch: Vec<Vec<Part>>,
        mut slot: Option<OwnedSemaphorePermit>,
    ) -> impl Future<Output = ()> + use<> {
        let entries = pack(batch.into_iter().flatten().collect(), Part::bytes_max, self.entry_bytes_max());
        let (raft, count, version) = (self.raft.clone(), entries.len(), self.replica.version());
        async move {
            for (number, parts) in (1..).zip(entries) {
                let (proposal, responder) = entry_of(parts, slot.take_if(|_| number == count), version);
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
    entry.command.acquire().is_some()
}

impl Consensus {
    /// Proposes the commands of one request, at most [`BATCHED_REQUESTS_MAX`]. Returns a result for each, when they are committed and
    /// applied. An error in place of a command is its result. If the future is dropped earlier, they may still be committed.
    ///
    /// # Errors
    /// [`ConsensusError::Refused`] names the quota that is used up.
    pub(crate) async fn propose_all<E: From<ConsensusError>>(
        &self,
        mut commands: Vec<Result<Entry, E>>,
    ) -> Vec<Result<Outcome, E>> {
        // openraft would accept them, and their effect would be unknown.
        let is_silenced = self.elections.lock().peers.is_silenced();
        if is_silenced && !self.has_recent_quorum_ack() {
            let not_leader = |_| Err(ConsensusError::NotLeader { leader: None }.into());
            return commands.into_iter().map(|command| command.and_then(not_leader)).collect();
        }

        let _pending = self.proposals.check_quotas(&mut commands);
        let mut refusals = Vec::new();
        let allowed = commands.into_iter().enumerate().filter_map(|(position, command)| {
            command.map_err(|refusal| refusals.push((position, refusal))).ok()
        });
        let allowed: Vec<Entry> = allowed.collect();

        let count = allowed.len();
        let mut results = self.proposals.propose(allowed).await;
        results.resize_with(count, || Err(stopped().into()));
        for (position, refusal) in refusals {
            results.insert(position, Err(refusal));
        }
        results
    }

    /// The same for one command.
    #[cfg(any(test, feature = "chaos", feature = "test-support"))]
    pub(crate) async fn propose(&self, command: Entry) -> Result<Outcome, ConsensusError> {
        self.propose_all(vec![Ok(command)]).await.remove(0)
    }

    /// Proposes a command of the leader itself. It is added to the log only if this node is the leader of `term`.
    pub(crate) async fn propose_in(&self, term: u64, command: Entry) -> Result<Outcome, ConsensusError> {
        let (part, PartReceiver { outcomes, .. }) = Part::new(vec![command]);
        let (proposal, responder) = entry_of(vec![part], None, self.proposals.replica.version());
        let sent = self.raft.write(proposal).with_leader(types::leader_of(term)).responder(responder).await;
        sent.map_err(|error| ConsensusError::Stopped(error.to_string()))?;
        outcomes.await.map_err(|_| stopped())??.pop().ok_or_else(stopped)
    }
}

fn stopped() -> ConsensusError {
    ConsensusError::Unknown("the node stopped before the entry was committed".to_owned())
}

/// Counts acquires as pending until it is dropped.
struct PendingAcquireGuard<'a> {
    pending_acquires: &'a Mutex<PendingAcquires>,
    counted: Vec<AgentRun>,
}

impl Drop for PendingAcquireGuard<'_> {
    fn drop(&mut self) {
        let mut pending = lock(self.pending_acquires);
        self.counted.iter().for_each(|run| pending.remove(run));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        state_machine::{Acquire, AcquireParams},
        types::{LeaseId, NameSet, Token},
    };

    #[test]
    fn set_takes_room_in_a_batch_for_each_name() {
        let entry = |command| Entry { wall_unix_ms: 0, command };
        let set = NameSet::any((0..100).map(|number| format!("gpu/{number}"))).ok();
        let acquire = |id| {
            Command::Acquire(
                Acquire::sample("gpu/0", id, "agent").with(|rest| AcquireParams { set: set.clone(), ..rest }),
            )
        };
        let mut table = LeaseTable::new();
        table.raise_version(BATCHES_VERSION);
        table.apply(
            1,
            1,
            &entry(Command::Bootstrap { tokens_above: Token::new(0), has_no_predecessor: false }),
            &mut Vec::new(),
        );
        for id in 2..=102 {
            table.apply(id, 1, &entry(acquire(id.into())), &mut Vec::new());
        }

        let size = |command, count| size_of_request(&table, &[Part::new(vec![entry(command); count]).0]);
        let cancel = |id| Command::Cancel { lease_id: LeaseId::from_bits(id) };
        assert_eq!([size(acquire(0), 1), size(cancel(0), 2)], [100, 2]);

        // The end of a holder gives a turn to the first waiter.
        assert_eq!(size(cancel(2), 2), 2 * (1 + 100));

        let subtree = NameSet::all([""; 0], ["gpu"]).ok();
        assert_eq!(
            size(
                Command::Acquire(
                    Acquire::sample("gpu", 0, "agent").with(|rest| AcquireParams { set: subtree, ..rest })
                ),
                1
            ),
            1 + 2 * 100
        );
        assert_eq!(size(cancel(102), BATCHED_REQUESTS_MAX), BATCH_MAX);
    }

    #[test]
    fn waiters_start_a_batch_late_and_only_a_lone_command_skips_the_queue() {
        for (commands, will_all_wait, expected) in [
            (1, false, BatchStart::AtOnceIfIdle),
            (2, false, BatchStart::Queued),
            (1, true, BatchStart::Delayed),
            (2, true, BatchStart::Delayed),
        ] {
            assert_eq!(BatchStart::of(commands, will_all_wait), expected, "{commands}");
        }
    }

    #[test]
    fn groups_are_filled_in_order_and_none_is_empty() {
        assert_eq!(pack(vec![2, 2, 1, 5, 3, 1], |it| *it, 4), [vec![2, 2], vec![1], vec![5], vec![3, 1]]);
        assert_eq!(pack(vec![1, 1], |it| *it, 0), [[1], [1]]);
    }
}
