//! A simulated cluster works like a real one, with exact times. Some of these situations take minutes in real time.

use std::{
    rc::Rc,
    task::{Context, Waker},
    time::Duration,
};

use futures_util::future::{join, try_join_all};
use leasehold::{
    chaos::{DiskFault, LinkConditions, NemesisOp, Report, Sim, SimBuilder, TraceEvent},
    errors::{AcquireError, LossReason, TransferError},
    events::{Change, ChangeKind},
    leases::TransferTo,
    members::MemberRole,
    settings::Timing,
};

use crate::{
    MS, S,
    random_script::LeaseObserver,
    seeds::{seeds, variants},
};

/// The default ttl.
const TTL: Duration = Duration::from_secs(10);
const SHORT_TTL: Duration = Duration::from_secs(3);

fn sim(seed: u64, agents: usize) -> SimBuilder {
    Sim::builder().seed(seed).agents(agents)
}

/// Runs the script on three agents and on five.
fn on_three_and_five<Fut: Future<Output = ()>>(script: impl Fn(Sim) -> Fut) {
    for (seed, agents) in variants([(0, 3), (1, 5)]) {
        sim(seed, agents).run(&script).unwrap();
    }
}

/// The first leader that is not one of these.
async fn find_leader_except(sim: &Sim, excluded: &[usize]) -> usize {
    loop {
        let is_leader = |agent: &usize| {
            sim.agent(*agent).is_some_and(|agent| {
                let status = agent.status();
                status.role == MemberRole::Leader && status.stopped.is_none()
            })
        };
        if let Some(leader) = (0..sim.agents()).filter(|agent| !excluded.contains(agent)).find(is_leader) {
            return leader;
        }
        sim.sleep(10 * MS).await;
    }
}

pub(crate) async fn find_leader(sim: &Sim) -> usize {
    find_leader_except(sim, &[]).await
}

#[test]
fn a_lease_is_granted_renewed_and_released() {
    on_three_and_five(|sim| async move {
        for agent in [0, sim.agents() - 1] {
            let began = sim.now();
            let lease = sim.ready(agent).await.acquire("orders.db").await.unwrap();
            assert!(sim.now() - began < S, "{:?}", sim.now() - began);
            sim.sleep(2 * TTL).await;
            lease.check().unwrap();
            let other = sim.ready((agent + 1) % sim.agents()).await;
            assert!(matches!(other.try_acquire("orders.db").await, Err(AcquireError::Held { .. })));
            assert_eq!(other.holder("orders.db").await.unwrap().unwrap().token, lease.token());
            lease.release().await.unwrap();
            assert_eq!(other.holder("orders.db").await.unwrap(), None);
        }
    });
}

#[test]
fn a_waiter_counts_from_its_request_only_after_a_short_wait() {
    on_three_and_five(|sim| async move {
        let agent = sim.ready(find_leader(&sim).await).await;
        let valid = TTL * 99 / 100;
        for (wait, is_renewed, counts_from_request) in
            [(50 * MS, true, true), (50 * MS, false, false), (S, true, false)]
        {
            let held = agent.acquire("x").await.unwrap();
            let request = if is_renewed { agent.lease("x") } else { agent.lease("x").without_renewal() };
            let release = async {
                sim.sleep(wait).await;
                held.release().await.unwrap();
            };
            let lease = join(request.acquire(), release).await.0.unwrap();
            let used = valid - lease.remaining();
            assert_eq!(used > wait * 9 / 10, counts_from_request, "{used:?} after {wait:?}");
            lease.release().await.unwrap();
        }
    });
}

#[test]
fn a_waiter_is_granted_soon_after_the_holder_crashes() {
    on_three_and_five(|sim| async move {
        let leader = find_leader(&sim).await;
        let (holder, waiter) = ((leader + 1) % sim.agents(), (leader + 2) % sim.agents());
        let lease = sim.ready(holder).await.acquire("orders.db").await.unwrap();
        let token = lease.token();
        let handle = sim.ready(waiter).await;
        let turn = sim.spawn_on(waiter, async move { handle.acquire("orders.db").await.unwrap().token() });
        sim.sleep(2 * TTL + 137 * MS).await;
        let crashed = sim.now();
        sim.nemesis(NemesisOp::Crash(holder));
        assert!(turn.await.unwrap() > token);
        let took = sim.now() - crashed;
        // The lease expires one ttl after the last renewal, which was at most a third of the ttl ago.
        assert!(took > TTL / 2 && took < TTL + TTL / 50, "{took:?}");
        // The client ended with its agent.
        assert!(lease.check().is_err());
    });
}

