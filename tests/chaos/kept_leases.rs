//! Only the program, or the expiry, frees a name. A revocation or a stop ends a lease of any kind in its process, and the next holder
//! waits for its work.

use std::{
    any::Any,
    cell::Cell,
    future::{pending, ready},
    sync::Arc,
    time::Duration,
};

use futures_util::future::{FutureExt as _, LocalBoxFuture, join, join_all, select};
use leasehold::{
    Agent, Client, ClusterHandle,
    chaos::{InjectedBug, LinkConditions, NemesisOp, Sim},
    elections::Leadership,
    leases::Waiters,
    members::AgentName,
    write_leases::{Access, LocalLease, RaftLease, WriteLease, WriteLeaseProvider as _},
};

use crate::{MS, S, cluster::find_leader, injected_bugs, recorded_log::RecordedLog};

/// The default ttl.
const TTL: Duration = Duration::from_secs(10);
/// A few messages and commits.
const MOMENT: Duration = Duration::from_millis(100);
/// The lease of the only shard of the group "db".
const NAME: &str = "db/shards/0";
const KINDS: [&str; 5] = ["lease", "set", "leadership", "shard", "write guard"];

/// A follower and a client that can hold leases, and the leader, which gets them next.
struct Machines {
    sim: Sim,
    agent: Agent,
    client: Client,
    next: Agent,
}

/// What the program has, and a future that resolves at its loss.
struct Held {
    _owner: Box<dyn Any>,
    lost: LocalBoxFuture<'static, ()>,
}

impl Held {
    fn new<T: 'static>(owner: T, lost: impl AsyncFnOnce(&T) + 'static) -> Self {
        let owner = Arc::new(owner);
        Self { _owner: Box::new(owner.clone()), lost: async move { lost(&owner).await }.boxed_local() }
    }
}

impl Machines {
    fn holder(&self, end: &str) -> &ClusterHandle {
        if end == "close" { &self.client } else { &self.agent }
    }

    async fn hold(&self, kind: &str, end: &str) -> Held {
        let cluster = self.holder(end);
        match kind {
            "lease" => Held::new(cluster.acquire(NAME).await.unwrap(), async |it| drop(it.lost().await)),
            "set" => Held::new(cluster.lease_all([NAME, "z"]).acquire().await.unwrap(), async |it| {
                drop(it.lost().await)
            }),
            "leadership" => {
                let leadership = cluster.election(NAME).unwrap().campaign("").await.unwrap();
                Held::new(leadership, async |it| drop(it.lost().await))
            }
            "shard" => {
                let worker = cluster.shards("db", 1).join().await.unwrap();
                let shard = worker.next().await.unwrap().unwrap();
                Held::new((shard, worker), async |(shard, _)| drop(shard.lease().lost().await))
            }
            _ => {
                let lease = if end == "close" {
                    RaftLease::new(&self.client, NAME)
                } else {
                    RaftLease::new(&self.agent, NAME)
                };
                let guard = Access::read_write(WriteLease::Raft(lease.unwrap()))
                    .danger_unfenced()
                    .write()
                    .await
                    .unwrap();
                Held::new(guard, async |it| drop(it.lost().await))
            }
        }
    }

    /// Queues the next holder, and then ends the lease. Returns when the next holder has got it.
    async fn end(&self, end: &str) -> Duration {
        let granted = async {
            let _lease = self.next.acquire(NAME).await.unwrap();
            self.sim.now()
        };
        let cause = async {
            self.sim.sleep(MOMENT).await;
            let next = AgentName::new(self.next.name().as_str()).unwrap();
            match end {
                "revocation" => drop(self.next.revoke(NAME, "a test").await.unwrap()),
                "transfer" => drop(self.next.transfer(NAME, &next, "a test").await.unwrap()),
                "shutdown" => self.agent.shutdown().await,
                "leave" => self.agent.leave().await.unwrap(),
                _ => self.client.close().await,
            }
        };
        join(granted, cause).await.0
    }
}

