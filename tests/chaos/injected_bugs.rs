//! The checkers find bugs that are injected into the agents, one at a time.
//!
//! `src/runtime/injected_bug.rs` lists the bugs. `.ci/full deep` fails if a bug is not found, and prints what has
//! caught each bug, and after how many seeds. To look for some bugs only, list their names from `InjectedBug`:
//! `LEASEHOLD_BUGS=PartialGrant,NoPassing`.

use std::{
    env,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};

use leasehold::{
    chaos::{
        DiskFault, Failure, Fault, FaultPlan, InjectedBug, LinkConditions, NemesisOp, Report, ScheduledFault,
        Sim, Target, workload,
    },
    events::ChangeKind,
    leases::Mode,
    members::MemberRole,
};

use crate::{
    MS, S, batching, copied_disks, deployment, fleet, job_results, leadership, loops, overload, redeployment,
    schedules, sets, shards, slow_links, slow_parts, swarm, takeover, watchdog, wills,
};

/// Each bug must be found with this many seeds.
pub(crate) const SEEDS_MAX: u64 = 200;

/// The faults with which a bug is found. Most bugs are found by the swarm. The others need a combination that is rare
/// in a swarm.
fn faults(bug: InjectedBug) -> FaultPlan {
    let repeat = |interval: Duration, faults: &dyn Fn(Duration) -> Vec<ScheduledFault>| {
        let times = (0..).map(|round| interval * round).take_while(|at| *at < 55 * S);
        FaultPlan::scheduled(times.flat_map(faults))
    };
    match bug {
        // The leader is suspended, and so is its clock for timers. It resumes while it is still cut off.
        InjectedBug::LeaseRead | InjectedBug::LeaderConfirmsAlone => repeat(5 * S, &|at| {
            vec![
                ScheduledFault::new(at, 3 * S, Fault::Isolate(Target::Leader)),
                ScheduledFault::new(at + MS, 2 * S, Fault::Suspend(Target::Leader)),
            ]
        }),
        // The last response to the holder is late.
        InjectedBug::HolderCountsFromAnswer => repeat(6 * S, &|at| {
            vec![
                ScheduledFault::new(at, 3 * S, Fault::BadLinksOf(Target::Holder, slow())),
                ScheduledFault::new(at + 2 * S, 4 * S, Fault::Isolate(Target::Holder)),
            ]
        }),
        _ => FaultPlan::swarm(),
    }
}

fn slow() -> LinkConditions {
    LinkConditions { delay: (100 * MS, 250 * MS), ..LinkConditions::default() }
}

/// Runs a seed with the faults for this bug, with or without the bug.
pub(crate) fn run(seed: u64, bug: InjectedBug, is_injected: bool) -> Result<(), Box<Failure>> {
    run_with(seed, bug, is_injected, faults(bug))
}

/// Runs a seed with the bug and only these faults.
pub(crate) fn run_only(seed: u64, bug: InjectedBug, only: &[usize]) -> Result<(), Box<Failure>> {
    run_with(seed, bug, true, faults(bug).only(only.iter().copied()))
}

