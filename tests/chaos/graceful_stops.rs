//! A stop waits for the work under a lease with a grace period, and never gives that lease up while the work runs. It doesn't wait for
//! a hung disk.

use std::{cell::Cell, future::pending, rc::Rc, sync::Arc, time::Duration};

use futures_util::future::{FutureExt as _, LocalBoxFuture, join, join3, select};
use leasehold::{
    Agent, ClusterHandle,
    chaos::{DiskFault, NemesisOp, Sim},
    elections::Leadership,
    errors::{AcquireError, TransferError},
    leases::{Released, TransferTo},
};

use crate::{MS, S, cluster::find_leader};

const GRACE: Duration = Duration::from_secs(30);
const TTL: Duration = Duration::from_secs(10);

/// The agent or client under test, on the machine of a follower.
struct Program {
    sim: Sim,
    machine: usize,
    cluster: ClusterHandle,
    stop: Box<dyn Fn() -> LocalBoxFuture<'static, ()>>,
    /// The leader, which stays.
    other: Agent,
}

impl Program {
    /// When the other agent gets the name.
    async fn next_grant(&self, name: &str) -> Duration {
        let _lease = self.other.acquire(name).await.unwrap();
        self.sim.now()
    }

    /// When the stop returns.
    async fn stop_after(&self, delay: Duration) -> Duration {
        self.sim.sleep(delay).await;
        (self.stop)().await;
        self.sim.now()
    }

    /// Work that goes on when its future is dropped, as a thread does. It ends this long after the recall, and notes that moment if it
    /// has led until then.
    fn thread(
        &self,
        leadership: Arc<Leadership>,
        finish: Duration,
        ended: &Rc<Cell<Duration>>,
    ) -> impl Future<Output = ()> + use<> {
        let (sim, ended) = (self.sim.clone(), ended.clone());
        let work = async move {
            leadership.recalled().await;
            assert!(leadership.is_recalled());
            sim.sleep(finish).await;
            if leadership.is_leader() {
                ended.set(sim.now());
            }
        };
        self.sim.spawn_on(self.machine, work).map(Result::unwrap)
    }
}

fn with_agent_and_client(script: impl AsyncFn(&Program) + Copy + 'static) {
    for is_client in [false, true] {
        let script = async move |sim: Sim| {
            let leader = find_leader(&sim).await;
            let machine = (leader + 1) % 3;
            let (agent, other, inner) = (sim.ready(machine).await, sim.ready(leader).await, sim.clone());
            let program = async move {
                let client = inner.client(machine, "client").connect().await.unwrap();
                let cluster = ClusterHandle::clone(if is_client { &client } else { &agent });
                let stop = Box::new(move || {
                    let (client, agent) = (client.clone(), agent.clone());
                    async move { if is_client { client.close().await } else { agent.shutdown().await } }
                        .boxed_local()
                });
                script(&Program { sim: inner, machine, cluster, stop, other }).await;
            };
            sim.spawn_on(machine, program).await.unwrap();
        };
        Sim::builder().agents(3).run(script).unwrap();
    }
}

#[test]
fn next_leader_starts_as_soon_as_the_recalled_work_has_ended() {
    with_agent_and_client(async |program| {
        let (election, ended) = (program.cluster.election("job").unwrap(), Rc::default());
        // Longer than the ttl, so renewals must go on.
        let lead =
            election.lead_gracefully("", GRACE, |leadership| program.thread(leadership, 2 * TTL, &ended));
        let next = program.sim.sleep(S).then(|()| program.next_grant("job"));
        let (led, stopped, granted) = join3(lead, program.stop_after(2 * S), next).await;
        led.unwrap();
        assert!(!ended.get().is_zero() && stopped >= ended.get());
        assert!((ended.get()..ended.get() + S).contains(&granted));
    });
}

#[test]
fn stop_waits_for_the_thread_of_a_dropped_future_also_if_it_is_dropped_itself() {
    with_agent_and_client(async |program| {
        let (election, ended) = (program.cluster.election("job").unwrap(), Rc::default());
        let lead =
            election.lead_gracefully("", GRACE, |leadership| program.thread(leadership, 5 * S, &ended));
        select(Box::pin(lead), Box::pin(program.sim.sleep(S))).await;
        assert!((program.stop)().now_or_never().is_none());
        let granted = program.next_grant("job").await;
        assert!(!ended.get().is_zero() && (ended.get()..ended.get() + S).contains(&granted));
        program.sim.sleep(5 * S).await;
        assert!(!program.cluster.acquire("a").await.unwrap_err().has_unknown_effect());
    });
}

#[test]
fn lease_of_work_that_outlasts_the_grace_period_is_left_to_expire() {
    with_agent_and_client(async |program| {
        let (election, kept) = (program.cluster.election("job").unwrap(), Cell::new(None));
        let plain = program.cluster.acquire("plain").await.unwrap();
        drop(program.sim.spawn_on(program.machine, async move { plain.lost().await }));
        let lead = election.lead_gracefully("", GRACE, |leadership| {
            kept.set(Some(leadership));
            pending::<()>()
        });
        let began = program.sim.now();
        let (led, stopped) = join(lead, program.stop_after(S)).await;
        assert!(matches!(led, Err(AcquireError::Stopped { .. })), "{led:?}");
        assert!((S + GRACE..3 * S + GRACE).contains(&(stopped - began)));
        assert!(!kept.take().unwrap().is_leader());
        assert!(program.next_grant("plain").await < stopped + S);
        assert!((TTL / 2..TTL + S).contains(&(program.next_grant("job").await - stopped)));
    });
}

