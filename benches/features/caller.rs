//! The operations of `callers.py` through the library. Its arguments are the addresses of the agents.
//!
//! For each line of its input, it executes an operation, and prints how many seconds that has taken.

#![allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "measures real time, and the benchmark reads its output"
)]

use std::{
    env, io,
    net::TcpListener,
    process,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::try_join_all;
use leasehold::{
    Agent, Client, ClusterHandle, Fence, Lease, Token,
    events::ChangeKind,
    leases::{LeaseRequest, Mode, Waiters},
};
use serde::Deserialize;
use tokio::{sync::Semaphore, task::JoinSet};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

// These three are also in `callers.py`.
const TTL: Duration = Duration::from_secs(60);
const JOB_SCHEDULE: &str = "@yearly";
const ACQUIRES_AT_ONCE: usize = 500;

/// It arrives as a list, so the fields have the order of those in `callers.py`.
#[derive(Deserialize)]
struct Request {
    names: Vec<String>,
    subtrees: Vec<String>,
    is_any: bool,
    shared: bool,
    permits: Option<u32>,
    is_job: bool,
    watchdog: bool,
    hold_at_most: Option<u64>,
    yields: bool,
    program: Option<String>,
}

impl Request {
    fn at(&self, client: &ClusterHandle) -> LeaseRequest {
        let names = if self.is_any { client.lease_any(&self.names) } else { client.lease_all(&self.names) };
        let mut request = self.subtrees.iter().fold(names, |request, root| request.subtree(root)).ttl(TTL);
        if self.shared {
            request = request.mode(Mode::Shared);
        }
        if let Some(of) = self.permits {
            request = request.mode(Mode::Permits { of });
        }
        if self.is_job {
            request = request.cron(JOB_SCHEDULE).timezone("UTC");
        }
        if self.watchdog {
            request = request.watchdog();
        }
        if let Some(seconds) = self.hold_at_most {
            request = request.hold_at_most(Duration::from_secs(seconds));
        }
        if self.yields {
            request = request.yield_to(Waiters::any().after(Duration::ZERO));
        }
        if let Some(program) = &self.program {
            request = request.program(program);
        }
        request
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Operation {
    Pair(Request),
    Crowd(Vec<Request>),
    Hold(Vec<Request>),
    Queue(Vec<Request>),
    Leave(),
    Leases(String, usize),
    Jobs(String, usize),
    Holder(String),
    Watch(String, u64, usize),
    Elect(String, usize),
    Loops(Vec<String>),
    Begun(u32),
    Connect(Vec<String>),
    Revoke(String),
    Shards(String, u32),
    Fence(String, usize),
    Close(),
    /// Renews a lease again and again, until the cluster has no waiter. Its time is that of the longest renewal.
    LongestRenewal(),
    /// The same with an agent of its own, in memory. The other requests wait behind the first one, and are cancelled.
    LongestRenewalEmbedded(Vec<Request>),
}

struct Caller {
    client: Client,
    held: Vec<Lease>,
    queued: JoinSet<Result>,
    /// The work of a loop adds a permit when it begins.
    beginnings: Arc<Semaphore>,
}

#[tokio::main]
async fn main() -> Result {
    let client = connect(env::args().skip(1).collect()).await?;
    let beginnings = Arc::new(Semaphore::new(0));
    let mut caller = Caller { client, held: Vec::new(), queued: JoinSet::new(), beginnings };
    for line in io::stdin().lines() {
        let time = caller.time(serde_json::from_str(&line?)?).await?;
        println!("{}", time.as_secs_f64());
    }
    Ok(())
}

async fn connect(addresses: Vec<String>) -> Result<Client> {
    Ok(Client::builder(format!("rust-{}", process::id()))
        .danger_plaintext()
        .agents(addresses)
        .connect()
        .await?)
}

impl Caller {
    async fn time(&mut self, operation: Operation) -> Result<Duration> {
        let client = &self.client;
        let began = Instant::now();
        match operation {
            Operation::Pair(request) => pair(request.at(client)).await?,
            Operation::Crowd(requests) => {
                let tasks: JoinSet<_> = requests.iter().map(|request| pair(request.at(client))).collect();
                tasks.join_all().await.into_iter().collect::<Result>()?;
            }
            Operation::Hold(requests) => {
                for some in requests.chunks(ACQUIRES_AT_ONCE) {
                    self.held.extend(try_join_all(some.iter().map(|one| one.at(client).acquire())).await?);
                }
            }
            Operation::Queue(requests) => {
                for request in requests {
                    self.queued.spawn(keep(client.clone(), request));
                }
            }
            Operation::Leave() => self.queued.shutdown().await,
            Operation::Leases(prefix, count) => assert_eq!(count_leases(client, &prefix).await?, count),
            Operation::Jobs(prefix, count) => assert_eq!(client.jobs(&prefix).await?.len(), count),
            Operation::Holder(name) => assert!(client.holder(&name).await?.is_some()),
            Operation::Watch(prefix, since, count) => {
                let mut changes = client.watch_prefix(&prefix).await?.since(since);
                for _ in 0..count {
                    let kind = changes.next().await.map(|change| change.kind);
                    assert!(matches!(kind, Some(ChangeKind::Granted { .. })), "{kind:?}");
                }
            }
            Operation::Elect(name, count) => elect(client, &name, count).await?,
            Operation::Loops(names) => {
                for name in names {
                    let beginnings = self.beginnings.clone();
                    client.lease(&name).ttl(TTL).singleton(move |lease| {
                        beginnings.add_permits(1);
                        async move { _ = lease.recalled().await }
                    })?;
                }
            }
            Operation::Begun(count) => self.beginnings.acquire_many(count).await?.forget(),
            Operation::Connect(addresses) => {
                let client = connect(addresses).await?;
                pair(client.lease("free")).await?;
                client.close().await;
            }
            Operation::Revoke(name) => assert!(!client.revoke(&name, "benchmark").await?.is_empty()),
            Operation::Shards(group, count) => shards(client, &group, count).await?,
            Operation::Fence(file, count) => {
                let fence = Fence::in_file(file)?;
                (0..count).try_for_each(|_| fence.admit_then(Token::new(1), || ()))?;
            }
            Operation::Close() => {
                self.held.clear();
                client.close().await;
            }
            Operation::LongestRenewal() => return longest_renewal(client).await,
            Operation::LongestRenewalEmbedded(requests) => return longest_renewal_embedded(&requests).await,
        }
        Ok(began.elapsed())
    }
}

async fn pair(request: LeaseRequest) -> Result {
    request.acquire().await?.release().await?;
    Ok(())
}

async fn keep(client: Client, request: Request) -> Result {
    loop {
        let lease = request.at(&client).acquire().await?;
        lease.recalled().await;
        lease.release().await?;
    }
}

async fn count_leases(client: &Client, prefix: &str) -> Result<usize> {
    let (mut all, mut has_more) = client.leases(prefix, None, usize::MAX).await?;
    while has_more {
        let after = all.last().map(|(name, holder)| (name, holder.token));
        let (page, more) = client.leases(prefix, after, usize::MAX).await?;
        all.extend(page);
        has_more = more;
    }
    Ok(all.len())
}

async fn elect(client: &Client, name: &str, count: usize) -> Result {
    let election = client.election(name)?;
    let mut observers: Vec<_> = (0..count).map(|_| election.observe()).collect();
    for observer in &mut observers {
        assert!(matches!(observer.next().await, Some(None)));
    }

    let leadership = election.campaign("").await?;
    for observer in &mut observers {
        assert!(matches!(observer.next().await, Some(Some(_))));
    }
    leadership.resign().await?;
    Ok(())
}

async fn shards(client: &Client, group: &str, count: u32) -> Result {
    let worker = client.shards(group, count).join().await?;
    let mut tasks = JoinSet::new();
    for _ in 0..count {
        let shard = worker.next().await?.ok_or("the worker has stopped")?;
        tasks.spawn(async move {
            shard.recalled().await;
            shard.release().await
        });
    }

    worker.leave().await;
    for released in tasks.join_all().await {
        released?;
    }
    Ok(())
}

async fn longest_renewal(client: &Client) -> Result<Duration> {
    // A stall delays the acquire as well.
    let began = Instant::now();
    let lease = client.lease("renewed").ttl(TTL).acquire().await?;
    let acquire = began.elapsed();

    let longest = renew_until_no_waiter(&lease, async || Ok(client.status().await?.waiters)).await?;
    lease.release().await?;
    Ok(longest.max(acquire))
}

async fn longest_renewal_embedded(requests: &[Request]) -> Result<Duration> {
    // A new cluster grants nothing for this long.
    let ttl = Duration::from_secs(3);
    let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
    let agent = Agent::builder("embedded")
        .danger_plaintext()
        .listen(&address)
        .discover([address])
        .expect(1)
        .ttl_max(ttl)
        .start()
        .await?;
    let renewed = agent.acquire("renewed").await?;

    let (first, others) = requests.split_first().ok_or("no request")?;
    let first = first.at(&agent).ttl(ttl).acquire().await?;
    let mut queued: JoinSet<_> = others.iter().map(|request| request.at(&agent).ttl(ttl).acquire()).collect();
    while agent.status().waiters < others.len() as u64 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }

    queued.abort_all();
    drop(first);
    renew_until_no_waiter(&renewed, async || Ok(agent.status().waiters)).await
}

/// Returns the time of the longest renewal.
async fn renew_until_no_waiter(
    lease: &Lease,
    count_waiters: impl AsyncFn() -> Result<u64>,
) -> Result<Duration> {
    let mut longest = Duration::ZERO;
    loop {
        // The count is timed, too, or a stall could hide in it.
        let began = Instant::now();
        lease.renew().await?;
        let waiters = count_waiters().await?;
        longest = longest.max(began.elapsed());

        if waiters == 0 {
            return Ok(longest);
        }
    }
}
