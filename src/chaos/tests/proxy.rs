//! A proxy that injects network faults between real agents, without root privileges.
//!
//! ```no_run
//! # async fn example() -> std::io::Result<()> {
//! use leasehold::chaos::{FaultProxy, ProxyRule};
//!
//! let proxy = FaultProxy::new(7);
//! // Agent `a` listens on 127.0.0.1:7101 and must advertise the returned address. The founders are the returned three.
//! let a = proxy.add_agent("a", "127.0.0.1:7101").await?;
//! let b = proxy.add_agent("b", "127.0.0.1:7102").await?;
//! let c = proxy.add_agent("c", "127.0.0.1:7103").await?;
//! // … start the agents …
//! proxy.set("a", "b", ProxyRule::block()); // From `a` to `b` only.
//! proxy.isolate("c");
//! proxy.heal();
//! # Ok(())
//! # }
//! ```
//!
//! The agents need `danger_plaintext` and no credentials, because the proxy reads the name of the caller from the handshake.
//!
//! A blocked connection holds its bytes back, as if packets were lost. They arrive when the rule is removed, if both
//! sides still wait. The seed determines delays and resets, but the run can't be replayed, because the time is real.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
};

use super::executor::{Probability, Rng, RngStream};
use crate::{
    runtime::{
        self, Tasks,
        clock::{Clock as _, SystemClock},
        lock, watch,
    },
    transport::handshake::agent_in_hello,
    types::Moment,
};

/// How many bytes are forwarded at once.
const CHUNK_BYTES: usize = 16 << 10;
/// The pause after a failed accept.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(10);

/// The faults for the bytes that one agent sends to another.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct ProxyRule {
    /// Holds all bytes back.
    pub is_blocked: bool,
    /// The least and greatest delay. The order of the bytes does not change.
    pub delay: (Duration, Duration),
    /// The probability that a chunk resets its connection, from 0 to 1. Half of these chunks arrive in part.
    pub resets: f64,
    /// How many bytes arrive in a second, on all connections between the two together. `None`: any number.
    pub bytes_per_second: Option<u32>,
}

impl ProxyRule {
    /// A rule that holds all bytes back.
    #[must_use]
    pub fn block() -> Self {
        Self { is_blocked: true, ..Self::default() }
    }
}

type Rules = BTreeMap<(String, String), ProxyRule>;

struct Shared {
    seed: u64,
    connections: AtomicU64,
    rules: watch::Sender<Rules>,
    /// The number of calls of [`FaultProxy::reset_all`].
    resets: watch::Sender<u64>,
    /// Until when each slow link carries the bytes that were sent already.
    busy_until: Mutex<BTreeMap<(String, String), Moment>>,
}

/// Injects network faults between real agents, with a port in front of each. When it is dropped, all its connections
/// end.
pub struct FaultProxy {
    shared: Arc<Shared>,
    tasks: Tasks,
    agents: Mutex<Vec<String>>,
}

impl FaultProxy {
    /// A proxy without agents. Its tasks run on the current tokio runtime.
    ///
    /// # Panics
    /// If there is no current tokio runtime.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let (rules, _) = watch::channel(Rules::new());
        let (resets, _) = watch::channel(0);
        let (connections, busy_until) = (AtomicU64::new(0), Mutex::default());
        let shared = Arc::new(Shared { seed, connections, rules, resets, busy_until });
        Self { shared, tasks: Tasks::new(), agents: Mutex::default() }
    }

    /// Opens a port for the agent with this name, which listens on this address (`host:port`), now or later. Returns
    /// the address that the agent must advertise.
    ///
    /// # Errors
    /// The error of the system if no port on 127.0.0.1 can be opened.
    pub async fn add_agent(&self, agent: &str, listens: &str) -> io::Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        lock(&self.agents).push(agent.to_owned());
        let (shared, tasks) = (self.shared.clone(), self.tasks.clone());
        let (agent, listens) = (agent.to_owned(), listens.to_owned());
        self.tasks.spawn(async move {
            loop {
                let Ok((caller, _)) = listener.accept().await else {
                    runtime::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                };
                let number = shared.connections.fetch_add(1, Ordering::Relaxed) + 1;
                let (shared, agent, listens) = (shared.clone(), agent.clone(), listens.clone());
                tasks.spawn(async move { forward(&shared, number, caller, agent, &listens).await });
            }
        });
        Ok(address)
    }

    /// Sets the rule for the bytes from one agent or client to another.
    pub fn set(&self, from: &str, to: &str, rule: ProxyRule) {
        let key = (from.to_owned(), to.to_owned());
        self.shared.rules.send_modify(|rules| _ = rules.insert(key, rule));
    }

    /// Sets the rule between all agents.
    pub fn set_all(&self, rule: ProxyRule) {
        self.set_where(rule, |_, _| true);
    }

    /// Blocks all bytes between this agent and the others.
    pub fn isolate(&self, agent: &str) {
        self.set_where(ProxyRule::block(), |from, to| from == agent || to == agent);
    }

    fn set_where(&self, rule: ProxyRule, applies: impl Fn(&str, &str) -> bool) {
        let agents = lock(&self.agents).clone();
        self.shared.rules.send_modify(|rules| {
            for (from, to) in agents.iter().flat_map(|from| agents.iter().map(move |to| (from, to))) {
                if from != to && applies(from, to) {
                    rules.insert((from.clone(), to.clone()), rule);
                }
            }
        });
    }

    /// Removes all rules.
    pub fn heal(&self) {
        self.shared.rules.send_modify(Rules::clear);
    }

    /// Resets all connections. New ones can be made.
    pub fn reset_all(&self) {
        self.shared.resets.send_modify(|times| *times += 1);
    }
}

