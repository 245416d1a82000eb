//! The planner on clusters with several zones.

use super::*;

/// One letter of `zones` for each member. All are proven, except the `unproven` one.
fn in_zones(drawn: &str, zones: &str, unproven: Option<u64>) -> BTreeMap<NodeId, MemberView> {
    let mut members = members(drawn);
    for ((id, member), zone) in members.iter_mut().zip(zones.chars()) {
        member.zone = zone.to_string();
        member.is_proven = unproven.map(node) != Some(*id);
    }
    members
}

#[test]
fn zones_choose_each_learner_but_move_a_healthy_vote_only_to_a_proven_one() {
    let policy = MembershipPolicy { voters_max: 3, ..POLICY };
    for (drawn, zones, unproven, expected) in [
        ("vvVoo", "abcac", Some(5), Some((5, 3))),
        ("vvvo", "aabc", None, Some((4, 2))),
        ("vvvo", "aabc", Some(4), None),
    ] {
        let expected = expected.map(|(learner, voter)| (nodes(&[learner]), nodes(&[voter])));
        assert_eq!(
            votes(next_change_of(&in_zones(drawn, zones, unproven), &policy)),
            expected,
            "{drawn} {zones}"
        );
    }
}

#[test]
fn voters_grow_into_one_zone_only_for_a_setting() {
    for (voters_wanted, grows) in [(3, false), (5, true)] {
        let members = in_zones("vvvoo", "abcaa", None);
        assert_eq!(next_change_of(&members, &MembershipPolicy { voters_wanted, ..POLICY }).is_some(), grows);
    }
}

#[test]
fn voters_shrink_for_zones_only_if_all_are_steady_and_nothing_needs_them() {
    for (drawn, unproven, voters_wanted, expected) in [
        ("vvvvv", None, 3, Some(nodes(&[4, 5]))),
        ("vvvvv", None, 4, Some(nodes(&[4, 5]))),
        ("vvvvv", None, 5, None),
        ("vvvvv", Some(3), 3, None),
        ("vvvvvO", None, 3, None),
    ] {
        let members = in_zones(drawn, "abcaab", unproven);
        let change = next_change_of(&members, &MembershipPolicy { voters_wanted, ..POLICY });
        assert_eq!(change.map(|change| change.demote), expected, "{drawn} {unproven:?} {voters_wanted}");
    }
}
