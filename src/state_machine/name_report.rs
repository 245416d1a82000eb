//! The public information about a name: its holders, its waiters and its lock delay. Lease ids are secrets
//! and left out.

use std::{fmt, time::Duration};

use bytes::Bytes;
use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};

use super::{
    DIAGNOSIS_VERSION, LeaseTable, LeaseView, LockDelay, SETS_VERSION, SLOTS_VERSION, Slot,
    listings::WaiterView,
};
use crate::{
    codec::Since,
    types::{AgentName, Mode, Name, NodeId, SetInfo, Token, limits::PAGE_MAX, user},
};

/// The metadata of all waiters in a [`NameReport`], in bytes.
pub(crate) const WAITER_METADATA_BYTES_MAX: usize = 1024 * 1024;

/// The holder of a name.
#[derive(Debug, Clone, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HolderInfo {
    /// The name of the agent or client.
    pub agent: AgentName,
    /// The node id of the agent or client that sent its request.
    pub node: NodeId,
    /// Its fencing token.
    pub token: Token,
    /// When the lease was granted, by the wall clock of the leader at that time. For display only.
    #[serde(with = "unix_ms")]
    pub since: DateTime<Utc>,
    /// How long the lease lives without a renewal.
    pub ttl: Duration,
    /// Data that the holder shows to others.
    pub metadata: Bytes,
    /// Whether the lease was revoked and will end soon.
    pub revoked: bool,
    /// How many agents wait for the name.
    pub waiters: u64,
    /// How the lease shares the name.
    pub mode: Mode,
    /// How many agents hold the name, including this one.
    pub holders: u64,
    /// How old this information may be. Zero if the cluster has confirmed it. From an agent's replica
    /// (`Agent::holder_local`): the time since the agent heard its leader, or [`Duration::MAX`] if it has not
    /// heard one since its start.
    pub age: Duration,
    /// Present if the lease is on a subtree or on several names.
    #[serde(with = "Since::<SETS_VERSION>")]
    pub set: Option<SetInfo>,
    /// Only in [`AcquireError::Held`](crate::errors::AcquireError::Held): the earlier waiter that needs the name, if no lease on the name
    /// itself is in the way. Then all other fields describe a lease that it waits for, without its metadata.
    #[serde(with = "Since::<SETS_VERSION>")]
    pub waiter_ahead: Option<AgentName>,
    /// Whether the holder has a [watchdog](crate::leases::LeaseRequest::watchdog), so that a revocation can kill it. `None` if that is
    /// unknown: for a [`LeaseGuard`](crate::write_leases::LeaseGuard), and for a lease from before 0.2.0.
    #[serde(with = "Since::<DIAGNOSIS_VERSION>")]
    pub watchdog: Option<bool>,
    /// The time until the leader expires the lease, unless it is renewed. Less than half of the ttl means that a holder with the
    /// usual renewals has missed one. For display only: the holder stops earlier, and a new leader starts to count again.
    ///
    /// Only [`inspect`](crate::ClusterHandle::inspect) and [`leases`](crate::ClusterHandle::leases) ask the leader for it. It is also
    /// `None` if the leader didn't answer. `==` ignores it.
    #[serde(with = "Since::<DIAGNOSIS_VERSION>")]
    pub expires_in: Option<Duration>,
    /// The slot, if the lease is the run of a scheduled job.
    #[serde(with = "Since::<SLOTS_VERSION>")]
    pub slot: Option<Slot>,
}

/// Two reports on an unchanged lease are equal, although time has passed between them.
impl PartialEq for HolderInfo {
    fn eq(&self, other: &Self) -> bool {
        let Self {
            agent,
            node,
            token,
            since,
            ttl,
            metadata,
            revoked,
            waiters,
            mode,
            holders,
            age,
            set,
            waiter_ahead,
            watchdog,
            expires_in: _,
            slot,
        } = self;
        (agent, node, token, since, ttl)
            == (&other.agent, &other.node, &other.token, &other.since, &other.ttl)
            && (metadata, mode, set, watchdog) == (&other.metadata, &other.mode, &other.set, &other.watchdog)
            && (revoked, waiters, holders) == (&other.revoked, &other.waiters, &other.holders)
            && (age, waiter_ahead, slot) == (&other.age, &other.waiter_ahead, &other.slot)
    }
}

