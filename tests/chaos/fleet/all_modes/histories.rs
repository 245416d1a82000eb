//! What has happened to the machines of a fleet before they start, and what must follow.

use std::{collections::BTreeSet, time::Duration};

use leasehold::chaos::{CopyMethod, NemesisOp};

use super::{Source, site::Site};
use crate::{
    S,
    fleet::harness::{Storage, TTL_MAX},
};

/// The first of the machines that are not those of the cluster.
pub(super) const OTHER: usize = 12;

pub(super) async fn fresh(site: &Site<'_>) {
    let agents = site.machines(0);
    let cluster = site.form(&agents).await;
    site.name_founders(&[OTHER], &agents);
    site.boot_early(&[OTHER]).await;
    assert_eq!(site.settled().await, cluster);
    site.assert_nothing_lost().await;
}

pub(super) async fn restarted(site: &Site<'_>) {
    let agents = site.machines(0);
    let cluster = site.form(&agents).await;
    let nodes = site.nodes(&agents);
    site.switch_off(&agents).await;
    if site.storage == Storage::Memory {
        assert_ne!(site.form(&agents).await, cluster);
        return;
    }
    let early = site.pick(&[0, 0, 1]);
    site.boot_early(&agents[..early]).await;
    site.all_say(&agents[..early], "majority").await;
    site.boot_early(&agents[early..]).await;
    assert_eq!(site.settled().await, cluster);
    assert_eq!(site.nodes(&agents), nodes, "the same members go on");
}

/// Three of five votes are on disks. One of those voters is away for a while, and later the power fails.
pub(super) async fn mixed_storage(site: &Site<'_>) {
    let servers = [0, 1, 2];
    let programs = [OTHER, OTHER + 1, OTHER + 2];
    let all = [servers, programs].concat();
    // With a fixed list, a voter keeps its vote until `dead_after`. Otherwise the vote must return.
    let keeps_vote = site.source == Source::Founders && site.pick(&[false, true]);
    for agent in &all {
        site.configure(*agent, move |builder| {
            let builder = builder.ttl_max(TTL_MAX).voters_max(5);
            if keeps_vote { builder.default_dead_after().forget_after(60 * S) } else { builder }
        });
    }

    let cluster = site.form(&servers).await;
    programs.iter().for_each(|program| site.keep_in_memory(*program));
    site.name_founders(&programs, &servers);
    site.boot(&programs, Duration::ZERO).await;
    site.settled().await;
    site.until(20 * S, "five voters", || site.voters(0).len() == 5).await;
    site.sleep(8 * S).await;

    let restarted = site.pick(&servers);
    if site.pick(&[false, true]) {
        site.stop([restarted]);
        site.stopped().await;
    } else {
        site.apply(NemesisOp::Crash(restarted));
    }
    site.sleep(site.random_duration(6 * S, 12 * S)).await;
    site.boot(&[restarted], Duration::ZERO).await;
    site.settled().await;
    site.sleep(if keeps_vote { S } else { 15 * S }).await;

    site.switch_off(&all).await;
    site.boot_early(&all).await;
    assert_eq!(site.settled().await, cluster);
}

/// The founders form a cluster again while the other peers go on. The two clusters meet during the wait of the new one.
pub(super) async fn founders_lose_their_disks(site: &Site<'_>) {
    let peers = [OTHER, OTHER + 1];
    for agent in [0].iter().chain(&peers) {
        site.configure(*agent, |builder| builder.ttl_max(10 * S));
    }
    let cluster = site.form(&[0]).await;
    site.name_founders(&peers, &[0]);
    site.boot(&peers, Duration::ZERO).await;
    site.until(20 * S, "three voters", || peers.iter().all(|it| site.voters(*it).len() == 3)).await;
    site.settled().await;

    site.wipe([0]);
    site.partition(&[0], &peers);
    site.boot(&[0], Duration::ZERO).await;
    site.sleep(site.random_duration(2 * S, 6 * S)).await;
    site.apply(NemesisOp::HealAll);
    let last = site.settled().await;
    site.assert_leases_kept(&peers);
    assert_eq!(last, cluster);
}

/// The directories of an earlier trial start beside the real cluster.
pub(super) async fn old_directory(site: &Site<'_>) {
    if site.source == Source::Founders {
        return plain_founders_form_a_second_cluster(site).await;
    }
    let size = if site.source == Source::DnsWithExpect { 3 } else { site.pick(&[1, 3]) };
    let trial: Vec<usize> = (OTHER..OTHER + size).collect();
    site.form(&trial).await;
    site.switch_off(&trial).await;
    let agents = site.machines(0);
    let cluster = site.form(&agents).await;
    site.boot_early(&trial).await;
    assert_eq!(site.settled().await, cluster);
    site.assert_leases_kept(&agents);
}

