//! The nemesis: injects the faults of a schedule, undoes them, and restarts stopped agents in between, as a service
//! manager does.

use std::{cell::Cell, collections::BTreeMap, rc::Rc, time::Duration};

use futures_util::future::join;

use super::{
    aim,
    churn::Churn,
    environment::{CopyMethod, DiskFault, LinkConditions, NemesisOp},
    fault_plan::FaultPlan,
    faults::{Fault, ScheduledFault, Target},
    history::FaultRecord,
    sim::Sim,
};
use crate::{rpc::MemberRole, runtime};

/// An agent that stopped is restarted after this time.
pub(super) const RESTART_DELAY: Duration = Duration::from_millis(700);
/// The interval at which the nemesis checks for stopped agents.
const CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// An agent that ended at a failpoint is restarted after a random time between these.
const RESTART_DELAY_AFTER_FAILPOINT: (Duration, Duration) =
    (Duration::from_millis(5), Duration::from_secs(3));

/// How long the leader stays stopped after [`Fault::CrashInChangeOfVoters`]. Others elect a new one meanwhile.
const CRASH_IN_CHANGE_TIME: Duration = Duration::from_secs(2);

/// For each agent, the number of faults that keep it stopped.
type StoppedBy = Rc<[Cell<u32>]>;

/// Injects the faults of the schedule that the plan includes, until the fault time is over. Then undoes everything.
pub(super) async fn run(
    sim: &Sim,
    mut schedule: Vec<(usize, ScheduledFault)>,
    plan: &FaultPlan,
    fault_time: Duration,
) {
    let stopped_by: StoppedBy = (0..sim.agents()).map(|_| Cell::new(0)).collect();
    let churn = Rc::new(Churn::default());
    let began = sim.now();
    let end = began + fault_time;
    let first_for_requests =
        plan.first_for_requests(sim.seed(), sim.founders(), fault_time).unwrap_or(schedule.len());
    let for_requests = schedule.split_off(first_for_requests);

    let spawn = |(number, scheduled): (usize, ScheduledFault)| {
        let Some(wait) = scheduled.start.checked_sub(sim.now() - began) else { return };
        let (task_sim, stopped_by, churn) = (sim.clone(), stopped_by.clone(), churn.clone());
        let is_included = plan.includes(number);
        sim.spawn(async move {
            task_sim.sleep(wait).await;
            // A fault that is left out has a task, too. So the run is exactly the same until then.
            let needs_peers = number >= first_for_requests && !aim::is_aimed(&scheduled.fault);
            if !is_included || needs_peers && !task_sim.aim().has_peers() {
                return;
            }
            let inject =
                async |plain: ScheduledFault| inject(&task_sim, number, &plain, &stopped_by, &churn).await;
            if aim::is_aimed(&scheduled.fault) {
                aim::run(&task_sim, number, scheduled, end, inject).await;
            } else if let Some(plain) = wait_for_occasion(&task_sim, scheduled).await {
                inject(plain).await;
            }
        });
    };
    schedule.into_iter().for_each(&spawn);

    // Even tasks that do nothing would change the runs of a workload without requests.
    let spawn_for_requests = async {
        sim.aim().first_remote().await;
        for_requests.into_iter().for_each(&spawn);
    };
    let stopped = restart_stopped(sim, &stopped_by, end);
    runtime::select2(stopped, join(restart_after_failpoints(sim, &stopped_by, end), spawn_for_requests))
        .await;

    // Faults can end in the same moment as the fault time.
    sim.sleep(Duration::from_millis(10)).await;
    heal_all(sim);
    let task_sim = sim.clone();
    sim.spawn(async move { restart_after_errors(&task_sim).await });
}

/// Waits for this time, and restarts the agents that stop meanwhile, such as one that notices a fault of its disk late.
pub(super) async fn keep_running(sim: &Sim, time: Duration) {
    let stopped_by: StoppedBy = (0..sim.agents()).map(|_| Cell::new(0)).collect();
    restart_stopped(sim, &stopped_by, sim.now().saturating_add(time)).await;
}

/// The fault to inject now. One that needs an occasion waits for it, and is `None` if there is none in its time.
async fn wait_for_occasion(sim: &Sim, scheduled: ScheduledFault) -> Option<ScheduledFault> {
    if scheduled.fault != Fault::CrashInChangeOfVoters {
        return Some(scheduled);
    }
    let end = sim.now() + scheduled.duration;
    runtime::timeout(scheduled.duration, sim.recorder().joint_applied.notified()).await.ok()?;
    let duration = CRASH_IN_CHANGE_TIME.min(end.saturating_sub(sim.now()));
    Some(ScheduledFault { duration, fault: Fault::Crash(Target::Leader), ..scheduled })
}

