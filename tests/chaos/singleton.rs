//! A singleton works in one process at a time, goes on after any end of its work, and hands over at a stop. Shards start in the same way.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join;
use leasehold::{
    Error, Lease,
    chaos::{NemesisOp, Sim, check},
    errors::AcquireError,
    shards::Shard,
};
use tokio::sync::Semaphore;

use crate::{MS, S, cluster::find_leader, recorded_log::RecordedLog};

/// The machines on which work has begun, and whether each has ended under a valid lease.
#[derive(Clone, Default)]
struct Begun(Arc<Mutex<Vec<(usize, bool)>>>);

impl Begun {
    /// Returns the number of the term.
    fn note(&self, machine: usize) -> usize {
        let mut terms = self.0.lock().unwrap();
        terms.push((machine, false));
        terms.len() - 1
    }

    fn note_end(&self, term: usize, lease: &Lease) {
        self.0.lock().unwrap()[term].1 = lease.check().is_ok();
    }

    fn terms(&self) -> Vec<(usize, bool)> {
        self.0.lock().unwrap().clone()
    }

    /// The time until there are this many.
    async fn wait_for(&self, sim: &Sim, count: usize) -> Duration {
        let began = sim.now();
        while self.terms().len() < count {
            assert!(sim.now() - began < 60 * S, "{:?}", self.terms());
            sim.sleep(10 * MS).await;
        }
        sim.now() - began
    }
}

/// Work that ends after its recall, once it gets a permit.
async fn start_relay(sim: &Sim, machine: usize, begun: &Begun, may_end: &Arc<Semaphore>) {
    let (agent, begun, may_end) = (sim.ready(machine).await, begun.clone(), may_end.clone());
    let work = move |lease: Arc<Lease>| {
        let (begun, may_end) = (begun.clone(), may_end.clone());
        async move {
            let term = begun.note(machine);
            lease.recalled().await;
            may_end.acquire().await.unwrap().forget();
            begun.note_end(term, &lease);
        }
    };
    sim.spawn_on(machine, async move { agent.lease("relay").singleton(work) }).await.unwrap().unwrap();
}

#[test]
fn stop_hands_over_when_the_work_has_ended_and_a_loss_queues_again() {
    let script = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        let [first, second] = [1, 2].map(|step| (leader + step) % 3);
        let (begun, may_end) = (Begun::default(), Arc::new(Semaphore::new(0)));
        start_relay(&sim, first, &begun, &may_end).await;
        begun.wait_for(&sim, 1).await;
        start_relay(&sim, second, &begun, &may_end).await;

        let agent = sim.ready(first).await;
        let _stop = sim.spawn_on(first, async move { agent.shutdown().await });
        sim.sleep(5 * S).await;
        assert_eq!(begun.terms(), [(first, false)]);
        may_end.add_permits(2);
        assert!(begun.wait_for(&sim, 2).await < S);

        sim.ready(leader).await.revoke("relay", "a test").await.unwrap();
        begun.wait_for(&sim, 3).await;
        assert_eq!(begun.terms(), [(first, true), (second, false), (second, false)]);
    };
    assert_eq!(check::all(&Sim::builder().agents(3).run(script).unwrap().history), []);
}

#[test]
fn work_that_outlasts_the_grace_period_of_a_stop_keeps_the_name_for_its_ttl() {
    let script = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        let (holder, begun) = ((leader + 1) % 3, Begun::default());
        start_relay(&sim, holder, &begun, &Arc::new(Semaphore::new(0))).await;
        begun.wait_for(&sim, 1).await;

        let (agent, began) = (sim.ready(holder).await, sim.now());
        sim.spawn_on(holder, async move { agent.shutdown().await }).await.unwrap();
        assert!((10 * S..15 * S).contains(&(sim.now() - began)));
        let _next = sim.ready(leader).await.acquire("relay").await.unwrap();
        assert!(sim.now() - began > 16 * S);
    };
    Sim::builder().agents(3).run(script).unwrap();
}

