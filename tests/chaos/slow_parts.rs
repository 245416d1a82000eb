//! One story for each kind of slow part: the cluster goes on, and names it. `lasting.rs` has random combinations.

use std::{panic::catch_unwind, pin::pin, time::Duration};

use futures_util::future::{Either, join, select};
use leasehold::{
    Agent,
    chaos::{DiskFault, InjectedBug, LinkConditions, NemesisOp, Sim, SimBuilder},
    events::ChangeKind,
    members::Slowdown,
};

use crate::{MS, S, cluster::find_leader, seeds::variants};

pub(crate) const BUGS: [InjectedBug; 3] = [
    InjectedBug::LateAnswerCountsForNewerRenewal,
    InjectedBug::RelayConfirmsRenewal,
    InjectedBug::ExpiriesPauseOnSlowLinks,
];

pub(crate) fn cluster(seed: u64, bug: Option<InjectedBug>) -> SimBuilder {
    bug.into_iter().fold(Sim::builder().seed(seed).agents(3), SimBuilder::inject_bug)
}

pub(crate) fn links(round_trip: Duration) -> LinkConditions {
    LinkConditions { delay: (round_trip / 2, round_trip / 2), slow: 0.0, ..LinkConditions::default() }
}

pub(crate) fn cut(sim: &Sim, one: usize, other: usize) {
    sim.nemesis(NemesisOp::Cut { from: one, to: other });
    sim.nemesis(NemesisOp::Cut { from: other, to: one });
}

/// The leader, and then the two followers.
pub(crate) async fn roles(sim: &Sim) -> [usize; 3] {
    for agent in 0..3 {
        let _ = sim.ready(agent).await;
    }
    let leader = find_leader(sim).await;
    [leader, (leader + 1) % 3, (leader + 2) % 3]
}

/// Runs a program on the machine of an agent, and returns how long it took.
pub(crate) async fn time_on<F>(sim: &Sim, agent: usize, program: impl FnOnce(Agent) -> F) -> Duration
where
    F: Future<Output = ()> + 'static,
{
    let began = sim.now();
    let running = pin!(sim.spawn_on(agent, program(sim.ready(agent).await)));
    let Either::Left((result, _)) = select(running, pin!(sim.sleep(30 * S))).await else {
        panic!("it doesn't end")
    };
    result.unwrap();
    sim.now() - began
}

pub(crate) async fn acquire(agent: Agent) {
    let name = format!("free/{}", agent.name());
    agent.lease(&name).wait_at_most(60 * S).acquire().await.unwrap().release().await.unwrap();
}

/// Takes a name over from a holder that doesn't renew it, watches that, and reads the result.
async fn wait_watch_and_read(agent: Agent) {
    let name = format!("dead/{}", agent.name());
    let mut watch = agent.watch(&name).await.unwrap();
    let dead = agent.lease(&name).ttl(3 * S).without_renewal().manual_release().acquire().await.unwrap();
    let sees_end = async { while !matches!(watch.next().await.unwrap().kind, ChangeKind::Ended { .. }) {} };
    let (next, ()) = join(agent.lease(&name).wait_at_most(20 * S).acquire().into_future(), sees_end).await;
    let next = next.unwrap();
    assert!(next.token() > dead.token());
    assert_eq!(agent.holder(&name).await.unwrap().unwrap().token, next.token());
}

async fn slowdowns(sim: &Sim, agent: usize) -> Vec<Slowdown> {
    let handle = sim.ready(agent).await;
    sim.spawn_on(agent, async move { handle.slowdowns() }).await.unwrap()
}

async fn slow_kinds(sim: &Sim, agent: usize) -> Vec<&'static str> {
    slowdowns(sim, agent).await.iter().map(Slowdown::kind).collect()
}

