//! Checks that waiting sets stall no agent, and that their cost grows in proportion.
//!
//! `cargo bench -p benchmarks --bench stalls` runs each pattern with 3,000 and with 30,000 waiters. A number after `--` replaces the
//! larger size, and words select patterns. It fails if it misses a target.
//!
//! A run queues the waiters, releases one lease, waits for the grants that must follow, and cancels the rest. From the first request
//! on, another client renews an unrelated lease and asks for the status, again and again. The agent has a data directory. It, the
//! load and that client each have a runtime of their own.
//!
//! Each run is a new process, because memory that an earlier run has touched would favour the smaller size. The growth compares the
//! medians of the runs, and the longest renewal is that of all runs.

#![allow(
    clippy::disallowed_methods,
    clippy::expect_used,
    clippy::print_stdout,
    reason = "a benchmark measures real time, prints its results, and panics at the first error"
)]

use std::{
    net::TcpListener,
    process::{Command, ExitCode, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use leasehold::{
    Agent, Client, Lease,
    leases::{LeaseRequest, Mode},
};
use tokio::{runtime::Runtime, task::JoinSet, time::sleep};

const WAIT_MAX: Duration = Duration::from_millis(100);
/// For ten times the waiters.
const GROWTH_MAX: f64 = 12.0;
const TTL: Duration = Duration::from_mins(2);
const POLL: Duration = Duration::from_millis(5);
/// Each round has one large run, and three small ones, whose times vary more.
const ROUNDS: usize = 3;
/// The first argument of the process of one run. Its pattern and its number of waiters follow.
const RUN_ARG: &str = "--run";
const PATTERNS: [&str; 7] = ["backup", "crowd", "farm", "groups", "pool", "chain", "readers"];

/// The requests of one run.
struct Load {
    clients: Vec<Client>,
    held: Vec<Lease>,
    tasks: JoinSet<()>,
    granted: Arc<AtomicUsize>,
    random: u64,
}

impl Load {
    /// A request in this deadlock group. A name with a slash at its end is a subtree.
    fn request(&self, group: usize, names: &[String]) -> LeaseRequest {
        let (subtrees, names): (Vec<_>, Vec<_>) = names.iter().partition(|name| name.ends_with('/'));
        let request = self.clients[group % self.clients.len()].lease_all(names);
        let request = subtrees.into_iter().fold(request, |request, root| request.subtree(root));
        request.program(&format!("group-{group}")).ttl(TTL)
    }

    async fn acquire(&self, group: usize, name: &str) -> Lease {
        self.request(group, &[name.to_owned()]).acquire().await.expect("a free name")
    }

    /// Holds these names until the end of the run, each in its group.
    async fn hold(&mut self, names: impl Iterator<Item = (usize, String)>) {
        let leases: JoinSet<_> = names.map(|(group, name)| self.request(group, &[name]).acquire()).collect();
        self.held.extend(leases.join_all().await.into_iter().map(|lease| lease.expect("a free name")));
    }

    /// The task keeps its lease.
    fn ask(&mut self, request: LeaseRequest) {
        let granted = self.granted.clone();
        self.tasks.spawn(async move {
            let _lease = request.acquire().await.expect("a lease");
            granted.fetch_add(1, Ordering::Relaxed);
            std::future::pending::<()>().await;
        });
    }

    fn ask_for(&mut self, group: usize, names: &[String]) {
        self.ask(self.request(group, names));
    }

    /// Some of 300 names below this root, which few requests need exclusively.
    fn ask_for_some(&mut self, group: usize, (root, count): (&str, usize), is_exclusive: bool) {
        let mut name = || {
            self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            format!("{root}/{}", (self.random >> 33) % 300)
        };
        let names: Vec<_> = (0..count).map(|_| name()).collect();
        self.ask(self.request(group, &names).mode(if is_exclusive { Mode::Exclusive } else { Mode::Shared }));
    }

    async fn wait_until(&mut self, condition: impl Fn(usize, usize) -> bool) {
        loop {
            let waiters = self.clients[0].status().await.expect("the status").waiters as usize;
            if condition(waiters, self.granted.load(Ordering::Relaxed)) {
                return;
            }
            assert!(self.tasks.try_join_next().is_none(), "a request has failed");
            sleep(POLL).await;
        }
    }

    async fn wait_until_queued(&mut self) {
        let tasks = self.tasks.len();
        self.wait_until(|waiters, granted| waiters + granted >= tasks).await;
    }

    /// Queues about this many waiters. Returns the lease to release, and how many grants must then have come.
    async fn queue(&mut self, pattern: &str, count: usize) -> (Lease, usize) {
        match pattern {
            // A report's tasks wait for its log, a backup for everything, and behind it a service for accounts.
            "backup" => {
                self.hold([(1, "db/log".to_owned()), (2, "leader".to_owned())].into_iter()).await;
                let gate = self.acquire(0, "db/accounts/").await;
                (0..count / 2)
                    .for_each(|n| self.ask_for(1, &["db/log".to_owned(), format!("db/reports/{n}")]));
                self.wait_until_queued().await;
                self.ask_for(3, &["db/".to_owned()]);
                self.wait_until_queued().await;
                (0..count / 2).for_each(|n| self.ask_for(2, &[n, n + 1].map(|n| format!("db/accounts/{n}"))));
                (gate, 0)
            }
            // A holder must pass a backup that also waits for a crowd.
            "crowd" => {
                self.hold(
                    (0..200).map(|n| (1, format!("db/pages/{n}"))).chain([(2, "db/schema".to_owned())]),
                )
                .await;
                let gate = self.acquire(0, "db/accounts/").await;
                (0..count).for_each(|n| {
                    self.ask_for(1, &[format!("db/pages/{}", n % 200), format!("db/reports/{n}")])
                });
                self.wait_until_queued().await;
                self.ask_for(3, &["db/".to_owned()]);
                self.wait_until_queued().await;
                self.ask_for(2, &[1, 2].map(|n| format!("db/accounts/{n}")));
                (gate, 1)
            }
            // Each task of 150 workers holds its output, and waits for its inputs.
            "farm" => {
                self.hold((0..count).map(|n| (1 + n % 150, format!("out/{n}")))).await;
                let gate = self.acquire(0, "src/").await;
                (0..count).for_each(|n| self.ask_for_some(1 + n % 150, ("src", 10), n % 10 == 0));
                (gate, 1)
            }
            "groups" => {
                let gate = self.acquire(0, "tables/").await;
                (0..count).for_each(|n| self.ask_for_some(1 + n % 500, ("tables", 5), n % 3 == 0));
                (gate, 1)
            }
            // Each task gets any one device of its rack. Pools of 1,000 devices would exceed the table's limit of names.
            "pool" => {
                let gate = self.acquire(0, "gpu/").await;
                for n in 0..count {
                    let devices = (0..16).map(|device| format!("gpu/{}/{device}", n / 16));
                    self.ask(self.clients[n % self.clients.len()].lease_any(devices).ttl(TTL));
                }
                (gate, count)
            }
            // One circle leads through all groups, and the last one must pass a set.
            "chain" => {
                self.hold((1..=count).map(|n| (n, format!("link/{n}")))).await;
                let gate = self.acquire(0, "gate").await;
                self.ask_for(count + 1, &["link/1".to_owned(), "gate".to_owned()]);
                self.wait_until_queued().await;
                (1..count).for_each(|n| self.ask_for(n, &[format!("link/{}", n + 1), format!("own/{n}")]));
                self.ask_for(count, &["gate".to_owned()]);
                (gate, 1)
            }
            // All share one subtree, so one release grants to all.
            _ => {
                let gate = self.acquire(0, "data/").await;
                for n in 0..count {
                    self.ask(
                        self.request(1 + n, &["data/".to_owned(), format!("cache/{n}")]).mode(Mode::Shared),
                    );
                }
                (gate, count)
            }
        }
    }
}

async fn connect(address: &str, name: String) -> Client {
    Client::builder(name).danger_plaintext().agents([address]).connect().await.expect("a client")
}

/// The time for the whole load.
async fn run_load(address: &str, pattern: &str, count: usize) -> Duration {
    let clients =
        futures_util::future::join_all((0..10).map(|n| connect(address, format!("load-{n}")))).await;
    let mut load =
        Load { clients, held: Vec::new(), tasks: JoinSet::new(), granted: Arc::default(), random: 1 };
    let began = Instant::now();

    let (gate, grants) = load.queue(pattern, count).await;
    load.wait_until_queued().await;
    gate.release().await.expect("a release");
    load.wait_until(|_, granted| granted >= grants).await;

    load.tasks.shutdown().await;
    load.wait_until(|waiters, _| waiters == 0).await;
    began.elapsed()
}

/// The longest time of a call that is repeated until the load is over.
async fn longest(is_over: &AtomicBool, call: impl AsyncFn()) -> Duration {
    let mut longest = Duration::ZERO;
    while !is_over.load(Ordering::Relaxed) {
        let began = Instant::now();
        call().await;
        longest = longest.max(began.elapsed());
        sleep(POLL).await;
    }
    longest
}

/// The time for the load, the longest renewal, and the longest `status`.
fn measure(pattern: &str, count: usize) -> [Duration; 3] {
    let [for_agent, for_load, for_probe] = [(); 3].map(|()| Runtime::new().expect("a runtime"));
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder on this disk");
    let address =
        TcpListener::bind("127.0.0.1:0").and_then(|port| port.local_addr()).expect("a port").to_string();
    let builder = Agent::builder("agent").listen(&address).founders([&address]).data_dir(folder.path());
    let builder = builder.ttl_max(TTL).danger_holders_gone().danger_plaintext();
    let agent = for_agent.block_on(builder.start()).expect("an agent");

    let probe = for_probe.block_on(connect(&address, "probe".to_owned()));
    let lease =
        for_probe.block_on(async { probe.lease("unrelated").ttl(TTL).acquire().await }).expect("a lease");
    let is_over = AtomicBool::new(false);
    let times = std::thread::scope(|threads| {
        let renewal = longest(&is_over, async || lease.renew().await.expect("a renewal"));
        let status = longest(&is_over, async || drop(probe.status().await.expect("the status")));
        let load = threads.spawn(|| {
            let _end = std::mem::DropGuard::new((), |()| is_over.store(true, Ordering::Relaxed));
            for_load.block_on(run_load(&address, pattern, count))
        });
        let (renewal, status) = for_probe.block_on(futures_util::future::join(renewal, status));
        [load.join().expect("the load"), renewal, status]
    });
    for_agent.block_on(agent.shutdown());
    times
}

fn measure_in_new_process(pattern: &str, count: usize) -> [Duration; 3] {
    let mut run = Command::new(std::env::current_exe().expect("this program"));
    let output = run.args([RUN_ARG, pattern, &count.to_string()]).stderr(Stdio::inherit()).output();
    serde_json::from_slice(&output.expect("a process").stdout).expect("the times of a run")
}

/// The median time of the load.
fn median(runs: &mut [[Duration; 3]]) -> Duration {
    runs.sort();
    runs[runs.len() / 2][0]
}

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args().skip(1).collect();
    if let [first, pattern, count] = &args[..]
        && first == RUN_ARG
    {
        println!("{}", serde_json::json!(measure(pattern, count.parse().expect("a number"))));
        return ExitCode::SUCCESS;
    }

    let count = args.iter().find_map(|arg| arg.parse().ok()).unwrap_or(30_000);
    let is_named = |pattern: &&str| args.iter().any(|arg| arg == pattern);
    let has_names = PATTERNS.iter().any(is_named);

    let mut has_missed = false;
    println!(
        "| pattern | {} waiters | {count} waiters | growth | longest renewal | longest status | |",
        count / 10
    );
    println!("| --- | --- | --- | --- | --- | --- | --- |");
    for pattern in PATTERNS.into_iter().filter(|pattern| !has_names || is_named(pattern)) {
        let (mut small, mut large) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            small.extend([count / 10; 3].map(|count| measure_in_new_process(pattern, count)));
            large.push(measure_in_new_process(pattern, count));
        }
        let [renewal, status] =
            [1, 2].map(|at| small.iter().chain(&large).map(|times| times[at]).max().unwrap_or_default());
        let [small, large] = [&mut small, &mut large].map(|runs| median(runs));

        let growth = large.div_duration_f64(small);
        let is_reached = growth <= GROWTH_MAX && renewal.max(status) <= WAIT_MAX;
        has_missed |= !is_reached;
        let result = if is_reached { "ok" } else { "MISS" };
        println!(
            "| {pattern} | {small:.2?} | {large:.2?} | {growth:.1} | {renewal:.0?} | {status:.0?} | {result} |"
        );
    }
    ExitCode::from(u8::from(has_missed))
}