fn with_machines(script: impl AsyncFnOnce(&Machines, &RecordedLog)) {
    let run = async move |sim: Sim| {
        let leader = find_leader(&sim).await;
        let agent = sim.ready((leader + 1) % 3).await;
        let client = sim.client(3, "client").connect().await.unwrap();
        let next = sim.ready(leader).await;
        script(&Machines { sim, agent, client, next }, &RecordedLog::start()).await;
    };
    Sim::builder().agents(3).spares(1).run(run).unwrap();
}

#[test]
fn next_holder_starts_when_the_program_drops_its_lease_after_a_revocation_or_a_stop() {
    for kind in KINDS {
        for end in ["revocation", "transfer", "shutdown", "leave", "close"] {
            if (kind, end) == ("set", "transfer") {
                continue;
            }
            with_machines(async |machines, log| {
                let mut held = machines.hold(kind, end).await;
                let work = async {
                    held.lost.as_mut().await;
                    machines.sim.sleep(700 * MS).await;
                    drop(held);
                    machines.sim.now()
                };

                let (dropped, granted) = join(work, machines.end(end)).await;
                assert!(
                    (dropped..dropped + MOMENT).contains(&granted),
                    "{kind}, {end}: {dropped:?}, {granted:?}"
                );
                assert_eq!(log.take("left to expire"), [""; 0], "{kind}, {end}");
            });
        }
    }
}

#[test]
fn lease_that_the_program_keeps_expires_and_a_stop_names_it() {
    for kind in KINDS {
        for (end, warnings) in [("revocation", 0), ("shutdown", 1), ("close", 1)] {
            with_machines(async |machines, log| {
                let began = machines.sim.now();
                let _held = machines.hold(kind, end).await;

                let took = machines.end(end).await - began;
                assert!((TTL..TTL + 2 * S).contains(&took), "{kind}, {end}: {took:?}");
                assert_eq!(
                    log.take(&format!("the lease on {NAME:?} is left to expire")).len(),
                    warnings,
                    "{kind}, {end}"
                );
            });
        }
    }
}

#[test]
fn stop_waits_a_moment_and_only_for_leases_that_the_program_keeps() {
    with_machines(async |Machines { sim, client, .. }, log| {
        let _kept = join_all((10..22).map(async |number| client.acquire(&format!("n{number}")).await)).await;
        let began = sim.now();
        client.close().await;
        assert!((S..S + MOMENT).contains(&(sim.now() - began)));
        log.assert_warnings(&["\"n18\", \"n19\"] and 2 more are left to expire"]);
    });

    with_machines(async |Machines { sim, client, next, .. }, log| {
        let provider = RaftLease::new(client, "guard").unwrap();
        let _outlives_its_client = provider.acquire().await.unwrap();
        let _worker_whose_shards_are_not_taken = client.shards("group", 4).join().await.unwrap();
        sim.sleep(S).await;

        let began = sim.now();
        client.close().await;
        assert!(sim.now() - began < MOMENT);
        assert_eq!(next.leases("", None, 10).await.unwrap().0.len(), 1);
        log.assert_warnings(&[]);
    });
}

#[test]
fn close_waits_for_many_releases_as_long_as_the_cluster_answers_them() {
    with_machines(async |Machines { sim, client, next, .. }, log| {
        let acquire =
            async |number| client.lease(&format!("n{number}")).ttl(6 * TTL).acquire().await.unwrap();
        let leases = join_all((0..1_500).map(acquire)).await;
        let slow = || LinkConditions { bytes_per_second: Some(10_000), ..LinkConditions::default() };
        (0..3)
            .for_each(|to| sim.nemesis(NemesisOp::LinkConditionsBetween { from: 3, to, conditions: slow() }));

        let began = sim.now();
        drop(leases);
        client.close().await;
        assert!(sim.now() - began > 2 * S + MOMENT, "the link is too fast for this test");
        assert_eq!(next.leases("", None, 10).await.unwrap().0.len(), 0);
        log.assert_warnings(&[]);
    });
}

