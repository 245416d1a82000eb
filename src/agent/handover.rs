//! A leader hands over if it is much slower than a healthy majority, if its slow links flap, or if its state machine hangs.
//!
//! The measure of slowness is the [commit time](Consensus::commit_time): that of the leader, and the one that each other voter would have. The
//! disks of an idle cluster say nothing, so the leader first commits an entry without effect. The successor then has a majority
//! that has just synced.
//!
//! The leadership doesn't go back and forth: the successor must be several times faster, and keeps it for a while.
//!
//! A leader whose links flap can't wait for such an entry (`src/raft/elections/peers.rs`). Its request to take over may be lost, too.
//! It has fallen silent then, and the others elect a leader.
//!
//! A state machine waits for the disk when the format version rises. Its leader then still commits, but can answer no request.
//!
//! `handover/reasons.rs` decides whether there is a reason. This file measures, confirms the reason, and hands over.

mod reasons;

use std::{collections::BTreeSet, time::Duration};

use self::reasons::{Look, Reason, ReasonDetector};
use super::context::NodeContext;
use crate::{
    config::timers::ANSWER_TIME_MAX,
    raft::Consensus,
    runtime::{self, Stopwatch, clock},
    state_machine::{Command, Entry},
    types::NodeId,
};

/// A successor must be this many times faster.
const FACTOR: u32 = 4;
const LOOK_PAUSE: Duration = Duration::from_millis(500);
/// The longest pause while nothing is slow. With the default timing, a heartbeat ends it after [`LOOK_PAUSE`].
const ROUTINE_PAUSE_MAX: Duration = Duration::from_millis(550);
const SYNC_LOOK_PAUSE: Duration = Duration::from_millis(100);
/// No slow leader hands over for this long after the last transfer.
const HOLD_OFF: Duration = Duration::from_secs(60);

/// Runs until the node stops.
pub(super) async fn run(context: NodeContext) {
    let NodeContext { consensus, .. } = &context;
    let mut leadership = consensus.watch_leadership();
    let mut detector = ReasonDetector::default();
    let running = Stopwatch::start();

    while leadership.wait_for(|now| now.is_leader).await {
        // The looks in a row measure a time, so their pauses must not end early.
        if detector.is_counting_slow_looks() {
            runtime::sleep(LOOK_PAUSE).await;
        } else {
            consensus.pause_between_checks(ROUTINE_PAUSE_MAX).await;
        }

        let look = look(&context);
        match detector.decide(running.elapsed(), &look) {
            Some(Reason::StateMachineHangs) => hand_over_if_still_at(look.applied, &context).await,
            Some(Reason::LinksFlap { successor }) => hand_over_for_flapping(consensus, successor).await,
            Some(Reason::MuchSlower) => hand_over_if_still_slower(consensus).await,
            None => {}
        }
    }
}

fn look(NodeContext { consensus, replica, .. }: &NodeContext) -> Look {
    // In its own statement, so that the table is not locked during the other calls.
    let applied = replica.read().index();
    Look {
        applied,
        has_unapplied: consensus.unapplied_commands() > 0,
        commit_delay: consensus.commit_delay(),
        successor_if_flapping: consensus.successor_if_flapping().filter(|_| may_hand_over(consensus)),
        has_faster_voter: faster_voter(consensus).is_some(),
    }
}

/// Whether this leader is slow, and has not just taken over.
fn may_hand_over(consensus: &Consensus) -> bool {
    consensus.commits_slowly() && consensus.time_since_transfer() >= HOLD_OFF
}

/// The fastest of the other voters, with its commit time, if this leader should make room for it.
fn faster_voter(consensus: &Consensus) -> Option<(NodeId, Duration)> {
    if !may_hand_over(consensus) || !consensus.has_recent_quorum_ack() {
        return None;
    }
    let own = consensus.commit_time()?;
    let commit_time = |voter| Some((voter, consensus.peer_delay(voter)?.commit_time?));
    let fastest = consensus.other_voters().into_iter().filter_map(commit_time).min_by_key(|(_, time)| *time);
    // Among voters that are all slow, an election costs more than the difference between them.
    fastest.filter(|(_, theirs)| !consensus.is_slow_commit(*theirs) && theirs.saturating_mul(FACTOR) <= own)
}

