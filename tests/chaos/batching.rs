//! How many messages and commits a request takes. The network and the disks have fixed delays here, so the times are exact.

use std::time::Duration;

use futures_util::future::{join, join_all, try_join_all};
use leasehold::{
    chaos::{
        DiskFault, DiskLatency, InjectedBug, LinkConditions, MessageKind, NemesisOp, Sim, SimBuilder,
        TraceEvent,
    },
    errors::{AcquireError, RenewError},
};

use crate::{MS, S, cluster::find_leader};

/// The methods of the transport.
const APPEND: u8 = 1;
const LEADER_REQUEST: u8 = 16;

const DELAY: Duration = Duration::from_micros(50);
const SYNC: Duration = Duration::from_micros(500);
/// An acquire at a follower: two round trips and a sync.
const ACQUIRE: Duration = DELAY.saturating_mul(4).saturating_add(SYNC);

fn cluster(agents: usize) -> SimBuilder {
    let links = LinkConditions { delay: (DELAY, DELAY), slow: 0.0, ..LinkConditions::default() };
    let disks = DiskLatency {
        write: (Duration::ZERO, Duration::ZERO),
        sync: (SYNC, SYNC),
        slow: 0.0,
        ..DiskLatency::default()
    };
    Sim::builder().agents(agents).link_conditions(links).disk_latency(disks).timer_delay_max(Duration::ZERO)
}

/// Makes the link from the leader to this follower slower, so that commits don't need the follower.
fn make_late(sim: &Sim, leader: usize, follower: usize) {
    let conditions = LinkConditions { delay: (3 * DELAY, 3 * DELAY), slow: 0.0, ..LinkConditions::default() };
    sim.nemesis(NemesisOp::LinkConditionsBetween { from: leader, to: follower, conditions });
}

/// The number of requests with this method that an agent was sent since this time.
fn requests(sim: &Sim, since: Duration, wanted: u8, receiver: usize) -> usize {
    let is_wanted = |(at, event): &&(Duration, TraceEvent)| {
        *at >= since
            && matches!(event, TraceEvent::Sent { kind: MessageKind::Request, method, to, .. }
                if (*method, *to) == (wanted, receiver))
    };
    sim.trace().events.iter().filter(is_wanted).count()
}

#[test]
fn follower_that_commits_do_not_need_gets_batches_until_the_other_one_stalls() {
    let script = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        let (fast, late) = ((leader + 1) % 3, (leader + 2) % 3);
        make_late(&sim, leader, late);
        let agent = sim.ready(leader).await;
        // After the entries of the start, the leader may still pause for the fast follower. The other one would then stay ahead.
        sim.sleep(S).await;
        let acquire_fifty = async || {
            let began = sim.now();
            for _ in 0..25 {
                agent.acquire("x").await.unwrap().release().await.unwrap();
            }
            assert!(sim.now() - began < 50 * ACQUIRE + 10 * MS, "{:?}", sim.now() - began);
            requests(&sim, began, APPEND, late)
        };
        let appends = acquire_fifty().await;
        assert!(appends < 20, "{appends}");
        sim.nemesis(NemesisOp::Disk { agent: fast, fault: DiskFault::Stall(270 * MS) });
        assert!(acquire_fifty().await >= 49);
    };
    cluster(3).run(script).unwrap();
}

#[test]
fn read_at_a_follower_does_not_wait_for_its_next_batch() {
    let script = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        make_late(&sim, leader, (leader + 1) % 3);
        let (agent, late) = (sim.ready(leader).await, sim.ready((leader + 1) % 3).await);
        for _ in 0..5 {
            agent.acquire("x").await.unwrap().release().await.unwrap();
            let lease = agent.acquire("x").await.unwrap();
            let began = sim.now();
            assert_eq!(late.holder("x").await.unwrap().unwrap().token, lease.token());
            assert!(sim.now() - began < 2 * ACQUIRE, "{:?}", sim.now() - began);
            lease.release().await.unwrap();
        }
    };
    cluster(3).run(script).unwrap();
}