/// The follower's program holds a lease over a relay.
fn cut_link(seed: u64, bug: Option<InjectedBug>) {
    let script = async |sim: Sim| {
        let [leader, follower, third] = roles(&sim).await;
        let lease = sim.ready(follower).await.lease("held").ttl(3 * S).acquire().await.unwrap();
        let term = sim.ready(leader).await.status().term;
        cut(&sim, leader, follower);
        assert!(time_on(&sim, follower, acquire).await < 2 * S);
        assert!(time_on(&sim, follower, wait_watch_and_read).await < 5 * S);
        sim.sleep(5 * S).await;
        assert_eq!(lease.check(), Ok(()));
        let holder = sim.ready(third).await.holder("held").await.unwrap();
        assert_eq!(holder.map(|holder| holder.token), Some(lease.token()), "the leader has seen no renewal");
        assert_eq!(slow_kinds(&sim, leader).await, ["cut_link"]);
        sim.nemesis(NemesisOp::HealAll);
        sim.sleep(5 * S).await;
        assert_eq!(slow_kinds(&sim, leader).await, [""; 0]);
        assert_eq!(sim.ready(leader).await.status().term, term);
    };
    cluster(seed, bug).run(script).unwrap();
}

/// The answer to a renewal comes after the next one was sent, which is lost.
fn late_answer(seed: u64, bug: Option<InjectedBug>) {
    let script = async |sim: Sim| {
        let [leader, holder, third] = roles(&sim).await;
        let lease = sim.ready(holder).await.lease("held").ttl(9 * S).acquire().await.unwrap();
        sim.sleep(2_900 * MS).await;
        sim.nemesis(NemesisOp::LinkConditionsBetween { from: leader, to: holder, conditions: links(4 * S) });
        sim.nemesis(NemesisOp::Cut { from: holder, to: third });
        sim.sleep(300 * MS).await;
        sim.nemesis(NemesisOp::Cut { from: holder, to: leader });
        sim.sleep(7 * S).await;
        assert_eq!(lease.check(), Ok(()), "the late answer has not counted");
        let _next = sim.ready(third).await.acquire("held").await.unwrap();
        assert!(lease.check().is_err(), "two holders");
    };
    cluster(seed, bug).run(script).unwrap();
}

fn slow_links(seed: u64, bug: Option<InjectedBug>) {
    let script = async |sim: Sim| {
        let [leader, follower, _] = roles(&sim).await;
        let lease = sim.ready(follower).await.acquire("held").await.unwrap();
        sim.nemesis(NemesisOp::LinkConditions(links(700 * MS)));
        sim.sleep(4 * S).await;
        assert!(time_on(&sim, follower, acquire).await < 5 * S);
        assert!(time_on(&sim, follower, wait_watch_and_read).await < 12 * S);
        assert_eq!(lease.check(), Ok(()));
        assert_eq!(slow_kinds(&sim, leader).await, ["link", "link"]);
    };
    cluster(seed, bug).run(script).unwrap();
}

/// Runs the story of one of the [`BUGS`]. It panics if that is injected.
pub(crate) fn run(seed: u64, bug: InjectedBug, is_injected: bool) {
    let story = match bug {
        InjectedBug::LateAnswerCountsForNewerRenewal => late_answer,
        InjectedBug::RelayConfirmsRenewal => cut_link,
        _ => slow_links,
    };
    story(seed, is_injected.then_some(bug));
}

#[test]
fn leases_stay_and_expire_over_slow_and_cut_links() {
    for bug in BUGS {
        run(0, bug, false);
        assert!(catch_unwind(|| run(0, bug, true)).is_err(), "{bug:?} is not found");
    }
}

#[test]
fn renewal_uses_the_first_answers_over_links_that_have_become_slow() {
    let script = async |sim: Sim| {
        let [leader, ..] = roles(&sim).await;
        let lease = sim.ready(leader).await.lease("held").ttl(9 * S).acquire().await.unwrap();
        // The renewal is due when the leader has missed its answers for a while.
        sim.sleep(2_400 * MS).await;
        sim.nemesis(NemesisOp::LinkConditions(links(1_500 * MS)));
        sim.sleep(2_400 * MS).await;
        assert!(lease.remaining() > 6 * S, "{:?}", lease.remaining());
    };
    cluster(0, None).run(script).unwrap();
}

