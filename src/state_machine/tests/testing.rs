//! Methods of the lease table that only tests and the fuzzer use.

use std::sync::Arc;

#[cfg(test)]
use super::Owner;
use super::{Acquire, AcquireParams, LeaseTable, TableLimits, Tombstones, snapshot::SnapshotError};
#[cfg(test)]
use crate::types::{AgentName, LeaseId, Mode, Name, NodeId};

impl Acquire {
    /// The same name and lease id with other parameters.
    pub(crate) fn with(self, change: impl FnOnce(AcquireParams) -> AcquireParams) -> Self {
        Self { params: Arc::new(change(Arc::unwrap_or_clone(self.params))), ..self }
    }

    /// An exclusive acquire of 10 s, which waits. Tests change the other fields.
    #[cfg(test)]
    pub(crate) fn sample(name: &str, lease_id: u128, agent: &str) -> Self {
        Acquire {
            name: Name::new(name).unwrap(),
            lease_id: LeaseId::from_bits(lease_id),
            params: AcquireParams {
                owner: Owner { agent: AgentName::new(agent).unwrap(), node: NodeId::from_bits(1) },
                ttl_ms: 10_000,
                wait: true,
                metadata: bytes::Bytes::new(),
                seen: 0,
                mode: Mode::Exclusive,
                lock_delay_ms: 0,
                period_ms: 0,
                retry_failed: false,
                late_ms: 0,
                needs_durable_voters: false,
                unused_lease_id: None,
                slot: None,
                watchdog: None,
                set: None,
                program: None,
            }
            .into(),
        }
    }
}

impl LeaseTable {
    /// A table with small limits, so that a test can reach them.
    pub(super) fn with_limits(limits: TableLimits) -> Self {
        Self { tombstones: Tombstones::new(limits.ended_ids), limits, ..Self::default() }
    }

    /// A table that remembers this many ended lease ids.
    #[cfg(test)]
    pub(crate) fn with_ended_ids_max(ended_ids: usize) -> Self {
        Self::with_limits(TableLimits { ended_ids, ..TableLimits::default() })
    }

    /// The ended lease ids that are remembered, with the index at which each ended, the oldest first.
    #[cfg(test)]
    pub(crate) fn ended_ids(&self) -> impl Iterator<Item = (u64, LeaseId)> + '_ {
        self.tombstones.iter().map(|(index, id, _)| (index, id))
    }

    /// Restores a table from a whole snapshot.
    pub(crate) fn restore(bytes: &[u8]) -> Result<Self, SnapshotError> {
        Self::read(&mut &*bytes)
    }

    /// The table refuses an acquire with a smaller `seen` index, unless it knows the lease id.
    pub(crate) fn horizon(&self) -> u64 {
        self.tombstones.horizon()
    }
}