#[test]
fn handoff_takes_one_commit() {
    const TASKS: u32 = 4;
    const TURNS: u32 = 20;
    for offset in 0..3 {
        let script = async |sim: Sim| {
            let leader = find_leader(&sim).await;
            make_late(&sim, leader, (leader + 1) % 3);
            let agent = sim.ready((leader + offset) % 3).await;
            let began = sim.now();
            let take_turns = async |_| {
                for _ in 0..TURNS {
                    agent.acquire("x").await.unwrap().release().await.unwrap();
                }
            };
            join_all((0..TASKS).map(take_turns)).await;
            let each = (sim.now() - began) / (TASKS * TURNS);
            assert!(each < ACQUIRE * 3 / 2, "{each:?} at agent {offset} after the leader");
        };
        cluster(3).run(script).unwrap();
    }
}

#[test]
fn follower_forwards_concurrent_requests_together_and_each_has_its_own_result() {
    let script = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        let agent = sim.ready((leader + 1) % 3).await;
        let _held = sim.ready(leader).await.acquire("7").await.unwrap();
        let began = sim.now();
        // Those with large metadata don't fit into one request.
        let acquire = async |number: usize| {
            let metadata = vec![0; if number < 30 { 10 } else { 4_096 }];
            agent.lease(&number.to_string()).metadata(metadata).try_acquire().await
        };
        let mut results = join_all((0..60).map(acquire)).await;
        assert!(matches!(results.remove(7), Err(AcquireError::Held { .. })));
        let leases: Vec<_> = results.into_iter().map(Result::unwrap).collect();
        assert!(requests(&sim, began, LEADER_REQUEST, leader) <= 32);
        for lease in &leases {
            assert_eq!(agent.holder(lease.name().as_str()).await.unwrap().unwrap().token, lease.token());
        }
        let began = sim.now();
        try_join_all(leases.into_iter().map(|lease| lease.release())).await.unwrap();
        assert!(requests(&sim, began, LEADER_REQUEST, leader) < 10);
    };
    cluster(3).run(script).unwrap();
}

#[test]
fn renewal_at_a_follower_needs_a_heartbeat_only_with_more_than_three_voters() {
    for agents in [3, 5] {
        let script = async |sim: Sim| {
            let leader = find_leader(&sim).await;
            let follower = (leader + 1) % agents;
            let lease = sim.ready(follower).await.acquire("x").await.unwrap();
            let began = sim.now();
            for _ in 0..20 {
                lease.renew().await.unwrap();
            }
            let heartbeats = requests(&sim, began, APPEND, follower);
            assert!(if agents == 3 { heartbeats < 5 } else { heartbeats >= 19 }, "{heartbeats}");
        };
        cluster(agents).run(script).unwrap();
    }
}

/// The leader and another member are cut off from a majority, which may elect another leader. Panics if the leader still renews
/// a lease of that member: a voter of five, or a learner.
pub(crate) fn renew_in_a_minority(seed: u64, bug: Option<InjectedBug>) {
    let voters = if seed.is_multiple_of(2) { 5 } else { 3 };
    let script = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        let is_suitable = |agent: &usize| {
            let role = sim.agent(*agent).unwrap().status().role;
            *agent != leader && (role == leasehold::members::MemberRole::Learner) == (voters == 3)
        };
        for agent in 0..5 {
            let _ = sim.ready(agent).await;
        }
        sim.sleep(5 * S).await;
        let holder = (0..5).find(is_suitable).unwrap();
        let lease = sim.ready(holder).await.acquire("x").await.unwrap();
        for other in (0..5).filter(|agent| ![leader, holder].contains(agent)) {
            for cut_off in [leader, holder] {
                sim.nemesis(NemesisOp::Cut { from: cut_off, to: other });
                sim.nemesis(NemesisOp::Cut { from: other, to: cut_off });
            }
        }
        let renewal = sim.spawn_on(holder, async move { lease.renew().await }).await.unwrap();
        assert!(matches!(renewal, Err(RenewError::Unavailable { .. })), "{renewal:?}");
    };
    let cluster = cluster(5).seed(seed).voters_max(voters);
    bug.into_iter().fold(cluster, SimBuilder::inject_bug).run(script).unwrap();
}