#[test]
fn close_repeats_a_release_whose_own_time_ends_meanwhile() {
    with_machines(async |Machines { sim, client, .. }, log| {
        let lease = client.lease(NAME).ttl(6 * TTL).acquire().await.unwrap();
        (0..3).for_each(|to| sim.nemesis(NemesisOp::Cut { from: 3, to }));
        drop(lease);
        sim.sleep(9 * S).await;

        let began = sim.now();
        client.close().await;
        assert!((2 * S..3 * S).contains(&(sim.now() - began)));
        assert_eq!(log.take("no majority has confirmed their release").len(), 1);
    });
}

#[test]
fn name_stays_held_until_the_deadline_only_if_guard_has_dropped_work() {
    for how in ["guard", "dropped guard", "write guard", "not polled", "finished"] {
        for end in ["revocation", "shutdown"] {
            with_machines(async |machines, _| {
                let began = machines.sim.now();
                let work = async {
                    if how == "write guard" {
                        let lease = WriteLease::Raft(RaftLease::new(&machines.agent, NAME).unwrap());
                        let guard = Access::read_write(lease).danger_unfenced().write().await.unwrap();
                        guard.guard(pending::<()>()).await.unwrap_err();
                        return drop(guard.close().await);
                    }

                    let lease = machines.agent.acquire(NAME).await.unwrap();
                    let guarded = lease.guard(pending::<()>()).boxed_local();
                    match how {
                        "guard" => drop(guarded.await),
                        "dropped guard" => drop(select(lease.lost().boxed_local(), guarded).await),
                        "not polled" => drop(lease.lost().then(|_| guarded).await),
                        _ => {
                            drop(guarded);
                            lease.guard(async {}).await.unwrap();
                            lease.lost().await;
                        }
                    }
                    lease.release().await.unwrap();
                };

                let next = machines.sim.sleep(MOMENT).then(|()| machines.end(end));
                let waited = join(work, next).await.1 - began;
                assert_eq!(waited >= TTL / 100 * 99, how != "finished", "{how}, {end}: {waited:?}");
            });
        }
    }
}

#[test]
fn closed_access_releases_no_lease_of_a_provider_under_dropped_work() {
    with_machines(async |Machines { sim, .. }, _| {
        let first = Access::read_write(WriteLease::Local);
        let guard = first.write().await.unwrap();
        let writer = async move { guard.guard(pending::<()>()).await.unwrap_err() };
        let began = sim.now();
        join(writer, first.close()).await.1.unwrap();

        let _next = Access::read_write(WriteLease::Local).write_within(2 * TTL).await.unwrap();
        assert!(sim.now() - began >= TTL);
    });
}

#[test]
fn lead_while_lets_its_lease_expire_when_it_drops_the_work() {
    for (end, warnings) in [("revocation", 0), ("shutdown", 1), ("close", 1)] {
        with_machines(async |machines, log| {
            let began = machines.sim.now();
            let election = machines.holder(end).election(NAME).unwrap();
            let _leader =
                machines.sim.spawn_on(0, async move { election.lead_while("", |_| pending::<()>()).await });
            machines.sim.sleep(MOMENT).await;

            assert!(machines.end(end).await - began >= TTL / 100 * 99, "{end}");
            assert_eq!(
                log.take("is left to expire, because `guard` or `lead_while`").len(),
                warnings,
                "{end}"
            );
        });
    }
}