/// The founder loses its data while the members that joined it are off. Nothing shows that both clusters are of one fleet.
async fn plain_founders_form_a_second_cluster(site: &Site<'_>) {
    let joined = [OTHER, OTHER + 1];
    site.form(&[0]).await;
    site.name_founders(&joined, &[0]);
    site.boot_early(&joined).await;
    site.until(20 * S, "three voters", || joined.iter().all(|it| site.voters(*it).len() == 3)).await;
    site.sleep(S).await;
    site.wipe([0]);
    site.switch_off(&joined).await;
    let cluster = site.form(&[0]).await;
    site.observer(|observer| observer.allows_two_clusters = true);
    site.boot_early(&joined).await;
    site.all_report(|health| health.second_cluster).await;
    site.wipe(joined);
    site.boot_early(&joined).await;
    assert_eq!(site.settled().await, cluster);
    site.assert_leases_kept(&[0]);
}

/// Machines boot from an image of an agent that had no cluster yet, or of a member.
pub(super) async fn cloned_directory(site: &Site<'_>) {
    let agents = site.machines(0);
    let method = site.pick(&[CopyMethod::Files, CopyMethod::Volume]);
    if !site.source.has_founders() && site.pick(&[false, true]) {
        site.start([0]);
        site.sleep(S).await;
        site.switch_off(&[0]).await;
        site.apply(NemesisOp::CopyDisk(0));
        agents[1..].iter().for_each(|&agent| site.apply(NemesisOp::RestoreDisk { agent, from: 0, method }));
    }
    let cluster = site.form(&agents).await;
    let nodes = site.nodes(&agents);
    let from = site.pick_voter();
    site.apply(NemesisOp::CopyDisk(from));
    site.apply(NemesisOp::RestoreDisk { agent: OTHER, from, method });
    site.name_founders(&[OTHER], &agents);
    if method == CopyMethod::Files && site.random_below(3) == 0 {
        site.switch_off(&agents).await;
        site.boot_early(&[OTHER]).await;
        site.all_say(&[OTHER], "accept-copy").await;
        site.apply(NemesisOp::Crash(OTHER));
        site.boot_early(&agents).await;
        site.settled().await;
    }
    site.boot_early(&[OTHER]).await;
    assert_eq!(site.settled().await, cluster);
    assert_eq!(site.nodes(&agents), nodes, "the originals go on");
    assert_eq!(BTreeSet::from_iter(site.nodes(&site.running())).len(), agents.len() + 1);
    site.assert_leases_kept(&agents);
}

/// The machines that were taken for lost return after a disaster recovery.
pub(super) async fn recovered(site: &Site<'_>) {
    let mut lost = site.machines(0);
    site.form(&lost).await;
    let survivor = site.pick_voter();
    site.switch_off(&lost).await;
    lost.remove(survivor);
    let cluster = site.recover(survivor).await.unwrap();
    site.boot_early(&[survivor]).await;
    assert_eq!(site.settled().await, cluster);
    site.boot_early(&lost).await;
    assert_eq!(site.settled().await, cluster);
    site.assert_leases_kept(&[survivor]);
}

/// A recovery runs although the old cluster has a quorum. That one goes on, also through a restart, until an operator ends either.
pub(super) async fn rivals(site: &Site<'_>) {
    site.observer(|observer| observer.allows_two_clusters = true);
    let all: Vec<usize> = (0..5).collect();
    let old_cluster = site.form(&all).await;
    let mut old = all.clone();
    let from = site.pick(&all);
    // No list of founders leads to a copy on another machine.
    let recovered = if site.source != Source::Founders && site.pick(&[false, true]) {
        site.apply(NemesisOp::CopyDisk(from));
        site.apply(NemesisOp::RestoreDisk { agent: OTHER, from, method: CopyMethod::Files });
        site.name_founders(&[OTHER], &all);
        OTHER
    } else {
        old.remove(from)
    };
    site.switch_off(&[recovered]).await;
    let new_cluster = site.recover(recovered).await.unwrap();
    // It starts only out of the old cluster's reach.
    site.partition(&[recovered], &old);
    site.boot_early(&[recovered]).await;
    let _ = site.within(30 * S, "the recovered agent leads", site.ready(recovered)).await;
    site.apply(NemesisOp::HealAll);
    site.all_report(|health| health.rival_generation).await;
    let restarted = site.pick(&old);
    site.apply(NemesisOp::Crash(restarted));
    site.boot_early(&[restarted]).await;
    let works = |agent: &usize| {
        site.agent(*agent).is_some_and(|it| it.has_quorum() && it.status().cluster == old_cluster)
    };
    site.until(30 * S, "the old cluster goes on", || old.iter().all(works)).await;
    site.sleep(TTL_MAX).await;
    site.assert_leases_kept(&old);
    if site.pick(&[false, true]) {
        site.wipe([recovered]);
        assert_eq!(site.settled().await, old_cluster);
    } else {
        // The last old agent follows while it runs.
        site.switch_off(&old[1..]).await;
        site.boot_early(&old[1..]).await;
        assert_eq!(site.settled().await, new_cluster);
    }
}
