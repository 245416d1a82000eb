//! A slot that a caller doesn't run: what the caller learns, and what its loop logs.

use std::{
    assert_matches,
    sync::{Arc, Mutex},
    time::Duration,
};

use leasehold::{
    Agent, Lease,
    chaos::{LinkConditions, NemesisOp, Sim},
    errors::{AcquireError, MissReason},
};

use crate::{MS, S, cluster::find_leader, recorded_log::RecordedLog};

const HOSTS: usize = 3;

/// The second of the minute in which the slot of each run began.
type Runs = Arc<Mutex<Vec<i64>>>;

fn set_clocks(sim: &Sim, wrong_ms: i64) {
    (0..HOSTS).for_each(|agent| sim.nemesis(NemesisOp::WallClock { agent, wrong_ms }));
}

async fn sleep_until(sim: &Sim, time: Duration) {
    sim.sleep(time - sim.now()).await;
}

/// Starts a loop of the job "report".
async fn start_loop(sim: &Sim, host: usize, agent: &Agent, schedule: &str, runs: &Runs) {
    let (request, runs) = (agent.lease("report").cron(schedule), runs.clone());
    let work = move |lease: Arc<Lease>| {
        runs.lock().unwrap().push(lease.slot().unwrap().timestamp().as_second() % 60);
        async {}
    };
    sim.spawn_on(host, async move { request.singleton(work) }).await.unwrap().unwrap();
}

#[test]
fn slot_behind_a_later_run_is_missed_and_logged_after_the_clocks_were_set_back() {
    let log = RecordedLog::start();
    let script = async |sim: Sim| {
        let (agent, runs) = (sim.ready(0).await, Runs::default());
        set_clocks(&sim, 60_000);
        start_loop(&sim, 0, &agent, "*/5 * * * * *", &runs).await;
        sleep_until(&sim, 12 * S).await;
        set_clocks(&sim, 0);

        let job = agent.lease("report").cron("*/5 * * * * *");
        let error = sim.spawn_on(0, job.acquire()).await.unwrap().unwrap_err();
        assert_matches!(error, AcquireError::SlotMissed { reason: MissReason::LaterSlot(_), .. });
        assert!(error.to_string().contains("may have run"), "{error}");

        runs.lock().unwrap().clear();
        sleep_until(&sim, 77 * S).await;
        assert_eq!(*runs.lock().unwrap(), [15]);
    };
    Sim::builder().agents(HOSTS).run(script).unwrap();
    assert_eq!(log.take("the job has run in a later slot").len(), 11);
}

#[test]
fn new_loop_disregards_a_last_run_that_a_clock_far_ahead_has_named() {
    let script = async |sim: Sim| {
        let (agent, runs) = (sim.ready(0).await, Runs::default());
        set_clocks(&sim, 48 * 60 * 60 * 1_000);
        let job = agent.lease("report").cron("* * * * *");
        sim.spawn_on(0, async { job.acquire().await.unwrap().release().await }).await.unwrap().unwrap();
        set_clocks(&sim, 0);

        start_loop(&sim, 0, &agent, "* * * * *", &runs).await;
        sim.sleep(5 * S).await;
        assert_eq!(*runs.lock().unwrap(), [0]);
    };
    Sim::builder().agents(HOSTS).run(script).unwrap();
}

/// The answers take so long that the slot ends at each step of the acquire.
#[test]
fn grant_that_its_caller_has_abandoned_is_no_run() {
    let script = async |sim: Sim| {
        let leader = find_leader(&sim).await;
        let host = (leader + 1) % HOSTS;
        let agent = sim.ready(host).await;
        set_clocks(&sim, 0);
        let conditions =
            LinkConditions { delay: (200 * MS, 200 * MS), slow: 0.0, ..LinkConditions::default() };
        sim.nemesis(NemesisOp::LinkConditions(conditions));

        let mut missed = 0;
        for step in 1..30 {
            sleep_until(&sim, (10 + 6 * step) * S - 200 * MS - step * 40 * MS).await;
            let job = agent.lease(&format!("job-{step}")).cron("*/2 * * * * *");
            match sim.spawn_on(host, job.acquire()).await.unwrap() {
                Ok(run) => _ = run.release().await.unwrap(),
                Err(AcquireError::SlotMissed { reason: MissReason::Ended, .. }) => missed += 1,
                Err(error) => panic!("{error}"),
            }
        }
        assert!((1..29).contains(&missed), "{missed}");
    };
    Sim::builder().agents(HOSTS).run(script).unwrap();
}

