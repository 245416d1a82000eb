//! The commands that a log entry can contain.
//!
//! A command that was sent once may be applied several times, late, and out of order (rule L7). So each
//! command names its target so precisely that a duplicate finds nothing to do:
//!
//! | command | identified by | a late duplicate finds that |
//! | --- | --- | --- |
//! | `Bootstrap` | the cluster itself | the tokens are above it already |
//! | `Acquire` | a lease id that was never used before | the lease id holds, waits or has ended; or `seen` is too old |
//! | `JudgedAcquire` | the same | the same |
//! | `Grant` | the lease ids | they don't wait any more |
//! | `Release`, `Cancel` | the lease id | the lease id has ended |
//! | `Expire` | lease id, token, and the term of the proposal | the lease id has ended, or the term is over |
//! | `Transfer` | lease id and attempt | the lease id has ended, or the attempt has failed before |
//! | `Revoke` | name *and token* | the token doesn't hold the name any more, or is revoked |
//! | `SetMemoryBudget` | `seen` | the budget was changed after `seen` |
//! | `RetireJob` | name and token | the job is retired, or its last run has another token |
//!
//! A `Revoke` by name alone could hit the next holder when it is retried. A `Transfer` without the attempt
//! would break rule L1: the first copy finds no waiter, the holder continues to use its lease, a waiter
//! arrives, and then the second copy gives the lease away while it is in use.

use std::{fmt, ops::Deref, sync::Arc};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    Event, ExpiryCause, JOBS_VERSION, SETS_VERSION, SLOTS_VERSION, SWEEP_VERSION, SlotRequest,
    runs::{EXACT_RUNS_VERSION, TICKS_VERSION},
};
#[cfg(feature = "test-support")]
use crate::codec::artificial_version::ARTIFICIAL_VERSION;
use crate::{
    codec::{OLDEST_FORMAT_VERSION, Since, delta::Delta},
    types::{AgentName, LeaseId, Mode, Name, NameSet, NodeId, Token, limits::ENTRY_BYTES_MAX},
};

/// The format version from which a log entry can have several commands, failures have causes, and retries have their own tombstones.
pub(crate) const BATCHES_VERSION: u8 = 5;
/// The format version from which an expiry has a cause, and a lease shows its watchdog and when it expires.
pub(crate) const DIAGNOSIS_VERSION: u8 = 6;
/// An upper bound for the encoded size of an [`Entry`] with a release or a cancellation.
pub(crate) const RELEASE_BYTES_MAX: usize = 40;

/// A command with its time. It has its own index, also if it shares a Raft log entry with others (`src/raft/proposal.rs`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    /// The wall clock of the leader that proposed the entry, in milliseconds since 1970. It is shown to
    /// people, and decides only when a scheduled job can run.
    pub wall_unix_ms: u64,
    pub command: Command,
}

impl Entry {
    /// An upper bound for its encoded size. A command whose size has no small bound counts as a whole log entry.
    pub(crate) fn bytes_max(&self) -> usize {
        match &self.command {
            Command::Acquire(acquire) => acquire.bytes_max(),
            Command::Release { .. } | Command::Cancel { .. } => RELEASE_BYTES_MAX,
            _ => ENTRY_BYTES_MAX,
        }
    }

    /// The size of its set of names.
    pub(crate) fn set_bytes(&self) -> usize {
        self.command.acquire().and_then(|acquire| acquire.set.as_ref()).map_or(0, NameSet::bytes)
    }
}

impl Delta for Entry {
    fn difference_from(&self, first: &Self) -> Option<(LeaseId, Option<&Name>)> {
        match (&self.command, &first.command) {
            _ if self.wall_unix_ms != first.wall_unix_ms => None,
            (Command::Acquire(acquire), Command::Acquire(first)) => acquire.difference_from(first),
            (Command::Release { lease_id, exit_code }, Command::Release { exit_code: first, .. }) => {
                (exit_code == first).then_some((*lease_id, None))
            }
            _ => None,
        }
    }

