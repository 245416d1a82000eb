//! Programs that misbehave or disagree, and clusters that interfere.

use std::time::Duration;

use futures_util::{FutureExt as _, future::join_all};
use leasehold::{
    ClusterHandle,
    chaos::{NemesisOp, Sim, SimBuilder},
    errors::{LossReason, ShardError},
    shards::{Shard, ShardWorker},
};

use crate::{MS, S, cluster::find_leader, seeds::seeds};

fn run(cluster: SimBuilder, script: impl AsyncFnOnce(Sim)) {
    cluster.run(|sim| async move { script(sim).await }).unwrap();
}

async fn join(cluster: &ClusterHandle, count: u32) -> ShardWorker {
    cluster.shards("orders", count).join().await.unwrap()
}

async fn take(worker: &ShardWorker, count: usize) -> Vec<Shard> {
    let mut shards = Vec::new();
    while shards.len() < count {
        shards.push(worker.next().await.unwrap().unwrap());
    }
    shards
}

#[test]
fn only_workers_with_one_count_join_at_the_same_moment() {
    for seed in seeds(1, 40) {
        run(Sim::builder().seed(seed), async |sim| {
            let joins = (0..6).map(async |number| {
                let (agent, count) = (sim.ready(number % 3).await, [4, 8][number % 2]);
                (count, sim.spawn_on(number % 3, agent.shards("orders", count).join()).await.unwrap())
            });
            let results = join_all(joins).await;
            let winner = results.iter().find(|(_, result)| result.is_ok()).unwrap().0;
            for (own, result) in &results {
                match result {
                    Ok(_) => assert_eq!(*own, winner),
                    Err(ShardError::CountMismatch { count, group_count, .. }) => {
                        assert_eq!((count, *group_count), (own, winner));
                        assert_ne!(*own, winner);
                    }
                    Err(error) => panic!("{error}"),
                }
            }
            // A worker has two presences while it answers a younger one.
            let (agent, began) = (sim.ready(0).await, sim.now());
            while agent.inspect("orders/shards/workers").await.unwrap().holder_count != 3 {
                assert!(sim.now() - began < S, "{:?}", agent.inspect("orders/shards/workers").await);
                sim.sleep(MS).await;
            }
        });
    }
}

#[test]
fn count_changes_only_after_the_last_shard_is_given_back() {
    run(Sim::builder().agents(1), async |sim| {
        let agent = sim.ready(0).await;
        let old = join(&agent, 1).await;
        let shard = take(&old, 1).await.remove(0);
        drop(old);
        shard.recalled().await;
        assert!(agent.holder("orders/shards/workers").await.unwrap().is_none());
        let error = agent.shards("orders", 2).join().await.unwrap_err();
        assert!(matches!(error, ShardError::CountMismatch { group_count: 1, .. }), "{error}");
        shard.release().await.unwrap();
        take(&join(&agent, 2).await, 2).await;
    });
}

#[test]
fn worker_steps_out_while_its_program_takes_no_shards() {
    run(Sim::builder().agents(1), async |sim| {
        let agent = sim.ready(0).await;
        let (idle, busy, began) = (join(&agent, 4).await, join(&agent, 4).await, sim.now());
        let shards = take(&busy, 4).await;
        let took = sim.now() - began;
        assert!(14 * S < took && took < 17 * S, "{took:?}");
        assert_eq!(busy.workers().len(), 1);

        assert!(idle.next().now_or_never().is_none());
        sim.sleep(S).await;
        assert_eq!(shards.iter().filter(|shard| shard.is_recalled()).count(), 2);
        drop(shards);
        take(&idle, 2).await;
    });
}

#[test]
fn leave_waits_for_the_grace_period_of_a_shard_that_is_never_given_back() {
    run(Sim::builder().agents(1), async |sim| {
        let agent = sim.ready(0).await;
        let worker = agent.shards("orders", 1).grace_period(30 * S).join().await.unwrap();
        let (shard, began) = (take(&worker, 1).await.remove(0), sim.now());
        worker.leave().await;
        let took = sim.now() - began;
        assert!(29 * S < took && took < 31 * S, "{took:?}");
        let lost = shard.lease().check().unwrap_err().to_string();
        assert!(lost.contains("grace period of 30s"), "{lost}");
        assert_eq!(agent.leases("orders/", None, 10).await.unwrap().0.len(), 1);
        shard.release().await.unwrap();
        assert!(agent.leases("orders/", None, 10).await.unwrap().0.is_empty());
        assert!(worker.next().await.unwrap().is_none() && worker.workers().is_empty());
    });
}

