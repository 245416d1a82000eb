//! Completed against offered work: clients ask for more and more, while idle clients hold leases.
//!
//! The agents run for a tenth of the time, so that the load doesn't compete with them for the cores.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use leasehold::Client;
use tokio::{task::JoinSet, time::sleep};

use crate::{Options, block_on, process_cluster::ProcessCluster, report::Report};

/// Clients, and the tasks of each.
const LOADS: [(usize, usize); 6] = [(3, 16), (3, 64), (10, 64), (30, 64), (50, 128), (100, 192)];
const IDLE_CLIENTS: usize = 20;

pub(crate) fn measure(options: &Options, folder: &Path, report: &mut Report) {
    // Together they are longer than a ttl.
    let (warm_up, duration) =
        (Duration::from_secs(options.pick(6, 10)), Duration::from_secs(options.pick(5, 10)));
    for (clients, tasks) in LOADS {
        let folder = tempfile::tempdir_in(folder).expect("a folder");
        let mut cluster = ProcessCluster::start(Some(folder.path()), "default");
        let agents = cluster.addresses().to_vec();
        let load = thread::spawn(move || {
            block_on(async {
                let idle = connect(&agents, "idle", IDLE_CLIENTS).await;
                let leases = join_all(idle.iter().map(|client| client.acquire(client.name().as_str()))).await;
                let rate =
                    pairs_per_second(&connect(&agents, "busy", clients).await, tasks, warm_up, duration)
                        .await;
                (
                    rate,
                    leases.iter().filter(|lease| lease.as_ref().expect("a lease").check().is_err()).count(),
                )
            })
        });
        cluster.throttle_until(|| load.is_finished());
        let (rate, lost) = load.join().expect("the load");
        let name = |what| format!("overload, {} tasks: {what}", clients * tasks);
        report.add(&name("pairs"), format!("{rate:.0} /s"));
        report.at_most(&name("leases of idle clients lost"), lost.to_string(), lost as f64, 0.0, "0");
    }
}

/// Each agent is the first in the lists of a third of the clients.
pub(crate) async fn connect(agents: &[String], kind: &str, count: usize) -> Vec<Client> {
    let connect = async |number: usize| {
        let agents = agents.iter().cycle().skip(number).take(agents.len());
        let builder = Client::builder(format!("{kind}-{number}")).danger_plaintext();
        builder.agents(agents).connect().await.expect("a client")
    };
    join_all((0..count).map(connect)).await
}

/// Each task acquires and releases free names. It counts the pairs in a fixed time, because under an overload some may never end.
pub(crate) async fn pairs_per_second(
    clients: &[Client],
    tasks: usize,
    warm_up: Duration,
    duration: Duration,
) -> f64 {
    let (pairs, mut running) = (Arc::new(AtomicU64::new(0)), JoinSet::new());
    for client in clients {
        for task in 0..tasks {
            running.spawn(run_pairs(client.clone(), task, pairs.clone()));
        }
    }
    sleep(warm_up).await;
    let (before, start) = (pairs.load(Ordering::Relaxed), Instant::now());
    sleep(duration).await;
    (pairs.load(Ordering::Relaxed) - before) as f64 / start.elapsed().as_secs_f64()
}

async fn run_pairs(client: Client, task: usize, pairs: Arc<AtomicU64>) {
    for turn in 0..u64::MAX {
        match client.acquire(&format!("bench/{}/{task}/{turn}", client.name())).await {
            Ok(lease) => {
                let is_valid = lease.check().is_ok();
                pairs.fetch_add((lease.release().await.is_ok() && is_valid).into(), Ordering::Relaxed);
            }
            Err(_) => sleep(Duration::from_millis(100)).await,
        }
    }
}