    fn patched(&self, lease_id: LeaseId, name: Option<Name>) -> Option<Self> {
        let command = match (&self.command, name) {
            (Command::Acquire(first), Some(name)) => Command::Acquire(first.patched(lease_id, name)),
            (&Command::Release { exit_code, .. }, None) => Command::Release { lease_id, exit_code },
            _ => return None,
        };
        Some(Self { wall_unix_ms: self.wall_unix_ms, command })
    }

    fn bytes_max(&self) -> usize {
        self.bytes_max()
    }
}

/// openraft prints entries, so this is short and has no complete lease id.
impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.command {
            Command::Bootstrap { tokens_above, .. } => write!(f, "bootstrap, tokens above {tokens_above}"),
            Command::Acquire(acquire) | Command::JudgedAcquire { acquire, .. } => {
                write!(f, "acquire {} as {}", acquire.name, acquire.lease_id)
            }
            Command::Grant { swept_at, grants } => {
                write!(f, "grant {} from the sweep at {swept_at}", grants.len())
            }
            Command::Release { lease_id, .. } => write!(f, "release {lease_id}"),
            Command::Cancel { lease_id } => write!(f, "cancel {lease_id}"),
            Command::Expire { term, targets, .. } => write!(f, "expire {} in term {term}", targets.len()),
            Command::Transfer { lease_id, .. } => write!(f, "transfer {lease_id}"),
            Command::Revoke { name, token, by, .. } => write!(f, "revoke {name} token {token} by {by}"),
            Command::SetMemoryBudget { bytes, .. } => write!(f, "set the memory budget to {bytes} bytes"),
            Command::RetireJob { name, token } => write!(f, "retire the job {name} after token {token}"),
            #[cfg(feature = "test-support")]
            Command::SkipTokens { count } => write!(f, "skip {count} tokens"),
        }
    }
}

/// A change of the lease table. `apply.rs` says what each command does.
///
/// Encoded by position: append variants, never move or remove one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Command {
    /// The first command of a cluster. An acquire before it is refused. A further one only raises the tokens, from
    /// [`ORIGIN_VERSION`](super::ORIGIN_VERSION) on.
    Bootstrap {
        /// All tokens of this cluster are larger than this one.
        tokens_above: Token,
        /// Whether no earlier cluster can have run the same jobs; see `slots.rs`. The leader [removes](Command::for_version) it
        /// while a member doesn't know it.
        #[serde(with = "Since::<SLOTS_VERSION>")]
        has_no_predecessor: bool,
    },
    /// Asks for a lease, or for a place in the queue.
    Acquire(Acquire),
    /// Ends a lease, or takes a waiter out of its queue. An unknown lease id can't be granted any more.
    Release {
        lease_id: LeaseId,
        /// The result of a scheduled job.
        exit_code: Option<i32>,
    },
    /// The same as `Release`, for an acquire that its caller has given up.
    Cancel { lease_id: LeaseId },
    /// Ends what was not renewed in time. Only the leader proposes it, and only for its own term.
    Expire {
        /// The term of the proposal. The entry has no effect if it is committed in another term.
        term: u64,
        /// A lease with its token, a waiter with `None`, or a lock delay with its key. A pair that doesn't
        /// match any more has no effect.
        targets: Vec<(LeaseId, Option<Token>)>,
        /// The cause for each target, in order. It only goes into the events. The leader [removes](Command::for_version) it
        /// while a member doesn't know it.
        #[serde(with = "Since::<DIAGNOSIS_VERSION>")]
        causes: Vec<ExpiryCause>,
    },
    /// Ends a lease and grants the name to a waiter that the holder chose. The holder has already stopped
    /// using the lease.
    Transfer {
        lease_id: LeaseId,
        to: TransferTo,
        /// Numbers the holder's transfers of this lease, from 1. A retry keeps the number.
        ///
        /// After an attempt was answered with [`NoSuchWaiter`](super::Outcome::NoSuchWaiter), duplicates of
        /// it and of earlier attempts have no effect. Only then can the holder use its lease again.
        attempt: u64,
    },
    /// Makes a lease impossible to renew. It doesn't end the lease; `apply.rs` explains why.
    Revoke {
        name: Name,
        /// The token of the lease. A newer lease on the name is not revoked.
        token: Token,
        /// The agent that revokes.
        by: AgentName,
        /// Shown to the holder and in logs: at most
        /// [`REASON_BYTES_MAX`](crate::types::limits::REASON_BYTES_MAX) bytes.
        reason: String,
        /// The agent that gets the name next, if it still waits then. Otherwise the first waiter gets it.
        successor: Option<AgentName>,
    },
    /// Changes the memory budget of the cluster. `memory_budget.rs` says what it limits.
    SetMemoryBudget {
        bytes: u64,
        /// A log index that was committed before the operator's request. A retry keeps it.
        seen: u64,
    },
    /// Grants to waiters that the leader's sweep has found. Only the leader proposes it; `sets/grants.rs` checks each grant.
    Grant {
        /// The index of the table that the sweep has looked at. Only for diagnosis.
        #[serde(with = "Since::<SWEEP_VERSION>")]
        swept_at: u64,
        /// Each waiter, in order. If any one of its names will do, the number is the place of one in its list, and otherwise 0.
        grants: Vec<(LeaseId, u16)>,
    },
    /// An `Acquire` that has been answered with [`BehindWaiters`](super::Outcome::BehindWaiters), and the leader's verdict on it.
    JudgedAcquire {
        /// As in `Grant`.
        #[serde(with = "Since::<SWEEP_VERSION>")]
        swept_at: u64,
        verdict: Verdict,
        acquire: Acquire,
    },
    /// Hides a job from the list until its next run; see `jobs.rs`.
    RetireJob {
        name: Name,
        /// The token of its last run.
        #[serde(with = "Since::<JOBS_VERSION>")]
        token: u64,
    },
    /// Only exists in the [artificial format version](crate::codec::artificial_version) of tests.
    #[cfg(feature = "test-support")]
    SkipTokens {
        #[serde(with = "Since::<ARTIFICIAL_VERSION>")]
        count: u64,
    },
}

