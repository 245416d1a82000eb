//! A process with many clients. Like an agent's, it is a [worker] of the harness.

use std::{
    ops::Range,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use futures_util::{StreamExt as _, stream};
use harness::worker::{self, Worker};
use leasehold::{Client, ClientBuilder, Lease, settings::Timing};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::json;

use super::{Access, TTL};

/// The first argument of such a process. The second one is its [`Plan`].
pub(crate) const CLIENTS_ARG: &str = "--many-clients";

#[derive(Serialize, Deserialize)]
pub(super) struct Plan {
    /// The numbers in the names of the clients.
    pub(super) numbers: Range<usize>,
    pub(super) agents: Vec<String>,
    /// Whether all clients list the agents in this order. Otherwise each begins with another one.
    pub(super) is_herd: bool,
    pub(super) access: Access,
    /// How many clients connect at the same time.
    pub(super) connecting: usize,
}

/// The response to `connect`.
#[derive(Serialize, Deserialize)]
pub(super) struct Admission {
    /// The clients that have got their lease.
    pub(super) clients: usize,
    /// The first failure. No client starts after it, because each would wait for its timeout.
    pub(super) error: Option<String>,
}

/// The response to `survive`, which is sent just after the leader's death.
#[derive(Serialize, Deserialize)]
pub(super) struct Survival {
    pub(super) lost: usize,
    /// The time until each lease that is not lost has been renewed.
    pub(super) renewed_after: Duration,
    pub(super) least_left: Duration,
}

/// The main function of the process.
pub(crate) fn run_clients(args: &[String]) {
    let plan: Plan = serde_json::from_str(args.first().expect("a plan")).expect("a plan");
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.expect("a runtime");
    let (mut builders, mut holders) = (Vec::new(), Vec::<(Client, Lease)>::new());
    for line in worker::commands() {
        let response = match line.as_str() {
            "prepare" => {
                builders = plan.access.clients(plan.numbers.clone().map(|number| format!("client-{number}")));
                json!(())
            }
            "connect" => {
                let error;
                (holders, error) = runtime.block_on(connect(&plan, std::mem::take(&mut builders)));
                json!(Admission { clients: holders.len(), error })
            }
            "count-lost" => json!(holders.extract_if(.., |(_, lease)| lease.check().is_err()).count()),
            "survive" => json!(survive(&holders.iter().map(|(_, lease)| lease).collect::<Vec<_>>())),
            other => panic!("unknown command {other:?}"),
        };
        worker::respond(response);
    }
}

async fn connect(plan: &Plan, builders: Vec<ClientBuilder>) -> (Vec<(Client, Lease)>, Option<String>) {
    let error = Arc::new(OnceLock::new());
    let mut agents = plan.agents.clone();
    let start = |builder: ClientBuilder| {
        agents.rotate_left(usize::from(!plan.is_herd));
        let (builder, error) = (builder.agents(&agents), error.clone());
        tokio::spawn(async move { hold(builder).await.map_err(|text| error.set(text)).ok() })
    };
    let starts = builders.into_iter().take_while(|_| error.get().is_none()).map(start);
    let holders: Vec<_> = stream::iter(starts).buffer_unordered(plan.connecting).collect().await;
    (holders.into_iter().filter_map(|holder| holder.expect("a task")).collect(), error.get().cloned())
}

async fn hold(builder: ClientBuilder) -> Result<(Client, Lease), String> {
    let client = builder.connect().await.map_err(|error| error.to_string())?;
    let name = format!("bench/{}", client.name());
    let lease = client.lease(&name).ttl(TTL).acquire().await.map_err(|error| error.to_string())?;
    Ok((client, lease))
}

/// Watches the leases until none can be valid by a renewal from before the call.
fn survive(leases: &[&Lease]) -> Survival {
    let start = Instant::now();
    let renewed_for = Timing::default().clock_drift_max.shorten(TTL);
    let mut waiting = leases.to_vec();
    let (mut renewed_after, mut least_left) = (Duration::ZERO, TTL);
    while start.elapsed() < TTL + TTL / 10 {
        // Each look takes time from the clients.
        std::thread::sleep(Duration::from_millis(250));
        least_left = leases.iter().map(|lease| lease.remaining()).fold(least_left, Duration::min);
        let (elapsed, before) = (start.elapsed(), waiting.len());
        waiting.retain(|lease| lease.check().is_err() || elapsed + lease.remaining() <= renewed_for);
        if waiting.len() < before {
            renewed_after = elapsed;
        }
    }
    Survival { lost: leases.iter().filter(|lease| lease.check().is_err()).count(), renewed_after, least_left }
}

/// Such a process, as the benchmark sees it. It is killed when this is dropped.
pub(super) struct ClientProcess(Worker);

impl ClientProcess {
    pub(super) fn start(plan: &Plan) -> Self {
        let mut command = Worker::command().expect("this program");
        command.args([CLIENTS_ARG, &json!(plan).to_string()]);
        Self(Worker::start(&mut command, Duration::MAX).expect("a process"))
    }
}

/// Lets all processes execute a command at the same time, and returns their responses.
pub(super) fn call_all<T: DeserializeOwned>(processes: &mut [ClientProcess], command: &str) -> Vec<T> {
    for process in &mut *processes {
        process.0.send(command).expect("a running process");
    }
    processes.iter_mut().map(|process| process.0.receive().expect("a running process")).collect()
}
