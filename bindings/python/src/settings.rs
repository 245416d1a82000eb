//! Starts agents and connects clients, with the settings that Python has collected. A setting that is `None` stays as the
//! builder has it: its default, or the value of the environment.

use std::{ffi::OsString, path::PathBuf, time::Duration};

use leasehold::{
    Client,
    diagnostics::Diagnostic,
    environment::values::{self, Choice},
    local::{Local, PerHost},
    security::Tls,
    settings::{AgentBuilder, ClientBuilder},
};
use pyo3::prelude::*;

use crate::{
    call::Call,
    connection::AgentOrClient,
    errors::{Failure, rejected},
    handle::{Handle, duration},
    peers::Peers,
    process::Process,
    secret::{SecretSource, TicketSource},
};

/// The certificates: paths of PEM files, or their contents.
#[derive(FromPyObject)]
enum Certificates {
    Texts(Vec<u8>, Vec<u8>, Vec<u8>),
    Files(PathBuf, PathBuf, PathBuf),
}

impl From<Certificates> for Tls {
    fn from(certificates: Certificates) -> Self {
        match certificates {
            Certificates::Texts(ca, certificate, key) => Self::from_pem(ca, certificate, key),
            Certificates::Files(ca, certificate, key) => Self::from_files(ca, certificate, key),
        }
    }
}

/// Sets a value of a builder, if there is one.
trait With: Sized {
    fn with<T>(self, value: Option<T>, set: impl FnOnce(Self, T) -> Self) -> Self {
        match value {
            Some(value) => set(self, value),
            None => self,
        }
    }
}

impl With for AgentBuilder {}
impl With for ClientBuilder {}
impl With for PerHost {}

/// The warnings about variables that begin with `LEASEHOLD_` and mean nothing.
#[pyfunction]
pub(crate) fn unknown_variables() -> Vec<String> {
    leasehold::environment::unknown_variables()
}

/// The warnings about variables that only the program `leasehold agent` reads.
#[pyfunction]
pub(crate) fn unread_agent_variables() -> Vec<String> {
    leasehold::environment::values::unread_agent_variables(Some("agent.serve_http()"))
}

/// The path that the text of a setting means.
#[pyfunction]
pub(crate) fn path_from_text(text: PathBuf) -> PyResult<Option<PathBuf>> {
    values::path_from_text(text).map_err(|why| rejected(Diagnostic::of(why)))
}

/// What the environment makes of this process.
#[pyfunction]
pub(crate) fn choose() -> PyResult<&'static str> {
    Ok(match values::choose().map_err(rejected)? {
        Choice::Client => "client",
        Choice::Member => "member",
        Choice::LanMember => "lan_member",
        Choice::Local => "local",
    })
}

/// Whether the environment chooses the cluster of this machine.
#[pyfunction]
pub(crate) fn is_local() -> PyResult<bool> {
    values::is_local().map_err(rejected)
}

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct ClientSettings {
    from_env: bool,
    in_background: bool,
    agents: Vec<String>,
    peers: Vec<Py<Peers>>,
    lan: bool,
    cluster_name: Option<String>,
    name: Option<String>,
    connect_within: Option<f64>,
    tls: Option<Certificates>,
    secret: Option<SecretSource>,
    ticket: Option<TicketSource>,
    danger_plaintext: bool,
}

impl ClientSettings {
    /// Runs with the GIL, so no thread of Python changes the environment meanwhile.
    fn builder(self, py: Python<'_>) -> PyResult<ClientBuilder> {
        let tls = self.tls.map(Tls::from);
        let builder = if self.from_env {
            ClientBuilder::from_env().map_err(rejected)?
        } else if let Some(ticket) = self.ticket {
            Client::from_ticket(ticket.read(py)?)
        } else {
            let name = || tls.as_ref().map_or_else(values::process_name, values::certified_or_process_name);
            Client::builder(py.detach(name))
        };
        // Addresses replace the LAN of a ticket or of the environment, as they replace the addresses there.
        let lan = (self.lan || !self.agents.is_empty()).then_some(self.lan);
        Ok(self
            .peers
            .iter()
            .fold(builder, |builder, peers| builder.peers(&peers.borrow_mut(py).list()))
            .share_runtime(true)
            .with(lan, ClientBuilder::lan)
            .with(self.name, ClientBuilder::name)
            .with(self.cluster_name, ClientBuilder::cluster_name)
            .with(Some(self.agents).filter(|agents| !agents.is_empty()), ClientBuilder::agents)
            .with(self.connect_within.map(duration).transpose()?, ClientBuilder::connect_within)
            .with(tls, ClientBuilder::tls)
            .with(self.secret.map(|secret| secret.read(py)).transpose()?, ClientBuilder::secret)
            .with(self.danger_plaintext.then_some(()), |builder, ()| builder.danger_plaintext()))
    }
}