/// The job runs in the tenth second, with a slot of 20 s. Returns the runs of a loop with this schedule, in its first 12 s.
fn deploy(schedule: &'static str, at: Duration, outage: Duration) -> Vec<i64> {
    let script = async move |sim: Sim| {
        let (agent, runs) = (sim.ready(0).await, Runs::default());
        set_clocks(&sim, 0);
        sleep_until(&sim, 10 * S).await;
        let job = agent.lease("report").cron("10,30 * * * * *");
        sim.spawn_on(0, job.acquire()).await.unwrap().unwrap().release().await.unwrap();

        sleep_until(&sim, at).await;
        sim.nemesis(NemesisOp::Isolate(0));
        start_loop(&sim, 0, &agent, schedule, &runs).await;
        sim.sleep(outage).await;
        sim.nemesis(NemesisOp::HealAll);
        sim.sleep(12 * S).await;
        runs.lock().unwrap().clone()
    };
    Sim::builder().agents(HOSTS).run(script).unwrap().value
}

#[test]
fn loop_with_a_changed_schedule_first_runs_at_its_next_time() {
    let log = RecordedLog::start();
    assert_eq!(deploy("12,25 * * * * *", 15 * S, MS), [25]);
    assert_eq!(log.take("after a change of the schedule").len(), 1);

    // The last run can't be read for longer than one request waits.
    assert_eq!(deploy("12,40 * * * * *", 15 * S, 15 * S), [40]);
}

#[test]
fn loop_catches_up_with_a_slot_that_began_after_that_of_the_last_run() {
    assert_eq!(deploy("10,30 * * * * *", 35 * S, MS), [30]);
    assert_eq!(deploy("12,32 * * * * *", 35 * S, MS), [32]);
}

#[test]
fn first_start_of_a_cluster_logs_one_line_for_each_loop_and_a_later_miss_another() {
    let log = RecordedLog::start();
    let script = async |sim: Sim| {
        let runs = Runs::default();
        for host in 0..HOSTS {
            sim.configure(host, |builder| builder.ttl(10 * S).ttl_max(10 * S));
            sim.nemesis(NemesisOp::Restart(host));
        }
        for host in 0..HOSTS {
            let agent = loop {
                match sim.handle(host) {
                    Some(agent) => break agent,
                    None => sim.sleep(10 * MS).await,
                }
            };
            start_loop(&sim, host, &agent, "*/2 * * * * *", &runs).await;
        }
        sim.sleep(30 * S).await;
        assert!((3..12).contains(&runs.lock().unwrap().len()), "{runs:?}");
        let lines = log.take("has missed");
        assert!(
            lines.len() == HOSTS && lines.iter().all(|line| line.contains("another process")),
            "{lines:#?}"
        );

        let _pause = sim.ready(0).await.acquire("report").await.unwrap();
        sim.sleep(9 * S).await;
        assert!(log.take("has missed").len() >= 3 * HOSTS);
    };
    Sim::builder().agents(HOSTS).discover(HOSTS).in_memory().start_no_agents().run(script).unwrap();
}

#[test]
fn job_that_has_never_run_goes_on_logging_its_misses() {
    let log = RecordedLog::start();
    let script = async |sim: Sim| {
        let (agent, runs) = (sim.ready(0).await, Runs::default());
        let _pause = agent.acquire("report").await.unwrap();
        start_loop(&sim, 0, &agent, "*/2 * * * * *", &runs).await;

        sim.sleep(90 * S).await;
        log.take("has missed");
        sim.sleep(9 * S).await;
        assert!(log.take("has missed").len() >= 4);
    };
    Sim::builder().agents(1).run(script).unwrap();
}
