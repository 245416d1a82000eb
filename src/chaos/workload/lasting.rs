//! [`lasting`]: programs that expect progress while faults last.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::{join, join_all};

use super::{S, give_up_after};
use crate::{
    ClusterHandle,
    chaos::{history::Probe, recorder::record_leaders, sim::Sim},
    error::AcquireError,
    rpc::ChangeKind,
    runtime::select2,
    types::{Mode, Name},
};

/// Each program holds a lease with each of these. Short ones are lost if the faults are bad, and that must be safe.
const TTLS: [Duration; 4] =
    [Duration::from_secs(3), Duration::from_secs(10), Duration::from_secs(20), Duration::from_secs(60)];
/// The ttl of a lease that its holder never renews.
const DEAD_TTL: Duration = Duration::from_secs(5);
/// The ttl of the other requests, if the cluster allows it. No renewal takes a third of it.
const LONG_TTL: Duration = Duration::from_secs(60);

/// On each machine, the agent and a client hold leases, take free names, and wait for and watch the names of dead holders,
/// until the [fault time](crate::chaos::SimBuilder::fault_time) is over. For
/// [`FaultPlan::lasting`](crate::chaos::FaultPlan::lasting), which [rule L11](crate::chaos::check::l11) checks.
pub async fn lasting(sim: Sim) {
    let sim = sim.for_own_clients();
    sim.recorder().write(|history| history.ttl_max = LONG_TTL);
    for agent in 0..sim.founders() {
        let (task_sim, handle) = (sim.clone(), sim.ready(agent).await);
        drop(sim.spawn_on(agent, async move {
            let sim = task_sim;
            let embedded = Program::new(&sim, agent, &handle).run();
            let remote = async {
                loop {
                    if let Ok(client) = sim.client(agent, &format!("client-{agent}")).connect().await {
                        return Program::new(&sim, agent, &client).run().await;
                    }
                    sim.sleep(S).await;
                }
            };
            select2(sim.healed(), join(embedded, remote)).await;
        }));
    }
    while give_up_after(&sim, S / 10, sim.healed()).await.is_none() {
        record_leaders(&sim);
    }
}

struct Program<'a> {
    sim: &'a Sim,
    /// The machine that it runs on.
    agent: usize,
    cluster: &'a ClusterHandle,
    /// Whether the cluster has refused [`LONG_TTL`]. Asking again would take round trips that no rule allows for.
    is_long_ttl_refused: AtomicBool,
}

impl<'a> Program<'a> {
    fn new(sim: &'a Sim, agent: usize, cluster: &'a ClusterHandle) -> Self {
        Self { sim, agent, cluster, is_long_ttl_refused: AtomicBool::new(false) }
    }

    async fn run(self) {
        let holders = join_all(TTLS.map(|ttl| self.hold(ttl)));
        join(holders, join(self.take_free_names(), self.succeed_dead_holders())).await;
    }

    /// A name that no other program uses.
    fn name(&self, kind: &str, number: u64) -> String {
        format!("{}/{kind}/{number}", self.cluster.name())
    }

    /// Holds a lease, and takes it again when it is lost.
    async fn hold(&self, ttl: Duration) {
        let name = self.name("held", ttl.as_secs());
        loop {
            match self.cluster.lease(&name).ttl(ttl).acquire().await.map(Arc::new) {
                Ok(lease) => {
                    let tenure = self.sim.record_full_tenure(self.agent, &lease, Mode::Exclusive);
                    self.sim.record_loss(tenure, lease.lost().await.reason);
                }
                // The cluster doesn't allow this ttl.
                Err(AcquireError::Refused { .. }) => return,
                Err(_) => {}
            }
            self.sim.sleep(S).await;
        }
    }

    async fn take_free_names(&self) {
        for number in 0..u64::MAX {
            let name = self.name("free", number);
            // The first one is asked for twice if the cluster refuses the long ttl.
            let allowance = if number == 0 { 3 * S } else { Duration::ZERO };
            self.expect(&name, allowance, self.acquire(&name)).await;
            self.sim.sleep(self.sim.random_duration(S, 4 * S)).await;
        }
    }

    async fn succeed_dead_holders(&self) {
        for number in 0..u64::MAX {
            self.sim.sleep(S).await;
            let name = self.name("dead", number);
            let Ok(mut watch) = self.cluster.watch(&name).await else { continue };
            let Ok(_dead) =
                self.cluster.lease(&name).ttl(DEAD_TTL).without_renewal().manual_release().acquire().await
            else {
                continue;
            };
            let sees_end = async {
                while let Some(change) = watch.next().await {
                    if matches!(change.kind, ChangeKind::Ended { .. } | ChangeKind::CurrentLeases { .. }) {
                        return;
                    }
                }
            };
            let expiry = DEAD_TTL + DEAD_TTL / 2;
            self.expect(&name, expiry, join(self.acquire(&name), sees_end)).await;
        }
    }

    /// Acquires the name, and releases it in the background.
    async fn acquire(&self, name: &str) {
        loop {
            let request = self.cluster.lease(name);
            let may_be_long = !self.is_long_ttl_refused.load(Ordering::Relaxed);
            match if may_be_long { request.ttl(LONG_TTL) } else { request }.acquire().await {
                Ok(_) => return,
                Err(AcquireError::Refused { .. }) if may_be_long => {
                    self.is_long_ttl_refused.store(true, Ordering::Relaxed);
                }
                Err(_) => self.sim.sleep(S / 10).await,
            }
        }
    }

    /// Records how long it takes to get the name, which is free after this time.
    async fn expect(&self, name: &str, within: Duration, grant: impl Future) {
        let Ok(name) = Name::new(name) else { return };
        let (agent, from) = (self.agent, self.sim.now());
        let number = self.sim.recorder().write(|history| {
            history.progress.push(Probe { name, set: None, agent, from, within, granted: None, error: None });
            history.progress.len() - 1
        });
        grant.await;
        let granted = Some(self.sim.now());
        self.sim.recorder().write(|history| history.progress[number].granted = granted);
    }
}
