//! Each loss is in one warning, and nothing floods the log. `fleet/quiet_logs.rs` has the starts and stops.

use std::future::pending;

use futures_util::future::{join, join_all, select};
use leasehold::{
    Client,
    chaos::{NemesisOp, Sim},
    write_leases::{Access, RaftLease, WriteLease},
};

use crate::{MS, S, cluster::find_leader, recorded_log::RecordedLog};

/// The machine of the client.
const CLIENT: usize = 3;

fn with_client(script: impl AsyncFnOnce(&Sim, &Client, &RecordedLog)) {
    let run = async move |sim: Sim| {
        find_leader(&sim).await;
        let client = sim.client(CLIENT, "worker").connect().await.unwrap();
        script(&sim, &client, &RecordedLog::start()).await;
    };
    Sim::builder().agents(3).spares(1).run(run).unwrap();
}

fn cut_off_client(sim: &Sim) {
    (0..3).for_each(|to| sim.nemesis(NemesisOp::Cut { from: CLIENT, to }));
}

fn access(client: &Client, name: &str) -> Access {
    Access::read_write(WriteLease::Raft(RaftLease::new(client, name).unwrap())).danger_unfenced()
}

#[test]
fn holder_that_never_checks_warns_once_and_the_leader_names_it() {
    with_client(async |sim, client, log| {
        let lease = client.acquire("orders").await.unwrap();
        cut_off_client(sim);
        sim.sleep(lease.ttl()).await;
        log.assert_warnings(&["the lease on \"orders\" is lost: no renewal was answered"]);

        sim.nemesis(NemesisOp::HealAll);
        sim.sleep(5 * S).await;
        drop(lease);
        client.close().await;
        log.assert_warnings(&[]);
        assert_eq!(log.take("were not renewed: \"orders\" of \"worker\"").len(), 1);
    });
}

#[test]
fn revoked_leadership_or_write_guard_warns_once() {
    with_client(async |sim, client, log| {
        let _guard = access(client, "db").write().await.unwrap();
        let election = client.election("scheduler").unwrap();
        let operator = async {
            for name in ["db", "scheduler"] {
                sim.ready(0).await.revoke(name, "a test").await.unwrap();
                sim.sleep(15 * S).await;
                log.assert_warnings(&[&format!("{name:?} is lost: agent-0 revoked it")]);
            }
        };
        select(Box::pin(election.lead_gracefully("", S, |_| pending::<()>())), Box::pin(operator)).await;
        assert_eq!(log.take("campaigning again").len(), 1);
    });
}

#[test]
fn many_losses_and_expiries_are_summed_up() {
    with_client(async |sim, client, log| {
        let acquire = async |number: u32| {
            sim.sleep(number * MS).await;
            client.acquire(&format!("job/{number}")).await.unwrap()
        };
        let _leases = join_all((0..300).map(acquire)).await;
        cut_off_client(sim);
        sim.sleep(15 * S).await;

        // A line of a single loss has no number.
        let count = |line: &String| line.split([' ', '=']).find_map(|word| word.parse().ok()).unwrap_or(1);
        for lines in [log.take("WARN"), log.take("expiring leases")] {
            let counts: Vec<u32> = lines.iter().map(count).collect();
            assert!(counts.len() <= 2 && counts.iter().sum::<u32>() == 300, "{lines:#?}");
        }
    });
}

#[test]
fn ends_that_the_holder_has_asked_for_warn_of_nothing() {
    with_client(async |sim, client, log| {
        let _expires = client.lease("expires").without_renewal().acquire().await.unwrap();
        client.acquire("released").await.unwrap().release().await.unwrap();
        client.acquire("left").await.unwrap().leave_to_expire();
        drop(client.acquire("dropped").await.unwrap());
        let held = client.acquire("held").await.unwrap();
        let guard = access(client, "db").write().await.unwrap();

        sim.sleep(15 * S).await;
        let work = async move {
            held.lost().await;
            drop(guard);
        };
        join(client.close(), work).await;
        sim.sleep(15 * S).await;
        log.assert_warnings(&[]);
    });
}

#[test]
fn leader_that_is_stalled_again_and_again_warns_a_few_times() {
    let script = async |sim: Sim| {
        let _lease = sim.ready(0).await.acquire("job").await.unwrap();
        let log = RecordedLog::start();
        for _ in 0..100 {
            sim.nemesis(NemesisOp::Pause(0));
            sim.sleep(500 * MS).await;
            sim.nemesis(NemesisOp::Resume(0));
            sim.sleep(100 * MS).await;
        }
        log.assert_warnings(&["this agent was stalled"; 6]);
    };
    Sim::builder().agents(1).run(script).unwrap();
}

#[test]
fn dead_founder_gets_one_warning() {
    let script = async |sim: Sim| {
        for agent in 0..3 {
            sim.configure(agent, |builder| builder.dead_after(30 * S).forget_after(60 * S));
            sim.nemesis(NemesisOp::Restart(agent));
        }
        let leader = find_leader(&sim).await;
        let log = RecordedLog::start();
        sim.sleep(5 * S).await;
        sim.nemesis(NemesisOp::Wipe { agent: (leader + 1) % 3, joins: false });
        drop(sim.ready(leader).await.acquire("grows the log").await.unwrap());

        sim.sleep(120 * S).await;
        log.assert_warnings(&["a member is unreachable"]);
    };
    Sim::builder().agents(3).start_no_agents().run(script).unwrap();
}

#[test]
fn writer_that_was_paused_beyond_its_limit_is_told_that_limit() {
    let script = async |sim: Sim| {
        let _held = sim.ready(0).await.acquire("db").await.unwrap();
        let builder = sim.client(1, "worker");
        let writer = sim.spawn_on(1, async move {
            let client = builder.connect().await.unwrap();
            access(&client, "db").write_within(30 * S).await.unwrap_err().to_string()
        });
        sim.sleep(29 * S).await;
        sim.nemesis(NemesisOp::Pause(1));
        sim.sleep(3 * S).await;
        sim.nemesis(NemesisOp::Resume(1));

        let error = writer.await.unwrap();
        assert!(error.contains("30s") && !error.contains("0ns"), "{error}");
    };
    Sim::builder().agents(3).run(script).unwrap();
}
