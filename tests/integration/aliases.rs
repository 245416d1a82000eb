//! The names of the release before 0.1.0 do what they did. `.ci/released` checks their signatures.

#![allow(deprecated, reason = "these tests use the old names")]

use std::time::Duration;

use leasehold::{
    Agent, Builder, ChangeKind, ConfigFault, EndKind, MemberRole, Quotas, StartError,
    chaos::{DiskFault, Faults, Flaw, Line, Point, ProxyRule, Trouble, Whom},
    danger::{self, Holders, Recovery},
    limits,
};

use crate::cluster::fixture::{Cluster, simulate_time, with_timeout};

#[tokio::test]
async fn observer_joins_and_never_votes() {
    simulate_time();
    let cluster = Cluster::start_in_process(1).await;
    let builder: Builder = Agent::builder("observer").listen("observer:7101").timing(cluster.timing);
    let builder = builder.network(cluster.network.as_ref().unwrap()).join(cluster.addresses.clone());
    let observer = with_timeout("the observer", builder.observer(true).start()).await.unwrap();
    let members = observer.members().await.unwrap();
    let member = members.iter().find(|member| member.agent == "observer").unwrap();
    assert!(matches!(member.role, MemberRole::Observer) && !member.may_vote, "{member:?}");
}

#[tokio::test]
async fn faults_match_their_old_names() {
    let builder = Agent::builder("a").founders(["127.0.0.1:7101"]).observer(true);
    let Err(StartError::Config(error)) = builder.start().await else { panic!("the settings are wrong") };
    assert!(error.faults.contains(&ConfigFault::NoListen), "{error:?}");
    assert!(error.faults.iter().any(|fault| matches!(*fault, ConfigFault::ObserverFounds)), "{error:?}");
}

#[tokio::test]
async fn watch_begins_with_the_present_and_a_request_waits_behind_its_own_agent() {
    simulate_time();
    let cluster = Cluster::start_in_process(1).await;
    let agent = &cluster.agents[0];
    let first = agent.lease("orders").acquire().await.unwrap();
    let mut watch = agent.watch("orders").await.unwrap().with_present();
    let present = with_timeout("the present", watch.next()).await.unwrap().kind;
    assert!(matches!(&present, ChangeKind::CurrentLeases { leases, .. } if leases.len() == 1), "{present:?}");

    let token = first.token();
    let release = async {
        while !matches!(watch.next().await.unwrap().kind, ChangeKind::Queued { .. }) {}
        first.release().await.unwrap();
    };
    let both = async { tokio::join!(agent.lease("orders").queue_behind_own().acquire(), release) };
    assert!(with_timeout("the second lease", both).await.0.unwrap().token() > token);
}

#[tokio::test(flavor = "multi_thread")]
async fn danger_recovers_a_directory() {
    let cluster = Cluster::start_durable(1).await;
    cluster.agents[0].shutdown().await;
    let dir = cluster.data_dir(0).unwrap();
    let survey = danger::survey(&dir).await.unwrap();
    let recovered = danger::recover(&dir, Recovery::of(survey.cluster, Holders::Gone)).await.unwrap();
    assert_eq!(recovered.cluster.generation(), 1);
}

#[test]
fn quotas_for_answers_are_those_for_responses() {
    let mut quotas = Quotas::default();
    assert!(quotas.set("answer_bytes", 1) && quotas.set("answer_bytes_per_peer", 2));
    assert_eq!((quotas.response_bytes, quotas.response_bytes_per_peer), (1, 2));
}

#[test]
fn constants_and_variants_have_their_values() {
    assert_eq!((limits::FORCED_INDEX_STEP, limits::FORCED_TOKEN_STEP), (1 << 40, 1 << 32));
    assert_eq!((limits::QUESTION_BYTES_MAX, limits::SNAPSHOT_CHUNK_BYTES), (96 * 1024, 1024 * 1024));
    assert_eq!((limits::ACQUISITIONS_UNDER_WAY_MAX, limits::ACQUISITIONS_WITHOUT_TASK_MAX), (512, 64));
    assert_eq!(limits::ASK_MAX, Duration::from_secs(30));
    assert_eq!(EndKind::GivenUp, leasehold::EndReason::Cancelled);
    assert!(matches!(Flaw::NoSync, Flaw::WritesNotSynced));
    assert!(matches!(Trouble::Deafen(Whom::Leader), Trouble::DropIncoming(Whom::Leader)));
    assert!(matches!(Trouble::Mute(Whom::Holder).whom(), Some(Whom::Holder)));
    assert!(matches!(DiskFault::Lie(true), DiskFault::IgnoreSyncs(true)));
    assert!(matches!(Line::cut(), ProxyRule { is_blocked: true, .. }));
    assert!(Point::BeforePromise.is_of_founding());
    assert!(
        Faults::swarm().keep_the_drift_bound() && !Faults::beyond_the_drift_bound().keep_the_drift_bound()
    );
}
