//! [`Connection`]: an agent or a client, and the calls that they have in common.

use std::{ops::Deref, path::PathBuf, time::Duration};

use leasehold::{Agent, Client, ClusterHandle, HolderInfo, MemberReport, Mode, Name, Role, Timing, Tls};
use pyo3::{exceptions::PyValueError, prelude::*};

use crate::{
    call::Call,
    errors::{Failure, inherited},
    lease::Lease,
    own_leases::OwnLeases,
    process::ProcessBound,
    reports::{HolderFields, MemberFields, NameFields},
    watch::{Observer, Watch},
};

/// Keeps an agent or client running.
#[derive(Clone)]
pub(crate) enum Connection {
    Agent(Agent),
    Client(Client),
}

impl Deref for Connection {
    type Target = ClusterHandle;

    fn deref(&self) -> &ClusterHandle {
        match self {
            Self::Agent(agent) => agent,
            Self::Client(client) => client,
        }
    }
}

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

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct ClientSettings {
    agents: Vec<String>,
    name: Option<String>,
    default_name: String,
    connect_within: f64,
    tls: Option<Certificates>,
    danger_plaintext: bool,
}

/// Connects a client.
#[pyfunction]
pub(crate) fn connect(py: Python<'_>, settings: ClientSettings) -> PyResult<Call> {
    let connect_within = duration(settings.connect_within)?;
    Call::start(py, async move {
        let tls = settings.tls.map(Tls::from);
        // An agent accepts only the name in the certificate. `connect` reports a certificate that can't be read.
        let certificate = tls.as_ref().and_then(|tls| tls.certificate().ok());
        let certified_name = || Some(certificate?.identity?.1.to_string());
        let name = settings.name.or_else(certified_name).unwrap_or(settings.default_name);
        let mut builder = Client::builder(name).agents(settings.agents).connect_within(connect_within);
        if let Some(tls) = tls {
            builder = builder.tls(tls);
        }
        if settings.danger_plaintext {
            builder = builder.danger_plaintext();
        }
        builder.connect().await.map(|client| Handle::new(Connection::Client(client)))
    })
}

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct AgentSettings {
    name: String,
    listen: String,
    founders: Vec<String>,
    join: Vec<String>,
    missing_founders: Vec<String>,
    advertise: Option<String>,
    data_dir: Option<PathBuf>,
    profile: String,
    ttl: Option<f64>,
    memory_ttl_max: Option<f64>,
    learner_only: bool,
    voters_max: Option<usize>,
    start_within: Option<f64>,
    tls: Option<Certificates>,
    allow_members: Vec<String>,
    allow_clients: Vec<String>,
    allow_readers: Vec<String>,
    danger_plaintext: bool,
}

/// Opens the port and the storage of an agent. The rest of the start continues in the background.
#[pyfunction]
pub(crate) fn start_agent(py: Python<'_>, settings: AgentSettings) -> PyResult<Call> {
    let timing = match &*settings.profile {
        "default" => Timing::default(),
        "fast_lan" => Timing::fast_lan(),
        "wan" => Timing::wan(),
        other => {
            let text = format!("the profile is {other:?}; it must be 'default', 'fast_lan' or 'wan'");
            return Err(PyValueError::new_err(text));
        }
    };
    let mut builder = Agent::builder(settings.name)
        .listen(settings.listen)
        .founders(settings.founders)
        .join(settings.join)
        .missing_founders(settings.missing_founders)
        .timing(timing)
        .learner_only(settings.learner_only)
        .allow(Role::Member, settings.allow_members)
        .allow(Role::Client, settings.allow_clients)
        .allow(Role::Reader, settings.allow_readers);
    if let Some(address) = settings.advertise {
        builder = builder.advertise(address);
    }
    if let Some(path) = settings.data_dir {
        builder = builder.data_dir(path);
    }
    if let Some(ttl) = settings.ttl {
        builder = builder.ttl(duration(ttl)?);
    }
    if let Some(ttl) = settings.memory_ttl_max {
        builder = builder.memory_ttl_max(duration(ttl)?);
    }
    if let Some(voters) = settings.voters_max {
        builder = builder.voters_max(voters);
    }
    if let Some(within) = settings.start_within {
        builder = builder.start_within(duration(within)?);
    }
    if let Some(tls) = settings.tls {
        builder = builder.tls(tls.into());
    }
    if settings.danger_plaintext {
        builder = builder.danger_plaintext();
    }
    Call::start(py, async move {
        builder.start_in_background().await.map(|agent| Handle::new(Connection::Agent(agent)))
    })
}

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct AcquireOptions {
    ttl: Option<f64>,
    metadata: Vec<u8>,
    shared: bool,
    permits: Option<u32>,
    lock_delay: f64,
    renew: bool,
    once_per: Option<f64>,
    retry_failed: bool,
}

