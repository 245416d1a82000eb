//! Three hosts run a scheduled job, through outages, new clusters and wrong clocks (rule L13).

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use leasehold::{
    Agent, Lease,
    chaos::{InjectedBug, NemesisOp, Sim, check},
    errors::{AcquireError, MissReason},
};

use crate::{
    MS, S,
    mixed_releases::{RELEASED_VERSION, restart_with, start_anew},
    recorded_log::RecordedLog,
    seeds::{run_seeds, seeds},
};

const HOSTS: usize = 3;
const SCHEDULE: &str = "*/20 * * * * *";
const SLOT: Duration = Duration::from_secs(20);
/// Also the bootstrap wait.
const TTL: Duration = Duration::from_secs(5);

/// The start of the slot of each run, in seconds.
type Runs = Arc<Mutex<Vec<i64>>>;

/// Tries the job every second or two, as an eager crontab does. A run is short, or else may outlast its slot.
async fn try_often(sim: Sim, agent: Agent, runs: Runs, has_long_runs: bool) {
    loop {
        sim.sleep(sim.random_duration(S, 2 * S)).await;
        let Ok(lease) = agent.lease("report").cron(SCHEDULE).ttl(TTL).acquire().await else { continue };
        runs.lock().unwrap().push(lease.slot().unwrap().timestamp().as_second());

        let longest = if has_long_runs && sim.random_below(4) == 0 { 2 * SLOT } else { 100 * MS };
        sim.sleep(sim.random_duration(Duration::ZERO, longest)).await;
        let _ = lease.release().await;
    }
}

fn start_hosts(sim: &Sim, has_long_runs: bool) -> Runs {
    let runs = Runs::default();
    for host in 0..HOSTS {
        let (inner, runs) = (sim.clone(), runs.clone());
        sim.respawn_on(host, move |agent| try_often(inner.clone(), agent, runs.clone(), has_long_runs));
    }
    runs
}

/// Makes the wall clock of a host wrong by up to this much.
fn set_clock(sim: &Sim, agent: usize, error_max: Duration) {
    let max_ms = error_max.as_millis() as u64;
    sim.nemesis(NemesisOp::WallClock {
        agent,
        wrong_ms: sim.random_below(2 * max_ms) as i64 - max_ms as i64,
    });
}

/// Crashes all agents, cuts them off, and lets their clocks jump. Fails if a slot runs twice, or if the job doesn't go on.
fn run_with_faults(seed: u64, is_in_memory: bool, bug: Option<InjectedBug>) -> Result<(), String> {
    // A new cluster relies on clocks that differ by less than its bootstrap wait. A lasting one relies on nothing.
    let error_max = if is_in_memory { TTL * 2 / 5 } else { 3 * SLOT };
    let script = async move |sim: Sim| {
        for host in 0..HOSTS {
            sim.configure(host, |builder| builder.ttl(TTL).ttl_max(TTL));
            sim.nemesis(NemesisOp::Restart(host));
        }
        let runs = start_hosts(&sim, true);

        for _ in 0..6 {
            sim.sleep(sim.random_duration(SLOT / 2, SLOT * 3 / 2)).await;
            let host = sim.random_below(HOSTS as u64) as usize;
            set_clock(&sim, host, error_max);
            if sim.random_below(3) == 0 {
                sim.nemesis(NemesisOp::Isolate(host));
                sim.sleep(sim.random_duration(S, SLOT)).await;
                sim.nemesis(NemesisOp::HealAll);
            } else {
                (0..HOSTS).for_each(|host| sim.nemesis(NemesisOp::Crash(host)));
                (0..HOSTS).for_each(|host| sim.nemesis(NemesisOp::Restart(host)));
            }
        }

        (0..HOSTS).for_each(|agent| sim.nemesis(NemesisOp::WallClock { agent, wrong_ms: 0 }));
        let before = runs.lock().unwrap().len();
        sim.sleep(error_max + 4 * SLOT).await;
        runs.lock().unwrap().len() > before
    };

    let mut cluster = Sim::builder().seed(seed).agents(HOSTS).discover(HOSTS).start_no_agents();
    if is_in_memory {
        cluster = cluster.in_memory();
    }
    if let Some(bug) = bug {
        cluster = cluster.inject_bug(bug);
    }
    let report = cluster.run(script).map_err(|error| error.to_string())?;
    match check::l13(&report.history).first() {
        Some(violation) => Err(violation.to_string()),
        None if !report.value => Err("the job doesn't run after the faults".to_owned()),
        None => Ok(()),
    }
}

/// In memory.
pub(crate) fn run(seed: u64, bug: Option<InjectedBug>) -> Result<(), String> {
    run_with_faults(seed, true, bug)
}

#[test]
fn no_slot_runs_twice_when_all_agents_in_memory_crash() {
    run_seeds(seeds(2, 200), |seed| run(seed, None));
}

