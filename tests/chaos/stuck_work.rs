//! `hold_at_most` moves the name of stuck work to another replica, and weakens no rule.

use std::{
    future::pending,
    sync::{Arc, Mutex},
    time::Duration,
};

use leasehold::{
    Agent, Error, Lease,
    chaos::{FaultPlan, Sim, check},
    errors::{LossReason, TransferError},
    leases::{LeaseRequest, Mode, TransferTo},
    shards::Shard,
};

use crate::{
    MS, S,
    cluster::find_leader,
    recorded_log::RecordedLog,
    seeds::{run_seeds, seeds},
};

const LIMIT: Duration = Duration::from_secs(3);
const GRACE: Duration = Duration::from_secs(2);
const TTL: Duration = Duration::from_secs(4);

/// The machine of each term that has begun, and the clones that stuck threads would have.
#[derive(Clone, Default)]
struct Terms {
    begun: Arc<Mutex<Vec<usize>>>,
    clones: Arc<Mutex<Vec<Arc<dyn Send + Sync>>>>,
}

impl Terms {
    /// Returns whether this is the first term.
    fn note(&self, machine: usize) -> bool {
        let mut begun = self.begun.lock().unwrap();
        begun.push(machine);
        begun.len() == 1
    }

    fn begun(&self) -> Vec<usize> {
        self.begun.lock().unwrap().clone()
    }

