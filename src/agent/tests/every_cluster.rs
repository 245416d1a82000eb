//! Holds the planner to its rules for zones, on every small cluster. The oracle tries all sets of voters.
//!
//! A member votes or not, is up or dead, and is in one of three zones. Up to symmetry, the first member leads in the
//! first zone, the order of the others doesn't matter, and the second zone has no fewer members than the third.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    agent::membership::planner::{ClusterView, MemberView, MembershipChange, MembershipPolicy},
    types::{Moment, NodeId},
};

const ZONES: [&str; 3] = ["a", "b", "c"];
/// The combinations of vote, life and zone.
const SORTS: usize = 2 * 2 * ZONES.len();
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
    up: Set,
    zones: [Set; 3],
    leader: u32,
    voters_max: usize,
}

impl Cluster {
    fn with_member(mut self, sort: usize) -> Self {
        let member = 1 << self.members.count_ones();
        self.members |= member;
        self.zones[sort / 4] |= member;
        for (bit, set) in [(1, &mut self.voters), (2, &mut self.up)] {
            if sort & bit == 0 {
                *set |= member;
            }
        }
        self
    }

    fn shape(&self) -> Shape {
        // Four bits count the members with the same vote, life and leadership.
        let sets = [self.voters, self.up, 1 << self.leader];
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
            zone: ZONES[self.zones.into_iter().take_while(|zone| !is_in(*zone)).count()].to_owned(),
            may_vote: true,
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
            dead_after: Duration::from_secs(30),
            forget_after: Duration::from_secs(300),
        };
        let members =
            BTreeMap::from_iter(indexes(self.members).map(|index| (node(index), self.member_view(index))));
        question(&ClusterView { policy: &policy, now: NOW, leader: node(self.leader), members: &members })
    }

    /// Whether these voters survive the loss of each zone.
    fn is_spread(&self, voters: Set) -> bool {
        self.zones.iter().all(|zone| is_majority(!zone, voters))
    }

    fn loses_spread(&self, voters: Set) -> bool {
        self.is_spread(self.voters) && !self.is_spread(voters)
    }

    /// Whether this many voters can be spread, if only living learners get votes.
    fn can_spread(&self, count: u32) -> bool {
        let eligible = self.voters | self.up & self.members;
        let is_choice = |set: &Set| set & !eligible == 0 && set.count_ones() == count;
        (0..=eligible).filter(is_choice).any(|set| self.is_spread(set))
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

        require(!(may_grow && demote == 0 && self.loses_spread(voters)), "growth crowds no zone");

        let leader =
            if demote & 1 << self.leader == 0 { self.leader } else { (voters & self.up).trailing_zeros() };
        Self { members: self.members & !remove, voters, leader, ..*self }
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
                let has_gain = self.can_spread(next.voters.count_ones()) && !self.is_spread(self.voters);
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
        if !self.is_spread(self.voters) {
            assert!(!self.can_spread(count), "the votes could sit better: {self:?}");
            let are_all_up = self.members & !self.up == 0;
            assert!(!(count == 5 && are_all_up && self.can_spread(3)), "fewer votes would spread: {self:?}");
        }

        // No living learner is left without the vote of a dead member, or without a free one that crowds no zone.
        let learners = self.members & self.up & !self.voters;
        for learner in indexes(learners) {
            assert_eq!(self.voters & !self.up, 0, "a dead voter stays: {self:?}");
            for grown in indexes(learners).map(|second| self.voters | 1 << learner | 1 << second) {
                let is_allowed =
                    grown.count_ones() % 2 == 1 && grown.count_ones() as usize <= self.voters_max;
                assert!(!is_allowed || self.loses_spread(grown), "too few voters: {self:?}");
            }
        }
    }

    fn check_stops(&self, view: &ClusterView<'_>) {
        let mut changes = Vec::from_iter(view.add_successor());
        for follower in indexes(self.voters & self.up).skip(1) {
            changes.extend([1, 3].into_iter().filter_map(|min| view.stop_with_data(node(follower), min)));

            let change = view.stop_in_memory(node(follower));
            assert!(change.is_some(), "{follower} can't stop in {self:?}");
            changes.extend(change);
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
    // The first sort is a living voter of the first zone.
    Cluster::default().with_member(0).check_extensions(members - 1, 0, &mut BTreeSet::new())
}