/// Restarts agents that refused to start, for example because the faults ended too late for them.
async fn restart_after_errors(sim: &Sim) {
    loop {
        sim.sleep(RESTART_DELAY).await;
        for agent in 0..sim.agents() {
            if sim.has_process(agent) && sim.start_error(agent).is_some() {
                sim.nemesis(NemesisOp::Restart(agent));
            }
        }
    }
}

/// Restarts agents that stopped without a fault that keeps them stopped.
async fn restart_stopped(sim: &Sim, stopped_by: &StoppedBy, end: Duration) {
    let mut stopped_since: BTreeMap<usize, Duration> = BTreeMap::new();
    loop {
        let left = end.saturating_sub(sim.now());
        if left.is_zero() {
            break;
        }
        sim.sleep(left.min(CHECK_INTERVAL)).await;
        for agent in 0..sim.agents() {
            let is_kept_stopped = stopped_by.get(agent).is_none_or(|faults| faults.get() > 0);
            if is_kept_stopped || is_running(sim, agent) || !was_started(sim, agent) {
                stopped_since.remove(&agent);
                continue;
            }
            let since = *stopped_since.entry(agent).or_insert_with(|| sim.now());
            if sim.now() - since >= RESTART_DELAY {
                stopped_since.remove(&agent);
                sim.nemesis(NemesisOp::Restart(agent));
            }
        }
    }
}

/// Restarts agents that ended at failpoints, after a random time.
async fn restart_after_failpoints(sim: &Sim, stopped_by: &StoppedBy, end: Duration) {
    loop {
        let agent = sim.failpoints().next_end().await;
        let (least, most) = RESTART_DELAY_AFTER_FAILPOINT;
        let delay = sim.failpoints().random_time(least, most).min(end.saturating_sub(sim.now()));
        keep_stopped(stopped_by, agent);
        let (task_sim, stopped_by) = (sim.clone(), stopped_by.clone());
        sim.spawn(async move {
            task_sim.sleep(delay).await;
            allow_start(&task_sim, &stopped_by, agent, false);
        });
    }
}

fn keep_stopped(stopped_by: &StoppedBy, agent: usize) {
    if let Some(faults) = stopped_by.get(agent) {
        faults.set(faults.get() + 1);
    }
}

/// Starts the agent, unless another fault keeps it stopped or it runs. With `even_if_running`, a running agent is
/// restarted.
fn allow_start(sim: &Sim, stopped_by: &StoppedBy, agent: usize, even_if_running: bool) {
    let Some(faults) = stopped_by.get(agent) else { return };
    faults.set(faults.get().saturating_sub(1));
    if faults.get() == 0 && (even_if_running || !is_running(sim, agent)) && was_started(sim, agent) {
        sim.nemesis(NemesisOp::Restart(agent));
    }
}

/// Whether the agent runs or is starting.
fn is_running(sim: &Sim, agent: usize) -> bool {
    match sim.agent(agent) {
        Some(agent) => agent.status().stopped.is_none(),
        None => sim.has_process(agent) && sim.start_error(agent).is_none(),
    }
}

/// A spare agent that has not joined yet must stay off.
fn was_started(sim: &Sim, agent: usize) -> bool {
    sim.starts(agent) > 0
}

/// Undoes all faults, and starts all stopped agents.
fn heal_all(sim: &Sim) {
    sim.nemesis(NemesisOp::HealAll);
    sim.nemesis(NemesisOp::LinkConditions(LinkConditions::default()));
    for agent in 0..sim.agents() {
        sim.nemesis(NemesisOp::Disk { agent, fault: DiskFault::Repair });
        sim.nemesis(NemesisOp::Resume(agent));
        if !is_running(sim, agent) && was_started(sim, agent) {
            sim.nemesis(NemesisOp::Restart(agent));
        }
    }
}

/// The founders that swap their addresses. An agent that isn't one is replaced by a founder.
fn swapped(sim: &Sim, agent: usize) -> [usize; 2] {
    let founders = sim.founders().max(1);
    [agent % founders, (agent + 1) % founders]
}