/// NTP can make timers 10 % slower or faster than the clocks for leases.
#[test]
fn a_holder_and_the_leader_are_on_time_with_slow_and_fast_timers() {
    for ppm in [-100_000, 100_000] {
        let script = |sim: Sim| async move {
            let leader = find_leader(&sim).await;
            (0..3).for_each(|agent| sim.nemesis(NemesisOp::TimerRate { agent, ppm }));
            let (holder, waiter) = ((leader + 1) % 3, (leader + 2) % 3);
            let request = sim.ready(holder).await.lease("orders.db").ttl(SHORT_TTL).without_renewal();
            let lease = request.acquire().await.unwrap();
            let acquired = sim.now();
            let handle = sim.ready(waiter).await;
            let turn = sim.spawn_on(waiter, async move { drop(handle.acquire("orders.db").await.unwrap()) });
            sim.spawn_on(holder, async move { lease.lost().await }).await.unwrap();
            let lost = sim.now() - acquired;
            assert!(lost < SHORT_TTL * 99 / 100 + 10 * MS, "{lost:?}");
            turn.await.unwrap();
            let granted = sim.now() - acquired;
            assert!(granted > lost && granted < SHORT_TTL * 101 / 100 + 60 * MS, "{granted:?}");
        };
        sim(0, 3).run(script).unwrap();
    }
}

#[test]
fn another_leader_grants_leases_soon_after_the_process_of_the_old_one_has_ended() {
    on_three_and_five(|sim| async move {
        let leader = find_leader(&sim).await;
        let follower = sim.ready((leader + 1) % sim.agents()).await;
        sim.nemesis(NemesisOp::Crash(leader));
        let crashed = sim.now();
        let lease = follower.acquire("orders.db").await.unwrap();
        // The shortest election timeout is 400 ms.
        assert!(sim.now() - crashed < 150 * MS, "{:?}", sim.now() - crashed);
        drop(lease);
    });
}

#[test]
fn a_request_to_a_silent_leader_goes_to_the_next_one_when_that_is_elected() {
    on_three_and_five(|sim| async move {
        let leader = find_leader(&sim).await;
        let follower = sim.ready((leader + 1) % sim.agents()).await;
        follower.acquire("before").await.unwrap().release().await.unwrap();
        // The cluster becomes idle, so that openraft's ticks stop.
        sim.sleep(2 * S).await;
        sim.nemesis(NemesisOp::PowerLoss(leader));
        let began = sim.now();
        sim.sleep(600 * MS).await;
        // In the follower's process, because the request reads its timers.
        let request = async move { follower.acquire("after").await.map(drop) };
        sim.spawn_on((leader + 1) % sim.agents(), request).await.unwrap().unwrap();
        assert!(sim.now() - began < 900 * MS, "{:?}", sim.now() - began);
    });
}

#[test]
fn disk_stalls_of_270_ms_cause_no_election() {
    on_three_and_five(|sim| async move {
        let leader = sim.ready(find_leader(&sim).await).await;
        let term = leader.status().term;
        for round in 0..10 {
            sim.sleep(round * 150 * MS).await;
            for agent in 0..sim.agents() {
                sim.nemesis(NemesisOp::Disk { agent, fault: DiskFault::Stall(270 * MS) });
            }
            leader.acquire("x").await.unwrap().release().await.unwrap();
        }
        assert_eq!(leader.status().term, term);
    });
}

#[test]
fn a_leader_whose_connections_break_stays_the_leader() {
    for seed in variants([0, 1]) {
        let script = async |sim: Sim| {
            let leader = find_leader(&sim).await;
            let term = sim.ready(leader).await.status().term;
            let conditions = LinkConditions { loss: 0.2, ..LinkConditions::default() };
            sim.nemesis(NemesisOp::LinkConditionsBetween { from: leader, to: (leader + 1) % 3, conditions });
            sim.sleep(20 * S).await;
            assert_eq!(sim.ready(leader).await.status().term, term);
        };
        sim(seed, 3).run(script).unwrap();
    }
}

