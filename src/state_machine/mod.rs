//! The replicated lease table: a pure, deterministic state machine without clock, I/O, randomness or tasks.
//!
//! Raft gives every member the same log, and each member applies it to its own [`LeaseTable`]. A [`Command`]
//! goes in; an [`Outcome`] for its proposer and the [`Event`]s that it caused come out. Nothing else changes
//! a table.
//!
//! The table has no clock: a lease ends only when a command ends it. The leader measures the time
//! (`src/expiry/leader.rs`) and proposes `Expire`.
//!
//! | question | file |
//! | --- | --- |
//! | What can a log entry contain? | `command.rs` |
//! | What does each command do? | `apply.rs` |
//! | Is an acquire granted, queued or refused? | `acquire.rs` |
//! | In which order do waiters get a name? | `queue.rs` |
//! | How do leases on several names and on subtrees work? | `sets/` |
//! | Where does a lease get its token? | `grant.rs` |
//! | Where does a lease expire? | `expire.rs`; the leader decides when, in `src/expiry/leader.rs` |
//! | What is the response to the proposer? | `outcome.rs` |
//! | What do watchers, holders and the leader learn? | `event.rs` |
//! | Why is a late duplicate of a request harmless? | `command.rs`, `tombstones.rs` |
//! | What must always hold? | `invariants.rs` |
//! | How much memory may leases take? | `memory_budget.rs` |
//! | When can a scheduled job run? | `slots.rs`; `runs.rs` remembers its runs |
//! | Which jobs have failed or are overdue? | `jobs.rs` |
//! | How is the table stored? | `snapshot.rs` |
//!
//! # How this module supports the guarantees
//!
//! ARCHITECTURE.md defines the rules L1 to L14.
//!
//! - **L1, one holder.** A name is covered by one exclusive lease, or by several leases that are compatible with each
//!   other. A lease makes room for an incompatible one only after its holder has stopped using it: after
//!   `Release`, `Cancel` and `Transfer`, which the holder itself sends, or after `Expire`, which the leader
//!   proposes once the holder's own clock has ended the lease, or its process has ended. `Revoke` doesn't end a lease; `apply.rs`
//!   explains why.
//! - **L2, tokens increase.** Each grant takes the token after the last one. Nothing lowers the last token,
//!   and snapshots contain it. A new cluster starts above all tokens of an older one (`Bootstrap`).
//! - **L3, only committed entries grant.** Only [`LeaseTable::apply`] grants.
//! - **L4, no lease ends early.** A command that ends a lease names its lease id. `Expire` also names the
//!   token, and the term in which it was proposed.
//! - **L6, the first waiter is next.** The step that frees a name also grants it to the first waiter, and to
//!   the waiters behind it that are compatible. Among waiting sets, that step has a fixed budget, and the leader
//!   finds the remaining grants (`sets/sweep/`).
//! - **L7, duplicates are harmless.** A lease id that holds or waits gets the same answer again. A lease id
//!   that has ended is never granted again; `tombstones.rs` proves that bounded memory is enough for this.
//! - **L8, replicas are equal.** All maps are ordered, and only the entry, its index and its term decide.
//!   Members with different limits would diverge, so a change of a [limit](crate::types::limits) that this
//!   module enforces is a change of the log's format.
//! - **L10, every loss is reported.** Each grant causes one [`Event::Ended`]. An agent that missed it,
//!   because a snapshot replaced its table, still finds the [`FinalState`] of its lease id.
//! - **L13, a slot runs at most once.** The table remembers the last run of each job, and knows up to when it may have
//!   forgotten runs (`slots.rs`).

mod acquire;
mod apply;
#[cfg(feature = "test-support")]
#[path = "tests/artificial_version.rs"]
mod artificial_version;
#[cfg(feature = "test-support")]
#[path = "tests/bench.rs"]
pub(crate) mod bench;
mod command;
mod disaster_recovery;
mod event;
mod expire;
#[cfg(feature = "test-support")]
#[path = "tests/fuzz.rs"]
pub(crate) mod fuzz;
mod grant;
mod holders;
mod invariants;
mod jobs;
mod listings;
mod memory_budget;
mod metadata;
mod name_report;
mod origin;
mod outcome;
mod queries;
mod queue;
mod rare_options;
mod runs;
mod sets;
#[cfg(feature = "chaos")]
mod simulated;
mod slots;
mod snapshot;
mod tombstones;
mod ttl_index;

