//! Runs real agents through a [`History`], and holds them to the oracle and to their own `status`.

use std::{pin::pin, time::Duration};

use futures_util::future::select;
use leasehold::{
    chaos::{DnsConditions, InjectedBug, LinkConditions, NemesisOp},
    members::ClusterId,
};

use super::{
    history::{Effect, Ending, Event, History, Layout, Machine, Source},
    oracle::{self, Outcome},
};
use crate::{
    MS, S,
    fleet::{
        harness::{Fleet, Setup, Storage},
        hints::init,
    },
};

/// Short, because each run waits this long for its first grant.
const TTL_MAX: Duration = Duration::from_secs(2);
/// After this time without an event, the leader has noticed the last one.
const NOTICED_AFTER: Duration = Duration::from_secs(4);
/// A second cluster would have granted after this time.
const WATCHED_FOR: Duration = Duration::from_secs(8);
/// Of slow links, as between continents.
const ROUND_TRIP: Duration = Duration::from_millis(160);

/// What `status` has said.
#[derive(Debug, Clone, Copy)]
struct Promise {
    cluster: ClusterId,
    /// Less the failures since then.
    failures: usize,
    survives_power_cut: bool,
}

impl Promise {
    /// What is left of it after an event.
    fn after(self, effect: &Effect) -> Option<Self> {
        let failures = match effect.event {
            Event::Stop | Event::Crash | Event::Partition | Event::LeaveDns => effect.agents.len(),
            Event::Return | Event::ReturnEmpty | Event::ReturnAtNewAddress => 0,
        };
        Some(Self { failures: self.failures.checked_sub(failures)?, survives_power_cut: false, ..self })
    }
}

impl History {
    /// The first line of the error is the reason, and the second one repeats the run.
    pub(in crate::fleet) fn run(&self, bug: Option<InjectedBug>) -> Result<(), String> {
        self.simulate(bug, async |fleet| {
            let first = self.form(fleet).await;
            let promise = self.play(fleet).await;
            self.end(fleet).await;

            let promise = promise.filter(|promise| self.ending == Ending::Heal || promise.survives_power_cut);
            match oracle::outcome(self) {
                Outcome::SameCluster => assert!(fleet.settled().await == first, "the cluster was replaced"),
                Outcome::AnyCluster => _ = fleet.settled().await,
                // All agents join a cluster that has survived, unless their list of founders is outdated.
                Outcome::MayNeedOperator if promise.is_some() && self.source != Source::Founders => {
                    fleet.settled().await;
                }
                Outcome::MayNeedOperator => {
                    select(pin!(fleet.settled()), pin!(fleet.sleep(WATCHED_FOR))).await;
                }
            }
            if let Some(promise) = promise {
                assert_kept(fleet, promise).await;
            }
        })
    }

    /// One agent of each class after the last step. The agents of a class have equal machines and the same role.
    pub(super) fn distinct_agents(&self) -> Vec<usize> {
        let mut classes = Vec::new();
        let result = self.simulate(None, async |fleet| {
            self.form(fleet).await;
            self.play(fleet).await;
            for (agent, machine) in self.last_machines().into_iter().enumerate() {
                classes.push((machine, fleet.agent(agent).map(|agent| agent.status().role)));
            }
        });
        result.unwrap_or_else(|report| panic!("{report}"));
        (0..classes.len()).filter(|agent| !classes[..*agent].contains(&classes[*agent])).collect()
    }

    fn simulate(&self, bug: Option<InjectedBug>, script: impl AsyncFnOnce(&Fleet)) -> Result<(), String> {
        let storage = if self.layout == Layout::Memory { Storage::Memory } else { Storage::Disks };
        let setup = Setup { seed: self.seed, storage, bug };
        let result =
            if self.source == Source::Hints { setup.run_with_hints(script) } else { setup.run(script) };
        result.map_err(|report| {
            let (reason, events) = report.split_once('\n').unwrap_or((&report, ""));
            format!("{reason}\n{self}\n{events}")
        })
    }

    async fn form(&self, fleet: &Fleet) -> ClusterId {
        fleet.observer(|observer| observer.allows_two_clusters = oracle::allows_two_clusters(self));
        let machines = self.first_machines();
        let voters_max = if self.layout == Layout::DisksWithLearner { 3 } else { 5 };
        let candidates = if self.layout == Layout::LearnersInMemory { 3 } else { machines.len() };
        for (agent, machine) in machines.iter().enumerate() {
            fleet.configure(agent, move |builder| {
                let builder =
                    builder.ttl_max(TTL_MAX).voters_max(voters_max).learner_only(agent >= candidates);
                builder.default_dead_after().forget_after(300 * S)
            });
            if !machine.has_disk {
                fleet.keep_in_memory(agent);
            }
            if self.source == Source::Founders {
                fleet.set_founders(agent, 0..candidates);
            }
            if self.source == Source::Init {
                fleet.set_discovery(agent, None);
                fleet.repeat_init();
            }
        }

        let first = if self.source == Source::Founders { candidates } else { 3 };
        fleet.start(0..first);
        if self.source == Source::Hints {
            init(fleet, 0).await.unwrap();
        }
        await_voters(fleet, 3).await;

        fleet.start(first..machines.len());
        await_voters(fleet, 3).await;
        let cluster = fleet.settled().await;
        fleet.sleep(200 * MS).await;

        if self.has_slow_links {
            let delay = (ROUND_TRIP / 2, ROUND_TRIP / 2);
            fleet.apply(NemesisOp::LinkConditions(LinkConditions { delay, ..LinkConditions::default() }));
            // The agents measure their links meanwhile.
            fleet.sleep(2 * S).await;
        }
        cluster
    }

