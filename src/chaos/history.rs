//! The history of a run, in true time: the calls of the clients, when they held leases, and what the agents applied.
//! The [checkers](super::check) are functions of the history alone.

mod calls;
mod clusters;
mod loops;
mod notes;
mod sets;
mod watches;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    time::Duration,
};

pub use self::{
    calls::{Call, CallRequest, CallResponse},
    notes::RecordedNote,
    sets::RecordedSet,
    watches::{WatchRecord, WatchSession, WatchedNames},
};
pub(crate) use self::{
    clusters::{ClusterRun, JobRun, LeaseRun, WorkEnd},
    loops::{LoopRun, Loops},
    sets::Scope,
};
use super::{environment::FailpointEffect, faults::NOTICED_CLOCK_JUMP, lasting::LastingFaults};
use crate::{
    expiry::holder::LossReason,
    rpc::{Change, ChangeKind},
    runtime::failpoint::Failpoint,
    types::{ClusterId, LeaseId, Mode, Name, NodeId, Token},
};

/// The history of a run. All times are true times since the start.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct History {
    /// The number of agents.
    pub agents: usize,
    /// The number of founders. They come first.
    pub founders: usize,
    /// The maximum number of voters. `None` if the membership never changes.
    pub voters_max: Option<usize>,
    /// Whether the clocks kept the drift bound. Otherwise two clients can hold a lease at once.
    pub keeps_drift_bound: bool,
    /// The longest ttl in the workload.
    pub ttl_max: Duration,
    /// The log, by index, with the changes as the first agent applied them.
    pub log: BTreeMap<u64, LoggedEntry>,
    /// The memberships, by the index of their entries.
    pub memberships: BTreeMap<u64, LoggedMembership>,
    /// Every time an agent opened its disk.
    pub disks_opened: Vec<DiskOpened>,
    /// Every time the content of a disk was replaced by a copy.
    pub disks_replaced: Vec<DiskReplaced>,
    /// Every time an agent tried to leave.
    pub leave_attempts: Vec<LeaveAttempt>,
    /// Every entry and snapshot that an agent applied.
    pub applied: Vec<AppliedEntry>,
    /// When clients held leases, by their own view.
    pub tenures: Vec<Tenure>,
    /// The calls of the clients.
    pub calls: Vec<Call>,
    /// The writes that reached protected resources, in order.
    pub writes: Vec<FencedWrite>,
    /// The changes that watchers received.
    pub watchers: Vec<WatchRecord>,
    /// The faults that the nemesis injected.
    pub faults: Vec<FaultRecord>,
    /// The faults at failpoints, in order.
    pub failpoint_hits: Vec<FailpointHit>,
    /// How often each failpoint was reached.
    pub failpoints_reached: BTreeMap<Failpoint, u64>,
    /// The longest time for which a message waited for a slow link.
    pub link_wait_max: Duration,
    /// The processes of the agents.
    pub processes: Vec<ProcessRun>,
    /// The leaders, as observed from time to time.
    pub leaders: Vec<LeaderRecord>,
    /// When all faults were undone.
    pub healed: Option<Duration>,
    /// Whether the membership recovered after that.
    pub membership_recovery: Option<MembershipRecovery>,
    /// Whether voters were killed at the end so that the smallest possible majority was left.
    pub minimal_quorum: bool,
    /// The agents that were killed at the end.
    pub killed_at_end: Vec<usize>,
    /// The names that had to be granted at the end.
    pub probes: Vec<Probe>,
    /// The conditions, if the faults [last](super::FaultPlan::lasting).
    pub lasting: Option<LastingFaults>,
    /// The names that had to be granted while they lasted. [`within`](Probe::within) is the time until the name was free.
    pub progress: Vec<Probe>,
    /// The last notes of the workload, at most [`TRACE_EVENTS_MAX`](super::TRACE_EVENTS_MAX).
    pub notes: VecDeque<RecordedNote>,
    /// For each request of an agent, the index of its process in `processes`. Unlike `calls`, it is complete in every workload.
    pub(crate) requesters: BTreeMap<LeaseId, usize>,
    /// Those of them that end with their process.
    pub(crate) in_wills: BTreeSet<LeaseId>,
    /// For each lease and waiter, when its last confirmed renewal was sent. Unlike `calls`, it has the renewals in the background.
    pub(crate) last_renewals: BTreeMap<LeaseId, Duration>,
    /// The clusters that have applied entries.
    pub(crate) clusters: BTreeMap<ClusterId, ClusterRun>,
    /// The agents whose clocks have jumped back. Unlike `faults`, it includes the operations of the script.
    pub(crate) clocks_set_back: BTreeSet<usize>,
    /// The largest error that a fault or the script has given to a wall clock.
    pub(crate) wall_clock_error_max: Duration,
    /// The runs of scheduled jobs whose lease a program has got, in every workload.
    pub(crate) job_runs: Vec<JobRun>,
    /// Only of the workloads that tell them.
    pub(crate) work_ends: Vec<WorkEnd>,
    pub(crate) loops: Loops,
}

