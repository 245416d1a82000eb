//! [`Backoff`]: how long a request to the leader pauses after a copy has failed. It has no clock and draws no random number.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use crate::{
    rpc::{Cause, Request, RequestError},
    types::NodeId,
};

/// openraft reports the leader in two places, one after the other. A retry at once could find them different again and again, and
/// keep openraft from running.
pub(super) const PAUSE_MIN: Duration = Duration::from_millis(1);

/// The pause between the retries of a join or a stop doubles once for this many agents that may be retrying, too.
const AGENTS_PER_DOUBLING: usize = 8;
/// The rounds of a join that the bootstrap wait holds up. Its pause is then about 200 ms.
const ROUNDS_IN_BOOTSTRAP_WAIT: usize = 4;

/// The number of joins and stops that this agent is retrying, mostly for other agents.
#[derive(Default)]
pub(super) struct Crowd(AtomicUsize);

/// Why a copy has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    /// This node knows a leader, which has answered that it doesn't lead.
    LeaderNotReady,
    /// The cluster is new, and waits for the leases of an older one.
    BootstrapWait,
    Other,
}

impl Failure {
    pub(super) fn of(error: &RequestError, asked: Option<NodeId>) -> Self {
        match (error, asked) {
            (RequestError::NotLeader { .. }, Some(_)) => Self::LeaderNotReady,
            _ if error.cause() == Cause::OlderLeases => Self::BootstrapWait,
            _ => Self::Other,
        }
    }
}

/// The bounds of a random pause.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pause {
    /// For [`Attempts::pause`](crate::lease::Attempts::pause): each round after the first doubles the pause.
    pub(super) rounds: usize,
    pub(super) at_most: Duration,
}

/// The pauses of one request.
pub(super) struct Backoff<'a> {
    /// Only for a join or a stop, which counts in it from its first failure on.
    crowd: Option<&'a Crowd>,
    failures: usize,
    pause_for_new_leader: Duration,
}

impl<'a> Backoff<'a> {
    pub(super) fn new(request: &Request, crowd: &'a Crowd) -> Self {
        let crowd = match request {
            Request::Join { .. } | Request::StepDown { .. } | Request::RemoveSelf { .. } => Some(crowd),
            _ => None,
        };
        Self { crowd, failures: 0, pause_for_new_leader: PAUSE_MIN }
    }

    /// Counts a failure in a cluster with this many members.
    pub(super) fn next_pause(&mut self, failure: Failure, members: usize) -> Pause {
        self.failures += 1;

        // Leases can't afford long pauses, so theirs don't grow.
        let mut pause = Pause { rounds: 1, at_most: Duration::MAX };

        // A whole fleet may join or stop at once, and a new leader makes all of them wait. The fleet has at least the members, and at
        // least this agent and the crowd.
        if let Some(Crowd(retrying)) = self.crowd {
            if self.failures == 1 {
                retrying.fetch_add(1, Ordering::Relaxed);
            }
            let agents = members.max(1 + retrying.load(Ordering::Relaxed));
            pause.rounds = self.failures.min(1 + agents / AGENTS_PER_DOUBLING);

            // That count is too low in a new cluster: its joiners are no members yet, and each voter sees only some of them.
            if failure == Failure::BootstrapWait {
                pause.rounds = ROUNDS_IN_BOOTSTRAP_WAIT;
            }
        }

        // A new leader refuses commands until a quorum has answered it, and a request can be faster than that answer.
        if failure == Failure::LeaderNotReady {
            pause.at_most = self.pause_for_new_leader;
            self.pause_for_new_leader = self.pause_for_new_leader.saturating_mul(2);
        }
        pause
    }
}

impl Drop for Backoff<'_> {
    fn drop(&mut self) {
        if let Some(Crowd(retrying)) = self.crowd
            && self.failures > 0
        {
            retrying.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_only_for_joins_and_stops_in_a_large_fleet() {
        for (is_join, members, others, expected) in [
            (false, 100, 100, [1, 1, 1, 1]),
            (true, 7, 0, [1, 1, 1, 1]),
            (true, 8, 0, [1, 2, 2, 2]),
            (true, 100, 0, [1, 2, 3, 4]),
            (true, 3, 5, [1, 1, 1, 1]),
            (true, 3, 6, [1, 2, 2, 2]),
        ] {
            let crowd = Crowd(AtomicUsize::new(others));
            let mut backoff = Backoff::new(&Request::ReadIndex, &crowd);
            if is_join {
                backoff.crowd = Some(&crowd);
            }

            let rounds = expected.map(|_| backoff.next_pause(Failure::Other, members).rounds);
            assert_eq!(rounds, expected, "{members} members, {others} others");

            drop(backoff);
            assert_eq!(crowd.0.into_inner(), others);
        }
    }

    #[test]
    fn bootstrap_wait_gives_a_join_long_pauses_and_a_lease_short_ones() {
        let error = RequestError::Unavailable(Cause::OlderLeases.with("this cluster is new"));
        let failure = Failure::of(&error, Some(NodeId::from_bits(1)));
        let crowd = Crowd::default();

        for (is_join, expected) in [(true, 4), (false, 1)] {
            let mut backoff = Backoff::new(&Request::ReadIndex, &crowd);
            if is_join {
                backoff.crowd = Some(&crowd);
            }
            assert_eq!(backoff.next_pause(failure, 3).rounds, expected);
        }
    }

    #[test]
    fn leader_that_is_not_ready_is_asked_again_soon() {
        let leader = Some(NodeId::from_bits(1));
        let not_leader = RequestError::NotLeader { leader: None };
        let unknown = RequestError::Unknown("no answer".into());
        let crowd = Crowd::default();
        let mut backoff = Backoff::new(&Request::ReadIndex, &crowd);

        for (error, asked, expected) in [
            (&not_leader, None, Duration::MAX),
            (&not_leader, leader, PAUSE_MIN),
            (&not_leader, leader, 2 * PAUSE_MIN),
            (&unknown, leader, Duration::MAX),
            (&not_leader, leader, 4 * PAUSE_MIN),
        ] {
            assert_eq!(backoff.next_pause(Failure::of(error, asked), 3).at_most, expected, "{error:?}");
        }
    }
}
