//! Peers that gossip with chitchat keep one counter. The holder of a lease writes it, and the other peers redirect to
//! that one. Each peer has one TCP port, which its HTTP server shares with the agent.

mod counter;
mod gossip;
mod upgrade;

use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, Weak},
    time::Duration,
};

use anyhow::{Context as _, Result};
use axum::{
    Router,
    extract::State,
    http::StatusCode,
    response::{IntoResponse, Redirect, Response},
    routing::{get, post},
    serve::ListenerExt as _,
};
use clap::Parser;
use counter::Counter;
use leasehold::{Agent, elections::Leadership, peers::StreamNetwork, security::Secret};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
    sync::{Mutex, oneshot},
    task::block_in_place,
    time::timeout,
};
use tracing_subscriber::{
    filter::{LevelFilter, Targets},
    prelude::*,
};

const CLUSTER_NAME: &str = "chitchat-example";
/// The holder of the lease with this name may write the counter.
const LEASE: &str = "counter";
/// How long a stop waits for the writes that have begun.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// A peer that gossips with the others, and keeps a counter with them.
#[derive(Parser)]
struct Args {
    /// The IP address and port at which the others reach this peer: TCP for HTTP, and UDP for gossip
    #[arg(long)]
    address: SocketAddr,
    /// The address of another peer; may be repeated
    #[arg(long)]
    peer: Vec<String>,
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

struct Peer {
    agent: Agent,
    url: String,
    /// Each write has a strong reference, and a stop waits for those before another peer takes over.
    leadership: Mutex<Weak<Leadership>>,
    counter: Counter,
}

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    let filter = Targets::new().with_target("leasehold", LevelFilter::INFO); // without the many lines of openraft
    let log = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    tracing_subscriber::registry().with(log).with(filter).init();
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);

    let (address, counter) = (args.address, Counter::open(&args.counter)?);
    let listener = TcpListener::bind(address).await.with_context(|| format!("can't listen on {address}"))?;
    let (gossip, peers) = gossip::start(CLUSTER_NAME, address, &args.peer).await?;
    let network = StreamNetwork::new(upgrade::dial);
    let agent = Agent::builder(address.to_string())
        .cluster_name(CLUSTER_NAME)
        .peers(&peers)
        .stream_network(&network)
        .advertise(address.to_string())
        .secret(Secret::from_file(args.secret_file)?)
        .data_dir(args.data_dir)
        .start_in_background() // it can join only when the HTTP server runs
        .await?;
    tokio::spawn(print_voters(agent.clone()));

    let url = format!("http://{address}/counter");
    let peer = Arc::new(Peer { agent, url, leadership: Mutex::default(), counter });
    let routes = Router::new()
        .route("/counter", post(increment).with_state(peer.clone()))
        .route(upgrade::PATH, get(upgrade::accept).with_state(network));
    let listener = listener.tap_io(|stream| drop(stream.set_nodelay(true))); // Raft's messages are small
    let (stop_server, stopped) = oneshot::channel::<()>();
    let server = axum::serve(listener, routes.into_make_service_with_connect_info::<SocketAddr>())
        .with_graceful_shutdown(async { stopped.await.unwrap_or_default() });
    let server = tokio::spawn(server.into_future());

    let result = tokio::select! {
        result = run(&peer, args.init) => result,
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    };
    // The agent stops first: it needs the server to hand over its lease and its vote.
    peer.agent.shutdown().await;
    drop(stop_server);
    let _ = timeout(GRACE_PERIOD, server).await; // a client may never finish its request
    gossip.shutdown().await?;
    result
}

/// Creates or joins the cluster. Then waits for the lease, and again whenever it is lost. Others see the URL as its
/// metadata.
async fn run(peer: &Peer, creates_cluster: bool) -> Result<()> {
    if creates_cluster {
        peer.agent.init().await?;
    }
    peer.agent.ready().await?;
    println!("ready");
    let lead = |leadership: Arc<Leadership>| async move {
        *peer.leadership.lock().await = Arc::downgrade(&leadership);
        leadership.recalled().await;
    };
    Ok(peer.agent.election(LEASE)?.lead_gracefully(peer.url.clone(), GRACE_PERIOD, lead).await?)
}

async fn increment(State(peer): State<Arc<Peer>>) -> Response {
    let leadership = peer.leadership.lock().await.upgrade();
    if let Some(leadership) = leadership.filter(|it| !it.is_recalled()) {
        return match block_in_place(|| peer.counter.increment(leadership.token())) {
            Ok(value) => format!("{value}\n").into_response(),
            Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error:#}\n")).into_response(),
        };
    }
    // The agent's replica can be behind. It may still name this peer, or without a quorum any former writer.
    match peer.agent.holder_local(LEASE) {
        Ok(Some(holder)) if peer.agent.has_quorum() && holder.metadata != peer.url => {
            Redirect::temporary(&String::from_utf8_lossy(&holder.metadata)).into_response()
        }
        _ => (StatusCode::SERVICE_UNAVAILABLE, "this peer knows no writer now; try again\n").into_response(),
    }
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