fn leader(sim: &Sim) -> Option<usize> {
    (0..sim.agents()).find(|agent| {
        sim.agent(*agent).is_some_and(|agent| {
            let status = agent.status();
            status.role == MemberRole::Leader && status.stopped.is_none()
        })
    })
}

fn choose(sim: &Sim, target: Target) -> usize {
    let last = sim.agents().saturating_sub(1);
    match target {
        Target::Agent(agent) => agent.min(last),
        Target::Leader => leader(sim).unwrap_or(0),
        Target::Holder => {
            let holder = sim.recorder().last_holder();
            let number = holder.and_then(|name| name.strip_prefix("agent-")?.parse().ok());
            number.filter(|agent| *agent <= last).or_else(|| leader(sim)).unwrap_or(0)
        }
    }
}

/// Injects a fault, waits, and undoes it.
async fn inject(
    sim: &Sim,
    number: usize,
    scheduled: &ScheduledFault,
    stopped_by: &StoppedBy,
    churn: &Rc<Churn>,
) {
    let ScheduledFault { fault, duration, .. } = scheduled;
    let target = fault.target().map(|target| choose(sim, target));
    let agent = target.unwrap_or(0);
    let from = sim.now();
    if !is_allowed(sim, fault, agent, churn) {
        sim.trace_note(format!("fault not allowed: #{number}"));
        return;
    }
    let record = FaultRecord {
        number,
        text: fault.to_string(),
        label: fault.label(),
        agents: match fault {
            Fault::Partition(side) => side.clone(),
            Fault::Bridge(agent) => vec![*agent],
            Fault::SwapAddresses(_) => swapped(sim, agent).to_vec(),
            _ => target.into_iter().collect(),
        },
        from,
        until: from + *duration,
    };
    sim.trace_note(format!("fault starts: {record}"));
    sim.recorder().write(|history| {
        history.faults.push(record);
        if let Some(lasting) = &mut history.lasting {
            lasting.add(fault, agent, from);
        }
    });
    let cuts = cuts((sim.founders(), sim.agents()), fault, agent);
    let stops_agents = matches!(
        fault,
        Fault::Crash(_)
            | Fault::PowerLoss(_)
            | Fault::PowerLossOfAll
            | Fault::ShutDown(_)
            | Fault::Leave(_)
            | Fault::LoseDisk(..)
            | Fault::SwapAddresses(_)
    );
    let affected: Vec<usize> = match fault {
        Fault::PowerLossOfAll => (0..sim.agents()).collect(),
        Fault::SwapAddresses(_) => swapped(sim, agent).to_vec(),
        _ => vec![agent],
    };
    if stops_agents {
        affected.iter().for_each(|agent| keep_stopped(stopped_by, *agent));
    }
    start(sim, fault, agent, &cuts);
    let leaving = matches!(fault, Fault::Leave(_)).then(|| leave(sim, agent, churn));
    let cycle = match *fault {
        Fault::Flap(_, period) => {
            Some([(period, NemesisOp::Rejoin(agent)), (period, NemesisOp::Isolate(agent))])
        }
        Fault::Throttle(_, pause) => {
            Some([(pause, NemesisOp::Resume(agent)), (pause / 9, NemesisOp::Pause(agent))])
        }
        _ => None,
    };
    if let Some(cycle) = cycle {
        let end = sim.now() + *duration;
        while sim.now() + cycle[0].0 + cycle[1].0 < end {
            for (after, op) in cycle.clone() {
                sim.sleep(after).await;
                sim.nemesis(op);
            }
        }
        sim.sleep(end.saturating_sub(sim.now())).await;
    } else {
        sim.sleep(*duration).await;
    }
    if let Fault::RestoreDisk(_, method) = fault {
        restore_disk(sim, agent, *method, stopped_by, churn);
    }
    if stops_agents {
        // An agent that still shuts down or leaves has had enough time.
        let is_leaving = leaving.is_some_and(|leaving| leaving.get());
        let even_if_running = is_leaving || matches!(fault, Fault::ShutDown(_));
        affected.into_iter().for_each(|agent| allow_start(sim, stopped_by, agent, even_if_running));
    } else {
        undo(sim, fault, agent, &cuts);
    }
    sim.trace_note(format!("fault ends: #{number}"));
}

