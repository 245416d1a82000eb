//! [`Outages`]: tells a member with a flapping link from one that has gone to sleep, and from one that is back for good.
//! Pure: `now` is a parameter.
//!
//! The record outlasts terms and gaps in the leader's observation, because the faults that make members flap cause those, too.

use std::{collections::BTreeMap, time::Duration};

use crate::{agent::membership::planner::MembershipPolicy, types::Moment};

/// A member flaps from this many brief outages on. A single one may be a restart.
const FLAPPING_OUTAGES: u32 = 2;
/// A member is steady again after this time without a brief outage.
const STEADY_AFTER: Duration = Duration::from_secs(10 * 60);

/// The outages of one member.
#[derive(Default)]
pub(super) struct Outages {
    /// When the present outage began.
    began: Option<Moment>,
    /// The brief outages that were long enough to cost a vote.
    count: u32,
    /// When the last brief outage ended.
    last_end: Option<Moment>,
    /// Since when the member was reachable at every look.
    reachable_since: Option<Moment>,
}

/// How often the learners of each zone have replaced healthy voters. A member in memory returns under a new id, so this is not counted
/// by member.
#[derive(Default)]
pub(super) struct TakenVotes(BTreeMap<String, ZoneRecord>);

struct ZoneRecord {
    /// The votes that learners take without an outage in between are one round.
    rounds: u32,
    last_round: Moment,
    /// When a member of the zone last became reachable.
    last_return: Moment,
}

impl TakenVotes {
    /// Notes that a learner replaces a healthy voter.
    pub(super) fn add(&mut self, zone: &str, learner: &Outages, now: Moment) {
        let since = learner.reachable_since.unwrap_or(now);
        let rounds = self.rounds_before(zone, since).saturating_add(1);

        // A steady member must not hide the return of its neighbour.
        let last_round = self.0.get(zone).filter(|it| it.rounds == rounds).map_or(now, |it| it.last_round);
        self.0.insert(zone.to_owned(), ZoneRecord { rounds, last_round, last_return: now });
    }

    pub(super) fn note_member(&mut self, zone: &str, member: &Outages) {
        if let (Some(record), Some(since)) = (self.0.get_mut(zone), member.reachable_since) {
            record.last_return = record.last_return.max(since);
        }
    }

    pub(super) fn forget_steady_zones(&mut self, now: Moment) {
        self.0.retain(|_, record| now.since(record.last_return) < STEADY_AFTER);
    }

    fn rounds_before(&self, zone: &str, moment: Moment) -> u32 {
        self.0.get(zone).map_or(0, |record| record.rounds - u32::from(moment < record.last_round))
    }

    /// For how long this learner must have answered to replace a healthy voter.
    pub(super) fn wait_of(&self, policy: &MembershipPolicy, zone: &str, learner: &Outages) -> Duration {
        // A zone that fails once a minute would lose a vote and take it back for ever (rule L11). So the time doubles with each round.
        let rounds = learner.reachable_since.map_or(0, |since| self.rounds_before(zone, since));
        policy
            .dead_after
            .saturating_mul(2_u32.saturating_pow(rounds))
            .min(STEADY_AFTER.max(policy.dead_after))
    }
}

impl Outages {
    /// Notes when the member was last heard.
    pub(super) fn note(&mut self, policy: &MembershipPolicy, now: Moment, last_heard: Moment) {
        self.count_brief_outages(policy, now, last_heard);

        // A member is proven only by a time in which it was reachable at every look.
        if now.since(last_heard) >= policy.reachable_within {
            self.reachable_since = None;
        } else {
            self.reachable_since.get_or_insert(now);
        }
    }

    fn count_brief_outages(&mut self, policy: &MembershipPolicy, now: Moment, last_heard: Moment) {
        if self.last_end.take_if(|end| now.since(*end) >= STEADY_AFTER).is_some() {
            self.count = 0;
        }

        // An outage begins to count when it could cost a vote, and ends when the member is reachable. A long one was sleep.
        let silence = now.since(last_heard);
        if silence >= policy.replace_after {
            self.began.get_or_insert(last_heard);
        } else if silence < policy.reachable_within
            && self.began.take().is_some_and(|began| now.since(began) < policy.brief_outage_max())
        {
            self.count = self.count.saturating_add(1);
            self.last_end = Some(now);
        }
    }

    /// Whether the member has answered throughout the `needed` time. The leader knows nothing of the time before `observed_since`.
    pub(super) fn is_proven(&self, needed: Duration, now: Moment, observed_since: Moment) -> bool {
        self.reachable_since.is_some_and(|since| now.since(since.max(observed_since)) >= needed)
    }

    pub(super) fn is_flapping(&self) -> bool {
        self.count >= FLAPPING_OUTAGES
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::tests::planner::POLICY;

    #[test]
    fn return_counts_also_after_a_steady_neighbour() {
        let at = |seconds| Moment::ZERO + Duration::from_secs(seconds);
        let since = |seconds| Outages { reachable_since: Some(at(seconds)), ..Outages::default() };

        let mut taken = TakenVotes::default();
        taken.add("a", &since(0), at(30));
        taken.add("a", &since(0), at(100));
        taken.add("a", &since(40), at(100));
        assert_eq!(taken.wait_of(&POLICY, "a", &since(110)), 4 * POLICY.dead_after);
    }

    #[test]
    fn each_return_that_takes_a_vote_doubles_the_wait_of_its_zone_until_that_is_steady() {
        let mut taken = TakenVotes::default();
        let mut now = Moment::ZERO;
        for seconds in [30, 60, 120, 240, 480, 600, 60] {
            let mut member = Outages::default();
            member.note(&POLICY, now, now);
            taken.note_member("a", &member);
            let wait = taken.wait_of(&POLICY, "a", &member);
            assert_eq!(wait.as_secs(), seconds);
            assert_eq!(taken.wait_of(&POLICY, "b", &member), POLICY.dead_after);

            now = now + wait;
            assert!(member.is_proven(wait, now, Moment::ZERO));
            assert!(!member.is_proven(wait, now, now - wait / 2), "the leader had a gap");
            taken.forget_steady_zones(now);
            taken.add("a", &member, now);
            assert!(taken.wait_of(&POLICY, "a", &member) <= wait, "its neighbours need not wait again");
        }
    }

    #[test]
    fn only_repeated_brief_outages_make_a_member_flap_and_only_for_a_while() {
        for (lengths, flaps) in
            [(&[5][..], false), (&[5, 9], true), (&[2, 2, 2], false), (&[20, 60, 5], false)]
        {
            let mut outages = Outages::default();
            let mut now = Moment::ZERO;
            for seconds in lengths {
                let last_heard = now;
                now = last_heard + Duration::from_secs(*seconds);
                outages.note(&POLICY, now, last_heard);
                outages.note(&POLICY, now, now);
            }
            assert_eq!(outages.is_flapping(), flaps, "{lengths:?}");
            outages.note(&POLICY, now + STEADY_AFTER, now + STEADY_AFTER);
            assert!(!outages.is_flapping(), "{lengths:?}");
        }
    }
}