#[test]
fn no_slot_runs_twice_when_wall_clocks_jump() {
    run_seeds(seeds(2, 200), |seed| run_with_faults(seed, false, None));
}

#[test]
fn new_cluster_that_repeats_a_slot_is_found() {
    let is_found =
        |seed| run(seed, Some(InjectedBug::SlotHorizonIgnored)).is_err_and(|text| text.starts_with("L13"));
    assert!((0..5).any(is_found));
}

#[test]
fn recovery_from_a_copy_that_lacks_the_last_run_repeats_no_slot() {
    let script = async |sim: Sim| {
        let job = async |host| sim.ready(host).await.lease("report").cron("0 * * * *").acquire().await;
        let _ = sim.ready(2).await;
        sim.sleep(5 * S).await;
        sim.nemesis(NemesisOp::Crash(2));
        job(0).await.unwrap().release().await.unwrap();
        (0..2).for_each(|host| sim.nemesis(NemesisOp::Crash(host)));

        sim.sleep(15 * S).await;
        sim.recover(2).await.unwrap();
        sim.nemesis(NemesisOp::Restart(2));
        job(2).await.map(drop)
    };
    let cluster = || Sim::builder().agents(HOSTS);
    let error = cluster().run(script).unwrap().value.unwrap_err();
    assert!(
        matches!(error, AcquireError::SlotMissed { reason: MissReason::BeforeCluster { .. }, .. }),
        "{error}"
    );

    let with_bug = cluster().inject_bug(InjectedBug::SlotHorizonIgnored).run(script).unwrap();
    assert_eq!(check::l13(&with_bug.history).len(), 1);
}

#[test]
fn clocks_that_differ_by_seconds_neither_lose_nor_repeat_a_slot() {
    let script = async |sim: Sim| {
        (0..HOSTS).for_each(|host| set_clock(&sim, host, 3 * S));
        let runs = start_hosts(&sim, false);
        sim.sleep(5 * SLOT + SLOT / 2).await;
        runs.lock().unwrap().clone()
    };
    run_seeds(seeds(2, 100), |seed| {
        let runs = Sim::builder().seed(seed).agents(HOSTS).run(script).unwrap().value;
        assert!(runs.len() >= 5 && runs.array_windows().all(|[one, next]| next - one == 20), "{runs:?}");
        Ok(())
    });
}

#[test]
fn caller_whose_clock_is_ahead_waits_for_the_leader_and_is_told_both_clocks() {
    let script = async |sim: Sim| {
        let ahead = (crate::cluster::find_leader(&sim).await + 1) % HOSTS;
        let agent = sim.ready(ahead).await;
        sim.nemesis(NemesisOp::WallClock { agent: ahead, wrong_ms: 60_000 });
        let job = || agent.lease("report").cron("1 0 1 1 *");

        let error = sim.spawn_on(ahead, job().wait_at_most(S).acquire()).await.unwrap().unwrap_err();
        assert!(matches!(error, AcquireError::Unavailable { .. }), "{error}");
        assert!(error.to_string().contains("which shows 2026-01-01T00:00:"), "{error}");
        assert!(error.to_string().contains("machine's shows 2026-01-01T00:01:"), "{error}");

        let _run = sim.spawn_on(ahead, job().acquire()).await.unwrap().unwrap();
        assert!(sim.now() > 59 * S);
    };
    Sim::builder().agents(HOSTS).run(script).unwrap();
}

#[test]
fn slot_that_ends_behind_a_long_run_is_missed_unless_that_run_is_its_own() {
    let script = async |sim: Sim| {
        let (one, other) = (sim.ready(0).await, sim.ready(1).await);
        let _long_run = one.lease("report").cron(SCHEDULE).acquire().await.unwrap();
        let job = || other.lease("report").cron(SCHEDULE).retry_failed().acquire();

        let own = job().await.unwrap_err();
        assert!(matches!(own, AcquireError::AlreadyRan { .. }), "{own}");
        let next = job().await.unwrap_err();
        assert!(matches!(next, AcquireError::SlotMissed { reason: MissReason::Ended, .. }), "{next}");
        sim.sleep(S).await;
        assert_eq!(one.inspect("report").await.unwrap().waiter_count, 0);
    };
    Sim::builder().agents(HOSTS).run(script).unwrap();
}

