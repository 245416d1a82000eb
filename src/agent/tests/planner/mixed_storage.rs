//! The planner on clusters that have both data directories and members in memory.

use super::*;

const THREE_VOTERS: MembershipPolicy = MembershipPolicy { voters_max: 3, ..POLICY };
const FIXED_LIST: MembershipPolicy = MembershipPolicy { has_fixed_list: true, ..THREE_VOTERS };

/// Gives each member a kind. `m`: in memory, `f`: a founder in memory, `d`: on a disk, `D`: on a disk, and proven, `s`: on a disk, and
/// stopped in order, `x`: on a disk that a complete list has dropped.
fn with_kinds(mut members: BTreeMap<NodeId, MemberView>, kinds: &str) -> BTreeMap<NodeId, MemberView> {
    for (member, letter) in members.values_mut().zip(kinds.chars()) {
        member.is_proven = letter != 'd';
        member.is_unlisted = letter == 'x';
        member.may_vote &= letter != 's';
        member.kind = match letter {
            'm' => MemberKind::InMemory,
            'f' => MemberKind::FounderInMemory,
            _ => MemberKind::Durable,
        };
    }
    members
}

/// `expected` has the learner that gets a vote, and the voter that loses it.
#[track_caller]
fn assert_swap(
    members: &BTreeMap<NodeId, MemberView>,
    policy: &MembershipPolicy,
    expected: Option<(u64, u64)>,
) {
    let expected = expected.map(|(learner, voter)| (nodes(&[learner]), nodes(&[voter])));
    assert_eq!(votes(next_change_of(members, policy)), expected, "{members:#?}");
}

#[test]
fn fixed_list_replaces_a_silent_voter_early_only_between_disks() {
    for (kinds, early) in
        [("dddd", Some((4, 3))), ("dddm", None), ("ddmd", None), ("fffm", None), ("fffD", None)]
    {
        let mut silent = with_kinds(members("vvso"), kinds);
        assert_swap(&silent, &FIXED_LIST, early);
        assert_swap(&silent, &THREE_VOTERS, Some((4, 3)));
        assert_swap(&with_kinds(members("vvVo"), kinds), &FIXED_LIST, Some((4, 3)));

        silent.get_mut(&node(3)).unwrap().successor = Some(node(4));
        assert_swap(&silent, &FIXED_LIST, Some((4, 3)));
    }
}

#[test]
fn namesake_in_memory_gets_no_early_vote_because_another_learner_has_a_disk() {
    let mut members = with_kinds(members("vvsoo"), "ddddm");
    members.get_mut(&node(3)).unwrap().namesake = Some(node(5));
    assert_swap(&members, &FIXED_LIST, None);
}

#[test]
fn disk_comes_after_successors_and_steady_learners_and_before_the_smaller_id() {
    let equals = with_kinds(members("vvVoo"), "dddmd");
    assert_swap(&equals, &THREE_VOTERS, Some((5, 3)));

    let mut flapping = equals.clone();
    flapping.get_mut(&node(5)).unwrap().is_flapping = true;
    assert_swap(&flapping, &THREE_VOTERS, Some((4, 3)));

    let mut succeeded = equals;
    succeeded.get_mut(&node(3)).unwrap().successor = Some(node(4));
    assert_swap(&succeeded, &THREE_VOTERS, Some((4, 3)));

    let growing = with_kinds(members("voooo"), "dmmdd");
    assert_eq!(next_change_of(&growing, &POLICY).unwrap().promote, nodes(&[4, 5]));
}

#[test]
fn shrinking_takes_votes_from_memory_first_and_from_founders_in_memory_last() {
    for (kinds, demoted) in [("dddmd", 4), ("dffdf", 4), ("ddmdd", 3)] {
        let members = with_kinds(members("vvvvv"), kinds);
        let policy = MembershipPolicy { voters_max: 4, ..POLICY };
        let cluster = view(&members, &policy);
        assert_eq!(cluster.next_change().unwrap().demote, nodes(&[demoted]), "{kinds}");
        assert_eq!(cluster.stop_with_data(node(2), 3).unwrap().demote, nodes(&[2, demoted]), "{kinds}");
    }
}

#[test]
fn proven_disk_takes_a_vote_back_only_on_the_way_to_a_majority() {
    for (drawn, kinds, expected) in [
        ("vvvo", "dmmD", Some((4, 2))),
        ("vvqo", "dmmD", Some((4, 3))),
        ("vvvo", "dmmd", None),
        ("vvvO", "dmmD", None),
        ("vvvo", "dmmm", None),
        ("vqqo", "dmmD", None),
        // The disks have a majority, or can reach none.
        ("vvvo", "ddmD", None),
        ("vvvo", "mmmD", None),
        ("vvvoo", "mmmDd", None),
        ("vvvoo", "mmmDD", Some((4, 2))),
        // Founders keep their votes.
        ("vvvo", "dffD", None),
        ("vvvoo", "ffmDD", None),
        ("vo", "mD", Some((2, 1))),
        ("vo", "fD", None),
    ] {
        for policy in [THREE_VOTERS, FIXED_LIST] {
            assert_swap(&with_kinds(members(drawn), kinds), &policy, expected);
        }
    }

    let mut unwilling = with_kinds(members("vvvo"), "dmmD");
    unwilling.get_mut(&node(4)).unwrap().may_vote = false;
    assert_swap(&unwilling, &THREE_VOTERS, None);
}

