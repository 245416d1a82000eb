//! Three hosts start a job at each tick of a schedule. Outages and slow jobs delay its runs.

use std::{cell::RefCell, ops::Range, rc::Rc, time::Duration};

use futures_util::future::{join, join_all};
use leasehold::{
    chaos::{InjectedBug, NemesisOp, Sim},
    errors::AcquireError,
};

use crate::{
    MS, S,
    seeds::{run_seeds, seeds},
};

const HOSTS: usize = 3;
const TICKS: u32 = 6;
const PERIOD: Duration = Duration::from_secs(6);
/// The time that a cluster needs for an answer after an outage.
const RECOVERY: Duration = Duration::from_secs(2);

#[derive(Default)]
struct Runs {
    /// The tick of each run.
    ticks: Vec<u32>,
    /// The runs whose release got no answer. They may count as failed, and be repeated.
    unconfirmed: usize,
}

/// One host's attempt to run the job for a tick.
async fn try_to_run(sim: &Sim, host: usize, tick: u32, length: Duration, runs: Rc<RefCell<Runs>>) {
    // The clocks of the hosts differ.
    sim.sleep(tick * PERIOD + sim.random_duration(Duration::ZERO, PERIOD / 50)).await;
    let (agent, host_sim) = (sim.ready(host).await, sim.clone());
    let attempt = async move {
        let mut request = agent.lease("nightly").once_per(PERIOD).ttl(60 * S);
        if host == 0 {
            // It waits for the result of each run.
            request = request.retry_failed();
        }
        match request.acquire().await {
            Ok(lease) => {
                runs.borrow_mut().ticks.push(tick);
                host_sim.sleep(length).await;
                let is_unconfirmed = lease.release().await.is_err();
                runs.borrow_mut().unconfirmed += usize::from(is_unconfirmed);
            }
            Err(error) => assert!(matches!(error, AcquireError::AlreadyRan { .. }), "{error}"),
        }
    };
    sim.spawn_on(host, attempt).await.unwrap();
}

/// Cuts off one host or all of them, at two of the ticks. Returns when that was, since the first tick.
async fn cause_outages(sim: &Sim) -> Vec<Range<Duration>> {
    let (began, mut outages) = (sim.now(), Vec::new());
    for first_tick in [0, TICKS / 2] {
        let start =
            (first_tick + sim.random_below(2) as u32) * PERIOD + sim.random_duration(Duration::ZERO, 30 * MS);
        sim.sleep(start.saturating_sub(sim.now() - began)).await;
        match sim.random_below(2 * HOSTS as u64) as usize {
            host @ ..HOSTS => sim.nemesis(NemesisOp::Isolate(host)),
            _ => (0..HOSTS).for_each(|host| sim.nemesis(NemesisOp::Isolate(host))),
        }
        sim.sleep(sim.random_duration(PERIOD / 10, PERIOD * 3 / 2)).await;
        sim.nemesis(NemesisOp::HealAll);
        outages.push(start.saturating_sub(PERIOD / 10)..sim.now() - began + RECOVERY);
    }
    outages
}

/// Fails if a tick runs twice, or if one doesn't run although the cluster is healthy at its time.
pub(crate) fn run(seed: u64, bug: Option<InjectedBug>) -> Result<(), String> {
    let mut cluster = Sim::builder().seed(seed).agents(HOSTS);
    if let Some(bug) = bug {
        cluster = cluster.inject_bug(bug);
    }
    let script = async |sim: Sim| {
        for host in 0..HOSTS {
            let _ = sim.ready(host).await;
        }
        let (runs, mut attempts) = (Rc::new(RefCell::new(Runs::default())), Vec::new());
        for tick in 0..TICKS {
            let longest = if sim.random_below(3) == 0 { PERIOD * 5 / 2 } else { PERIOD / 10 };
            let length = sim.random_duration(Duration::ZERO, longest);
            attempts.extend((0..HOSTS).map(|host| try_to_run(&sim, host, tick, length, runs.clone())));
        }
        let outages = join(join_all(attempts), cause_outages(&sim)).await.1;
        (runs.take(), outages)
    };
    let (Runs { ticks: runs, unconfirmed }, outages) =
        cluster.run(script).map_err(|error| error.to_string())?.value;
    for tick in 0..TICKS {
        let count = runs.iter().filter(|ran| **ran == tick).count();
        let is_healthy = !outages.iter().any(|outage| outage.contains(&(tick * PERIOD)));
        if count > 1 + unconfirmed || count == 0 && is_healthy {
            return Err(format!("tick {tick} ran {count} times; runs: {runs:?}, outages: {outages:?}"));
        }
    }
    Ok(())
}