#[test]
fn leases_are_kept_when_the_leader_changes() {
    on_three_and_five(|sim| async move {
        let mut leader = find_leader(&sim).await;
        let holder = (leader + 1) % sim.agents();
        let lease = sim.ready(holder).await.acquire("orders.db").await.unwrap();
        // At most until the holder's agent leads.
        for _ in 0..2 {
            if leader == holder {
                break;
            }
            sim.nemesis(NemesisOp::PowerLoss(leader));
            let began = sim.now();
            let next = find_leader_except(&sim, &[leader]).await;
            assert!(sim.now() - began < 3 * S, "{:?}", sim.now() - began);
            sim.nemesis(NemesisOp::Restart(leader));
            sim.sleep(2 * TTL).await;
            lease.check().unwrap();
            leader = next;
        }
    });
}

#[test]
fn a_power_loss_of_all_agents_loses_no_acknowledged_lease() {
    let script = async |sim: Sim| {
        let agents = sim.agents();
        let mut tokens = Vec::new();
        for round in 0..2 {
            let lease = sim.ready(round % agents).await.acquire("orders.db").await.unwrap();
            tokens.push(lease.token());
            let other = sim.ready((round + 1) % agents).await.lease("other.db").without_renewal();
            let other = other.acquire().await.unwrap();
            tokens.push(other.token());
            // Each round has another moment.
            sim.sleep(sim.random_duration(Duration::ZERO, 50 * MS)).await;
            (0..agents).for_each(|agent| sim.nemesis(NemesisOp::PowerLoss(agent)));
            drop((lease, other));
            sim.sleep(200 * MS).await;
            (0..agents).for_each(|agent| sim.nemesis(NemesisOp::Restart(agent)));
            let reader = sim.ready(agents - 1).await;
            let holder = reader.holder("orders.db").await.unwrap().unwrap();
            assert_eq!(Some(&holder.token), tokens.iter().rev().nth(1));
            // The holder ended with its process, so the lease expires.
            let next = reader.acquire("orders.db").await.unwrap();
            assert!(tokens.iter().all(|token| *token < next.token()));
            tokens.push(next.token());
            next.release().await.unwrap();
        }
    };
    for seed in seeds(1, 50) {
        sim(seed, if seed % 2 == 0 { 3 } else { 5 }).run(script).unwrap();
    }
}

#[test]
fn a_holder_that_is_cut_off_loses_the_lease_before_the_next_grant() {
    on_three_and_five(|sim| async move {
        let holder = find_leader(&sim).await;
        let observer = LeaseObserver::default();
        let lease = Rc::new(sim.ready(holder).await.acquire("orders.db").await.unwrap());
        observer.add(&sim, holder, &lease);
        sim.nemesis(NemesisOp::Isolate(holder));
        let waiter = (holder + 1) % sim.agents();
        let next = sim.spawn_on(waiter, {
            let (sim, observer) = (sim.clone(), observer.clone());
            async move {
                let lease = Rc::new(sim.ready(waiter).await.acquire("orders.db").await.unwrap());
                observer.add(&sim, waiter, &lease);
                sim.sleep(TTL).await;
                lease.check().unwrap();
            }
        });
        let lost = lease.lost().await;
        assert!(matches!(lost.reason, LossReason::RenewalTimeout { .. }), "{}", lost.reason);
        next.await.unwrap();
    });
}

#[test]
fn a_holder_that_was_paused_learns_of_the_loss_at_its_first_check() {
    on_three_and_five(|sim| async move {
        for stop in [NemesisOp::Pause, NemesisOp::Suspend] {
            let holder = (find_leader(&sim).await + 1) % sim.agents();
            let waiter = (holder + 1) % sim.agents();
            let client = sim.spawn_on(holder, {
                let sim = sim.clone();
                async move {
                    let lease = sim.ready(holder).await.acquire("orders.db").await.unwrap();
                    let mut last = sim.clock(holder);
                    loop {
                        sim.sleep(10 * MS).await;
                        let now = sim.clock(holder);
                        // The first check after the pause.
                        if now.since(last) > S {
                            return lease.check();
                        }
                        last = now;
                    }
                }
            });
            sim.sleep(S).await;
            sim.nemesis(stop(holder));
            let next = sim.ready(waiter).await.acquire("orders.db").await.unwrap();
            sim.nemesis(NemesisOp::Resume(holder));
            assert!(client.await.unwrap().is_err());
            next.release().await.unwrap();
        }
    });
}