/// An entry of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LoggedEntry {
    /// The term.
    pub term: u64,
    /// When an agent first applied it.
    pub at: Duration,
    /// The wall clock of the leader that proposed it, in milliseconds since 1970. 0 if it has no command.
    pub wall_unix_ms: u64,
    /// A digest of the changes.
    pub digest: u64,
    /// The changes, in order.
    pub changes: Vec<LoggedChange>,
    /// The format version of the cluster, on which the rules for the entry depend.
    pub(crate) version: u8,
    /// If it is the result of the leader's sweep: the index of the table that the sweep has looked at.
    pub(crate) swept_at: Option<u64>,
}

/// A membership in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LoggedMembership {
    /// The term of the entry.
    pub term: u64,
    /// When an agent first applied it.
    pub at: Duration,
    /// The voters. In a joint configuration there are two sets, and a majority of each must agree.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// All members, with the names of their agents.
    pub members: BTreeMap<NodeId, String>,
}

impl LoggedMembership {
    /// Whether this is a joint configuration.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        self.voters.len() > 1
    }

    /// Whether this member votes.
    #[must_use]
    pub fn votes(&self, node: &NodeId) -> bool {
        self.voters.iter().any(|voters| voters.contains(node))
    }
}

/// An agent opened its disk when it started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskOpened {
    /// The time.
    pub at: Duration,
    /// The agent.
    pub agent: usize,
    /// The member that the agent is.
    pub node: NodeId,
    /// Whether the disk was empty.
    pub is_new: bool,
}

/// The content of an agent's disk was replaced by a copy of it, or of another agent's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskReplaced {
    /// The time.
    pub at: Duration,
    /// The agent.
    pub agent: usize,
    /// Whether the copied disk has changed since.
    pub is_old: bool,
    /// When the agent started as the member to which the copy belongs, and this member. `None` if it was recognized.
    pub used_as: Option<(Duration, NodeId)>,
}

/// An agent tried to leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaveAttempt {
    /// The agent.
    pub agent: usize,
    /// The start.
    pub from: Duration,
    /// The end. `None` if the process of the agent ended first.
    pub until: Option<Duration>,
    /// Whether the agent left.
    pub has_left: bool,
    /// Whether the agent was the leader at the start.
    pub was_leader: bool,
}

/// The recovery of the membership after all faults were undone.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MembershipRecovery {
    /// The start.
    pub from: Duration,
    /// The time that it may take.
    pub within: Duration,
    /// When the membership was correct. `None` if it never was.
    pub at: Option<Duration>,
    /// The last error in the membership.
    pub wrong: String,
}

