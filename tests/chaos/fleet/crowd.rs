//! [`Crowd`]: a large fleet in which each agent holds one lease.

use std::{cell::RefCell, collections::BTreeSet, env, rc::Rc, time::Duration};

use leasehold::{
    chaos::{NemesisOp, Sim},
    members::MemberRole,
};

use super::harness::{EXPECT, Storage};
use crate::{MS, S};

/// The number of agents in the large tests, in place of 200.
const AGENTS_VAR: &str = "LEASEHOLD_SIM_AGENTS";
const TTL_MAX: Duration = Duration::from_secs(10);
/// No step takes longer.
const STEP_TIME_MAX: Duration = Duration::from_secs(40);

pub(super) fn large_size() -> usize {
    env::var(AGENTS_VAR).map_or(crate::effort::count(40, 200) as usize, |agents| agents.parse().unwrap())
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Source {
    Dns,
    Hints,
}

/// Agents that each hold one lease.
pub(super) struct Crowd {
    pub(super) sim: Sim,
    pub(super) size: usize,
    pub(super) source: Source,
    pub(super) storage: Storage,
    /// The agents whose present process holds its lease.
    holders: Rc<RefCell<BTreeSet<usize>>>,
    /// The agents that have lost a lease.
    pub(super) losers: Rc<RefCell<BTreeSet<usize>>>,
}

impl Crowd {
    /// Runs a script that starts the agents itself.
    pub(super) fn run<T: 'static>(
        seed: u64,
        size: usize,
        source: Source,
        storage: Storage,
        script: impl AsyncFnOnce(Self) -> T + 'static,
    ) -> Result<T, String> {
        // Half of the machines only lend their addresses.
        let mut builder =
            Sim::builder().seed(seed).spares(2 * size - EXPECT).discover(EXPECT).start_no_agents();
        if source == Source::Hints {
            builder = builder.hints();
        }
        if storage == Storage::Memory {
            builder = builder.in_memory();
        }

        let report = builder.run(async move |sim: Sim| {
            script(Self { sim, size, source, storage, holders: Rc::default(), losers: Rc::default() }).await
        });
        Ok(report.map_err(|error| error.to_string())?.value)
    }

    pub(super) fn start(&self, agent: usize) {
        self.sim.configure(agent, |builder| builder.ttl_max(TTL_MAX));
        self.sim.nemesis(NemesisOp::Restart(agent));
        self.holders.borrow_mut().remove(&agent);

        // The hints are as those of mDNS. Lists that omit peers at random take the longer to settle, the more peers there are.
        if self.source == Source::Hints {
            self.sim.delay_hints(agent, 0);
        }

        let sim = self.sim.clone();
        let holders = self.holders.clone();
        let losers = self.losers.clone();
        drop(self.sim.spawn_on(agent, async move {
            let handle = sim.ready(agent).await;
            let name = format!("own/{agent}-{}", sim.starts(agent));
            loop {
                if let Ok(lease) = handle.acquire(&name).await {
                    holders.borrow_mut().insert(agent);
                    lease.lost().await;
                    holders.borrow_mut().remove(&agent);
                    losers.borrow_mut().insert(agent);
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

    pub(super) async fn all_hold(&self) {
        self.until_all("hold its lease", |agent| self.holders.borrow().contains(&agent)).await;
    }

    pub(super) async fn stop(&self, agents: &[usize]) {
        agents.iter().for_each(|agent| self.sim.nemesis(NemesisOp::Stop(*agent)));
        self.until_all("stop", |agent| !agents.contains(&agent) || !self.sim.has_process(agent)).await;
    }

    pub(super) async fn init_with_hints(&self) {
        if self.source != Source::Hints {
            return;
        }
        self.until_all("open its port", |agent| self.sim.handle(agent).is_some()).await;
        let handle = self.sim.handle(0).unwrap();
        self.sim.spawn_on(0, async move { handle.init().await }).await.unwrap().unwrap();
    }

    pub(super) fn leader_except(&self, former: Option<usize>) -> Option<usize> {
        let leads = |agent: &usize| {
            self.sim.agent(*agent).is_some_and(|handle| handle.status().role == MemberRole::Leader)
        };
        (0..self.size).filter(|agent| Some(*agent) != former).find(leads)
    }

    /// The first three agents are ahead, so with DNS the others join during the wait of a new cluster.
    pub(super) async fn start_together(&self) {
        let others = self.size - EXPECT;
        (others..self.size).for_each(|agent| self.start(agent));
        self.sim.sleep(2 * S).await;
        for agent in 0..others {
            self.start(agent);
            self.sim.sleep(2 * S / u32::try_from(others).unwrap()).await;
        }
        self.init_with_hints().await;
    }
}