#[test]
fn failures_are_logged_and_pause_longer_each_time() {
    let script = async |sim: Sim| {
        let (agent, begun, log) = (sim.ready(0).await, Begun::default(), RecordedLog::start());
        let noted = begun.clone();
        let work = move |_| {
            let term = noted.note(0);
            async move {
                match term {
                    1 => std::panic::resume_unwind(Box::new("a panic")),
                    0 | 2 => Err("the outbox is gone"),
                    _ => Ok(()),
                }
            }
        };
        sim.spawn_on(0, async move { agent.lease("relay").singleton(work) }).await.unwrap().unwrap();

        begun.wait_for(&sim, 1).await;
        for (count, pause) in [(2, S), (3, 2 * S), (4, 4 * S), (5, S)] {
            let waited = begun.wait_for(&sim, count).await;
            assert!(waited.abs_diff(pause) < 200 * MS, "{count}: {waited:?}");
        }
        assert_eq!((log.take("the outbox is gone").len(), log.take("has panicked").len()), (2, 1));
    };
    Sim::builder().agents(1).run(script).unwrap();
}

#[test]
fn refusal_for_good_ends_the_wait() {
    let script = async |sim: Sim| {
        sim.configure(0, |builder| builder.ttl_max(10 * S));
        sim.nemesis(NemesisOp::Restart(0));
        let agent = sim.ready(0).await;
        let program = async move {
            assert!(matches!(agent.lease("").singleton(async |_| {}), Err(AcquireError::Name(_))));
            agent.lease("relay").ttl(60 * S).singleton(async |_| {}).unwrap();
            (agent.wait().await, agent.status().stopped)
        };

        let (result, stopped) = sim.spawn_on(0, program).await.unwrap();
        assert!(matches!(result, Err(Error::Acquire(AcquireError::Refused { .. }))), "{result:?}");
        assert!(stopped.is_some());
    };
    Sim::builder().agents(1).start_no_agents().run(script).unwrap();
}

#[test]
fn every_shard_begins_and_a_stop_waits_for_its_work() {
    let script = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        let machine = (leader + 1) % 3;
        let (agent, begun, may_end) =
            (sim.ready(machine).await, Begun::default(), Arc::new(Semaphore::new(0)));
        let shared = (begun.clone(), may_end.clone());
        let work = move |shard: Arc<Shard>| {
            let (begun, may_end) = shared.clone();
            async move {
                let term = begun.note(machine);
                shard.recalled().await;
                may_end.acquire().await.unwrap().forget();
                begun.note_end(term, shard.lease());
            }
        };
        let worker = agent.clone();
        sim.spawn_on(machine, async move { worker.shards("orders", 16).start(work).map(drop) })
            .await
            .unwrap()
            .unwrap();
        begun.wait_for(&sim, 16).await;

        let finish = async {
            sim.sleep(5 * S).await;
            may_end.add_permits(16);
        };
        join(sim.spawn_on(machine, async move { agent.shutdown().await }), finish).await.0.unwrap();
        assert_eq!(begun.terms(), [(machine, true); 16]);
        assert_eq!(sim.ready(leader).await.leases("orders", None, 100).await.unwrap().0, []);
    };
    Sim::builder().agents(3).run(script).unwrap();
}

#[test]
fn shards_that_end_with_their_process_are_free_after_its_restart() {
    let script = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        let machine = (leader + 1) % 3;
        let (request, begun) = (sim.ready(machine).await.shards("orders", 2), Begun::default());
        let noted = begun.clone();
        let work = move |shard: Arc<Shard>| {
            noted.note(machine);
            async move { shard.recalled().await }
        };
        let start = async move { request.ttl(600 * S).ends_with_process().start(work).map(drop) };
        sim.spawn_on(machine, start).await.unwrap().unwrap();
        begun.wait_for(&sim, 2).await;

        sim.nemesis(NemesisOp::Crash(machine));
        sim.nemesis(NemesisOp::Restart(machine));
        sim.sleep(10 * S).await;
        assert_eq!(sim.ready(leader).await.leases("orders", None, 100).await.unwrap().0, []);
    };
    Sim::builder().agents(3).run(script).unwrap();
}

