//! Holds the planner to its rules for disks and zones, on every small cluster. The oracle tries all sets of voters.
//!
//! A member votes or not, has a disk or not, is up or dead, and is in one of three zones. Up to symmetry, the first member leads in the
//! first zone, the order of the others doesn't matter, and the second zone has no fewer members than the third.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    agent::membership::planner::{ClusterView, MemberKind, MemberView, MembershipChange, MembershipPolicy},
    types::{Moment, NodeId},
};

const ZONES: [&str; 3] = ["a", "b", "c"];
/// The combinations of vote, storage, life and zone.
const SORTS: usize = 2 * 2 * 2 * ZONES.len();
const NOW: Moment = Moment::from_nanos(10_000_000_000_000);

/// One bit for each member.
type Set = u8;
/// What symmetric clusters have in common: `voters_max`, and the members of each zone.
type Shape = (usize, [u64; 3]);

fn is_majority(part: Set, voters: Set) -> bool {
    2 * (part & voters).count_ones() > voters.count_ones()
}

fn node(index: u32) -> NodeId {
    NodeId::from_bits(u64::from(index) + 1)
}

fn indexes(set: Set) -> impl Iterator<Item = u32> {
    (0..Set::BITS).filter(move |index| set & 1 << index != 0)
}

#[derive(Debug, Clone, Copy, Default)]
struct Cluster {
    members: Set,
    voters: Set,
    disks: Set,
    up: Set,
    zones: [Set; 3],
    leader: u32,
    voters_max: usize,
}

impl Cluster {
    fn with_member(mut self, sort: usize) -> Self {
        let member = 1 << self.members.count_ones();
        self.members |= member;
        self.zones[sort / 8] |= member;
        for (bit, set) in [(1, &mut self.disks), (2, &mut self.voters), (4, &mut self.up)] {
            if sort & bit == 0 {
                *set |= member;
            }
        }
        self
    }

    fn shape(&self) -> Shape {
        // Four bits count the members with the same storage, vote, life and leadership.
        let sets = [self.disks, self.voters, self.up, 1 << self.leader];
        let counter =
            |index: u32| 1_u64 << (4 * sets.iter().fold(0, |sort, set| 2 * sort + (set >> index & 1)));
        let mut zones = self.zones.map(|zone| indexes(zone & self.members).map(counter).sum());
        zones.sort_unstable();
        (self.voters_max, zones)
    }

    fn member_view(&self, index: u32) -> MemberView {
        let is_in = |set: Set| set & 1 << index != 0;
        MemberView {
            is_voter: is_in(self.voters),
            kind: if is_in(self.disks) { MemberKind::Durable } else { MemberKind::InMemory },
            zone: ZONES[self.zones.into_iter().take_while(|zone| !is_in(*zone)).count()].to_owned(),
            may_vote: true,
            is_unlisted: false,
            caught_up: true,
            last_heard: if is_in(self.up) { NOW } else { Moment::ZERO },
            answers: is_in(self.up),
            is_flapping: false,
            is_proven: is_in(self.up),
            is_replaced: false,
            successor: None,
            namesake: None,
        }
    }