/// Whether the fault can happen now without losing acknowledged data.
fn is_allowed(sim: &Sim, fault: &Fault, agent: usize, churn: &Churn) -> bool {
    match fault {
        Fault::Leave(_) => {
            let is_ready = sim.agent(agent).is_some_and(|agent| agent.status().stopped.is_none());
            is_ready && churn.start_leaving(sim)
        }
        Fault::LoseDisk(..) => was_started(sim, agent) && churn.lose_disk(sim, agent),
        Fault::RestoreDisk(..) => is_running(sim, agent),
        Fault::JoinWithCopy(..) => !was_started(sim, agent),
        _ => true,
    }
}

/// Puts the agent's disk back to the copy from the start of the fault, if that loses no acknowledged data. A volume is only
/// put back if the members know a later start: see the module `disaster_recovery`.
fn restore_disk(sim: &Sim, agent: usize, method: CopyMethod, stopped_by: &StoppedBy, churn: &Churn) {
    let is_recognizable = method == CopyMethod::Files || sim.cluster().is_copy_outdated(agent);
    if !is_recognizable || !churn.lose_disk(sim, agent) {
        return sim.trace_note(format!("the disk of agent {agent} can't be restored now"));
    }
    keep_stopped(stopped_by, agent);
    sim.nemesis(NemesisOp::RestoreDisk { agent, from: agent, method });
    allow_start(sim, stopped_by, agent, true);
}

/// Lets the agent leave. The result is true as long as it is leaving.
fn leave(sim: &Sim, agent: usize, churn: &Rc<Churn>) -> Rc<Cell<bool>> {
    let is_leaving = Rc::new(Cell::new(true));
    if let Some(handle) = sim.agent(agent) {
        let attempt = sim.recorder().record_leave_start(agent, leader(sim) == Some(agent));
        let leave = sim.spawn_on(agent, async move { handle.leave().await.is_ok() });
        let (task_sim, churn, is_leaving) = (sim.clone(), churn.clone(), is_leaving.clone());
        sim.spawn(async move {
            // There is no result if the process ended.
            if let Ok(has_left) = leave.await {
                task_sim.recorder().record_leave_end(attempt, has_left);
            }
            is_leaving.set(false);
            churn.end_leaving(&task_sim);
        });
    }
    is_leaving
}

/// The links that the fault cuts, as pairs of sender and receiver. Bridges and rings are made of the founders only.
fn cuts((founders, agents): (usize, usize), fault: &Fault, agent: usize) -> Vec<(usize, usize)> {
    let others = (0..agents).filter(|other| *other != agent);
    let between_founders = |is_cut: &dyn Fn(usize, usize) -> bool| {
        let all = (0..founders).flat_map(|from| (0..founders).map(move |to| (from, to)));
        all.filter(|(from, to)| from != to && is_cut(*from, *to)).collect()
    };
    match fault {
        Fault::CutLink(_, other) | Fault::CutOneWay(_, other) => {
            let other = if other % founders == agent { other + 1 } else { *other } % founders;
            let back = matches!(fault, Fault::CutLink(..)).then_some((other, agent));
            back.into_iter().chain([(agent, other)]).collect()
        }
        Fault::DropIncoming(_) => others.map(|other| (other, agent)).collect(),
        Fault::DropOutgoing(_) => others.map(|other| (agent, other)).collect(),
        Fault::Partition(side) => {
            let all = (0..agents).flat_map(|from| (0..agents).map(move |to| (from, to)));
            all.filter(|(from, to)| side.contains(from) != side.contains(to)).collect()
        }
        Fault::Bridge(bridge) => {
            let half = |agent: usize| (agent + founders - bridge) % founders > founders / 2;
            between_founders(&|from, to| from != *bridge && to != *bridge && half(from) != half(to))
        }
        Fault::MajoritiesRing => {
            let distance = |from: usize, to: usize| (from + founders - to) % founders;
            match founders {
                // In a ring of three, all are neighbours. So one link is cut.
                0..=3 => vec![(0, founders.saturating_sub(1)), (founders.saturating_sub(1), 0)],
                _ => between_founders(&|from, to| distance(from, to).min(distance(to, from)) != 1),
            }
        }
        _ => Vec::new(),
    }
}

