//! The fuzz target `messages`: decodes everything that agents and clients send (feature `test-support`).

use crate::{
    agent::forming::bootstrap::{BootstrapPlan, BootstrapRequest, BootstrapResponse},
    raft,
    rpc::{ChangeKind, Changes, Filter, Request, Response, TimedRequest},
    state_machine::{Entry, Outcome},
    testing::fuzz::{Choices, check_round_trip},
};

/// A check for each message type, except those of openraft. The types inside of a message are checked with it.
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
];

/// Decodes the bytes as a message. The decoder must either refuse them, or return a message that stays the same when it
/// is encoded and decoded again.
pub(crate) fn messages(bytes: &[u8]) {
    let mut choices = Choices::new(bytes);
    let index = choices.below(CHECKS.len() + raft::fuzz::CHECKS.len());
    if let Some(check) = CHECKS.iter().chain(raft::fuzz::CHECKS).nth(index) {
        check(choices.rest());
    }
}
