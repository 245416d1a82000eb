//! [`PerHost`]: the worker processes of a server share one agent of a fleet.

use std::{ffi::OsString, fmt, path::PathBuf, time::Duration};

use super::system;
use crate::{
    client::{Client, ClientBuilder},
    config::{ConfigError, ConfigFault},
    environment::AgentVariables,
    error::ConnectError,
    lease::Error,
    runtime::{self, BoxFuture, paths::program_path},
    types::{Diagnose, Diagnostic, text, user},
};

/// Connects to this host's agent of a [fleet](crate::operations::cluster), and starts it if it doesn't run. For servers with several
/// short-lived processes on each host, none of which could keep a vote.
///
/// The agent is a process of its own, `leasehold host-agent`, with the settings in the environment. There is one agent for each
/// user, network namespace and `LEASEHOLD_DISCOVER`. Its log becomes a part of one client's. It ends when it has had no client for a
/// minute. This needs Linux or macOS.
///
/// When the last client of a host closes, the agent gives its vote to other hosts, because it can't tell a reload from the end of its
/// container. It takes a vote again with the next client. Without data directories, only one of three hosts votes meanwhile, and a
/// crash of that host loses the leases. Data directories or a fourth host prevent that.
///
/// ```no_run
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> leasehold::Result<()> {
/// // LEASEHOLD_SECRET=… LEASEHOLD_DISCOVER=app:7100 LEASEHOLD_EXPECT=3
/// let client = leasehold::local::PerHost::from_env()?.connect().await?;
/// let lease = client.acquire("scheduler").await?;
/// lease.release().await?;
/// client.close().await; // the last client of the host waits until the agent has given its vote to other hosts
/// # Ok(()) }
/// ```
#[must_use = "call connect() to connect"]
pub struct PerHost {
    client: ClientBuilder,
    agent: AgentCommand,
}

/// How to start the agent. It is that of the time when the settings were read.
#[cfg_attr(
    not(any(target_os = "linux", target_vendor = "apple")),
    expect(dead_code, reason = "no agent is started there")
)]
pub(super) struct AgentCommand {
    pub(super) program: PathBuf,
    pub(super) settings: AgentVariables,
    pub(super) environment: Vec<(OsString, OsString)>,
    pub(super) directory: Option<PathBuf>,
}

impl PerHost {
    /// Reads the variables of `leasehold agent`, and those of [`ClientBuilder::from_env`] for the client.
    ///
    /// # Errors
    /// [`ConfigError`] if `LEASEHOLD_DISCOVER` and its short spellings are missing, `LEASEHOLD_LAN` is on, or a variable of the client can't be read.
    pub fn from_env() -> Result<Self, ConfigError> {
        let settings = AgentVariables::read();
        if settings.uses_lan {
            let detail = "the agent of per_host() ends with its workers, and a cluster that mDNS finds doesn't form again by itself; run \
                          `leasehold agent --lan` on each host, and connect the workers as clients; or replace it by LEASEHOLD_DISCOVER";
            let fault = ConfigFault::Variable { name: "LEASEHOLD_LAN".to_owned(), detail: detail.to_owned() };
            return Err(ConfigError { faults: vec![fault] });
        }
        if settings.discover.is_empty() {
            let detail = "it is not set; give it the DNS name of all hosts, such as app:7100; without other hosts, use local()";
            let fault =
                ConfigFault::Variable { name: "LEASEHOLD_DISCOVER".to_owned(), detail: detail.to_owned() };
            return Err(ConfigError { faults: vec![fault] });
        }
        let (environment, directory) = (std::env::vars_os().collect(), std::env::current_dir().ok());
        let agent = AgentCommand { program: "leasehold".into(), settings, environment, directory };
        Ok(Self { client: ClientBuilder::from_env()?, agent })
    }

    /// The `leasehold` binary, which runs the agent. The default is the binary in `PATH`.
    pub fn program(mut self, path: impl Into<PathBuf>) -> Self {
        self.agent.program = program_path(path.into());
        self
    }

    /// The client's name. The default is `host/pid`, or the name in its certificate.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.client = self.client.name(name);
        self
    }

    /// See [`ClientBuilder::share_runtime`].
    pub fn share_runtime(mut self, shares: bool) -> Self {
        self.client = self.client.share_runtime(shares);
        self
    }

    /// See [`ClientBuilder::hung_after`].
    pub fn hung_after(mut self, span: Duration) -> Self {
        self.client = self.client.hung_after(span);
        self
    }

    /// Returns a client as soon as the agent listens, also if the fleet has no cluster yet. Until it has, calls wait up to their
    /// timeouts. If the agent ends, the client uses the other hosts, and starts it again.
    ///
    /// Needs a tokio runtime, as [`ClientBuilder::connect`] does. Cancel-safe.
    ///
    /// # Errors
    /// [`PerHostError`].
    pub async fn connect(self) -> Result<Client, PerHostError> {
        self.connect_boxed().await
    }

    fn connect_boxed(self) -> BoxFuture<'static, Result<Client, PerHostError>> {
        Box::pin(runtime::run_start(self.client.host, system::connect_per_host(self.client, self.agent)))
    }
}

/// Never prints the environment, which has the secret.
impl fmt::Debug for PerHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PerHost").field("program", &self.agent.program).finish_non_exhaustive()
    }
}

/// Why a client did not connect to the agent of its host. *No effect* on leases.
#[derive(thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum PerHostError {
    /// The agent did not start.
    #[non_exhaustive]
    Agent {
        /// The reason.
        detail: String,
    },
    /// The agent runs with other settings, and has clients.
    #[non_exhaustive]
    OtherSettings {
        /// The variables that differ.
        variables: Vec<String>,
    },
    /// A process runs the agent, and doesn't answer.
    NoAnswer,
    /// The client's settings are wrong, or the agent refuses them.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// This operating system has no such agent.
    Unsupported,
}

impl Diagnose for PerHostError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Agent { detail } => text!["the agent of this host doesn't run"].because(detail),
            Self::OtherSettings { variables } => text![
                "the agent of this host has other clients, and runs with another ",
                user(variables.join(", "))
            ]
            .help("give all processes the same settings, or end those first"),
            Self::NoAnswer => text!["the agent of this host doesn't answer"]
                .help("if the process `leasehold host-agent` is suspended, resume or end it"),
            Self::Connect(error) => error.diagnostic(),
            Self::Unsupported => text!["an agent for each host needs Linux or macOS"]
                .help("start an agent, and connect to its address"),
        }
    }
}

crate::error::readable_debug!(PerHostError);

impl PerHostError {
    /// Whether trying again can help, because the cause may pass by itself.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NoAnswer => true,
            Self::Connect(error) => error.is_retryable(),
            Self::Agent { .. } | Self::OtherSettings { .. } | Self::Unsupported => false,
        }
    }
}

impl From<PerHostError> for Error {
    fn from(error: PerHostError) -> Self {
        Self::Other { is_retryable: error.is_retryable(), error: Box::new(error) }
    }
}
