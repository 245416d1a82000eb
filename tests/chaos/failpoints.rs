//! Agents can crash or lose their power at every failpoint.
//!
//! A failpoint is a place where the simulation may end the process, cut the power or add a delay: before and after each write
//! to the disk, each message, and each applied log entry. A third of the seeds of `swarm.rs` use them. To test each failpoint
//! with many seeds:
//!
//! ```text
//! LEASEHOLD_SEEDS=0..1000 cargo test --profile soak --test chaos all_rules_hold_with_faults_at_one_failpoint -- --ignored --nocapture
//! ```

use std::{
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use leasehold::chaos::{
    Failpoint, FailpointEffect, FailpointRule, Failure, Fault, FaultPlan, InjectedBug, NemesisOp, Report,
    ScheduledFault, Sim, Target, Trace, TraceEvent, workload,
};

use crate::{
    MS, S,
    seeds::{run_seeds, seeds},
    swarm,
};

const FAULT_TIME: Duration = Duration::from_secs(30);
/// Each failpoint must be reached with this many seeds.
const SEEDS_MAX: u64 = 6;

fn rule_at(at: Failpoint, effect: FailpointEffect) -> FailpointRule {
    FailpointRule { at: Some(at), one_in: 3, times_max: 4, effect }
}

/// The rule applies all the time. Other faults lead to the rare failpoints: elections, followers that catch up, entries
/// that are truncated, and leaders that hand over.
fn with_other_faults(rule: FailpointRule) -> FaultPlan {
    let mut faults = vec![ScheduledFault::new(Duration::ZERO, FAULT_TIME, Fault::Failpoints(rule))];
    for at in (0..3).map(|round| 10 * S * round) {
        faults.push(ScheduledFault::new(at + S, 6 * S, Fault::Isolate(Target::Agent(1))));
        faults.push(ScheduledFault::new(at + 2 * S, S, Fault::Crash(Target::Leader)));
        faults.push(ScheduledFault::new(at + 4 * S, 2 * S, Fault::Isolate(Target::Leader)));
        faults.push(ScheduledFault::new(at + 7 * S, S, Fault::ShutDown(Target::Leader)));
    }
    FaultPlan::scheduled(faults)
}

fn run(seed: u64, faults: FaultPlan, bug: Option<InjectedBug>) -> Result<Report<()>, Box<Failure>> {
    let mut cluster = swarm::cluster(seed, faults).fault_time(FAULT_TIME);
    if let Some(bug) = bug {
        cluster = cluster.inject_bug(bug);
    }
    cluster.workload(workload::leases).run()
}

/// The process must end at the failpoint, before it does anything else.
fn check_ends_at_failpoints(trace: &Trace) {
    let mut events = trace.events.iter().map(|(_, event)| event);
    while let Some(event) = events.next() {
        let TraceEvent::Failpoint { agent, effect, .. } = event else { continue };
        let op = if effect == "crash" { NemesisOp::Crash(*agent) } else { NemesisOp::PowerLoss(*agent) };
        assert_eq!(events.next().unwrap().to_string(), format!("nemesis: {op}"), "{event}");
    }
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn an_agent_can_end_at_every_failpoint() {
    let mut missed = BTreeSet::new();
    for (number, failpoint) in
        Failpoint::ALL.into_iter().enumerate().filter(|(_, failpoint)| !failpoint.is_of_bootstrap())
    {
        // The swarm has both effects at every failpoint.
        let effect = if number % 2 == 0 { FailpointEffect::Crash } else { FailpointEffect::PowerLoss };
        let hit = (0..SEEDS_MAX).any(|seed| {
            let report = run(seed, with_other_faults(rule_at(failpoint, effect)), None).unwrap();
            assert!(
                report
                    .history
                    .failpoint_hits
                    .iter()
                    .all(|hit| hit.failpoint == failpoint && hit.effect == effect)
            );
            check_ends_at_failpoints(&report.trace);
            !report.history.failpoint_hits.is_empty()
        });
        if !hit {
            missed.insert(failpoint);
        }
    }
    assert!(missed.is_empty(), "{missed:?}");
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn a_founder_can_end_at_every_failpoint() {
    for failpoint in Failpoint::ALL.into_iter().filter(|failpoint| failpoint.is_of_bootstrap()) {
        for (seed, effect) in (0..).zip([FailpointEffect::Crash, FailpointEffect::PowerLoss]) {
            let rule = FailpointRule { one_in: 1, times_max: 2, ..rule_at(failpoint, effect) };
            let report = Sim::builder().seed(seed).agents(3).start_no_agents().run(|sim| async move {
                sim.nemesis(NemesisOp::ArmFailpoints(rule));
                (0..3).for_each(|agent| sim.nemesis(NemesisOp::Restart(agent)));
                for _ in 0..20 {
                    sim.sleep(500 * MS).await;
                    for agent in 0..3 {
                        let has_ended = sim.trace().events.iter().rev().find_map(|(_, event)| match event {
                            TraceEvent::Started { agent: of, .. } if *of == agent => Some(false),
                            TraceEvent::Failpoint { agent: of, .. } if *of == agent => Some(true),
                            _ => None,
                        });
                        if has_ended == Some(true) {
                            sim.nemesis(NemesisOp::Restart(agent));
                        }
                    }
                }
                let mut clusters = BTreeSet::new();
                for agent in 0..3 {
                    let agent = sim.ready(agent).await;
                    clusters.insert(agent.status().cluster.to_string());
                    let _ = agent.acquire(&format!("of.{}", agent.status().node)).await.unwrap();
                }
                clusters.len()
            });
            let report = report.unwrap();
            assert_eq!(report.value, 1, "{failpoint}");
            assert_eq!(report.history.failpoint_hits.len(), 2, "{failpoint}");
        }
    }
}

/// Faults at failpoints and changes of the membership don't change the other faults of a seed.
#[test]
fn failpoints_and_churn_do_not_change_other_faults() {
    let is_at_failpoints = |scheduled: &ScheduledFault| matches!(scheduled.fault, Fault::Failpoints(_));
    let is_timer_rate = |scheduled: &ScheduledFault| matches!(scheduled.fault, Fault::TimerRate(..));
    let is_churn = |scheduled: &ScheduledFault| {
        matches!(
            scheduled.fault,
            Fault::Join(..)
                | Fault::CrashInChangeOfVoters
                | Fault::JoinWithCopy(..)
                | Fault::Leave(_)
                | Fault::LoseDisk(..)
                | Fault::RestoreDisk(..)
                | Fault::SwapAddresses(_)
        )
    };
    let (mut with_failpoints, mut with_churn) = (0, 0);
    for seed in 0..300 {
        let whole = FaultPlan::swarm().schedule(seed, 5, 60 * S);
        let schedule = FaultPlan::swarm().with_fixed_membership().schedule(seed, 5, 60 * S);
        let (rest, churn) = whole.split_at(schedule.len());
        assert_eq!(rest, schedule);
        assert!(churn.iter().all(|(_, scheduled)| is_churn(scheduled)));
        assert!(!schedule.iter().any(|(_, scheduled)| is_churn(scheduled)));
        with_churn += u64::from(!churn.is_empty());
        let first = schedule.iter().position(|(_, scheduled)| is_at_failpoints(scheduled));
        with_failpoints += u64::from(first.is_some());
        let timer_rates = schedule.iter().filter(|(_, scheduled)| is_timer_rate(scheduled)).count();
        let (schedule, timer_rates) = schedule.split_at(schedule.len() - timer_rates);
        assert!(timer_rates.iter().all(|(_, scheduled)| is_timer_rate(scheduled)));
        let (others, at_failpoints) = schedule.split_at(first.unwrap_or(schedule.len()));
        assert!(others.iter().enumerate().all(|(at, (number, _))| at == *number));
        assert!(at_failpoints.iter().all(|(_, scheduled)| is_at_failpoints(scheduled)));
        assert!(others.is_sorted_by_key(|(_, scheduled)| scheduled.start));
    }
    assert!((80..120).contains(&with_failpoints), "{with_failpoints}");
    assert!((230..280).contains(&with_churn), "{with_churn}");
}

/// The hash of a run with faults at failpoints.
pub(crate) fn hash(seed: u64) -> String {
    let rule = |effect| FailpointRule { at: None, one_in: 200, times_max: 5, effect };
    let delay = FailpointEffect::Delay(300 * MS);
    let faults = [FailpointEffect::Crash, delay, FailpointEffect::PowerLoss].into_iter().zip(0..);
    let faults =
        faults.map(|(effect, at)| ScheduledFault::new(2 * S * at, 2 * S, Fault::Failpoints(rule(effect))));
    let cluster = swarm::cluster(seed, FaultPlan::scheduled(faults)).fault_time(6 * S);
    let report = cluster.workload(workload::leases).run().unwrap();
    assert!(!report.history.failpoint_hits.is_empty());
    format!("{:016x} {}", report.trace.hash, report.polls)
}

/// Faults at failpoints alone find responses that are sent too early.
#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn failpoints_alone_find_what_is_not_persisted() {
    let synced = FailpointRule {
        one_in: 40,
        times_max: 20,
        ..rule_at(Failpoint::AfterSync, FailpointEffect::PowerLoss)
    };
    let answered = FailpointRule {
        one_in: 100,
        times_max: 20,
        ..rule_at(Failpoint::AfterAnswer, FailpointEffect::Crash)
    };
    for (bug, rule) in
        [(InjectedBug::WritesNotSynced, synced), (InjectedBug::ReleaseAnsweredBeforeCommit, answered)]
    {
        let faults =
            FaultPlan::scheduled([ScheduledFault::new(Duration::ZERO, FAULT_TIME, Fault::Failpoints(rule))]);
        let fails = |seed: u64, bug| {
            // An assertion of openraft may find it, too.
            let result = catch_unwind(AssertUnwindSafe(|| run(seed, faults.clone(), bug)));
            result.map_or(true, |result| result.is_err())
        };
        assert!((0..5).any(|seed| fails(seed, Some(bug))), "{bug:?}");
        assert!(!(0..5).any(|seed| fails(seed, None)), "{bug:?}");
    }
}

/// Each seed has one failpoint and one effect.
#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn all_rules_hold_with_faults_at_one_failpoint() {
    let failpoints: Vec<Failpoint> =
        Failpoint::ALL.into_iter().filter(|failpoint| !failpoint.is_of_bootstrap()).collect();
    let effects = [FailpointEffect::Crash, FailpointEffect::PowerLoss, FailpointEffect::Delay(2 * S)];
    run_seeds(seeds(20, 135), |seed| {
        let failpoint = failpoints[seed as usize % failpoints.len()];
        let effect = effects[seed as usize / failpoints.len() % effects.len()];
        let rule = FailpointRule { one_in: 1 << (seed % 7), times_max: 20, ..rule_at(failpoint, effect) };
        run(seed, with_other_faults(rule), None).map(drop).map_err(|failure| format!("{rule}: {failure}"))
    });
}