/// A change of the lease table, with details that watchers do not get.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LoggedChange {
    /// The change, as a watcher of its name gets it. A set has one change, under its first name.
    pub change: Change,
    /// The set of the lease or waiter. A request for any one name has its list until it leaves the queue, with or
    /// without a grant. If it is granted without waiting, the list has only the granted name.
    pub set: Option<RecordedSet>,
    /// The [program](crate::leases::LeaseRequest::program) of the lease or waiter: its name, or else the node id of the agent or
    /// client. Empty if it is unknown.
    pub program: String,
    /// The lease or waiter.
    pub lease_id: LeaseId,
    /// Whether this grants a lease to a waiter in the queue.
    pub from_queue: bool,
    /// The mode of the lease or waiter.
    pub mode: Mode,
    /// The lock delay of the lease or waiter.
    pub lock_delay: Duration,
    /// The length of the slot of a scheduled job. Zero for any other lease.
    pub period: Duration,
    /// The start of that slot. `None` for any other lease.
    pub tick_unix_ms: Option<u64>,
    /// Whether such a job may repeat a failed run.
    pub retry_failed: bool,
}

impl LoggedChange {
    /// The names that the lease covers, or that the waiter waits for.
    pub(crate) fn scope(&self) -> Option<Scope<'_>> {
        let is_grant = matches!(self.change.kind, ChangeKind::Granted { .. });
        let set = self.set.as_ref().filter(|set| !(set.is_any && is_grant));
        Some(Scope::new(self.change.kind.name()?, set))
    }
}

/// An agent applied an entry or installed a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AppliedEntry {
    /// The time.
    pub at: Duration,
    /// The agent.
    pub agent: usize,
    /// The number of the agent's process, from 1.
    pub incarnation: u32,
    /// The index of the entry, or of the last entry in the snapshot.
    pub index: u64,
    /// The term, and a digest of the changes. `None` for a snapshot.
    pub entry: Option<(u64, u64)>,
    /// A digest of the whole table after it. `None` for most entries.
    pub table: Option<u64>,
}

/// The time in which a client held a lease by its own view: [`Lease::check`](crate::Lease::check) succeeded.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tenure {
    /// The agent of the client.
    pub agent: usize,
    /// The name. Of a set, the first one.
    pub name: Name,
    /// The set that the client believes it holds.
    pub set: Option<RecordedSet>,
    /// The lease.
    pub lease_id: LeaseId,
    /// The token of the lease.
    pub token: Token,
    /// The mode of the lease.
    pub mode: Mode,
    /// When the client got the lease.
    pub from: Duration,
    /// When the client was last observed to hold it. All leases that cover a name are observed whenever a client gets
    /// one, and whenever an entry about the name is first applied. So every overlap is found.
    pub until: Duration,
    /// When it was first observed to be over.
    pub ended: Option<Duration>,
    /// Times in between in which it was not held, because the clock of the agent jumped back before the
    /// expiry was noticed.
    pub gaps: Vec<(Duration, Duration)>,
    /// The reasons that the holder was given for the loss, one for each time it asked.
    pub reasons: Vec<LossReason>,
    /// When the holder was first given a reason.
    pub notified_at: Option<Duration>,
    /// Whether the holder released the lease, transferred it, or dropped it.
    pub released: bool,
    /// Whether the holder records its grant at once, asks for a loss every few seconds, and records every loss and release. A user's
    /// workload promises none of that.
    pub(crate) is_fully_recorded: bool,
    /// Whether the lease was over already when it was recorded.
    pub(crate) was_recorded_late: bool,
    /// Whether a running holder still waited for the loss when the lease was observed to be over.
    pub(crate) was_awaited: bool,
    /// When such a holder was last observed to wait.
    pub(crate) awaited_until: Duration,
    /// Whether the holder had neither released nor dropped the lease when the log ended it, even if it was lost by then.
    pub(crate) was_kept_to_end: bool,
}

