//! Tests, golden files and fuzz targets of the adapter to openraft.

#[cfg(test)]
mod consensus;
#[cfg(feature = "test-support")]
pub(crate) mod fuzz;
#[cfg(test)]
mod goldens;
#[cfg(test)]
mod network;
#[cfg(test)]
mod pipeline;
#[cfg(test)]
mod runtime_adapter;

use openraft::raft::AppendEntriesRequest;
use serde::{Deserialize, Serialize};

use super::types::Types;

/// An append request that tests and the fuzzer can compare. openraft's type does not implement `PartialEq`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
struct ComparableAppend(AppendEntriesRequest<Types>);

impl PartialEq for ComparableAppend {
    fn eq(&self, other: &Self) -> bool {
        let AppendEntriesRequest { vote, prev_log_id, entries, leader_commit } = &self.0;
        (vote, prev_log_id, entries, leader_commit)
            == (&other.0.vote, &other.0.prev_log_id, &other.0.entries, &other.0.leader_commit)
    }
}
