//! Records the [history](super::history) of a run.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use tokio::sync::Notify;

use super::{
    environment::NemesisOp,
    history::{
        AppliedEntry, DiskOpened, DiskReplaced, History, LeaderRecord, LeaveAttempt, LoggedChange,
        LoggedEntry, LoggedMembership, ProcessRun, RecordedSet, Scope, Tenure,
    },
    sim::Sim,
    trace::{Tracer, digest},
};
use crate::{
    expiry::holder::LossReason,
    lease::Lease,
    rpc::{Change, ChangeKind, Filter, MemberRole},
    state_machine::{Event, LeaseTable},
    types::{ClusterId, LeaseId, Mode, NodeId, Token},
};

/// The number of entries between two digests of the whole table. A digest after each entry would take most of the time
/// of a run.
const TABLE_DIGEST_INTERVAL: u64 = 8;

/// Clones write to the same history.
#[derive(Clone)]
pub(crate) struct Recorder {
    tracer: Tracer,
    state: Arc<Mutex<RecorderState>>,
    /// Notified when the first agent applies a joint configuration.
    pub(super) joint_applied: Arc<Notify>,
}

#[derive(Default)]
struct RecorderState {
    history: History,
    /// Leases that may still be held, with the indexes of their tenures.
    observed: Vec<(usize, Weak<Lease>)>,
    /// The leases that the log has not ended, with the indexes of their last tenures.
    unended: BTreeMap<LeaseId, (usize, Weak<Lease>)>,
    /// The exclusive leases in the log that have not ended, with the names of their agents.
    holders: BTreeMap<Token, String>,
    /// The index of the running process of each agent.
    processes: BTreeMap<usize, usize>,
    /// The tenures that end with the running process of each agent, even if their leases are never dropped.
    process_tenures: BTreeMap<usize, BTreeSet<usize>>,
    paused: BTreeSet<usize>,
    lease_options: LeaseOptions,
}

impl Recorder {
    /// The first `founders` of the `agents` found the cluster. `voters_max` is `None` if the membership never changes.
    pub(crate) fn new(tracer: &Tracer, agents: usize, founders: usize, voters_max: Option<usize>) -> Self {
        let history = History { agents, founders, voters_max, keeps_drift_bound: true, ..History::default() };
        let state = RecorderState { history, ..RecorderState::default() };
        Self { tracer: tracer.clone(), state: Arc::new(Mutex::new(state)), joint_applied: Arc::default() }
    }

    fn state(&self) -> MutexGuard<'_, RecorderState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The true time since the start of the run.
    pub(crate) fn now(&self) -> Duration {
        self.tracer.now()
    }

    /// Changes the history.
    pub(crate) fn write<T>(&self, write: impl FnOnce(&mut History) -> T) -> T {
        write(&mut self.state().history)
    }

    /// Takes the history, at the end of the run.
    pub(crate) fn finish(&self) -> History {
        self.observe(|_| true);
        std::mem::take(&mut self.state().history)
    }

    /// The name of the agent with the last granted lease that has not ended.
    pub(crate) fn last_holder(&self) -> Option<String> {
        self.state().holders.last_key_value().map(|(_, agent)| agent.clone())
    }

    /// The running process of an agent requests a lease.
    pub(crate) fn record_request(&self, agent: usize, id: LeaseId, ends_with_process: bool) {
        let mut state = self.state();
        if let Some(process) = state.processes.get(&agent).copied() {
            state.history.requesters.insert(id, process);
        }
        if ends_with_process {
            state.history.in_wills.insert(id);
        }
    }

    /// The cluster has confirmed a renewal that was sent at this time.
    pub(crate) fn record_renewal(&self, id: LeaseId, sent: Duration) {
        let mut state = self.state();
        let last = state.history.last_renewals.entry(id).or_default();
        *last = sent.max(*last);
    }

    /// The nemesis or the script performs an operation.
    pub(crate) fn record_op(&self, op: &NemesisOp) {
        let mut state = self.state();
        match op {
            NemesisOp::Pause(agent) | NemesisOp::Suspend(agent) => drop(state.paused.insert(*agent)),
            NemesisOp::Resume(agent) | NemesisOp::Restart(agent) => drop(state.paused.remove(agent)),
            NemesisOp::ClockBack { agent, .. } => drop(state.history.clocks_set_back.insert(*agent)),
            NemesisOp::WallClock { wrong_ms, .. } => {
                let error_max = &mut state.history.wall_clock_error_max;
                *error_max = Duration::from_millis(wrong_ms.unsigned_abs()).max(*error_max);
            }
            _ => {}
        }
    }