#[test]
fn a_lease_ends_when_the_clock_jumps_back() {
    on_three_and_five(|sim| async move {
        let holder = (find_leader(&sim).await + 1) % sim.agents();
        let lease = sim.ready(holder).await.acquire("orders.db").await.unwrap();
        sim.sleep(S).await;
        lease.check().unwrap();
        sim.nemesis(NemesisOp::ClockBack { agent: holder, by: MS });
        let lost = lease.check().unwrap_err();
        assert!(matches!(lost.reason, LossReason::ClockWentBack { .. }), "{}", lost.reason);
    });
}

#[test]
fn lease_with_manual_release_is_renewed_after_a_failed_transfer() {
    on_three_and_five(|sim| async move {
        let agent = sim.ready(0).await;
        let lease = agent.lease("orders.db").manual_release().acquire().await.unwrap();
        let refused = lease.transfer(TransferTo::First).await.unwrap_err();
        let TransferError::NoSuchWaiter { lease, .. } = refused else { panic!("{refused}") };
        sim.sleep(2 * TTL).await;
        lease.check().unwrap();
        lease.release().await.unwrap();
    });
}

/// Otherwise the lease would count from a reading in the future, and outlive the leader's deadline.
#[test]
fn lease_is_valid_for_at_most_its_ttl_if_the_clock_goes_back_during_the_acquisition() {
    on_three_and_five(|sim| async move {
        let holder = find_leader(&sim).await;
        let agent = sim.ready(holder).await;
        let others = || (0..sim.agents()).filter(|agent| *agent != holder);
        others().for_each(|agent| sim.nemesis(NemesisOp::PowerLoss(agent)));
        // The holder notices that it doesn't lead any more.
        sim.sleep(3 * S).await;
        let acquired = sim.spawn_on(holder, async move { agent.acquire("orders.db").await.unwrap() });
        sim.sleep(S).await;
        sim.nemesis(NemesisOp::ClockBack { agent: holder, by: TTL });
        others().for_each(|agent| sim.nemesis(NemesisOp::Restart(agent)));
        let lease = acquired.await.unwrap();
        assert!(lease.remaining() <= TTL, "{:?}", lease.remaining());
        lease.check().unwrap();
    });
}

#[test]
fn an_agent_with_a_full_disk_stops_and_can_be_restarted_later() {
    on_three_and_five(|sim| async move {
        let failing = find_leader(&sim).await;
        let holder = (failing + 1) % sim.agents();
        let lease = sim.ready(holder).await.acquire("orders.db").await.unwrap();
        sim.nemesis(NemesisOp::Disk { agent: failing, fault: DiskFault::Full(true) });
        // The agent notices it when it writes.
        let other = sim.ready(holder).await.acquire("other.db").await.unwrap();
        let reason = sim.ready(failing).await.stopped().await;
        assert!(reason.contains("full"), "{reason}");
        sim.sleep(TTL).await;
        assert!(lease.check().is_ok() && other.check().is_ok());
        sim.nemesis(NemesisOp::Disk { agent: failing, fault: DiskFault::Repair });
        sim.nemesis(NemesisOp::Restart(failing));
        let _ = sim.ready(failing).await.acquire("third.db").await.unwrap();
    });
}

/// Each sync takes longer than the first attempt at a request.
#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn leases_are_granted_with_very_slow_disks() {
    let script = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        for agent in 0..3 {
            sim.nemesis(NemesisOp::Disk { agent, fault: DiskFault::Slow(5_000) });
        }
        for agent in [leader, (leader + 1) % 3] {
            let agent = sim.ready(agent).await;
            let acquire = async |number: usize| {
                agent.lease(&format!("{number}")).ttl(60 * S).wait_at_most(30 * S).acquire().await
            };
            let leases = try_join_all((0..20).map(acquire)).await.unwrap();
            drop(leases);
            sim.sleep(60 * S).await;
        }
    };
    sim(1, 3).run(script).unwrap();
}

