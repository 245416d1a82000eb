//! The planner on small drawn clusters, and on thousands of random ones.

mod zones;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use proptest::prelude::*;

use crate::{
    agent::membership::planner::{ChangeReason, ClusterView, MemberView, MembershipChange, MembershipPolicy},
    types::{Moment, NodeId},
};

pub(in crate::agent) const POLICY: MembershipPolicy = MembershipPolicy {
    voters_max: 5,
    voters_min: None,
    voters_wanted: 0,
    reachable_within: Duration::from_secs(1),
    replace_after: Duration::from_secs(3),
    dead_after: Duration::from_secs(30),
    forget_after: Duration::from_secs(300),
};

/// Later than every silence in these tests.
const NOW: Moment = Moment::from_nanos(10_000_000_000_000);

fn node(n: u64) -> NodeId {
    NodeId::from_bits(n)
}

fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().map(|n| node(*n)).collect()
}

/// A member that has been silent for `seconds`.
fn silent(is_voter: bool, seconds: u64) -> MemberView {
    MemberView {
        is_voter,
        may_vote: true,
        zone: String::new(),
        caught_up: true,
        last_heard: NOW - Duration::from_secs(seconds),
        answers: seconds == 0,
        is_flapping: false,
        is_proven: false,
        is_replaced: false,
        successor: None,
        namesake: None,
    }
}

/// Members 1, 2, 3 …; member 1 leads. `v`: reachable voter, `o`: reachable learner, `V` and `O`: dead ones, `q`: a voter that
/// is unreachable, `s`: one that has been silent for some seconds, but is not dead yet.
fn members(drawn: &str) -> BTreeMap<NodeId, MemberView> {
    let member = |letter| match letter {
        'v' => silent(true, 0),
        'V' => silent(true, 60),
        'q' => silent(true, 2),
        's' => silent(true, 5),
        'o' => silent(false, 0),
        'O' => silent(false, 60),
        other => panic!("{other}"),
    };
    drawn.chars().zip(1..).map(|(letter, n)| (node(n), member(letter))).collect()
}

fn view<'a>(members: &'a BTreeMap<NodeId, MemberView>, policy: &'a MembershipPolicy) -> ClusterView<'a> {
    ClusterView { policy, now: NOW, leader: node(1), members }
}

fn next_change_of(
    members: &BTreeMap<NodeId, MemberView>,
    policy: &MembershipPolicy,
) -> Option<MembershipChange> {
    view(members, policy).next_change()
}

fn next_change(drawn: &str) -> Option<(BTreeSet<NodeId>, BTreeSet<NodeId>, ChangeReason)> {
    next_change_of(&members(drawn), &POLICY).map(|change| (change.promote, change.demote, change.reason))
}

#[test]
fn voters_are_added_in_twos_and_kept_odd() {
    for rest in ["v", "vo", "vvv", "vvvo", "vvvvv", "vvvvvooo"] {
        assert_eq!(next_change(rest), None, "{rest}");
    }
    assert_eq!(next_change("voo"), Some((nodes(&[2, 3]), nodes(&[]), ChangeReason::AddVoters)));
    assert_eq!(next_change("vvvoo"), Some((nodes(&[4, 5]), nodes(&[]), ChangeReason::AddVoters)));
    assert_eq!(
        next_change("vvo"),
        Some((nodes(&[3]), nodes(&[]), ChangeReason::AddVoters)),
        "an even number is made odd"
    );
    assert_eq!(next_change("vvvvo"), Some((nodes(&[5]), nodes(&[]), ChangeReason::AddVoters)));
}

#[test]
fn a_restarted_agent_in_memory_takes_its_place_at_once() {
    let mut members = members("vvvoo");
    members.get_mut(&node(2)).unwrap().successor = Some(node(5));
    let change = next_change_of(&members, &POLICY).unwrap();
    assert_eq!((change.promote, change.demote), (nodes(&[5]), nodes(&[2])));
    // The former self is removed, too.
    members.get_mut(&node(2)).unwrap().is_voter = false;
    members.get_mut(&node(5)).unwrap().is_voter = true;
    assert_eq!(next_change_of(&members, &POLICY).unwrap().remove, nodes(&[2]));
}

#[test]
fn vote_is_kept_for_a_successor_that_catches_up_until_the_voter_is_dead() {
    for (drawn, promoted) in [("vvvoo", None), ("vvVoo", Some(nodes(&[4])))] {
        let mut members = members(drawn);
        members.get_mut(&node(3)).unwrap().successor = Some(node(5));
        members.get_mut(&node(5)).unwrap().caught_up = false;
        assert_eq!(next_change_of(&members, &POLICY).map(|change| change.promote), promoted, "{drawn}");
    }
}

