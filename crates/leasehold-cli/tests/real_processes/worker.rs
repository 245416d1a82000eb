//! A process that uses leases, and records what it observes: when it got a lease, when `check()` succeeded, and what it
//! wrote to the protected resource. Each line is written at once, so that none is lost when the process is killed.

use std::{
    collections::BTreeMap,
    fs::{File, OpenOptions},
    io::Write as _,
    path::{Path, PathBuf},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use leasehold::{
    Client, Fence, Lease,
    events::{Change, ChangeKind},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use rustix::time::{ClockId, clock_gettime};

use crate::skewed_clock::SkewedClock;

/// This environment variable makes the test program a worker. It has the log file, a seed, the clock's error and the
/// agents, separated by spaces.
pub(crate) const WORKER: &str = "LEASEHOLD_TEST_WORKER";
pub(crate) const NAMES: [&str; 3] = ["orders", "users", "mail"];
/// The number of tasks in each worker that acquire leases.
const TASKS: usize = 3;
pub(crate) const TTL: Duration = Duration::from_secs(2);

/// The machine's time in nanoseconds. It is the same in every namespace, and in the logs of the agents: the time of the
/// library's `SystemClock`, which NTP doesn't steer.
pub(crate) fn now() -> u64 {
    let read = |clock| {
        let now = clock_gettime(clock);
        now.tv_sec.unsigned_abs() * 1_000_000_000 + now.tv_nsec.unsigned_abs()
    };
    let suspended = read(ClockId::Boottime).saturating_sub(read(ClockId::Monotonic));
    read(ClockId::MonotonicRaw) + suspended
}

/// A line of a worker's log.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Record {
    /// It asked for a lease at the first time, and got it at the second. Name and token follow.
    Granted(u64, u64, String, u64),
    /// `check()` succeeded at some moment between the two times.
    Held(u64, u64, String, u64),
    /// Its watch returned this change at this time.
    Watched(u64, Change),
}

impl Record {
    pub(crate) fn parse(line: &str) -> Option<Self> {
        if let Some((at, change)) = line.strip_prefix("watched ").and_then(|rest| rest.split_once(' ')) {
            return Some(Self::Watched(at.parse().ok()?, serde_json::from_str(change).ok()?));
        }
        let mut words = line.split(' ');
        let kind = words.next()?;
        let mut number = || words.next()?.parse::<u64>().ok();
        let (from, to, token) = (number()?, number()?, number()?);
        let name = words.next()?.to_owned();
        match kind {
            "granted" => Some(Self::Granted(from, to, name, token)),
            "held" => Some(Self::Held(from, to, name, token)),
            _ => None,
        }
    }
}

/// Removes the ttl of a grant. The checkers would use it to compute when the lease ends after the grant was applied,
/// and that time is not known exactly here.
pub(crate) fn remove_ttl(change: &mut Change) {
    if let ChangeKind::Granted { ttl, .. } = &mut change.kind {
        *ttl = Duration::ZERO;
    }
}

/// The state that a worker's tasks share.
struct Recorder {
    log: File,
    resources: BTreeMap<&'static str, (Fence, File)>,
}

impl Recorder {
    fn record(&self, kind: &str, (from, to): (u64, u64), lease: &Lease) {
        let line = format!("{kind} {from} {to} {} {}\n", lease.token(), lease.name());
        // In one call, so that the line is complete or missing.
        let _ = (&self.log).write_all(line.as_bytes());
    }

    /// Whether the lease is held. Records it if it is.
    fn check(&self, lease: &Lease) -> bool {
        let before = now();
        let is_held = lease.check().is_ok();
        let after = now();
        if is_held {
            self.record("held", (before, after), lease);
        }
        is_held
    }
}

fn append_to(path: &Path) -> File {
    OpenOptions::new().create(true).append(true).open(path).unwrap()
}

/// The protected resource of a name: the tokens of all writes that its fence admitted, in order.
pub(crate) fn resource(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.resource"))
}

/// Runs until the process is killed.
pub(crate) fn work(settings: &str) {
    let mut settings = settings.split(' ');
    let log = PathBuf::from(settings.next().unwrap());
    let mut random = StdRng::seed_from_u64(settings.next().unwrap().parse().unwrap());
    let clock = Arc::new(SkewedClock(settings.next().unwrap().parse().unwrap()));
    let agents: Vec<&str> = settings.collect();
    let dir = log.parent().unwrap();
    let open_resource = |name| {
        let fence = Fence::in_file(dir.join(format!("{name}.fence"))).unwrap();
        (name, (fence, append_to(&resource(dir, name))))
    };
    let resources = NAMES.into_iter().map(open_resource).collect();
    let recorder = Rc::new(Recorder { log: append_to(&log), resources });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let tasks = tokio::task::LocalSet::new();
    tasks.block_on(&runtime, async {
        let client = loop {
            let builder = Client::builder("worker").agents(agents.iter().copied()).clock(clock.clone());
            match builder.danger_plaintext().connect().await {
                Ok(client) => break client,
                Err(error) => println!("{error}"),
            }
        };
        let seeds: Vec<u64> = (0..TASKS).map(|_| random.random()).collect();
        tokio::task::spawn_local(watch(recorder.clone(), client.clone()));
        let tasks = seeds.into_iter().map(|seed| {
            let random = StdRng::seed_from_u64(seed);
            tokio::task::spawn_local(acquire_repeatedly(recorder.clone(), client.clone(), random))
        });
        futures_util::future::join_all(tasks.collect::<Vec<_>>()).await;
    });
}

/// Records all changes from the beginning.
async fn watch(recorder: Rc<Recorder>, client: Client) {
    let mut watch = client.watch_prefix("").await.unwrap().since(0);
    while let Some(mut change) = watch.next().await {
        let at = now();
        remove_ttl(&mut change);
        let line = format!("watched {at} {}\n", serde_json::to_string(&change).unwrap());
        let _ = (&recorder.log).write_all(line.as_bytes());
    }
}

async fn acquire_repeatedly(recorder: Rc<Recorder>, client: Client, mut random: StdRng) {
    loop {
        let name = NAMES[random.random_range(0..NAMES.len())];
        let start = now();
        let request = client.lease(name).ttl(TTL).wait_at_most(Duration::from_secs(6));
        match request.acquire().await {
            Ok(lease) => {
                recorder.record("granted", (start, now()), &lease);
                hold(&recorder, lease, &mut random).await;
            }
            Err(error) => println!("{error}"),
        }
    }
}

/// Writes to the resource for a while, then releases the lease.
async fn hold(recorder: &Recorder, lease: Lease, random: &mut StdRng) {
    let duration = Duration::from_millis(random.random_range(0..1_500));
    let start = now();
    while recorder.check(&lease) && u128::from(now() - start) < duration.as_nanos() {
        if random.random_bool(0.3) {
            let (fence, resource) = &recorder.resources[lease.name().as_str()];
            let mut resource = resource;
            let line = format!("{}\n", lease.token());
            let _ = fence.admit_then(lease.token(), || resource.write_all(line.as_bytes()));
        }
        tokio::time::sleep(Duration::from_millis(random.random_range(1..20))).await;
    }
    match random.random_range(0..4) {
        0 => drop(lease),
        _ => drop(lease.release().await),
    }
}