#[test]
fn work_that_gives_its_lease_back_or_loses_it_gets_one_term_a_second() {
    for is_revoked in [false, true] {
        let script = async |sim: Sim| {
            let (agent, begun) = (sim.ready(0).await, Begun::default());
            let (noted, revoker) = (begun.clone(), agent.clone());
            let work = move |lease: Arc<Lease>| {
                noted.note(0);
                let revoker = revoker.clone();
                async move {
                    if is_revoked {
                        revoker.revoke("poll", "a test").await.unwrap();
                        lease.lost().await;
                    }
                    lease.release_shared().await.map(drop)
                }
            };
            sim.spawn_on(0, async move { agent.lease("poll").singleton(work) }).await.unwrap().unwrap();

            begun.wait_for(&sim, 1).await;
            let waited = begun.wait_for(&sim, 6).await;
            assert!((4_990 * MS..6 * S).contains(&waited), "{waited:?}");
        };
        Sim::builder().agents(1).run(script).unwrap();
    }
}

/// Where work leaves a clone of its lease or shard, as a blocked thread would.
type Clones = Arc<Mutex<Vec<Arc<dyn Send + Sync>>>>;

/// Starts a singleton, or a worker with one shard. Returns the name of the lease.
async fn start_blocked_work(
    sim: &Sim,
    machine: usize,
    is_shard: bool,
    begun: &Begun,
    clones: &Clones,
) -> &'static str {
    let (agent, begun, clones) = (sim.ready(machine).await, begun.clone(), clones.clone());
    let block = move |clone: Arc<dyn Send + Sync>| {
        begun.note(machine);
        clones.lock().unwrap().push(clone);
        std::future::pending::<()>()
    };
    let start = async move {
        if is_shard {
            // Nothing drops the future of a shard, so this one ends by itself.
            let work = move |shard: Arc<Shard>| {
                drop(block(shard.clone()));
                async move { shard.recalled().await }
            };
            agent.shards("orders", 1).start(work).unwrap();
            "orders/shards/0"
        } else {
            agent.lease("relay").singleton(move |lease| block(lease)).unwrap();
            "relay"
        }
    };
    sim.spawn_on(machine, start).await.unwrap()
}

#[test]
fn no_new_term_begins_while_the_last_one_runs() {
    for is_shard in [false, true] {
        let script = async |sim: Sim| {
            let (begun, clones) = (Begun::default(), Clones::default());
            let name = start_blocked_work(&sim, 0, is_shard, &begun, &clones).await;
            begun.wait_for(&sim, 1).await;

            sim.ready(0).await.revoke(name, "a test").await.unwrap();
            sim.sleep(60 * S).await;
            assert_eq!(begun.terms().len(), 1, "{name}");

            let ended = std::mem::take(&mut *clones.lock().unwrap());
            sim.spawn_on(0, async move { drop(ended) }).await.unwrap();
            assert!(begun.wait_for(&sim, 2).await < 2 * S, "{name}");
        };
        Sim::builder().agents(1).run(script).unwrap();
    }
}

