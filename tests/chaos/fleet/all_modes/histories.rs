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
    site.make_room(&agents, OTHER).await;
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

/// The voters have disks, and the learners have none. A voter is away for a while, and later the power fails.
pub(super) async fn mixed_storage(site: &Site<'_>) {
    let servers = [0, 1, 2];
    let programs = [OTHER, OTHER + 1, OTHER + 2];
    let all = [servers, programs].concat();
    for program in programs {
        site.configure(program, |builder| builder.ttl_max(TTL_MAX).learner_only(true));
    }

    let cluster = site.form(&servers).await;
    programs.iter().for_each(|program| site.keep_in_memory(*program));
    site.name_founders(&programs, &servers);
    site.boot(&programs, Duration::ZERO).await;
    site.settled().await;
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
    site.sleep(S).await;

    site.switch_off(&all).await;
    site.boot_early(&all).await;
    assert_eq!(site.settled().await, cluster);
}

/// The directories of an earlier trial start beside the real cluster.
pub(super) async fn old_directory(site: &Site<'_>) {
    let size = if site.source == Source::DnsWithExpect { 3 } else { site.pick(&[1, 3]) };
    let trial: Vec<usize> = (OTHER..OTHER + size).collect();
    site.form(&trial).await;
    site.switch_off(&trial).await;
    let agents = site.machines(0);
    let cluster = site.form(&agents).await;
    if site.source.has_founders() {
        // The lists must lead the two clusters to each other.
        let all = [&agents[..], &trial].concat();
        site.name_founders(&all, &all);
        site.start(agents.iter().copied());
        site.settled().await;
    }
    site.boot_early(&trial).await;
    assert_eq!(site.settled().await, cluster);
    site.assert_leases_kept(&agents);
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
    site.make_room(&agents, OTHER).await;
    let nodes = site.nodes(&agents);
    let from = site.pick_voter();
    site.apply(NemesisOp::CopyDisk(from));
    site.apply(NemesisOp::RestoreDisk { agent: OTHER, from, method });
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
