//! openraft's settings. Three of them are needed for safety; each names the test that fails without it.

use openraft::{Config, ConfigError, SnapshotPolicy};

use crate::{
    config::Timing,
    runtime::injected_bug::injected,
    types::{floor_ms, limits::ENTRIES_PER_APPEND_MAX},
};

/// When a snapshot replaces log entries.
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
    let election_max = floor_ms(timing.election_timeout_max);
    let config = Config {
        cluster_name: "leasehold".to_owned(),
        heartbeat_interval: floor_ms(timing.heartbeat),
        election_timeout_min: floor_ms(timing.election_timeout_min),
        election_timeout_max: election_max,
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
        // Safety: with openraft's default a restarted leader continues its old term, with log ids that it may have used
        // before the power loss. Acknowledged writes were lost in 10 of 60 simulated power losses.
        // Pinned by `raft::tests::consensus::restarted_leader_needs_a_new_election`.
        enable_leader_restore: Some(false),
        // Safety: a member that returns after a partition doesn't depose a healthy leader.
        // Pinned by `cluster::failures::returning_member_does_not_depose_the_leader`.
        enable_pre_vote: Some(true),
        // Safety: a leader without a quorum stops sending heartbeats, so that the others can elect a new one.
        // Pinned by `raft::tests::consensus::settings_keep_their_safe_values`.
        quorum_loss_probe_interval: Some(election_max * 2),
        backoff: "20ms 40ms 80ms ...400ms".to_owned(),
        ..Config::default()
    };
    injected!(LeaderKeepsTermOnRestart => let config = Config { enable_leader_restore: Some(true), ..config });
    config.validate()
}
