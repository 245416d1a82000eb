//! A cluster that works meets agents with its secret and its name: a twin fleet, a rehearsed recovery, or a later trial.

use std::time::Duration;

use leasehold::{
    chaos::{CopyMethod, DnsConditions, NemesisOp},
    members::{ClusterId, MemberRole},
};

use super::{Source, histories::OTHER, site::Site};
use crate::{
    S,
    fleet::{
        harness::{Storage, TTL_MAX},
        observer::Observer,
    },
};

const TWINS: [usize; 3] = [20, 21, 22];
/// No agent has had the address of this machine.
const UNUSED: usize = 25;

/// What happens to a cluster while a twin has the address of one of its members.
#[derive(Clone, Copy, PartialEq)]
enum Disturbance {
    None,
    Election,
    Restart,
}

/// A younger fleet has the same cluster name, and one of its agents gets the address of a member. The DNS of each is always right.
pub(super) async fn twin_fleet(site: &Site<'_>) {
    let mut agents = site.machines(0);
    for agent in agents.iter().chain(&TWINS) {
        site.configure(*agent, |builder| builder.ttl_max(TTL_MAX).cluster_name("app"));
    }
    let cluster = site.form(&agents).await;
    TWINS.iter().for_each(|twin| site.set_discovery(*twin, Some(TWINS.len())));
    site.start_strangers(TWINS.to_vec(), Vec::new());
    let twin_cluster = site.ready(TWINS[0]).await.status().cluster;
    site.sleep(2 * S).await;

    // Agents remember a listed address for some seconds. The member gets a new address, or that of the twin.
    let moved = agents.remove(site.pick(&agents));
    let nodes = site.nodes(&agents);
    site.apply(NemesisOp::SwapAddresses(moved, TWINS[0]));
    if site.pick(&[false, true]) {
        site.apply(NemesisOp::SwapAddresses(moved, UNUSED));
    }
    site.sleep(site.pick(&[Duration::ZERO, 2 * S, 9 * S])).await;
    site.apply(NemesisOp::Restart(TWINS[0]));

    let disturbance = site.pick(&[Disturbance::None, Disturbance::Election, Disturbance::Restart]);
    disturb(site, &agents, disturbance).await;
    site.sleep(site.pick(&[Duration::ZERO, 5 * S])).await;
    site.start([moved]);
    site.sleep(15 * S).await;

    assert_eq!(site.settled().await, cluster, "the fleet has joined its twin");
    assert_eq!(site.nodes(&agents), nodes, "the same members go on");
    if disturbance == Disturbance::None {
        site.assert_leases_kept(&agents);
    }
    for twin in TWINS {
        let handle = site.ready(twin).await;
        assert_eq!(handle.status().cluster, twin_cluster);
        let grant = site.spawn_on(twin, async move { handle.acquire("common").await.map(drop) });
        site.within(10 * S, "the twin grants", grant).await.unwrap().unwrap();
    }
}

async fn disturb(site: &Site<'_>, agents: &[usize], disturbance: Disturbance) {
    match disturbance {
        Disturbance::None => {}
        Disturbance::Restart if site.storage == Storage::Disks => {
            site.sleep(2 * S).await;
            site.start(agents[..site.pick(&[1, agents.len()])].to_vec());
        }
        Disturbance::Election | Disturbance::Restart => {
            let leads = |agent: &usize| site.agent(*agent).unwrap().status().role == MemberRole::Leader;
            let (leaders, followers): (Vec<usize>, Vec<usize>) = agents.iter().copied().partition(leads);
            site.partition(&leaders, &followers);
            site.sleep(3 * S).await;
            site.apply(NemesisOp::HealAll);
        }
    }
}