async fn hand_over_for_flapping(consensus: &Consensus, successor: NodeId) {
    tracing::warn!(
        to = consensus.agent_of(successor),
        "this leader loses most messages to the other voters, and hands over; check its network"
    );
    hand_over_to(consensus, successor).await;
}

async fn hand_over_if_still_slower(consensus: &Consensus) {
    let Some((successor, theirs)) = confirm_after_sync(consensus).await else { return };
    tracing::warn!(
        to = consensus.agent_of(successor),
        own_commit = ?consensus.commit_time().unwrap_or_default(),
        own_disk = ?consensus.disk_delay().expected(),
        their_commit = ?theirs,
        "this leader is much slower than the other voters, and hands over"
    );
    hand_over_to(consensus, successor).await;
}

/// Asks the successor to take over, and leaves it time for its election.
async fn hand_over_to(consensus: &Consensus, successor: NodeId) {
    consensus.transfer_leadership_to(successor).await;
    runtime::sleep(ANSWER_TIME_MAX).await;
}

/// Looks again when the voters have reported how long an entry took them.
async fn confirm_after_sync(consensus: &Consensus) -> Option<(NodeId, Duration)> {
    let synced = majority_that_syncs(consensus, 2 * LOOK_PAUSE + consensus.round_trip()).await?;
    let membership = consensus.membership();
    let is_settled = membership.is_committed && !membership.is_joint;
    faster_voter(consensus).filter(|(successor, _)| is_settled && synced.contains(successor))
}

/// If the disks of the others hang, too, nobody could be elected. This leader can then at least renew the leases.
async fn hand_over_if_still_at(applied: u64, context: &NodeContext) {
    let NodeContext { consensus, replica, settings, .. } = context;
    if majority_that_syncs(consensus, Duration::ZERO).await.is_some() && replica.read().index() == applied {
        runtime::log_limited!(
            warn,
            applied,
            "this leader can't apply committed entries, and hands over; check its disk"
        );
        consensus.transfer_leadership(settings.timing.election_timeout_max).await;
    }
}

/// Appends an entry without effect, and waits until the other voters that have stored it are a majority, and then for `linger`.
/// Returns these voters, if this node still leads.
async fn majority_that_syncs(consensus: &Consensus, linger: Duration) -> Option<BTreeSet<NodeId>> {
    let term = consensus.leadership().term;
    let (_, index_before) = consensus.replication();
    let entry = Entry {
        wall_unix_ms: clock::wall_unix_ms(),
        command: Command::Expire { term, targets: Vec::new(), causes: Vec::new() },
    };
    // Its outcome would wait for the state machine.
    let _ = runtime::timeout(SYNC_LOOK_PAUSE, consensus.propose_in(term, entry)).await;

    let majority = || majority_beyond(consensus, term, index_before);
    let has_synced = async {
        while majority().is_none() && consensus.leadership().term == term {
            runtime::sleep(SYNC_LOOK_PAUSE).await;
        }
    };
    runtime::timeout(ANSWER_TIME_MAX, has_synced).await.ok()?;

    runtime::sleep(linger).await;
    majority()
}

/// The other voters that have stored an entry after this index, if they are a majority without this node, and the term still lasts.
fn majority_beyond(consensus: &Consensus, term: u64, index: u64) -> Option<BTreeSet<NodeId>> {
    let (replication, _) = consensus.replication();
    let others = consensus.other_voters();
    let has_synced = |voter: &NodeId| replication.get(voter).is_some_and(|it| it.matched_index > index);
    let synced: BTreeSet<NodeId> = others.iter().copied().filter(has_synced).collect();

    let voters = others.len() + 1;
    if 2 * synced.len() > voters && consensus.leadership().term == term { Some(synced) } else { None }
}