/// An agent or client that Python uses.
#[pyclass(frozen, weakref, module = "leasehold._native")]
pub(crate) struct Handle {
    connection: ProcessBound<Connection>,
}

impl Handle {
    fn new(connection: Connection) -> Self {
        Self { connection: ProcessBound::new(connection) }
    }

    fn connection(&self) -> PyResult<Connection> {
        self.connection.get().cloned().map_err(|parent| inherited("this agent or client", parent))
    }
}

#[pymethods]
impl Handle {
    #[getter]
    fn name(&self) -> PyResult<String> {
        Ok(self.connection()?.name().to_string())
    }

    /// Acquires a lease. With `wait`, joins the queue if the name is not free.
    fn acquire(
        &self,
        py: Python<'_>,
        name: String,
        wait: bool,
        timeout: Option<f64>,
        options: AcquireOptions,
        own_leases: Option<OwnLeases>,
    ) -> PyResult<Call> {
        let connection = self.connection()?;
        let mode = match (options.shared, options.permits) {
            (false, None) => Mode::Exclusive,
            (true, None) => Mode::Shared,
            (false, Some(of)) => Mode::Permits { of },
            (true, Some(_)) => return Err(PyValueError::new_err("a lock has either shared or permits")),
        };
        let mut request = connection
            .lease(&name)
            .mode(mode)
            .metadata(options.metadata)
            .lock_delay(duration(options.lock_delay)?);
        if let Some(ttl) = options.ttl {
            request = request.ttl(duration(ttl)?);
        }
        if let Some(period) = options.once_per {
            request = request.once_per(duration(period)?);
        }
        if options.retry_failed {
            request = request.retry_failed();
        }
        if let Some(timeout) = timeout {
            request = request.wait_at_most(duration(timeout)?);
        }
        if !options.renew {
            request = request.without_renewal();
        }
        Call::start(py, async move {
            let lease = match own_leases {
                Some(own_leases) => own_leases.acquire(&connection, &name, request, wait).await,
                None if wait => request.acquire().await.map_err(Failure::from),
                None => request.try_acquire().await.map_err(Failure::from),
            };
            lease.map(|lease| Lease::new(lease, connection))
        })
    }

    fn holder(&self, py: Python<'_>, name: String) -> PyResult<Call> {
        let connection = self.connection()?;
        Call::start(
            py,
            async move { connection.holder(&name).await.map(|holder| holder.map(HolderFields::from)) },
        )
    }

    fn inspect(&self, py: Python<'_>, name: String) -> PyResult<Call> {
        let connection = self.connection()?;
        Call::start(py, async move { connection.inspect(&name).await.map(NameFields::from) })
    }

    /// Returns the leases of all pages.
    fn leases(&self, py: Python<'_>, prefix: String) -> PyResult<Call> {
        let connection = self.connection()?;
        Call::start(py, async move {
            let mut all: Vec<(Name, HolderInfo)> = Vec::new();
            loop {
                let after = all.last().map(|(name, holder)| (name, holder.token));
                let (page, more) = connection.leases(&prefix, after, usize::MAX).await?;
                all.extend(page);
                if !more {
                    let all = all.into_iter().map(|(name, holder)| (name.to_string(), holder.into()));
                    return Ok::<Vec<(_, HolderFields)>, Failure>(all.collect());
                }
            }
        })
    }

