//! The calls of an agent don't grow with its fleet: at a common start, a failover, a rolling restart and a full restart.
//!
//! All sizes have the same bounds. They are for the mean of the agents, because the leader and the agent that forms the cluster call
//! all others. With `--nocapture`, each test prints its calls by phase and kind.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    env,
    fmt::Write as _,
    rc::Rc,
    time::Duration,
};

use leasehold::{
    MemberRole,
    chaos::{NemesisOp, Sim},
};

use super::harness::{EXPECT, Storage};
use crate::{
    MS, S,
    seeds::{run_seeds, seeds},
};

/// The number of agents in the large tests, in place of 200.
const AGENTS_VAR: &str = "LEASEHOLD_SIM_AGENTS";
const TTL_MAX: Duration = Duration::from_secs(10);
/// No step takes longer.
const STEP_TIME_MAX: Duration = Duration::from_secs(40);
/// A phase goes on for this long after its last step, so that late calls count.
const AFTERMATH: Duration = Duration::from_secs(2);
/// A rolling restart replaces the agents in this many groups.
const WAVES: usize = 5;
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
enum Source {
    Dns,
    Hints,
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

/// Agents that each hold one lease.
struct Crowd {
    sim: Sim,
    size: usize,
    source: Source,
    storage: Storage,
    /// The agents whose present process holds its lease.
    holders: Rc<RefCell<BTreeSet<usize>>>,
}

impl Crowd {
    fn start(&self, agent: usize) {
        self.sim.configure(agent, |builder| builder.ttl_max(TTL_MAX));
        self.sim.nemesis(NemesisOp::Restart(agent));
        self.holders.borrow_mut().remove(&agent);

        // The hints are as those of mDNS. Lists that omit peers at random take the longer to settle, the more peers there are.
        if self.source == Source::Hints {
            self.sim.delay_hints(agent, 0);
        }

        let sim = self.sim.clone();
        let holders = self.holders.clone();
        drop(self.sim.spawn_on(agent, async move {
            let handle = sim.ready(agent).await;
            let name = format!("own/{agent}-{}", sim.starts(agent));
            loop {
                if let Ok(lease) = handle.acquire(&name).await {
                    holders.borrow_mut().insert(agent);
                    lease.lost().await;
                    holders.borrow_mut().remove(&agent);
                }
                sim.sleep(S).await;
            }
        }));
    }

    async fn until_all(&self, what: &str, is_done: impl Fn(usize) -> bool) {
        let deadline = self.sim.now() + STEP_TIME_MAX;
        while let Some(agent) = (0..self.size).find(|agent| !is_done(*agent)) {
            assert!(
                self.sim.now() < deadline,
                "agent {agent} doesn't {what}: {:?}",
                self.sim.start_error(agent).or_else(|| self.sim.handle(agent)?.waiting_for())
            );
            self.sim.sleep(100 * MS).await;
        }
    }

    async fn all_hold(&self) {
        self.until_all("hold its lease", |agent| self.holders.borrow().contains(&agent)).await;
    }

    async fn stop(&self, agents: &[usize]) {
        agents.iter().for_each(|agent| self.sim.nemesis(NemesisOp::Stop(*agent)));
        self.until_all("stop", |agent| !agents.contains(&agent) || !self.sim.has_process(agent)).await;
    }

    async fn init_with_hints(&self) {
        if self.source != Source::Hints {
            return;
        }
        self.until_all("open its port", |agent| self.sim.handle(agent).is_some()).await;
        let handle = self.sim.handle(0).unwrap();
        self.sim.spawn_on(0, async move { handle.init().await }).await.unwrap().unwrap();
    }

    fn leader_except(&self, former: Option<usize>) -> Option<usize> {
        let leads = |agent: &usize| {
            self.sim.agent(*agent).is_some_and(|handle| handle.status().role == MemberRole::Leader)
        };
        (0..self.size).filter(|agent| Some(*agent) != former).find(leads)
    }

    /// The first three agents are ahead, so with DNS the others join during the wait of a new cluster.
    async fn start_together(&self) {
        let others = self.size - EXPECT;
        (others..self.size).for_each(|agent| self.start(agent));
        self.sim.sleep(2 * S).await;
        for agent in 0..others {
            self.start(agent);
            self.sim.sleep(2 * S / u32::try_from(others).unwrap()).await;
        }
        self.init_with_hints().await;
    }

    async fn stall_the_leader(&self) {
        let leader = self.leader_except(None).unwrap();
        self.sim.nemesis(NemesisOp::Pause(leader));
        self.sim.sleep(3 * S).await;
        assert!(self.leader_except(Some(leader)).is_some(), "no other agent leads");
        self.sim.nemesis(NemesisOp::Resume(leader));
    }

    async fn restart_in_waves(&self) {
        for wave in 0..WAVES {
            let agents: Vec<usize> = (wave..self.size).step_by(WAVES).collect();
            self.stop(&agents).await;
            agents.iter().for_each(|agent| self.start(*agent));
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

    #[expect(clippy::print_stdout, reason = "the table shows which calls have grown")]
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
        // Half of the machines only lend their addresses.
        let mut builder =
            Sim::builder().seed(seed).spares(2 * size - EXPECT).discover(EXPECT).start_no_agents();
        if source == Source::Hints {
            builder = builder.hints();
        }
        if storage == Storage::Memory {
            builder = builder.in_memory();
        }

        let report = builder.run(async |sim: Sim| {
            let crowd = Crowd { sim, size, source, storage, holders: Rc::default() };
            let mut exceeded = Vec::new();
            for phase in [CommonStart, Failover, RollingRestart, FullStop, FullRestart, LostVoters] {
                exceeded.extend(crowd.measure(phase).await);
                if phase == last_phase {
                    break;
                }
            }
            exceeded
        });
        let exceeded = report.map_err(|error| error.to_string())?.value;
        if exceeded.is_empty() { Ok(()) } else { Err(exceeded.join("\n")) }
    });
}

fn large_size() -> usize {
    env::var(AGENTS_VAR).map_or(crate::effort::count(40, 200) as usize, |agents| agents.parse().unwrap())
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
