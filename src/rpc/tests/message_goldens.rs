//! Golden files of requests and responses, and tests with damaged bytes. The status report is in
//! `status_golden.rs`.

use std::time::Duration;

use bytes::Bytes;
use chrono::DateTime;
use serde::Serialize;

use super::status_golden;
use crate::{
    codec,
    config::Timing,
    rpc::{
        BatchedRequest, Changes, DirectoryEvidence, DirectoryState, Filter, LeaveReason, MemberReport,
        MemberRole, PastEvent, PastEventKind, QueueStatus, RenewRejection, RenewResult, Request,
        RequestError, Response, TimedRequest,
    },
    state_machine::{
        Acquire, AcquireParams, EndReason, ExpiryCause, FinalState, HolderInfo, JobInfo, LockDelayInfo,
        NameReport, Outcome, Owner, Revocation, RunInfo, TransferTo, WaiterInfo,
    },
    testing::golden,
    types::{AgentName, LeaseId, Mode, Name, NameSet, NodeId, SetInfo, Token, limits},
};

fn id(n: u8) -> LeaseId {
    LeaseId::from_bits(u128::from_be_bytes([n; 16]))
}

fn name() -> Name {
    Name::new("orders.db").unwrap()
}

fn owner() -> Owner {
    Owner { agent: AgentName::new("agent-a").unwrap(), node: NodeId::from_bits(0x0102_0304_0506_0708) }
}

/// It needs more than 32 bits, so a field with a smaller type would fail the test.
const LARGE: u64 = 1 << 40;

fn token() -> Token {
    Token::new(1 << 60)
}

fn acquire() -> Acquire {
    Acquire {
        name: name(),
        lease_id: id(0x11),
        params: AcquireParams {
            owner: owner(),
            ttl_ms: LARGE,
            wait: true,
            metadata: Bytes::from_static(b"pid 7"),
            seen: LARGE,
            mode: Mode::Permits { of: 1 << 17 },
            lock_delay_ms: LARGE,
            period_ms: LARGE,
            retry_failed: true,
            late_ms: 0,
            needs_durable_voters: false,
            unused_lease_id: None,
            slot: None,
            watchdog: None,
            set: None,
            program: None,
        }
        .into(),
    }
}

fn holder_info() -> HolderInfo {
    HolderInfo {
        agent: owner().agent,
        node: owner().node,
        token: token(),
        since: DateTime::from_timestamp_millis(1_700_000_000_123).unwrap(),
        ttl: Duration::new(LARGE, 1),
        metadata: Bytes::from_static(b"pid 7"),
        revoked: true,
        waiters: LARGE,
        mode: Mode::Shared,
        holders: LARGE,
        age: Duration::MAX,
        set: None,
        waiter_ahead: None,
        watchdog: None,
        expires_in: None,
        slot: None,
    }
}

fn run_info() -> RunInfo {
    let Owner { agent, node } = owner();
    let time = |ms| DateTime::from_timestamp_millis(ms).unwrap();
    RunInfo {
        slot: None,
        agent,
        node,
        token: token(),
        started: time(1_700_000_000_123),
        duration: Some(Duration::new(LARGE, 1)),
        exit_code: Some(1 << 17),
        period: Duration::new(LARGE, 1),
        next: time(1_700_000_000_124),
    }
}

fn report() -> NameReport {
    let Owner { agent, node } = owner();
    let lock_delay = LockDelayInfo { agent: agent.clone(), token: token(), delay: Duration::new(LARGE, 1) };
    let (mode, ttl) = (Mode::Shared, Duration::new(LARGE, 1));
    NameReport {
        name: name(),
        holders: vec![holder_info()],
        holder_count: LARGE,
        lock_delay: Some(lock_delay),
        waiters: vec![WaiterInfo {
            position: LARGE,
            agent,
            node,
            mode,
            ttl,
            set: None,
            queued_at: 0,
            metadata: Bytes::new(),
        }],
        waiter_count: LARGE,
        last_run: Some(run_info()),
    }
}