#[test]
fn stop_ends_a_campaign_at_once_and_keeps_the_grace_period_after_a_failed_transfer() {
    with_agent_and_client(async |program| {
        let lease = program.cluster.lease("job").grace_period(GRACE).acquire().await.unwrap();
        let Err(TransferError::NoSuchWaiter { lease, .. }) = lease.transfer(TransferTo::First).await else {
            panic!()
        };
        assert!(!lease.is_recalled());
        let candidate = async {
            let waiting = program.cluster.lease("job").grace_period(GRACE).acquire().await;
            assert!(matches!(waiting, Err(AcquireError::Stopped { .. })), "{waiting:?}");
            program.sim.sleep(GRACE - S).await;
            assert!(lease.is_recalled());
            assert_eq!(lease.release().await.unwrap(), Released::Released);
        };
        let ((), stopped) = join(candidate, program.stop_after(S)).await;
        assert!(program.next_grant("job").await < stopped + S);
    });
}

#[test]
fn revoked_leader_hands_over_after_its_work_and_campaigns_again() {
    with_agent_and_client(async |program| {
        let (election, terms, ended) =
            (program.cluster.election("job").unwrap(), Cell::new(0), Cell::new(None));
        let lead = election.lead_gracefully("", GRACE, |leadership| {
            let (term, ended) = (terms.replace(terms.get() + 1), &ended);
            async move {
                if term == 0 {
                    leadership.recalled().await;
                    program.sim.sleep(2 * S).await;
                    ended.set(Some(program.sim.now()));
                }
            }
        });
        let operator = async {
            program.sim.sleep(S).await;
            program.other.revoke("job", "a test").await.unwrap();
            program.next_grant("job").await
        };
        let (led, granted) = join(lead, operator).await;
        assert_eq!((led.unwrap(), terms.get()), ((), 2));
        let ended = ended.get().unwrap();
        assert!((ended..ended + S).contains(&granted));
    });
}

#[test]
fn nothing_releases_or_renews_a_lease_that_is_left_to_expire() {
    with_agent_and_client(async |program| {
        let lease = program.cluster.acquire("job").await.unwrap();
        let (began, remaining) = (program.sim.now(), lease.remaining());
        lease.leave_to_expire();
        assert!(lease.check().is_err());
        lease.release_lost().await.unwrap();
        assert!(matches!(lease.release().await, Ok(Released::WasLost(_))));
        let (_, granted) = join(program.stop_after(TTL / 2), program.next_grant("job")).await;
        assert!((remaining..TTL + S).contains(&(granted - began)));
    });
}

#[test]
fn agent_leaves_its_cluster_after_the_recalled_work() {
    let script = async |sim: Sim| {
        let machine = (find_leader(&sim).await + 1) % 3;
        let (agent, inner) = (sim.ready(machine).await, sim.clone());
        let program = async move {
            let lease = agent.lease("job").grace_period(GRACE).acquire().await.unwrap();
            let work = async {
                lease.recalled().await;
                inner.sleep(5 * S).await;
                lease.release_shared().await.unwrap()
            };
            let (left, released) = join(agent.leave(), work).await;
            assert_eq!((left, released), (Ok(()), Released::Released));
        };
        sim.spawn_on(machine, program).await.unwrap();
    };
    Sim::builder().agents(3).run(script).unwrap();
}

#[test]
fn stop_with_a_hung_disk_ends_after_12_s_with_the_cause() {
    for (agents, is_leader) in [(1, true), (3, true), (3, false)] {
        let script = async move |sim: Sim| {
            let machine = (find_leader(&sim).await + usize::from(!is_leader)) % agents;
            let (agent, inner) = (sim.ready(machine).await, sim.clone());
            let program = async move {
                let lease = agent.acquire("held").await.unwrap();
                inner.nemesis(NemesisOp::Disk { agent: machine, fault: DiskFault::Stall(3_600 * S) });
                drop(agent.lease("other").wait_at_most(5 * S).acquire().await);
                let began = inner.now();
                let error = agent.try_shutdown().await.unwrap_err().to_string();
                assert!(error.contains("the disk hangs"), "{error}");
                assert!(lease.check().is_err());
                agent.stopped().await;
                agent.shutdown().await;
                assert!(inner.now() - began < 12 * S + 200 * MS, "{:?}", inner.now() - began);

                inner.nemesis(NemesisOp::Disk { agent: machine, fault: DiskFault::Repair });
                inner.sleep(30 * S).await;
                agent.try_shutdown().await.unwrap();
            };
            sim.spawn_on(machine, program).await.unwrap();
        };
        Sim::builder().agents(agents).discover(agents).run(script).unwrap();
    }
}