/// A recovery is rehearsed on a copy of a directory, beside the real cluster.
pub(super) async fn rehearsal(site: &Site<'_>) {
    let agents = site.machines(0);
    let cluster = site.form(&agents).await;
    let nodes = site.nodes(&agents);
    let from = site.pick_voter();
    site.apply(NemesisOp::CopyDisk(from));
    site.apply(NemesisOp::RestoreDisk { agent: OTHER, from, method: CopyMethod::Files });
    site.name_founders(&[OTHER], &agents);
    site.recover(OTHER).await.unwrap();

    let has_dns = matches!(site.source, Source::DnsWithExpect | Source::DnsWithInit);
    if has_dns && site.pick(&[false, true]) {
        rehearse_during_a_restart(site, &agents).await;
    } else {
        for _ in 0..2 {
            site.boot_early(&[OTHER]).await;
            site.all_say(&[OTHER], "stop all agents of the earlier generation").await;
            assert!(site.start_error(OTHER).is_some());
        }
    }

    site.apply(NemesisOp::Crash(OTHER));
    assert_eq!(site.settled().await, cluster);
    assert_eq!(site.nodes(&agents), nodes, "the same members go on");
    site.assert_leases_kept(&agents);
}

/// The copy starts while the real agents are off. Their DNS never lists it, and one of them starts long before the others.
async fn rehearse_during_a_restart(site: &Site<'_>, agents: &[usize]) {
    site.observer(|observer| observer.allows_two_clusters = true);
    site.switch_off(agents).await;
    site.apply(NemesisOp::Dns(DnsConditions { hidden: vec![OTHER], ..DnsConditions::default() }));
    site.configure(OTHER, |builder| {
        builder.ttl_max(TTL_MAX).discover(["agents:7101".to_owned(), format!("agent-{OTHER}:7101")])
    });
    site.start([OTHER]);
    site.settled().await;

    site.boot_early(&agents[..1]).await;
    site.sleep(40 * S).await;
    assert_eq!(site.start_error(agents[0]), None, "a real agent has exited");
    site.all_say(&agents[..1], &format!("agent-{OTHER}:7101: it belongs to a later generation")).await;

    site.boot_early(&agents[1..]).await;
    site.all_report(|health| health.rival_generation).await;
}

/// Two clusters that have never met.
struct TwoClusters {
    working: ClusterId,
    /// It has the larger tokens, and its machines are off.
    trial: ClusterId,
}

async fn form_with_later_trial(site: &Site<'_>, agents: &[usize], trial_agents: &[usize]) -> TwoClusters {
    let working = site.form(agents).await;
    site.switch_off(agents).await;
    let trial = site.form(trial_agents).await;
    site.switch_off(trial_agents).await;

    // No storage has seen the tokens of the trial.
    site.observer(|observer| {
        *observer = Observer::default();
        observer.checks_moves = true;
        observer.has_separate_lists = true;
    });
    site.boot(agents, Duration::ZERO).await;
    assert_eq!(site.settled().await, working);
    TwoClusters { working, trial }
}

/// The larger tokens win. The observer checks that the trial grants nothing while a lease of the working cluster is valid.
pub(super) async fn later_trial(site: &Site<'_>) {
    let size = if site.source == Source::DnsWithExpect { 3 } else { site.pick(&[1, 3]) };
    let trial: Vec<usize> = (OTHER..OTHER + size).collect();
    let clusters = form_with_later_trial(site, &site.machines(0), &trial).await;

    site.boot_early(&trial).await;

    // With a complete list, an only voter replaces no working cluster.
    if size == 1 && !site.source.has_hints() {
        site.all_say(&trial, "of which it is the only voter").await;
        site.wipe(trial);
        assert_eq!(site.settled().await, clusters.working);
    } else {
        assert_eq!(site.settled().await, clusters.trial);
    }
}

/// One of the three agents of a later trial runs while the working cluster restarts.
pub(super) async fn stray_agent(site: &Site<'_>) {
    let agents = site.machines(0);
    let clusters = form_with_later_trial(site, &agents, &[OTHER, OTHER + 1, OTHER + 2]).await;
    site.boot_early(&[OTHER]).await;
    site.sleep(2 * TTL_MAX).await;
    site.assert_leases_kept(&agents);

    site.switch_off(&agents).await;
    site.boot_early(&agents).await;
    site.all_say(&agents, &format!("stop \"agent-{OTHER}\"")).await;

    site.apply(NemesisOp::Crash(OTHER));
    assert_eq!(site.settled().await, clusters.working);
}