#[test]
fn an_agent_that_was_dead_for_long_gets_a_snapshot() {
    for seed in variants([0, 1]) {
        let report: Report<usize> = sim(seed, 3)
            .snapshot_after(20, 5)
            .run(|sim| async move {
                let dead = (find_leader(&sim).await + 1) % 3;
                sim.nemesis(NemesisOp::Crash(dead));
                let busy = sim.ready(find_leader(&sim).await).await;
                for _ in 0..50 {
                    busy.acquire("orders.db").await.unwrap().release().await.unwrap();
                }
                let lease = busy.acquire("orders.db").await.unwrap();
                sim.nemesis(NemesisOp::Restart(dead));
                let back = sim.ready(dead).await;
                assert_eq!(back.holder("orders.db").await.unwrap().unwrap().token, lease.token());
                dead
            })
            .unwrap();
        let installed = |(_, event): &(Duration, TraceEvent)| matches!(event, TraceEvent::Installed { agent, index } if *agent == report.value && *index > 40);
        assert!(report.trace.events.iter().any(installed), "seed {seed}");
    }
}

#[test]
fn founders_that_crash_found_one_cluster() {
    for seed in seeds(1, 10) {
        let builder = sim(seed, 3)
            .link_conditions(LinkConditions { loss: 0.05, ..LinkConditions::bad() })
            .start_no_agents();
        let clusters = builder.run(|sim| async move {
            (0..3).for_each(|agent| sim.nemesis(NemesisOp::Restart(agent)));
            for _ in 0..6 {
                sim.sleep(sim.random_duration(Duration::ZERO, 100 * MS)).await;
                let agent = sim.random_below(3) as usize;
                sim.nemesis(if sim.random_below(2) == 0 {
                    NemesisOp::Crash(agent)
                } else {
                    NemesisOp::PowerLoss(agent)
                });
                sim.sleep(sim.random_duration(Duration::ZERO, 50 * MS)).await;
                sim.nemesis(NemesisOp::Restart(agent));
            }
            let began = sim.now();
            while let Some(agent) = (0..3).find(|agent| sim.agent(*agent).is_none()) {
                assert!(sim.now() - began < 60 * S, "seed {seed}: agent {agent} has not started");
                sim.sleep(100 * MS).await;
            }
            let _ = sim.ready(0).await.acquire("orders.db").await.unwrap();
            [0, 1, 2].map(|agent| sim.agent(agent).unwrap().status().cluster)
        });
        let clusters = clusters.unwrap().value;
        assert!(clusters.iter().all(|cluster| *cluster == clusters[0]), "{clusters:?}");
    }
}

/// Otherwise the tests of power losses would test nothing.
#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn power_losses_lose_data_that_is_not_synced() {
    let seeds_with_loss = (0..8).filter(|seed| {
        let result = sim(*seed, 3).run(|sim| async move {
            (0..3).for_each(|agent| {
                sim.nemesis(NemesisOp::Disk { agent, fault: DiskFault::IgnoreSyncs(true) })
            });
            let token = sim.ready(0).await.acquire("orders.db").await.unwrap().token();
            (0..3).for_each(|agent| sim.nemesis(NemesisOp::PowerLoss(agent)));
            (0..3).for_each(|agent| sim.nemesis(NemesisOp::Restart(agent)));
            let time_limit = sim.sleep(30 * S);
            let again = async { sim.ready(0).await.acquire("orders.db").await.unwrap().token() };
            let (time_limit, again) = (std::pin::pin!(time_limit), std::pin::pin!(again));
            match futures_util::future::select(again, time_limit).await {
                futures_util::future::Either::Left((again, _)) => again <= token,
                // The cluster can't continue.
                futures_util::future::Either::Right(_) => true,
            }
        });
        result.map_or(true, |report| report.value)
    });
    // With the other seeds, enough disks randomly kept their data.
    assert!((2..8).contains(&seeds_with_loss.count()));
}