/// Whether a request that doesn't wait passes the waiters in its way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Verdict {
    Stays,
    /// With the same number as in a [`Command::Grant`].
    Passes {
        choice: u16,
    },
}

impl Command {
    /// The request, if it asks for a lease.
    pub(crate) fn acquire(&self) -> Option<&Acquire> {
        match self {
            Self::Acquire(acquire) | Self::JudgedAcquire { acquire, .. } => Some(acquire),
            _ => None,
        }
    }

    /// The format version that the cluster needs for a request with this command.
    pub(crate) fn version_min(&self) -> u8 {
        match self {
            Self::Acquire(acquire) => acquire.version_min(),
            Self::RetireJob { .. } => JOBS_VERSION,
            _ => OLDEST_FORMAT_VERSION,
        }
    }

    /// The command without the fields that are newer than the format version of the cluster, so that every member can
    /// read its log entry.
    #[inline]
    pub(crate) fn for_version(mut self, version: u8) -> Self {
        match &mut self {
            Self::Acquire(acquire) => {
                // No entry has it.
                if acquire.needs_durable_voters {
                    acquire.params_mut().needs_durable_voters = false;
                }

                if version < TICKS_VERSION {
                    acquire.params_mut().late_ms = 0;
                }
                if version < SETS_VERSION {
                    acquire.params_mut().program = None;
                }
                if version < EXACT_RUNS_VERSION {
                    acquire.params_mut().unused_lease_id = None;
                }
                if version < DIAGNOSIS_VERSION {
                    acquire.params_mut().watchdog = None;
                }
            }
            Self::Bootstrap { has_no_predecessor, .. } if version < SLOTS_VERSION => {
                *has_no_predecessor = false
            }
            Self::Expire { causes, .. } if version < DIAGNOSIS_VERSION => causes.clear(),
            _ => {}
        }
        self
    }
}

/// Asks for a lease. It dereferences to its parameters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Acquire {
    /// With a set, its first name.
    pub name: Name,
    /// Random: new for each acquisition, the same for each retry of it.
    pub lease_id: LeaseId,
    /// The acquires of a batch usually share them.
    pub params: Arc<AcquireParams>,
}

