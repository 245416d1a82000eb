//! Coverage goals: situations that the seeds of a test must reach. A situation that no seed reaches is not tested.

use std::{collections::BTreeSet, time::Duration};

use crate::{
    chaos::{
        FailpointEffect,
        history::{AppliedEntry, CallRequest, CallResponse, DiskOpened, FailpointHit, History, LoggedChange},
    },
    expiry::holder::LossReason,
    rpc::ChangeKind,
    runtime::failpoint::Failpoint,
    state_machine::EndReason,
    types::{Mode, NodeId},
};

/// Whether a run reached a situation.
pub type Goal = fn(&History) -> bool;

/// All goals.
pub const COVERAGE_GOALS: [(&str, Goal); 40] = [
    ("a lease expires", |h| has_end(h, |how| *how == EndReason::Expired)),
    ("a lease is released", |h| has_end(h, |how| *how == EndReason::Released)),
    ("a lease is granted to a client that gave up", |h| has_end(h, |how| *how == EndReason::Cancelled)),
    ("a lease is transferred", |h| has_end(h, |how| *how == EndReason::Transferred)),
    ("a revoked lease ends", |h| has_end(h, |how| matches!(how, EndReason::Revoked { .. }))),
    ("a waiter is granted from the queue", |h| h.changes().any(|(_, _, changed)| changed.from_queue)),
    ("a waiter leaves the queue", |h| has_change(h, |kind| matches!(kind, ChangeKind::LeftQueue { .. }))),
    ("a name is closed by a lock delay", |h| {
        has_change(h, |kind| matches!(kind, ChangeKind::LockDelayStarted { .. }))
    }),
    ("a job has already run in its slot", |h| {
        h.calls.iter().any(|call| call.response == CallResponse::AlreadyRan)
    }),
    ("three clients wait for one name", |h| has_queue_of(h, 3)),
    ("two clients hold a shared lease", |h| held_at_the_same_time(h, Mode::Shared)),
    ("two clients hold permits of a name", |h| held_at_the_same_time(h, Mode::Permits { of: 2 })),
    ("a lease is held while the leader changes", leader_changes_during_lease),
    ("a lease expires without contact to the leader", |h| {
        has_loss(h, |r| matches!(r, LossReason::RenewalTimeout { .. }))
    }),
    ("a holder is told that its lease was revoked", |h| {
        has_loss(h, |r| matches!(r, LossReason::Revoked { .. }))
    }),
    ("a holder is told that its lease was transferred to another agent", |h| {
        has_loss(h, |r| matches!(r, LossReason::Transferred { .. }))
    }),
    ("a holder's clock jumps back", |h| has_loss(h, |r| matches!(r, LossReason::ClockWentBack { .. }))),
    ("a holder's agent stops", |h| has_loss(h, |r| matches!(r, LossReason::AgentStopped))),
    ("an operation has an unknown outcome", |h| {
        h.calls.iter().any(|call| matches!(call.response, CallResponse::Unknown(_)))
    }),
    ("a request for a lease gets no response", |h| {
        h.calls.iter().any(|call| call.response == CallResponse::Pending)
    }),
    ("a client renews its lease", |h| {
        h.calls
            .iter()
            .any(|call| matches!(call.request, CallRequest::Renew(_)) && call.response == CallResponse::Done)
    }),
    ("a fence refuses a late write", |h| h.writes.iter().any(|write| !write.admitted)),
    ("an agent catches up by a snapshot", |h| {
        h.applied.iter().any(|applied| applied.entry.is_none() && applied.index > 0)
    }),
    ("messages wait for a slow link", |h| h.link_wait_max >= Duration::from_millis(100)),
    ("an agent is restarted", |h| h.processes.iter().any(|process| process.until.is_some())),
    ("entries of three terms are applied", |h| {
        h.log.values().map(|entry| entry.term).collect::<BTreeSet<_>>().len() >= 3
    }),
    ("only the smallest possible majority is left at the end", |h| h.minimal_quorum),
    ("a watcher continues on another agent", |h| {
        h.watchers
            .iter()
            .any(|w| w.received.iter().map(|(_, agent, _)| *agent).collect::<BTreeSet<_>>().len() > 1)
    }),
    ("a process ends after it persisted something and before it responds", |h| {
        use Failpoint::{AfterAppend, AfterPurge, AfterSnapshot, AfterSync, AfterTruncation, AfterVote};
        ended_at_failpoint(
            h,
            &[AfterAppend, AfterVote, AfterTruncation, AfterPurge, AfterSnapshot, AfterSync],
        )
    }),
    ("a process ends after it applied an entry and before it responds", |h| {
        ended_at_failpoint(
            h,
            &[Failpoint::AfterApply, Failpoint::AfterInstall, Failpoint::BeforeRequestAnswer],
        )
    }),
    ("a process ends after it sent a message", |h| {
        ended_at_failpoint(h, &[Failpoint::AfterSend, Failpoint::AfterAnswer])
    }),
    ("the power is lost between a write and its sync", |h| {
        let unsynced = |hit: &FailpointHit| hit.failpoint == Failpoint::BeforeSync;
        h.failpoint_hits.iter().any(|hit| unsynced(hit) && hit.effect == FailpointEffect::PowerLoss)
    }),
    ("a member that joined becomes a voter", joined_member_votes),
    ("a learner replaces a voter", |h| {
        changes_of_voters(h).any(|(from, to)| from.len() == to.len() && from != to)
    }),
    ("a member leaves, and its lease is granted to a waiter", holder_leaves),
    ("an agent that lost its disk replaces its old member", lost_disk_replaces_member),
    ("an agent whose disk was put back to a copy comes back as a new member", copy_is_recognized),
    ("a leader leaves", |h| h.leave_attempts.iter().any(|attempt| attempt.has_left && attempt.was_leader)),
    ("a new leader completes a change of voters", |h| {
        let pairs = h.memberships.values().zip(h.memberships.values().skip(1));
        pairs.into_iter().any(|(joint, next)| joint.is_joint() && !next.is_joint() && joint.term < next.term)
    }),
    ("a new member gets a snapshot", |h| {
        let first = |opening: &DiskOpened| {
            let later = |applied: &&AppliedEntry| applied.agent == opening.agent && applied.at >= opening.at;
            h.applied.iter().find(later)
        };
        let new = h.disks_opened.iter().filter(|opening| opening.is_new && !is_bootstrap(h, &opening.node));
        new.filter_map(first).any(|applied| applied.entry.is_none() && applied.index > 0)
    }),
];