impl HolderInfo {
    pub(super) fn new(view: &LeaseView<'_>) -> Self {
        let lease = view.lease;
        Self {
            agent: lease.owner.agent.clone(),
            node: lease.owner.node,
            token: lease.token,
            since: time_of(lease.granted_at_unix_ms),
            ttl: Duration::from_millis(lease.ttl_ms),
            metadata: lease.metadata.to_bytes(),
            revoked: lease.revocation.is_some(),
            waiters: view.waiters as u64,
            mode: lease.mode,
            holders: view.holders as u64,
            age: Duration::ZERO,
            set: view.set.clone(),
            waiter_ahead: None,
            watchdog: lease.options.watchdog,
            expires_in: None,
            slot: lease.options.slot,
        }
    }
}

/// A time in a log entry, for display.
pub(crate) fn time_of(unix_ms: u64) -> DateTime<Utc> {
    i64::try_from(unix_ms).ok().and_then(DateTime::from_timestamp_millis).unwrap_or_default()
}

/// Encodes a time as milliseconds since 1970.
pub(crate) mod unix_ms {
    use chrono::{DateTime, Utc};
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

    pub(crate) fn serialize<S: Serializer>(time: &DateTime<Utc>, serializer: S) -> Result<S::Ok, S::Error> {
        time.timestamp_millis().serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<DateTime<Utc>, D::Error> {
        let unix_ms = i64::deserialize(deserializer)?;
        DateTime::from_timestamp_millis(unix_ms).ok_or_else(|| D::Error::custom("not a time"))
    }
}

impl fmt::Display for HolderInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let since = self.since.format("%Y-%m-%dT%H:%M:%SZ");
        let holder = user(&self.agent);
        if let Some(waiter) = self.waiter_ahead.as_ref().map(user) {
            return write!(f, "needed first by {waiter}, which waits for a lease of {holder}");
        }
        write!(f, "held by {holder} since {since} with token {}", self.token)?;
        if let Some(set) = &self.set {
            write!(f, ", {set}")?;
        }
        if self.mode != Mode::Exclusive {
            write!(f, " ({}, {} in all)", self.mode, self.holders)?;
        }
        match self.waiters {
            0 => Ok(()),
            1 => f.write_str(", 1 waiter"),
            waiters => write!(f, ", {waiters} waiters"),
        }
    }
}

/// A waiter for a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct WaiterInfo {
    /// The position in the queue; 1 is next.
    pub position: u64,
    /// The name of the agent or client.
    pub agent: AgentName,
    /// The node id of the agent or client that sent its request.
    pub node: NodeId,
    /// How its lease will share the name.
    pub mode: Mode,
    /// How long it stays in the queue without a renewal.
    pub ttl: Duration,
    /// Present if it waits for a subtree or for several names.
    #[serde(with = "Since::<SETS_VERSION>")]
    pub set: Option<SetInfo>,
    /// The index of the log entry that queued it: the same under all of its names.
    #[serde(with = "Since::<SETS_VERSION>")]
    pub queued_at: u64,
    /// The data that it will show as a holder.
    #[serde(with = "Since::<SETS_VERSION>")]
    pub metadata: Bytes,
}

impl WaiterInfo {
    pub(crate) fn new(waiter: &WaiterView<'_>, position: u64) -> Self {
        Self {
            position,
            agent: waiter.owner.agent.clone(),
            node: waiter.owner.node,
            mode: waiter.mode,
            ttl: Duration::from_millis(waiter.ttl_ms),
            set: waiter.set.clone(),
            queued_at: waiter.queued_at_index,
            metadata: waiter.metadata.to_bytes(),
        }
    }
}

/// The lock delay of a name: a lease expired, and for a while nobody can acquire the name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LockDelayInfo {
    /// The last holder.
    pub agent: AgentName,
    /// The fencing token of the expired lease.
    pub token: Token,
    /// The length of the whole delay.
    pub delay: Duration,
}