#[test]
fn learner_gets_no_vote_beside_that_of_its_former_self() {
    for (drawn, promoted) in [("vvvoo", None), ("vvvooo", Some(nodes(&[5, 6])))] {
        let mut members = members(drawn);
        members.get_mut(&node(2)).unwrap().namesake = Some(node(4));
        assert_eq!(next_change_of(&members, &POLICY).map(|change| change.promote), promoted, "{drawn}");
    }
}

#[test]
fn voter_that_has_said_goodbye_is_replaced_at_once_and_never_just_removed() {
    for (drawn, expected) in [("vvqo", Some((nodes(&[4]), nodes(&[3])))), ("vvvo", None), ("vvq", None)] {
        let mut members = members(drawn);
        members.get_mut(&node(3)).unwrap().may_vote = false;
        let change = next_change_of(&members, &POLICY);
        assert_eq!(change.map(|change| (change.promote, change.demote)), expected, "{drawn}");
    }
}

#[test]
fn a_dead_voter_is_replaced_in_one_change() {
    assert_eq!(next_change("vvVo"), Some((nodes(&[4]), nodes(&[3]), ChangeReason::ReplaceDeadVoter)));
    assert_eq!(next_change("vvqo"), None, "it may come back");
    assert_eq!(next_change("vvVO"), None, "no learner is reachable");
    // No majority of the old voters is reachable.
    assert_eq!(next_change("vVVo"), None);
    assert_eq!(next_change("vVqo"), None);
}

#[test]
fn silent_voter_is_replaced_early_but_the_voters_do_not_shrink_early() {
    assert_eq!(next_change("vvso"), Some((nodes(&[4]), nodes(&[3]), ChangeReason::ReplaceDeadVoter)));
    for unchanged in ["vvvss", "vvvs", "vvsO", "vsso"] {
        assert_eq!(next_change(unchanged), None, "{unchanged}");
    }
    let mut members = members("vvso");
    members.get_mut(&node(3)).unwrap().answers = true;
    assert_eq!(next_change_of(&members, &POLICY), None, "it is only slow");
}

#[test]
fn flapping_learner_is_the_last_choice_and_waits_longer_for_a_flapping_voter() {
    let policy = MembershipPolicy { voters_max: 3, ..POLICY };
    for (flapping, silence, promoted) in
        [(&[3, 4][..], 5, Some(5)), (&[4, 5], 5, Some(4)), (&[3, 4, 5], 5, None), (&[3, 4, 5], 6, Some(4))]
    {
        let mut members = members("vvvoo");
        members.insert(node(3), silent(true, silence));
        flapping.iter().for_each(|n| members.get_mut(&node(*n)).unwrap().is_flapping = true);
        let expected = promoted.map(|n| (nodes(&[n]), nodes(&[3])));
        assert_eq!(votes(next_change_of(&members, &policy)), expected, "{flapping:?}, {silence} s");
    }
}

#[test]
fn dead_voters_without_a_replacement_are_removed_if_more_failures_are_tolerated_then() {
    assert_eq!(next_change("vvvvV"), None, "four tolerate no more failures than five with one dead");
    assert_eq!(next_change("vvvVV"), Some((nodes(&[]), nodes(&[4, 5]), ChangeReason::RemoveDeadVoters)));
    assert_eq!(next_change("vvvV"), Some((nodes(&[]), nodes(&[4]), ChangeReason::RemoveDeadVoters)));
    assert_eq!(next_change("vvV"), None);
    assert_eq!(next_change("vvVV"), None, "no majority of four is reachable");
}

#[test]
fn minimum_limits_the_removal_of_dead_voters_and_not_their_replacement() {
    let policy = MembershipPolicy { voters_min: Some(5), voters_max: 7, ..POLICY };
    let change = |drawn| votes(next_change_of(&members(drawn), &policy));
    assert_eq!(change("vvvVV"), None);
    assert_eq!(change("vvvvvVV"), Some((nodes(&[]), nodes(&[6, 7]))));
    assert_eq!(change("vvvvVo"), Some((nodes(&[6]), nodes(&[5]))));
}