fn run_with(seed: u64, bug: InjectedBug, is_injected: bool, faults: FaultPlan) -> Result<(), Box<Failure>> {
    if bug == InjectedBug::NoStallCompensation {
        return pause_a_single_agent(seed, is_injected.then_some(bug)).map(drop);
    }
    if bug == InjectedBug::RenewalAfterExpiry {
        return confirm_a_grant_late(seed, is_injected.then_some(bug)).map(drop);
    }
    if bug == InjectedBug::GrantRestartsDeadline {
        return takeover::kill_holder_and_standby(seed, is_injected.then_some(bug)).map(drop);
    }
    if bug == InjectedBug::GrantShortensDeadline {
        return takeover::cut_off_after_a_short_wait(seed, is_injected.then_some(bug)).map(drop);
    }
    if bug == InjectedBug::EverythingAdmitted {
        return overload::run(seed, is_injected.then_some(bug)).map(drop);
    }
    if deployment::BUGS.contains(&bug) {
        deployment::run(seed, bug, is_injected).unwrap();
        return Ok(());
    }
    if fleet::BUGS.contains(&bug) {
        fleet::run_story_of(seed, bug, is_injected).unwrap();
        return Ok(());
    }
    if bug == InjectedBug::NewClusterGrantsAtOnce {
        // This panics when two agents hold a lease.
        redeployment::run(seed, is_injected.then_some(bug)).unwrap();
        return Ok(());
    }
    if bug == InjectedBug::StartNumbersIgnored {
        // This panics when the old snapshot goes on as the same member.
        copied_disks::restore_during_a_full_restart(seed, is_injected.then_some(bug));
        return Ok(());
    }
    if bug == InjectedBug::AnyFollowerConfirms {
        batching::renew_in_a_minority(seed, is_injected.then_some(bug));
        return Ok(());
    }
    if bug == InjectedBug::SlotHorizonIgnored {
        schedules::run(seed, is_injected.then_some(bug)).unwrap();
        return Ok(());
    }
    if bug == InjectedBug::InterruptedRunSucceeds {
        job_results::run(seed, is_injected.then_some(bug)).unwrap();
        return Ok(());
    }
    if bug == InjectedBug::ClientLooksOnce {
        loops::run(seed, is_injected.then_some(bug)).unwrap();
        return Ok(());
    }
    if bug == InjectedBug::AppendsOfAnySize {
        // This panics when the agent doesn't catch up.
        slow_links::catch_up(seed, is_injected.then_some(bug), 10_000);
        return Ok(());
    }
    if bug == InjectedBug::ShardGivenAwayEarly {
        // This panics when a shard has two owners, or is taken away early.
        shards::run(seed, is_injected.then_some(bug));
        return Ok(());
    }
    if bug == InjectedBug::ProbeHiddenFromRaft {
        // This panics when the cluster stands still.
        leadership::depose_by_a_probe(seed, is_injected.then_some(bug));
        return Ok(());
    }
    if bug == InjectedBug::ExpiryInAnyTerm {
        // This panics when the lease is lost.
        leadership::lead_again(seed, is_injected.then_some(bug));
        return Ok(());
    }
    if slow_parts::BUGS.contains(&bug) {
        slow_parts::run(seed, bug, is_injected);
        return Ok(());
    }
    if watchdog::BUGS.contains(&bug) {
        return watchdog::run(seed, is_injected.then_some(bug)).map(drop);
    }
    if wills::BUGS.contains(&bug) {
        return wills::run(seed, is_injected.then_some(bug)).map(drop);
    }
    if sets::BUGS.contains(&bug) {
        return sets::run(seed, is_injected.then_some(bug), faults).map(drop);
    }
    let mut cluster = swarm::cluster(seed, faults);
    if is_injected {
        cluster = cluster.inject_bug(bug);
    }
    cluster.workload(workload::leases).run().map(drop)
}

/// A single agent always has a quorum, so only the stall compensation protects leases after a pause. The waiter can't
/// be renewed during the pause, and must keep its place.
fn pause_a_single_agent(seed: u64, bug: Option<InjectedBug>) -> Result<Report<()>, Box<Failure>> {
    let pause = ScheduledFault::new(10 * S, 5 * S, Fault::Pause(Target::Agent(0)));
    let mut cluster =
        Sim::builder().seed(seed).agents(1).faults(FaultPlan::scheduled([pause])).fault_time(20 * S);
    if let Some(bug) = bug {
        cluster = cluster.inject_bug(bug);
    }
    let run = cluster.workload(|sim| async move {
        let agent = sim.ready(0).await;
        let lease = agent.lease("orders.db").ttl(60 * S).acquire().await.unwrap();
        drop(sim.spawn_on(0, async move { agent.lease("orders.db").ttl(2 * S).acquire().await.map(drop) }));
        sim.healed().await;
        lease.release().await.unwrap();
        sim.sleep(S).await;
    });
    let lost_place = |report: &Report<()>| {
        report
            .history
            .changes()
            .any(|(_, _, changed)| matches!(changed.change.kind, ChangeKind::LeftQueue { .. }))
    };
    run.check(
        move |report| if lost_place(report) { Err("the waiter lost its place".to_owned()) } else { Ok(()) },
    )
    .run()
}

