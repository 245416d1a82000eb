//! [`Origin`]: the facts about a cluster's past that rules L12 and L13 need after all its agents have restarted.

use serde::{Deserialize, Serialize};

use super::{LeaseTable, SLOTS_VERSION};
use crate::codec::Since;

/// The format version from which a table has an origin, and a further `Bootstrap` raises its tokens.
pub(crate) const ORIGIN_VERSION: u8 = 6;

/// See the module's documentation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origin {
    /// Whether the cluster was formed with this version or a later one (`src/agent/fleet/ttl_limit.rs`).
    pub(crate) has_default_limit: bool,
    /// Whether it has had a member in memory that could vote. Nothing reads this, but the replicas of release 0.3.0 store
    /// it, and must be equal to ours.
    pub(crate) has_had_memory: bool,
    /// The table may lack the runs of the slots that began up to this time (`slots.rs`).
    #[serde(with = "Since::<SLOTS_VERSION>")]
    pub(crate) slot_horizon_unix_ms: u64,
}

impl LeaseTable {
    pub(crate) fn origin(&self) -> Origin {
        self.origin
    }

    /// The membership has a member in memory that may vote.
    pub(crate) fn note_member_in_memory(&mut self) {
        self.origin.has_had_memory |= self.version >= ORIGIN_VERSION;
    }
}