#[test]
fn leader_and_one_member_that_are_no_quorum_renew_nothing() {
    for seed in 0..2 {
        renew_in_a_minority(seed, None);
        assert!(
            std::panic::catch_unwind(|| renew_in_a_minority(seed, Some(InjectedBug::AnyFollowerConfirms)))
                .is_err()
        );
    }
}

/// The last batch of such a leader never ends. Requests that waited for it would have an unknown effect.
#[test]
fn leader_that_is_cut_off_rejects_requests_behind_its_last_batch() {
    let script = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        let agent = sim.ready(leader).await;
        sim.nemesis(NemesisOp::Isolate(leader));
        let client = sim.spawn_on(leader, async move {
            let acquire = async |name| agent.lease(name).wait_at_most(S).acquire().await.unwrap_err();
            (acquire("first").await, acquire("second").await)
        });
        let (first, second) = client.await.unwrap();
        assert!(matches!(first, AcquireError::Unknown { .. }), "{first}");
        assert!(matches!(second, AcquireError::Unavailable { .. }), "{second}");
    };
    cluster(3).run(script).unwrap();
}

#[test]
fn refusals_in_a_batch_reach_only_their_own_acquires() {
    let script = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        let agent = sim.ready(leader).await;
        let _held = agent.acquire("4").await.unwrap();
        let acquire = async |number: usize| {
            let ttl = if number % 3 == 2 { 21 * S } else { 5 * S };
            agent.lease(&number.to_string()).ttl(ttl).try_acquire().await
        };
        for (number, result) in join_all((0..9).map(acquire)).await.into_iter().enumerate() {
            match result {
                Ok(lease) if number % 3 != 2 && number != 4 => {
                    let holder = agent.holder(&number.to_string()).await.unwrap().unwrap();
                    assert_eq!(holder.token, lease.token());
                }
                Err(AcquireError::Refused { detail, .. }) if number % 3 == 2 => {
                    assert!(detail.contains("too long"), "{detail}");
                }
                Err(AcquireError::Held { .. }) if number == 4 => {}
                other => panic!("{number}: {other:?}"),
            }
        }
    };
    let mut timing = leasehold::settings::Timing::default();
    timing.ttl_max_default = 20 * S;
    cluster(3).in_memory().timing(timing).run(script).unwrap();
}

/// Only the batch reaches the log. The requests after it have no effect, but the errors must not promise that.
#[test]
fn acquires_in_a_batch_without_an_answer_have_an_unknown_effect() {
    let script = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        let agent = sim.ready(leader).await;
        sim.nemesis(NemesisOp::Isolate(leader));
        let client = sim.spawn_on(leader, async move {
            join_all(["a", "b", "c"].map(|name| agent.lease(name).try_acquire())).await
        });
        for result in client.await.unwrap() {
            assert!(matches!(result, Err(AcquireError::Unknown { .. })), "{result:?}");
        }
    };
    cluster(3).run(script).unwrap();
}

#[test]
fn requests_in_a_batch_without_an_answer_are_sent_again() {
    let script = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        let follower = (leader + 1) % 3;
        let agent = sim.ready(follower).await;
        let names = ["a", "b", "c", "d"];
        let cut_off = async || {
            sim.nemesis(NemesisOp::Isolate(follower));
            sim.sleep(5 * S).await;
            sim.nemesis(NemesisOp::HealAll);
        };
        let acquires = try_join_all(names.map(|name| agent.lease(name).ttl(30 * S).try_acquire()));
        let ((), leases) = join(cut_off(), acquires).await;
        let releases = try_join_all(leases.unwrap().into_iter().map(|lease| lease.release()));
        let ((), released) = join(cut_off(), releases).await;
        assert_eq!(released.unwrap(), [const { leasehold::leases::Released::Released }; 4]);
        for name in names {
            assert_eq!(agent.holder(name).await.unwrap(), None);
        }
    };
    cluster(3).run(script).unwrap();
}