    /// The time at which there are this many.
    async fn wait_for(&self, sim: &Sim, count: usize) -> Duration {
        let began = sim.now();
        while self.begun().len() < count {
            assert!(sim.now() - began < 60 * S, "{:?}", self.begun());
            sim.sleep(10 * MS).await;
        }
        sim.now()
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    Singleton,
    Watchdog,
    Job,
    Shard,
}

fn limited(request: LeaseRequest) -> LeaseRequest {
    request.ttl(TTL).hold_at_most(LIMIT).grace_period(GRACE)
}

/// The first term hangs, in its future or also in a thread. Later ones end at their recall.
fn start(agent: &Agent, machine: usize, kind: Kind, has_thread: bool, terms: Terms) {
    let begin = move |clone: Arc<dyn Send + Sync>| {
        let is_first = terms.note(machine);
        if is_first && has_thread {
            terms.clones.lock().unwrap().push(clone);
        }
        is_first
    };

    if kind == Kind::Shard {
        let work = move |shard: Arc<Shard>| {
            let hangs = begin(shard.clone());
            async move { if hangs { pending().await } else { shard.recalled().await } }
        };
        agent.shards("orders", 1).ttl(TTL).hold_at_most(LIMIT).grace_period(GRACE).start(work).unwrap();
        return;
    }

    let work = move |lease: Arc<Lease>| {
        let hangs = begin(lease.clone());
        async move { if hangs { pending().await } else { lease.recalled().await } }
    };
    let request = match kind {
        Kind::Watchdog => agent.lease("relay").watchdog(),
        Kind::Job => agent.lease("report").cron("* * * * * *"),
        _ => agent.lease("relay"),
    };
    limited(request).singleton(work).unwrap();
}

#[test]
fn another_replica_goes_on_and_only_a_stuck_thread_ends_the_program() {
    for kind in [Kind::Singleton, Kind::Watchdog, Kind::Job, Kind::Shard] {
        for has_thread in [false, true] {
            let script = async |sim: Sim| {
                let (terms, log) = (Terms::default(), RecordedLog::start());
                // The end of the leader would start the ttl again.
                let leader = find_leader(&sim).await;
                let [one, other] = [1, 2].map(|step| (leader + step) % 3);
                let (stuck, healthy) = (sim.ready(one).await, sim.ready(other).await);
                let [first, second] = [(); 2].map(|()| terms.clone());
                let _wait = sim.spawn_on(one, async move {
                    start(&stuck, one, kind, has_thread, first);
                    stuck.wait().await
                });
                let began = terms.wait_for(&sim, 1).await;
                sim.spawn_on(other, async move { start(&healthy, other, kind, false, second) })
                    .await
                    .unwrap();

                // Nothing is released under the work, so the lease must expire.
                let waited = terms.wait_for(&sim, 2).await - began;
                let case = format!("{kind:?}, {has_thread}: {waited:?}");
                assert!((LIMIT + GRACE + TTL / 2..LIMIT + GRACE + TTL + 2 * S).contains(&waited), "{case}");
                assert_eq!(terms.begun(), [one, other], "{case}");
                assert_eq!(sim.has_process(one), !has_thread && kind != Kind::Watchdog, "{case}");

                assert!(!log.take("showed no progress for 3s").is_empty(), "{case}");
                assert_eq!(log.take("has outlasted").is_empty(), kind != Kind::Job, "{case}");
            };
            assert_eq!(check::all(&Sim::builder().agents(3).run(script).unwrap().history), []);
        }
    }
}

#[test]
fn work_that_shows_progress_keeps_its_term_and_a_recall_is_for_good() {
    let script = async |sim: Sim| {
        let lease = limited(sim.ready(0).await.lease("relay")).acquire().await.unwrap();
        for _ in 0..600 / 2 {
            sim.sleep(2 * S).await;
            lease.renew().await.unwrap();
            assert!(!lease.is_recalled());
        }

        let began = sim.now();
        lease.recalled().await;
        assert!((sim.now() - began).abs_diff(LIMIT) < 100 * MS);
        lease.renew().await.unwrap();
        assert!(lease.is_recalled());

        assert_eq!(lease.lost().await.reason, LossReason::NoProgress { limit: LIMIT });
        assert!((sim.now() - began).abs_diff(LIMIT + GRACE) < 100 * MS);
        assert!(sim.ready(0).await.holder("relay").await.unwrap().is_some());
    };
    Sim::builder().agents(1).run(script).unwrap();
}

#[test]
fn run_keeps_its_slot_its_recall_and_its_limit_after_a_failed_transfer() {
    let script = async |sim: Sim| {
        let (agent, terms, log) = (sim.ready(0).await, Terms::default(), RecordedLog::start());
        let noted = terms.clone();
        sim.sleep(2 * S).await;
        let _program = sim.spawn_on(0, async move {
            let lease = limited(agent.lease("report").cron("* * * * * *")).acquire().await.unwrap();
            lease.begin_work();
            lease.recall();
            let Err(TransferError::NoSuchWaiter { lease, .. }) = lease.transfer(TransferTo::First).await
            else {
                panic!("there is no waiter");
            };
            assert!(lease.slot().is_some() && lease.is_recalled());
            noted.note(0);
            agent.wait().await
        });

        terms.wait_for(&sim, 1).await;
        sim.sleep(LIMIT + GRACE).await;
        assert!(sim.has_process(0));
        sim.sleep(TTL).await;
        assert!(!sim.has_process(0));
        assert_eq!(log.take("has outlasted").len(), 1);
    };
    Sim::builder().agents(1).run(script).unwrap();
}

#[test]
fn no_other_loss_ends_the_wait_and_a_limit_of_zero_is_refused() {
    let script = async |sim: Sim| {
        let (agent, terms) = (sim.ready(0).await, Terms::default());
        let noted = terms.clone();
        let program = sim.spawn_on(0, async move {
            assert!(agent.lease("relay").hold_at_most(Duration::ZERO).acquire().await.is_err());
            start(&agent, 0, Kind::Singleton, true, noted);
            agent.wait().await
        });
        terms.wait_for(&sim, 1).await;

        sim.ready(0).await.revoke("relay", "a test").await.unwrap();
        sim.sleep(30 * S).await;
        assert!(sim.has_process(0));
        sim.ready(0).await.shutdown().await;
        assert!(matches!(program.await, Ok(Ok::<_, Error>(()))));
    };
    Sim::builder().agents(1).run(script).unwrap();
}

#[test]
fn revoked_shard_goes_to_another_worker_and_stays_there_while_the_old_work_runs() {
    let script = async |sim: Sim| {
        let terms = Terms::default();
        for machine in [1, 2] {
            let (agent, noted) = (sim.ready(machine).await, terms.clone());
            let work = move |shard: Arc<Shard>| {
                let hangs = noted.note(machine);
                async move { if hangs { pending().await } else { shard.recalled().await } }
            };
            let start = async move { agent.shards("orders", 1).ttl(TTL).start(work).map(drop) };
            sim.spawn_on(machine, start).await.unwrap().unwrap();
            terms.wait_for(&sim, 1).await;
        }
        sim.sleep(2 * S).await;

        let began = sim.now();
        sim.ready(0).await.revoke("orders/shards/0", "stuck").await.unwrap();
        assert!(terms.wait_for(&sim, 2).await - began < TTL + 2 * S);
        sim.sleep(40 * S).await;
        assert_eq!(terms.begun(), [1, 2]);
    };
    Sim::builder().agents(3).run(script).unwrap();
}

/// Takes the name again and again. The seed draws the limit, the watchdog, and for how long the work shows progress before it hangs.
async fn hang_in_turns(sim: Sim, machine: usize, agent: Agent) {
    loop {
        let limit = sim.random_duration(200 * MS, 2 * S);
        let mut request = agent.lease("db").ttl(3 * S).hold_at_most(limit).grace_period(500 * MS);
        if sim.random_below(2) == 0 {
            request = request.watchdog();
        }
        let Ok(lease) = request.acquire().await.map(Arc::new) else { return };
        let tenure = sim.record_tenure(machine, &lease, Mode::Exclusive);

        for _ in 0..sim.random_below(4) {
            sim.sleep(limit / 2).await;
            let _ = lease.renew().await;
        }
        sim.record_loss(tenure, lease.lost().await.reason);
        sim.sleep(sim.random_duration(Duration::ZERO, 3 * S)).await;
        sim.record_release(tenure);
    }
}

#[test]
fn all_rules_hold_with_stuck_work_and_random_faults() {
    run_seeds(seeds(1, 400), |seed| {
        let builder = Sim::builder().seed(seed).agents(3).faults(FaultPlan::swarm()).fault_time(20 * S);
        // Some faults allow no grant while they last.
        let run = builder.calm_time(20 * S).workload(async |sim: Sim| {
            for machine in 0..3 {
                let inner = sim.clone();
                sim.respawn_on(machine, move |agent| hang_in_turns(inner.clone(), machine, agent));
            }
            sim.finished().await;
        });

        let history = run.run().map_err(|failure| failure.to_string())?.history;
        let mut reasons = history.tenures.iter().flat_map(|tenure| &tenure.reasons);
        if reasons.any(|reason| matches!(reason, LossReason::NoProgress { .. })) {
            Ok(())
        } else {
            Err("no lease was lost by its limit".to_owned())
        }
    });
}