#[test]
fn job_is_unavailable_until_all_members_know_slots() {
    let script = async |sim: Sim| {
        start_anew(&sim, HOSTS, RELEASED_VERSION - 1).await;
        let job = async || {
            let request = sim.ready(0).await.lease("report").cron("@yearly");
            sim.spawn_on(0, async { request.acquire().await.map(drop) }).await.unwrap()
        };

        // The absent member keeps the cluster at the format of its data.
        start_anew(&sim, HOSTS - 1, RELEASED_VERSION).await;
        let error = job().await.unwrap_err();
        assert!(
            matches!(&error, AcquireError::Unavailable { detail, .. } if detail.contains("upgrade")),
            "{error}"
        );

        restart_with(&sim, HOSTS - 1, RELEASED_VERSION).await;
        job().await.unwrap();
    };
    Sim::builder().start_no_agents().run(script).unwrap();
}

/// Starts a loop for every even second. Its second run fails, and its fourth takes 7 s. Notes each slot, and how late its run is.
#[expect(clippy::disallowed_methods, reason = "the work is ordinary tokio code")]
async fn start_loop(sim: &Sim, host: usize, retry_failed: bool, runs: &Arc<Mutex<Vec<(i64, i64)>>>) {
    let (agent, runs) = (sim.ready(host).await, runs.clone());
    let work = move |lease: Arc<Lease>| {
        let slot_ms = lease.slot().unwrap().timestamp().as_millisecond();
        let now_ms = (lease.expires_at() - lease.remaining()).timestamp_millis();
        let mut runs = runs.lock().unwrap();
        runs.push((slot_ms / 1_000 % 60, now_ms - slot_ms));
        let number = runs.len();
        async move {
            tokio::time::sleep(if number == 4 { 7 * S } else { 10 * MS }).await;
            if number == 2 { Err("the second run fails") } else { Ok(()) }
        }
    };
    let request = agent.lease("report").cron("*/2 * * * * *");
    let request = if retry_failed { request.retry_failed() } else { request };
    sim.spawn_on(host, async move { request.singleton(work) }).await.unwrap().unwrap();
}

/// The slots and delays of that job until the 29th second of the minute, with loops that begin in the 11th.
fn run_loops(hosts: usize, retry_failed: bool) -> (Vec<i64>, Vec<i64>) {
    let script = async |sim: Sim| {
        (0..HOSTS).for_each(|agent| sim.nemesis(NemesisOp::WallClock { agent, wrong_ms: 0 }));
        sim.sleep(11 * S - sim.now()).await;
        let runs = Arc::default();
        for host in 0..hosts {
            start_loop(&sim, host, retry_failed, &runs).await;
        }
        sim.sleep(18 * S).await;
        runs.lock().unwrap().iter().copied().unzip()
    };
    Sim::builder().agents(HOSTS).run(script).unwrap().value
}

#[test]
fn loop_runs_each_slot_at_its_start_and_logs_those_that_are_missed_or_fail() {
    for hosts in [1, HOSTS] {
        let log = RecordedLog::start();
        let (slots, delays) = run_loops(hosts, false);
        assert_eq!(slots, [12, 14, 16, 18, 24, 26, 28]);
        assert!(
            delays.iter().zip(slots).all(|(delay, slot)| slot == 24 || (-1..100).contains(delay)),
            "{delays:?}"
        );

        for expected in [
            "the job has never run",
            "from 2026-01-01T00:00:14Z to 2026-01-01T00:00:16Z has failed",
            "missed the slots from 2026-01-01T00:00:20Z to 2026-01-01T00:00:24Z",
        ] {
            assert!(!log.take(expected).is_empty(), "{expected}");
        }
    }
}

#[test]
fn loop_repeats_a_failed_slot_on_request() {
    assert_eq!(run_loops(1, true).0[..4], [12, 14, 14, 16]);
}

/// The waiter is cut off when its turn comes, so its lease expires unseen.
#[test]
fn waiter_that_has_missed_its_turn_runs_the_job_when_it_is_back() {
    let script = async |sim: Sim| {
        let (host, other) = (sim.ready(0).await, sim.ready(1).await);
        let by_hand = other.lease("nightly").ttl(60 * S).acquire().await.unwrap();
        let job = sim.spawn_on(0, host.lease("nightly").cron("@yearly").acquire());
        sim.sleep(S).await;

        sim.nemesis(NemesisOp::Isolate(0));
        sim.sleep(3 * S).await;
        by_hand.release().await.unwrap();
        sim.sleep(30 * S).await;
        let skipped = other.lease("nightly").cron("@yearly").acquire().await.unwrap_err();
        assert!(matches!(&skipped, AcquireError::AlreadyRan { run, .. } if run.has_failed()), "{skipped}");

        sim.nemesis(NemesisOp::HealAll);
        job.await.unwrap().unwrap().release().await.unwrap();
        let skipped = other.lease("nightly").cron("@yearly").acquire().await.unwrap_err();
        assert!(matches!(&skipped, AcquireError::AlreadyRan { run, .. } if !run.has_failed()), "{skipped}");
    };
    for seed in 0..3 {
        Sim::builder().seed(seed).agents(HOSTS).run(script).unwrap();
    }
}
