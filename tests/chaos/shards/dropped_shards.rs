//! Programs that drop shards before their recall: after a batch, or after an error.

use std::{cell::RefCell, rc::Rc, time::Duration};

use leasehold::chaos::Sim;

use crate::{MS, S, seeds::seeds};

const WORKERS: usize = 3;
const RUN_TIME: Duration = Duration::from_secs(40);

/// A worker has got a shard.
#[derive(Debug, Clone, Copy)]
struct Start {
    at: Duration,
    worker: usize,
    shard: u32,
}

/// Runs workers that drop a shard after a moment if `drops` says so, and otherwise keep it until its recall. They drop none
/// before `drops_from`.
fn starts(seed: u64, count: u32, drops_from: Duration, drops: fn(usize, u32) -> bool) -> Vec<Start> {
    let starts = Rc::new(RefCell::new(Vec::new()));
    let noted = starts.clone();
    let script = async move |sim: Sim| {
        let (agent, began) = (sim.ready(0).await, sim.now());
        for worker in 0..WORKERS {
            let handle = agent.shards("orders", count).join().await.unwrap();
            let (inner, noted) = (sim.clone(), noted.clone());
            drop(sim.spawn_on(0, async move {
                while let Ok(Some(shard)) = handle.next().await {
                    noted.borrow_mut().push(Start { at: inner.now() - began, worker, shard: shard.index() });
                    let sim = inner.clone();
                    drop(inner.spawn_on(0, async move {
                        if drops(worker, shard.index()) {
                            let kept = (began + drops_from).saturating_sub(sim.now());
                            sim.sleep(sim.random_duration(MS, 200 * MS).max(kept)).await;
                        } else {
                            shard.recalled().await;
                        }
                    }));
                }
            }));
        }
        sim.sleep(RUN_TIME).await;
    };
    Sim::builder().seed(seed).agents(1).run(script).unwrap();
    starts.take()
}

fn of_shard(starts: &[Start], shard: u32) -> Vec<Start> {
    starts.iter().copied().filter(|start| start.shard == shard).collect()
}

fn longest_gap(starts: &[Start]) -> Duration {
    let times = Vec::from_iter(starts.iter().map(|start| start.at).chain([RUN_TIME]));
    times.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).max().unwrap()
}

/// The starts after the group has settled.
fn late(starts: &[Start]) -> Vec<Start> {
    starts.iter().copied().filter(|start| start.at > 2 * S).collect()
}

#[test]
fn shards_that_all_workers_drop_after_a_batch_come_again_after_a_second() {
    for seed in seeds(1, 40) {
        let starts = late(&starts(seed, 6, Duration::ZERO, |_, _| true));
        for starts in (0..6).map(|shard| of_shard(&starts, shard)) {
            assert!(longest_gap(&starts) < 1_500 * MS, "{starts:?}");
            assert!(starts.iter().all(|start| start.worker == starts[0].worker), "{starts:?}");
        }
    }
}

#[test]
fn shard_that_every_worker_drops_always_has_a_worker_and_moves_no_other() {
    for seed in seeds(1, 40) {
        let starts = late(&starts(seed, 6, Duration::ZERO, |_, shard| shard == 1));
        assert!(starts.iter().all(|start| start.shard == 1), "{starts:?}");
        assert!(longest_gap(&starts) < 2_500 * MS, "{starts:?}");
    }
}

#[test]
fn shards_that_only_one_worker_drops_go_to_the_others() {
    let all_shards: fn(usize, u32) -> bool = |worker, _| worker == 0;
    let one_shard: fn(usize, u32) -> bool = |worker, shard| worker == 0 && shard == 0;
    for seed in seeds(1, 40) {
        for (count, drops) in [(6, all_shards), (6, one_shard), (1, all_shards)] {
            let [while_others_join, after_all_have_joined] =
                [Duration::ZERO, 200 * MS].map(|drops_from| starts(seed, count, drops_from, drops));
            let is_dropped = |start: &&Start| drops(start.worker, start.shard);
            for run in [&while_others_join, &after_all_have_joined] {
                for starts in (0..count).map(|shard| of_shard(run, shard)) {
                    // Four attempts at first, and one after each of the pauses of 4 s, 8 s and 16 s.
                    assert!(starts.iter().filter(is_dropped).count() <= 8, "{starts:?}");
                    assert!(starts.iter().any(|start| !is_dropped(&start) && start.at < 7 * S), "{starts:?}");
                }
            }
            // A worker that joins may take a dropped shard at once. Later, the shard is retried first.
            let starts = after_all_have_joined;
            assert!(starts.iter().filter(is_dropped).count() >= 4, "seed {seed}: {starts:?}");
        }
    }
}
