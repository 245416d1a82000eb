//! The calls of an agent don't grow with its fleet: at a common start, a failover, a rolling restart and a full restart.
//!
//! All sizes have the same bounds. They are for the mean of the agents, because the leader and the agent that forms the cluster call
//! all others. With `--nocapture`, each test prints its calls by phase and kind.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    time::Duration,
};

use futures_util::future::join_all;
use leasehold::{chaos::NemesisOp, members::MemberRole};

use super::{
    crowd::{Crowd, Source, large_size},
    harness::Storage,
};
use crate::{
    MS, S,
    seeds::{run_seeds, seeds},
};

/// A phase goes on for this long after its last step, so that late calls count.
const AFTERMATH: Duration = Duration::from_secs(2);
/// A rolling restart replaces the agents in this many groups.
const WAVES: usize = 5;
/// How long each agent is down. The bounds are for each second, so they hold only for a given pace of restarts.
const DOWNTIME: Duration = Duration::from_millis(700);
const VOTERS: usize = 5;

/// How many other agents an agent may call in one phase: the voters and relays, its samples, and two more for every five seconds
/// that it waits. That is less than the smallest fleet here.
const CALLEES_MAX: usize = 25;
/// How many calls an agent may make in each second of a phase, beside those of Raft.
const CALLS_PER_SECOND_MAX: usize = 15;
/// The same for Raft, whose heartbeats are ten.
const RAFT_CALLS_PER_SECOND_MAX: usize = 25;
/// A start with a data directory may cause this many more calls for each other agent: it meets that agent and compares their
/// data, for which that agent asks the leader.
const CALLS_TO_ASK_ONE: usize = 3;
/// If that agent has moved, a search for its old address asks this many relays.
const CALLS_TO_SEARCH_ONE: usize = 4;
/// The survivor of a lost cluster also reports its leases to five voters, twice a second.
const REPORTS_PER_SECOND: usize = 10;

const RAFT: &str = "raft";