impl Drop for FaultProxy {
    fn drop(&mut self) {
        self.tasks.stop();
    }
}

impl std::fmt::Debug for FaultProxy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FaultProxy").field("agents", &*lock(&self.agents)).finish_non_exhaustive()
    }
}

/// Forwards one connection, until it ends.
async fn forward(shared: &Shared, number: u64, mut caller: TcpStream, to: String, listens: &str) {
    let mut resets = shared.resets.subscribe();
    let forward = async {
        let (greeting, from) = read_greeting(&mut caller).await;
        let from = from.unwrap_or_default();
        let seed = shared.seed.wrapping_add(number << 32);
        let direction = |from: &str, to: &str, stream| Direction {
            from: from.to_owned(),
            to: to.to_owned(),
            rules: shared.rules.subscribe(),
            rng: Rng::of(seed, stream),
            shared,
        };
        let mut there = direction(&from, &to, RngStream::Network);
        let back = direction(&to, &from, RngStream::Machines);
        // The rule also applies to the connection itself.
        there.wait().await;
        let Ok(mut agent) = TcpStream::connect(listens).await else { return };
        let _ = (caller.set_nodelay(true), agent.set_nodelay(true));
        if agent.write_all(&greeting).await.is_err() {
            return;
        }
        let (caller, agent) = (caller.into_split(), agent.into_split());
        // A reset ends both directions. An orderly end of one direction does not affect the other.
        let (one, other) = (there.forward(caller.0, agent.1), back.forward(agent.0, caller.1));
        let _ = futures_util::future::try_join(one, other).await;
    };
    runtime::select2(resets.changed(), forward).await;
}

/// Reads the first bytes of a connection, and the name of the caller in them.
async fn read_greeting(caller: &mut TcpStream) -> (Vec<u8>, Option<String>) {
    let mut bytes = Vec::new();
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        match caller.read(&mut chunk).await {
            Ok(0) | Err(_) => return (bytes, None),
            Ok(count) => bytes.extend_from_slice(chunk.get(..count).unwrap_or_default()),
        }
        match agent_in_hello(&bytes) {
            Ok(Some(name)) => return (bytes, Some(name.as_str().to_owned())),
            Ok(None) if bytes.len() < CHUNK_BYTES => {}
            _ => return (bytes, None),
        }
    }
}

/// One direction of a connection.
struct Direction<'a> {
    shared: &'a Shared,
    from: String,
    to: String,
    rules: watch::Receiver<Rules>,
    rng: Rng,
}

/// The connection was reset.
struct Reset;

impl Direction<'_> {
    fn rule(&mut self) -> ProxyRule {
        let key = (self.from.clone(), self.to.clone());
        self.rules.borrow_and_update().get(&key).copied().unwrap_or_default()
    }

    /// Waits for the delay, and as long as the rule blocks.
    async fn wait(&mut self) {
        let (least, most) = self.rule().delay;
        let micros = |span: Duration| u64::try_from(span.as_micros()).unwrap_or(u64::MAX);
        let delay = Duration::from_micros(self.rng.between(micros(least), micros(most)));
        if !delay.is_zero() {
            runtime::sleep(delay).await;
        }
        while self.rule().is_blocked {
            // The proxy was dropped, so the rule never changes.
            if self.rules.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits until the link has carried these bytes.
    async fn carry(&mut self, bytes: usize) {
        let Some(bytes_per_second) = self.rule().bytes_per_second else { return };
        let now = SystemClock.now();
        let end = {
            let mut busy_until = lock(&self.shared.busy_until);
            let end = busy_until.entry((self.from.clone(), self.to.clone())).or_insert(now);
            *end = now.max(*end) + Duration::from_secs(bytes as u64) / bytes_per_second.max(1);
            *end
        };
        runtime::sleep(end.since(now)).await;
    }

    async fn forward(mut self, mut from: OwnedReadHalf, mut to: OwnedWriteHalf) -> Result<(), Reset> {
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            let count = from.read(&mut chunk).await.map_err(|_| Reset)?;
            self.wait().await;
            let bytes = chunk.get(..count).unwrap_or_default();
            if bytes.is_empty() {
                return to.shutdown().await.map_err(|_| Reset);
            }
            let resets = Probability::of(self.rule().resets);
            if self.rng.happens(resets) {
                let part = self.rng.below(2 * count as u64) as usize;
                let _ = to.write_all(bytes.get(..part).unwrap_or_default()).await;
                return Err(Reset);
            }
            self.carry(count).await;
            to.write_all(bytes).await.map_err(|_| Reset)?;
        }
    }
}
