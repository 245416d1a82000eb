//! The golden files of the status report.
//!
//! After a change that comes with a new format version, set the new field here, and write the file with
//! `LEASEHOLD_WRITE_GOLDEN=1 cargo test --lib golden`.

use std::time::Duration;

use crate::{
    config::Timing,
    rpc::{MemberRole, MemberStatus, Response, StatusReport},
    testing::golden,
    types::{AgentName, ClusterId, NodeId},
};

/// A report in which the fields have different and large values.
pub(super) fn report() -> StatusReport {
    let member = |n: u64, voter| MemberStatus {
        node: NodeId::from_bits(n),
        agent: format!("agent-{n}"),
        address: format!("127.0.0.1:710{n}"),
        voter,
    };
    StatusReport {
        agent: AgentName::new("agent-1").unwrap(),
        node: NodeId::from_bits(1),
        cluster: ClusterId::from_bits(0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10),
        address: "127.0.0.1:7101".to_owned(),
        version: "0.1.0".to_owned(),
        role: MemberRole::Follower,
        term: (1 << 40) + 1,
        leader: Some(NodeId::from_bits(2)),
        applied: (1 << 40) + 2,
        members: vec![member(1, true), member(2, false)],
        leases: (1 << 40) + 3,
        waiters: (1 << 40) + 4,
        memory_used: (1 << 40) + 5,
        memory_budget: (1 << 40) + 6,
        durable: true,
        stopped: Some("the disk is full".to_owned()),
        format_version: 200,
        has_quorum: true,
        behind: (1 << 40) + 7,
        timing: Timing {
            heartbeat: Duration::new(1 << 33, 1),
            election_timeout_min: Duration::new(1 << 33, 2),
            election_timeout_max: Duration::new(1 << 33, 3),
            ttl: Duration::new(1 << 33, 4),
            clock_drift_max: crate::types::Drift::from_ppm(999_999).unwrap(),
            ttl_max_default: Duration::new(1 << 33, 5),
        },
    }
}

#[test]
fn encoding_of_a_status_report_matches_its_golden_file() {
    let golden = golden::check("message/response_status", &Response::Status(Box::new(report())));
    golden::check_decoder::<Response>(&[golden]);
}

#[test]
fn status_report_without_leader_and_members_is_decoded() {
    let report = StatusReport { leader: None, members: vec![], stopped: None, ..report() };
    let decoded: StatusReport = crate::codec::decode(&crate::codec::encode(&report)).unwrap();
    assert_eq!(decoded, report);
}

#[test]
fn encoding_of_roles_matches_golden_files() {
    let roles = [MemberRole::Leader, MemberRole::Follower, MemberRole::Learner];
    let goldens = roles.map(|role| {
        let name = match role {
            MemberRole::Leader => "leader",
            MemberRole::Follower => "follower",
            MemberRole::Learner => "learner",
        };
        golden::check(&format!("message/role_{name}"), &role)
    });
    golden::check_all_variants::<MemberRole>(&goldens);
    golden::check_decoder::<MemberRole>(&goldens);
}
