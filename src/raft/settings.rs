//! openraft's settings.

use openraft::{Config, ConfigError, SnapshotPolicy};

use crate::{
    config::{Timing, timers::ANSWER_TIME_MAX},
    types::{floor_ms, limits::ENTRIES_PER_APPEND_MAX},
};

/// When a snapshot replaces log entries. An entry with several commands [counts more](super::log::Log::length_between).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Compaction {
    /// The number of entries between two snapshots.
    pub(crate) entries: u64,
    /// The size of the entries between two snapshots, in bytes. The limit that is reached first counts.
    pub(crate) bytes: usize,
    /// The number of entries that stay in the log before a snapshot, for followers that lag a little.
    pub(crate) kept: u64,
}

impl Default for Compaction {
    fn default() -> Self {
        Self { entries: 20_000, bytes: 64 * 1024 * 1024, kept: 2_000 }
    }
}

pub(super) fn openraft_config(timing: &Timing, compaction: Compaction) -> Result<Config, ConfigError> {
    let answer_ms = floor_ms(ANSWER_TIME_MAX.max(timing.election_timeout_max));
    let config = Config {
        cluster_name: "leasehold".to_owned(),
        heartbeat_interval: floor_ms(timing.heartbeat),
        // `timer.rs` says when a heartbeat is due.
        enable_tick: false,
        // `elections/` starts the elections. So these times only say how long openraft waits for an answer, and they must differ.
        enable_elect: false,
        election_timeout_min: answer_ms + 1,
        election_timeout_max: answer_ms + 2,
        install_snapshot_timeout: floor_ms(timing.election_timeout_max * 20),
        max_payload_entries: ENTRIES_PER_APPEND_MAX,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(compaction.entries),
        max_in_snapshot_log_to_keep: compaction.kept,
        replication_lag_threshold: compaction.entries + compaction.kept,
        // 1,000 by default.
        purge_batch_size: compaction.entries / 20,
        // Followers receive an entry while the leader still writes it to its own disk. This needs entries that are
        // readable before `append` returns.
        broadcast_submitted_on_append: Some(true),
        // Otherwise a restarted leader would start an election at once, without a pre-vote, and depose its successor.
        enable_leader_restore: Some(false),
        backoff: Some("20ms 40ms 80ms ...400ms".to_owned()),
        ..Config::default()
    };
    config.validate()
}