/// A waiter is cut off when it is granted the lease, and is reconnected when the lease is about to expire. Its
/// confirming renewal can arrive after the leader expired the lease and before that is committed. Then it must fail.
/// Each seed has another moment.
fn confirm_a_grant_late(seed: u64, bug: Option<InjectedBug>) -> Result<Report<()>, Box<Failure>> {
    const TTL: Duration = Duration::from_secs(2);
    let mut cluster = Sim::builder().seed(seed).agents(3).fault_time(10 * S);
    if let Some(bug) = bug {
        cluster = cluster.inject_bug(bug);
    }
    let run = cluster.workload(move |sim| async move {
        (0..3).for_each(|agent| sim.nemesis(NemesisOp::Disk { agent, fault: DiskFault::Slow(100) }));
        let is_leader =
            |agent: &usize| sim.agent(*agent).is_some_and(|agent| agent.status().role == MemberRole::Leader);
        let leader = (0..3).find(is_leader).unwrap_or(0);
        let waiter = (leader + 1) % 3;
        let lease = sim.ready(leader).await.lease("orders.db").ttl(30 * S).acquire().await.unwrap();
        let (task_sim, handle) = (sim.clone(), sim.ready(waiter).await);
        let holder = sim.spawn_on(waiter, async move {
            let Ok(lease) = handle.lease("orders.db").ttl(TTL).without_renewal().acquire().await else {
                return;
            };
            let lease = Arc::new(lease);
            let tenure = task_sim.record_tenure(waiter, &lease, Mode::Exclusive);
            let lost = lease.lost().await;
            task_sim.record_loss(tenure, lost.reason);
        });
        sim.sleep(2 * S).await;
        sim.nemesis(NemesisOp::Isolate(waiter));
        lease.release().await.unwrap();
        // Its ttl counts from its last renewal in the queue, up to a third of the ttl before the grant.
        sim.sleep(1_200 * MS + (seed % 200) as u32 * 5 * MS).await;
        sim.nemesis(NemesisOp::Rejoin(waiter));
        let _ = holder.await;
        sim.healed().await;
    });
    run.run()
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn the_faults_alone_break_no_rule() {
    for bug in [
        InjectedBug::LeaseRead,
        InjectedBug::ExpiryInAnyTerm,
        InjectedBug::NoStallCompensation,
        InjectedBug::HolderCountsFromAnswer,
        InjectedBug::RenewalAfterExpiry,
        InjectedBug::GrantShortensDeadline,
    ] {
        for seed in 0..4 {
            run(seed, bug, false).unwrap();
        }
    }
}

/// The first seed that finds the bug, and the rules that it breaks.
fn find(bug: InjectedBug) -> Option<(u64, String)> {
    (0..SEEDS_MAX).find_map(|seed| match catch_unwind(AssertUnwindSafe(|| run(seed, bug, true))) {
        Ok(Ok(())) => None,
        Ok(Err(failure)) => {
            let mut rules: Vec<_> = failure.violations.iter().map(|violation| violation.rule).collect();
            rules.dedup();
            rules.truncate(4);
            Some((seed, format!("{}: {}", rules.join(", "), failure.violations[0])))
        }
        Err(_) => Some((seed, "panicked".to_owned())),
    })
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn a_bug_is_found_with_the_first_seed() {
    let bug = InjectedBug::LastInFirstOut;
    assert!(find(bug).is_some_and(|(seed, _)| seed == 0), "{bug:?} is not found");
}

/// Only every third seed runs a scheduled job.
#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn second_run_of_a_job_in_one_slot_is_found() {
    let found = (1..SEEDS_MAX).step_by(3).take(30).find(|seed| {
        let failure = run(*seed, InjectedBug::SnapshotWithoutRuns, true).err();
        failure.is_some_and(|failure| failure.violations.iter().any(|violation| violation.rule == "L13"))
    });
    assert!(found.is_some());
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn bugs_of_sets_are_found_with_few_seeds() {
    for bug in sets::BUGS {
        let breaks_rule =
            |failure: Box<Failure>| failure.violations.iter().any(|found| found.rule.starts_with('L'));
        assert!((0..5).any(|seed| run(seed, bug, true).is_err_and(breaks_rule)), "{bug:?} is not found");
    }
}

/// All bugs, or those that the environment variable `LEASEHOLD_BUGS` lists, separated by commas.
fn chosen_bugs() -> Vec<InjectedBug> {
    let Ok(names) = env::var("LEASEHOLD_BUGS") else { return InjectedBug::KNOWN.to_vec() };
    let to_bug = |name: &str| {
        let bug = InjectedBug::KNOWN.iter().copied().find(|bug| format!("{bug:?}") == name.trim());
        bug.unwrap_or_else(|| {
            panic!("LEASEHOLD_BUGS has the unknown bug {name:?}; choose from {:?}", InjectedBug::KNOWN)
        })
    };
    names.split(',').map(to_bug).collect()
}

/// Prints the number of seeds that each bug needs.
#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn every_bug_is_found() {
    let mut missed = Vec::new();
    for bug in chosen_bugs() {
        match find(bug) {
            Some((seed, how)) => println!("| {bug:?} | {} | {how} |", seed + 1),
            None => {
                println!("| {bug:?} | not within {SEEDS_MAX} | |");
                missed.push(bug);
            }
        }
    }
    assert!(missed.is_empty(), "{missed:?}");
}