    /// Returns the number of revoked leases.
    fn revoke(&self, py: Python<'_>, name: String, reason: String) -> PyResult<Call> {
        let connection = self.connection()?;
        Call::start(py, async move { connection.revoke(&name, &reason).await.map(|holders| holders.len()) })
    }

    fn members(&self, py: Python<'_>) -> PyResult<Call> {
        let connection = self.connection()?;
        Call::start(py, async move {
            let members = connection.members().await;
            members.map(|members| members.into_iter().map(MemberFields::from).collect::<Vec<_>>())
        })
    }

    /// Removes the member with this agent name, address or node id.
    fn remove_member(&self, py: Python<'_>, member: String) -> PyResult<Call> {
        let connection = self.connection()?;
        Call::start(py, async move {
            let members = connection.members().await?;
            connection.remove(find_member(&members, &member)?.node).await.map_err(Failure::from)
        })
    }

    fn watch(
        &self,
        py: Python<'_>,
        name: String,
        prefix: bool,
        since: Option<u64>,
        current: bool,
    ) -> PyResult<Call> {
        let connection = self.connection()?;
        Call::start(py, async move {
            let watch =
                if prefix { connection.watch_prefix(&name).await } else { connection.watch(&name).await };
            watch.map(|mut watch| {
                if let Some(index) = since {
                    watch = watch.since(index);
                }
                if current {
                    watch = watch.with_current_leases();
                }
                Watch::new(watch)
            })
        })
    }

    /// Watches the leader of an election.
    fn observe(&self, name: &str) -> PyResult<Observer> {
        let election = self.connection()?.election(name);
        Ok(Observer::new(election.map_err(|error| PyValueError::new_err(error.to_string()))?.observe()))
    }

    /// Waits until an agent can acquire leases.
    fn ready(&self, py: Python<'_>) -> PyResult<Call> {
        let connection = self.connection()?;
        Call::start(py, async move {
            match connection {
                Connection::Agent(agent) => agent.ready().await,
                Connection::Client(_) => Ok(()),
            }
        })
    }

    fn has_quorum(&self) -> PyResult<bool> {
        Ok(match self.connection()? {
            Connection::Agent(agent) => agent.has_quorum(),
            Connection::Client(_) => true,
        })
    }

    /// Makes an agent leave the cluster for good.
    fn leave(&self, py: Python<'_>) -> PyResult<Call> {
        let connection = self.connection()?;
        Call::start_to_finish(py, async move {
            match connection {
                Connection::Agent(agent) => agent.leave().await,
                Connection::Client(_) => Ok(()),
            }
        })
    }

    /// Stops the agent or client, and releases its leases.
    fn close(&self, py: Python<'_>) -> PyResult<Call> {
        let connection = self.connection()?;
        Call::start_to_finish(py, async move {
            match connection {
                Connection::Agent(agent) => agent.shutdown().await,
                Connection::Client(client) => client.close().await,
            }
            Ok::<_, leasehold::Error>(())
        })
    }
}

fn find_member<'a>(members: &'a [MemberReport], wanted: &str) -> Result<&'a MemberReport, Failure> {
    let mut matches = members.iter().filter(|member| {
        [member.agent.as_str(), &member.address, &member.node.to_string()].contains(&wanted)
    });
    match (matches.next(), matches.next()) {
        (Some(member), None) => Ok(member),
        (None, _) => {
            let names: Vec<&str> = members.iter().map(|member| member.agent.as_str()).collect();
            Err(Failure::rejected(format!(
                "there is no member {wanted:?}; the members are {}",
                names.join(", ")
            )))
        }
        (Some(one), Some(other)) => Err(Failure::rejected(format!(
            "several members are called {wanted:?}; give a node id, such as {} or {}",
            one.node, other.node
        ))),
    }
}

fn duration(seconds: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(seconds)
        .map_err(|error| PyValueError::new_err(format!("{seconds} is not a duration in seconds: {error}")))
}