impl Deref for Acquire {
    type Target = AcquireParams;

    fn deref(&self) -> &AcquireParams {
        &self.params
    }
}

/// All of an [`Acquire`] but its name and its lease id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AcquireParams {
    pub owner: Owner,
    /// How long the lease lives without a renewal: 1 ms to [`TTL_MAX`](crate::types::limits::TTL_MAX).
    pub ttl_ms: u64,
    /// Whether to queue if the name is not free. Without it, the answer says who holds the name, and the
    /// lease id can't be used again.
    pub wait: bool,
    /// Data that the holder shows to others: at most
    /// [`METADATA_BYTES_MAX`](crate::types::limits::METADATA_BYTES_MAX) bytes.
    pub metadata: Bytes,
    /// A log index that was applied on some member *before* the lease id was drawn, the larger the better.
    ///
    /// `tombstones.rs` needs it to recognise late duplicates. A retry must not change it.
    pub seen: u64,
    pub mode: Mode,
    /// How long nobody can acquire the name after the lease has expired; 0 for no delay. Only for
    /// exclusive leases, at most [`LOCK_DELAY_MAX`](crate::types::limits::LOCK_DELAY_MAX).
    pub lock_delay_ms: u64,
    /// For a job, see `runs.rs`: at most [`PERIOD_MAX`](crate::types::limits::PERIOD_MAX), or 0.
    /// Only for exclusive leases.
    pub period_ms: u64,
    /// Whether the job runs again in the same slot or period if the last run failed.
    pub retry_failed: bool,
    /// For a job without a slot: the time since the caller's tick. The leader [removes](Command::for_version) it
    /// while a member doesn't know it.
    #[serde(with = "Since::<TICKS_VERSION>")]
    pub late_ms: u64,
    /// All names, if it asks for more than one plain name. Leaving it out would grant a part, so the request is refused while a
    /// member doesn't know it ([`Acquire::version_min`]).
    #[serde(with = "Since::<SETS_VERSION>")]
    pub set: Option<NameSet>,
    /// The program that it belongs to, if that is not simply its owner: see `sets/sweep/`. The leader
    /// [removes](Command::for_version) it while a member doesn't know it.
    #[serde(with = "Since::<SETS_VERSION>")]
    pub program: Option<AgentName>,
    /// Without effect. It keeps its place in the format.
    #[serde(with = "Since::<EXACT_RUNS_VERSION>")]
    pub needs_durable_voters: bool,
    /// For a job: the lease id of the caller's last attempt, under which it has not run the job; see `runs.rs`. The
    /// leader [removes](Command::for_version) it while a member doesn't know it.
    #[serde(with = "Since::<EXACT_RUNS_VERSION>")]
    pub unused_lease_id: Option<LeaseId>,
    /// Whether the holder has a watchdog, if that is known. Only for display. The leader [removes](Command::for_version) it
    /// while a member doesn't know it.
    #[serde(with = "Since::<DIAGNOSIS_VERSION>")]
    pub watchdog: Option<bool>,
    /// For a scheduled job, see `slots.rs`. The request is refused while a member doesn't know it ([`Acquire::version_min`]). Boxed
    /// because it is rare.
    #[serde(with = "Since::<SLOTS_VERSION>")]
    pub slot: Option<Box<SlotRequest>>,
}

impl Acquire {
    /// Copies them first if they are shared.
    pub(crate) fn params_mut(&mut self) -> &mut AcquireParams {
        Arc::make_mut(&mut self.params)
    }

    pub(crate) fn difference_from(&self, first: &Self) -> Option<(LeaseId, Option<&Name>)> {
        (self.params == first.params).then_some((self.lease_id, Some(&self.name)))
    }

    pub(crate) fn patched(&self, lease_id: LeaseId, name: Name) -> Self {
        Self { name, lease_id, params: self.params.clone() }
    }

    /// An upper bound for the encoded size of its [`Entry`].
    pub(crate) fn bytes_max(&self) -> usize {
        let set = self.set.as_ref().map_or(0, |set| 4 + 4 * set.len() + set.bytes());
        let texts = self.name.as_str().len() + self.owner.agent.as_str().len();
        let unused_id = if self.unused_lease_id.is_some() { 20 } else { 0 };
        let slot = if self.slot.is_some() { 28 } else { 0 };
        118 + set + texts + unused_id + slot + self.extra_bytes()
    }