#[test]
fn shard_that_is_dropped_or_revoked_comes_again_after_a_pause() {
    run(Sim::builder().agents(1), async |sim| {
        let agent = sim.ready(0).await;
        let worker = join(&agent, 1).await;
        let mut shard = take(&worker, 1).await.remove(0);
        for is_revoked in [true, false] {
            let (lease, began) = (shard.lease().clone(), sim.now());
            if is_revoked {
                agent.revoke("orders/shards/0", "a test").await.unwrap();
                shard.recalled().await;
            }
            drop(shard);
            assert_eq!(lease.check().unwrap_err().reason == LossReason::Released, !is_revoked);
            shard = take(&worker, 1).await.remove(0);
            let took = sim.now() - began;
            assert!(900 * MS < took && took < 2 * S && shard.lease().token() > lease.token(), "{took:?}");
        }
    });
}

#[test]
fn shard_that_another_program_holds_is_awaited_without_log_entries() {
    run(Sim::builder().agents(1), async |sim| {
        let agent = sim.ready(0).await;
        let other = agent.acquire("orders/shards/1").await.unwrap();
        let worker = join(&agent, 2).await;
        let first = take(&worker, 1).await.remove(0);
        let applied = agent.status().applied;
        sim.sleep(10 * S).await;
        assert_eq!((first.index(), worker.owner(1), agent.status().applied), (0, None, applied));
        drop(other);
        assert_eq!(take(&worker, 1).await[0].index(), 1);
    });
}

#[test]
fn worker_whose_watch_has_missed_changes_catches_up() {
    run(Sim::builder().snapshot_after(20, 2), async |sim| {
        let leader = find_leader(&sim).await;
        let (behind, agent) = ((leader + 1) % 3, sim.ready(leader).await);
        let (agent_behind, ttl) = (sim.ready(behind).await, Duration::from_secs(10));
        let first = agent_behind.shards("orders", 4).ttl(ttl).join().await.unwrap();
        let mut shards = take(&first, 4).await;
        let mut watch = agent_behind.watch_prefix("orders/").await.unwrap();

        sim.nemesis(NemesisOp::Isolate(behind));
        let second = join(&agent, 4).await;
        for _ in 0..40 {
            agent.acquire("other").await.unwrap().release().await.unwrap();
        }
        sim.nemesis(NemesisOp::Rejoin(behind));
        let kind = watch.next().await.unwrap().kind;
        assert!(
            matches!(kind, leasehold::events::ChangeKind::CurrentLeases { lagged: true, .. }),
            "{kind:?}"
        );

        sim.sleep(S).await;
        assert!(shards.iter().all(|shard| shard.lease().check().is_ok()));
        shards.retain(|shard| !shard.is_recalled());
        assert_eq!((shards.len(), first.workers().len()), (2, 2));
        take(&second, 2).await;
    });
}

#[test]
fn workers_continue_in_the_cluster_that_replaces_theirs() {
    run(Sim::builder().in_memory(), async |sim| {
        let (agent, client) = (sim.ready(0).await, sim.client(0, "client").connect().await.unwrap());
        let workers = [join(&agent, 2).await, join(&client, 2).await];
        sim.sleep(S).await;
        let old = join_all(workers.iter().map(|worker| take(worker, 1))).await;
        [1, 2].into_iter().for_each(|agent| sim.nemesis(NemesisOp::Crash(agent)));
        [1, 2].into_iter().for_each(|agent| sim.nemesis(NemesisOp::Restart(agent)));
        for shard in old.iter().flatten() {
            shard.lease().lost().await;
        }
        // The new cluster waits for the leases of the old one.
        let mut new = Vec::new();
        for _ in 0..200 {
            sim.sleep(100 * MS).await;
            let taken = workers.iter().filter_map(|worker| worker.next().now_or_never());
            new.extend(taken.map(|shard| shard.unwrap().unwrap()));
            new.retain(|shard| !shard.is_recalled());
        }
        assert_eq!(new.len(), 2);
        assert!(new.iter().all(|shard| shard.lease().token() > old[0][0].lease().token()));
        assert_ne!(workers[0].owner(0), workers[0].owner(1));
    });
}
