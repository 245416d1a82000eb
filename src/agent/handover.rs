//! A leader that is much slower than a healthy majority hands over.
//!
//! The measure is the [commit time](Consensus::commit_time): that of the leader, and the one that each other voter would have. The
//! disks of an idle cluster say nothing, so the leader first commits an entry without effect. The successor then has a majority
//! that has just synced.
//!
//! The leadership doesn't go back and forth: the successor must be several times faster, and keeps it for a while.

use std::time::Duration;

use super::context::NodeContext;
use crate::{
    config::timers::ANSWER_TIME_MAX,
    raft::Consensus,
    runtime::{self, clock},
    state_machine::{Command, Entry},
    types::NodeId,
};

/// A successor must be this many times faster.
const FACTOR: u32 = 4;
/// And that in this many looks in a row.
const LOOKS: u32 = 5;
const LOOK_PAUSE: Duration = Duration::from_millis(500);
/// No leader hands over for this long after the last transfer.
const HOLD_OFF: Duration = Duration::from_secs(60);

/// Runs until the node stops.
pub(super) async fn run(context: NodeContext) {
    let NodeContext { consensus, .. } = &context;
    let mut leadership = consensus.watch_leadership();
    let mut looks = 0;
    while leadership.wait_for(|now| now.is_leader).await {
        runtime::sleep(LOOK_PAUSE).await;
        looks = if faster_voter(consensus).is_some() { looks + 1 } else { 0 };
        if looks < LOOKS {
            continue;
        }
        looks = 0;
        let Some((successor, theirs)) = confirm_after_sync(consensus).await else { continue };
        tracing::warn!(
            to = consensus.agent_of(successor),
            own_commit = ?consensus.commit_time().unwrap_or_default(),
            own_disk = ?consensus.disk_delay().expected(),
            their_commit = ?theirs,
            "this leader is much slower than the other voters, and hands over"
        );
        consensus.transfer_leadership_to(successor).await;
        runtime::sleep(ANSWER_TIME_MAX).await;
    }
}

/// The fastest of the other voters, with its commit time, if this leader should make room for it.
fn faster_voter(consensus: &Consensus) -> Option<(NodeId, Duration)> {
    if !consensus.commits_slowly()
        || !consensus.has_recent_quorum_ack()
        || consensus.time_since_transfer() < HOLD_OFF
    {
        return None;
    }
    let own = consensus.commit_time()?;
    let commit_time = |voter| Some((voter, consensus.peer_delay(voter)?.commit_time?));
    let fastest = consensus.other_voters().into_iter().filter_map(commit_time).min_by_key(|(_, time)| *time);
    // Among voters that are all slow, an election costs more than the difference between them.
    fastest.filter(|(_, theirs)| !consensus.is_slow_commit(*theirs) && theirs.saturating_mul(FACTOR) <= own)
}

/// Commits an entry, and looks again when the voters have reported how long it took them.
async fn confirm_after_sync(consensus: &Consensus) -> Option<(NodeId, Duration)> {
    let term = consensus.leadership().term;
    let entry =
        Entry { wall_unix_ms: clock::wall_unix_ms(), command: Command::Expire { term, targets: Vec::new() } };
    let (_, index_before) = consensus.replication();
    runtime::timeout(ANSWER_TIME_MAX, consensus.propose_in(term, entry)).await.ok()?.ok()?;
    runtime::sleep(2 * LOOK_PAUSE + consensus.round_trip()).await;
    let ((replication, _), membership) = (consensus.replication(), consensus.membership());
    let has_synced =
        |voter: &NodeId| replication.get(voter).is_some_and(|it| it.matched_index > index_before);
    let others = consensus.other_voters();
    let is_majority = 2 * others.iter().filter(|voter| has_synced(voter)).count() > others.len() + 1;
    let is_settled = membership.is_committed && !membership.is_joint && consensus.leadership().term == term;
    faster_voter(consensus).filter(|(successor, _)| is_majority && is_settled && has_synced(successor))
}