#[test]
fn absent_disk_keeps_only_a_vote_that_the_disks_need() {
    for (drawn, kinds, expected) in [
        ("vvqo", "dmsm", None),
        ("vvVo", "dmsm", None),
        ("vvvVV", "dmmss", None),
        // The disks keep their majority, or have none.
        ("vvqo", "ddsm", Some((4, 3))),
        ("vvqoo", "dmsmd", Some((5, 3))),
        ("vvqo", "mmsm", Some((4, 3))),
        // A crash is like a stop, until a list drops the disk.
        ("vvVo", "dmdm", None),
        ("vvVo", "dmxm", Some((4, 3))),
        // Other voters are still replaced.
        ("vvvVVo", "ddmsmm", Some((6, 5))),
        ("vvvVso", "ddmsmm", Some((6, 5))),
    ] {
        assert_swap(&with_kinds(members(drawn), kinds), &POLICY, expected);
    }
}

#[test]
fn voters_outgrow_only_fewer_than_three_disks() {
    for (kinds, grows) in [("ddmmmd", false), ("ddmmmx", true), ("ddmmmm", true)] {
        let members = with_kinds(members("vvvooO"), kinds);
        assert_eq!(next_change_of(&members, &POLICY).is_some(), grows, "{kinds}");
        assert_eq!(view(&members, &POLICY).is_awaited_durable_agent(&node(6)), !grows, "{kinds}");
        assert_eq!(
            view(&members, &POLICY).voters_max_for_durable_majority(),
            (!grows).then_some(5),
            "{kinds}"
        );
    }
}

#[test]
fn founders_in_memory_get_and_keep_most_of_the_votes() {
    for (drawn, kinds, expected) in [
        // An earlier leader has not known the rule.
        ("vvv", "mmf", Some((nodes(&[]), nodes(&[1, 2])))),
        ("vvvvv", "dddff", Some((nodes(&[]), nodes(&[2, 3])))),
        // The voters grow only as far as the founders outnumber the others.
        ("voo", "fDD", None),
        ("vvvoo", "ffmmm", None),
        ("vvvoo", "fffmm", Some((nodes(&[4, 5]), nodes(&[])))),
        // No other agent replaces a founder that they need.
        ("vvVo", "fmfm", None),
    ] {
        assert_eq!(
            votes(next_change_of(&with_kinds(members(drawn), kinds), &POLICY)),
            expected,
            "{drawn} {kinds}"
        );
    }
}

fn with_zones(mut members: BTreeMap<NodeId, MemberView>, zones: &str) -> BTreeMap<NodeId, MemberView> {
    for (member, zone) in members.values_mut().zip(zones.chars()) {
        member.zone = zone.to_string();
    }
    members
}

#[test]
fn zones_choose_each_learner_but_move_a_healthy_vote_only_to_a_proven_one() {
    for (drawn, kinds, zones, expected) in [
        ("vvVoo", "ddddd", "abcac", Some((5, 3))),
        ("vvvo", "dddD", "aabc", Some((4, 2))),
        ("vvvo", "dddd", "aabc", None),
        ("vvvo", "ffmm", "aabc", None),
        ("vvvo", "mffm", "aabc", Some((4, 1))),
    ] {
        assert_swap(&with_zones(with_kinds(members(drawn), kinds), zones), &THREE_VOTERS, expected);
    }
}

#[test]
fn voters_grow_into_one_zone_only_for_a_setting_or_a_founder() {
    for (kinds, voters_wanted, grows) in [("mmmmm", 3, false), ("mmmmm", 5, true), ("mmmmf", 3, true)] {
        let members = with_zones(with_kinds(members("vvvoo"), kinds), "abcaa");
        assert_eq!(next_change_of(&members, &MembershipPolicy { voters_wanted, ..POLICY }).is_some(), grows);
    }
}

