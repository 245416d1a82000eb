//! [`Outages`]: tells a member with a flapping link from one that has gone to sleep. Pure: `now` is a parameter.
//!
//! The record outlasts terms and gaps in the leader's observation, because the faults that make members flap cause those, too.

use std::time::Duration;

use crate::{agent::membership::planner::MembershipPolicy, types::Moment};

/// A member flaps from this many brief outages on. A single one may be a restart.
const FLAPPING_OUTAGES: u32 = 2;
/// A member is steady again after this time without a brief outage.
const STEADY_AFTER: Duration = Duration::from_secs(10 * 60);

/// The brief outages of one member that were long enough to cost a vote.
#[derive(Default)]
pub(super) struct Outages {
    /// When the present outage began.
    began: Option<Moment>,
    count: u32,
    /// When the last brief outage ended.
    last_end: Option<Moment>,
}

impl Outages {
    /// Notes when the member was last heard.
    pub(super) fn note(&mut self, policy: &MembershipPolicy, now: Moment, last_heard: Moment) {
        if self.last_end.take_if(|end| now.since(*end) >= STEADY_AFTER).is_some() {
            self.count = 0;
        }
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

    pub(super) fn is_flapping(&self) -> bool {
        self.count >= FLAPPING_OUTAGES
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::tests::planner::POLICY;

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
