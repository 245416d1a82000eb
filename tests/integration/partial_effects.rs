//! A call of several steps says what it has done, also when a later step fails.

use std::time::Duration;

use futures_util::future::join;
use leasehold::{
    Agent, Client,
    chaos::{NemesisOp, Sim},
    errors::{InitError, MemberError, RevokeError},
    leases::{HolderInfo, Mode},
    security::{LeasePermissions, Permissions, Role, Secret},
    settings::Timing,
};

use crate::cluster::fixture::free_addresses;

const HOUR: Duration = Duration::from_secs(60 * 60);

fn agents(holders: &[HolderInfo]) -> Vec<&str> {
    holders.iter().map(|holder| holder.agent.as_str()).collect()
}

#[tokio::test]
async fn revoke_ends_each_lease_that_it_may_and_lists_the_others() {
    let (secret, addresses) = (Secret::generate(), free_addresses(1));
    let only_db = LeasePermissions { revoke: vec!["db".parse().unwrap()], ..LeasePermissions::default() };
    let permissions = ["first", "wide", "last"].into_iter().fold(
        Permissions::default().certificate(Role::Client, "operator".parse().unwrap(), only_db),
        |all, name| all.certificate(Role::Client, name.parse().unwrap(), LeasePermissions::all()),
    );
    let mut timing = Timing::default();
    timing.ttl = HOUR / 30;
    timing.ttl_max_default = Duration::ZERO;
    let dir = tempfile::tempdir().unwrap();
    let agent = Agent::builder("a").listen(&addresses[0]).founders(&addresses).data_dir(dir.path());
    let agent = agent.timing(timing).secret(secret.clone()).permissions(permissions).start().await.unwrap();
    let connect = async |name| {
        let ticket = secret.ticket(name, Role::Client, &addresses, HOUR).unwrap();
        Client::from_ticket(ticket).connect_within(HOUR / 30).connect().await.unwrap()
    };
    let clients = [connect("first").await, connect("wide").await, connect("last").await];
    let _leases = [
        clients[0].lease("db").mode(Mode::Shared).acquire().await.unwrap(),
        clients[1].lease_all(["db", "billing"]).mode(Mode::Shared).acquire().await.unwrap(),
        clients[2].lease("db").mode(Mode::Shared).acquire().await.unwrap(),
    ];

    let error = connect("operator").await.revoke("db", "maintenance").await.unwrap_err();
    let RevokeError::Partial { revoked, remaining, cause, .. } = &error else { panic!("{error}") };
    assert_eq!((agents(revoked), agents(remaining)), (vec!["first", "last"], vec!["wide"]));
    assert!(matches!(**cause, RevokeError::Refused { .. }), "{cause}");
    assert!(error.has_unknown_effect() && !error.is_retryable());
    let text = error.to_string();
    assert!(text.contains("Revoked: first (token") && text.contains("Still valid: wide (token"), "{text}");
    assert!(text.contains("`permissions`") && !text.contains("was not revoked"), "{text}");
    let mut holders = agent.inspect("db").await.unwrap().holders;
    holders.retain(|holder| !holder.revoked);
    assert_eq!(agents(&holders), ["wide"]);
    agent.shutdown().await;
}

#[test]
fn revoke_that_loses_the_majority_lists_the_leases_that_it_has_ended() {
    let script = async |sim: Sim| {
        let (operator, holder) = (sim.ready(0).await, sim.ready(1).await);
        let mut leases = Vec::new();
        for _ in 0..20 {
            leases.push(holder.lease("db").mode(Mode::Shared).ttl(HOUR / 30).acquire().await.unwrap());
        }
        let cut = async {
            leases[5].lost().await;
            sim.nemesis(NemesisOp::Isolate(0));
        };
        let began = sim.now();
        let error = join(operator.revoke("db", "maintenance"), cut).await.0.unwrap_err();
        assert!(sim.now() - began < Duration::from_secs(15), "it waits for each lease");
        let RevokeError::Partial { revoked, remaining, .. } = &error else { panic!("{error}") };
        assert!(error.has_unknown_effect() && error.is_retryable());
        let tokens: Vec<_> = revoked.iter().chain(remaining).map(|holder| holder.token).collect();
        assert_eq!(tokens, leases.iter().map(|lease| lease.token()).collect::<Vec<_>>());
        let (ended, others) = leases.split_at(revoked.len());
        assert!(ended.iter().all(|lease| lease.check().is_err()));
        assert!(others[1..].iter().all(|lease| lease.check().is_ok()));
    };
    Sim::builder().agents(3).run(script).unwrap();
}

#[test]
fn failed_leave_says_whether_it_has_ended_leases() {
    let script = async |sim: Sim| {
        let agent = sim.ready(0).await;
        let error = agent.leave().await.unwrap_err();
        assert!(matches!(error, MemberError::Refused { .. }), "{error}");

        let address = agent.status().address;
        let client = sim.client(0, "operator").agents([address]).connect().await.unwrap();
        for is_remote in [false, true] {
            let lease = agent.acquire("held").await.unwrap();
            let result =
                if is_remote { client.leave(agent.status().node).await } else { agent.leave().await };
            let error = result.unwrap_err();
            assert!(lease.check().is_err());
            assert!(matches!(error, MemberError::Partial { .. }) && error.has_unknown_effect(), "{error}");
            let text = error.to_string();
            assert!(text.contains("only voter") && text.contains("has given up its leases"), "{text}");
        }
    };
    Sim::builder().agents(1).run(script).unwrap();
}

#[test]
fn failed_leave_says_that_it_has_ended_work_with_a_grace_period() {
    let script = async |sim: Sim| {
        let agent = sim.ready(0).await;
        for (name, ends_in_time) in [("quick", true), ("slow", false)] {
            let lease = agent.lease(name).grace_period(Duration::from_secs(2)).acquire().await.unwrap();
            let work = async move {
                lease.recalled().await;
                (!ends_in_time).then_some(lease)
            };
            let error = join(agent.leave(), work).await.0.unwrap_err();
            assert!(matches!(error, MemberError::Partial { .. }), "{name}: {error}");
        }
    };
    Sim::builder().agents(1).run(script).unwrap();
}

#[tokio::test]
async fn failed_init_names_the_cause_at_each_host() {
    let addresses = free_addresses(3);
    let builder = Client::builder("operator").agents(&addresses).connect_within(Duration::ZERO);
    let error = builder.init().await.unwrap_err();
    assert!(matches!(error, InitError::Unavailable { .. }), "{error}");
    for address in addresses {
        assert!(error.to_string().contains(&format!("{address}: no connection")), "{error}");
    }
}
