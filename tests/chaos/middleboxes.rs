//! Load balancers and NAT: an address may lead to several agents, and a machine may not reach the address of a member.

use std::{pin::pin, time::Duration};

use futures_util::future::{Either, join3, select};
use leasehold::{
    Client,
    chaos::{NemesisOp, Sim},
    events::ChangeKind,
};

use crate::{S, cluster::find_leader};

/// The machine of the clients. Its agent doesn't run.
const OUTSIDE: usize = 3;

fn run<F: Future<Output = ()>>(seed: u64, script: impl FnOnce(Sim) -> F) {
    Sim::builder().seed(seed).agents(3).spares(1).run(script).unwrap();
}

/// A client that reaches only the load balancer, which has chosen this agent.
async fn client_at(sim: &Sim, agent: usize) -> Client {
    (0..3).for_each(|to| sim.nemesis(NemesisOp::Unroutable { from: OUTSIDE, to }));
    sim.nemesis(NemesisOp::Balancer(vec![agent]));
    let client = sim.client(OUTSIDE, "outside").agents([Sim::BALANCER]).connect().await.unwrap();
    assert_eq!(client.status().await.unwrap().node, sim.ready(agent).await.status().node);
    client
}

fn others(agent: usize) -> Vec<usize> {
    vec![(agent + 1) % 3, (agent + 2) % 3]
}

/// Its clients still reach it.
fn cut_off(sim: &Sim, agent: usize) {
    for other in others(agent) {
        sim.nemesis(NemesisOp::Cut { from: agent, to: other });
        sim.nemesis(NemesisOp::Cut { from: other, to: agent });
    }
}

fn pause(sim: &Sim, agent: usize) {
    sim.nemesis(NemesisOp::Pause(agent));
}

async fn within<T>(sim: &Sim, time: Duration, work: impl Future<Output = T>) -> T {
    match select(pin!(work), pin!(sim.sleep(time))).await {
        Either::Left((result, _)) => result,
        Either::Right(_) => panic!("it takes more than {time:?}"),
    }
}

#[test]
fn client_keeps_its_lease_when_its_agent_behind_a_load_balancer_fails() {
    let mut seed = 0;
    for fault in [cut_off, pause] {
        for (is_leader, stays_listed) in [(false, false), (false, true), (true, false), (true, true)] {
            seed += 1;
            run(seed, async |sim| {
                let agent = (find_leader(&sim).await + usize::from(!is_leader)) % 3;
                let client = client_at(&sim, agent).await;
                let lease = client.acquire("held").await.unwrap();
                sim.sleep(3 * S).await;
                fault(&sim, agent);
                let listed = if stays_listed { vec![agent, agent] } else { Vec::new() };
                sim.nemesis(NemesisOp::Balancer([listed, others(agent)].concat()));
                sim.sleep(15 * S).await;
                assert_eq!(lease.check(), Ok(()), "seed {seed}");
            });
        }
    }
}

#[test]
fn client_keeps_its_connection_while_the_load_balancer_has_no_agent() {
    run(1, async |sim| {
        let agent = (find_leader(&sim).await + 1) % 3;
        let client = client_at(&sim, agent).await;
        let lease = client.acquire("held").await.unwrap();
        sim.nemesis(NemesisOp::Balancer(Vec::new()));
        cut_off(&sim, agent);
        sim.sleep(6 * S).await;
        sim.nemesis(NemesisOp::HealAll);
        sim.sleep(10 * S).await;
        assert_eq!(lease.check(), Ok(()));
    });
}