#[cfg(any(test, feature = "test-support"))]
#[path = "tests/comparison.rs"]
mod comparison;
#[cfg(test)]
#[path = "tests/goldens.rs"]
mod goldens;
#[cfg(test)]
#[path = "tests/interleavings.rs"]
mod interleavings;
#[cfg(test)]
#[path = "tests/old_logs.rs"]
mod old_logs;
#[cfg(test)]
#[path = "tests/random_commands.rs"]
mod random_commands;
#[cfg(any(test, feature = "test-support"))]
#[path = "tests/reference_model/mod.rs"]
mod reference_model;
#[cfg(test)]
#[path = "tests/scenarios/mod.rs"]
mod scenarios;
#[cfg(any(test, feature = "test-support"))]
#[path = "tests/testing.rs"]
mod testing;

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

#[cfg(feature = "cron")]
pub(crate) use self::slots::is_far_ahead;
pub use self::{
    command::TransferTo,
    event::{EndReason, ExpiryCause, Revocation},
    jobs::JobInfo,
    name_report::{HolderInfo, LockDelayInfo, NameReport, RunInfo, WaiterInfo},
    outcome::NewHolder,
    slots::{MissReason, Slot},
};
pub(crate) use self::{
    command::{
        Acquire, AcquireParams, BATCHES_VERSION, Command, DIAGNOSIS_VERSION, Entry, Owner, RELEASE_BYTES_MAX,
        Verdict,
    },
    event::Event,
    invariants::Violation,
    jobs::JOBS_VERSION,
    listings::LeaseView,
    name_report::{WAITER_METADATA_BYTES_MAX, time_of, unix_ms},
    origin::{ORIGIN_VERSION, Origin},
    outcome::{CommandError, FinalState, Outcome},
    queries::{ExpiryTarget, LeaseIdState},
    queue::Waiter,
    sets::{Chains, Demand, SETS_VERSION, SWEEP_VERSION, Sweep},
    slots::{SLOTS_VERSION, SlotRequest},
    snapshot::TableSnapshot,
};
use self::{
    holders::Holders,
    memory_budget::{MemoryBudget, Usage},
    metadata::Metadata,
    queue::{Ticket, WaitQueue},
    rare_options::BoxedOptions,
    runs::Run,
    sets::{ProgramIndex, Sets},
    tombstones::Tombstones,
    ttl_index::TtlIndex,
};
#[cfg(feature = "chaos")]
pub(crate) use self::{rare_options::RareOptions, slots::AHEAD_MS_MAX};
use crate::types::{
    AgentName, LeaseId, Mode, Name, Token,
    generational_map::{GenerationalMap, GenerationalTree},
    limits::{ACQUIRES_IN_FLIGHT_MAX, ENDED_IDS_MAX, LEASES_MAX, RUNS_MAX, WAITERS_PER_NAME_MAX},
};

/// The format version from which a lock delay exempts nobody. Before, it admitted the last holder. But the table knows that
/// holder only by its name, which a restarted process has, too.
pub(crate) const STRICT_DELAY_VERSION: u8 = 7;

/// The lease table. `apply.rs` changes it, `queries.rs` reads it.
#[derive(Debug, Clone, Default)]
pub(crate) struct LeaseTable {
    /// The index of the last applied command.
    applied: u64,
    /// The format version that the cluster uses. New rules check it.
    version: u8,
    /// The last token that was granted, or the token that `Bootstrap` started with. `None` before
    /// `Bootstrap`.
    last_token: Option<Token>,
    origin: Origin,
    /// Every name with a plain holder, a lock delay or a plain waiter. A [`TableSnapshot`] shares the values: use
    /// [`Arc::make_mut`] to change one.
    names: GenerationalTree<Name, Arc<NameState>>,
    /// Values that have left `names`, for new names. The allocator is slow to reuse memory that a whole batch has freed.
    spare_states: Vec<Arc<NameState>>,
    /// The keys of `names` that have a queue.
    queued_names: BTreeMap<Name, ()>,
    sets: Sets,
    programs: ProgramIndex,
    /// Where to find each lease id that holds or waits. It shares the names' text with `names`.
    locations: GenerationalMap<LeaseId, LeaseLocation>,
    /// The names with a lock delay, by the lease id whose expiry started it.
    lock_delays: BTreeMap<LeaseId, Name>,
    /// The ids in `locations` and `lock_delays`.
    by_ttl: TtlIndex,
    /// The last run of each scheduled job.
    runs: BTreeMap<Name, Run>,
    /// The keys of `names` whose holder is a run.
    running_jobs: BTreeMap<Name, ()>,
    /// The number of waiters in all queues.
    waiter_count: usize,
    /// The lease ids that have ended.
    tombstones: Tombstones,
    usage: Usage,
    memory_budget: MemoryBudget,
    limits: TableLimits,
    /// For the checkers: the index of the last command from a sweep, and of the table that the sweep has looked at.
    #[cfg(feature = "chaos")]
    last_sweep: (u64, u64),
}