    fn ask<T>(&self, question: impl FnOnce(&ClusterView<'_>) -> T) -> T {
        let policy = MembershipPolicy {
            voters_max: self.voters_max,
            voters_min: None,
            voters_wanted: 0,
            reachable_within: Duration::from_secs(1),
            replace_after: Duration::from_secs(3),
            has_fixed_list: false,
            dead_after: Duration::from_secs(30),
            forget_after: Duration::from_secs(300),
        };
        let members =
            BTreeMap::from_iter(indexes(self.members).map(|index| (node(index), self.member_view(index))));
        let has_memory = self.members != self.disks;
        question(&ClusterView {
            policy: &policy,
            now: NOW,
            leader: node(self.leader),
            members: &members,
            has_memory,
        })
    }

    /// Whether these voters survive a power cut, and the loss of each zone. Larger is better.
    fn goals(&self, voters: Set) -> (bool, bool) {
        (is_majority(self.disks, voters), self.zones.iter().all(|zone| is_majority(!zone, voters)))
    }

    fn loses_spread(&self, voters: Set) -> bool {
        self.goals(self.voters).1 && !self.goals(voters).1
    }

    /// The best that this many voters can reach, if only living learners get votes.
    fn best_goals(&self, count: u32) -> Option<(bool, bool)> {
        let eligible = self.voters | self.up & self.members;
        let is_choice = |set: &Set| set & !eligible == 0 && set.count_ones() == count;
        (0..=eligible).filter(is_choice).map(|set| self.goals(set)).max()
    }

    /// Checks the rules that hold for each change, and applies it.
    fn after(&self, change: &MembershipChange, may_grow: bool) -> Self {
        let [promote, demote, remove] = [&change.promote, &change.demote, &change.remove].map(|nodes| {
            indexes(self.members)
                .filter(|index| nodes.contains(&node(*index)))
                .map(|index| 1 << index)
                .sum::<Set>()
        });
        let voters = self.voters & !demote | promote;
        let require = |holds: bool, rule: &str| assert!(holds, "{rule}: {change:?} in {self:?}");

        require(promote & (self.voters | !self.up) == 0, "only living learners get votes");
        require(remove & voters == 0, "a removed member has no vote");
        require(is_majority(self.up, self.voters) && is_majority(self.up, voters), "both quorums are up");

        if may_grow && demote == 0 && self.loses_spread(voters) {
            require(self.goals(voters) > self.goals(self.voters), "growth crowds a zone only for the disks");
        }

        let is_exempt = may_grow && demote == 0 && self.disks.count_ones() < 3;
        if is_majority(self.disks, self.voters) && !is_exempt {
            require(is_majority(self.disks, voters), "the disks keep their majority");
        }
        if self.members != self.disks && self.disks.count_ones() <= 3 {
            require(remove & self.disks == 0, "the last three disks stay members");
        }

        let leader =
            if demote & 1 << self.leader == 0 { self.leader } else { (voters & self.up).trailing_zeros() };
        Self { members: self.members & !remove, disks: self.disks & !remove, voters, leader, ..*self }
    }

    /// Follows the changes until they end, or reach a cluster that is `checked`.
    fn check_changes(&self, checked: &mut BTreeSet<Shape>, changes_left: u32) {
        let shape = self.shape();
        if checked.contains(&shape) {
            return;
        }

        if let Some(change) = self.ask(|view| view.next_change()) {
            assert!(changes_left > 0, "the changes don't end: {self:?}");
            let next = self.after(&change, true);
            let has_too_many = self.voters.count_ones() as usize > self.voters_max;
            if self.voters & !next.voters & self.up != 0 && !(has_too_many && change.promote.is_empty()) {
                let has_gain = self.best_goals(next.voters.count_ones()) > Some(self.goals(self.voters));
                assert!(has_gain, "a healthy voter is replaced in vain: {change:?} in {self:?}");
            }
            next.check_changes(checked, changes_left - 1);
        } else {
            self.check_rest();
        }
        checked.insert(shape);
    }

    fn check_rest(&self) {
        if !is_majority(self.up, self.voters) {
            return;
        }
        let count = self.voters.count_ones();
        let goals = self.goals(self.voters);
        assert_eq!(Some(goals), self.best_goals(count), "the votes could sit better: {self:?}");

        if count == 5 && self.members & !self.up == 0 && !goals.1 {
            let is_better = |(on_disks, is_spread)| is_spread && on_disks >= goals.0;
            assert!(!self.best_goals(3).is_some_and(is_better), "fewer votes would spread: {self:?}");
        }

        // Only the rule for disks leaves a living learner without the vote of a dead member, or without a free one that crowds no zone.
        let is_forbidden =
            |voters: Set| is_majority(self.disks, self.voters) && !is_majority(self.disks, voters);
        let learners = self.members & self.up & !self.voters;
        for learner in indexes(learners) {
            let with_learner = self.voters | 1 << learner;
            for dead in indexes(self.voters & !self.up) {
                assert!(is_forbidden(with_learner & !(1 << dead)), "a dead voter stays: {self:?}");
            }
            for grown in indexes(learners)
                .map(|second| with_learner | 1 << second)
                .filter(|it| !self.loses_spread(*it))
            {
                if grown.count_ones() % 2 == 1 && grown.count_ones() as usize <= self.voters_max {
                    assert!(is_forbidden(grown) && self.disks.count_ones() >= 3, "too few voters: {self:?}");
                }
            }
        }
    }

    fn check_stops(&self, view: &ClusterView<'_>) {
        let mut changes = Vec::from_iter(view.add_successor(false));
        for follower in indexes(self.voters & self.up).skip(1) {
            if self.disks & 1 << follower != 0 {
                changes.extend([1, 3].into_iter().filter_map(|min| view.stop_with_data(node(follower), min)));
            } else {
                let change = view.stop_in_memory(node(follower));
                assert!(change.is_some(), "{follower} can't stop in {self:?}");
                changes.extend(change);
            }
        }

        for change in changes {
            self.after(&change, false);
        }
    }

    /// Checks all clusters that have `more` further members, of this sort or later ones. Returns their number.
    fn check_extensions(self, more: usize, first_sort: usize, checked: &mut BTreeSet<Shape>) -> usize {
        if more > 0 {
            return (first_sort..SORTS)
                .map(|sort| self.with_member(sort).check_extensions(more - 1, sort, checked))
                .sum();
        }
        if self.zones[1].count_ones() < self.zones[2].count_ones() {
            return 0;
        }

        let changes_max = 2 * self.members.count_ones();
        Self { voters_max: 5, ..self }.check_changes(checked, changes_max);

        // Without a quorum, one look is enough. Zones only order the ways to stop, so two of them are enough for that.
        if is_majority(self.up, self.voters) {
            Self { voters_max: 3, ..self }.check_changes(checked, changes_max);
            if self.zones[2] == 0 {
                self.ask(|view| self.check_stops(view));
            }
        }
        1
    }
}

/// Checks the planner on every cluster with this many members, from three to eight. Returns the number of these clusters.
///
/// # Panics
/// If the planner breaks a rule.
#[must_use]
pub fn check_planner_on_every_cluster(members: usize) -> usize {
    let mut checked = BTreeSet::new();
    // The first two sorts are the living voters of the first zone.
    (0..2)
        .map(|leader| Cluster::default().with_member(leader).check_extensions(members - 1, 0, &mut checked))
        .sum()
}
