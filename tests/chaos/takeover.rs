//! Rule L6: a grant gives a waiter no new time. So dead waiters cost no second ttl, and a living waiter must still get its turn.

use std::{cell::RefCell, rc::Rc, sync::Arc, time::Duration};

use leasehold::{
    ClusterHandle, Token,
    chaos::{Failure, FaultPlan, InjectedBug, NemesisOp, Report, Sim, workload},
    events::{ChangeKind, EndReason},
    leases::{LeaseRequest, Mode},
};

use crate::{
    MS, S,
    cluster::find_leader,
    seeds::{run_seeds, seeds},
};

const NAME: &str = "db";
const TTL: Duration = Duration::from_secs(10);
/// The drift of a ttl, a late timer, the commits, and the confirmation of the next grant.
const DELAY_MAX: Duration = Duration::from_millis(300);

type MakeRequest = fn(&ClusterHandle) -> LeaseRequest;

/// A machine with the holder and these standbys is cut off, a moment after the last of them has queued. Returns the time until a waiter
/// on another machine has the name.
async fn lose_machine(sim: &Sim, standbys: &[MakeRequest]) -> Duration {
    let machine = sim.founders();
    let holder = sim.client(machine, "holder").connect().await.unwrap();
    let _lease = holder.acquire(NAME).await.unwrap();
    for (number, request) in standbys.iter().enumerate() {
        sim.sleep(400 * MS).await;
        let standby = sim.client(machine, &format!("standby-{number}")).connect().await.unwrap();
        let request = request(&standby);
        drop(sim.spawn_on(0, async move { (request.acquire().await, standby) }));
    }
    sim.sleep(20 * MS).await;
    sim.nemesis(NemesisOp::Isolate(machine));

    let died = sim.now();
    let _next = sim.ready(0).await.acquire(NAME).await.unwrap();
    sim.now() - died
}

#[test]
fn dead_waiters_of_any_kind_block_a_name_only_for_their_own_ttl() {
    let plain: MakeRequest = |cluster| cluster.lease(NAME);
    let cases: [(&[MakeRequest], Duration); 5] = [
        (&[plain, plain, plain], TTL),
        (
            &[|cluster| cluster.lease(NAME).mode(Mode::Shared), |cluster| cluster.lease_all([NAME, "other"])],
            TTL,
        ),
        (&[|cluster| cluster.lease_subtree(NAME), |cluster| cluster.lease_any([NAME, "db/part"])], TTL),
        (&[|cluster| cluster.lease(NAME).ttl(TTL + 2 * S)], TTL + 2 * S),
        (&[|cluster| cluster.lease(NAME).lock_delay(2 * S)], TTL + 2 * S),
    ];
    for (number, (standbys, expected)) in cases.into_iter().enumerate() {
        let run =
            Sim::builder().seed(number as u64).spares(1).run(async |sim| lose_machine(&sim, standbys).await);
        let took = run.unwrap().value;
        assert!((expected..expected + DELAY_MAX).contains(&took), "case {number}: {took:?}");
    }
}

/// Each agent holds a name, and waits for it with a longer ttl. The library's workload then kills some of them. A swarm rarely has a
/// dead waiter that outlasts its holder.
pub(crate) fn kill_holder_and_standby(
    seed: u64,
    bug: Option<InjectedBug>,
) -> Result<Report<()>, Box<Failure>> {
    let mut cluster = Sim::builder().seed(seed).agents(3).fault_time(2 * S);
    if let Some(bug) = bug {
        cluster = cluster.inject_bug(bug);
    }

    let workload = async |sim: Sim| {
        for agent in 0..3 {
            let handle = sim.ready(agent).await;
            drop(sim.spawn_on(agent, async move {
                let name = format!("standby-{agent}");
                let _lease = handle.lease(&name).ttl(3 * S).acquire().await;
                drop(handle.lease(&name).ttl(5 * S).acquire().await);
            }));
        }
        workload::leases(sim.clone()).await;
        sim.sleep(2 * TTL).await;
    };
    cluster.workload(workload).run()
}

#[test]
fn checker_finds_a_dead_waiter_that_gets_a_new_ttl() {
    kill_holder_and_standby(0, None).unwrap();

    let failure = kill_holder_and_standby(0, Some(InjectedBug::GrantRestartsDeadline)).unwrap_err();
    assert!(failure.violations.iter().any(|violation| violation.rule == "L6"), "{failure}");
}