#[test]
fn learners_that_cannot_vote_are_not_promoted() {
    for spoil in [
        |member: &mut MemberView| member.may_vote = false,
        |member: &mut MemberView| member.caught_up = false,
        |member: &mut MemberView| member.last_heard = NOW - Duration::from_secs(2),
        |member: &mut MemberView| member.is_replaced = true,
    ] {
        let mut members = members("vvVo");
        spoil(members.get_mut(&node(4)).unwrap());
        assert!(next_change_of(&members, &POLICY).is_none_or(|change| change.promote.is_empty()));
    }
}

#[test]
fn lost_learners_are_removed_late_and_replaced_members_at_once() {
    let mut members = members("vvvO");
    assert_eq!(next_change_of(&members, &POLICY), None);
    members.get_mut(&node(4)).unwrap().last_heard = NOW - POLICY.forget_after;
    let change = next_change_of(&members, &POLICY).unwrap();
    assert_eq!((change.remove, change.reason), (nodes(&[4]), ChangeReason::RemoveLostLearner));
    let mut members = self::members("vvvO");
    members.get_mut(&node(4)).unwrap().is_replaced = true;
    assert_eq!(next_change_of(&members, &POLICY).unwrap().reason, ChangeReason::RemoveReplaced);
    // A voter that came back under another id: its new id takes the place of the old one.
    let mut members = self::members("vvqo");
    members.get_mut(&node(3)).unwrap().is_replaced = true;
    let change = next_change_of(&members, &POLICY).unwrap();
    assert_eq!(
        (change.promote, change.demote, change.reason),
        (nodes(&[4]), nodes(&[3]), ChangeReason::ReplaceDeadVoter)
    );
}

#[test]
fn the_leader_is_never_removed_as_an_extra_voter() {
    let policy = MembershipPolicy { voters_max: 3, ..POLICY };
    let change = next_change_of(&members("vvqvv"), &policy).unwrap();
    assert_eq!(
        (change.demote, change.reason),
        (nodes(&[3, 5]), ChangeReason::RemoveExtraVoters),
        "the silent one first"
    );
    let alone = MembershipPolicy { voters_max: 0, ..POLICY };
    assert_eq!(next_change_of(&members("vvv"), &alone).unwrap().demote, nodes(&[2, 3]));
}

/// The promoted and the demoted members of a change.
fn votes(change: Option<MembershipChange>) -> Option<(BTreeSet<NodeId>, BTreeSet<NodeId>)> {
    change.map(|change| (change.promote, change.demote))
}

#[test]
fn member_that_goes_takes_dead_voters_with_it_for_the_quorum_or_an_odd_number() {
    // The members; then who is promoted, and who is demoted when member 2 leaves, and when it stops in memory.
    type Ids = &'static [u64];
    let cases: [(&str, Ids, Ids, Ids); 6] = [
        ("vv", &[], &[2], &[2]),
        ("vvv", &[], &[2], &[2, 3]),
        ("vvq", &[], &[2, 3], &[2, 3]),
        ("vvqo", &[4], &[2], &[2]),
        ("vvvvq", &[], &[2, 5], &[2, 5]),
        ("vvvqV", &[], &[2, 5], &[2, 5]),
    ];
    for (drawn, promoted, at_leave, at_stop) in cases {
        let members = members(drawn);
        let cluster = view(&members, &POLICY);
        assert_eq!(
            votes(cluster.removal_of(node(2), 3)),
            Some((nodes(promoted), nodes(at_leave))),
            "{drawn}"
        );
        assert_eq!(
            votes(cluster.stop_in_memory(node(2))),
            Some((nodes(promoted), nodes(at_stop))),
            "{drawn}"
        );
        assert_eq!(cluster.removal_of(node(1), 3), None, "the leader of {drawn}");
    }
}

#[test]
fn voters_with_data_do_not_shrink_below_the_floor() {
    for (drawn, expected) in [
        ("vvv", None),
        ("vvvo", Some((nodes(&[4]), nodes(&[2])))),
        ("vvvv", Some((nodes(&[]), nodes(&[2])))),
        ("vvq", None),
        ("vvvqq", Some((nodes(&[]), nodes(&[2, 5])))),
    ] {
        let members = members(drawn);
        let cluster = view(&members, &POLICY);
        assert_eq!(votes(cluster.stop_with_data(node(2), 3)), expected, "{drawn}");
    }
}

