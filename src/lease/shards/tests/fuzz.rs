//! The metadata of shard workers, in the fuzz target `texts` (feature `test-support`).

use super::{metadata::WorkerMetadata, status::Status};
use crate::types::AgentName;

/// Any client can write the metadata of a lease. It is ignored, or it stays the same when a worker writes it again.
pub(crate) fn worker_metadata(bytes: &[u8]) {
    let Ok(agent) = AgentName::new("agent-a") else { return };
    let Some(worker) = WorkerMetadata::decode(&agent, bytes) else { return };
    let encoded = worker.encode();
    assert_eq!(WorkerMetadata::decode(&agent, encoded.as_bytes()).as_ref(), Some(&worker));

    if let Some(status) = Status::decode(bytes, worker.count) {
        assert_eq!(Status::decode(status.encode(&encoded).as_bytes(), worker.count), Some(status));
    }
}
