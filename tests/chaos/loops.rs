//! Loops make progress whenever the cluster grants, in whatever order their agents and clients start (rule L14).

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join_all;
use leasehold::{
    ClusterHandle, Lease,
    chaos::{DnsConditions, InjectedBug, NemesisOp, Sim, check},
    shards::Shard,
};

use crate::{
    MS, S,
    seeds::{run_seeds, seeds},
};

const AGENTS: usize = 3;
/// They run in the script, on the machines of spares, so they outlive all agents.
const CLIENTS: usize = 2;
const SHARDS: usize = 5;
/// Longer than a client's first attempt to find its cluster.
const START_DELAY_MAX: Duration = Duration::from_secs(60);

/// The loop and the replica of each term that has begun.
#[derive(Clone, Default)]
struct Terms(Arc<Mutex<Vec<(&'static str, usize)>>>);

impl Terms {
    fn note(&self, name: &'static str, replica: usize) {
        self.0.lock().unwrap().push((name, replica));
    }

    fn of(&self, name: &str) -> Vec<usize> {
        self.0.lock().unwrap().iter().filter(|term| term.0 == name).map(|term| term.1).collect()
    }

    fn clear(&self) {
        self.0.lock().unwrap().clear();
    }
}

/// The program of each replica: work that lasts, work that gives its lease back at once, work that hangs, a job, and shards.
fn start_loops(cluster: &ClusterHandle, replica: usize, terms: &Terms) {
    let [relays, polls, hangs, reports, shards] = [(); 5].map(|()| terms.clone());
    let relay = move |lease: Arc<Lease>| {
        relays.note("relay", replica);
        async move { lease.recalled().await }
    };
    let poll = move |lease: Arc<Lease>| {
        polls.note("poll", replica);
        async move { lease.release_shared().await.map(drop) }
    };
    let hang = move |_| {
        hangs.note("stuck", replica);
        std::future::pending::<()>()
    };
    let report = move |_| {
        reports.note("report", replica);
        async {}
    };
    let consume = move |shard: Arc<Shard>| {
        shards.note("shard", replica);
        async move { shard.recalled().await }
    };

    cluster.lease("relay").singleton(relay).unwrap();
    cluster.lease("poll").singleton(poll).unwrap();
    cluster.lease("stuck").hold_at_most(S).grace_period(S).ttl(2 * S).singleton(hang).unwrap();
    cluster.lease("report").cron("*/4 * * * * *").singleton(report).unwrap();
    cluster.shards("orders", SHARDS as u32).start(consume).unwrap();
}

/// Starts the loops as soon as the agent's port is open, as after `from_env`.
async fn start_member(sim: &Sim, agent: usize, terms: &Terms) {
    sim.sleep(sim.random_duration(Duration::ZERO, START_DELAY_MAX)).await;
    sim.nemesis(NemesisOp::Restart(agent));
    while sim.handle(agent).is_none() {
        sim.sleep(MS).await;
    }

    let (handle, terms) = (sim.handle(agent).unwrap(), terms.clone());
    sim.spawn_on(agent, async move { start_loops(&handle, agent, &terms) }).await.unwrap();
}

async fn start_client(sim: &Sim, replica: usize, terms: &Terms) -> leasehold::Client {
    // One client always comes first.
    if replica > AGENTS {
        sim.sleep(sim.random_duration(Duration::ZERO, START_DELAY_MAX)).await;
    }

    let client = sim.client(replica, &format!("client-{replica}")).connect_in_background().await.unwrap();
    start_loops(&client, replica, terms);
    client
}

async fn start_members(sim: &Sim, terms: &Terms) {
    join_all((0..AGENTS).map(|agent| start_member(sim, agent, terms))).await;
    drop(sim.ready(0).await.acquire("probe").await.unwrap());
}

/// Every loop must work, none may spin, and each replica must relay in its turn.
async fn check_work(sim: &Sim, terms: &Terms) -> Result<(), String> {
    const SPAN: Duration = Duration::from_secs(20);
    sim.expect_progress(SPAN).await;
    let counts = ["relay", "poll", "stuck", "report", "shard"].map(|name| terms.of(name).len());
    if counts.contains(&0) {
        return Err(format!("a loop has not worked: {counts:?}"));
    }

    terms.clear();
    for _ in 0..AGENTS + CLIENTS {
        sim.ready(0).await.revoke("relay", "the next replica's turn").await.unwrap();
        sim.expect_progress(SPAN / 5).await;
    }

    let relays = terms.of("relay");
    if BTreeSet::from_iter(&relays).len() < AGENTS + CLIENTS {
        return Err(format!("only {relays:?} have relayed"));
    }
    let (polls, reports) = (terms.of("poll").len(), terms.of("report").len());
    if polls > (AGENTS + CLIENTS) * (SPAN.as_secs() as usize + 1) || !(5..=6).contains(&reports) {
        return Err(format!("{polls} polls and {reports} reports in {SPAN:?}"));
    }
    Ok(())
}

/// The seed also chooses the storage, and whether the agents have a list or a name that DNS serves late.
pub(crate) fn run(seed: u64, bug: Option<InjectedBug>) -> Result<(), String> {
    let has_dns = seed.is_multiple_of(2);
    let script = async |sim: Sim| {
        if has_dns {
            sim.nemesis(NemesisOp::Dns(DnsConditions { age_max: 5 * S, ..DnsConditions::default() }));
        }

        let terms = Terms::default();
        let clients = join_all((AGENTS..AGENTS + CLIENTS).map(|replica| start_client(&sim, replica, &terms)));
        let (_clients, ()) = tokio::join!(biased; clients, start_members(&sim, &terms));
        check_work(&sim, &terms).await?;

        // The clients go on through an outage of all agents, and in memory to a new cluster.
        (0..AGENTS).for_each(|agent| sim.nemesis(NemesisOp::Crash(agent)));
        terms.clear();
        start_members(&sim, &terms).await;
        check_work(&sim, &terms).await
    };

    let mut builder = Sim::builder().seed(seed).agents(AGENTS).spares(CLIENTS).start_no_agents();
    if has_dns {
        builder = builder.discover(AGENTS);
    }
    if seed % 4 < 2 {
        builder = builder.in_memory();
    }
    if let Some(bug) = bug {
        builder = builder.inject_bug(bug);
    }

    let report = builder.run(script).map_err(|error| error.to_string())?;
    match check::l14(&report.history).first() {
        Some(violation) => Err(violation.to_string()),
        None => report.value,
    }
}

#[test]
fn loops_work_in_whatever_order_clients_and_agents_start() {
    run_seeds(seeds(1, 400), |seed| run(seed, None));
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn client_that_stops_looking_for_its_cluster_is_found() {
    let result = run(1, Some(InjectedBug::ClientLooksOnce));
    assert!(result.as_ref().is_err_and(|text| text.starts_with("L14")), "{result:?}");
}