/// Connects a client.
#[pyfunction]
pub(crate) fn connect(py: Python<'_>, settings: ClientSettings) -> PyResult<Call> {
    let in_background = settings.in_background;
    let (process, builder) = (Process::current(py)?, settings.builder(py)?);
    process.connect_client(py, async move {
        let client =
            if in_background { builder.connect_in_background().await } else { builder.connect().await };
        Ok(Handle::new(process, AgentOrClient::Client(client?)))
    })
}

/// Connects a client to the cluster of this user on this machine.
#[pyfunction]
pub(crate) fn connect_local(
    py: Python<'_>,
    name: Option<String>,
    program: Option<PathBuf>,
    within: Option<f64>,
    like_a_fleet: bool,
) -> PyResult<Call> {
    // Zero would allow no attempt. The library has a limit of its own.
    let within = within.filter(|seconds| *seconds > 0.0).map_or(Ok(Duration::MAX), duration)?;
    let process = Process::current(py)?;
    let local = if like_a_fleet { Local::like_a_fleet().map_err(rejected)? } else { Local::new() };
    let mut local = local.share_runtime(true);
    if let Some(program) = program {
        local = local.program(program);
    }
    process.connect_client(py, async move {
        #[expect(clippy::disallowed_methods, reason = "decides only how long the caller waits")]
        let connected =
            tokio::time::timeout(within, local.connect(name.unwrap_or_else(values::process_name))).await;
        let client = connected.map_err(|_| {
            Failure::unavailable(
                Diagnostic::of(format!("the cluster of this machine has not answered within {within:?}"))
                    .help("allow more time with `connect_within`"),
            )
        })??;
        Ok::<_, Failure>(Handle::new(process, AgentOrClient::Client(client)))
    })
}

/// Connects a client to this host's agent of the fleet in the environment.
#[pyfunction]
pub(crate) fn connect_per_host(py: Python<'_>, name: Option<String>, program: PathBuf) -> PyResult<Call> {
    let process = Process::current(py)?;
    let host =
        PerHost::from_env().map_err(rejected)?.program(program).share_runtime(true).with(name, PerHost::name);
    process.connect_client(py, async move {
        Ok(Handle::new(process, AgentOrClient::Client(host.connect().await?)))
    })
}

/// Makes agents form a cluster. Returns its id.
#[pyfunction]
pub(crate) fn init_cluster(py: Python<'_>, settings: ClientSettings, holders_gone: bool) -> PyResult<Call> {
    let builder = settings.builder(py)?;
    Call::start(py, async move {
        let formed = if holders_gone { builder.init_holders_gone().await } else { builder.init().await };
        formed.map(|id| id.to_string()).map_err(Failure::of_init)
    })
}

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct AgentSettings {
    from_env: bool,
    /// The names and texts of the settings that flags and variables have, too.
    texts: Vec<(String, OsString)>,
    peers: Vec<Py<Peers>>,
    start_within: Option<f64>,
    tls: Option<Certificates>,
    secret: Option<SecretSource>,
}

impl AgentSettings {
    /// Runs with the GIL, so no thread of Python changes the environment meanwhile.
    fn builder(self, py: Python<'_>) -> PyResult<AgentBuilder> {
        let mut builder =
            if self.from_env { AgentBuilder::from_env().map_err(rejected)? } else { AgentBuilder::default() };
        for (name, text) in self.texts {
            builder = values::set(builder, &name, text).map_err(|why| {
                rejected(Diagnostic::of(format!("the argument `{name}` can't be used")).because(why))
            })?;
        }

        Ok(self
            .peers
            .iter()
            .fold(builder, |builder, peers| builder.peers(&peers.borrow_mut(py).list()))
            .share_runtime(true)
            .with(self.start_within.map(duration).transpose()?, AgentBuilder::start_within)
            .with(self.tls.map(Tls::from), AgentBuilder::tls)
            .with(self.secret.map(|secret| secret.read(py)).transpose()?, AgentBuilder::secret))
    }
}

/// Opens the port and the storage of an agent. The rest of the start continues in the background.
#[pyfunction]
pub(crate) fn start_agent(py: Python<'_>, settings: AgentSettings) -> PyResult<Call> {
    let (process, builder) = (Process::current(py)?, settings.builder(py)?);
    Call::start(py, async move {
        builder.start_in_background().await.map(|agent| Handle::new(process, AgentOrClient::Agent(agent)))
    })
}