impl LockDelayInfo {
    pub(super) fn new(lock_delay: &LockDelay) -> Self {
        Self {
            agent: lock_delay.owner.agent.clone(),
            token: lock_delay.token,
            delay: Duration::from_millis(lock_delay.delay_ms),
        }
    }
}

/// A run of a [scheduled job](crate::operations::run#a-job-on-one-of-many-hosts).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RunInfo {
    /// The name of the agent or client that runs the job, or ran it.
    pub agent: AgentName,
    /// Its node id.
    pub node: NodeId,
    /// The fencing token of its lease.
    pub token: Token,
    /// When the lease was granted, by the leader's wall clock.
    #[serde(with = "unix_ms")]
    pub started: DateTime<Utc>,
    /// How long the run took. `None` while it runs.
    pub duration: Option<Duration>,
    /// The exit code that the holder reported when it released the lease. `None` while it runs. Also `None` if there was no
    /// such report, for example because the holder died; then the run has failed.
    pub exit_code: Option<i32>,
    /// The length of its slot, or the period that a client of release 0.2.0 has named.
    pub period: Duration,
    /// When the next run can start: at the end of its slot.
    #[serde(with = "unix_ms")]
    pub next: DateTime<Utc>,
    /// Its slot. `None` for the run of a client of release 0.2.0.
    #[serde(with = "Since::<SLOTS_VERSION>")]
    pub slot: Option<Slot>,
}

impl RunInfo {
    /// Whether the run has ended without success: with another exit code than 0, or without one.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.duration.is_some() && self.exit_code != Some(0)
    }
}

impl fmt::Display for RunInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let agent = user(&self.agent);
        let started = self.started.format("%Y-%m-%dT%H:%M:%SZ");
        match (self.duration, self.exit_code) {
            (None, _) => write!(f, "has been running on {agent} since {started}"),
            (Some(duration), Some(0)) => write!(f, "ran on {agent} at {started} for {duration:?}"),
            (Some(duration), Some(code)) => {
                write!(f, "failed on {agent} at {started} after {duration:?}, with exit code {code}")
            }
            (Some(duration), None) => {
                write!(f, "failed on {agent} at {started} after {duration:?}, without an exit code")
            }
        }?;
        if let Some(slot) = &self.slot {
            return write!(f, ", in {slot}");
        }
        write!(f, "; the next run can start at {}", self.next.format("%Y-%m-%dT%H:%M:%SZ"))
    }
}

/// The holders, the waiters and the lock delay of a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NameReport {
    /// The name.
    pub name: Name,
    /// The holders, by token. At most 1000 are listed.
    pub holders: Vec<HolderInfo>,
    /// The number of holders.
    pub holder_count: u64,
    /// The lock delay, if the name is in one.
    pub lock_delay: Option<LockDelayInfo>,
    /// The waiters, the next one first. At most 1000 are listed, with at most 1 MiB of their metadata.
    pub waiters: Vec<WaiterInfo>,
    /// The number of waiters.
    pub waiter_count: u64,
    /// The present or last run, if the name is that of a scheduled job.
    pub last_run: Option<RunInfo>,
}

impl NameReport {
    pub(crate) fn new(table: &LeaseTable, name: &Name) -> Self {
        // With the longest metadata, a full page of both would not fit into a frame.
        let mut room = WAITER_METADATA_BYTES_MAX;
        let waiters = table.waiters(name).zip(1..).take(PAGE_MAX).map(|(waiter, position)| {
            let mut info = WaiterInfo::new(&waiter, position);
            match room.checked_sub(info.metadata.len()) {
                Some(left) => room = left,
                None => info.metadata.clear(),
            }
            info
        });
        Self {
            name: name.clone(),
            holders: table.holders(name).take(PAGE_MAX).map(|view| view.info()).collect(),
            holder_count: table.holder_count(name) as u64,
            lock_delay: table.lock_delay(name),
            waiters: waiters.collect(),
            waiter_count: table.waiter_count(name) as u64,
            last_run: table.last_run(name),
        }
    }
}