#[test]
fn revoked_leader_whose_work_outlasts_the_grace_period_lets_its_lease_expire() {
    with_machines(async |machines, _| {
        let began = machines.sim.now();
        let election = machines.agent.election(NAME).unwrap();
        let _leader = machines
            .sim
            .spawn_on(0, async move { election.lead_gracefully("", S, |_| pending::<()>()).await });
        machines.sim.sleep(MOMENT).await;

        assert!(machines.end("revocation").await - began >= TTL);
    });
}

#[test]
fn lead_gracefully_returns_the_error_of_its_work_after_a_yield_or_a_loss() {
    for is_revoked in [false, true] {
        with_machines(async |Machines { sim, agent, next, .. }, _| {
            let terms = Cell::new(0);
            // As that of a spawned task, the result is nested.
            let work = async |leadership: Arc<Leadership>| -> Result<Result<(), u32>, ()> {
                leadership.recalled().await;
                terms.set(terms.get() + 1);
                Ok(if terms.get() == 1 { Ok(()) } else { Err(terms.get()) })
            };
            let other = async {
                for _ in 0..3 {
                    sim.sleep(2 * S).await;
                    if is_revoked {
                        next.revoke(NAME, "a test").await.unwrap();
                    } else {
                        drop(next.acquire(NAME).await.unwrap());
                    }
                }
            };

            let election = agent.election(NAME).unwrap().yield_to(Waiters::any());
            let lead = election.lead_gracefully("", S, &work).map(Some);
            let (result, _) =
                select(Box::pin(lead), Box::pin(other.then(|()| ready(None)))).await.factor_first();
            assert_eq!(result.expect("it has campaigned again").unwrap(), Ok(Err(2)));
            assert_eq!(next.holder(NAME).await.unwrap().filter(|holder| holder.agent == *agent.name()), None);
        });
    }
}

#[test]
fn overdue_shard_moves_when_the_program_drops_it() {
    with_machines(async |Machines { sim, agent, next, .. }, _| {
        let worker = agent.shards("db", 1).grace_period(S).join().await.unwrap();
        let shard = worker.next().await.unwrap().unwrap();
        let successor = next.shards("db", 1).join().await.unwrap();
        worker.leave().await;
        assert!(shard.lease().check().is_err());

        let work = async {
            sim.sleep(3 * S).await;
            drop(shard);
            sim.now()
        };
        let (dropped, granted) = join(work, successor.next().map(|_| sim.now())).await;
        assert!((dropped..dropped + MOMENT).contains(&granted), "{dropped:?}, {granted:?}");
    });
}

#[test]
fn closed_access_of_any_provider_keeps_its_lease_until_the_guard_is_dropped() {
    for is_raft in [false, true] {
        for (work, warnings) in [(700 * MS, 0), (3 * S, 1)] {
            with_machines(async |Machines { sim, agent, .. }, log| {
                let access = || {
                    Access::read_write(if is_raft {
                        WriteLease::Raft(RaftLease::new(agent, NAME).unwrap())
                    } else {
                        WriteLease::Custom(Box::new(LocalLease::new("closed access").unwrap()))
                    })
                    .danger_unfenced()
                };
                let first = access();
                let guard = first.write().await.unwrap();
                let began = sim.now();
                let writer = async {
                    guard.lost().await;
                    sim.sleep(work).await;
                    assert!(access().write().await.is_err());
                    guard.close().await.unwrap();
                };

                let (closed, ()) = join(first.close().map(|result| result.map(|()| sim.now())), writer).await;
                assert!((work.min(S)..work.min(S) + MOMENT).contains(&(closed.unwrap() - began)));
                assert_eq!(log.take("a write guard is left to expire").len(), warnings);
                access().write().await.unwrap().close().await.unwrap();
            });
        }
    }
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn checker_finds_a_release_by_the_library() {
    let is_found = |seed| {
        let failure = injected_bugs::run(seed, InjectedBug::ReleasedUnderWork, true).err();
        failure
            .is_some_and(|failure| failure.violations.iter().any(|found| found.text.contains("still has it")))
    };
    assert!((0..3).any(is_found));
}
