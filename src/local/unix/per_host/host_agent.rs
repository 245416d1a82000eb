//! [`HostAgent`]: the agent's side. It outlives its workers, so their restarts leave the cluster as it is.
//!
//! In a container, the end of the first process kills the agent without a warning. So the last worker that closes waits until the agent
//! has given its vote to other hosts. The agent stays a member, and takes a vote again when the next worker comes.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use tokio::{
    io::BufReader,
    net::UnixStream,
    sync::{Mutex, mpsc},
};

use super::{
    protocol::{Line, Welcome},
    socket::{Listener, Socket},
};
use crate::{
    agent::Agent,
    environment::AgentVariables,
    runtime::{self, BoxFuture, Either, Tasks, watch},
};

/// The agent ends when it has had no worker for this long. A worker may need long to import its application.
const IDLE_TIME: Duration = Duration::from_secs(60);
/// The most lines of the log that wait for a worker. Later ones are dropped.
const LOG_LINES_MAX: usize = 256;
/// The pause after a connection was not accepted, and the time that the last lines of the log get.
const PAUSE: Duration = Duration::from_millis(100);

/// The right to be the agent of this host, until it is dropped. Only for the `leasehold` program.
pub struct HostAgent {
    listener: Listener,
    log: mpsc::Sender<Line>,
    shared: Arc<Shared>,
    /// One for each connection.
    tasks: Tasks,
}

struct Shared {
    checksums: BTreeMap<String, u32>,
    state: watch::Sender<State>,
    /// Locked by the connection that carries the log.
    log: Mutex<mpsc::Receiver<Line>>,
    /// Locked while the agent gives up its vote.
    vote: Mutex<()>,
}

#[derive(Default)]
struct State {
    workers: usize,
    has_had_worker: bool,
    /// No further worker is admitted. It starts the next agent when this process has ended.
    is_ending: bool,
}

impl HostAgent {
    /// For the fleet in the environment. `None` if another process is its agent on this host.
    ///
    /// # Errors
    /// The socket can't be opened.
    pub fn claim() -> io::Result<Option<Self>> {
        let AgentVariables { discover, checksums, .. } = AgentVariables::read();
        let Some(listener) = Socket::of_fleet(&discover).listen()? else { return Ok(None) };
        let (log, lines) = mpsc::channel(LOG_LINES_MAX);
        let state = watch::Sender::new(State::default());
        let shared = Arc::new(Shared { checksums, state, log: Mutex::new(lines), vote: Mutex::new(()) });
        Ok(Some(Self { listener, log, shared, tasks: Tasks::new() }))
    }

    /// Passes a line to the log of a worker, without waiting. Its first word is the level.
    pub fn logger(&self) -> impl Fn(&str) + Clone + Send + Sync + use<> {
        let log = self.log.clone();
        move |line| drop(log.try_send(Line::log(line)))
    }

    /// Admits workers. Returns when the agent should end: it has had none for a while, or a worker needs one with other settings.
    pub fn serve<'a>(&'a self, agent: &'a Agent) -> BoxFuture<'a, ()> {
        let accept = async {
            loop {
                match self.listener.accept().await {
                    Ok(stream) => self.tasks.spawn(self.shared.clone().serve_worker(agent.clone(), stream)),
                    Err(error) => {
                        tracing::debug!(%error, "can't accept a worker");
                        runtime::sleep(PAUSE).await;
                    }
                }
            }
        };
        Box::pin(async {
            runtime::select2(self.shared.wait_until_ending(), accept).await;
        })
    }

    /// Lets the workers get the last lines of the log, and closes their connections.
    pub fn close(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            if self.shared.state.borrow().workers > 0 {
                runtime::sleep(PAUSE).await;
            }
            self.tasks.stop();
            self.tasks.wait().await;
        })
    }
}

impl Shared {
    async fn wait_until_ending(&self) {
        let mut changes = self.state.subscribe();
        // Each worker that comes or goes is a change.
        while !self.state.borrow().is_ending {
            if runtime::timeout(IDLE_TIME, changes.changed()).await.is_err() {
                self.state.send_modify(|state| state.is_ending |= state.workers == 0);
            }
        }
    }

    /// Counts the worker, or returns the answer to one that isn't admitted. An agent without workers makes room for a worker with
    /// other settings, or of another release.
    fn admit(&self, release: &str, checksums: &BTreeMap<String, u32>) -> Result<(), Option<Line>> {
        let names: BTreeSet<&String> = checksums.keys().chain(self.checksums.keys()).collect();
        let differs = |name: &&String| checksums.get(*name) != self.checksums.get(*name);
        let different: Vec<String> = names.into_iter().filter(differs).cloned().collect();
        let is_same = different.is_empty() && release == env!("CARGO_PKG_VERSION");
        let mut result = Ok(());
        self.state.send_modify(|state| {
            // The first worker has started this agent, and would start the same program again.
            state.is_ending |= state.workers == 0 && state.has_had_worker && !is_same;
            match () {
                () if state.is_ending => result = Err(None),
                () if !different.is_empty() => result = Err(Some(Line::Differs(different))),
                () => (state.workers, state.has_had_worker) = (state.workers + 1, true),
            }
        });
        result
    }

    async fn serve_worker(self: Arc<Self>, agent: Agent, stream: UnixStream) {
        let (reader, mut writer) = stream.into_split();
        let mut reader = BufReader::new(reader);
        let Some(Line::Hello { release, checksums }) = Line::read(&mut reader).await else { return };
        match self.admit(&release, &checksums) {
            Ok(()) => {}
            Err(Some(refusal)) => return drop(refusal.write(&mut writer).await),
            // Its connection ends with this process.
            Err(None) => return drop(Line::read(&mut reader).await),
        }
        let talk = async {
            Line::Welcome(welcome(&agent)).write(&mut writer).await.ok()?;
            self.adjust_vote(&agent).await;
            let mut log = self.log.lock().await;
            while log.recv().await?.write(&mut writer).await.is_ok() {}
            None::<()>
        };
        let listen = async {
            while Line::read(&mut reader).await? != Line::Bye {}
            Some(())
        };
        let has_said_bye = matches!(runtime::select2(listen, talk).await, Either::First(Some(())));
        self.state.send_modify(|state| state.workers -= 1);
        // A server replaces a worker that was killed.
        if has_said_bye {
            self.adjust_vote(&agent).await;
        }
    }

    async fn adjust_vote(&self, agent: &Agent) {
        let _vote = self.vote.lock().await;
        let has_workers = self.state.borrow().workers > 0;
        agent.set_standby(!has_workers).await;
    }
}

fn welcome(agent: &Agent) -> Welcome {
    let on_this_host = |address: SocketAddr| match address.ip().is_unspecified() {
        true => SocketAddr::from((Ipv4Addr::LOCALHOST, address.port())),
        false => address,
    };
    let address =
        agent.listen_address().map(on_this_host).map(|address| address.to_string()).unwrap_or_default();
    Welcome { address, is_ready: agent.waiting_for().is_none(), timing: agent.timing() }
}
