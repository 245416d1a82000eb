//! Converts the commands and the snapshot of the lease table. No I/O here.
//!
//! As in `raft_state.rs`, each type decodes format 3 and encodes format 1, unless its name begins with `Old` or `New`.
//! `src/state_machine/` describes the fields, and the frame of a snapshot, which both formats share.

use bytes::{Buf as _, Bytes};
use serde::{Deserialize, Serialize};

use super::{FORMAT_1, decode_old, encode_new};
use crate::{
    storage::verify_checksum,
    types::{AgentName, LeaseId, Mode, Name, NodeId, Token},
};

/// The memory budget of a migrated cluster. Format 3 allows a million leases and waiters, and each counts at most 5,760
/// bytes.
pub(super) const BUDGET_BYTES: u64 = 6 << 30;
/// The index of the log entry that sets it.
pub(super) const BUDGET_INDEX: u64 = 1;
pub(super) const SNAPSHOT_MAGIC: &[u8] = b"LHTABLE\n";

#[derive(Serialize, Deserialize)]
pub(super) struct Proposal {
    wall_unix_ms: u64,
    command: Command,
}

impl Proposal {
    pub(super) fn set_memory_budget() -> Self {
        Self { wall_unix_ms: 0, command: Command::SetMemoryBudget { bytes: BUDGET_BYTES, seen: 0 } }
    }
}

#[derive(Serialize, Deserialize)]
enum Command {
    Bootstrap {
        tokens_above: Token,
    },
    Acquire {
        name: Name,
        lease_id: LeaseId,
        owner: Owner,
        ttl_ms: u64,
        wait: bool,
        metadata: Bytes,
        seen: u64,
        options: Options,
    },
    Release {
        lease_id: LeaseId,
        #[serde(skip_deserializing)]
        exit_code: Option<i32>,
    },
    Cancel {
        lease_id: LeaseId,
    },
    Expire {
        term: u64,
        targets: Vec<(LeaseId, Option<Token>)>,
    },
    Transfer {
        lease_id: LeaseId,
        to: TransferTo,
        attempt: u64,
    },
    Revoke {
        name: Name,
        token: Token,
        revocation: Revocation,
    },
    /// Format 3 defines a batch of commands at this position, which its program never proposes.
    #[serde(skip_deserializing)]
    SetMemoryBudget {
        bytes: u64,
        seen: u64,
    },
}

#[derive(Serialize, Deserialize)]
struct Owner {
    agent: AgentName,
    node: NodeId,
}

/// The last fields of an acquire, a lease and a waiter.
#[derive(Serialize, Deserialize)]
struct Options {
    mode: Mode,
    lock_delay_ms: u64,
    #[serde(skip_deserializing)]
    period_ms: u64,
    #[serde(skip_deserializing)]
    retry_failed: bool,
}

#[derive(Serialize, Deserialize)]
enum TransferTo {
    First,
    Agent(AgentName),
}

#[derive(Serialize, Deserialize)]
struct Revocation {
    by: AgentName,
    reason: String,
    successor: Option<AgentName>,
}

#[derive(Serialize, Deserialize)]
struct Lease {
    name: Name,
    lease_id: LeaseId,
    owner: Owner,
    token: Token,
    ttl_ms: u64,
    metadata: Bytes,
    granted_at_index: u64,
    granted_at_unix_ms: u64,
    revocation: Option<Revocation>,
    last_failed_transfer: u64,
    options: Options,
}

#[derive(Serialize, Deserialize)]
struct LockDelay {
    name: Name,
    lease_id: LeaseId,
    owner: Owner,
    token: Token,
    delay_ms: u64,
    started_at_index: u64,
    key: Token,
    revocation: Option<Revocation>,
}

#[derive(Serialize, Deserialize)]
struct Waiter {
    name: Name,
    lease_id: LeaseId,
    owner: Owner,
    ttl_ms: u64,
    metadata: Bytes,
    queued_at_index: u64,
    options: Options,
}

#[derive(Serialize, Deserialize)]
struct EndedId {
    index: u64,
    lease_id: LeaseId,
    /// The position of the variant, which is the same in both formats.
    final_state: u32,
}

#[derive(Deserialize)]
enum OldRecord {
    Header {
        applied: u64,
        last_token: Option<Token>,
        horizon: u64,
        leases: u64,
        waiters: u64,
        ended_ids: u64,
        lock_delays: u64,
    },
    Leases(Vec<Lease>),
    Waiters(Vec<Waiter>),
    EndedIds(Vec<EndedId>),
    LockDelays(Vec<LockDelay>),
}

#[derive(Serialize)]
enum NewRecord {
    Header {
        applied: u64,
        last_token: Option<Token>,
        horizon: u64,
        leases: u64,
        lock_delays: u64,
        waiters: u64,
        ended_ids: u64,
        runs: u64,
        budget_bytes: u64,
        budget_set_at_index: u64,
        version: u8,
    },
    Leases(Vec<Lease>),
    LockDelays(Vec<LockDelay>),
    Waiters(Vec<Waiter>),
    EndedIds(Vec<EndedId>),
}

impl From<OldRecord> for NewRecord {
    fn from(old: OldRecord) -> Self {
        match old {
            OldRecord::Header { applied, last_token, horizon, leases, waiters, ended_ids, lock_delays } => {
                Self::Header {
                    applied,
                    last_token,
                    horizon,
                    leases,
                    lock_delays,
                    waiters,
                    ended_ids,
                    runs: 0,
                    budget_bytes: BUDGET_BYTES,
                    budget_set_at_index: BUDGET_INDEX,
                    version: FORMAT_1,
                }
            }
            OldRecord::Leases(leases) => Self::Leases(leases),
            OldRecord::Waiters(waiters) => Self::Waiters(waiters),
            OldRecord::EndedIds(ids) => Self::EndedIds(ids),
            OldRecord::LockDelays(delays) => Self::LockDelays(delays),
        }
    }
}

/// Converts the table in a snapshot, record by record. The error describes the damage.
pub(super) fn convert_snapshot(old: &[u8]) -> Result<Bytes, String> {
    let malformed = || "the lease table in its snapshot is malformed".to_owned();
    let content = verify_checksum(old).map_err(|_| malformed())?;
    let mut rest = content.strip_prefix(SNAPSHOT_MAGIC).ok_or_else(malformed)?;
    let mut new = SNAPSHOT_MAGIC.to_vec();
    while !rest.is_empty() {
        let length = rest.try_get_u32_le().map_err(|_| malformed())?;
        let record = rest.split_off(..length as usize).ok_or_else(malformed)?;
        let record: OldRecord = decode_old("a record of its snapshot", record)?;
        let record = encode_new(&NewRecord::from(record));
        // The decoder has refused a record that comes near 4 GiB.
        new.extend_from_slice(&(record.len() as u32).to_le_bytes());
        new.extend_from_slice(&record);
    }
    new.extend_from_slice(&crc32fast::hash(&new).to_le_bytes());
    Ok(new.into())
}
