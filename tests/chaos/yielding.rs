//! A waiter recalls a holder that yields, and gets the name next. `watchdog/turns.rs` has the same with faults.

use std::{
    cell::RefCell,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join_all;
use leasehold::{
    ClusterHandle, Error, Lease,
    chaos::{ClientTask, Sim},
    elections::Leadership,
    errors::{AcquireError, TransferError},
    leases::{LeaseRequest, Mode, TransferTo, Waiters},
    write_leases::{RaftLease, WriteLeaseProvider as _},
};

use crate::{MS, S, recorded_log::RecordedLog};

const NAME: &str = "db";
const TTL: Duration = Duration::from_secs(10);
/// A few messages and commits.
const MOMENT: Duration = Duration::from_millis(100);

fn main_site() -> Waiters {
    Waiters::matching(|waiter| waiter.metadata == "main")
}

/// Returns when the request is in the queue.
async fn queue(sim: &Sim, request: LeaseRequest) -> ClientTask<Lease> {
    let waiter = sim.spawn_on(0, async move { request.acquire().await.unwrap() });
    sim.sleep(MOMENT).await;
    waiter
}

async fn holder(cluster: &ClusterHandle) -> String {
    cluster.holder(NAME).await.unwrap().unwrap().agent.to_string()
}

#[test]
fn waiter_recalls_only_after_the_shortest_holding_time_and_only_a_lease_that_yields() {
    let script = async |sim: Sim| {
        let agent = sim.ready(0).await;
        let client = sim.client(1, "client").connect().await.unwrap();
        let cases = [
            (agent.lease(NAME).yield_to(Waiters::any()), S),
            (client.lease(NAME).yield_to(Waiters::any().after(3 * S)), 3 * S),
            (client.lease_any([NAME, "other"]).yield_to(Waiters::any()), S),
            (agent.lease(NAME).mode(Mode::Shared).yield_to(Waiters::any()), S),
        ];
        for (request, holding_time) in cases {
            let lease = request.acquire().await.unwrap();
            let granted = sim.now();
            let next = queue(&sim, sim.ready(2).await.lease(NAME)).await;
            lease.recalled().await;
            assert!((holding_time..holding_time + MOMENT).contains(&(sim.now() - granted)));
            drop(lease);

            let next = next.await.unwrap();
            let last = queue(&sim, agent.lease(NAME)).await;
            sim.sleep(3 * S).await;
            assert!(!next.is_recalled());
            drop(next);
            last.await.unwrap().release().await.unwrap();
        }
    };
    Sim::builder().run(script).unwrap();
}

#[test]
fn holder_that_ignores_a_yield_keeps_its_lease_and_its_life() {
    let script = async |sim: Sim| {
        let request = sim.ready(0).await.lease(NAME).watchdog().grace_period(S).yield_to(Waiters::any());
        let lease = request.acquire().await.unwrap();
        let _other_name = sim.ready(1).await.acquire("db-2").await.unwrap();
        let _other_waiter = queue(&sim, sim.ready(1).await.lease("db-2")).await;
        sim.sleep(2 * S).await;
        assert!(!lease.is_recalled());

        let _next = queue(&sim, sim.ready(1).await.lease(NAME)).await;
        assert!(lease.is_recalled());
        sim.sleep(2 * TTL).await;
        assert!(lease.check().is_ok() && sim.has_process(0));
    };
    Sim::builder().run(script).unwrap();
}

#[test]
fn preferred_waiter_passes_the_others_also_from_the_end_of_a_long_queue() {
    let tested = Arc::new(Mutex::new(0));
    let script = async |sim: Sim| {
        let agent = sim.ready(0).await;
        let tested = tested.clone();
        let waiters = Waiters::matching(move |waiter| {
            *tested.lock().unwrap() += 1;
            waiter.metadata == "main"
        });

        // The preferred waiter is there before the grant.
        let first = agent.acquire(NAME).await.unwrap();
        let second = queue(&sim, agent.lease(NAME).yield_to(waiters)).await;
        let standby = sim.ready(1).await;
        for _ in 0..300 {
            drop(sim.spawn_on(0, standby.lease(NAME).acquire()));
        }
        sim.sleep(S).await;
        let preferred = queue(&sim, sim.ready(2).await.lease(NAME).metadata("main")).await;
        drop(first);

        let second = second.await.unwrap();
        second.recalled().await;
        second.release().await.unwrap();
        assert_eq!(holder(&agent).await, "agent-2");
        preferred.await.unwrap().check().unwrap();
    };
    Sim::builder().run(script).unwrap();
    assert_eq!(*tested.lock().unwrap(), 301);
}

#[test]
fn first_waiter_gets_the_name_if_the_preferred_one_has_gone() {
    let script = async |sim: Sim| {
        let agent = sim.ready(0).await;
        let lease = agent.lease(NAME).yield_to(main_site()).acquire().await.unwrap();
        let _standby = queue(&sim, sim.ready(1).await.lease(NAME)).await;
        sim.sleep(2 * S).await;
        assert!(!lease.is_recalled());

        // The lease that a failed transfer returns yields, too.
        let nobody = TransferTo::Agent(leasehold::members::AgentName::new("nobody").unwrap());
        let Err(TransferError::NoSuchWaiter { lease, .. }) = lease.transfer(nobody.clone()).await else {
            panic!()
        };
        let impatient = sim.ready(2).await.lease(NAME).metadata("main").wait_at_most(2 * S);
        impatient.acquire().await.unwrap_err();
        assert!(lease.is_recalled());
        let Err(TransferError::NoSuchWaiter { lease, .. }) = lease.transfer(nobody).await else { panic!() };
        assert!(lease.is_recalled());

        lease.release().await.unwrap();
        assert_eq!(holder(&agent).await, "agent-1");
    };
    Sim::builder().run(script).unwrap();
}

/// The warnings of two replicas with these proposals, which hold the name until it is recalled, and ask again after the pause.
fn warnings_of_turns(proposals: [&'static str; 2], waiters: Waiters, pause: Duration) -> Vec<String> {
    let script = async move |sim: Sim| {
        let log = RecordedLog::start();
        for (index, proposal) in proposals.into_iter().enumerate() {
            let (agent, waiters, timer) = (sim.ready(index).await, waiters.clone(), sim.clone());
            drop(sim.spawn_on(index, async move {
                loop {
                    let request = agent.lease(NAME).metadata(proposal).yield_to(waiters.clone());
                    request.acquire().await.unwrap().recalled().await;
                    timer.sleep(pause).await;
                }
            }));
        }
        sim.sleep(15 * (S + pause)).await;
        log.take("keeps moving")
    };
    Sim::builder().run(script).unwrap().value
}

#[test]
fn holders_that_prefer_each_other_warn_once_each() {
    for pause in [Duration::ZERO, 3 * S] {
        let warnings = warnings_of_turns(["main", "main"], main_site(), pause);
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        for text in ["WARN", "\"db\"", "now \"agent-", "better than this process"] {
            assert!(warnings.iter().all(|warning| warning.contains(text)), "{warnings:?}");
        }
    }
}

#[test]
fn intended_turns_get_no_warning() {
    assert_eq!(warnings_of_turns(["main", "backup"], main_site(), Duration::ZERO), [""; 0]);
    assert_eq!(warnings_of_turns(["main", "main"], Waiters::any(), Duration::ZERO), [""; 0]);
    // As with a preferred job that comes now and then.
    assert_eq!(warnings_of_turns(["main", "main"], main_site(), 8 * S), [""; 0]);
}

#[test]
fn leader_hands_over_after_its_last_clone_and_campaigns_again() {
    let script = async |sim: Sim| {
        let agent = sim.ready(0).await;
        let election = agent.election(NAME).unwrap().ttl(3 * S).watchdog().yield_to(main_site());
        let terms = RefCell::new(0);
        let work = async |leadership: Arc<Leadership>| {
            *terms.borrow_mut() += 1;
            if *terms.borrow() == 2 {
                return assert_eq!(leadership.lease().ttl(), 3 * S);
            }
            leadership.recalled().await;

            // This clone outlasts the grace period and the ttl.
            let task_sim = sim.clone();
            drop(sim.spawn_on(0, async move {
                task_sim.sleep(5 * S).await;
                assert!(leadership.is_leader());
            }));
        };
        let other = async {
            sim.sleep(2 * S).await;
            let began = sim.now();
            let leadership = sim.ready(1).await.election(NAME).unwrap().campaign("main").await.unwrap();
            assert!((5 * S..5 * S + MOMENT).contains(&(sim.now() - began)));
            leadership.resign().await.unwrap();
        };

        let (result, ()) = futures_util::join!(election.lead_gracefully("", 100 * MS, &work), other);
        assert_eq!((result.unwrap(), *terms.borrow()), ((), 2));
        assert!(sim.has_process(0));
    };
    Sim::builder().run(script).unwrap();
}

#[test]
fn result_from_before_a_yield_is_returned() {
    let script = async |sim: Sim| {
        let election = sim.ready(0).await.election(NAME).unwrap().yield_to(Waiters::any());
        let terms = RefCell::new(0);
        let work = async |leadership: Arc<Leadership>| {
            *terms.borrow_mut() += 1;
            assert_eq!(*terms.borrow(), 1, "the work runs again");
            let other = sim.ready(1).await;
            drop(sim.spawn_on(1, async move { drop(other.acquire(NAME).await) }));

            // The waiter recalls the lease while this clone lives.
            let task_sim = sim.clone();
            drop(sim.spawn_on(0, async move {
                task_sim.sleep(2 * S).await;
                assert!(leadership.lease().is_recalled());
            }));
        };

        election.lead_gracefully("", TTL, &work).await.unwrap();
    };
    Sim::builder().run(script).unwrap();
}

#[test]
fn closing_client_still_hands_over_to_the_preferred_waiter() {
    let script = async |sim: Sim| {
        let agent = sim.ready(0).await;
        let client = sim.client(0, "client").connect().await.unwrap();
        let lease = client.lease(NAME).yield_to(main_site()).acquire().await.unwrap();
        let _first = queue(&sim, sim.ready(1).await.lease(NAME)).await;
        let _preferred = queue(&sim, sim.ready(2).await.lease(NAME).metadata("main")).await;
        lease.recalled().await;

        drop(lease);
        client.close().await;
        assert_eq!(holder(&agent).await, "agent-2");
    };
    Sim::builder().run(script).unwrap();
}

#[test]
fn request_that_cannot_yield_is_refused_with_a_remedy() {
    fn assert_refused(error: impl Into<Error>, remedy: &str) {
        let error = error.into();
        assert!(matches!(error, Error::Acquire(AcquireError::Refused { .. })), "{error}");
        assert!(error.to_string().contains(remedy), "{error}");
    }

    let script = async |sim: Sim| {
        let agent = sim.ready(0).await;
        for (request, remedy) in [
            (agent.lease_all([NAME, "other"]), "one name"),
            (agent.lease_subtree(NAME), "one name"),
            (agent.lease(NAME).cron("@yearly"), "run to its end"),
        ] {
            assert_refused(request.yield_to(Waiters::any()).acquire().await.unwrap_err(), remedy);
        }

        let provider = RaftLease::new(&agent, NAME).unwrap().yield_to(Waiters::any());
        assert_refused(provider.acquire().await.unwrap_err(), "Access");

        let election = agent.election(NAME).unwrap();
        for election in [election.clone().watchdog(), election.yield_to(Waiters::any())] {
            assert_refused(election.lead_while("", async |_| ()).await.unwrap_err(), "lead_gracefully");
        }
    };
    Sim::builder().agents(1).run(script).unwrap();
}

#[test]
fn writers_of_one_process_let_a_backup_of_their_subtree_go_first() {
    for waiters in [Waiters::any(), main_site()] {
        let script = async |sim: Sim| {
            let agent = sim.ready(0).await;
            for (name, closing) in [("db/a", 50 * MS), ("db/b", 700 * MS), ("db/c", 3 * S)] {
                let (agent, waiters, task_sim) = (agent.clone(), waiters.clone(), sim.clone());
                drop(sim.spawn_on(0, async move {
                    while let Ok(lease) = agent.lease(name).yield_to(waiters.clone()).acquire().await {
                        lease.recalled().await;
                        task_sim.sleep(closing).await;
                    }
                }));
                sim.sleep(400 * MS).await;
            }

            let backup = sim.ready(1).await.lease_subtree("db").metadata("main").wait_at_most(4 * S);
            backup.acquire().await.unwrap().release().await.unwrap();
            sim.sleep(3 * MOMENT).await;
            assert_eq!(agent.leases("db/", None, 10).await.unwrap().0.len(), 3, "the writers are back");
        };
        Sim::builder().run(script).unwrap();
    }
}

#[test]
fn holder_waits_only_for_a_while_for_a_set_that_its_own_lease_blocks() {
    let script = async |sim: Sim| {
        let agent = sim.ready(0).await;
        let _blocks_the_backup = agent.acquire("db/b").await.unwrap();
        let request = || agent.lease("db/a").yield_to(Waiters::any());
        let mut lease = request().acquire().await.unwrap();
        let _backup = queue(&sim, agent.lease_subtree("db").program("backup")).await;

        for (next, wait) in [(request(), 11 * S), (request().wait_at_most(4 * S), 2 * S)] {
            lease.recalled().await;
            lease.release().await.unwrap();
            let began = sim.now();
            lease = next.acquire().await.unwrap();
            assert!((wait..wait + MOMENT).contains(&(sim.now() - began)));
        }
    };
    Sim::builder().agents(1).run(script).unwrap();
}

#[test]
fn recall_is_quick_with_more_leases_than_a_client_has_requests() {
    let script = async |sim: Sim| {
        let agent = sim.ready(0).await;
        let client = sim.client(1, "client").connect().await.unwrap();
        let acquire = async |name: String| {
            client.lease(&name).ttl(6 * TTL).yield_to(Waiters::any()).acquire().await.unwrap()
        };
        let tenants = join_all((0..1_200).map(|number| acquire(format!("tenant/{number}/db")))).await;
        sim.sleep(2 * S).await;

        // This name makes the common prefix shorter, while a waiter is there already.
        let other = acquire("other".to_owned()).await;
        let _waiter = queue(&sim, agent.lease("other")).await;
        sim.sleep(S).await;
        assert!(other.is_recalled());
        sim.sleep(S).await;

        for (count, number) in (0..1_200).step_by(109).enumerate() {
            let request = match count % 3 {
                0 => agent.lease(&format!("tenant/{number}/db")),
                1 => agent.lease_subtree(&format!("tenant/{number}")),
                _ => agent.lease_subtree(&format!("tenant/{number}/db")),
            };
            drop(queue(&sim, request).await);
            assert!(tenants[number].is_recalled(), "{number}");
            assert_eq!(tenants.iter().filter(|lease| lease.is_recalled()).count(), count + 1);
        }
    };
    Sim::builder().agents(1).spares(1).run(script).unwrap();
}