    /// A client got a lease, in the process of the agent or in the script. Returns the index of its tenure.
    pub(crate) fn record_tenure(
        &self,
        agent: usize,
        lease: &Arc<Lease>,
        mode: Mode,
        is_in_process: bool,
    ) -> usize {
        let now = self.now();
        let tenure = Tenure::observed(agent, lease.name().clone(), lease.token(), mode, (now, now));
        let tenure = Tenure {
            lease_id: lease.id(),
            set: RecordedSet::of_lease(lease),
            is_fully_recorded: false,
            was_recorded_late: !lease.state().peek(),
            ..tenure
        };
        self.observe(|other| other.overlaps(tenure.scope()));
        let mut state = self.state();
        let number = state.history.tenures.len();
        state.history.tenures.push(tenure);
        state.unended.insert(lease.id(), (number, Arc::downgrade(lease)));
        if is_in_process || state.history.requesters.contains_key(&lease.id()) {
            state.process_tenures.entry(agent).or_default().insert(number);
        }
        // The lease may have been lost before the client got it.
        if lease.state().peek() {
            state.observed.push((number, Arc::downgrade(lease)));
        } else if let Some(tenure) = state.history.tenures.get_mut(number) {
            tenure.ended = Some(now);
        }
        number
    }

    /// The holder got the reason for the loss of its lease.
    pub(crate) fn record_loss(&self, tenure: usize, reason: LossReason) {
        let now = self.now();
        if let Some(tenure) = self.state().history.tenures.get_mut(tenure) {
            tenure.reasons.push(reason);
            tenure.notified_at.get_or_insert(now);
        }
    }

    /// The holder releases the lease, transfers it, or drops it.
    pub(crate) fn record_release(&self, tenure: usize) {
        if let Some(tenure) = self.state().history.tenures.get_mut(tenure) {
            tenure.released = true;
        }
    }

