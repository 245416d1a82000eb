//! Clients that use a cluster all the time, while a test restarts its agents.

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use leasehold::{Client, Lease};
use tokio::{runtime::Handle, task::JoinHandle};

use super::fixture::{Cluster, wait_until, with_timeout};

/// More clients than this hold and acquire leases.
const WORKERS: usize = 6;
const HELD: usize = 8;
/// How long a worker holds each lease. Without it, the workers would take all of the processor.
const WORK: Duration = Duration::from_millis(100);

#[derive(Default)]
struct Progress {
    done: AtomicBool,
    /// Of each worker.
    rounds: [AtomicU64; WORKERS],
    last_token: AtomicU64,
}

/// Some clients hold leases, one waits for one of these, and the others acquire and release leases. No lease may be
/// lost, and no request may fail.
pub struct Load {
    progress: Arc<Progress>,
    holders: Vec<Client>,
    held: Vec<Lease>,
    waiter: JoinHandle<()>,
    workers: Vec<JoinHandle<()>>,
}

/// Runs a future on another runtime.
pub async fn run_on<T: Send + 'static>(
    runtime: &Handle,
    future: impl Future<Output = T> + Send + 'static,
) -> T {
    with_timeout("a task on another runtime", runtime.spawn(future)).await.unwrap()
}

impl Load {
    /// The clients run on these runtimes, in turn.
    pub async fn start(cluster: &Cluster, runtimes: &[Handle]) -> Self {
        let connect = |name: String| {
            let builder = Client::builder(name).agents(&cluster.addresses).share_runtime(true);
            async move { builder.connect().await.unwrap() }
        };
        let mut holders = Vec::new();
        for (n, runtime) in runtimes.iter().enumerate() {
            holders.push(run_on(runtime, connect(format!("holder-{n}"))).await);
        }
        let mut held = Vec::new();
        for n in 0..HELD {
            let client = holders[n % holders.len()].clone();
            let acquire = async move { client.acquire(&format!("held-{n}")).await.unwrap() };
            held.push(run_on(&runtimes[n % runtimes.len()], acquire).await);
        }
        let connecting = connect("waiter".to_owned());
        let waiter = runtimes[0].spawn(async move {
            let waiter = connecting.await;
            let lease = waiter.acquire("held-0").await.unwrap();
            lease.check().unwrap();
            lease.release().await.unwrap();
            waiter.close().await;
        });
        cluster.wait_for_waiters(0, "held-0", 1).await;
        let progress = Arc::new(Progress::default());
        let work = |n: usize| {
            let connecting = connect(format!("worker-{n}"));
            runtimes[n % runtimes.len()].spawn(work(n, connecting, progress.clone()))
        };
        let workers = (0..WORKERS).map(work).collect();
        Self { progress, holders, held, waiter, workers }
    }

    /// The token of the latest lease.
    pub fn last_token(&self) -> u64 {
        self.progress.last_token.load(Ordering::SeqCst)
    }

    /// Waits until each worker has begun and finished another round, and checks that no lease was lost.
    pub async fn check(&self) {
        let rounds = || self.progress.rounds.each_ref().map(|rounds| rounds.load(Ordering::Relaxed));
        let before = rounds();
        let failed = || self.workers.iter().any(JoinHandle::is_finished);
        wait_until("more requests", || {
            failed() || rounds().into_iter().zip(before).all(|(now, before)| now >= before + 2)
        })
        .await;
        assert!(!failed(), "a worker has failed");
        for lease in &self.held {
            lease.check().unwrap_or_else(|lost| panic!("a lease was lost: {lost}"));
        }
    }

    /// Ends the clients.
    pub async fn finish(self) {
        self.progress.done.store(true, Ordering::Relaxed);
        for worker in self.workers {
            with_timeout("a worker to end", worker).await.unwrap();
        }
        assert!(!self.waiter.is_finished(), "the waiter got a lease that is still held");
        for lease in self.held {
            lease.check().unwrap();
            with_timeout("a release", lease.release()).await.unwrap();
        }
        with_timeout("the waiter's grant", self.waiter).await.unwrap();
        for client in self.holders {
            client.close().await;
        }
    }
}

/// Acquires and releases leases until the load is done.
async fn work(n: usize, connecting: impl Future<Output = Client>, progress: Arc<Progress>) {
    let client = connecting.await;
    // Half of the workers have their own name, the others share one.
    let name = if n < WORKERS / 2 { format!("own-{n}") } else { "shared".to_owned() };
    while !progress.done.load(Ordering::Relaxed) {
        let lease = client.lease(&name).wait_at_most(Duration::from_secs(15)).acquire().await;
        let lease = lease.unwrap_or_else(|error| panic!("{name}: {error}"));
        if n >= WORKERS / 2 {
            let before = progress.last_token.swap(lease.token().get(), Ordering::SeqCst);
            assert!(before < lease.token().get(), "tokens must increase (L2)");
        }
        tokio::time::sleep(WORK).await;
        lease.check().unwrap_or_else(|lost| panic!("{name}: {lost}"));
        lease.release().await.unwrap_or_else(|error| panic!("{name}: {error}"));
        progress.rounds[n].fetch_add(1, Ordering::Relaxed);
    }
    client.close().await;
}
