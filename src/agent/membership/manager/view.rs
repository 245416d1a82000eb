//! The members as the leader sees them: which ones answer, how far their logs are, and which ones lost their data and came
//! back under a new id.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::PoisonError,
    time::Duration,
};

use super::{MembershipManager, not_leader, outages::Outages};
use crate::{
    agent::membership::planner::{ClusterView, MemberView},
    raft::{Member, Membership, Seat},
    rpc::RequestError,
    runtime::lock,
    types::{Moment, NodeId, limits::CAUGHT_UP_LAG_MAX},
};

/// An agent in memory that came back under a new id replaces the old one when that has missed this many heartbeats. So two
/// running agents with the same name, which is a mistake, don't replace each other all the time.
const GONE_HEARTBEATS: u32 = 3;
/// The shortest time between two warnings of the same voter.
const WARNING_PAUSE: Duration = Duration::from_secs(60);

/// A voter that has announced no stop.
pub(super) struct ExpectedVoter {
    since: Moment,
    last_warning: Option<Moment>,
}

/// The time for which this leader has observed the members without a gap.
pub(super) struct Observation {
    term: u64,
    start: Moment,
    last_update: Moment,
    /// When the leader first saw each member.
    first_seen: BTreeMap<NodeId, Moment>,
    /// When each member last changed its entry, as it does at a start.
    pub(super) registered: BTreeMap<NodeId, Moment>,
    pub(super) progress: BTreeMap<NodeId, LogProgress>,
}

/// How the log of a member grows.
pub(super) struct LogProgress {
    index: u64,
    /// When the member had all entries, or when its log last grew.
    pub(super) since: Moment,
    /// The same, or when the member was last silent, if that is later.
    answers_since: Moment,
    is_reported: bool,
}

impl Observation {
    /// Notes the log index of a member, and returns since when its log has not grown although it answers, and entries are missing.
    fn note_progress(&mut self, node: NodeId, index: u64, last_index: u64, is_silent: bool) -> Moment {
        let now = self.last_update;
        let grown = || LogProgress { index, since: now, answers_since: now, is_reported: false };
        let progress = self.progress.entry(node).or_insert_with(grown);
        if index != progress.index || index >= last_index {
            *progress = grown();
        }

        // An outage doesn't count, because a member that returns answers a heartbeat before it gets entries.
        if is_silent {
            progress.answers_since = now;
        }
        progress.answers_since
    }
}

/// The membership at one moment, and the leader's view of each member.
pub(super) struct MembershipView {
    pub(super) term: u64,
    pub(super) membership: Membership,
    pub(super) members: BTreeMap<NodeId, MemberView>,
    pub(super) now: Moment,
    pub(super) observed_for: Duration,
}

impl MembershipView {
    pub(super) fn cluster_view<'a>(&'a self, manager: &'a MembershipManager) -> ClusterView<'a> {
        ClusterView { policy: &manager.policy, now: self.now, leader: manager.node, members: &self.members }
    }

    pub(super) fn count_voters(&self) -> usize {
        self.membership.members.values().filter(|seat| seat.is_voter).count()
    }

    /// Whether the member has been started again after the start with which it wants to be registered.
    pub(super) fn has_later_start(&self, node: &NodeId, wanted: &Member) -> bool {
        self.membership.has_start_after(*node, wanted.start_number)
    }

    /// The name of the member's agent.
    pub(super) fn name(&self, node: NodeId) -> String {
        self.membership.members.get(&node).map_or_else(|| node.to_string(), |seat| seat.member.agent.clone())
    }

    pub(super) fn names(&self, nodes: &BTreeSet<NodeId>) -> Vec<String> {
        nodes.iter().map(|node| self.name(*node)).collect()
    }
}

/// The members that have each key. Every request needs a view, so the view must not compare each member with all others.
fn group_by(membership: &Membership, key: fn(&Member) -> &String) -> BTreeMap<&String, BTreeSet<NodeId>> {
    let mut groups: BTreeMap<&String, BTreeSet<NodeId>> = BTreeMap::new();
    for (node, seat) in &membership.members {
        groups.entry(key(&seat.member)).or_default().insert(*node);
    }
    groups
}

