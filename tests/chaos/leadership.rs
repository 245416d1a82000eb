//! Leaders that can't go on in their term. The cluster must not stand still.

use std::{panic::catch_unwind, time::Duration};

use futures_util::{FutureExt as _, future::try_join_all};
use leasehold::{
    chaos::{DiskFault, InjectedBug, NemesisOp, Sim},
    members::MemberRole,
    testing::ARTIFICIAL_VERSION,
};

use crate::{
    MS, S,
    cluster::find_leader,
    mixed_releases::{RELEASED_VERSION, restart_with},
    seeds::variants,
    slow_parts::{acquire, cluster, cut, links, roles, time_on},
};

const HOUR: Duration = Duration::from_secs(3_600);

/// Waits for the condition, and returns whether it holds within 3 s.
async fn soon(sim: &Sim, condition: impl Fn() -> bool) -> bool {
    let end = sim.now() + 3 * S;
    while !condition() && sim.now() < end {
        sim.sleep(MS).await;
    }
    condition()
}

/// The leader is cut off with an entry that only it has. Its successor loses its last follower, reaches the old leader for a moment,
/// and dies. The third voter can't win with its shorter log.
fn depose_for_a_moment(seed: u64, bug: Option<InjectedBug>, reconnect_after: Duration) {
    let script = async move |sim: Sim| {
        roles(&sim).await;
        // The followers open their connections for votes. Otherwise all messages would wait for the same handshake.
        sim.nemesis(NemesisOp::LinkConditions(links(1_500 * MS)));
        sim.sleep(3 * S).await;
        sim.nemesis(NemesisOp::LinkConditions(links(40 * MS)));
        sim.sleep(4 * S).await;
        let [old, one, other] = roles(&sim).await;
        let status = |agent| sim.agent(agent).unwrap().status();
        let (agent, term) = (sim.ready(old).await, status(old).term);
        cut(&sim, old, one);
        cut(&sim, old, other);
        let _entry = sim.spawn_on(old, async move { drop(agent.lease("a").wait_at_most(S).acquire().await) });

        assert!(soon(&sim, || status(one).term.max(status(other).term) > term).await);
        let [new, third] = if status(one).term > term { [one, other] } else { [other, one] };
        assert!(soon(&sim, || status(third).term > term).await);
        sim.nemesis(NemesisOp::Cut { from: new, to: third });
        assert!(soon(&sim, || status(new).role == MemberRole::Leader).await);
        cut(&sim, new, third);
        sim.sleep(reconnect_after).await;
        sim.nemesis(NemesisOp::Heal { from: new, to: old });
        sim.nemesis(NemesisOp::Heal { from: old, to: new });
        assert!(soon(&sim, || status(old).term > term).await);
        cut(&sim, new, old);
        sim.nemesis(NemesisOp::Crash(new));

        sim.sleep(S).await;
        sim.nemesis(NemesisOp::HealAll);
        assert!(time_on(&sim, third, acquire).await < 5 * S);
    };
    cluster(seed, bug).run(script).unwrap();
}

/// With some of these times, the first message of the successor is a probe. Then this panics if the bug is injected.
pub(crate) fn depose_by_a_probe(seed: u64, bug: Option<InjectedBug>) {
    (1..4).for_each(|step| depose_for_a_moment(seed, bug, step * 110 * MS));
}

#[test]
fn leader_that_hears_of_its_successor_only_in_a_probe_can_be_elected_again() {
    depose_by_a_probe(0, None);
    let with_bug = catch_unwind(|| depose_by_a_probe(0, Some(InjectedBug::ProbeHiddenFromRaft)));
    assert!(with_bug.is_err(), "a probe is never the first message");
}

/// The leader is cut off for longer than a ttl, while its successor renews a lease. Then leaders are cut off until it leads again.
/// This panics if an expiry from its old term ends the lease.
pub(crate) fn lead_again(seed: u64, bug: Option<InjectedBug>) {
    let script = async move |sim: Sim| {
        let [old, holder, _] = roles(&sim).await;
        let lease = sim.ready(holder).await.lease("orders.db").ttl(10 * S).acquire().await.unwrap();
        let (mut leader, mut span) = (old, 12 * S);
        loop {
            sim.nemesis(NemesisOp::Isolate(leader));
            sim.sleep(span).await;
            sim.nemesis(NemesisOp::Rejoin(leader));
            sim.sleep(2 * S).await;
            (leader, span) = (roles(&sim).await[0], 2 * S);
            if leader == old {
                break;
            }
        }
        sim.sleep(5 * S).await;
        lease.check().unwrap();
    };
    cluster(seed, bug).run(script).unwrap();
}