impl Tenure {
    /// A tenure that was observed from outside, for example in a real process: [`Lease::check`](crate::Lease::check)
    /// succeeded at both times. The lease is identified by its token.
    #[must_use]
    pub fn observed(
        agent: usize,
        name: Name,
        token: Token,
        mode: Mode,
        (from, until): (Duration, Duration),
    ) -> Self {
        Self {
            agent,
            name,
            set: None,
            lease_id: LeaseId::from_bits(token.get().into()),
            token,
            mode,
            from,
            until,
            ended: None,
            gaps: Vec::new(),
            reasons: Vec::new(),
            notified_at: None,
            released: false,
            is_fully_recorded: true,
            was_recorded_late: false,
            was_awaited: false,
            awaited_until: Duration::ZERO,
            was_kept_to_end: false,
        }
    }

    /// Whether the client held the lease at this time.
    #[must_use]
    pub fn is_held_at(&self, at: Duration) -> bool {
        let is_in_gap = self.gaps.iter().any(|(from, until)| (*from..*until).contains(&at));
        self.from <= at && at <= self.until && !is_in_gap
    }

    /// The start, and the end of each gap.
    pub fn starts(&self) -> impl Iterator<Item = Duration> + '_ {
        std::iter::once(self.from).chain(self.gaps.iter().map(|(_, until)| *until))
    }

    /// Whether a lease of this mode on this name can't be held at the same time.
    #[must_use]
    pub fn excludes(&self, name: &Name, mode: Mode) -> bool {
        self.scope().covers(name) && !self.mode.is_compatible(mode, 1)
    }

    pub(crate) fn scope(&self) -> Scope<'_> {
        Scope::new(&self.name, self.set.as_ref())
    }
}

/// A write that reached a protected resource.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FencedWrite {
    /// The time.
    pub at: Duration,
    /// The agent of the client.
    pub agent: usize,
    /// The name that protects the resource.
    pub name: Name,
    /// The token of the write.
    pub token: Token,
    /// Whether the fence admitted it.
    pub admitted: bool,
}

impl FencedWrite {
    /// A write that reached a resource.
    #[must_use]
    pub fn new(at: Duration, agent: usize, name: Name, token: Token, admitted: bool) -> Self {
        Self { at, agent, name, token, admitted }
    }
}

/// A fault that the nemesis injected.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FaultRecord {
    /// The number of the fault in its schedule.
    pub number: usize,
    /// A description.
    pub text: String,
    /// The kind of fault.
    pub label: &'static str,
    /// The affected agents. Empty: all.
    pub agents: Vec<usize>,
    /// The start.
    pub from: Duration,
    /// The end.
    pub until: Duration,
}

/// A fault that happened to an agent at a failpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailpointHit {
    /// The time.
    pub at: Duration,
    /// The agent.
    pub agent: usize,
    /// The failpoint.
    pub failpoint: Failpoint,
    /// The fault.
    pub effect: FailpointEffect,
}

impl fmt::Display for FailpointHit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { at, agent, failpoint, effect } = self;
        write!(f, "     {:8.3} s: {effect}, agent {agent}, {failpoint}", at.as_secs_f64())
    }
}

/// A process of an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ProcessRun {
    /// The agent.
    pub agent: usize,
    /// The start.
    pub from: Duration,
    /// The end. `None` if it lasted until the end of the run.
    pub until: Option<Duration>,
    /// Whether the agent became ready.
    pub was_ready: bool,
}

/// An agent that led, or believed that it did. A leader that is cut off believes so for a while after the next one was
/// elected.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaderRecord {
    /// The agent.
    pub agent: usize,
    /// The term.
    pub term: u64,
    /// When this was first observed.
    pub from: Duration,
    /// When this was last observed.
    pub until: Duration,
}

/// A name or a set that had to be granted within a bound.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Probe {
    /// The name. Of a set, the first one.
    pub name: Name,
    /// The set.
    pub set: Option<RecordedSet>,
    /// The agent of the client.
    pub agent: usize,
    /// When the client called.
    pub from: Duration,
    /// The time that the grant may take.
    pub within: Duration,
    /// When it was granted. `None` if it was not.
    pub granted: Option<Duration>,
    /// Why it was not granted.
    pub error: Option<String>,
}

