//! [`Outages`]: tells a member with a flapping link from one that has gone to sleep, and from one that is back for good.
//! Pure: `now` is a parameter.
//!
//! The record outlasts terms and gaps in the leader's observation, because the faults that make members flap cause those, too.

use std::time::Duration;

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
    /// How often it has replaced a healthy voter, since it last was reachable throughout [`STEADY_AFTER`].
    votes_taken_back: u32,
}

impl Outages {
    /// Notes when the member was last heard.
    pub(super) fn note(&mut self, policy: &MembershipPolicy, now: Moment, last_heard: Moment) {
        self.count_brief_outages(policy, now, last_heard);

        // A member is proven only by a time in which it was reachable at every look.
        if now.since(last_heard) >= policy.reachable_within {
            self.reachable_since = None;
            return;
        }

        let reachable_since = *self.reachable_since.get_or_insert(now);
        if now.since(reachable_since) >= STEADY_AFTER {
            self.votes_taken_back = 0;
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

    pub(super) fn note_vote_taken_back(&mut self) {
        self.votes_taken_back = self.votes_taken_back.saturating_add(1);
    }

    /// Whether the member has answered for long enough to replace a healthy voter. The leader knows nothing of the time before
    /// `observed_since`.
    pub(super) fn is_proven(&self, policy: &MembershipPolicy, now: Moment, observed_since: Moment) -> bool {
        // A member that fails once a minute would lose a vote and take it back for ever (rule L11). So the time doubles with each vote.
        let needed = policy.dead_after.saturating_mul(2_u32.saturating_pow(self.votes_taken_back));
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

    /// Lets the member miss its answers for a moment, and returns after how many seconds of answers it is proven.
    fn seconds_until_proven(outages: &mut Outages, now: &mut Moment) -> u64 {
        outages.note(&POLICY, *now, *now - POLICY.reachable_within);
        let back = *now;
        loop {
            outages.note(&POLICY, *now, *now);
            if outages.is_proven(&POLICY, *now, Moment::ZERO) {
                return now.since(back).as_secs();
            }
            *now = *now + Duration::from_secs(1);
        }
    }

    #[test]
    fn each_vote_that_a_member_takes_back_doubles_its_next_wait_until_it_is_steady() {
        let mut outages = Outages::default();
        let mut now = Moment::ZERO + STEADY_AFTER;
        for seconds in [30, 60, 120, 240, 480, 600, 60] {
            assert_eq!(seconds_until_proven(&mut outages, &mut now), seconds);
            assert!(!outages.is_proven(&POLICY, now, now - POLICY.dead_after / 2), "the leader had a gap");
            outages.note_vote_taken_back();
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