/// A waiter gets the lease so soon that it counts from its request, without a renewal. Then it is cut off.
pub(crate) fn cut_off_after_a_short_wait(
    seed: u64,
    bug: Option<InjectedBug>,
) -> Result<Report<()>, Box<Failure>> {
    let mut cluster = Sim::builder().seed(seed).fault_time(2 * TTL);
    if let Some(bug) = bug {
        cluster = cluster.inject_bug(bug);
    }

    let workload = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        let follower = (leader + 1) % 3;
        let first = sim.ready(leader).await.acquire(NAME).await.unwrap();
        let waiter = sim.ready(follower).await;
        let waiter = sim.spawn_on(follower, async move { waiter.acquire(NAME).await.unwrap() });
        sim.sleep(30 * MS).await;
        first.release().await.unwrap();

        let lease = Arc::new(waiter.await.unwrap());
        sim.record_tenure(follower, &lease, Mode::Exclusive);
        sim.nemesis(NemesisOp::Isolate(follower));
        drop(sim.ready(leader).await.acquire(NAME).await.unwrap());
    };
    cluster.workload(workload).run()
}

#[test]
fn grant_takes_no_time_from_a_living_holder() {
    cut_off_after_a_short_wait(0, None).unwrap();

    let failure = cut_off_after_a_short_wait(0, Some(InjectedBug::GrantShortensDeadline)).unwrap_err();
    let rules: Vec<_> = failure.violations.iter().map(|violation| violation.rule).collect();
    assert!(rules.contains(&"L4") && rules.contains(&"L5"), "{failure}");
}

/// Each agent takes turns at one name, with the shortest ttl that rule L11 covers. Returns the token of each whole turn: the
/// lease was still valid when its holder released it.
async fn take_turns(sim: Sim, ttl: Duration) -> Vec<Token> {
    let turns = Rc::new(RefCell::new(Vec::new()));
    for agent in 0..sim.agents() {
        let turns = turns.clone();
        let task_sim = sim.clone();
        sim.respawn_on(agent, move |handle| {
            let turns = turns.clone();
            let sim = task_sim.clone();
            async move {
                let Ok(lease) = handle.lease(NAME).ttl(ttl).acquire().await else { return };
                sim.sleep(sim.random_duration(MS, ttl / 2)).await;
                if lease.check().is_ok() {
                    turns.borrow_mut().push(lease.token());
                }
                let _ = lease.release().await;
            }
        });
    }
    sim.healed().await;
    turns.take()
}

#[test]
fn living_waiters_keep_their_turn_with_lasting_faults() {
    run_seeds(seeds(1, 200), |seed| {
        let cluster = || Sim::builder().seed(seed).faults(FaultPlan::lasting()).fault_time(70 * S);

        // The faults depend only on the seed, so a run without leases shows their bounds.
        let idle = cluster().workload(async |sim: Sim| sim.healed().await).run();
        let faults = idle.map_err(|failure| failure.to_string())?.history.lasting.unwrap();
        let ttl = (faults.renewal_max() * 3 / 2).max(3 * S);

        let report =
            cluster().workload(|sim| take_turns(sim, ttl)).run().map_err(|failure| failure.to_string())?;
        let reaches_majority =
            |name: &str| !faults.cut_off.iter().any(|agent| name == format!("agent-{agent}"));

        // Nobody renews a released lease. So while all disks stall, its expiry can overtake its release. That expiry
        // must be among the first commits after the stall, which is the last fault to begin.
        let stall_end = faults.settled + faults.stall;
        let first_commits = stall_end..stall_end + faults.renewal_max();
        let may_expire = |token: &Token, at: Duration| {
            faults.stall > Duration::ZERO && first_commits.contains(&at) && report.value.contains(token)
        };

        let healed = report.history.healed.unwrap();
        for (index, at, changed) in report.history.changes().filter(|(_, at, _)| *at < healed) {
            let agent = match &changed.change.kind {
                ChangeKind::LeftQueue { agent, .. } => agent,
                ChangeKind::Ended { agent, token, reason: EndReason::Expired, .. }
                    if !may_expire(token, at) =>
                {
                    agent
                }
                _ => continue,
            };
            if reaches_majority(agent.as_str()) {
                return Err(format!(
                    "{agent} loses its turn in entry {index}, with a ttl of {ttl:?} and {faults:?}"
                ));
            }
        }
        assert!(!report.value.is_empty());
        Ok(())
    });
}
