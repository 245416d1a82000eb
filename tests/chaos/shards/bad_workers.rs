//! Workers that crash in a loop, and programs that fail at their shards.

use std::{rc::Rc, time::Duration};

use leasehold::chaos::{NemesisOp, Sim};

use super::{
    EVEN_WITHIN, FOUNDERS, MACHINES, pick, start_machines,
    workers::{GROUP, Kind, Owner, TTL, Workers},
};
use crate::{
    MS, S,
    seeds::{run_seeds, seeds},
};

const HEALTHY_MACHINE: usize = MACHINES[0];
const BAD_MACHINE: usize = MACHINES[1];
/// The restart of an agent would end its leases at once.
const CLIENT: Kind = Kind { is_client: true };
/// A shard is at another worker this long after its first failure: two pauses, and a move.
const MOVED_WITHIN: Duration = Duration::from_secs(3 + EVEN_WITHIN.as_secs());

struct Group {
    sim: Sim,
    workers: Rc<Workers>,
    count: usize,
}

impl Group {
    fn healthy(&self) -> Vec<usize> {
        self.workers.on(HEALTHY_MACHINE)
    }

    fn owners_among(&self, workers: &[usize]) -> Vec<Owner> {
        self.workers.owners().into_iter().filter(|owner| workers.contains(&owner.worker)).collect()
    }

    async fn wait_until(&self, what: &str, within: Duration, condition: impl Fn() -> bool) {
        let began = self.sim.now();
        while !condition() {
            let (owners, failures) = (self.workers.owners(), self.workers.failures());
            assert!(self.sim.now() - began < within, "not {what} after {within:?}: {owners:?} {failures:?}");
            self.sim.sleep(50 * MS).await;
        }
    }

    fn assert_still_own(&self, earlier: &[Owner]) {
        let owners = self.workers.owners();
        assert!(earlier.iter().all(|owner| owners.contains(owner)), "{earlier:?} became {owners:?}");
    }

    /// Starts a worker whose program fails at every shard.
    fn start_broken_worker(&self) -> usize {
        let broken = self.workers.start_as(BAD_MACHINE, CLIENT);
        self.workers.fail_at(move |owner| owner.worker == broken);
        broken
    }

    async fn stop(&self, worker: usize) {
        self.workers.stop(worker);
        self.workers.settle(EVEN_WITHIN).await;
    }

    /// All workers that are clients have one name, the healthy ones too.
    async fn crash_in_a_loop(&self) {
        let (sim, workers, healthy) = (&self.sim, &self.workers, self.healthy());
        workers.start_as(BAD_MACHINE, CLIENT);
        workers.settle(EVEN_WITHIN).await;
        let kept = self.owners_among(&healthy);
        assert!(kept.len() >= self.count - self.count.div_ceil(healthy.len() + 1));
        for _ in 0..8 {
            sim.nemesis(NemesisOp::Restart(BAD_MACHINE));
            workers.forget(BAD_MACHINE);
            workers.start_as(BAD_MACHINE, CLIENT);
            sim.sleep(sim.random_duration(200 * MS, 700 * MS)).await;
            self.assert_still_own(&kept);
        }
        // The last one stays alive.
        workers.settle(2 * TTL + EVEN_WITHIN).await;
        self.assert_still_own(&kept);
        self.stop(workers.on(BAD_MACHINE)[0]).await;
    }

    async fn fail_at_every_shard(&self) {
        let (sim, workers, healthy) = (&self.sim, &self.workers, self.healthy());
        let broken = self.start_broken_worker();
        sim.sleep(EVEN_WITHIN).await;
        let kept = self.owners_among(&healthy);
        self.wait_until("served", MOVED_WITHIN, || workers.are_served_by(&healthy)).await;

        // The trials come 4 s and 12 s after the last failure.
        workers.fail_at(move |owner| owner.worker == broken);
        self.wait_until("tried twice", 16 * S, || workers.failures().len() >= 2).await;
        self.wait_until("served again", EVEN_WITHIN, || workers.are_served_by(&healthy)).await;
        let [(first, _), (second, _)] = workers.failures()[..] else { panic!("{:?}", workers.failures()) };
        assert!(second - first >= 8 * S, "{:?}", workers.failures());
        self.assert_still_own(&kept);

        let before = workers.owners();
        let newcomer = workers.start_as(HEALTHY_MACHINE, CLIENT);
        self.wait_until("even", EVEN_WITHIN, || workers.are_served_by(&self.healthy())).await;
        let moved = workers.owners().into_iter().filter(|owner| !before.contains(owner));
        assert_eq!(
            Vec::from_iter(moved.map(|owner| owner.worker)),
            vec![newcomer; self.count / (healthy.len() + 1)]
        );
        workers.stop(newcomer);

        workers.fail_at(|_| false);
        workers.settle(20 * S + EVEN_WITHIN).await;
        self.stop(broken).await;
    }

    async fn fail_everywhere(&self) {
        let (sim, workers) = (&self.sim, &self.workers);
        let bad = sim.random_below(self.count as u64) as u32;
        let mut others = workers.owners();
        others.retain(|owner| owner.shard != bad);
        workers.fail_at(move |owner| owner.shard == bad);
        // Its owner may learn of it only at the next renewal.
        workers.set_calm(false);
        sim.ready(0).await.revoke(&format!("{GROUP}/shards/{bad}"), "a test").await.unwrap();
        sim.sleep(16 * S).await;
        workers.set_calm(true);
        let failures = workers.failures();
        let has_tried = |worker: &usize| failures.iter().any(|(_, owner)| owner.worker == *worker);
        assert!(self.healthy().iter().all(has_tried), "{failures:?}");
        let late = failures.iter().filter(|(time, _)| sim.now() - *time < 8 * S).count();
        assert!(late <= self.healthy().len() + 1, "the pauses don't grow: {failures:?}");

        workers.fail_at(|_| false);
        self.wait_until("served", 20 * S, || workers.owners().len() == self.count).await;
        self.assert_still_own(&others);
        workers.settle(40 * S).await;
    }
}

async fn script(sim: Sim) {
    start_machines(&sim).await;
    let count = pick(&sim, &[12, 5, 7, 23]);
    let group = Group { sim: sim.clone(), workers: Workers::new(&sim, count), count: count as usize };
    (0..pick(&sim, &[2, 3])).for_each(|_| group.workers.start(HEALTHY_MACHINE));
    group.workers.settle(EVEN_WITHIN).await;
    group.crash_in_a_loop().await;
    if sim.seed().is_multiple_of(2) {
        group.fail_at_every_shard().await;
    } else {
        group.fail_everywhere().await;
    }
}

#[test]
fn shards_have_one_owner_and_a_bad_worker_costs_only_its_share() {
    run_seeds(seeds(1, 200), |seed| {
        Sim::builder().seed(seed).agents(FOUNDERS).spares(MACHINES.len()).run(script).unwrap();
        Ok(())
    });
}