impl MembershipManager {
    /// Returns the membership and the state of its members. Fails if this node doesn't lead, or can't judge its members
    /// yet.
    pub(super) fn view(&self) -> Result<MembershipView, RequestError> {
        let leadership = self.consensus.leadership();
        let term = leadership.term;
        if !leadership.is_leader || self.lessor.deadlines().ready_term() != Some(term) {
            return Err(not_leader(&leadership));
        }
        if !self.lessor.is_bootstrapped() {
            return Err(RequestError::Unavailable("the cluster is still being formed".into()));
        }
        if !self.consensus.has_recent_quorum_ack() {
            *self.observation() = None;
            return Err(RequestError::Unavailable(
                "the leader has no contact to a majority of the voters".into(),
            ));
        }
        let membership = self.consensus.membership();
        let (replication, last_index) = self.consensus.replication();
        let now = self.clock.now();
        *lock(&self.last_led) = Some(now);
        let mut observation = self.observation();
        // After a gap, the leader can't know whether a member was silent or the leader itself was stalled. So it starts
        // again.
        let has_no_gap = |old: &Observation| {
            old.term == term && now.since(old.last_update) < self.policy.reachable_within * 2
        };
        let continued = observation.take().filter(has_no_gap);
        let observation = observation.insert(continued.unwrap_or_else(|| Observation {
            term,
            start: now,
            last_update: now,
            first_seen: BTreeMap::new(),
            registered: BTreeMap::new(),
            progress: BTreeMap::new(),
        }));
        observation.last_update = now;
        observation.first_seen.retain(|node, _| membership.members.contains_key(node));
        observation.registered.retain(|node, _| membership.members.contains_key(node));
        observation.progress.retain(|node, _| membership.members.contains_key(node));

        let ack_age = |node: &NodeId| replication.get(node).and_then(|replication| replication.last_ack_age);
        let (stopping, unlisted) = (self.stopping_members(&membership), lock(&self.unlisted).clone());
        let by_name = group_by(&membership, |member| &member.agent);
        let by_address = group_by(&membership, |member| &member.addr);
        let mut members = BTreeMap::new();
        for (node, Seat { member, is_voter }) in &membership.members {
            let first_seen = *observation.first_seen.entry(*node).or_insert(now);
            let last_ack_age = ack_age(node);
            // Whether the other member answered later than this one. The leader has no acknowledgement of its own.
            let answered_later = |other: &NodeId| match (ack_age(other), last_ack_age) {
                (Some(theirs), Some(ours)) => theirs < ours && theirs < self.policy.reachable_within,
                (Some(theirs), None) => theirs < self.policy.reachable_within,
                (None, _) => *other == self.node,
            };
            let is_newer = |other: &NodeId| *node != self.node && other != node && answered_later(other);
            let with_name = &by_name[&member.agent];
            let with_address = &by_address[&member.addr];
            let mut last_heard = last_ack_age.map_or(first_seen, |age| (now - age).max(first_seen));
            let missed_heartbeats = now.since(last_heard) >= self.timing.heartbeat * GONE_HEARTBEATS;
            let is_silent = now.since(last_heard) >= self.policy.reachable_within;
            let is_unlisted = is_silent && unlisted.contains(&member.addr);
            // A member with a data directory may only be cut off, unless it has lost its address, too.
            let has_ended = match member.in_memory {
                true => missed_heartbeats,
                false => is_unlisted || is_silent && with_address.iter().any(is_newer),
            };
            let newer_with_name = with_name.iter().copied().find(is_newer);
            let successor = newer_with_name.filter(|_| has_ended);
            let namesake = newer_with_name
                .filter(|other| observation.first_seen.get(other).is_none_or(|came| last_heard <= *came));
            let matched_index = replication.get(node).map_or(0, |replication| replication.matched_index);
            // Such a member answers, but can't be repaired: it has lost entries that it had acknowledged. It counts as
            // silent. A new member that is still receiving its first snapshot has no index yet.
            let stalled_since = observation.note_progress(*node, matched_index, last_index, is_silent);
            if *node != self.node && matched_index > 0 && now.since(stalled_since) >= self.policy.forget_after
            {
                last_heard = last_heard.min(stalled_since);
                if let Some(progress) = observation.progress.get_mut(node)
                    && !progress.is_reported
                {
                    progress.is_reported = true;
                    tracing::warn!(
                        agent = member.agent,
                        %node,
                        matched_index,
                        last_index,
                        "a member answers, but its log doesn't grow any more; it is replaced when another can vote"
                    );
                }
            }

            // A learner that has just come back must not be forgotten before its first answer. Only that answer makes it reachable.
            if let Some(registered) = observation.registered.get(node)
                && !is_voter
            {
                last_heard = last_heard.max(*registered - self.policy.reachable_within);
            }

            let zone = self.zone_of(*node, member);
            let is_proven = lock(&self.outages).get(node).is_some_and(|outages| {
                outages.is_proven(
                    lock(&self.taken_votes).wait_of(&self.policy, &zone, outages),
                    now,
                    first_seen,
                )
            });
            members.insert(
                *node,
                MemberView {
                    is_voter: *is_voter,
                    zone,
                    may_vote: !member.learner_only && !stopping.contains(node),
                    caught_up: last_ack_age.is_some()
                        && matched_index > 0
                        && self.consensus.log_length_between(matched_index, last_index) <= CAUGHT_UP_LAG_MAX,
                    last_heard,
                    answers: self.consensus.peer_delay(*node).is_some(),
                    is_flapping: lock(&self.outages).get(node).is_some_and(Outages::is_flapping),
                    is_proven,
                    is_replaced: with_name.intersection(with_address).any(is_newer)
                        || member.in_memory && is_unlisted,
                    successor,
                    namesake,
                },
            );
        }
        let observed_for = now.since(observation.start);
        if observed_for < self.policy.reachable_within {
            return Err(RequestError::Unavailable(
                "the leader doesn't know yet which members are reachable".into(),
            ));
        }
        let view = MembershipView { term, membership, members, now, observed_for };
        self.log_reachability(&view);
        self.note_outages(&view);
        Ok(view)
    }

