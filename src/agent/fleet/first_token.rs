//! Where the tokens of a new cluster start (rule L2): at the time that its founders' wall clocks show, and above every token that a founder
//! has seen.
//!
//! One clock is not enough. If it is behind, the tokens are below those of the last cluster. If it is ahead, those of the next cluster will be.
//! So the upper median of the founders' clocks counts, which lies between two right clocks if most of them are right. Of two clocks it is
//! the later one, because tokens that are too small are rejected at once.
//!
//! The founders are asked twice:
//!
//! 1. **The coordinator asks before it creates the plan,** and waits for all of them. So the plan has every token that one of them has seen,
//!    whichever founder fails later. The tokens never start below the time in the plan.
//! 2. **The first leader asks before it proposes the bootstrap entry.** The founders may have waited for a long time, in which another cluster
//!    may have granted leases. The leader waits for no founder that is silent: the time in the plan stands in for those.
//!
//! Rejected: the latest of all clocks. One machine that boots with a wrong time would move the tokens ahead of all later clusters.

use std::{collections::BTreeMap, sync::Mutex};

use futures_util::future::join_all;

use super::wall_clocks::{self, ClockReport, Comparison};
use crate::{
    agent::{forming::belonging::reasons::Failures, live_state::LiveState},
    raft::Member,
    runtime::{
        clock::{self, Clock},
        lock,
    },
    transport::{Peer, Transport},
    types::{NodeId, Token, floor_ms},
};

/// A replica may lack the last grants of its cluster, but not more than these.
const UNSEEN_GRANTS_MAX: u64 = 1 << 20;

/// The largest token of earlier clusters that an agent has seen. It outlives the nodes of the agent.
#[derive(Default)]
pub(crate) struct SeenToken(Mutex<Option<Token>>);

impl SeenToken {
    pub(crate) fn note(&self, token: Option<Token>) {
        let mut largest = lock(&self.0);
        *largest = token.max(*largest);
    }

    pub(crate) fn get(&self) -> Option<Token> {
        *lock(&self.0)
    }
}

/// What the founders have answered.
#[derive(Default)]
struct Reports {
    /// With that of this agent. All clocks are for the same moment.
    reports: Vec<ClockReport>,
    /// The agents whose clocks differ from this agent's.
    differing: Vec<(String, Comparison)>,
    silent: Failures,
}

impl Reports {
    /// Asks all founders once. This agent is `own`.
    async fn collect(
        transport: &dyn Transport,
        clock: &dyn Clock,
        (own, seen): (NodeId, &SeenToken),
        founders: &BTreeMap<NodeId, Member>,
    ) -> Self {
        let others = founders.iter().filter(|(node, _)| **node != own);
        let answers = join_all(others.map(|(node, member)| async move {
            let peer = Peer { address: member.addr.clone(), node: Some(*node) };
            (member, wall_clocks::compare(transport, &peer).await, clock.now())
        }));
        let (answers, now, mut found) = (answers.await, clock.now(), Self::default());
        found.reports.push(ClockReport { wall_unix_ms: clock::wall_unix_ms(), seen_token: seen.get() });
        for (member, answer, arrived) in answers {
            match answer {
                Ok(comparison) => {
                    let wall_unix_ms =
                        comparison.report.wall_unix_ms.saturating_add(floor_ms(now.since(arrived)));
                    found.reports.push(ClockReport { wall_unix_ms, ..comparison.report });
                    found.differing.extend(comparison.differs().then(|| (member.agent.clone(), comparison)));
                }
                Err(reason) => drop(found.silent.insert(member.addr.clone(), reason)),
            }
        }
        found
    }
}

/// The time at which the tokens start, in milliseconds since 1970.
fn start_unix_ms(reports: &[ClockReport]) -> u64 {
    let mut clocks: Vec<u64> = reports.iter().map(|report| report.wall_unix_ms).collect();
    clocks.sort_unstable();
    let upper_median = clocks.get(clocks.len() / 2).copied().unwrap_or(0);
    let seen = reports.iter().filter_map(|report| report.seen_token);
    let above_seen = seen.map(|token| token.after_grants(UNSEEN_GRANTS_MAX).unix_ms() + 1);
    above_seen.fold(upper_median, u64::max)
}

/// Step 1: the time for the plan of these founders. The error has those that didn't answer. Cancel-safe.
pub(crate) async fn time_for_plan(
    transport: &dyn Transport,
    clock: &dyn Clock,
    (own, seen): (NodeId, &SeenToken),
    founders: &BTreeMap<NodeId, Member>,
) -> Result<u64, Failures> {
    let Reports { reports, differing, silent } =
        Reports::collect(transport, clock, (own, seen), founders).await;
    if !silent.is_empty() {
        return Err(silent);
    }
    let name = founders.get(&own).map_or("this agent", |member| &member.agent);
    differing.iter().for_each(|(other, comparison)| comparison.warn(name, other));
    Ok(start_unix_ms(&reports))
}

/// Step 2: the token for the bootstrap entry. `planned` is the time in the plan. Cancel-safe.
pub(crate) async fn tokens_above(
    transport: &dyn Transport,
    live: &LiveState,
    own: NodeId,
    founders: &BTreeMap<NodeId, Member>,
    planned: u64,
) -> Token {
    let Reports { mut reports, silent, .. } =
        Reports::collect(transport, &*live.settings.clock, (own, &live.seen_token), founders).await;
    if !silent.is_empty() {
        reports.push(ClockReport { wall_unix_ms: planned, seen_token: None });
    }
    Token::floor_at(start_unix_ms(&reports).max(planned))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reports(clocks: &[u64]) -> Vec<ClockReport> {
        clocks.iter().map(|ms| ClockReport { wall_unix_ms: *ms, seen_token: None }).collect()
    }

    #[test]
    fn tokens_start_at_the_upper_median_of_the_clocks() {
        let cases: [(&[u64], u64); 6] = [
            (&[5], 5),
            (&[9, 5], 9),
            (&[9, 5, 4], 5),
            (&[5, 0, 6], 5),
            (&[9, 4, 0, 5], 5),
            (&[9, 9, 5, 4, 3], 5),
        ];
        for (clocks, expected) in cases {
            assert_eq!(start_unix_ms(&reports(clocks)), expected, "{clocks:?}");
        }
    }

    #[test]
    fn tokens_start_above_every_token_that_a_founder_has_seen() {
        let mut reports = reports(&[50, 50, 50]);
        reports[0].seen_token = Some(Token::floor_at(20));
        assert_eq!(start_unix_ms(&reports), 50);
        reports[2].seen_token = Some(Token::new(Token::floor_at(71).get() - 1));
        assert_eq!(start_unix_ms(&reports), 72);

        // Tokens of today's size have larger steps.
        let seen = Token::floor_at(1_800_000_000_000);
        reports[1].seen_token = Some(seen);
        let unseen = (0..UNSEEN_GRANTS_MAX).fold(seen, |token, _| token.next().unwrap());
        assert!(Token::floor_at(start_unix_ms(&reports)) > unseen);
    }
}