#[test]
fn voter_with_data_that_goes_leaves_an_odd_number_unless_that_is_below_the_floor() {
    for (drawn, voters_min, remaining) in
        [("vvvvv", 3, 3), ("vvvvv", 4, 4), ("vvvvvo", 3, 5), ("vvvvvvv", 5, 5), ("vvv", 2, 2), ("vvv", 1, 1)]
    {
        let before = members(drawn);
        let cluster = view(&before, &POLICY);
        for change in [cluster.stop_with_data(node(2), voters_min), cluster.removal_of(node(2), voters_min)] {
            let mut after = before.clone();
            apply(&mut after, &change.unwrap());
            assert_eq!(voters(&after).len(), remaining, "{drawn}, at least {voters_min}");
        }
    }
}

fn clusters() -> impl Strategy<Value = BTreeMap<NodeId, MemberView>> {
    let silence = prop_oneof![4 => Just(0u64), 1 => 1..30u64, 2 => 30..300u64, 1 => 300..600u64];
    let member = (any::<bool>(), prop::bool::weighted(0.8), prop::bool::weighted(0.8), silence, 0..20u8);
    prop::collection::vec(member, 1..10).prop_map(|members| {
        let mut members: BTreeMap<NodeId, MemberView> = members
            .into_iter()
            .zip(1..)
            .map(|((voter, may_vote, caught_up, silence, is_replaced), n)| {
                let member = MemberView {
                    may_vote,
                    caught_up,
                    is_replaced: is_replaced == 0,
                    successor: None,
                    ..silent(voter, silence)
                };
                (node(n), member)
            })
            .collect();
        members.get_mut(&node(1)).unwrap().is_voter = true;
        members
    })
}

fn count_reachable(members: &BTreeMap<NodeId, MemberView>, of: &BTreeSet<NodeId>) -> usize {
    of.iter()
        .filter(|id| **id == node(1) || NOW.since(members[id].last_heard) < POLICY.reachable_within)
        .count()
}

fn voters(members: &BTreeMap<NodeId, MemberView>) -> BTreeSet<NodeId> {
    members.iter().filter(|(_, member)| member.is_voter).map(|(id, _)| *id).collect()
}

fn apply(members: &mut BTreeMap<NodeId, MemberView>, change: &MembershipChange) {
    for (id, member) in &mut *members {
        member.is_voter = (member.is_voter || change.promote.contains(id)) && !change.demote.contains(id);
    }
    members.retain(|id, _| !change.remove.contains(id));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: crate::testing::effort::count(300, 20_000), ..ProptestConfig::default() })]

    /// No change can cost the quorum, each names existing members only, and the planner converges.
    #[test]
    fn every_change_keeps_the_quorum_and_changes_converge(
        mut members in clusters(),
        voters_max in 1..8usize,
    ) {
        let policy = MembershipPolicy { voters_max, ..POLICY };
        let mut changes = 0;
        while let Some(change) = next_change_of(&members, &policy) {
            let old = voters(&members);
            prop_assert!(change.promote.iter().all(|id| members.contains_key(id) && !old.contains(id)));
            prop_assert!(change.demote.is_subset(&old) && !change.demote.contains(&node(1)));
            prop_assert!(change.remove.iter().all(|id| members.contains_key(id) && !old.contains(id)));
            prop_assert!(change.promote.is_disjoint(&change.remove));
            let before = members.clone();
            apply(&mut members, &change);
            let new = voters(&members);
            for majority in [&old, &new] {
                prop_assert!(count_reachable(&before, majority) > majority.len() / 2, "{change:?} {before:?}");
            }
            prop_assert!(new.len() <= voters_max.max(old.len()));
            if change.reason == ChangeReason::AddVoters {
                prop_assert!(new.len() % 2 == 1);
            }
            changes += 1;
            prop_assert!(changes < 30, "the planner does not converge");
        }
    }

    /// With all members healthy, the cluster gets the largest odd number of voters that is allowed.
    #[test]
    fn a_healthy_cluster_gets_the_largest_odd_number_of_voters(count in 1..12u64, begin in 1..6usize, most in 1..8usize) {
        let mut members: BTreeMap<NodeId, MemberView> =
            (1..=count).map(|n| (node(n), silent(n <= begin as u64, 0))).collect();
        let policy = MembershipPolicy { voters_max: most, ..POLICY };
        while let Some(change) = next_change_of(&members, &policy) {
            apply(&mut members, &change);
        }
        let voters = voters(&members).len();
        let may = (count as usize).min(most);
        let begun = (begin as u64).min(count) as usize;
        // An even number that can't grow stays: a healthy voter is not removed to make the number odd.
        let odd = may - usize::from(may % 2 == 0);
        prop_assert!(voters == odd || voters == may && begun >= may, "{voters} of {count}, at most {most}");
    }
}