/// The goals that a run reached.
#[must_use]
pub fn reached_goals(history: &History) -> Vec<&'static str> {
    COVERAGE_GOALS.iter().filter(|(_, reached)| reached(history)).map(|(name, _)| *name).collect()
}

/// Whether the member was there when the cluster was founded.
fn is_bootstrap(history: &History, node: &NodeId) -> bool {
    history.memberships.values().next().is_some_and(|first| first.members.contains_key(node))
}

/// The voters before and after each change of the voters.
fn changes_of_voters(history: &History) -> impl Iterator<Item = (&BTreeSet<NodeId>, &BTreeSet<NodeId>)> {
    let pairs = history.memberships.values().zip(history.memberships.values().skip(1));
    let ended = pairs.filter(|(before, after)| before.is_joint() && !after.is_joint());
    ended.filter_map(|(before, after)| Some((before.voters.first()?, after.voters.first()?)))
}

fn joined_member_votes(history: &History) -> bool {
    let spare = |opening: &&DiskOpened| opening.agent >= history.founders;
    let mut joined = history.disks_opened.iter().filter(spare).map(|opening| opening.node);
    joined.any(|node| history.memberships.values().any(|membership| membership.votes(&node)))
}

fn holder_leaves(history: &History) -> bool {
    history.leave_attempts.iter().filter(|attempt| attempt.has_left).any(|attempt| {
        let name = format!("agent-{}", attempt.agent);
        let meanwhile = |at| attempt.from <= at && attempt.until.is_some_and(|until| at <= until);
        let grants_next = |changes: &[LoggedChange]| {
            let releases = |changed: &LoggedChange| match &changed.change.kind {
                ChangeKind::Ended { agent, reason: EndReason::Released, .. } => agent.as_str() == name,
                _ => false,
            };
            changes.iter().any(releases) && changes.iter().any(|changed| changed.from_queue)
        };
        history.log.values().any(|entry| meanwhile(entry.at) && grants_next(&entry.changes))
    })
}