/// The numbers of the methods are part of the wire format.
fn kind_of(method: u8) -> &'static str {
    match method {
        1..=6 => RAFT,
        7 | 19 => "relay",
        16 => "to leader",
        17 => "request",
        18 => "bootstrap",
        24 => "clock",
        25 => "meet",
        26 => "directory",
        _ => "other",
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Phase {
    CommonStart,
    Failover,
    RollingRestart,
    FullStop,
    FullRestart,
    /// All voters crash and start again without data, so the survivors need a new cluster.
    LostVoters,
}

/// Some calls of all agents.
#[derive(Default)]
struct Traffic {
    calls: usize,
    /// Callers with their callees.
    pairs: BTreeSet<(usize, usize)>,
}

impl Crowd {
    async fn stall_the_leader(&self) {
        let leader = self.leader_except(None).unwrap();
        self.sim.nemesis(NemesisOp::Pause(leader));
        self.sim.sleep(3 * S).await;
        assert!(self.leader_except(Some(leader)).is_some(), "no other agent leads");
        self.sim.nemesis(NemesisOp::Resume(leader));
    }

    async fn restart_in_waves(&self) {
        for wave in 0..WAVES {
            // A leader stops a second later than the others. They must not be down for that much longer.
            let restart = async |agent: usize| {
                self.stop(&[agent]).await;
                self.sim.sleep(DOWNTIME).await;
                self.start(agent);
            };
            join_all((wave..self.size).step_by(WAVES).map(restart)).await;
            self.all_hold().await;
        }
    }

    /// Every agent returns at a new address, as a pod does. So the stored voters must find each other among all agents.
    async fn restart_all(&self) {
        for agent in 0..self.size {
            self.sim.nemesis(NemesisOp::SwapAddresses(agent, self.size + agent));
            self.start(agent);
        }
        if self.storage == Storage::Memory {
            self.init_with_hints().await;
        }
    }

    fn crash_the_voters(&self) {
        let votes = |agent: &usize| self.sim.agent(*agent).unwrap().status().role != MemberRole::Learner;
        let voters: Vec<usize> = (0..self.size).filter(votes).collect();
        voters.into_iter().for_each(|voter| self.start(voter));
    }

    async fn play(&self, phase: Phase) {
        match phase {
            Phase::CommonStart => self.start_together().await,
            Phase::Failover => self.stall_the_leader().await,
            Phase::RollingRestart => self.restart_in_waves().await,
            Phase::FullStop => self.stop(&Vec::from_iter(0..self.size)).await,
            Phase::FullRestart => self.restart_all().await,
            Phase::LostVoters => self.crash_the_voters(),
        }
        if phase != Phase::FullStop {
            self.all_hold().await;
        }
        self.sim.sleep(AFTERMATH).await;
    }

    /// Plays a phase, and returns the bounds that it has exceeded.
    async fn measure(&self, phase: Phase) -> Vec<String> {
        let began = self.sim.now();
        self.sim.take_calls();
        self.play(phase).await;
        let seconds = usize::try_from((self.sim.now() - began).as_secs()).unwrap() + 1;

        let mut all = Traffic::default();
        let mut by_kind: BTreeMap<&str, Traffic> = BTreeMap::new();
        for ((caller, callee, method), calls) in self.sim.take_calls() {
            for traffic in [&mut all, by_kind.entry(kind_of(method)).or_default()] {
                traffic.calls += calls;
                traffic.pairs.insert((caller, callee));
            }
        }
        self.print(phase, seconds, &all, &by_kind);

        let has_data =
            self.storage == Storage::Disks && matches!(phase, Phase::RollingRestart | Phase::FullRestart);
        let asked = if has_data { self.size } else { 0 };
        let calls_max = CALLS_PER_SECOND_MAX * seconds
            + match phase {
                Phase::FullRestart => (CALLS_TO_ASK_ONE + CALLS_TO_SEARCH_ONE) * asked,
                Phase::LostVoters => REPORTS_PER_SECOND * seconds,
                _ => CALLS_TO_ASK_ONE * asked,
            };

        // A survivor calls the voters of two clusters.
        let former_voters = if phase == Phase::LostVoters { VOTERS } else { 0 };
        let raft_calls = by_kind[RAFT].calls;
        let bounds = [
            ("callees", all.pairs.len(), CALLEES_MAX + asked + former_voters),
            ("calls", all.calls - raft_calls, calls_max),
            ("calls of Raft", raft_calls, RAFT_CALLS_PER_SECOND_MAX * seconds),
        ];

        let mut exceeded = Vec::new();
        for (what, total, bound) in bounds {
            let mean = total.div_ceil(self.size);
            if mean > bound {
                exceeded.push(format!("{phase:?}: an agent has {mean} {what}, and {bound} are allowed"));
            }
        }
        exceeded
    }

    fn print(&self, phase: Phase, seconds: usize, all: &Traffic, by_kind: &BTreeMap<&str, Traffic>) {
        let Self { size, source, storage, .. } = self;
        let mean = |total: usize| total as f64 / *size as f64;
        let mut table =
            format!("{size} agents, {source:?}, {storage:?}, {phase:?}, {seconds} s; for each agent:\n");
        for (kind, Traffic { calls, pairs }) in by_kind.iter().chain([(&"all", all)]) {
            writeln!(table, "  {kind:10} {:8.1} calls {:6.1} callees", mean(*calls), mean(pairs.len()))
                .unwrap();
        }
        print!("{table}");
    }
}

fn check_bounds(size: usize, source: Source, storage: Storage, last_phase: Phase) {
    use Phase::*;

    run_seeds(seeds(1, 1), |seed| {
        let exceeded = Crowd::run(seed, size, source, storage, async move |crowd| {
            let mut exceeded = Vec::new();
            for phase in [CommonStart, Failover, RollingRestart, FullStop, FullRestart, LostVoters] {
                exceeded.extend(crowd.measure(phase).await);
                if phase == last_phase {
                    break;
                }
            }
            exceeded
        })?;
        if exceeded.is_empty() { Ok(()) } else { Err(exceeded.join("\n")) }
    });
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn thirty_agents_with_dns_make_few_calls() {
    check_bounds(30, Source::Dns, Storage::Memory, Phase::FullRestart);
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn thirty_agents_with_hints_and_disks_make_few_calls() {
    check_bounds(30, Source::Hints, Storage::Disks, Phase::Failover);
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn large_fleet_with_dns_in_memory_makes_few_calls() {
    check_bounds(large_size(), Source::Dns, Storage::Memory, Phase::LostVoters);
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn large_fleet_with_dns_and_disks_makes_few_calls() {
    check_bounds(large_size(), Source::Dns, Storage::Disks, Phase::FullRestart);
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn large_fleet_with_hints_in_memory_makes_few_calls() {
    check_bounds(large_size(), Source::Hints, Storage::Memory, Phase::FullRestart);
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn large_fleet_with_hints_and_disks_makes_few_calls() {
    check_bounds(large_size(), Source::Hints, Storage::Disks, Phase::FullRestart);
}

/// A learner that is removed and still runs is no member, so all followers would ask it in turn.
#[test]
fn learners_that_stop_just_after_their_leader_get_their_answers() {
    run_seeds(seeds(1, 20), |seed| {
        Crowd::run(seed, 12, Source::Dns, Storage::Memory, async |crowd| {
            crowd.start_together().await;
            crowd.all_hold().await;
            crowd.sim.sleep(5 * S).await;
            let is_learner =
                |agent: &usize| crowd.sim.agent(*agent).unwrap().status().role == MemberRole::Learner;
            let learners: Vec<usize> = (0..crowd.size).filter(is_learner).take(3).collect();

            // Their requests still wait for those of others when the leader hands over.
            crowd.sim.nemesis(NemesisOp::Stop(crowd.leader_except(None).unwrap()));
            crowd.sim.sleep(90 * MS).await;
            let began = crowd.sim.now();
            crowd.stop(&learners).await;
            let took = crowd.sim.now() - began;
            assert!(took < S, "the learners have stopped after {took:?}");
        })
    });
}