    /// The oldest format version in which it keeps its meaning, alone or in a batch.
    pub(crate) fn version_min(&self) -> u8 {
        match (&self.slot, &self.set) {
            (Some(_), _) => SLOTS_VERSION,
            (None, Some(_)) => SETS_VERSION,
            (None, None) => OLDEST_FORMAT_VERSION,
        }
    }

    /// Whether it is for a job without a slot. Then each copy says how late it is.
    pub(crate) fn has_tick(&self) -> bool {
        self.period_ms > 0 && self.slot.is_none()
    }

    /// Its name, or all names and roots of its set.
    pub(crate) fn names(&self) -> impl Iterator<Item = &Name> {
        let members = self.set.iter().flat_map(NameSet::members).map(|member| &member.name);
        members.chain(self.set.is_none().then_some(&self.name))
    }

    /// The bytes that it counts besides its names and the name of its agent.
    pub(super) fn extra_bytes(&self) -> usize {
        self.metadata.len() + self.program.as_ref().map_or(0, |program| program.as_str().len())
    }

    /// `name` equals its own.
    pub(super) fn queued_event(&self, name: Name) -> Event {
        let (lease_id, ttl_ms) = (self.lease_id, self.ttl_ms);
        Event::Queued { name, lease_id, owner: self.owner.clone(), ttl_ms, set: self.set.clone() }
    }
}

/// The owner of a lease or of a place in a queue.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Owner {
    /// The name of the agent or client.
    pub agent: AgentName,
    /// The node id of the agent or client that sent the request.
    pub node: NodeId,
}

/// The waiter that gets a transferred lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TransferTo {
    /// The first waiter in the queue.
    First,
    /// The first waiter of the agent with this name.
    Agent(AgentName),
}

impl From<AgentName> for TransferTo {
    fn from(agent: AgentName) -> Self {
        Self::Agent(agent)
    }
}

impl fmt::Display for TransferTo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::First => f.write_str("the first waiter"),
            Self::Agent(agent) => write!(f, "{agent}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{codec, state_machine::Slot};

    #[test]
    fn size_of_the_largest_commands_is_within_their_bound() {
        let (lease_id, agent) = (LeaseId::from_bits(u128::MAX), AgentName::new("a".repeat(128)).unwrap());
        let acquire = Acquire {
            name: Name::new("n".repeat(512)).unwrap(),
            lease_id,
            params: AcquireParams {
                owner: Owner { agent: agent.clone(), node: NodeId::from_bits(u64::MAX) },
                ttl_ms: u64::MAX,
                wait: true,
                metadata: vec![0; 4_096].into(),
                seen: u64::MAX,
                mode: Mode::Permits { of: u32::MAX },
                lock_delay_ms: u64::MAX,
                period_ms: u64::MAX,
                retry_failed: true,
                late_ms: u64::MAX,
                set: None,
                program: Some(agent),
                needs_durable_voters: true,
                unused_lease_id: Some(lease_id),
                watchdog: Some(true),
                slot: Some(Box::new(SlotRequest {
                    slot: Slot { start_unix_ms: u64::MAX, end_unix_ms: u64::MAX, schedule: u32::MAX },
                    needs_earlier_run: true,
                })),
            }
            .into(),
        };
        let set = NameSet::any((0..251).map(|n| format!("{n:0251}"))).unwrap();
        let with_set = acquire.clone().with(|rest| AcquireParams { set: Some(set), ..rest });
        let release = Command::Release { lease_id, exit_code: Some(i32::MIN) };
        for command in [Command::Acquire(acquire), Command::Acquire(with_set), release] {
            let entry = Entry { wall_unix_ms: u64::MAX, command };
            // The rest is for the head of the log entry, and for the tag of a whole item.
            assert!(codec::encode(&entry).len() + 3 <= entry.bytes_max(), "{entry}");
        }
    }
}
