//! The worker's side: a client that has found or started the agent of its host, and starts it again when it has ended.

use std::{
    io::{self, Read as _},
    os::{fd::OwnedFd, unix::net::UnixStream as StdUnixStream},
    process::{Command, Stdio},
    time::Duration,
};

use tokio::{
    io::BufReader,
    net::UnixStream,
    sync::oneshot::{self, error::TryRecvError},
};

use super::{
    protocol::{Line, Welcome},
    socket::Socket,
};
use crate::{
    client::{Client, ClientBuilder},
    local::{
        HOST_AGENT_COMMAND, PerHostError,
        per_host::AgentCommand,
        system::launcher::{self, PAUSE},
    },
    runtime::{
        self, Tasks,
        clock::{Clock as _, SystemClock},
    },
};

/// How long it may take until an agent admits the worker. The one before may be handing its vote over.
const ENTER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the last worker waits for the agent to give up its vote. It is the usual grace period of a server.
const BYE_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest pause before an agent is started again. It grows while agents keep failing.
const RESTART_PAUSE_MAX: Duration = Duration::from_secs(30);
/// No more than this is read of the error of an agent.
const ERROR_BYTES_MAX: u64 = 4_096;

type Connection = BufReader<UnixStream>;

/// See [`PerHost::connect`](crate::local::PerHost::connect).
pub(in crate::local) async fn connect(
    client: ClientBuilder,
    agent: AgentCommand,
) -> Result<Client, PerHostError> {
    let (connection, Welcome { address, is_ready, timing }) = enter(&agent).await?;
    let addresses = [address].into_iter().chain(agent.settings.discover.iter().cloned());
    let client = client.agents(addresses).connect_now_or_later(is_ready, Some(timing)).await?;
    client.tasks().spawn_with_cleanup(keep_agent(client.tasks().clone(), agent, connection));
    Ok(client)
}

/// Runs until the client has been closed, and the agent knows it.
async fn keep_agent(tasks: Tasks, agent: AgentCommand, first: Connection) {
    let mut connection = Some(first);
    let keep = async {
        let mut pause = PAUSE;
        loop {
            let begin = SystemClock.now();
            if let Some(connection) = &mut connection {
                copy_log(connection).await;
                tracing::warn!("the agent of this host has ended; starting it again");
            }
            connection = None;
            pause = match SystemClock.now().since(begin) < RESTART_PAUSE_MAX {
                true => (pause * 4).min(RESTART_PAUSE_MAX),
                false => PAUSE,
            };
            runtime::sleep(pause).await;
            match enter(&agent).await {
                Ok((entered, _)) => connection = Some(entered),
                Err(error) => tracing::warn!(%error, "can't start the agent of this host again"),
            }
        }
    };
    runtime::select2(tasks.stopping(), keep).await;
    if let Some(mut connection) = connection
        && Line::Bye.write(&mut connection).await.is_ok()
    {
        let _ = runtime::timeout(BYE_TIMEOUT, copy_log(&mut connection)).await;
    }
}

/// Returns when the agent has closed the connection.
async fn copy_log(connection: &mut Connection) {
    while let Some(line) = Line::read(connection).await {
        let Line::Log { level, text } = line else { continue };
        match level.as_str() {
            "ERROR" => tracing::error!("the agent of this host: {text}"),
            "WARN" => tracing::warn!("the agent of this host: {text}"),
            "INFO" => tracing::info!("the agent of this host: {text}"),
            _ => tracing::debug!("the agent of this host: {text}"),
        }
    }
}

/// Becomes one of the agent's workers, and starts it if none runs.
async fn enter(agent: &AgentCommand) -> Result<(Connection, Welcome), PerHostError> {
    let socket = Socket::of_fleet(&agent.settings.discover);
    let release = env!("CARGO_PKG_VERSION").to_owned();
    let hello = Line::Hello { release, checksums: agent.settings.checksums.clone() };
    let attempts = async {
        let mut started: Option<Process> = None;
        loop {
            let connected = socket
                .connect()
                .await
                .map_err(|error| failed(format!("its socket can't be used: {error}")))?;
            if let Some(mut connection) = connected.map(BufReader::new) {
                // If it fails, so does the read.
                let _ = hello.write(&mut connection).await;
                match Line::read(&mut connection).await {
                    Some(Line::Welcome(welcome)) => return Ok((connection, welcome)),
                    Some(Line::Differs(variables)) => return Err(PerHostError::OtherSettings { variables }),
                    _ => {}
                }
            } else if !started.as_mut().map_or(Ok(false), Process::is_running)? {
                let program = agent.program.display();
                started = Some(
                    Process::start(agent)
                        .map_err(|error| failed(format!("can't start {program}: {error}")))?,
                );
            }
            runtime::sleep(PAUSE).await;
        }
    };
    runtime::timeout(ENTER_TIMEOUT, attempts).await.unwrap_or(Err(PerHostError::NoAnswer))
}

fn failed(detail: String) -> PerHostError {
    PerHostError::Agent { detail }
}

/// An agent that this worker has started.
struct Process {
    exit: oneshot::Receiver<Option<i32>>,
    /// Its standard error, which gets only the reason for its end. That of the worker would keep a reader of it waiting.
    errors: StdUnixStream,
}

impl Process {
    fn start(agent: &AgentCommand) -> io::Result<Self> {
        let (errors, theirs) = StdUnixStream::pair()?;
        errors.set_nonblocking(true)?;
        let mut command = Command::new(&agent.program);
        command.arg(HOST_AGENT_COMMAND).env_clear().envs(agent.environment.iter().cloned());
        // systemd would take its messages for those of the server.
        command.env_remove("NOTIFY_SOCKET");
        if let Some(directory) = agent.directory.as_ref().filter(|directory| directory.is_dir()) {
            command.current_dir(directory);
        }
        let child =
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(OwnedFd::from(theirs)).spawn()?;
        Ok(Self { exit: launcher::reap(child), errors })
    }

    /// An error if it has failed.
    fn is_running(&mut self) -> Result<bool, PerHostError> {
        let code = match self.exit.try_recv() {
            Err(TryRecvError::Empty) => return Ok(true),
            code => code.ok().flatten(),
        };
        let mut text = Vec::new();
        // It reads what is there.
        let _ = (&self.errors).take(ERROR_BYTES_MAX).read_to_end(&mut text);
        // A program that ignores SIGCHLD gets no exit code.
        if code == Some(0) || code.is_none() && text.is_empty() {
            // Another agent was faster, or this one was killed.
            return Ok(false);
        }
        let text = String::from_utf8_lossy(&text);
        Err(failed(match text.trim().trim_start_matches("leasehold: ") {
            "" => format!("its process has exited with {}", code.unwrap_or_default()),
            text => text.to_owned(),
        }))
    }
}
