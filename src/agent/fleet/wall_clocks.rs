//! Reads the wall clocks of other agents, and warns of those that differ from this agent's.
//!
//! No lease depends on them. But the tokens of a new cluster start at its founders' clocks (`first_token.rs`), and the periods of jobs
//! follow the leader's clock.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    agent::{context::NodeContext, forming::bootstrap::REQUEST_TIMEOUT, live_state::LiveState},
    codec,
    lease::slow_link_allowance,
    runtime::{self, clock},
    transport::{ConnectionClass, Method, Payload, Peer, Transport},
    types::{Token, user},
};

/// Asks an agent for its [`ClockReport`], also while it starts.
pub(crate) const READ_CLOCK: Method = Method(24);

/// Agents warn of clocks that differ by more than this.
const DIFFERENCE_MAX: Duration = Duration::from_secs(2);
/// How often a member compares its clock with the leader's.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(60);

/// The answer to [`READ_CLOCK`]. Part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClockReport {
    pub(crate) wall_unix_ms: u64,
    /// The largest token of earlier clusters that the agent has seen.
    pub(crate) seen_token: Option<Token>,
}

impl ClockReport {
    pub(crate) fn of(live: &LiveState) -> Self {
        Self { wall_unix_ms: clock::wall_unix_ms(), seen_token: live.seen_token.get() }
    }
}

/// The report of another agent, compared with this agent's clock.
pub(super) struct Comparison {
    pub(super) report: ClockReport,
    /// The least by which the two clocks differ: the delay of the messages doesn't count.
    difference: Duration,
    is_ahead: bool,
}

impl Comparison {
    /// `asked` and `answered` are readings of this agent's clock. It may have been set back between them.
    fn new(report: ClockReport, asked: u64, answered: u64) -> Self {
        let nearest = report.wall_unix_ms.clamp(asked.min(answered), asked.max(answered));
        let difference = Duration::from_millis(report.wall_unix_ms.abs_diff(nearest));
        Self { report, difference, is_ahead: report.wall_unix_ms > nearest }
    }

    pub(super) fn differs(&self) -> bool {
        self.difference > DIFFERENCE_MAX
    }

    pub(super) fn warn(&self, own: &str, other: &str) {
        let (seconds, side) =
            (self.difference.as_secs_f64(), if self.is_ahead { "ahead of" } else { "behind" });
        tracing::warn!(
            "the wall clock of {} is {seconds:.0} s {side} that of {}; leases are safe, but the tokens of a new cluster and the \
             periods of jobs depend on it; synchronize the clocks, for example with NTP",
            user(other),
            user(own)
        );
    }
}

/// Asks an agent once. The error is the reason why it didn't answer. Cancel-safe.
pub(super) async fn compare(transport: &dyn Transport, peer: &Peer) -> Result<Comparison, String> {
    let encode_for = |version| Bytes::from(codec::encode_for(version, &()));
    let (within, asked) = (REQUEST_TIMEOUT + slow_link_allowance(transport), clock::wall_unix_ms());
    match transport
        .call_versioned(peer, ConnectionClass::Request, READ_CLOCK, Payload::new(&encode_for), within)
        .await
    {
        Ok(reply) => match codec::decode(&reply) {
            Ok(report) => Ok(Comparison::new(report, asked, clock::wall_unix_ms())),
            Err(error) => Err(format!("its response can't be decoded ({error})")),
        },
        Err(error) => Err(error.reason()),
    }
}

/// Logs one line when this agent's clock differs from the leader's, and one when they agree again. Runs until the node stops.
pub(crate) async fn compare_with_leader(context: NodeContext) {
    let NodeContext { settings, node_id, consensus, transport, .. } = context;
    let (mut watch, mut reported) = (consensus.watch_leadership(), None);
    while watch.wait_for(|now| now.leader.is_some_and(|leader| leader != node_id)).await {
        if let Some(leader) = watch.now().leader
            && let Some((address, name)) = consensus.address_of(leader).zip(consensus.agent_of(leader))
            && let Ok(comparison) = compare(&*transport, &Peer { address, node: Some(leader) }).await
        {
            if !comparison.differs() {
                if reported.take().is_some() {
                    tracing::info!(agent = %settings.name, leader = name, "the wall clock agrees with the leader's again");
                }
            } else if reported.replace(leader) != Some(leader) {
                comparison.warn(settings.name.as_str(), &name);
            }
        }
        runtime::sleep(COMPARISON_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::golden;

    #[test]
    fn delay_of_the_messages_is_no_difference_of_the_clocks() {
        // This agent's clock before and after the call, and the other one. Then the difference, and whether the other one is ahead.
        for (asked, answered, theirs, expected) in [
            (10, 50, 30, (0, false)),
            (10, 50, 57, (7, true)),
            (10, 50, 3, (7, false)),
            (50, 10, 30, (0, false)),
        ] {
            let found =
                Comparison::new(ClockReport { wall_unix_ms: theirs, seen_token: None }, asked, answered);
            assert_eq!(
                (found.difference.as_millis(), found.is_ahead),
                expected,
                "{asked} {answered} {theirs}"
            );
        }
    }

    #[test]
    fn clock_report_has_its_golden_encoding() {
        assert_eq!(READ_CLOCK.0, 24);
        let report = ClockReport { wall_unix_ms: 1_700_000_000_000, seen_token: Some(Token::new(7)) };
        golden::check_decoder::<ClockReport>(&[golden::check("bootstrap/clock_report", &report)]);
    }
}