impl History {
    /// Records that this entry had been applied somewhere at this time, because a client or a watcher knew of it.
    pub fn applied_by(&mut self, index: u64, at: Duration) {
        if let Some(entry) = self.log.get_mut(&index) {
            entry.at = entry.at.min(at);
        }
    }

    /// All changes in the order of the log, with their indexes, and with the times when they were first applied.
    pub fn changes(&self) -> impl Iterator<Item = (u64, Duration, &LoggedChange)> {
        self.log
            .iter()
            .flat_map(|(index, entry)| entry.changes.iter().map(move |changed| (*index, entry.at, changed)))
    }

    /// Whether the holder had a clock on which [rule L1](crate::chaos::check::l1) relies. The rule says nothing if clocks did not keep the drift
    /// bound, or if the clock of the holder jumped back without being noticed.
    ///
    /// A jump is not noticed if it happened between two readings, and the second reading was not below the first. After
    /// the second reading, the lease lasts for one ttl at most.
    #[must_use]
    pub fn had_sound_clock(&self, tenure: &Tenure, at: Duration) -> bool {
        let of_agent = || self.faults.iter().filter(|fault| fault.agents.contains(&tenure.agent));
        // The log may not contain the grant.
        let ttl = || self.ttl_of(&tenure.lease_id).unwrap_or(crate::types::limits::TTL_MAX);
        let prolongs_lease = |jump: &FaultRecord| {
            let mut read_again = jump.from + NOTICED_CLOCK_JUMP;
            let mut was_paused = false;
            // A pause that overlaps the previous one prolongs it, because the faults are sorted by their starts.
            for pause in self.faults.iter().filter(|fault| fault.pauses(tenure.agent)) {
                if pause.from <= read_again && pause.until >= jump.from {
                    was_paused = true;
                    read_again = read_again.max(pause.until + NOTICED_CLOCK_JUMP);
                }
            }
            let is_unnoticed =
                jump.label == "clock back a little" || jump.label == "clock back" && was_paused;
            // The client may have requested the lease before the jump, and got it after.
            let affects_tenure = jump.from <= at && jump.from + NOTICED_CLOCK_JUMP >= tenure.from;
            is_unnoticed && affects_tenure && at <= read_again + ttl()
        };
        self.keeps_drift_bound && !of_agent().any(prolongs_lease)
    }

    /// When the process ended that has requested the lease. The time of the grant doesn't show that process: a request can be
    /// committed long after its end, if the cluster had no leader.
    pub(super) fn end_of_requester(&self, id: LeaseId) -> Option<Duration> {
        self.processes.get(*self.requesters.get(&id)?)?.until
    }

    /// The ttl with which the lease was granted.
    pub(super) fn ttl_of(&self, id: &LeaseId) -> Option<Duration> {
        let ttl = |changed: &LoggedChange| match changed.change.kind {
            ChangeKind::Granted { ttl, .. } if changed.lease_id == *id => Some(ttl),
            _ => None,
        };
        self.changes().find_map(|(_, _, changed)| ttl(changed))
    }
}

impl FaultRecord {
    /// Whether it pauses the process of this agent.
    pub(super) fn pauses(&self, agent: usize) -> bool {
        matches!(self.label, "pause" | "suspend") && self.agents.contains(&agent)
    }
}

impl fmt::Display for FaultRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (from, duration) = (self.from.as_secs_f64(), (self.until - self.from).as_secs_f64());
        write!(f, "#{:<3} {from:8.3} s, for {duration:6.3} s: {}", self.number, self.text)?;
        if self.agents.is_empty() { Ok(()) } else { write!(f, " (agent {:?})", self.agents) }
    }
}