    fn note_outages(&self, view: &MembershipView) {
        let mut outages = lock(&self.outages);
        outages.retain(|node, _| view.members.contains_key(node));
        for (node, member) in view.members.iter().filter(|(node, _)| **node != self.node) {
            let outages = outages.entry(*node).or_default();
            outages.note(&self.policy, view.now, member.last_heard);
            lock(&self.taken_votes).note_member(&member.zone, outages);
        }
        lock(&self.taken_votes).forget_steady_zones(view.now);
    }

    /// Logs one line when a member becomes unreachable, and one when it returns.
    fn log_reachability(&self, view: &MembershipView) {
        let mut unreachable = self.unreachable.lock().unwrap_or_else(PoisonError::into_inner);
        unreachable.retain(|node| view.members.contains_key(node));
        self.note_expected_voters(view);
        for (node, Seat { member, .. }) in &view.membership.members {
            let Some(state) = view.members.get(node).filter(|_| *node != self.node) else { continue };
            let silence = view.now.since(state.last_heard);
            let (agent, address) = (&member.agent, &member.addr);
            if silence < self.policy.reachable_within {
                if unreachable.remove(node) {
                    tracing::info!(agent, address, "a member is reachable again");
                }
            } else if self.claim_warning(*node, state, view.now) {
                unreachable.insert(*node);
                tracing::warn!(
                    agent,
                    address,
                    ?silence,
                    "a member is unreachable, and has a vote; check that it runs and is connected"
                );
            } else if unreachable.insert(*node) {
                tracing::info!(agent, address, ?silence, "a member is unreachable");
            }
        }
    }

    fn note_expected_voters(&self, view: &MembershipView) {
        // After an orderly stop, a member has no vote, or has said that it wants none.
        let is_expected = |member: &MemberView| member.is_voter && member.may_vote;

        let mut voters = lock(&self.expected_voters);
        voters.retain(|node, _| view.members.get(node).is_some_and(is_expected));
        for (node, _) in view.members.iter().filter(|(_, member)| is_expected(member)) {
            voters.entry(*node).or_insert(ExpectedVoter { since: view.now, last_warning: None });
        }
    }

    /// Whether to warn of this unreachable member now. True at most once for each outage.
    fn claim_warning(&self, node: NodeId, member: &MemberView, now: Moment) -> bool {
        let mut voters = lock(&self.expected_voters);
        let Some(voter) = voters.get_mut(&node) else { return false };

        // A voter that returns registers first. Only then does the leader connect to its address.
        if now.since(voter.since) < 2 * self.settings.timing.reachable_within() {
            return false;
        }

        let is_due = voter
            .last_warning
            .is_none_or(|last| last < member.last_heard && now.since(last) >= WARNING_PAUSE);
        if is_due {
            voter.last_warning = Some(now);
        }
        is_due
    }

    pub(super) fn observation(&self) -> std::sync::MutexGuard<'_, Option<Observation>> {
        self.observation.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_is_stalled_since_its_log_last_grew() {
        let at = |s: u64| Moment::ZERO + Duration::from_secs(s);
        let mut observation = Observation {
            term: 1,
            start: at(0),
            last_update: at(0),
            first_seen: BTreeMap::new(),
            registered: BTreeMap::new(),
            progress: BTreeMap::new(),
        };
        // (time, index of the member, index of the leader, whether it is silent, stalled since)
        for (now, index, last_index, is_silent, since) in [
            (1, 5, 9, false, 1),
            (2, 5, 10, false, 1),
            (3, 6, 10, false, 3),
            (4, 6, 11, false, 3),
            (5, 11, 11, false, 5),
            (9, 11, 11, false, 9),
            (10, 11, 12, false, 9),
            (40, 11, 20, true, 40),
            (41, 11, 20, false, 40),
        ] {
            observation.last_update = at(now);
            assert_eq!(
                observation.note_progress(NodeId::from_bits(1), index, last_index, is_silent),
                at(since),
                "{now}"
            );
        }
        assert_eq!(observation.progress[&NodeId::from_bits(1)].since, at(9), "the report counts an outage");
    }
}