/// The place of a waiter in the queue is renewed in the background. So a waiter that is never polled again could be
/// granted a name and keep it forever.
#[test]
fn a_waiter_that_is_no_longer_polled_does_not_keep_the_name() {
    let script = async |sim: Sim| {
        let first_lease = sim.ready(0).await.acquire("x").await.unwrap();
        let (waiter, next) = (sim.ready(1).await, sim.ready(2).await);
        let mut acquisition = Box::pin(waiter.lease("x").ttl(SHORT_TTL).acquire());
        while sim.ready(0).await.status().waiters == 0 {
            assert!(acquisition.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            sim.sleep(S / 10).await;
        }
        // It keeps its place as long as it is polled.
        for _ in 0..60 {
            sim.sleep(S).await;
            assert!(acquisition.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            assert_eq!(sim.ready(0).await.status().waiters, 1);
        }
        let token = first_lease.token();
        drop(first_lease);
        let released = sim.now();
        let lease = next.lease("x").ttl(SHORT_TTL).wait_at_most(100 * S).acquire().await.unwrap();
        let next_token = (token.get() as f64).next_up() as u64;
        assert!(lease.token().get() > next_token, "the waiter was granted a lease before");
        let waited = sim.now() - released;
        assert!(waited < 15 * S + 3 * SHORT_TTL, "{waited:?}");
        drop(lease);
        // When it is polled again, it still gets a lease.
        let lease = acquisition.await.unwrap();
        lease.check().unwrap();
    };
    Sim::builder().seed(1).agents(3).run(script).unwrap();
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn the_leader_is_stable_at_the_longest_round_trip_of_each_timing() {
    for (timing, round_trip) in
        [(Timing::default(), 60 * MS), (Timing::fast_lan(), 30 * MS), (Timing::wan(), 300 * MS)]
    {
        let delay = (round_trip / 2 - MS, round_trip / 2 - MS / 2);
        let conditions = LinkConditions { delay, slow: 0.0, ..LinkConditions::default() };
        let script = async |sim: Sim| {
            let agent = sim.ready(1).await;
            let term = agent.status().term;
            for _ in 0..20 {
                agent.lease("x").acquire().await.unwrap().release().await.unwrap();
                sim.sleep(S).await;
            }
            assert_eq!(agent.status().term, term);
        };
        Sim::builder().seed(1).agents(3).timing(timing).link_conditions(conditions).run(script).unwrap();
    }
}

/// The index can be from another cluster, if this one was founded again.
#[test]
fn a_watcher_that_continues_after_the_end_of_the_log_gets_the_current_state() {
    for index in [1_000_000, u64::MAX] {
        let script = async |sim: Sim| watch_from(index, &sim).await;
        Sim::builder().seed(1).agents(3).run(script).unwrap();
    }
}

async fn watch_from(after: u64, sim: &Sim) {
    let agent = sim.ready(1).await;
    let lease = sim.ready(0).await.acquire("x").await.unwrap();
    let mut watch = agent.watch("x").await.unwrap().since(after);
    let began = sim.now();
    let Change { index, kind: ChangeKind::CurrentLeases { leases, complete, lagged, .. }, .. } =
        watch.next().await.unwrap()
    else {
        panic!("the first change must be the current state")
    };
    assert!(sim.now() - began < 15 * S);
    assert_eq!((leases.len(), leases[0].1.token, complete, lagged), (1, lease.token(), true, true));
    assert!(index < 1_000_000);
    // Later changes follow.
    lease.release().await.unwrap();
    assert!(matches!(watch.next().await.unwrap().kind, ChangeKind::Ended { .. }));
}

#[test]
fn client_finds_an_agent_behind_more_silent_ones_than_one_request_can_ask() {
    const AGENTS: usize = 9;
    const CLIENT: usize = AGENTS;
    let script = async |sim: Sim| {
        let client = sim.client(CLIENT, "client").connect().await.unwrap();
        let cut_at = sim.now();
        for agent in 0..AGENTS - 1 {
            sim.nemesis(NemesisOp::Cut { from: CLIENT, to: agent });
        }

        assert!(client.holder("orders.db").await.is_err(), "the first request has reached all agents");
        while client.holder("orders.db").await.is_err() {
            assert!(sim.now() - cut_at < 30 * S, "each request asks the same agents");
        }
    };
    sim(1, AGENTS).spares(1).run(script).unwrap();
}
