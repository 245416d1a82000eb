//! [`Site`]: boots machines and forms clusters, in the same way for every source of peers.

use std::{ops::Deref, pin::pin, time::Duration};

use futures_util::future::{Either, join_all, select};
use leasehold::{
    chaos::NemesisOp,
    errors::InitError,
    members::{ClusterHealth, ClusterId, NodeId},
};

use super::Source;
use crate::{
    MS, S,
    fleet::{
        harness::{Fleet, MACHINES, TTL_MAX},
        hints::init,
    },
};

/// A machine swaps its address with the unused one whose number is larger by this.
const SPARE_ADDRESSES: usize = 30;
/// Calls of `init` at the same moment end within this time, if the hints have settled.
const INIT_WITHIN: Duration = Duration::from_secs(6);
/// The most voters of a simulated cluster.
const VOTERS_MAX: usize = 5;
/// One seed of this many has a large fleet, if its history allows any size. It has no common divisor with the number of cases.
const LARGE_FLEET_PERIOD: u64 = 5;

pub(super) struct Site<'a> {
    fleet: &'a Fleet,
    pub(super) source: Source,
}

impl Deref for Site<'_> {
    type Target = Fleet;

    fn deref(&self) -> &Fleet {
        self.fleet
    }
}

impl<'a> Site<'a> {
    pub(super) fn new(fleet: &'a Fleet, source: Source) -> Self {
        fleet.observer(|observer| observer.checks_moves = true);
        if source == Source::DnsWithInit {
            (0..MACHINES).for_each(|agent| fleet.set_discovery(agent, None));
        }
        Self { fleet, source }
    }

    /// Three or five machines from this one on, or more than an agent asks at once.
    pub(super) fn machines(&self, first: usize) -> Vec<usize> {
        let is_large =
            self.seed() % LARGE_FLEET_PERIOD == LARGE_FLEET_PERIOD - 1 && !self.source.has_founders();
        let size = if is_large { self.pick(&[9, 10, 11, 12]) } else { self.pick(&[3, 3, 5]) };
        (first..first + size).collect()
    }

    /// One of the voters of the first machine's cluster.
    pub(super) fn pick_voter(&self) -> usize {
        self.pick(&self.voters(0))
    }

    /// Gives these agents a list of those addresses, if the source is one.
    pub(super) fn name_founders(&self, agents: &[usize], founders: &[usize]) {
        for agent in agents.iter().filter(|_| self.source.has_founders()) {
            self.set_founders(*agent, founders.iter().copied());
        }
    }

    /// Prepares the lists for a further machine that may vote. Plain addresses take a rolling restart of the members.
    pub(super) async fn make_room(&self, members: &[usize], agent: usize) {
        if !self.source.has_founders() {
            return;
        }
        let all = [members, &[agent]].concat();
        self.name_founders(&all, &all);
        for member in members {
            self.stop([*member]);
            self.stopped().await;
            self.start([*member]);
            self.settled().await;
        }
    }

    /// Starts machines in any order. With hints, each gets its network up to `offline_max` later, and its hints within 2.1 s of that.
    pub(super) async fn boot(&self, agents: &[usize], offline_max: Duration) {
        let spread = self.pick(&[Duration::ZERO, 200 * MS, 3 * S]);
        let boots = agents.iter().map(async |&agent| {
            self.sleep(self.random_duration(Duration::ZERO, spread)).await;
            if !self.source.has_founders() && self.random_below(4) == 0 {
                self.apply(NemesisOp::SwapAddresses(agent, agent + SPARE_ADDRESSES));
            }
            self.start([agent]);
            if self.source.has_hints() {
                if !offline_max.is_zero() {
                    self.delay_hints(agent, u32::MAX);
                    self.set_offline(agent, true);
                    self.sleep(self.random_duration(Duration::ZERO, offline_max)).await;
                    self.tell(format!("agent {agent} gets its network"));
                    self.set_offline(agent, false);
                }
                self.delay_hints(agent, self.pick(&[0, 1, 2]));
            }
        });
        join_all(boots).await;
    }

    /// The same, perhaps before the router is up.
    pub(super) async fn boot_early(&self, agents: &[usize]) {
        self.boot(agents, self.pick(&[Duration::ZERO, 4 * S, 13 * S])).await;
    }

    /// Starts agents without data, and waits for their cluster.
    pub(super) async fn form(&self, agents: &[usize]) -> ClusterId {
        self.name_founders(agents, agents);
        self.boot(agents, Duration::ZERO).await;
        if self.source.needs_init() {
            self.sleep(7 * S).await;
            self.all_say(agents, "`leasehold init`").await;
            let callers = &agents[..self.pick(&[1, agents.len()])];
            let calls = join_all(callers.iter().map(|agent| init(self, *agent)));
            let Either::Left((results, _)) =
                select(calls, pin!(self.settled_hints_for(INIT_WITHIN, callers))).await
            else {
                panic!("the calls of init take more than {INIT_WITHIN:?}");
            };
            let formed = results.iter().flatten().count();
            let existing =
                results.iter().filter(|it| matches!(it, Err(InitError::AlreadyFormed { .. }))).count();
            assert_eq!((formed, existing), (1, callers.len() - 1), "{results:?}");
        }
        let cluster = self.settled().await;
        let knows_voters = |agent: &usize| {
            let voters = self.voters(*agent);
            let voting = agents.iter().filter(|agent| voters.contains(agent)).count();
            voting == voters.len() && voting == agents.len().min(VOTERS_MAX)
        };
        self.until(10 * S, "all votes are given out", || agents.iter().all(knows_voters)).await;
        self.sleep(S).await;
        cluster
    }

    /// Resolves when none of these agents has waited for hints for so long. The address of a dead machine can arrive at any time.
    async fn settled_hints_for(&self, span: Duration, agents: &[usize]) {
        let mut since = self.now();
        while self.now() < since + span {
            self.sleep(50 * MS).await;
            let mut waits = agents.iter().filter_map(|agent| self.handle(*agent)?.waiting_for());
            if waits.any(|wait| wait.contains("no new address") || wait.contains("new hints")) {
                since = self.now();
            }
        }
    }

    /// Cuts the power of these machines, and waits until their leases have ended.
    pub(super) async fn switch_off(&self, agents: &[usize]) {
        agents.iter().for_each(|agent| self.apply(NemesisOp::PowerLoss(*agent)));
        self.sleep(TTL_MAX + S).await;
    }

    pub(super) fn nodes(&self, agents: &[usize]) -> Vec<NodeId> {
        agents.iter().map(|agent| self.agent(*agent).unwrap().status().node).collect()
    }

    /// Waits until each running agent names another cluster in its health.
    pub(super) async fn all_report(&self, other: fn(ClusterHealth) -> Option<ClusterId>) {
        let reports = self.running().into_iter().map(async |agent| {
            let handle = self.ready(agent).await;
            loop {
                let handle = handle.clone();
                let health =
                    self.spawn_on(agent, async move { handle.cluster_health().await }).await.unwrap();
                if health.ok().and_then(other).is_some() {
                    return;
                }
                self.sleep(S).await;
            }
        });
        self.within(30 * S, "all agents name the other cluster", join_all(reports)).await;
    }
}