fn start(sim: &Sim, fault: &Fault, agent: usize, cuts: &[(usize, usize)]) {
    for (from, to) in cuts {
        sim.nemesis(NemesisOp::Cut { from: *from, to: *to });
    }
    match fault {
        Fault::Crash(_) => sim.nemesis(NemesisOp::Crash(agent)),
        Fault::PowerLoss(_) => sim.nemesis(NemesisOp::PowerLoss(agent)),
        Fault::PowerLossOfAll => (0..sim.agents()).for_each(|agent| sim.nemesis(NemesisOp::PowerLoss(agent))),
        Fault::ShutDown(_) => {
            if let Some(handle) = sim.agent(agent) {
                drop(sim.spawn_on(agent, async move { handle.shutdown().await }));
            }
        }
        Fault::Pause(_) | Fault::Throttle(..) => sim.nemesis(NemesisOp::Pause(agent)),
        Fault::Suspend(_) => sim.nemesis(NemesisOp::Suspend(agent)),
        Fault::Isolate(_) | Fault::Flap(..) => sim.nemesis(NemesisOp::Isolate(agent)),
        // These are cuts only.
        Fault::DropIncoming(_)
        | Fault::DropOutgoing(_)
        | Fault::Partition(_)
        | Fault::Bridge(_)
        | Fault::CutLink(..)
        | Fault::CutOneWay(..)
        | Fault::MajoritiesRing => {}
        Fault::AllDisks(fault) => set_all_disks(sim, *fault),
        Fault::SlowProcessors(time) => sim.nemesis(NemesisOp::MessageTime(*time)),
        Fault::SlowDns(time) => sim.nemesis(NemesisOp::DnsDelay(*time)),
        Fault::BadLinks(conditions) => sim.nemesis(NemesisOp::LinkConditions(conditions.clone())),
        Fault::BadLinksOf(_, conditions) => set_links_of(sim, agent, conditions),
        Fault::ClockRate(_, ppm) => sim.nemesis(NemesisOp::ClockRate { agent, ppm: *ppm }),
        Fault::TimerRate(_, ppm) => sim.nemesis(NemesisOp::TimerRate { agent, ppm: *ppm }),
        Fault::ClockForward(_, by) => sim.nemesis(NemesisOp::ClockForward { agent, by: *by }),
        Fault::ClockBack(_, by) => sim.nemesis(NemesisOp::ClockBack { agent, by: *by }),
        Fault::WallClock(_, wrong_ms) => sim.nemesis(NemesisOp::WallClock { agent, wrong_ms: *wrong_ms }),
        Fault::Disk(_, fault) => sim.nemesis(NemesisOp::Disk { agent, fault: *fault }),
        Fault::Failpoints(rule) => sim.nemesis(NemesisOp::ArmFailpoints(*rule)),
        Fault::Join(_, learner_only) => sim.nemesis(NemesisOp::Join { agent, learner_only: *learner_only }),
        // See `leave`, `wait_for_occasion` and `aim.rs`.
        Fault::Leave(_)
        | Fault::CrashInChangeOfVoters
        | Fault::PauseAfterCheck
        | Fault::CrashAfterCheck
        | Fault::PauseUntilSuccessor
        | Fault::LateRequest
        | Fault::LostAnswer
        | Fault::LongPause => {}
        Fault::LoseDisk(_, joins) => sim.nemesis(NemesisOp::Wipe { agent, joins: *joins }),
        Fault::SwapAddresses(_) => {
            let [one, other] = swapped(sim, agent);
            sim.nemesis(NemesisOp::SwapAddresses(one, other));
        }
        Fault::RestoreDisk(..) => {
            sim.nemesis(NemesisOp::CopyDisk(agent));
            // The copy doesn't know this start.
            sim.nemesis(NemesisOp::Restart(agent));
        }
        Fault::JoinWithCopy(_, original) => {
            let original = choose(sim, *original);
            sim.nemesis(NemesisOp::CopyDisk(original));
            sim.nemesis(NemesisOp::RestoreDisk { agent, from: original, method: CopyMethod::Files });
            sim.nemesis(NemesisOp::Join { agent, learner_only: false });
        }
    }
}