    /// Returns the promise that still stands.
    async fn play(&self, fleet: &Fleet) -> Option<Promise> {
        let mut promise = ask_status(fleet).await;
        assert!(promise.is_some_and(|it| it.failures > 0), "the new cluster survives nothing");

        for effect in self.effects() {
            apply(fleet, &effect).await;
            if oracle::hands_vote_over(self, &effect) {
                assert_stops_without_vote(fleet, effect.agents[0]).await;
            }

            promise = promise.and_then(|promise| promise.after(&effect));
            fleet.sleep(effect.pause).await;

            if effect.pause >= NOTICED_AFTER && fleet.stopping().is_empty() {
                if let Some(promise) = promise {
                    assert_kept(fleet, promise).await;
                }
                promise = ask_status(fleet).await;
            }
        }
        promise
    }

    async fn end(&self, fleet: &Fleet) {
        let machines = self.first_machines();
        if self.ending == Ending::PowerCut {
            (0..machines.len()).for_each(|agent| fleet.apply(NemesisOp::PowerLoss(agent)));
        }

        fleet.apply(NemesisOp::HealAll);
        publish(fleet, &machines);
        fleet.stopped().await;
        fleet.start((0..machines.len()).filter(|agent| !fleet.has_process(*agent)));
    }
}

async fn await_voters(fleet: &Fleet, voters: usize) {
    let agents = fleet.running();
    let all_know = || agents.iter().all(|agent| fleet.voters(*agent).len() == voters);
    fleet.until(30 * S, "all votes are given out", all_know).await;
}

/// Soon after its exit, the leader would take the vote anyway.
async fn assert_stops_without_vote(fleet: &Fleet, agent: usize) {
    fleet.stopped().await;
    let is_demoted = fleet.running().into_iter().any(|other| !fleet.voters(other).contains(&agent));
    assert!(is_demoted, "agent {agent} has stopped with its vote");
}

async fn apply(fleet: &Fleet, Effect { event, agents, machines, .. }: &Effect) {
    // A machine has one process at a time.
    if matches!(event, Event::Return | Event::ReturnEmpty | Event::ReturnAtNewAddress) {
        fleet
            .until(15 * S, "the agents stop", || !agents.iter().any(|agent| fleet.has_process(*agent)))
            .await;
    }

    for &agent in agents {
        match event {
            Event::Stop => fleet.stop([agent]),
            // The port of a killed process refuses connections, and a machine without power is silent.
            Event::Crash if fleet.pick(&[false, true]) => fleet.apply(NemesisOp::Crash(agent)),
            Event::Crash => fleet.apply(NemesisOp::PowerLoss(agent)),
            Event::Return => fleet.start([agent]),
            Event::ReturnEmpty => {
                fleet.wipe([agent]);
                fleet.start([agent]);
            }
            Event::ReturnAtNewAddress => {
                fleet.give_new_address(agent);
                fleet.start([agent]);
            }
            Event::LeaveDns => fleet.tell(format!("agent {agent} leaves DNS")),
            Event::Partition if agents.len() == machines.len() => fleet.apply(NemesisOp::Isolate(agent)),
            Event::Partition => {
                let others: Vec<usize> =
                    (0..machines.len()).filter(|other| !agents.contains(other)).collect();
                fleet.partition(&[agent], &others);
            }
        }
    }
    publish(fleet, machines);
}

/// Lets DNS have exactly the listed machines, whether they run or not.
fn publish(fleet: &Fleet, machines: &[Machine]) {
    let (listed, hidden) = (0..machines.len()).partition(|agent| machines[*agent].is_listed);
    fleet.keep_listed(listed);
    fleet.nemesis(NemesisOp::Dns(DnsConditions { hidden, ..DnsConditions::default() }));
}

/// `None` unless an agent says that the cluster grants.
async fn ask_status(fleet: &Fleet) -> Option<Promise> {
    let agents: Vec<_> =
        fleet.running().into_iter().filter_map(|agent| Some((agent, fleet.agent(agent)?))).collect();
    for (agent, handle) in agents.clone() {
        let status = handle.status();
        let Ok(health) = fleet.spawn_on(agent, async move { handle.cluster_health().await }).await.unwrap()
        else {
            continue;
        };
        if health.grants_in.is_some() {
            return None;
        }

        // As `leasehold status` does, this asks each voter for its storage.
        let votes = |node| status.members.iter().any(|member| member.voter && member.node == node);
        let on_disks =
            agents.iter().map(|(_, other)| other.status()).filter(|other| other.durable && votes(other.node));
        let survives_power_cut = !health.is_changing && on_disks.count() > health.voters / 2;

        let promise =
            Promise { cluster: status.cluster, failures: health.failure_tolerance, survives_power_cut };
        fleet.tell(format!("agent {agent} says {promise:?}"));
        return Some(promise);
    }
    None
}

/// Waits for a grant of the promised cluster, through any agent.
async fn assert_kept(fleet: &Fleet, promise: Promise) {
    let grant = async {
        loop {
            for agent in fleet.running() {
                if fleet.probe(agent).await == Some(promise.cluster) {
                    return;
                }
            }
            fleet.sleep(200 * MS).await;
        }
    };
    fleet.within(30 * S, "the cluster survives what `status` has said", grant).await;
}