#[test]
fn links_that_become_slow_in_one_step_cost_no_election() {
    let script = async |sim: Sim| {
        roles(&sim).await;
        // The followers open their connections for votes, so their next requests are quick.
        sim.nemesis(NemesisOp::LinkConditions(links(1_500 * MS)));
        sim.sleep(4 * S).await;
        sim.nemesis(NemesisOp::LinkConditions(links(MS)));
        sim.sleep(20 * S).await;
        let [leader, follower, _] = roles(&sim).await;
        let lease = sim.ready(follower).await.acquire("held").await.unwrap();
        sim.sleep(sim.random_duration(MS, 3 * S)).await;
        let term = sim.ready(leader).await.status().term;
        let conditions = LinkConditions { delay: (750 * MS, 770 * MS), ..links(MS) };
        sim.nemesis(NemesisOp::LinkConditions(conditions));
        time_on(&sim, follower, acquire).await;
        sim.sleep(10 * S).await;
        assert_eq!((lease.check(), sim.ready(leader).await.status().term), (Ok(()), term));
    };
    for seed in variants([0, 1, 2]) {
        cluster(seed, None).run(script).unwrap();
    }
}

#[test]
fn cluster_forms_although_one_link_is_cut() {
    for (seed, (one, other)) in (0..).zip(variants([(0, 1), (0, 2), (1, 2)])) {
        for cluster in [cluster(seed, None), cluster(seed, None).discover(3)] {
            let script = async move |sim: Sim| {
                cut(&sim, one, other);
                (0..3).for_each(|agent| sim.nemesis(NemesisOp::Restart(agent)));
                for agent in 0..3 {
                    time_on(&sim, agent, acquire).await;
                }
                assert!(sim.now() < 30 * S, "{:?}", sim.now());
            };
            cluster.start_no_agents().run(script).unwrap();
        }
    }
}

#[test]
fn program_beside_a_hung_disk_acquires_waits_watches_and_reads() {
    for role in 0..2 {
        let script = async move |sim: Sim| {
            let hung = roles(&sim).await[role];
            let lease = sim.ready(hung).await.acquire("held").await.unwrap();
            sim.nemesis(NemesisOp::Disk { agent: hung, fault: DiskFault::Stall(3_600 * S) });
            for _ in 0..3 {
                assert!(time_on(&sim, hung, acquire).await < S);
                assert!(time_on(&sim, hung, wait_watch_and_read).await < 6 * S);
                sim.sleep(S).await;
            }
            let leader = find_leader(&sim).await;
            assert_ne!(leader, hung);
            assert_eq!(lease.check(), Ok(()));
            for agent in [hung, leader] {
                let slowdowns = slowdowns(&sim, agent).await;
                let expected = format!("the disk of {} hangs", sim.ready(hung).await.name());
                assert!(
                    slowdowns.len() == 1 && slowdowns[0].to_string().starts_with(&expected),
                    "{slowdowns:?}"
                );
            }
            sim.nemesis(NemesisOp::Disk { agent: hung, fault: DiskFault::Repair });
        };
        cluster(0, None).run(script).unwrap();
    }
}

#[test]
fn watch_beside_a_hung_disk_gets_no_empty_state_from_the_leaders_replacement() {
    let script = async |sim: Sim| {
        let [leader, hung, _] = roles(&sim).await;
        let agent = sim.ready(hung).await;
        sim.nemesis(NemesisOp::Disk { agent: hung, fault: DiskFault::Stall(3_600 * S) });
        for _ in 0..4 {
            acquire(sim.ready(leader).await).await;
            sim.sleep(S).await;
        }
        // The agent's own replica lacks it, too.
        let _held = agent.acquire("held").await.unwrap();
        sim.sleep(S).await;
        sim.nemesis(NemesisOp::Wipe { agent: leader, joins: false });
        // The others elect no leader before the replacement answers.
        let others = (0..5).filter(|agent| ![leader, hung].contains(agent));
        others.for_each(|agent| sim.nemesis(NemesisOp::Disk { agent, fault: DiskFault::Stall(200 * MS) }));
        sim.nemesis(NemesisOp::Restart(leader));
        let first = agent.watch("held").await.unwrap().with_current_leases().next().await.unwrap();
        assert!(
            matches!(&first.kind, ChangeKind::CurrentLeases { leases, .. } if leases.len() == 1),
            "{first:?}"
        );
        sim.nemesis(NemesisOp::Disk { agent: hung, fault: DiskFault::Repair });
    };
    cluster(0, None).agents(5).run(script).unwrap();
}