#[test]
fn each_tick_runs_once_with_outages_and_slow_jobs() {
    run_seeds(seeds(1, 500), |seed| run(seed, None));
    // The answer to a refused request is lost, and its copy finds the name held.
    run(49, None).unwrap();
}

#[test]
fn periods_that_begin_with_a_late_run_are_found() {
    assert!((0..20).any(|seed| run(seed, Some(InjectedBug::RunsWithoutTicks)).is_err()));
}

/// A copy that passed for a later tick would keep that tick's hosts out.
#[test]
fn request_that_is_sent_again_during_an_outage_keeps_its_tick() {
    for is_client in [false, true] {
        let script = async |sim: Sim| {
            let client = sim.spawn_on(0, sim.client(0, "client").connect()).await.unwrap().unwrap();
            let request =
                if is_client { client.lease("nightly") } else { sim.ready(0).await.lease("nightly") };
            (1..HOSTS).for_each(|host| sim.nemesis(NemesisOp::Crash(host)));
            sim.sleep(2 * S).await;
            let tick = sim.wall_unix_ms();
            let acquire = sim.spawn_on(0, request.once_per(PERIOD).acquire());
            sim.sleep(PERIOD).await;
            (1..HOSTS).for_each(|host| sim.nemesis(NemesisOp::Restart(host)));
            acquire.await.unwrap().unwrap().release().await.unwrap();
            tick
        };
        let report = Sim::builder().agents(HOSTS).run(script).unwrap();
        let ticks: Vec<u64> =
            report.history.changes().filter_map(|(_, _, changed)| changed.tick_unix_ms).collect();
        let is_own = |tick: &u64| u128::from(tick.abs_diff(report.value)) < (PERIOD / 10).as_millis();
        assert!(!ticks.is_empty() && ticks.iter().all(is_own), "{ticks:?} instead of {}", report.value);
    }
}

/// The waiter is cut off when its turn comes, so its lease expires unseen.
#[test]
fn waiter_that_has_missed_its_turn_runs_the_job_when_it_is_back() {
    const DAY: Duration = Duration::from_secs(24 * 60 * 60);
    let script = async |sim: Sim| {
        let (host, other) = (sim.ready(0).await, sim.ready(1).await);
        let by_hand = other.lease("nightly").ttl(60 * S).acquire().await.unwrap();
        let job = sim.spawn_on(0, host.lease("nightly").once_per(DAY).acquire());
        sim.sleep(S).await;

        sim.nemesis(NemesisOp::Isolate(0));
        sim.sleep(3 * S).await;
        by_hand.release().await.unwrap();
        sim.sleep(30 * S).await;
        let skipped = other.lease("nightly").once_per(DAY).acquire().await.unwrap_err();
        assert!(matches!(&skipped, AcquireError::AlreadyRan { run, .. } if run.has_failed()), "{skipped}");

        sim.nemesis(NemesisOp::HealAll);
        job.await.unwrap().unwrap().release().await.unwrap();
        let skipped = other.lease("nightly").once_per(DAY).acquire().await.unwrap_err();
        assert!(matches!(&skipped, AcquireError::AlreadyRan { run, .. } if !run.has_failed()), "{skipped}");
    };
    for seed in 0..3 {
        Sim::builder().seed(seed).agents(HOSTS).run(script).unwrap();
    }
}