fn set_info() -> Option<SetInfo> {
    Some(SetInfo { subtree: Some(name()), size: 1 << 17, is_any: true })
}

fn set_waiter() -> WaiterInfo {
    let Owner { agent, node } = owner();
    let (mode, ttl, metadata) = (Mode::Shared, Duration::new(LARGE, 1), Bytes::from_static(b"pid 7"));
    WaiterInfo { position: LARGE, agent, node, mode, ttl, set: set_info(), queued_at: LARGE, metadata }
}

#[test]
fn encoding_of_reports_on_sets_matches_golden_files() {
    let holder = HolderInfo { set: set_info(), waiter_ahead: Some(owner().agent), ..holder_info() };
    golden::check("message/holder_of_a_set", &holder);
    golden::check(
        "message/past_event_of_a_set",
        &PastEvent { set: set_info(), ..past_event(PastEventKind::Queued) },
    );
    // An older client sees an ordinary holder.
    assert_eq!(codec::decode(&codec::encode_for(1, &holder)), Ok(holder_info()));
}

#[test]
fn encoding_of_watchdogs_and_expiries_matches_golden_files() {
    let holder =
        HolderInfo { watchdog: Some(true), expires_in: Some(Duration::new(LARGE, 1)), ..holder_info() };
    golden::check("message/holder_with_expiry", &holder);
    golden::check(
        "message/request_name_report_with_expiry",
        &Request::NameReport { name: name(), with_expiry: true },
    );
    let expired =
        past_event(PastEventKind::Ended { token: token(), reason: EndReason::Expired, exit_code: None });
    let with_cause = PastEvent { cause: Some(ExpiryCause::ProcessEnded), ..expired.clone() };
    golden::check("message/past_event_with_cause", &with_cause);

    // Format 5 shows an ordinary expiry.
    assert_eq!(codec::decode(&codec::encode_for(5, &with_cause)), Ok(expired));
}

/// One of each kind.
fn past_event_kinds() -> Vec<PastEventKind> {
    let leave_reasons =
        [LeaveReason::GaveUp, LeaveReason::Expired, LeaveReason::AlreadyRan, LeaveReason::OutOfTokens];
    let mut kinds = vec![
        PastEventKind::Queued,
        PastEventKind::Granted(token()),
        PastEventKind::Ended { token: token(), reason: EndReason::Released, exit_code: Some(1 << 17) },
        PastEventKind::Revoked { by: owner().agent, reason: "maintenance".into() },
        PastEventKind::LockDelayStarted(Duration::new(LARGE, 1)),
        PastEventKind::NotAcquired("no leader".to_owned()),
    ];
    kinds.extend(leave_reasons.map(PastEventKind::LeftQueue));
    kinds
}

fn past_event(kind: PastEventKind) -> PastEvent {
    PastEvent {
        time: DateTime::from_timestamp_millis(1_700_000_000_123).unwrap(),
        index: Some(LARGE),
        seen_by: Some(owner().agent),
        name: name(),
        agent: owner().agent,
        kind,
        set: None,
        cause: None,
    }
}

fn revocation() -> Revocation {
    let successor = Some(AgentName::new("agent-b").unwrap());
    Revocation { by: AgentName::new("operator").unwrap(), reason: "maintenance".into(), successor }
}