#[test]
fn leader_that_is_elected_again_expires_nothing_by_its_old_deadlines() {
    lead_again(0, None);
    let is_found = |seed| catch_unwind(|| lead_again(seed, Some(InjectedBug::ExpiryInAnyTerm))).is_err();
    assert!((0..5).any(is_found), "the old leader is never elected in time");
}

/// A new leader enters its deadlines in steps, and those with the longest ttls last.
#[test]
fn new_leader_of_many_leases_renews_at_once_and_expires_in_time() {
    let script = async |sim: Sim| {
        let [old, one, other] = roles(&sim).await;
        sim.nemesis(NemesisOp::LinkConditions(links(MS / 5)));
        let agent = sim.ready(old).await;
        let names: Vec<String> = (0..1_600).map(|n| format!("crowd/{n}")).collect();
        let crowd = names.iter().map(|name| agent.lease(name).ttl(2 * S).acquire());
        let _crowd = try_join_all(crowd).await.unwrap();
        let _dead = agent.lease("dead").ttl(3 * S).acquire().await.unwrap();

        let mut survivors = Vec::new();
        for at in [one, other] {
            let agent = sim.ready(at).await;
            let lease = agent.lease(&format!("live/{at}")).ttl(9 * S).acquire().await.unwrap();
            survivors.push((agent, lease));
        }

        sim.nemesis(NemesisOp::Crash(old));
        let leader = || survivors.iter().find(|(agent, _)| agent.status().role == MemberRole::Leader);
        assert!(soon(&sim, || leader().is_some()).await);
        let elected = sim.now();
        let (agent, lease) = leader().unwrap();

        // Some of these arrive between the first step and the last.
        let renew_after = async |ms: u32| {
            sim.sleep(ms * MS).await;
            lease.renew().await
        };
        try_join_all((0..30).map(renew_after)).await.unwrap();

        let _next = agent.lease("dead").wait_at_most(5 * S).acquire().await.unwrap();
        let waited = sim.now() - elected;
        assert!((3_030 * MS..3_130 * MS).contains(&waited), "{waited:?}");
    };
    cluster(0, None).run(script).unwrap();
}

/// A rolling upgrade, in which the last agent hands over to one whose disk then stalls. Returns that leader when it can't apply the
/// entry that raises the format version.
async fn raise_the_version_on_a_stalled_disk(sim: &Sim) -> usize {
    for agent in 0..3 {
        sim.set_format_version(agent, RELEASED_VERSION);
        sim.nemesis(NemesisOp::Restart(agent));
    }
    let [last, one, other] = roles(sim).await;
    for agent in [one, other] {
        restart_with(sim, agent, ARTIFICIAL_VERSION).await;
    }
    sim.nemesis(NemesisOp::Stop(last));
    assert!(soon(sim, || !sim.has_process(last)).await);
    let leader = find_leader(sim).await;
    time_on(sim, leader, acquire).await;
    sim.sleep(S).await;
    sim.nemesis(NemesisOp::Disk { agent: leader, fault: DiskFault::Stall(HOUR) });
    sim.set_format_version(last, ARTIFICIAL_VERSION);
    sim.nemesis(NemesisOp::Restart(last));
    let agent = sim.ready(leader).await;
    assert!(soon(sim, || agent.status().behind > 0).await);
    sim.sleep(500 * MS).await;
    let status = agent.status();
    assert!(status.role == MemberRole::Leader && status.behind > 0, "it doesn't hang: {status:?}");
    leader
}

#[test]
fn leader_whose_state_machine_hangs_hands_over() {
    let script = async |sim: Sim| {
        let hung = raise_the_version_on_a_stalled_disk(&sim).await;
        assert!(time_on(&sim, hung, acquire).await < 3 * S);
        assert_ne!(find_leader(&sim).await, hung);
        sim.nemesis(NemesisOp::Disk { agent: hung, fault: DiskFault::Repair });
    };
    cluster(0, None).start_no_agents().run(script).unwrap();
}

