//! A positive time limit bounds the time in the queue, and the whole call takes at most 1 s more.

use std::time::Duration;

use leasehold::{
    ClusterHandle, Lease,
    chaos::{DiskFault, LinkConditions, NemesisOp, Sim},
    errors::AcquireError,
    leases::{LeaseRequest, Mode},
};

use crate::{MS, S, cluster::find_leader};

/// For the last answers of a request, and for late timers.
const SLACK: Duration = Duration::from_millis(100);

type Request = fn(&ClusterHandle, &str) -> LeaseRequest;

const REQUESTS: [Request; 8] = [
    |cluster, name| cluster.lease(name),
    |cluster, name| cluster.lease(name).without_renewal(),
    |cluster, name| cluster.lease(name).mode(Mode::Shared).on_wait(drop),
    |cluster, name| cluster.lease(name).grace_period(S).lock_delay(S),
    |cluster, name| cluster.lease(name).cron("@yearly"),
    |cluster, name| cluster.lease_all([name, &format!("{name}-too")]),
    |cluster, name| cluster.lease_any([name]),
    |cluster, name| cluster.lease_subtree(name),
];

fn slow_down_links(sim: &Sim) {
    let conditions = LinkConditions { delay: (35 * MS, 35 * MS), slow: 0.0, ..LinkConditions::default() };
    sim.nemesis(NemesisOp::LinkConditions(conditions));
}

/// Returns the result, and checks the time.
async fn acquire(
    sim: &Sim,
    request: LeaseRequest,
    limit: Duration,
    waits: bool,
) -> Result<Lease, AcquireError> {
    let (began, request) = (sim.now(), request.wait_at_most(limit));
    let result = if waits { request.acquire().await } else { request.try_acquire().await };
    let took = sim.now() - began;
    assert!(took <= limit + S + SLACK, "{took:?} with a limit of {limit:?}: {result:?}");
    result
}

/// Runs the script with a follower, and with a client on its machine. Also gives it the numbers of the other two agents.
fn with_agent_and_client(script: impl AsyncFn(&Sim, &ClusterHandle, [usize; 2]) + Copy + 'static) {
    for is_client in [false, true] {
        let script = async move |sim: Sim| {
            let leader = find_leader(&sim).await;
            let (own, others) = ((leader + 1) % 3, [leader, (leader + 2) % 3]);
            let (agent, inner) = (sim.ready(own).await, sim.clone());
            let program = async move {
                let client = inner.client(own, "client").connect().await.unwrap();
                script(&inner, if is_client { &client } else { &agent }, others).await;
            };
            sim.spawn_on(own, program).await.unwrap();
        };
        Sim::builder().agents(3).run(script).unwrap();
    }
}

#[test]
fn limit_below_a_round_trip_grants_a_free_name_and_times_out_on_a_held_one() {
    with_agent_and_client(async |sim, cluster, _| {
        let _held = cluster.acquire("held").await.unwrap();
        slow_down_links(sim);
        sim.sleep(3 * S).await;
        for (kind, request) in REQUESTS.iter().enumerate() {
            for limit in [Duration::from_nanos(1), 50 * MS, 100 * MS] {
                for waits in [true, false] {
                    let name = format!("free-{kind}-{limit:?}-{waits}");
                    let lease = acquire(sim, request(cluster, &name), limit, waits).await;
                    lease.unwrap_or_else(|error| panic!("{name}: {error}")).check().unwrap();
                }
                let error = acquire(sim, request(cluster, "held"), limit, true).await.unwrap_err();
                assert!(
                    matches!(error, AcquireError::TimedOut { within, .. } if within == limit),
                    "{kind}: {error}"
                );
                assert_eq!(cluster.inspect("held").await.unwrap().waiter_count, 0);
            }
        }
    });
}

#[test]
fn further_second_is_not_spent_in_the_queue() {
    with_agent_and_client(async |sim, cluster, _| {
        let _held = cluster.acquire("held").await.unwrap();
        let began = sim.now();
        let error = acquire(sim, cluster.lease("held"), 2 * S, true).await.unwrap_err();
        assert!(matches!(error, AcquireError::TimedOut { .. }), "{error}");
        assert!((2 * S..2 * S + 300 * MS).contains(&(sim.now() - began)));
    });
}

#[test]
fn waits_time_out_as_usual_while_their_cancellations_are_slow() {
    with_agent_and_client(async |sim, cluster, others| {
        let _held = cluster.acquire("held").await.unwrap();
        let stall = async {
            // Longer than the ttl, so only the renewals show that the cluster works.
            sim.sleep(12 * S - 10 * MS).await;
            for agent in others {
                sim.nemesis(NemesisOp::Disk { agent, fault: DiskFault::Stall(1_500 * MS) });
            }
        };
        let waits = REQUESTS.map(|request| acquire(sim, request(cluster, "held"), 12 * S, true));
        let (results, ()) = futures_util::future::join(futures_util::future::join_all(waits), stall).await;

        let is_timeout = |result| matches!(result, &Err(AcquireError::TimedOut { .. }));
        let timeouts: Vec<_> = results.iter().map(is_timeout).collect();
        assert_eq!(
            timeouts,
            [true, true, true, true, false, true, true, true],
            "only the job differs: {results:?}"
        );
        sim.sleep(3 * S).await;
        assert_eq!(cluster.inspect("held").await.unwrap().waiter_count, 0);
    });
}

#[test]
fn limit_is_kept_without_a_cluster() {
    with_agent_and_client(async |sim, cluster, others| {
        let _held = cluster.acquire("held").await.unwrap();
        // The measured delays are then longer than the further second.
        let conditions =
            LinkConditions { delay: (400 * MS, 400 * MS), slow: 0.0, ..LinkConditions::default() };
        sim.nemesis(NemesisOp::LinkConditions(conditions));
        for _ in 0..5 {
            cluster.acquire("slow").await.unwrap().release().await.unwrap();
        }
        let outage = async {
            sim.sleep(4 * S).await;
            others.into_iter().for_each(|agent| sim.nemesis(NemesisOp::Isolate(agent)));
        };
        let (queued, ()) =
            futures_util::future::join(acquire(sim, cluster.lease("held"), 5 * S, true), outage).await;
        assert!(queued.unwrap_err().has_unknown_effect());
        for request in REQUESTS {
            for (limit, waits) in [(100 * MS, true), (100 * MS, false), (3 * S, true)] {
                let error = acquire(sim, request(cluster, "free"), limit, waits).await.unwrap_err();
                assert!(
                    matches!(error, AcquireError::Unavailable { .. } | AcquireError::Unknown { .. }),
                    "{error}"
                );
            }
        }
        let began = sim.now();
        cluster.lease("other").wait_at_most(Duration::ZERO).acquire().await.unwrap_err();
        assert!((10 * S..10 * S + SLACK).contains(&(sim.now() - began + SLACK / 2)), "zero waits for 10 s");
    });
}