    /// Observes which clients still hold their leases with these scopes, without notifying them.
    pub(crate) fn observe(&self, includes: impl Fn(Scope<'_>) -> bool) {
        let now = self.now();
        let mut state = self.state();
        let RecorderState { history, observed, paused, .. } = &mut *state;
        observed.retain(|(number, lease)| {
            let Some(tenure) = history.tenures.get_mut(*number) else { return false };
            if !includes(tenure.scope()) {
                return true;
            }
            // `None` if the client dropped it.
            let lease = lease.upgrade();
            if lease.as_ref().is_some_and(|lease| lease.state().peek()) {
                tenure.until = now;
                tenure.gaps.extend(tenure.ended.take().map(|ended| (ended, now)));
            } else {
                let is_awaited = !paused.contains(&tenure.agent)
                    && lease.as_ref().is_some_and(|lease| lease.state().is_awaited());
                if tenure.ended.is_none() {
                    tenure.ended = Some(now);
                    tenure.was_awaited = is_awaited;
                }
                if is_awaited {
                    tenure.awaited_until = now;
                }
            }
            lease.is_some_and(|lease| !lease.state().has_ended())
        });
    }

    /// An agent applied an entry.
    pub(crate) fn record_entry(
        &self,
        (agent, incarnation): (usize, u32),
        (index, term, events_digest): (u64, u64, u64),
        wall_unix_ms: u64,
        events: &[Event],
        table: &LeaseTable,
    ) {
        let at = self.now();
        let changes = {
            let mut state = self.state();
            let entry = Some((term, events_digest));
            let table_digest = table_digest(index, table);
            let applied = AppliedEntry { at, agent, incarnation, index, entry, table: table_digest };
            state.history.applied.push(applied);
            if state.history.log.contains_key(&index) {
                return;
            }
            let changes = state.lease_options.changes(index, wall_unix_ms, events, table);
            let entry = LoggedEntry {
                term,
                at,
                wall_unix_ms,
                digest: events_digest,
                changes: changes.clone(),
                version: table.version(),
                swept_at: table.swept_at(),
            };
            state.add(index, entry);
            changes
        };
        self.observe(|held| changes.iter().filter_map(LoggedChange::scope).any(|scope| scope.overlaps(held)));
    }

    /// The same entry, for the history of its cluster.
    pub(crate) fn record_in_cluster(&self, agent: usize, cluster: ClusterId, index: u64, events: &[Event]) {
        let at = self.now();
        let mut state = self.state();
        if let Some(process) = state.processes.get(&agent).copied() {
            state.history.clusters.entry(cluster).or_default().add(process, at, index, events);
        }
    }

    /// An agent is about to apply an entry that sets the membership.
    pub(crate) fn record_membership(
        &self,
        index: u64,
        term: u64,
        voters: &[BTreeSet<NodeId>],
        members: &BTreeMap<NodeId, String>,
    ) {
        let at = self.now();
        let membership = || LoggedMembership { term, at, voters: voters.to_vec(), members: members.clone() };
        self.write(|history| {
            if voters.len() > 1 && !history.memberships.contains_key(&index) {
                self.joint_applied.notify_waiters();
            }
            history.memberships.entry(index).or_insert_with(membership);
        });
    }

    /// An agent opened its disk, which belongs to this member.
    pub(crate) fn record_disk_opened(&self, agent: usize, node: NodeId, is_new: bool) {
        let at = self.now();
        self.write(|history| history.disks_opened.push(DiskOpened { at, agent, node, is_new }));
    }

    /// The content of an agent's disk was replaced by a copy.
    pub(crate) fn record_disk_replaced(&self, agent: usize, is_old: bool) {
        let at = self.now();
        self.write(|history| history.disks_replaced.push(DiskReplaced { at, agent, is_old, used_as: None }));
    }

    /// An agent starts as this member, with the copy that its disk was replaced by.
    pub(crate) fn record_copy_used(&self, agent: usize, node: NodeId) {
        let at = self.now();
        self.write(|history| {
            let replaced = history.disks_replaced.iter_mut().rfind(|replaced| replaced.agent == agent);
            if let Some(replaced) = replaced {
                replaced.used_as = Some((at, node));
            }
        });
    }

    /// An agent started to leave. Returns a number for [`record_leave_end`](Self::leave_ended).
    pub(crate) fn record_leave_start(&self, agent: usize, was_leader: bool) -> usize {
        let from = self.now();
        self.write(|history| {
            let attempt = LeaveAttempt { agent, from, until: None, has_left: false, was_leader };
            history.leave_attempts.push(attempt);
            history.leave_attempts.len() - 1
        })
    }

    /// The agent left, or failed to.
    pub(crate) fn record_leave_end(&self, attempt: usize, has_left: bool) {
        let until = Some(self.now());
        self.write(|history| {
            if let Some(attempt) = history.leave_attempts.get_mut(attempt) {
                (attempt.until, attempt.has_left) = (until, has_left);
            }
        });
    }

    /// An agent installed a snapshot.
    pub(crate) fn record_snapshot(&self, (agent, incarnation): (usize, u32), index: u64, table: &LeaseTable) {
        let (at, table) = (self.now(), Some(digest(&table.snapshot().to_bytes())));
        let entry = AppliedEntry { at, agent, incarnation, index, entry: None, table };
        self.write(|history| history.applied.push(entry));
    }

    /// The process of an agent was started.
    pub(crate) fn record_process_start(&self, agent: usize) {
        let from = self.now();
        let mut state = self.state();
        let number = state.history.processes.len();
        state.history.processes.push(ProcessRun { agent, from, until: None, was_ready: false });
        state.processes.insert(agent, number);
    }

    /// An agent is ready.
    pub(crate) fn record_agent_ready(&self, agent: usize) {
        let mut state = self.state();
        let Some(number) = state.processes.get(&agent).copied() else { return };
        if let Some(process) = state.history.processes.get_mut(number) {
            process.was_ready = true;
        }
    }

    /// The process of an agent ended.
    pub(crate) fn record_process_end(&self, agent: usize) {
        let until = self.now();
        let mut state = self.state();
        let Some(number) = state.processes.remove(&agent) else { return };
        if let Some(process) = state.history.processes.get_mut(number) {
            process.until = Some(until);
        }
        let RecorderState { history, observed, process_tenures, .. } = &mut *state;
        let sessions = history.watchers.iter_mut().filter_map(|watcher| watcher.sessions.last_mut());
        for session in sessions.filter(|session| session.agent == agent) {
            session.until.get_or_insert(until);
        }
        let ended = process_tenures.remove(&agent).unwrap_or_default();
        for (number, _) in observed.extract_if(.., |(number, _)| ended.contains(number)) {
            if let Some(tenure) = history.tenures.get_mut(number) {
                tenure.ended.get_or_insert(until);
            }
        }
    }
}

/// Records which agents lead now.
pub(crate) fn record_leaders(sim: &Sim) {
    for agent in 0..sim.agents() {
        let Some(status) = sim.agent(agent).map(|agent| agent.status()) else { continue };
        if status.role != MemberRole::Leader || status.stopped.is_some() {
            continue;
        }
        let (term, now) = (status.term, sim.now());
        sim.recorder().write(|history| {
            let mut leaders = history.leaders.iter_mut();
            match leaders.rfind(|other| other.agent == agent && other.term == term) {
                Some(same) => same.until = now,
                None => history.leaders.push(LeaderRecord { agent, term, from: now, until: now }),
            }
        });
    }
}

impl RecorderState {
    fn add(&mut self, index: u64, entry: LoggedEntry) {
        for changed in &entry.changes {
            match &changed.change.kind {
                ChangeKind::Granted { token, agent, .. } => {
                    self.holders.insert(*token, agent.as_str().to_owned());
                }
                ChangeKind::Ended { token, .. } => {
                    self.holders.remove(token);
                    if let Some((number, lease)) = self.unended.remove(&changed.lease_id)
                        && let Some(tenure) = self.history.tenures.get_mut(number)
                    {
                        tenure.was_kept_to_end = lease.strong_count() > 0 && !tenure.released;
                    }
                }
                _ => {}
            }
        }
        self.history.log.insert(index, entry);
    }
}

/// A digest of the whole table after this entry. `None` for most entries.
pub(super) fn table_digest(index: u64, table: &LeaseTable) -> Option<u64> {
    index.is_multiple_of(TABLE_DIGEST_INTERVAL).then(|| digest(&table.snapshot().to_bytes()))
}

/// The changes of an entry as texts, and a digest of them. The text of a lease id is shortened.
pub(super) fn texts(events: &[Event]) -> (Vec<String>, u64) {
    let texts: Vec<String> = events.iter().map(|event| format!("{event:?}")).collect();
    let digest = digest(&texts);
    (texts, digest)
}

/// The set of an event. The grant of any one name has none, if the request didn't wait.
fn set_of_event(event: &Event, is_any: bool) -> Option<RecordedSet> {
    let mut recorded = RecordedSet { is_any, ..RecordedSet::default() };
    match (event.set(), event) {
        (Some(set), _) => {
            for member in set.members() {
                let list = if member.is_subtree { &mut recorded.subtrees } else { &mut recorded.names };
                list.push(member.name.clone());
            }
        }
        (None, Event::Granted { name, .. }) if is_any => recorded.names.push(name.clone()),
        (None, _) => return None,
    }
    Some(recorded)
}

/// The modes and options of all leases and waiters so far. A lease that ended in the last entry is no longer in the
/// table.
#[derive(Default)]
pub(super) struct LeaseOptions(BTreeMap<LeaseId, (Mode, crate::state_machine::RareOptions)>);

impl LeaseOptions {
    /// The changes of an entry. `table` is the state after it.
    pub(super) fn changes(
        &mut self,
        index: u64,
        wall_unix_ms: u64,
        events: &[Event],
        table: &LeaseTable,
    ) -> Vec<LoggedChange> {
        let all = Filter::Prefix(String::new());
        let to_change = |event: &Event| {
            let mut changes = Change::of_event(index, wall_unix_ms, event, &all);
            let change = changes.find(|change| change.kind.name() == event.name())?;
            let (lease_id, owner, from_queue) = match event {
                Event::Bootstrapped { .. } => return None,
                Event::Granted { lease_id, owner, from_queue, .. } => (*lease_id, Some(owner), *from_queue),
                Event::Queued { lease_id, owner, .. }
                | Event::Ended { lease_id, owner, .. }
                | Event::LeftQueue { lease_id, owner, .. }
                | Event::LockDelayStarted { lease_id, owner, .. }
                | Event::Revoked { lease_id, owner, .. } => (*lease_id, Some(owner), false),
                Event::LockDelayEnded { lease_id, .. } => (*lease_id, None, false),
            };
            self.add(lease_id, table);
            let (mode, options) = self.0.get(&lease_id).cloned().unwrap_or_default();
            let program = options.program.map(String::from).or_else(|| Some(owner?.node.to_string()));
            Some(LoggedChange {
                change,
                set: set_of_event(event, options.is_any),
                program: program.unwrap_or_default(),
                lease_id,
                from_queue,
                mode,
                lock_delay: Duration::from_millis(options.lock_delay_ms),
                period: Duration::from_millis(options.period_ms),
                tick_unix_ms: Some(options.tick_unix_ms).filter(|tick| *tick > 0),
                retry_failed: options.retry_failed,
            })
        };
        events.iter().filter_map(to_change).collect()
    }

    fn add(&mut self, id: LeaseId, table: &LeaseTable) {
        if let Some(options) = table.options_of(&id) {
            self.0.insert(id, options);
        }
    }

    /// Adds everything in the table of a snapshot.
    #[cfg(feature = "test-support")]
    pub(super) fn add_all(&mut self, table: &LeaseTable) {
        table.expiry_targets().for_each(|(id, _)| self.add(id, table));
    }
}