/// The plain leases of a name or its lock delay, and its queue.
#[derive(Debug, Clone, Default)]
struct NameState {
    holders: Holders,
    /// Only while there are no holders. Boxed because it is rare.
    lock_delay: Option<Box<LockDelay>>,
    queue: WaitQueue,
}

/// A granted lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaseRecord {
    pub lease_id: LeaseId,
    /// The holder. All leases and waiters of an agent share one value.
    pub owner: Arc<Owner>,
    pub token: Token,
    /// How long the lease lives without a renewal.
    pub ttl_ms: u64,
    /// Data that the holder shows to others.
    pub metadata: Metadata,
    /// The index of the log entry that granted it.
    pub granted_at_index: u64,
    /// The wall clock of the leader that proposed the grant.
    pub granted_at_unix_ms: u64,
    /// A revoked lease can't be renewed. Boxed because it is rare.
    pub revocation: Option<Box<Revocation>>,
    /// The last transfer attempt that found no waiter. It and earlier attempts have no effect any more.
    pub last_failed_transfer: u64,
    pub mode: Mode,
    pub options: BoxedOptions,
}

/// The time after the expiry of a lease in which nobody can acquire the name.
///
/// Requests that the holder sent to a protected resource may still arrive in this time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LockDelay {
    /// The lease id that expired.
    pub lease_id: LeaseId,
    /// The last holder.
    pub owner: Owner,
    /// The token of the expired lease.
    pub token: Token,
    pub delay_ms: u64,
    /// The index of the log entry that started the delay.
    pub started_at_index: u64,
    /// A new token, which `Expire` has to name to end the delay. A duplicate of the `Expire` that ended the
    /// lease names the lease's token, and so can't end the delay as well.
    pub key: Token,
    /// The revocation of the expired lease. Its successor gets the name first, and its holder has to queue.
    pub revocation: Option<Box<Revocation>>,
}

/// Where a lease id is found.
#[derive(Debug, Clone, PartialEq, Eq)]
enum LeaseLocation {
    Holder(Name, Token),
    Waiter(Name, Ticket),
    SetHolder(Token),
    /// With the index of the log entry that queued it.
    SetWaiter(u64),
}

/// The limits of a table. All members of a cluster must have the same; only tests change them.
#[derive(Debug, Clone, Copy)]
struct TableLimits {
    leases: usize,
    waiters_per_name: usize,
    ended_ids: usize,
    runs: usize,
}

impl Default for TableLimits {
    fn default() -> Self {
        Self {
            leases: LEASES_MAX,
            waiters_per_name: WAITERS_PER_NAME_MAX,
            ended_ids: ENDED_IDS_MAX,
            runs: RUNS_MAX,
        }
    }
}

impl LeaseTable {
    /// The state of a name, which enters the table if it is new. The caller must put something into it.
    fn enter_name(&mut self, name: &Name) -> &mut NameState {
        let new = || self.spare_states.pop().unwrap_or_default();
        Arc::make_mut(self.names.get_or_insert_with(name.clone(), new))
    }

    /// Takes a lease, a waiter or the lock delay from a name. A name that has nothing left leaves the table.
    fn take_from<T>(&mut self, name: &Name, take: impl FnOnce(&mut NameState) -> Option<T>) -> Option<T> {
        let mut taken = None;
        let unused = self.names.remove_if(name, |state| {
            taken = take(Arc::make_mut(state));
            state.is_unused()
        });
        if let Some(state) = unused
            && self.spare_states.len() < ACQUIRES_IN_FLIGHT_MAX
        {
            self.spare_states.push(state);
        }
        taken
    }
}

impl NameState {
    fn is_unused(&self) -> bool {
        self.holders.len() == 0 && self.lock_delay.is_none() && self.queue.len() == 0
    }

    /// Whether the holders and the lock delay admit a lease of this mode.
    fn can_grant(&self, mode: Mode) -> bool {
        self.lock_delay.is_none() && self.holders.are_compatible(mode)
    }

    /// Whether the name is in a lock delay that lets this agent acquire it, in this format version.
    fn exempts(&self, agent: &AgentName, version: u8) -> bool {
        let is_last_holder = |delay: &LockDelay| delay.revocation.is_none() && *agent == delay.owner.agent;
        version < STRICT_DELAY_VERSION && self.lock_delay.as_deref().is_some_and(is_last_holder)
    }
}

impl LeaseRecord {
    /// The bytes that it counts besides its names and the name of its agent.
    fn extra_bytes(&self) -> usize {
        self.metadata.len() + self.options.text_len()
    }
}