#[test]
fn wait_ends_the_process_before_the_successor_of_blocked_work_begins() {
    for (is_shard, is_closed_elsewhere) in [(false, false), (true, false), (false, true)] {
        let script = async |sim: Sim| {
            (0..3).for_each(|agent| sim.configure(agent, |builder| builder.ttl_max(10 * S)));
            (0..3).for_each(|agent| sim.nemesis(NemesisOp::Restart(agent)));
            let leader = find_leader(&sim).await;
            let (holder, begun, clones) = ((leader + 1) % 3, Begun::default(), Clones::default());
            let name = start_blocked_work(&sim, holder, is_shard, &begun, &clones).await;
            begun.wait_for(&sim, 1).await;

            // A simulation has no signals, so a refusal ends the wait.
            let agent = sim.ready(holder).await;
            let program = sim.spawn_on(holder, async move {
                if is_closed_elsewhere {
                    return join(agent.wait(), agent.shutdown()).await.0;
                }
                agent.lease("refused").ttl(60 * S).singleton(async |_| {}).unwrap();
                agent.wait().await
            });

            let _next = sim.ready(leader).await.acquire(name).await.unwrap();
            assert_eq!(sim.has_process(holder), is_closed_elsewhere, "{name}");
            assert_eq!(program.await.is_ok(), is_closed_elsewhere, "{name}");
        };
        Sim::builder().agents(3).start_no_agents().run(script).unwrap();
    }
}

#[test]
fn loop_goes_on_if_its_agent_cannot_leave() {
    let script = async |sim: Sim| {
        let (begun, may_end) = (Begun::default(), Arc::new(Semaphore::new(1)));
        start_relay(&sim, 0, &begun, &may_end).await;
        begun.wait_for(&sim, 1).await;

        sim.nemesis(NemesisOp::Isolate(0));
        let agent = sim.ready(0).await;
        assert!(sim.spawn_on(0, async move { agent.leave().await }).await.unwrap().is_err());
        sim.nemesis(NemesisOp::Rejoin(0));
        begun.wait_for(&sim, 2).await;
    };
    Sim::builder().agents(3).run(script).unwrap();
}

/// How the run of a job ends during a stop.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Ending {
    ReturnsAtRecall,
    ReleasesAtRecall,
    ReleasesWithZeroAtRecall,
    FinishesUnaware,
}

#[test]
fn run_that_has_seen_its_recall_is_repeated_unless_it_gives_an_exit_code() {
    use Ending::*;
    for ending in [ReturnsAtRecall, ReleasesAtRecall, ReleasesWithZeroAtRecall, FinishesUnaware] {
        let script = async |sim: Sim| {
            let (leader, log) = (find_leader(&sim).await, RecordedLog::start());
            let (holder, begun) = ((leader + 1) % 3, Begun::default());
            let (agent, noted, is_done) =
                (sim.ready(holder).await, begun.clone(), Arc::new(Semaphore::new(0)));
            let finish = is_done.clone();
            let work = move |lease: Arc<Lease>| {
                noted.note(holder);
                let is_done = is_done.clone();
                async move {
                    if ending == FinishesUnaware {
                        return drop(is_done.acquire().await);
                    }
                    lease.recalled().await;
                    match ending {
                        ReleasesAtRecall => drop(lease.release_shared().await),
                        ReleasesWithZeroAtRecall => drop(lease.release_with_exit_code(0).await),
                        _ => {}
                    }
                }
            };
            let request = agent.lease("invoices").cron("*/30 * * * * *");
            sim.spawn_on(holder, async move { request.singleton(work) }).await.unwrap().unwrap();
            begun.wait_for(&sim, 1).await;

            let stop = sim.spawn_on(holder, async move { agent.shutdown().await });
            sim.sleep(S).await;
            finish.add_permits(1);
            stop.await.unwrap();

            let was_interrupted = matches!(ending, ReturnsAtRecall | ReleasesAtRecall);
            let retry = sim.ready(leader).await.lease("invoices").cron("*/30 * * * * *").retry_failed();
            assert_eq!(retry.acquire().await.is_ok(), was_interrupted, "{ending:?}");
            assert_eq!(log.take("was interrupted").len(), usize::from(was_interrupted), "{ending:?}");
        };
        Sim::builder().agents(3).run(script).unwrap();
    }
}