#[deny(
    clippy::wildcard_enum_match_arm,
    clippy::match_wildcard_for_single_variants,
    reason = "a new fault needs a decision"
)]
fn undo(sim: &Sim, fault: &Fault, agent: usize, cuts: &[(usize, usize)]) {
    for (from, to) in cuts {
        sim.nemesis(NemesisOp::Heal { from: *from, to: *to });
    }
    match fault {
        Fault::Pause(_) | Fault::Suspend(_) | Fault::Throttle(..) => sim.nemesis(NemesisOp::Resume(agent)),
        Fault::AllDisks(_) => set_all_disks(sim, DiskFault::Repair),
        Fault::SlowProcessors(_) => sim.nemesis(NemesisOp::MessageTime(Duration::ZERO)),
        Fault::SlowDns(_) => sim.nemesis(NemesisOp::DnsDelay(Duration::ZERO)),
        Fault::Isolate(_) | Fault::Flap(..) => sim.nemesis(NemesisOp::Rejoin(agent)),
        Fault::BadLinks(_) => sim.nemesis(NemesisOp::LinkConditions(LinkConditions::default())),
        Fault::BadLinksOf(..) => set_links_of(sim, agent, &LinkConditions::default()),
        Fault::ClockRate(..) => sim.nemesis(NemesisOp::ClockRate { agent, ppm: 0 }),
        Fault::TimerRate(..) => sim.nemesis(NemesisOp::TimerRate { agent, ppm: 0 }),
        Fault::Disk(..) => sim.nemesis(NemesisOp::Disk { agent, fault: DiskFault::Repair }),
        Fault::Failpoints(_) => sim.nemesis(NemesisOp::DisarmFailpoints),
        // These are cuts only.
        Fault::DropIncoming(_)
        | Fault::DropOutgoing(_)
        | Fault::Partition(_)
        | Fault::Bridge(_)
        | Fault::CutLink(..)
        | Fault::CutOneWay(..)
        | Fault::MajoritiesRing => {}
        // `inject` starts their agents again.
        Fault::Crash(_)
        | Fault::PowerLoss(_)
        | Fault::PowerLossOfAll
        | Fault::ShutDown(_)
        | Fault::Leave(_)
        | Fault::LoseDisk(..)
        | Fault::SwapAddresses(_)
        | Fault::RestoreDisk(..) => {}
        // These stay.
        Fault::ClockForward(..)
        | Fault::ClockBack(..)
        | Fault::WallClock(..)
        | Fault::Join(..)
        | Fault::JoinWithCopy(..) => {}
        // These only inject other faults, or hit one request.
        Fault::CrashInChangeOfVoters
        | Fault::PauseAfterCheck
        | Fault::CrashAfterCheck
        | Fault::PauseUntilSuccessor
        | Fault::LateRequest
        | Fault::LostAnswer
        | Fault::LongPause => {}
    }
}

fn set_all_disks(sim: &Sim, fault: DiskFault) {
    (0..sim.agents()).for_each(|agent| sim.nemesis(NemesisOp::Disk { agent, fault }));
}

fn set_links_of(sim: &Sim, agent: usize, conditions: &LinkConditions) {
    for other in (0..sim.agents()).filter(|other| *other != agent) {
        for (from, to) in [(agent, other), (other, agent)] {
            sim.nemesis(NemesisOp::LinkConditionsBetween { from, to, conditions: conditions.clone() });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The agents that an agent reaches in both directions, itself included.
    fn reachable(agents: usize, cuts: &[(usize, usize)], from: usize) -> Vec<usize> {
        (0..agents).filter(|to| !cuts.contains(&(from, *to)) && !cuts.contains(&(*to, from))).collect()
    }

    #[test]
    fn in_a_ring_each_agent_has_a_majority_and_a_bridge_connects_two_halves() {
        let ring = cuts((5, 5), &Fault::MajoritiesRing, 0);
        assert_eq!(reachable(5, &ring, 0), [0, 1, 4]);
        assert_eq!(reachable(5, &ring, 3), [2, 3, 4]);
        let bridge = cuts((5, 5), &Fault::Bridge(2), 0);
        assert_eq!(reachable(5, &bridge, 2), [0, 1, 2, 3, 4]);
        assert_eq!(reachable(5, &bridge, 3), [2, 3, 4]);
        assert_eq!(reachable(5, &bridge, 0), [0, 1, 2]);
        assert_eq!(reachable(3, &cuts((3, 3), &Fault::MajoritiesRing, 0), 0), [0, 1]);
    }

    #[test]
    fn dropped_messages_are_dropped_in_one_direction() {
        assert_eq!(cuts((3, 3), &Fault::DropIncoming(Target::Agent(1)), 1), [(0, 1), (2, 1)]);
        assert_eq!(cuts((3, 3), &Fault::DropOutgoing(Target::Agent(1)), 1), [(1, 0), (1, 2)]);
        assert_eq!(reachable(3, &cuts((3, 3), &Fault::Partition(vec![0, 2]), 0), 1), [1]);
    }
}