#[test]
fn voters_shrink_for_zones_only_if_all_are_steady_and_nothing_needs_them() {
    for (drawn, kinds, voters_wanted, expected) in [
        ("vvvvv", "mmmmm", 3, Some(nodes(&[4, 5]))),
        ("vvvvv", "mmmmm", 4, Some(nodes(&[4, 5]))),
        ("vvvvv", "mmmmm", 5, None),
        ("vvvvv", "fffff", 3, None),
        ("vvvvv", "DDdDD", 3, None),
        ("vvvvv", "DmmDD", 3, None),
        ("vvvvvO", "mmmmmm", 3, None),
    ] {
        let members = with_zones(with_kinds(members(drawn), kinds), "abcaab");
        let change = next_change_of(&members, &MembershipPolicy { voters_wanted, ..POLICY });
        assert_eq!(change.map(|change| change.demote), expected, "{drawn} {kinds} {voters_wanted}");
    }
}

#[test]
fn goodbye_shortens_no_wait_with_a_fixed_list() {
    assert_swap(&with_kinds(members("vvso"), "ddsm"), &FIXED_LIST, None);
    assert_swap(&with_kinds(members("vvVo"), "ddsm"), &FIXED_LIST, Some((4, 3)));
}

#[test]
fn kept_vote_goes_to_a_namesake_once_that_has_caught_up() {
    let mut members = with_kinds(members("vvqoo"), "dmsmm");
    members.get_mut(&node(3)).unwrap().namesake = Some(node(5));
    assert_swap(&members, &THREE_VOTERS, Some((5, 3)));

    members.get_mut(&node(5)).unwrap().caught_up = false;
    assert_swap(&members, &THREE_VOTERS, None);
}

#[test]
fn stop_of_a_disk_leaves_the_disks_their_majority() {
    for (drawn, kinds, expected) in [
        ("vvvvvo", "dsdmmm", None),
        ("vvvvv", "dsdmm", Some(nodes(&[2, 5]))),
        ("vvvvv", "dssmm", Some(nodes(&[2, 5]))),
        ("vvvqv", "dsdmm", Some(nodes(&[2, 4]))),
        ("vvvvv", "dsddm", Some(nodes(&[2, 5]))),
        ("vvqvv", "dsdmm", Some(nodes(&[2, 5]))),
    ] {
        let members = with_kinds(members(drawn), kinds);
        let cluster = view(&members, &POLICY);
        assert_eq!(
            cluster.stop_with_data(node(2), 3).map(|change| change.demote),
            expected,
            "{drawn} {kinds}"
        );
    }

    for (kinds, is_leaving, hands_over) in [("dm", false, false), ("dd", false, true), ("dm", true, true)] {
        let members = with_kinds(members("vo"), kinds);
        let cluster = view(&members, &POLICY);
        assert_eq!(cluster.add_successor(is_leaving).is_some(), hands_over, "{kinds}");
        assert_eq!(cluster.may_get_successor(is_leaving), hands_over, "{kinds}");
    }
}

#[test]
fn leaving_disk_takes_a_vote_in_memory_along_if_the_disks_need_the_stopped_one() {
    for (kinds, demoted) in [("ddsmm", [2, 5]), ("ddsdm", [2, 3])] {
        let members = with_kinds(members("vvqvv"), kinds);
        let cluster = view(&members, &POLICY);
        assert_eq!(cluster.removal_of(node(2), 3).unwrap().demote, nodes(&demoted), "{kinds}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: crate::testing::effort::count(3_000, 50_000), ..ProptestConfig::default() })]

    #[test]
    fn voters_stop_changing_and_no_founder_in_memory_is_replaced_while_it_is_healthy(
        members in clusters(),
        kinds in "(m|m|f|d|D|D|s){10}",
        zones in "[a-d]{10}",
        voters_max in 1..8usize,
        has_fixed_list: bool,
    ) {
        let policy = MembershipPolicy { voters_max, has_fixed_list, ..POLICY };
        let mut members = with_zones(with_kinds(members, &kinds), &zones);
        let mut leader = node(1);
        members.get_mut(&leader).unwrap().last_heard = NOW;
        let mut reasons = Vec::new();

        while let Some(change) = (ClusterView { leader, ..view(&members, &policy) }).next_change() {
            if matches!(change.reason, ChangeReason::RestoreDurableMajority | ChangeReason::SpreadOverZones) {
                prop_assert!(change.demote.iter().all(|voter| members[voter].kind != MemberKind::FounderInMemory));
            }
            if change.demote.contains(&leader) {
                let staying = &voters(&members) - &change.demote;
                leader = *change.promote.first().or(staying.first()).unwrap();
            }
            apply(&mut members, &change);
            let new = voters(&members);
            prop_assert!(count_reachable(&members, &new) > new.len() / 2);
            reasons.push(change.reason);
            prop_assert!(reasons.len() < 30, "the planner does not converge");
        }

        if reasons.last() == Some(&ChangeReason::RestoreDurableMajority) {
            let voters = voters(&members);
            let on_disks = voters.iter().filter(|voter| members[voter].kind == MemberKind::Durable).count();
            prop_assert_eq!(on_disks, voters.len() / 2 + 1);
        }
    }
}