/// Checks the golden files of the variants of an enum. `name` gives the file of each.
fn check_all<T>(prefix: &str, all: Vec<T>, name: impl Fn(&T) -> &'static str) -> Vec<Vec<u8>>
where
    T: Serialize + serde::de::DeserializeOwned + PartialEq + std::fmt::Debug,
{
    all.iter().map(|value| golden::check(&format!("message/{prefix}_{}", name(value)), value)).collect()
}

#[test]
fn encoding_of_requests_matches_golden_files() {
    let all = vec![
        Request::Acquire(acquire()),
        Request::Release { lease_id: id(0x11), exit_code: Some(1 << 17) },
        Request::Cancel { lease_id: id(0x11) },
        Request::Renew { leases: vec![id(0x11), id(0x22)] },
        Request::AwaitGrant { lease_id: id(0x11), timeout_ms: LARGE },
        Request::Holder { name: name() },
        Request::Leases {
            prefix: "orders".to_owned(),
            after: Some((name(), token())),
            limit: 1 << 20,
            with_expiry: false,
        },
        Request::Status,
        Request::AppliedIndex,
        Request::ReadIndex,
        Request::Transfer { lease_id: id(0x11), to: TransferTo::Agent(owner().agent), attempt: LARGE },
        Request::Revoke {
            name: name(),
            token: token(),
            by: revocation().by,
            reason: "maintenance".to_owned(),
            successor: revocation().successor,
        },
        Request::NameReport { name: name(), with_expiry: false },
        Request::Watch { filter: Filter::Prefix("orders".to_owned()), after: Some(LARGE), timeout_ms: LARGE },
        Request::Join {
            version: 200,
            ttl_max_ms: 0,
            node: owner().node,
            agent: owner().agent,
            address: "agent-a.example:7101".to_owned(),
            learner_only: true,
            in_memory: true,
            timing: Timing::wan(),
            start_number: LARGE,
        },
        Request::RemoveSelf { node: owner().node },
        Request::Leave { node: NodeId::from_bits(0x0123_4567_89ab_cdef) },
        Request::Members,
        Request::Promote { node: owner().node },
        Request::Remove { node: owner().node },
        Request::CheckDirectory(DirectoryState {
            node: owner().node,
            address: "agent-a.example:7101".to_owned(),
            start_number: LARGE,
            last_index: LARGE + 1,
            term: LARGE + 2,
            is_copy: true,
        }),
        Request::ExpireNow { leases: vec![id(0x11), id(0x22)] },
        Request::SetMemoryBudget { bytes: LARGE, seen: LARGE + 1 },
        Request::History { filter: Filter::Name(name()), since_unix_ms: LARGE },
        Request::TimeLeft { leases: vec![id(0x11)] },
        Request::RenewInTerm { leases: vec![id(0x11)], member: owner().node, term: LARGE },
        Request::Batch(vec![
            BatchedRequest::Acquire(acquire()),
            BatchedRequest::Release { lease_id: id(0x22), exit_code: Some(-1) },
        ]),
        Request::StepDown { node: owner().node, departure: 3, start_number: LARGE },
        Request::Meet {
            address: "10.0.0.1:7100".to_owned(),
            cluster: Some(crate::types::ClusterId::from_bits(7)),
            discover: vec!["app:7100".to_owned()],
        },
        Request::Init { holders_gone: true },
        Request::OlderLeases(crate::rpc::OlderLeases {
            cluster: crate::types::ClusterId::from_bits(7),
            ttl: Duration::from_secs(60),
            since: crate::rpc::LeasesSince::Now,
            is_forwarded: true,
        }),
        Request::Waiters { prefix: "orders".to_owned(), after: Some((name(), LARGE)), limit: 1 << 17 },
        Request::DecidedWaiters { leases: vec![id(0x11)] },
        Request::Jobs { prefix: "orders".to_owned(), after: Some(name()), limit: 1 << 17 },
        Request::RetireJob { name: name(), token: token() },
    ];
    let goldens = check_all("request", all, |request| match request {
        Request::Acquire(_) => "acquire",
        Request::Release { .. } => "release",
        Request::Cancel { .. } => "cancel",
        Request::Renew { .. } => "renew",
        Request::AwaitGrant { .. } => "await_grant",
        Request::Holder { .. } => "holder",
        Request::Leases { .. } => "leases",
        Request::Status => "status",
        Request::AppliedIndex => "applied_index",
        Request::ReadIndex => "read_index",
        Request::Watch { .. } => "watch",
        Request::Transfer { .. } => "transfer",
        Request::Revoke { .. } => "revoke",
        Request::NameReport { .. } => "name_report",
        Request::Join { .. } => "join",
        Request::RemoveSelf { .. } => "remove_self",
        Request::Leave { .. } => "leave",
        Request::Members => "members",
        Request::Promote { .. } => "promote",
        Request::Remove { .. } => "remove",
        Request::CheckDirectory(_) => "check_directory",
        Request::ExpireNow { .. } => "expire_now",
        Request::SetMemoryBudget { .. } => "set_memory_budget",
        Request::History { .. } => "history",
        Request::TimeLeft { .. } => "time_left",
        Request::RenewInTerm { .. } => "renew_in_term",
        Request::Batch(_) => "batch",
        Request::StepDown { .. } => "step_down",
        Request::Meet { .. } => "meet",
        Request::Init { .. } => "init",
        Request::Waiters { .. } => "waiters",
        Request::DecidedWaiters { .. } => "decided_waiters",
        Request::Jobs { .. } => "jobs",
        Request::RetireJob { .. } => "retire_job",
        Request::OlderLeases(_) => "older_leases",
    });
    golden::check_all_variants::<Request>(&goldens);
    golden::check_decoder::<Request>(&goldens);
}

#[test]
fn encoding_of_a_timed_request_matches_its_golden_file() {
    let request =
        TimedRequest { request: Request::Acquire(acquire()), timeout: Duration::new(LARGE, 1_000_000) };
    let golden = golden::check("message/timed_request", &request);
    golden::check_decoder::<TimedRequest>(&[golden]);
}

#[test]
fn encoding_of_responses_matches_golden_files() {
    let all = vec![
        Response::Outcome(Outcome::Granted { token: token(), is_first: false }),
        Response::Renewed(vec![RenewResult::Extended, RenewResult::Rejected(RenewRejection::Unknown)]),
        Response::QueueStatus(QueueStatus::Waiting { position: LARGE }),
        Response::Holder(Some(Box::new(holder_info()))),
        Response::Leases { leases: vec![(name(), holder_info())], more: true },
        Response::Status(Box::new(status_golden::report())),
        Response::Index(LARGE),
        Response::Failed(RequestError::Unknown("the leader did not answer in time".into())),
        Response::Changes(Changes { changes: vec![].into(), up_to: LARGE }),
        Response::NameReport(Box::new(report())),
        Response::Done,
        Response::Members(vec![MemberReport {
            node: owner().node,
            agent: "agent-a".to_owned(),
            address: "agent-a.example:7101".to_owned(),
            role: MemberRole::Learner,
            may_vote: true,
            last_contact: Some(Duration::new(LARGE, 1)),
            log_index: LARGE,
            behind: LARGE,
            stalled_for: Some(Duration::new(LARGE, 2)),
            problem: Some("its certificate has expired".to_owned()),
        }]),
        Response::DirectoryChecked(Box::new(DirectoryEvidence {
            forgotten: Some("a later start".to_owned()),
            has_quorum: true,
            seen_at: Some("agent-b.example:7101".to_owned()),
            node: owner().node,
            voters: [owner().node].into(),
        })),
        Response::History { events: past_event_kinds().into_iter().map(past_event).collect(), more: true },
        Response::TimeLeft(vec![Some(Duration::from_secs(2)), None]),
        Response::Batch(vec![Ok(Outcome::Released), Err(RequestError::Refused("no".into()))]),
        Response::Met(Box::new(crate::rpc::Introduction {
            node: owner().node,
            member: crate::raft::Member {
                addr: "10.0.0.1:7100".to_owned(),
                ttl_max_ms: 10_000,
                ..Default::default()
            },
            timing: Timing::wan(),
            secondary_hosts: vec!["[fd00::1]:7100".to_owned()],
            is_continuous: true,
            is_only_voter: true,
            discover: vec!["app:7100".to_owned()],
            expect: Some(3),
            standing: None,
            listed: Some(vec!["10.0.0.1:7100".to_owned()]),
            cluster: Some(crate::rpc::KnownCluster {
                id: crate::types::ClusterId::from_bits(7),
                has_leader: true,
                tokens_above: Some(token()),
            }),
        })),
        Response::Init(crate::rpc::InitReply::Exists(crate::types::ClusterId::from_bits(7))),
        Response::Waiters { waiters: vec![(name(), set_waiter())], more: true },
        Response::DecidedWaiters(vec![(id(0x11), QueueStatus::Holding(token()))]),
        Response::Jobs {
            jobs: vec![JobInfo { name: name(), last_run: run_info(), has_failed: true, is_overdue: false }],
            more: true,
        },
    ];
    let goldens = check_all("response", all, |response| match response {
        Response::Outcome(_) => "outcome",
        Response::Renewed(_) => "renewed",
        Response::QueueStatus(_) => "queue_status",
        Response::Holder(_) => "holder",
        Response::Leases { .. } => "leases",
        Response::Waiters { .. } => "waiters",
        Response::DecidedWaiters(_) => "decided_waiters",
        Response::Jobs { .. } => "jobs",
        Response::Status(_) => "status",
        Response::Index(_) => "index",
        Response::Failed(_) => "failed",
        Response::Changes(_) => "changes",
        Response::NameReport(_) => "name_report",
        Response::Done => "done",
        Response::Members(_) => "members",
        Response::DirectoryChecked(_) => "directory_checked",
        Response::History { .. } => "history",
        Response::TimeLeft(_) => "time_left",
        Response::Batch(_) => "batch",
        Response::Met(_) => "met",
        Response::Init(_) => "init",
    });
    golden::check_all_variants::<Response>(&goldens);
    let kinds: Vec<_> = past_event_kinds().iter().map(codec::encode).collect();
    golden::check_all_variants::<PastEventKind>(&kinds);
    golden::check_decoder::<Response>(&goldens);
}

#[test]
fn batch_with_differences_matches_its_golden_file() {
    let other = Acquire { name: Name::new("other").unwrap(), lease_id: id(0x22), ..acquire() };
    let longer = acquire().with(|rest| AcquireParams { ttl_ms: rest.ttl_ms + 1, ..rest });
    let release = |(lease, exit_code)| BatchedRequest::Release { lease_id: id(lease), exit_code };
    let acquires = [acquire(), other, longer].map(BatchedRequest::Acquire);
    let releases = [(0x33, Some(0)), (0x44, Some(0)), (0x55, None)].map(release);
    let batch = Request::Batch([acquires, releases].concat());

    let golden = golden::check_at_least_in(8, "rpc/batch_with_differences", &batch);
    assert!(golden.len() < codec::encode_for(7, &batch).len());
    golden::check_decoder::<Request>(&[golden]);
}

#[test]
fn encoding_of_renew_results_matches_golden_files() {
    let all = vec![RenewResult::Extended, RenewResult::Rejected(RenewRejection::Expiring)];
    let goldens = check_all("renew", all, |result| match result {
        RenewResult::Extended => "extended",
        RenewResult::Rejected(_) => "rejected",
    });
    golden::check_all_variants::<RenewResult>(&goldens);
    golden::check_decoder::<RenewResult>(&goldens);

    let all = vec![
        RenewRejection::Ended(FinalState::Expired),
        RenewRejection::Revoked(revocation()),
        RenewRejection::Expiring,
        RenewRejection::Unknown,
    ];
    let goldens = check_all("renew_rejection", all, |rejection| match rejection {
        RenewRejection::Ended(_) => "ended",
        RenewRejection::Revoked(_) => "revoked",
        RenewRejection::Expiring => "expiring",
        RenewRejection::Unknown => "unknown",
    });
    golden::check_all_variants::<RenewRejection>(&goldens);
    golden::check_decoder::<RenewRejection>(&goldens);
}

#[test]
fn encoding_of_queue_statuses_matches_golden_files() {
    let all = vec![
        QueueStatus::Holding(token()),
        QueueStatus::Waiting { position: LARGE },
        QueueStatus::Ended(FinalState::Cancelled),
        QueueStatus::Unknown,
        QueueStatus::HoldingAny { name: name(), token: token() },
    ];
    let goldens = check_all("queue_status", all, |status| match status {
        QueueStatus::Holding(_) => "holding",
        QueueStatus::Waiting { .. } => "waiting",
        QueueStatus::Ended(_) => "ended",
        QueueStatus::Unknown => "unknown",
        QueueStatus::HoldingAny { .. } => "holding_any",
    });
    golden::check_all_variants::<QueueStatus>(&goldens);
    golden::check_decoder::<QueueStatus>(&goldens);
}

#[test]
fn encoding_of_request_errors_matches_golden_files() {
    let all = vec![
        RequestError::NotLeader { leader: Some((NodeId::from_bits(2), "127.0.0.1:7102".to_owned())) },
        RequestError::Unavailable("no leader".into()),
        RequestError::Unknown("no answer".into()),
        RequestError::Refused("too many".into()),
        RequestError::Stopped("the disk is full".into()),
    ];
    let goldens = check_all("error", all, |error| match error {
        RequestError::NotLeader { .. } => "not_leader",
        RequestError::Unavailable(_) => "unavailable",
        RequestError::Unknown(_) => "unknown",
        RequestError::Refused(_) => "refused",
        RequestError::Stopped(_) => "stopped",
    });
    golden::check_all_variants::<RequestError>(&goldens);
    golden::check_decoder::<RequestError>(&goldens);
}

#[test]
fn largest_requests_are_within_the_limit() {
    let leases = vec![LeaseId::from_bits(u128::MAX); limits::RENEW_MAX];
    let largest = Acquire {
        name: Name::new("n".repeat(limits::NAME_BYTES_MAX)).unwrap(),
        lease_id: LeaseId::from_bits(u128::MAX),
        params: AcquireParams {
            owner: Owner {
                agent: AgentName::new("a".repeat(limits::AGENT_NAME_BYTES_MAX)).unwrap(),
                node: NodeId::from_bits(u64::MAX),
            },
            ttl_ms: u64::MAX,
            wait: true,
            metadata: vec![0xff; limits::METADATA_BYTES_MAX].into(),
            seen: u64::MAX,
            mode: Mode::Permits { of: u32::MAX },
            lock_delay_ms: u64::MAX,
            period_ms: u64::MAX,
            late_ms: u64::MAX,
            needs_durable_voters: true,
            unused_lease_id: Some(LeaseId::from_bits(u128::MAX)),
            slot: None,
            watchdog: Some(true),
            retry_failed: true,
            set: None,
            program: Some(AgentName::new("p".repeat(limits::AGENT_NAME_BYTES_MAX)).unwrap()),
        }
        .into(),
    };
    let length = limits::SET_BYTES_MAX / limits::SET_NAMES_MAX;
    let set = NameSet::any((0..limits::SET_NAMES_MAX).map(|n| format!("{n:length$}"))).unwrap();
    let with_set = Request::Acquire(largest.clone().with(|rest| AcquireParams { set: Some(set), ..rest }));
    assert!(codec::encode(&with_set).len() + 64 < limits::REQUEST_BYTES_MAX);
    for request in [Request::Renew { leases }, Request::Acquire(largest)] {
        let bytes = crate::codec::encode(&TimedRequest { request, timeout: Duration::MAX });
        assert!(bytes.len() <= limits::REQUEST_BYTES_MAX, "{} bytes", bytes.len());
    }
}
