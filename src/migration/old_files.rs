//! Reads the files of a data directory of format 3. It refuses the damage that their own program refuses.
//!
//! ```text
//! identity                "leasehld", encoded value, crc32
//! log/db, log/conf        sled: the tree "log" has the entries (old_log.rs), the tree "meta" has the head and its crc32
//! log/acknowledged        the number of the last acknowledged head, encoded as version, u64, crc32
//! snapshots/snapshot-N    "leasesnp", version, length of the description u32, length of the table u64, crc32 of all
//!                         others, description, table                                            (all little endian)
//! ```

use std::{fs, io, path::Path};

use bytes::{Buf as _, Bytes};
use serde::Deserialize;

use super::{decode_old, old_log, raft_state};
use crate::{
    storage::{
        self, StorageError, StoredIdentity,
        format_3::{FORMAT_3, RECOVERED_CONTENT},
        verify_checksum,
    },
    types::{AgentName, ClusterId, NodeId},
};

pub(super) const IDENTITY: &str = "identity";
const SNAPSHOT_PREFIX: &str = "snapshot-";

#[derive(Deserialize)]
pub(super) struct Identity {
    node_id: NodeId,
    cluster_id: Option<ClusterId>,
    agent: AgentName,
    bootstrap_plan: Bytes,
    log_created: bool,
}

/// Which entries of the log count, and the other small values of a member.
#[derive(Default, Deserialize)]
pub(super) struct Head {
    /// Each head has a larger number than the one before.
    pub(super) number: u64,
    pub(super) first_index: u64,
    pub(super) end_index: u64,
    /// The checksum of all entries, after the last one.
    pub(super) chain: u32,
    pub(super) purged: Option<(u64, Bytes)>,
    pub(super) vote: Option<Bytes>,
    pub(super) committed: Option<Bytes>,
    /// The number of the newest acknowledged snapshot; 0 if there is none.
    pub(super) snapshot_number: u64,
}

/// The content of a journal. All values are still encoded in format 3.
#[derive(Default)]
pub(super) struct OldJournal {
    pub(super) head: Head,
    pub(super) entries: Vec<(u64, Bytes)>,
    /// The description of the newest snapshot, and its table.
    pub(super) snapshot: Option<(Bytes, Bytes)>,
}

/// Finishes a disaster recovery that was committed and then interrupted, as the old program would at its next start.
pub(super) fn finish_recovery(data_dir: &Path) -> Result<(), StorageError> {
    let committed = data_dir.join(RECOVERED_CONTENT);
    if !committed.join(IDENTITY).try_exists().map_err(StorageError::io("examine", &committed))? {
        return Ok(());
    }
    let (identity, has_log) = read_identity(&committed)?;
    let generation = identity.cluster_id.map_or(0, ClusterId::generation);
    let old_content = data_dir.join(format!("before-generation-{generation}"));
    storage::move_into_place(data_dir, &committed, &old_content, has_log, &mut |_| Ok(()))
}

/// Returns the converted identity, and whether the member has a log. It has none if its first start was interrupted.
pub(super) fn read_identity(data_dir: &Path) -> Result<(StoredIdentity, bool), StorageError> {
    let path = data_dir.join(IDENTITY);
    let bytes = read(&path, "it says which member the directory belongs to")?;
    let decode = || {
        let body = verify_checksum(&bytes)?.strip_prefix(b"leasehld");
        let Identity { node_id, cluster_id, agent, bootstrap_plan, log_created } =
            decode_old("its content", body.ok_or("it does not start like an identity file")?)?;
        let bootstrap_plan = raft_state::convert_plan(&bootstrap_plan)?;
        Ok::<_, String>((StoredIdentity { node_id, cluster_id, agent, bootstrap_plan }, log_created))
    };
    decode().map_err(|detail| StorageError::corrupted(&path, detail))
}

/// Reads the log and the snapshot. Creates the directory `scratch`, which the caller removes.
pub(super) fn read_journal(data_dir: &Path, scratch: &Path) -> Result<OldJournal, StorageError> {
    let log_dir = data_dir.join("log");
    let acknowledged = read_acknowledged(&log_dir.join("acknowledged"))?;
    let [records, meta] = storage::read_trees(&log_dir, scratch, ["log", "meta"])?;
    let decode = || {
        let (_, head) = meta.iter().find(|(key, _)| key == b"head").ok_or("its head record is missing")?;
        let head: Head = decode_old("its head record", verify_checksum(head)?)?;
        // sled skips damaged parts of its file, and returns an older state.
        if head.number < acknowledged {
            let found = head.number;
            return Err(format!("{acknowledged} writes were acknowledged, and it has only {found}"));
        }
        let entries = old_log::read_entries(&records, &head)?;
        Ok((head, entries))
    };
    let (head, entries) = decode().map_err(|detail| StorageError::corrupted(&log_dir.join("db"), detail))?;
    let snapshot = read_snapshot(&data_dir.join("snapshots"), head.snapshot_number)?;
    Ok(OldJournal { head, entries, snapshot })
}

fn read_acknowledged(path: &Path) -> Result<u64, StorageError> {
    let bytes = read(path, "it is a part of this member's log")?;
    let content = verify_checksum(&bytes).map_err(|detail| StorageError::corrupted(path, detail))?;
    let number = content.strip_prefix(&[FORMAT_3]).and_then(|number| number.try_into().ok());
    let malformed = || StorageError::corrupted(path, format!("it is not a number in format {FORMAT_3}"));
    number.map(u64::from_le_bytes).ok_or_else(malformed)
}

/// Reads the newest snapshot. After a crash, it may be newer than the acknowledged one.
fn read_snapshot(dir: &Path, acknowledged: u64) -> Result<Option<(Bytes, Bytes)>, StorageError> {
    let mut newest = acknowledged;
    let files = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        files => Some(files.map_err(StorageError::io("list", dir))?),
    };
    for file in files.into_iter().flatten() {
        let name = file.map_err(StorageError::io("list", dir))?.file_name();
        let digits = name.to_str().and_then(|name| name.strip_prefix(SNAPSHOT_PREFIX));
        newest = newest.max(digits.and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or(0));
    }
    if newest == 0 {
        return Ok(None);
    }
    let path = dir.join(format!("{SNAPSHOT_PREFIX}{newest:016x}"));
    let bytes = read(&path, "it contained the effect of the purged log entries")?;
    split_snapshot(&bytes).map(Some).ok_or_else(|| {
        StorageError::corrupted(&path, "its header, its length or its checksum does not match its content")
    })
}

/// The description and the table in a snapshot file. `None` if it is damaged.
pub(super) fn split_snapshot(file: &Bytes) -> Option<(Bytes, Bytes)> {
    let mut rest = file.strip_prefix(b"leasesnp")?.strip_prefix(&[FORMAT_3])?;
    let (meta_bytes, table_bytes) = (rest.try_get_u32_le().ok()?, rest.try_get_u64_le().ok()?);
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&file[..file.len() - rest.len()]);
    let checksum = rest.try_get_u32_le().ok()?;
    hasher.update(rest);
    let (meta, table) = rest.split_at_checked(meta_bytes as usize)?;
    let is_intact = table.len() as u64 == table_bytes && hasher.finalize() == checksum;
    is_intact.then(|| (file.slice_ref(meta), file.slice_ref(table)))
}

/// Reads a file that must exist. `content` says what is lost without it.
fn read(path: &Path, content: &str) -> Result<Bytes, StorageError> {
    fs::read(path).map(Bytes::from).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => StorageError::missing(path, content),
        _ => StorageError::io("read", path)(error),
    })
}
