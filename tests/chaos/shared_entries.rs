//! Commands that share a log entry behave as if each had its own.

use futures_util::future::{join_all, try_join_all};
use leasehold::{
    Agent, Lease,
    chaos::{InjectedBug, NemesisOp, Sim, TraceEvent, check},
};

use crate::{
    S,
    cluster::find_leader,
    mixed_releases::{self, RELEASED_VERSION},
};

const COMMANDS: usize = 40;

async fn acquire_together(agent: &Agent, prefix: &str) -> Vec<Lease> {
    let acquires =
        (0..COMMANDS).map(|number| agent.lease(&format!("{prefix}{number}")).ttl(60 * S).acquire());
    try_join_all(acquires).await.unwrap()
}

#[test]
fn watch_goes_on_after_any_command_of_an_entry_at_any_agent() {
    let script = async |sim: Sim| {
        let leader = sim.ready(find_leader(&sim).await).await;
        let mut watch = leader.watch_prefix("a").await.unwrap();
        let _leases = acquire_together(&leader, "a").await;
        let mut changes = Vec::new();
        while changes.len() < COMMANDS {
            changes.push(watch.next().await.unwrap());
        }
        for (number, pair) in changes.windows(2).enumerate() {
            let agent = sim.ready(number % 3).await;
            let mut resumed = agent.watch_prefix("a").await.unwrap().since(pair[0].index);
            assert_eq!(resumed.next().await.as_ref(), Some(&pair[1]));
        }
    };
    Sim::builder().agents(3).run(script).unwrap();
}

#[test]
fn waiters_of_one_entry_have_their_own_places() {
    let script = async |sim: Sim| {
        let leader = sim.ready(find_leader(&sim).await).await;
        let _held = leader.acquire("x").await.unwrap();
        let waiters = join_all((0..COMMANDS).map(|_| leader.lease("x").wait_at_most(2 * S).acquire()));
        let look = async {
            sim.sleep(S).await;
            leader.inspect("x").await.unwrap().waiters
        };
        let (_, waiters) = futures_util::future::join(waiters, look).await;
        assert_eq!(waiters.len(), COMMANDS);
        assert!(waiters.is_sorted_by(|one, next| one.queued_at < next.queued_at), "{waiters:?}");
    };
    Sim::builder().agents(3).run(script).unwrap();
}

#[test]
fn indexes_stay_equal_over_snapshots_and_restarts_and_reads_see_every_command() {
    let script = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        let (agent, follower, absent) = (sim.ready(leader).await, (leader + 1) % 3, (leader + 2) % 3);
        sim.nemesis(NemesisOp::Crash(absent));
        for round in 0..5 {
            let leases = acquire_together(&agent, &format!("{round}/")).await;
            let reader = sim.ready(follower).await;
            assert_eq!(reader.leases(&format!("{round}/"), None, 100).await.unwrap().0.len(), COMMANDS);
            try_join_all(leases.into_iter().map(Lease::release)).await.unwrap();
        }
        sim.nemesis(NemesisOp::Restart(absent));
        let _ = sim.ready(absent).await;
        sim.nemesis(NemesisOp::Crash(follower));
        sim.nemesis(NemesisOp::Restart(follower));
        let _ = sim.ready(follower).await;
        sim.sleep(5 * S).await;
        let applied = [0, 1, 2].map(|agent| sim.agent(agent).unwrap().status().applied);
        assert!(applied == [applied[0]; 3] && applied[0] > 10 * COMMANDS as u64, "{applied:?}");
        // The log has fewer entries than a snapshot needs. Their commands count.
        let is_installed = |(_, event): &(_, TraceEvent)| matches!(event, TraceEvent::Installed { agent, .. } if *agent == absent);
        assert!(sim.trace().events.iter().any(is_installed));
    };
    let report = Sim::builder().agents(3).snapshot_after(60, 10).run(script).unwrap();
    assert_eq!(check::all(&report.history), []);
}

#[test]
fn each_command_has_its_own_entry_until_the_last_member_of_old_data_has_returned() {
    let script = async |sim: Sim| {
        // Each agent leads or forwards. A program with format 4 could not read the log after an entry of format 5.
        for (round, (count, version, used)) in
            [(3, 4, 4), (2, RELEASED_VERSION, 4), (3, 4, 4), (3, RELEASED_VERSION, RELEASED_VERSION)]
                .into_iter()
                .enumerate()
        {
            mixed_releases::start_anew(&sim, count, version).await;
            for asked in 0..count {
                let (handle, prefix) = (sim.ready(asked).await, format!("{round}/{asked}/"));
                let pairs = async move {
                    try_join_all(acquire_together(&handle, &prefix).await.into_iter().map(Lease::release))
                        .await
                };
                sim.spawn_on(asked, pairs).await.unwrap().unwrap();
            }
            assert_eq!(sim.ready(0).await.status().format_version, used);
        }
    };
    let report = Sim::builder().start_no_agents().run(script).unwrap();
    assert_eq!(check::all(&report.history), []);
}

/// The random faults find them, too, in `every_bug_is_found`.
#[test]
fn command_that_is_applied_twice_and_swapped_answers_are_found() {
    for bug in [None, Some(InjectedBug::CommandAppliedTwice), Some(InjectedBug::AnswersSwapped)] {
        let script = async |sim: Sim| {
            let leader = sim.ready(find_leader(&sim).await).await;
            let mut are_own = true;
            for lease in acquire_together(&leader, "a").await {
                are_own &= leader
                    .holder(lease.name().as_str())
                    .await
                    .is_ok_and(|it| it.unwrap().token == lease.token());
            }
            sim.sleep(S).await;
            are_own
        };
        let cluster = bug.into_iter().fold(Sim::builder().agents(3), |cluster, bug| cluster.inject_bug(bug));
        let report = cluster.run(script).unwrap();
        assert_eq!(report.value && check::all(&report.history).is_empty(), bug.is_none(), "{bug:?}");
    }
}
