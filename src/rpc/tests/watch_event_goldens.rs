//! Golden files of changes, and tests with damaged bytes.

use std::time::Duration;

use bytes::Bytes;
use chrono::DateTime;

use crate::{
    rpc::{Change, ChangeKind, Changes, Filter},
    state_machine::{EndReason, HolderInfo, Revocation, time_of},
    testing::golden,
    types::{AgentName, Mode, Name, NodeId, Token},
};

/// It needs more than 32 bits, so a field with a smaller type would fail the test.
const LARGE: u64 = 1 << 40;

fn name() -> Name {
    Name::new("orders.db").unwrap()
}

fn agent() -> AgentName {
    AgentName::new("agent-a").unwrap()
}

fn holder() -> HolderInfo {
    HolderInfo {
        agent: agent(),
        node: NodeId::from_bits(0x0102_0304_0506_0708),
        token: Token::new(1 << 60),
        since: DateTime::from_timestamp_millis(1_700_000_000_123).unwrap(),
        ttl: Duration::new(LARGE, 1),
        metadata: Bytes::from_static(b"pid 7"),
        revoked: true,
        waiters: LARGE,
        mode: Mode::Permits { of: 5 },
        holders: LARGE,
        age: Duration::MAX,
        set: None,
        waiter_ahead: None,
        watchdog: None,
        expires_in: None,
        slot: None,
    }
}

#[test]
fn encoding_of_changes_matches_golden_files() {
    let (name, agent, token, by) =
        (name(), agent(), Token::new(1 << 60), AgentName::new("operator").unwrap());
    let (reason, successor) = ("maintenance".to_owned(), Some(agent.clone()));
    let (ttl, metadata) = (Duration::new(LARGE, 1), Bytes::from_static(b"pid 7"));
    let all = [
        ChangeKind::Granted { name: name.clone(), agent: agent.clone(), token, ttl, metadata },
        ChangeKind::Ended { name: name.clone(), agent: agent.clone(), token, reason: EndReason::Expired },
        ChangeKind::Revoked { name: name.clone(), agent: agent.clone(), token, by, reason, successor },
        ChangeKind::Queued { name: name.clone(), agent: agent.clone() },
        ChangeKind::LeftQueue { name: name.clone(), agent: agent.clone() },
        ChangeKind::LockDelayStarted { name: name.clone(), agent, token, delay: ttl },
        ChangeKind::LockDelayEnded { name: name.clone() },
        ChangeKind::CurrentLeases { leases: vec![(name, holder())], complete: false, lagged: true },
    ];
    let goldens = all.clone().map(|kind| {
        let file = match &kind {
            ChangeKind::Granted { .. } => "granted",
            ChangeKind::Ended { .. } => "ended",
            ChangeKind::Revoked { .. } => "revoked",
            ChangeKind::Queued { .. } => "queued",
            ChangeKind::LeftQueue { .. } => "left_queue",
            ChangeKind::LockDelayStarted { .. } => "lock_delay_started",
            ChangeKind::LockDelayEnded { .. } => "lock_delay_ended",
            ChangeKind::CurrentLeases { .. } => "current_leases",
        };
        golden::check(&format!("change/kind_{file}"), &kind)
    });
    golden::check_all_variants::<ChangeKind>(&goldens);
    golden::check_decoder::<ChangeKind>(&goldens);
    let changes =
        all.map(|kind| Change { index: LARGE, time: time_of(LARGE), kind, set: None, cause: None }).to_vec();
    golden::check_decoder::<Changes>(&[golden::check(
        "change/changes",
        &Changes { changes: changes.into(), up_to: LARGE },
    )]);
}

#[test]
fn encoding_of_end_reasons_matches_golden_files() {
    let by = AgentName::new("operator").unwrap();
    let revocation = Revocation { by, reason: "maintenance".to_owned(), successor: Some(agent()) };
    let revoked = EndReason::Revoked(revocation);
    let all =
        [EndReason::Released, EndReason::Cancelled, EndReason::Expired, EndReason::Transferred, revoked];
    let goldens = all.map(|end| {
        let file = match &end {
            EndReason::Released => "released",
            EndReason::Cancelled => "cancelled",
            EndReason::Expired => "expired",
            EndReason::Transferred => "transferred",
            EndReason::Revoked(_) => "revoked",
        };
        golden::check(&format!("change/end_{file}"), &end)
    });
    golden::check_all_variants::<EndReason>(&goldens);
    golden::check_decoder::<EndReason>(&goldens);
}

#[test]
fn encoding_of_filters_matches_golden_files() {
    let all = [Filter::Name(name()), Filter::Prefix("orders".to_owned())];
    let goldens = all.map(|filter| {
        let file = match &filter {
            Filter::Name(_) => "name",
            Filter::Prefix(_) => "prefix",
        };
        golden::check(&format!("change/filter_{file}"), &filter)
    });
    golden::check_all_variants::<Filter>(&goldens);
    golden::check_decoder::<Filter>(&goldens);
}
