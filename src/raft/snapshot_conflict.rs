//! Finds the entries of a log that contradict a snapshot. They were never committed.
//!
//! openraft 0.10.2 doesn't look for them at a start. So after a crash between saving a snapshot and cutting the log, it would refuse to
//! start, or keep them. When it installs a snapshot, they can fail its debug assertions. So this library cuts them first, in both cases.

use super::types::LogId;

/// The index from which the log certainly differs from the history that ends with `snapshot`. `id_at` reads the log, which ends with
/// `last`.
pub(super) fn first_conflict(
    snapshot: LogId,
    last: Option<LogId>,
    id_at: impl Fn(u64) -> Option<LogId>,
) -> Option<u64> {
    // Terms never fall, so that history has no entry of a later term than its last one.
    let is_later = |id: &LogId| id.committed_leader_id() > snapshot.committed_leader_id();
    let covered = (0..=snapshot.index.min(last?.index)).rev().map_while(&id_at);
    let first_later = covered.take_while(is_later).last();

    let other_end = id_at(snapshot.index).filter(|id| *id != snapshot);
    first_later.or(other_end).map(|id| id.index)
}