/// Each has a client of its own, so no other request finds the next agent for it.
#[test]
fn waits_watches_and_calls_go_on_at_another_agent_behind_a_load_balancer() {
    run(1, async |sim| {
        let leader = find_leader(&sim).await;
        let agent = (leader + 1) % 3;
        let (waiter, watcher) = (client_at(&sim, agent).await, client_at(&sim, agent).await);
        let (caller, operator) = (client_at(&sim, agent).await, client_at(&sim, agent).await);
        let held = sim.ready(leader).await.acquire("held").await.unwrap();
        let mut watch = watcher.watch("held").await.unwrap();
        let waits = async { waiter.lease("held").ttl(60 * S).acquire().await.unwrap() };
        let watches =
            async { while !matches!(watch.next().await.unwrap().kind, ChangeKind::Ended { .. }) {} };
        let calls = async {
            sim.sleep(2 * S).await;
            cut_off(&sim, agent);
            sim.nemesis(NemesisOp::Balancer(others(agent)));
            held.release().await.unwrap();
            caller.try_acquire("free").await.unwrap().release().await.unwrap();
        };
        let (lease, (), ()) = within(&sim, 8 * S, join3(waits, watches, calls)).await;
        assert_eq!(lease.check(), Ok(()));
        assert!(operator.status().await.unwrap().has_quorum);
    });
}

#[test]
fn client_connects_although_the_load_balancer_first_chooses_an_agent_that_is_starting() {
    Sim::builder()
        .agents(3)
        .spares(2)
        .run(async |sim| {
            let starting = OUTSIDE + 1;
            (0..3).for_each(|to| sim.nemesis(NemesisOp::Unroutable { from: starting, to }));
            sim.nemesis(NemesisOp::Join { agent: starting, learner_only: true });
            sim.sleep(S).await;
            sim.nemesis(NemesisOp::Balancer(vec![starting, 0, 1, 2]));
            let client = sim.client(OUTSIDE, "outside").agents([Sim::BALANCER]).connect().await.unwrap();
            assert!(sim.is_starting(starting));
            client.acquire("free").await.unwrap().release().await.unwrap();
        })
        .unwrap();
}

#[test]
fn client_reaches_each_member_through_a_load_balancer() {
    run(1, async |sim| {
        let leader = find_leader(&sim).await;
        let client = client_at(&sim, leader).await;
        let far = sim.ready((leader + 1) % 3).await;
        sim.nemesis(NemesisOp::Unroutable { from: leader, to: leader });
        for member in client.status().await.unwrap().members {
            assert!(client.status_of(&member.address).await.is_err());
            assert_eq!(client.status_of_member(member.node).await.unwrap().node, member.node);
            assert_eq!(client.slowdowns_of_member(member.node).await.unwrap(), []);
        }

        // Only the agent that has asked in vain knows of it.
        let _held = client.acquire("held").await.unwrap();
        assert!(far.try_acquire("held").await.is_err());
        let history = client.history(Some("held"), 60 * S).await.unwrap();
        assert_eq!(history.silent, []);
        assert!(history.events.iter().any(|event| event.seen_by.as_ref() == Some(far.name())), "{history:?}");

        let node = far.status().node;
        client.leave(node).await.unwrap();
        assert!(client.members().await.unwrap().iter().all(|member| member.node != node));
    });
}

#[test]
fn agents_that_do_not_reach_their_own_addresses_form_a_cluster_and_restart() {
    let founders = || Sim::builder().agents(3).start_no_agents();
    for cluster in
        [founders(), founders().in_memory(), founders().discover(3), founders().discover(3).in_memory()]
    {
        let script = async |sim: Sim| {
            for agent in 0..3 {
                sim.nemesis(NemesisOp::Unroutable { from: agent, to: agent });
                sim.nemesis(NemesisOp::Restart(agent));
            }
            for agent in 0..3 {
                let _ = within(&sim, 60 * S, sim.ready(agent)).await;
            }
            sim.sleep(2 * S).await;
            let leader = find_leader(&sim).await;
            sim.nemesis(NemesisOp::Restart(leader));
            let agent = within(&sim, 30 * S, sim.ready(leader)).await;
            agent.acquire("free").await.unwrap().release().await.unwrap();
            assert_eq!(sim.spawn_on(leader, async move { agent.slowdowns() }).await.unwrap(), []);
        };
        cluster.run(script).unwrap();
    }
}
