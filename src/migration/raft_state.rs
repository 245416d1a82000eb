//! Converts votes, log entries, memberships and the bootstrap plan. No I/O here.
//!
//! Both formats are fixed for ever, so this folder has its own types, and a change of the program's types doesn't affect
//! it. Each type *decodes format 3 and encodes format 1*: a field with `skip_deserializing` exists only in format 1.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{
    FORMAT_1, decode_old, encode_new,
    lease_table::{self, BUDGET_INDEX, Proposal},
    old_files::OldJournal,
};
use crate::{
    storage::RecoveredState,
    types::{ClusterId, NodeId},
};

#[derive(Serialize, Deserialize)]
struct Vote {
    term: u64,
    voted_for: Option<NodeId>,
    is_committed: bool,
}

#[derive(Serialize, Deserialize)]
struct LogId {
    term: u64,
    index: u64,
}

#[derive(Serialize, Deserialize)]
struct Entry {
    log_id: LogId,
    payload: Payload,
}

#[derive(Serialize, Deserialize)]
enum Payload {
    Blank,
    Normal(Proposal),
    Membership(Membership),
}

#[derive(Serialize, Deserialize)]
struct Membership {
    /// Two sets during a change of voters.
    voters: Vec<BTreeSet<NodeId>>,
    members: BTreeMap<NodeId, Member>,
}

/// Each agent registers the true values of the new fields when it starts.
#[derive(Serialize, Deserialize)]
struct Member {
    agent: String,
    address: String,
    learner_only: bool,
    #[serde(skip_deserializing)]
    in_memory: bool,
    #[serde(skip_deserializing)]
    start_number: u64,
    #[serde(skip_deserializing, default = "format_1")]
    version: u8,
}

fn format_1() -> u8 {
    FORMAT_1
}

#[derive(Serialize, Deserialize)]
struct SnapshotMeta {
    last_log_id: Option<LogId>,
    membership_log_id: Option<LogId>,
    membership: Membership,
    /// Always empty.
    snapshot_id: String,
}

#[derive(Serialize, Deserialize)]
struct BootstrapPlan {
    cluster: ClusterId,
    created_unix_ms: u64,
    coordinator: NodeId,
    members: BTreeMap<NodeId, Member>,
    #[serde(skip_deserializing)]
    missing: Vec<String>,
}

/// The description of a snapshot, and its table.
type Snapshot = (Bytes, Bytes);

/// Converts the plan that a founder has promised to join. It is empty for other members.
pub(super) fn convert_plan(old: &[u8]) -> Result<Bytes, String> {
    if old.is_empty() { Ok(Bytes::new()) } else { convert::<BootstrapPlan>("its bootstrap plan", old) }
}

/// Returns the converted journal without its snapshot, and the snapshot. The error describes the damage.
pub(super) fn convert_journal(old: OldJournal) -> Result<(RecoveredState, Option<Snapshot>), String> {
    let OldJournal { head, entries, snapshot } = old;
    let purged = |(index, id): (u64, Bytes)| convert::<LogId>("the purge mark", &id).map(|id| (index, id));
    let entry = |(index, entry): (u64, Bytes)| convert_entry(index, &entry).map(|entry| (index, entry));
    let state = RecoveredState {
        vote: head.vote.map(|vote| convert::<Vote>("the vote", &vote)).transpose()?,
        committed: head.committed.map(|id| convert::<LogId>("the commit mark", &id)).transpose()?,
        purged: head.purged.map(purged).transpose()?,
        entries: entries.into_iter().map(entry).collect::<Result<_, _>>()?,
        snapshot: None,
    };
    let Some((meta, table)) = snapshot else { return Ok((state, None)) };
    let meta = convert::<SnapshotMeta>("the snapshot's description", &meta)?;
    Ok((state, Some((meta, lease_table::convert_snapshot(&table)?))))
}

fn convert_entry(index: u64, old: &[u8]) -> Result<Bytes, String> {
    let mut entry: Entry = decode_old(&format!("log entry {index}"), old)?;
    if entry.log_id.index != index {
        return Err(format!("log entry {} is stored under index {index}", entry.log_id.index));
    }
    if index == BUDGET_INDEX {
        if !matches!(entry.payload, Payload::Blank) {
            return Err(format!("log entry {index} is not the blank entry of the first leader"));
        }
        entry.payload = Payload::Normal(Proposal::set_memory_budget());
    }
    Ok(encode_new(&entry))
}

fn convert<T: Serialize + DeserializeOwned>(what: &str, old: &[u8]) -> Result<Bytes, String> {
    decode_old::<T>(what, old).map(|value| encode_new(&value))
}