fn lost_disk_replaces_member(history: &History) -> bool {
    history.disks_opened.iter().enumerate().filter(|(_, opening)| opening.is_new).any(|(number, new)| {
        let mut before = history.disks_opened.iter().take(number).rev();
        let Some(old) = before.find(|old| old.agent == new.agent) else { return false };
        let mut later = history.memberships.values().skip_while(|it| !it.members.contains_key(&old.node));
        later.any(|it| it.members.contains_key(&new.node) && !it.members.contains_key(&old.node))
    })
}

fn copy_is_recognized(history: &History) -> bool {
    history.disks_replaced.iter().any(|replaced| {
        let mut later = history.disks_opened.iter().filter(|opening| opening.agent == replaced.agent);
        later.any(|opening| opening.is_new && opening.at > replaced.at) && replaced.used_as.is_none()
    })
}

fn has_change(history: &History, is: impl Fn(&ChangeKind) -> bool) -> bool {
    history.changes().any(|(_, _, changed)| is(&changed.change.kind))
}

fn has_end(history: &History, is: impl Fn(&EndReason) -> bool) -> bool {
    has_change(history, |kind| matches!(kind, ChangeKind::Ended { reason, .. } if is(reason)))
}

fn has_loss(history: &History, is: impl Fn(&LossReason) -> bool) -> bool {
    history.tenures.iter().flat_map(|tenure| &tenure.reasons).any(is)
}

/// Whether a process ended at one of these failpoints.
fn ended_at_failpoint(history: &History, failpoints: &[Failpoint]) -> bool {
    history
        .failpoint_hits
        .iter()
        .any(|hit| failpoints.contains(&hit.failpoint) && !matches!(hit.effect, FailpointEffect::Delay(_)))
}

fn has_queue_of(history: &History, count: usize) -> bool {
    let mut waiting = std::collections::BTreeMap::new();
    history.changes().any(|(_, _, changed)| {
        let Some(name) = changed.change.kind.name() else { return false };
        let queue: &mut BTreeSet<_> = waiting.entry(name).or_default();
        if matches!(changed.change.kind, ChangeKind::Queued { .. }) {
            queue.insert(changed.lease_id);
        } else {
            queue.remove(&changed.lease_id);
        }
        queue.len() >= count
    })
}

fn held_at_the_same_time(history: &History, mode: Mode) -> bool {
    let tenures: Vec<_> = history.tenures.iter().filter(|tenure| tenure.mode == mode).collect();
    tenures.iter().enumerate().any(|(index, later)| {
        tenures.iter().take(index).any(|earlier| earlier.name == later.name && earlier.until > later.from)
    })
}

fn leader_changes_during_lease(history: &History) -> bool {
    let mut terms = Vec::new();
    for entry in history.log.values() {
        if terms.last().is_none_or(|(_, term)| *term < entry.term) {
            terms.push((entry.at, entry.term));
        }
    }
    history.tenures.iter().any(|tenure| terms.iter().any(|(at, _)| tenure.from < *at && tenure.until > *at))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::check::sample_history::valid_history;

    #[test]
    fn the_sample_history_reaches_its_goals() {
        let reached = reached_goals(&valid_history());
        for expected in ["a lease expires", "a lease is released", "a waiter is granted from the queue"] {
            assert!(reached.contains(&expected), "{expected}");
        }
        assert!(!reached.contains(&"a lease is transferred"));
        assert!(reached_goals(&History::default()).is_empty());
    }
}
