//! Opens a journal for tests, and writes and reads whole snapshots.

use std::{
    io::{self, Read as _},
    path::Path,
    sync::Arc,
};

use bytes::Bytes;

use super::{DataDir, DiskJournal, LogSettings, RecoveredState, StorageError, StoredSnapshot, WriteSnapshot};
use crate::types::{AgentName, NodeId};

/// Opens a data directory and its journal.
pub(crate) fn open_journal(
    path: &Path,
    settings: LogSettings,
) -> Result<(DiskJournal, RecoveredState), StorageError> {
    let data_dir = Arc::new(DataDir::open(path)?);
    let agent = AgentName::new("test").map_err(|error| StorageError::corrupted(path, error.to_string()))?;
    let _ = data_dir.load_or_create_identity(NodeId::from_bits(7), &agent)?;
    DiskJournal::open_with(&data_dir, settings)
}

/// Writes a snapshot with this content.
pub(crate) fn write_all(content: Bytes) -> WriteSnapshot {
    Box::new(move |output| output.write_all(&content))
}

/// Reads a snapshot, as (meta, content).
pub(crate) fn read_all(snapshot: &StoredSnapshot) -> io::Result<(Bytes, Bytes)> {
    let mut content = Vec::new();
    snapshot.read()?.read_to_end(&mut content)?;
    Ok((snapshot.meta.clone(), content.into()))
}
