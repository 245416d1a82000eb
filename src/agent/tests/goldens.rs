//! Compares the messages of the bootstrap and the numbers of all methods with their golden values.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    agent::{
        forming::bootstrap::{BootstrapPlan, BootstrapRequest, BootstrapResponse, FleetPlan},
        relay::{self, Relayed, RelayedCall},
    },
    raft::{self, Member},
    rpc::{
        BOOTSTRAP, ClusterHealth, LEADER_REQUEST, MemberProfile, QUERY, Query, QueryReply, REQUEST, Slowdown,
        code,
    },
    testing::golden,
    types::{ClusterId, NodeId},
};

fn cluster() -> ClusterId {
    ClusterId::from_bits(0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10)
}

fn founders() -> Vec<String> {
    vec!["127.0.0.1:7101".to_owned(), "127.0.0.1:7102".to_owned()]
}

fn plan() -> BootstrapPlan {
    let member = |n: u64| {
        (
            NodeId::from_bits(n),
            Member {
                agent: format!("agent-{n}"),
                addr: format!("127.0.0.1:710{n}"),
                learner_only: n == 2,
                in_memory: n == 1,
                start_number: n << 40,
                version: n as u8,
                ttl_max_ms: 0,
            },
        )
    };
    BootstrapPlan {
        cluster: cluster(),
        created_unix_ms: 1_700_000_000_000,
        coordinator: NodeId::from_bits(1),
        members: BTreeMap::from([member(1), member(2)]),
        missing: vec!["127.0.0.1:7103".to_owned()],
        fleet: None,
    }
}

#[test]
fn plan_of_a_fleet_has_its_golden_encoding() {
    let fleet =
        FleetPlan { voters: [NodeId::from_bits(1)].into(), grants_in: std::time::Duration::from_secs(10) };
    let mut plan = BootstrapPlan { fleet: Some(fleet), ..plan() };
    plan.members.values_mut().for_each(|member| member.ttl_max_ms = 10_000);
    let golden = golden::check("bootstrap/fleet_plan", &plan);
    golden::check_decoder::<BootstrapPlan>(&[golden]);
}

#[test]
fn bootstrap_plan_has_its_golden_encoding() {
    let golden = golden::check("bootstrap/plan", &plan());
    golden::check_decoder::<BootstrapPlan>(&[golden]);
}

#[test]
fn bootstrap_requests_have_their_golden_encoding() {
    let requests = [
        BootstrapRequest::Hello { founders: founders(), node: NodeId::from_bits(0x0102_0304_0506_0708) },
        BootstrapRequest::Promise(plan()),
        BootstrapRequest::Identify,
    ];
    let goldens = requests.map(|request| {
        let name = match &request {
            BootstrapRequest::Hello { .. } => "hello",
            BootstrapRequest::Promise(_) => "promise",
            BootstrapRequest::Identify => "identify",
        };
        golden::check(&format!("bootstrap/request_{name}"), &request)
    });
    golden::check_all_variants::<BootstrapRequest>(&goldens);
    golden::check_decoder::<BootstrapRequest>(&goldens);
}

#[test]
fn bootstrap_responses_have_their_golden_encoding() {
    let responses = [
        BootstrapResponse::Hello {
            node: NodeId::from_bits(2),
            agent: "agent-2".to_owned(),
            cluster: Some(cluster()),
            includes_sender: true,
            in_memory: true,
            may_forget: true,
            missing: vec!["127.0.0.1:7103".to_owned()],
        },
        BootstrapResponse::DifferentFounders { founders: founders() },
        BootstrapResponse::Promised,
        BootstrapResponse::OtherCluster { cluster: cluster() },
        BootstrapResponse::StorageFailed { detail: "the disk is full".to_owned() },
        BootstrapResponse::NotMissing { founder: "127.0.0.1:7103".to_owned() },
        BootstrapResponse::NotInPlan { node: NodeId::from_bits(0x0123_4567_89ab_cdef) },
    ];
    let goldens = responses.map(|response| {
        let name = match &response {
            BootstrapResponse::Hello { .. } => "hello",
            BootstrapResponse::DifferentFounders { .. } => "different_founders",
            BootstrapResponse::Promised => "promised",
            BootstrapResponse::OtherCluster { .. } => "other_cluster",
            BootstrapResponse::StorageFailed { .. } => "storage_failed",
            BootstrapResponse::NotMissing { .. } => "not_missing",
            BootstrapResponse::NotInPlan { .. } => "not_in_plan",
        };
        golden::check(&format!("bootstrap/response_{name}"), &response)
    });
    golden::check_all_variants::<BootstrapResponse>(&goldens);
    golden::check_decoder::<BootstrapResponse>(&goldens);
}

