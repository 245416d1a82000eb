//! What the answers of a name service prove: whole lists, capped answers, and caches.

use std::{collections::BTreeSet, time::Duration};

use proptest::prelude::*;

use crate::{agent::fleet::answers::Answers, runtime::SeededRng, types::Moment};

fn at(ms: u64) -> Moment {
    Moment::ZERO + Duration::from_millis(ms)
}

/// Each letter is a host.
fn hosts(letters: &str) -> BTreeSet<String> {
    letters.chars().map(String::from).collect()
}

fn listed(answers: &Answers) -> String {
    answers.listed().map(String::as_str).collect()
}

fn capped_answer(rng: &mut SeededRng, all: &str, length: usize) -> BTreeSet<String> {
    let mut all: Vec<String> = hosts(all).into_iter().collect();
    all.sort_by_cached_key(|_| rng.next_u64());
    all.into_iter().take(length).collect()
}

#[test]
fn host_is_gone_only_after_several_whole_lists_and_some_seconds() {
    let mut answers = Answers::default();
    // (time, answer, what counts as listed)
    for (ms, answer, expected) in [
        (0, "abc", "abc"),
        // However long the pause was, one answer proves nothing.
        (60_000, "ab", "abc"),
        (70_000, "ab", "abc"),
        (70_100, "abc", "abc"),
        (70_200, "a", "abc"),
        (70_300, "a", "abc"),
        (75_100, "a", "abc"),
        (75_200, "ab", "ab"),
        (75_300, "abc", "abc"),
    ] {
        answers.add(at(ms), &hosts(answer));
        assert_eq!(listed(&answers), expected, "at {ms} ms");
        assert_eq!(answers.is_missing("c"), !answer.contains('c'));
    }
}

#[test]
fn only_a_host_that_an_answer_has_had_is_ever_gone() {
    let mut answers = Answers::default();
    answers.add(at(0), &hosts("abd"));
    (1..1_000).for_each(|second| answers.add(at(1_000 * second), &hosts("ab")));
    assert!(!answers.is_missing("c") && !answers.is_gone("c") && answers.is_gone("d"));
}

#[test]
fn part_of_the_names_proves_nothing_about_other_hosts() {
    let mut answers = Answers::default();
    answers.add(at(0), &hosts("abc"));
    (0..10).for_each(|_| answers.add_part(&hosts("ad")));
    answers.add(at(60_000), &hosts("ad"));
    assert_eq!(listed(&answers), "abcd");
}

#[test]
fn capped_answers_from_a_cache_keep_their_hosts() {
    let mut answers = Answers::default();
    let capped = ["abc", "abd", "acd", "bcd", "abc", "abd"];
    for second in 0..180 {
        answers.add(at(1_000 * second), &hosts(capped[second as usize / 30]));
        assert!(second < 90 || answers.is_capped() && listed(&answers) == "abcd", "at {second} s");
    }
}

#[test]
fn answers_that_stay_the_same_are_whole_lists_again() {
    let (mut answers, mut rng) = (Answers::default(), SeededRng::new(1));
    (0..30).for_each(|second| answers.add(at(1_000 * second), &capped_answer(&mut rng, "abcdef", 3)));
    assert!(answers.is_capped());
    (30..50).for_each(|second| answers.add(at(1_000 * second), &hosts("abc")));
    assert_eq!((answers.is_capped(), listed(&answers).as_str()), (false, "abc"));
}

#[test]
fn time_without_answers_is_no_sign_of_a_cache() {
    let mut answers = Answers::default();
    for (second, answer) in [(0, "ab"), (1, "ac"), (2, "ab"), (3, "ac"), (12, "ab")] {
        answers.add(at(1_000 * second), &hosts(answer));
    }
    assert!(answers.is_capped());
    (13..30).for_each(|second| answers.add(at(1_000 * second), &hosts("ab")));
    assert_eq!(listed(&answers), "ab");
}

#[test]
fn caches_that_disagree_about_a_long_rollout_are_no_lasting_capped_answers() {
    let mut answers = Answers::default();
    let mut ms = 0;
    let mut alternate = |lists: [&str; 2], seconds| {
        for list in lists.iter().cycle().take(seconds) {
            ms += 1_000;
            answers.add(at(ms), &hosts(list));
        }
        assert!(answers.is_capped());
        answers.has_lasting_capped_answers()
    };

    for lists in [["abc", "bcd"], ["bcd", "cde"], ["cde", "def"]] {
        assert!(!alternate(lists, 30));
    }
    assert!(alternate(["cde", "def"], 35));
}

#[test]
fn endless_new_hosts_take_limited_memory() {
    let mut answers = Answers::default();
    for round in 0..20 {
        answers.add(at(0), &(0..500).map(|host| format!("{round}-{host}")).collect());
    }
    assert_eq!(answers.listed().count(), 2_000);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    /// Half of the hosts of a fleet end after a minute.
    #[test]
    fn capped_answers_keep_a_majority_of_the_listed_hosts_and_lose_the_others(seed: u64, length in 2_usize..6) {
        let (mut answers, mut rng) = (Answers::default(), SeededRng::new(seed));
        for round in 0..600 {
            let all = if round < 200 { "abcdefghijkl" } else { "abcdef" };
            answers.add(at(300 * round), &capped_answer(&mut rng, all, length));
            let gone = hosts(all).iter().filter(|host| answers.is_gone(host) || answers.is_missing(host)).count();
            prop_assert!(round < 30 || gone < 3, "{gone} listed hosts are gone in round {round}");
        }
        prop_assert!(hosts("ghijkl").iter().all(|host| answers.is_gone(host)));
    }
}
