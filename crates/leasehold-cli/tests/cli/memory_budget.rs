//! One client asks for as many leases as it gets, with as much metadata as possible, while the memory of each agent is
//! limited. An agent that exceeds the limit is aborted.
//!
//! The ignored test does the same with the default budget, and takes minutes.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use leasehold::{Client, errors::AcquireError};
use rustix::process::Signal;

use crate::harness::{Cluster, wait_for};

const TTL: Duration = Duration::from_secs(24 * 60 * 60);
static METADATA: [u8; 4_096] = [7; 4_096];
/// Requests that the client has in flight.
const REQUESTS: usize = 64;
/// Requests without an answer. Each one takes ten seconds.
const FAILURES_MAX: u64 = 500;
/// Far beyond the budgets of the tests.
const LEASES_MAX: u64 = 100_000;

/// Acquires leases until one is refused. Returns their number, and the reason of the refusal.
async fn fill(addresses: Vec<String>) -> (u64, String) {
    let client = Client::builder("greedy").agents(addresses).connect().await.unwrap();
    let (next, held) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let failed = Arc::new(AtomicU64::new(0));
    let refusal = Arc::new(Mutex::new(None));
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..REQUESTS {
        let (client, next, held, refusal) = (client.clone(), next.clone(), held.clone(), refusal.clone());
        let failed = failed.clone();
        tasks.spawn(async move {
            while refusal.lock().unwrap().is_none() {
                let number = next.fetch_add(1, Ordering::Relaxed);
                assert!(number < LEASES_MAX, "{number} leases, and none was refused");
                let request = client.lease(&format!("greedy/{number}")).ttl(TTL).metadata(&METADATA[..]);
                match request.try_acquire().await {
                    Ok(lease) => {
                        held.fetch_add(1, Ordering::Relaxed);
                        // The client dies without releasing it.
                        std::mem::forget(lease);
                    }
                    Err(AcquireError::Refused { detail, .. }) => *refusal.lock().unwrap() = Some(detail),
                    // On a busy machine, an answer can be late. Then the client cancels the lease.
                    Err(error) => {
                        let failures = failed.fetch_add(1, Ordering::Relaxed);
                        assert!(error.is_retryable() && failures < FAILURES_MAX, "{error}");
                    }
                }
            }
        });
    }
    while let Some(task) = tasks.join_next().await {
        task.unwrap();
    }
    // Dropping the client would release its leases.
    std::mem::forget(client);
    let refusal = refusal.lock().unwrap().take().unwrap();
    (held.load(Ordering::Relaxed), refusal)
}

/// Waits until every agent has this number of leases.
#[track_caller]
fn wait_for_leases(cluster: &Cluster, leases: u64) {
    wait_for(format!("{leases} leases"), || {
        let agents = cluster.statuses();
        (agents.len() == 3 && agents.iter().all(|agent| agent["leases"] == leases)).then_some(())
    });
}

/// Fills a budget of so many MiB while each agent can allocate so many MiB.
fn fill_memory_budget(budget_mib: u64, memory_max_mib: u64) {
    let mut cluster = Cluster::start_with_memory("3s", Some(memory_max_mib * 1_024));
    let set = |cluster: &Cluster, mib: u64| cluster.output(&["memory-budget", &mib.to_string()]);
    assert_eq!(set(&cluster, budget_mib).code, 0);
    let mut other = cluster.run("other", "other", &["--ttl", "20s"]);
    let started = other.wait_started();

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (leases, refusal) = runtime.block_on(fill(cluster.addresses().to_vec()));
    assert!(refusal.contains("memory budget") && refusal.contains("leasehold memory-budget"), "{refusal}");
    // The other lease was renewed all the time.
    assert!(other.process.is_running() && other.started() == Some(started));
    other.process.signal(Signal::TERM);
    other.process.wait();

    // The client dies only now, when it has cancelled the acquires that had no answer.
    wait_for_leases(&cluster, leases);
    runtime.shutdown_background();
    for agent in cluster.statuses() {
        let [used, budget] = ["memory_used", "memory_budget"].map(|field| agent[field].as_u64().unwrap());
        assert!(budget == budget_mib << 20 && (budget * 9 / 10..=budget).contains(&used), "{agent}");
    }

    // Everything is loaded again, with the same memory.
    cluster.kill_all();
    cluster.start_all();
    wait_for_leases(&cluster, leases);
    // This agent gets everything from the others.
    cluster.kill(0);
    cluster.wipe(0);
    cluster.restart(0);
    wait_for_leases(&cluster, leases);

    // A smaller budget takes nothing away, and a larger one has room again.
    assert_eq!(set(&cluster, 1).code, 0);
    wait_for_leases(&cluster, leases);
    let refused = cluster.output(&["run", "another", "--no-wait", "--", "true"]);
    assert!(refused.code == 1 && refused.stderr.contains("its memory budget is 1 MiB"), "{refused:?}");
    assert_eq!(set(&cluster, budget_mib + 1).code, 0);
    assert_eq!(cluster.output(&["run", "another", "--no-wait", "--", "true"]).code, 0);
}

#[test]
fn one_client_fills_the_memory_budget_and_no_agent_exceeds_its_memory() {
    fill_memory_budget(16, 200);
}

#[test]
#[ignore = "takes long without optimisation; .ci/full runs it"]
fn one_client_fills_the_default_memory_budget_and_no_agent_exceeds_its_memory() {
    fill_memory_budget(256, 1_024);
}