#[test]
fn leader_whose_state_machine_hangs_stays_while_no_other_could_be_elected() {
    let script = async |sim: Sim| {
        let hung = raise_the_version_on_a_stalled_disk(&sim).await;
        sim.nemesis(NemesisOp::Disk { agent: (hung + 1) % 3, fault: DiskFault::Stall(HOUR) });
        let term = sim.ready(hung).await.status().term;
        sim.sleep(15 * S).await;
        let status = sim.ready(hung).await.status();
        assert!(status.role == MemberRole::Leader && status.term == term && status.has_quorum, "{status:?}");
        (0..3).for_each(|agent| sim.nemesis(NemesisOp::Disk { agent, fault: DiskFault::Repair }));
        assert!(time_on(&sim, hung, acquire).await < S);
    };
    cluster(0, None).start_no_agents().run(script).unwrap();
}

/// Cuts the leader off and connects it again, for 24 s. Returns the number of elections, and whether a follower got a lease meanwhile.
fn flap_leader(round_trip: Duration, period: Duration, crashes_follower: bool) -> (u64, bool) {
    let script = async move |sim: Sim| {
        roles(&sim).await;
        sim.nemesis(NemesisOp::LinkConditions(links(round_trip)));
        sim.sleep(8 * S).await;
        let [leader, one, other] = roles(&sim).await;
        if crashes_follower {
            sim.nemesis(NemesisOp::Crash(other));
        }

        let agent = sim.ready(one).await;
        let first_term = agent.status().term;
        let request =
            async move { agent.lease("a").ttl(60 * S).wait_at_most(60 * S).acquire().await.is_ok() };
        let is_granted = sim.spawn_on(one, request);

        let end = sim.now() + 24 * S;
        while sim.now() < end {
            for op in [NemesisOp::Isolate(leader), NemesisOp::Rejoin(leader)] {
                sim.nemesis(op);
                sim.sleep(period).await;
            }
        }
        let elections = sim.ready(one).await.status().term - first_term;
        (elections, is_granted.now_or_never().is_some_and(Result::unwrap))
    };
    cluster(0, None).run(script).unwrap().value
}

/// Each outage is too short for an election, and the time between two is too short for an acquire.
#[test]
fn leader_whose_slow_links_flap_hands_over_if_the_others_are_a_majority() {
    for (round_trip, period) in variants([(680 * MS, S), (1_400 * MS, S), (300 * MS, 400 * MS)]) {
        assert_eq!(flap_leader(round_trip, period, false), (1, true), "{round_trip:?}");
        assert_eq!(flap_leader(round_trip, period, true).0, 0, "{round_trip:?}");
    }
}

/// The leader fails, and a moment later all other voters stand still until their turns have come. Returns the number of elections.
fn elections_after_a_stall(
    seed: u64,
    voters: usize,
    failure: fn(usize) -> NemesisOp,
    stall_after: Duration,
) -> u64 {
    let script = async move |sim: Sim| {
        for agent in 0..voters {
            let _ = sim.ready(agent).await;
        }
        sim.nemesis(NemesisOp::LinkConditions(links(20 * MS)));
        sim.sleep(2 * S).await;
        let old = find_leader(&sim).await;
        let others = || (0..voters).filter(|agent| *agent != old);
        let status = |agent| sim.agent(agent).unwrap().status();
        let term = status(old).term;

        sim.nemesis(failure(old));
        sim.sleep(stall_after).await;
        others().for_each(|agent| sim.nemesis(NemesisOp::Pause(agent)));
        sim.sleep(450 * MS).await;
        others().for_each(|agent| sim.nemesis(NemesisOp::Resume(agent)));

        assert!(soon(&sim, || others().any(|agent| status(agent).role == MemberRole::Leader)).await);
        others().map(|agent| status(agent).term - term).max().unwrap()
    };
    Sim::builder().seed(seed).agents(voters).run(script).unwrap().value
}

#[test]
fn stall_of_all_followers_does_not_split_the_vote() {
    for seed in variants([0, 1, 2, 3]) {
        for voters in [3, 5] {
            let after_death = elections_after_a_stall(seed, voters, NemesisOp::Crash, 30 * MS);
            let after_silence = elections_after_a_stall(seed, voters, NemesisOp::PowerLoss, 550 * MS);
            assert_eq!([after_death, after_silence], [1, 1], "seed {seed}, {voters} voters");
        }
    }
}