#[test]
fn leader_with_slow_links_hands_over_once() {
    let script = async |sim: Sim| {
        let [old, follower, third] = roles(&sim).await;
        let term = sim.ready(old).await.status().term;
        for (from, to) in [(old, follower), (follower, old), (old, third), (third, old)] {
            sim.nemesis(NemesisOp::LinkConditionsBetween { from, to, conditions: links(300 * MS) });
        }
        sim.sleep(20 * S).await;
        assert!(time_on(&sim, follower, acquire).await < 100 * MS);
        assert_eq!(sim.ready(old).await.status().term, term + 1);
    };
    cluster(0, None).run(script).unwrap();
}

#[test]
fn silent_leader_is_replaced_as_soon_after_a_slow_phase_as_without_one() {
    let failover = |round_trip: Duration| {
        let script = async move |sim: Sim| {
            roles(&sim).await;
            sim.nemesis(NemesisOp::LinkConditions(links(round_trip)));
            time_on(&sim, 0, acquire).await;
            sim.sleep(3 * S).await;
            sim.nemesis(NemesisOp::LinkConditions(links(MS)));
            sim.sleep(4 * S).await;
            let [leader, follower, _] = roles(&sim).await;
            sim.nemesis(NemesisOp::Isolate(leader));
            time_on(&sim, follower, acquire).await
        };
        cluster(0, None).run(script).unwrap().value
    };
    let (healthy, recovered) = (failover(MS), failover(700 * MS));
    assert!(healthy < 900 * MS && recovered < 900 * MS, "{healthy:?} {recovered:?}");
}

#[test]
fn client_watches_at_another_agent_when_its_own_is_cut_off() {
    let script = async |sim: Sim| {
        let [leader, follower, third] = roles(&sim).await;
        let address = async |agent| sim.ready(agent).await.status().address;
        // Its machine has no agent, so it reaches all of them.
        let client = sim.client(3, "router").agents([address(follower).await, address(third).await]);
        let client = client.connect().await.unwrap();
        let mut watch = client.watch("primary").await.unwrap();
        cut(&sim, follower, leader);
        cut(&sim, follower, third);
        let _lease = sim.ready(leader).await.acquire("primary").await.unwrap();
        let began = sim.now();
        assert!(matches!(watch.next().await.unwrap().kind, ChangeKind::Granted { .. }));
        assert!(sim.now() - began < 5 * S);
    };
    cluster(0, None).spares(1).run(script).unwrap();
}

/// An acquire would wait for 2 s. A renewal of a short lease finds out much sooner that the agent is silent.
#[test]
fn acquire_follows_a_renewal_that_has_left_a_silent_agent() {
    let script = async |sim: Sim| {
        let client = sim.client(3, "worker").connect().await.unwrap();
        let _short = client.lease("short").ttl(1_500 * MS).acquire().await.unwrap();
        let silent = client.status().await.unwrap().agent.as_str()["agent-".len()..].parse().unwrap();
        sim.nemesis(NemesisOp::Cut { from: 3, to: silent });
        let began = sim.now();
        let _lease = client.acquire("orders.db").await.unwrap();
        assert!(sim.now() - began < S, "{:?}", sim.now() - began);
    };
    cluster(0, None).spares(1).run(script).unwrap();
}
