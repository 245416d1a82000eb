//! All rules hold with random faults while clients take sets, subtrees and any one of several names.
//!
//! The names are from a small tree, so that most requests overlap. Clients wait or don't, give up, revoke leases, and ask
//! whether tokens are current. Beside them, programs wait without a limit, for a set or for plain names in one order. A run
//! has 13 seconds of faults, and three to five founders.
//!
//! | rule | must hold for overlapping leases |
//! | --- | --- |
//! | L1, L5 | no name has two holders that exclude each other, whichever sets or subtrees cover it |
//! | L2 | tokens increase over all names |
//! | L3 | the log grants what the client asked for and believes it holds, and nothing else; `holder` and `is_current` are linearizable |
//! | L6 | a request passes a waiter only as the queue rule allows, and does pass the waiters that wait for it; a waiter without an obstacle is granted at once, or by the leader's next sweep; every program finishes |
//! | L10 | the watcher of a name or a prefix sees each set that covers one of its names |
//!
//! The checkers have their own code for overlap and for the queue rule, in `src/chaos/history/sets.rs` and
//! `src/chaos/check/queues.rs`. With 100 seeds or more, the test fails if one of its coverage goals was missed, such as a
//! name that passes a waiting set.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use leasehold::{
    chaos::{Failure, FaultPlan, InjectedBug, NemesisOp, Report, Sim, check, workload},
    errors::AcquireError,
    leases::Mode,
};

use crate::{
    MS, S,
    cluster::find_leader,
    seeds::{run_seeds, seeds},
};

/// The bugs of the lease table that only sets reveal.
pub(crate) const BUGS: [InjectedBug; 5] = [
    InjectedBug::ForgottenAncestor,
    InjectedBug::ForgottenDescendant,
    InjectedBug::PartialGrant,
    InjectedBug::SetOvertaken,
    InjectedBug::NoPassing,
];

/// Runs are short and most clusters small, so that many seeds are cheap.
pub(crate) fn run(
    seed: u64,
    bug: Option<InjectedBug>,
    faults: FaultPlan,
) -> Result<Report<()>, Box<Failure>> {
    let agents = match seed % 7 {
        5 => 4,
        6 => 5,
        _ => 3,
    };
    let mut cluster = workload::cluster(seed, agents, faults).fault_time(13 * S);
    if let Some(bug) = bug {
        cluster = cluster.inject_bug(bug);
    }
    cluster.workload(workload::sets).run()
}

#[test]
fn sets_exclude_each_other_with_random_faults() {
    let range = seeds(1, 2_000);
    let must_reach_all_goals = range.end - range.start >= 100;
    let goals = Mutex::new(BTreeMap::new());
    run_seeds(range, |seed| {
        let faults = if seed % 16 == 15 { FaultPlan::swarm_beyond_drift_bound() } else { FaultPlan::swarm() };
        let report = run(seed, None, faults).map_err(|failure| failure.to_string())?;
        for (name, is_reached) in check::SET_COVERAGE_GOALS {
            let count = u64::from(is_reached(&report.history));
            *goals.lock().unwrap().entry(*name).or_insert(0) += count;
        }
        Ok(())
    });
    let goals = goals.into_inner().unwrap();
    println!("{goals:#?}");
    assert!(!must_reach_all_goals || goals.values().all(|seeds| *seeds > 0), "a goal was missed: {goals:#?}");
}

/// One entry opens the circle of a waiter, and closes another one after its turn.
#[test]
fn seed_that_found_a_fault_of_the_checker() {
    run(1_790, None, FaultPlan::swarm()).unwrap();
}

/// When the faults end, a spare agent still has the copy of a voter's disk.
#[test]
fn workload_does_not_count_the_copy_of_a_voter_when_it_kills_agents() {
    run(989, None, FaultPlan::swarm()).unwrap();
}

/// The rules that are broken when a script takes a subtree and a name below it.
fn rules_broken_by_a_script(bug: Option<InjectedBug>) -> Vec<&'static str> {
    let cluster = Sim::builder().agents(1);
    let cluster = bug.into_iter().fold(cluster, |cluster, bug| cluster.inject_bug(bug));
    let report = cluster.run(|sim| async move {
        let (agent, mut held) = (sim.ready(0).await, Vec::new());
        for request in [agent.lease_all(["a", "b"]).subtree("src"), agent.lease("src/lib.rs")] {
            if let Ok(lease) = request.try_acquire().await.map(Arc::new) {
                sim.record_tenure(0, &lease, Mode::Exclusive);
                held.push(lease);
            }
        }
        assert!(!held.is_empty());
    });
    let mut rules: Vec<_> = check::all(&report.unwrap().history).iter().map(|found| found.rule).collect();
    rules.sort_unstable();
    rules.dedup();
    rules
}

#[test]
fn sets_of_any_script_are_checked() {
    assert_eq!(rules_broken_by_a_script(None), [] as [&str; 0]);
    assert_eq!(rules_broken_by_a_script(Some(InjectedBug::ForgottenAncestor)), ["L1", "L5", "L6"]);
}

/// The checker of the queue rule finds the missing grant at once. This shows that programs really hang without it.
#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn programs_never_finish_if_no_request_passes_a_set() {
    let hangs = |seed| {
        let failure = run(seed, Some(InjectedBug::NoPassing), FaultPlan::none()).err();
        failure.is_some_and(|failure| failure.history.probes.iter().any(|probe| probe.granted.is_none()))
    };
    assert!((0..10).any(hangs));
}

#[test]
fn try_acquire_passes_a_set_only_for_the_holder_that_it_waits_for() {
    let script = async |sim: Sim| {
        let [holder, backup, other] = [sim.ready(0).await, sim.ready(1).await, sim.ready(2).await];
        let _held = holder.acquire("a").await.unwrap();
        let mut set = Box::pin(backup.lease_all(["a", "b", "c", "d"]).acquire());
        futures_util::future::select(&mut set, Box::pin(sim.sleep(S))).await;

        let Err(AcquireError::Held { holder: lease, .. }) = other.try_acquire("b").await else { panic!() };
        assert_eq!((&lease.agent, lease.waiter_ahead.as_ref()), (holder.name(), Some(backup.name())));
        let _plain = holder.try_acquire("b").await.unwrap();
        assert_eq!(holder.lease_any(["b", "c"]).try_acquire().await.unwrap().name().as_str(), "c");
    };
    assert_eq!(check::all(&Sim::builder().agents(3).run(script).unwrap().history), []);
}

/// The leader dies in each millisecond from the request to its grant. So its search or its entry is lost, or the next leader commits it.
#[test]
fn holder_passes_a_set_although_the_leader_changes_during_the_sweep() {
    for delay in 0..12 {
        let script = async move |sim: Sim| {
            let leader = find_leader(&sim).await;
            let [holder, backup] = [sim.ready((leader + 1) % 3).await, sim.ready((leader + 2) % 3).await];
            let _held = holder.acquire("a").await.unwrap();
            let mut set = Box::pin(backup.lease_all(["a", "b"]).acquire());
            futures_util::future::select(&mut set, Box::pin(sim.sleep(S))).await;

            let crash = async {
                sim.sleep(delay * MS).await;
                sim.nemesis(NemesisOp::Crash(leader));
            };
            let (second, ()) =
                futures_util::future::join(holder.lease("b").wait_at_most(5 * S).acquire(), crash).await;
            second.unwrap().check().unwrap();
        };
        let report = Sim::builder().agents(3).run(script).unwrap();
        assert_eq!(check::l6(&report.history), []);
    }
}
