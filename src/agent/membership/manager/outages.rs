//! What the leader remembers of past outages, so that a lasting fault doesn't move votes for ever (rule L11). Pure:
//! `now` is a parameter.
//!
//! [`Outages`] tells a member with a flapping link from one that has gone to sleep, and from one that is back for good.
//! [`TakenVotes`] slows the return of votes to a zone that fails again and again.
//!
//! The record is only in the memory of the node that made it, so another leader starts with its own. But a node keeps it
//! over terms and gaps in its observation, because the faults that make members flap cause those, too.
//!
//! # A zone that keeps failing
//!
//! The voters a, b and c are in three zones, and the learner d is in the zone of a. When the zone of c fails, d takes
//! the vote of c. When c is back, it takes a vote from the healthy a or d, so that the votes are spread again. Without
//! a brake, each outage would cost these two changes.
//!
//! So a learner replaces a healthy voter only when it is *proven*: it has answered without a break for some time. That
//! time is `dead_after` at first, and doubles for a zone with each return that takes such a vote. Say that `dead_after`
//! is 6 s, and that c runs for 11 s between its outages. After the first outage, c gets its vote back. From then on it
//! would need 12 s, so a, b and d keep the votes.
//!
//! The time grows to at most [`STEADY_AFTER`], or stays at a longer `dead_after`. The replacement of a silent voter
//! never waits for that time.

use std::{collections::BTreeMap, time::Duration};

use crate::{agent::membership::planner::MembershipPolicy, types::Moment};

/// A member flaps from this many brief outages on. A single one may be a restart.
const FLAPPING_OUTAGES: u32 = 2;
/// Outages are forgotten after this time: those of a member if it has had no brief outage, and those of a zone if none
/// of its members has returned or has replaced a healthy voter.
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
    /// How often the time for a proof has doubled. Learners that return together double it once, however many votes
    /// they take.
    doublings: u32,
    /// When `doublings` last grew.
    last_doubling: Moment,
    /// When a member of the zone last became reachable, or replaced a healthy voter.
    last_return: Moment,
}

impl TakenVotes {
    /// Notes that a learner replaces a healthy voter.
    pub(super) fn add(&mut self, zone: &str, learner: &Outages, now: Moment) {
        let since = learner.reachable_since.unwrap_or(now);
        let doublings = self.doublings_before(zone, since).saturating_add(1);

        // A vote that doubles nothing leaves `last_doubling` as it is. Say that the time doubles at 30 s, y returns at
        // 40 s, and x, which never was away, takes a vote at 100 s. If that moved `last_doubling`, the return of y
        // would seem to be counted already.
        let last_doubling =
            self.0.get(zone).filter(|it| it.doublings == doublings).map_or(now, |it| it.last_doubling);
        self.0.insert(zone.to_owned(), ZoneRecord { doublings, last_doubling, last_return: now });
    }

    /// Notes the last return of a member, which keeps the record of its zone from being forgotten.
    pub(super) fn note_member(&mut self, zone: &str, member: &Outages) {
        if let (Some(record), Some(since)) = (self.0.get_mut(zone), member.reachable_since) {
            record.last_return = record.last_return.max(since);
        }
    }

    pub(super) fn forget_steady_zones(&mut self, now: Moment) {
        self.0.retain(|_, record| now.since(record.last_return) < STEADY_AFTER);
    }

    /// The doublings that apply to a learner that has been reachable since `moment`. The last doubling doesn't apply if
    /// it came after that moment: the learner has had no outage since, and must not wait longer because a neighbour got
    /// its vote first.
    fn doublings_before(&self, zone: &str, moment: Moment) -> u32 {
        self.0.get(zone).map_or(0, |record| record.doublings - u32::from(moment < record.last_doubling))
    }

    /// For how long this learner must have answered to replace a healthy voter.
    pub(super) fn wait_of(&self, policy: &MembershipPolicy, zone: &str, learner: &Outages) -> Duration {
        // A zone that fails once a minute would otherwise lose a vote and take it back for ever (rule L11).
        let doublings = learner.reachable_since.map_or(0, |since| self.doublings_before(zone, since));
        policy
            .dead_after
            .saturating_mul(2_u32.saturating_pow(doublings))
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

        // An outage begins to count when it could cost a vote, and ends when the member is reachable. A long outage is
        // no sign of a flapping link: the machine was probably asleep or off.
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
