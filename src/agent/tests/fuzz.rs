//! The fuzz target `messages`: decodes everything that agents and clients send (feature `test-support`).

use std::time::Duration;

use crate::{
    agent::{
        fleet::wall_clocks::ClockReport,
        forming::bootstrap::{BootstrapPlan, BootstrapRequest, BootstrapResponse},
        relay::{Relayed, RelayedCall},
    },
    raft,
    rpc::{
        ChangeKind, Changes, DirectoryEvidence, DirectoryState, Filter, Introduction, PastEvent, Query,
        QueryReply, Request, RequestError, Response, Slowdown, Standing, StartId, TimedRequest,
    },
    state_machine::{Entry, Outcome},
    testing::fuzz::{Choices, check_round_trip},
    types::{ClusterId, NodeId},
};

/// A check for each message type, except those of openraft. The types inside of a message are checked with it. Saved
/// inputs choose a check by its position, so append new ones.
const CHECKS: &[fn(&[u8])] = &[
    check_round_trip::<TimedRequest>,
    check_round_trip::<Request>,
    check_round_trip::<Response>,
    check_round_trip::<BootstrapRequest>,
    check_round_trip::<BootstrapResponse>,
    check_round_trip::<BootstrapPlan>,
    check_round_trip::<Entry>,
    check_round_trip::<Outcome>,
    check_round_trip::<Filter>,
    check_round_trip::<Changes>,
    check_round_trip::<ChangeKind>,
    check_round_trip::<PastEvent>,
    check_round_trip::<Query>,
    check_round_trip::<QueryReply>,
    check_round_trip::<RelayedCall>,
    check_round_trip::<(Relayed, u8)>,
    check_round_trip::<ClockReport>,
    // `MEET` and `CHECK_DIRECTORY`, each with its answer.
    check_round_trip::<(String, Option<ClusterId>)>,
    check_round_trip::<(Introduction, Option<Standing>)>,
    check_round_trip::<(StartId, DirectoryState)>,
    check_round_trip::<Result<DirectoryEvidence, String>>,
    // `MEMBER_REQUEST`, and `MEMBER_SLOWDOWNS` with its answer.
    check_round_trip::<(NodeId, TimedRequest)>,
    check_round_trip::<(NodeId, Duration)>,
    check_round_trip::<Result<Vec<Slowdown>, RequestError>>,
    // The answer to `DISCOVERY_NAMES`.
    check_round_trip::<Vec<String>>,
];

/// Decodes the bytes as a message. The decoder must either refuse them, or return a message that stays the same when it
/// is encoded and decoded again.
pub(crate) fn messages(bytes: &[u8]) {
    let mut choices = Choices::new(bytes);
    let selector = usize::from(choices.byte());
    let checks = if selector < 128 { CHECKS } else { raft::fuzz::CHECKS };
    if let Some(check) = checks.get(selector % 128) {
        check(choices.rest());
    }
}
