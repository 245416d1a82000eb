//! Peers that know each other only by their iroh keys keep one counter. The holder of a lease counts, and when it stops
//! or is cut off, another peer goes on. Peers behind NAT take part through a relay.

mod counter;
mod network;

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result};
use clap::Parser;
use counter::Counter;
use iroh::{PublicKey, RelayUrl, SecretKey};
use leasehold::{
    Agent,
    elections::Leadership,
    errors::FenceError,
    peers::{Peers, StreamNetwork},
    security::Secret,
};
use network::Network;
use tokio::{
    runtime::Runtime,
    signal::unix::{SignalKind, signal},
    task::block_in_place,
};
use tracing_subscriber::{
    filter::{LevelFilter, Targets},
    prelude::*,
};

const CLUSTER_NAME: &str = "iroh-example";
/// The holder of the lease with this name may write the counter.
const LEASE: &str = "counter";
/// How long a stop waits for a write that has begun.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// A peer that reaches the others through iroh, and keeps a counter with them.
#[derive(Parser)]
struct Args {
    /// The URL of the relay, the same for all peers
    #[arg(long)]
    relay: RelayUrl,
    /// The key of another peer, which it prints at its start; may be repeated
    #[arg(long)]
    peer: Vec<PublicKey>,
    /// This peer's own directory
    #[arg(long)]
    data_dir: PathBuf,
    /// A file with the output of `leasehold secret`, the same for all peers
    #[arg(long)]
    secret_file: PathBuf,
    /// The folder of the counter, which all peers share
    #[arg(long)]
    counter: PathBuf,
    /// Create the cluster. Only for the first start of the first peer: a second cluster would have a second writer
    #[arg(long)]
    init: bool,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let filter = Targets::new().with_target("leasehold", LevelFilter::INFO); // without the many lines of openraft
    let log = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    tracing_subscriber::registry().with(log).with(filter).init();

    let key = load_key(&args.data_dir)
        .with_context(|| format!("can't read or create {}/key", args.data_dir.display()))?;
    let address = key.public().to_string();
    println!("key: {address}");
    let network = Network::start(key, args.relay.clone())?;
    let result = Runtime::new()?.block_on(run_agent(args, address, &network.streams));
    network.close(); // after the agent, which needs it to hand over its lease and its vote
    result
}

/// The key is the peer's address, so it outlives a restart.
fn load_key(data_dir: &Path) -> Result<SecretKey> {
    let (path, new_path) = (data_dir.join("key"), data_dir.join("key.new"));
    if !path.try_exists()? {
        fs::create_dir_all(data_dir)?;
        let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&new_path)?;
        file.write_all(&SecretKey::generate().to_bytes())?;
        file.sync_all()?;
        fs::rename(new_path, &path)?;
    }
    Ok(SecretKey::try_from(fs::read(path)?.as_slice())?)
}

async fn run_agent(args: Args, address: String, network: &StreamNetwork) -> Result<()> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let counter = Counter::open(&args.counter)?;
    // One running peer is enough to join. From then on the agent knows all members, also after a restart.
    let peers = Peers::hints();
    peers.set(args.peer);
    let agent = Agent::builder(&address)
        .cluster_name(CLUSTER_NAME)
        .peers(&peers)
        .stream_network(network)
        .advertise(address)
        .secret(Secret::from_file(args.secret_file)?)
        .data_dir(args.data_dir.join("agent"))
        .start_in_background()
        .await?;
    tokio::spawn(print_voters(agent.clone()));
    let result = tokio::select! {
        result = count(&agent, &counter, args.init) => result,
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    };
    agent.shutdown().await;
    result
}

/// Creates or joins the cluster. Then waits for the lease, counts while it has it, and waits again when it is lost.
async fn count(agent: &Agent, counter: &Counter, creates_cluster: bool) -> Result<()> {
    if creates_cluster {
        agent.init().await?;
    }
    agent.ready().await?;
    println!("ready");
    let lead = |leadership: Arc<Leadership>| async move {
        while !leadership.is_recalled() {
            match block_in_place(|| counter.increment(leadership.token())) {
                // This process was paused, and another one counts by now. An error would end the campaigns.
                Err(error)
                    if matches!(error.downcast_ref(), Some(FenceError::Stale { .. }))
                        && !leadership.is_leader() =>
                {
                    break;
                }
                counted => counted?,
            };
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        Ok(())
    };
    agent.election(LEASE)?.lead_gracefully("", GRACE_PERIOD, lead).await?
}

/// Prints the addresses of the voters whenever they change.
async fn print_voters(agent: Agent) {
    let mut printed = Vec::new();
    loop {
        let members = agent.status().members.into_iter();
        let voters: Vec<String> = members.filter(|it| it.voter).map(|it| it.address).collect();
        if voters != printed {
            println!("voters: {}", voters.join(" "));
            printed = voters;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}