#[test]
fn methods_and_codes_keep_their_numbers() {
    use raft::messages::{APPEND, PRE_VOTE, PROBE, SNAPSHOT, TRANSFER, VOTE};
    let methods = [APPEND, VOTE, PRE_VOTE, TRANSFER, SNAPSHOT, LEADER_REQUEST, REQUEST, BOOTSTRAP];
    assert_eq!(methods.map(|method| method.0), [1, 2, 3, 4, 5, 16, 17, 18]);
    assert_eq!([PROBE, relay::PING, relay::RELAY, QUERY].map(|method| method.0), [6, 7, 19, 20]);
    assert_eq!([crate::rpc::MEMBER_REQUEST, crate::rpc::MEMBER_SLOWDOWNS].map(|method| method.0), [30, 31]);
    let codes =
        [code::MALFORMED, code::NO_SUCH_METHOD, code::NOT_PERMITTED, code::NOT_SERVING, code::CONSENSUS];
    assert_eq!(codes, [1, 2, 3, 4, 5]);
}

#[test]
fn standing_has_its_golden_encoding() {
    use crate::rpc::{CHECK_DIRECTORY, MEET, Standing, StartId};
    assert_eq!([MEET, CHECK_DIRECTORY].map(|method| method.0), [25, 26]);
    let standing = Standing { start: StartId(7), is_running: true, is_forming: false, is_provisional: true };
    golden::check_decoder::<Standing>(&[golden::check("bootstrap/standing", &standing)]);
}

#[test]
fn relayed_calls_have_their_golden_encodings() {
    let (address, node) = ("127.0.0.1:7102".to_owned(), Some(NodeId::from_bits(2)));
    let call =
        RelayedCall { address, node, method: 1, payload: "abc".into(), within: Duration::from_millis(1_500) };
    golden::check_decoder::<RelayedCall>(&[golden::check("relay/call", &call)]);
    let goldens = [
        ("response", Relayed::Response("abc".into())),
        ("refused", Relayed::Refused { code: 2, text: "why".to_owned() }),
        ("not_sent", Relayed::NotSent("why".to_owned())),
        ("unknown", Relayed::Unknown("why".to_owned())),
    ]
    .map(|(name, result)| golden::check(&format!("relay/{name}"), &(result, 4u8)));
    golden::check_all_variants::<Relayed>(&goldens);
    golden::check_decoder::<(Relayed, u8)>(&goldens);
}

#[test]
fn queries_have_their_golden_encodings() {
    let queries = [
        ("slowdowns", Query::Slowdowns),
        ("lease", Query::Lease(crate::types::LeaseId::from_bits(7))),
        ("health", Query::Health { is_forwarded: true }),
        ("health_with_risks", Query::HealthWithRisks { is_forwarded: true }),
        ("profile", Query::Profile),
        ("health_with_zones", Query::HealthWithZones { is_forwarded: true }),
    ];
    golden::check_all_variants::<Query>(
        &queries.map(|(name, query)| golden::check(&format!("query/{name}"), &query)),
    );
    let (text, delay) = (str::to_owned, Duration::from_millis(700));
    let slowdowns = vec![
        Slowdown::Disk { agent: text("a"), delay, hangs: true },
        Slowdown::Link { agent: text("a"), peer: text("b"), delay },
        Slowdown::CutLink { agent: text("a"), peer: text("b"), relay: text("c") },
        Slowdown::Lookup { agent: text("a"), name: text("app:7100"), delay },
    ];
    let health = ClusterHealth {
        failure_tolerance: 1,
        voters: 5,
        reachable_voters: 4,
        caught_up_voters: 3,
        expected_voters: Some(7),
        is_changing: true,
        rival_generation: Some(cluster()),
        second_cluster: None,
        grants_in: Some(delay),
        survives_zone_loss: None,
        zones: [].into(),
        zone_votes: [].into(),
        warnings: Vec::new(),
    };
    let at_risk =
        ClusterHealth { survives_zone_loss: Some(false), warnings: vec![text("w")], ..health.clone() };
    let with_zones = ClusterHealth {
        zones: [(crate::types::NodeId::from_bits(7), text("z"))].into(),
        zone_votes: [(text("z"), 1)].into(),
        ..at_risk.clone()
    };
    let profile = MemberProfile { zone: Some(text("z")), is_founder: true, expect: Some(3) };
    let with_risks = QueryReply::HealthWithRisks {
        health: health.clone(),
        survives_zone_loss: at_risk.survives_zone_loss,
        warnings: at_risk.warnings,
    };
    let replies = [
        ("slowdowns", QueryReply::Slowdowns(slowdowns)),
        ("lease", QueryReply::Lease(Ok(None))),
        ("health", QueryReply::Health(Ok(health))),
        ("health_with_risks", with_risks),
        ("profile", QueryReply::Profile(profile)),
        ("health_with_zones", QueryReply::with_zones(Ok(with_zones))),
    ];
    let goldens = replies.map(|(name, reply)| golden::check(&format!("query/{name}_reply"), &reply));
    golden::check_all_variants::<QueryReply>(&goldens);
    golden::check_decoder::<QueryReply>(&goldens);
}
