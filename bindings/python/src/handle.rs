//! [`Handle`]: the calls of an agent or a client.

use std::{pin::pin, time::Duration};

use futures_util::FutureExt as _;
use leasehold::{
    Agent, ClusterHandle, Token,
    diagnostics::Diagnostic,
    errors::ReadError,
    leases::{HolderInfo, LeaseRequest, Mode, Name, WaiterInfo, Waiters},
    members::MemberReport,
    select::{Either, select2},
};
use pyo3::{exceptions::PyValueError, prelude::*};

use crate::{
    call::Call,
    closing::{Caller, GRACE_PERIOD},
    connection::{AgentOrClient, Connection},
    errors::{Failure, inherited},
    lease::Lease,
    names::Names,
    own_leases::{OwnLeases, end_of_lookup},
    process::{Process, ProcessBound},
    reports::{HolderFields, JobFields, MemberFields, NameFields, WaiterFields},
    shards::{JoinOptions, ShardWorker},
    terms::Terms,
    waiter_tests::WaiterTests,
    watch::{Observer, Watch},
};

#[derive(Clone, FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct AcquireOptions {
    ttl: Option<f64>,
    metadata: Vec<u8>,
    shared: bool,
    permits: Option<u32>,
    lock_delay: f64,
    renew: bool,
    hold_at_most: Option<f64>,
    watchdog: bool,
    ends_with_process: bool,
    /// The shortest holding time of a lease that yields.
    yield_after: Option<f64>,
    /// Whether Python tests each waiter.
    tests_waiters: bool,
    cron: Option<String>,
    timezone: Option<String>,
    retry_failed: bool,
    program: Option<String>,
}

impl AcquireOptions {
    pub(crate) fn request(
        self,
        connection: &Connection,
        names: &Names,
    ) -> PyResult<(LeaseRequest, Mode, Option<WaiterTests>)> {
        let mode = match (self.shared, self.permits) {
            (false, None) => Mode::Exclusive,
            (true, None) => Mode::Shared,
            (false, Some(of)) => Mode::Permits { of },
            (true, Some(_)) => return Err(PyValueError::new_err("a lock has either shared or permits")),
        };
        let mut request = names
            .request(connection)
            .mode(mode)
            .grace_period(GRACE_PERIOD)
            .grace_period_at_limit(None)
            .metadata(self.metadata)
            .lock_delay(duration(self.lock_delay)?);
        if let Some(ttl) = self.ttl {
            request = request.ttl(duration(ttl)?);
        }
        if let Some(span) = self.hold_at_most {
            request = request.hold_at_most(duration(span)?);
        }
        if let Some(expression) = &self.cron {
            request = request.cron(expression);
        }
        if let Some(zone) = &self.timezone {
            request = request.timezone(zone);
        }
        if self.retry_failed {
            request = request.retry_failed();
        }
        if let Some(program) = &self.program {
            request = request.program(program);
        }
        if !self.renew {
            request = request.without_renewal();
        }
        if self.watchdog {
            request = request.watchdog();
        }
        if self.ends_with_process {
            request = request.ends_with_process();
        }

        let mut waiter_tests = None;
        if let Some(holding_time) = self.yield_after {
            let waiters = if self.tests_waiters {
                waiter_tests.insert(WaiterTests::new()).waiters()
            } else {
                Waiters::any()
            };
            request = request.yield_to(waiters.after(duration(holding_time)?));
        }

        Ok((request, mode, waiter_tests))
    }
}

/// An agent or client that Python uses.
#[pyclass(frozen, module = "leasehold._native")]
pub(crate) struct Handle {
    connection: ProcessBound<Connection>,
}

impl Handle {
    pub(crate) fn new(process: &'static Process, inner: AgentOrClient) -> Self {
        Self { connection: ProcessBound::new(Connection::new(process, inner)) }
    }

    fn connection(&self) -> PyResult<Connection> {
        self.connection.get().cloned().map_err(|parent| inherited("this agent or client", parent))
    }

    /// For a call that needs the cluster. The library still accepts it while a close waits for the work under leases.
    fn open_connection(&self, py: Python<'_>) -> PyResult<Connection> {
        let connection = self.connection()?;
        connection.check_open(py)?;
        Ok(connection)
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
        names: Names,
        wait: bool,
        timeout: Option<f64>,
        options: AcquireOptions,
        own_leases: Option<OwnLeases>,
    ) -> PyResult<Call> {
        let connection = self.open_connection(py)?;
        let (mut request, mode, waiter_tests) = options.request(&connection, &names)?;
        let timeout = timeout.map(duration).transpose()?;
        if let Some(timeout) = timeout {
            request = request.wait_at_most(timeout);
        }

        Call::start(py, async move {
            let too_late = end_of_lookup(timeout);
            let acquire = pin!(async {
                match own_leases {
                    Some(own_leases) => own_leases.acquire(&connection, request, wait, timeout).await,
                    None if wait => request.acquire().await.map_err(Failure::from),
                    None => request.try_acquire().await.map_err(Failure::from),
                }
            });
            let lease = connection.permit_waits().watch(&connection, names.first(), mode, acquire).await;
            match lease {
                Ok(lease) => Ok(Lease::new(lease, connection.clone(), waiter_tests)),
                Err(failure) => Err(failure.with_other_total(&connection, mode, too_late).await),
            }
        })
    }

    /// The leases of a singleton. Checks its options.
    fn terms(&self, py: Python<'_>, names: Names, options: AcquireOptions) -> PyResult<Terms> {
        Terms::new(py, self.open_connection(py)?, names, options)
    }

    /// Waits for a close. Fails if an agent stops itself before, or if stuck work goes on.
    fn ended(&self, py: Python<'_>) -> PyResult<Call> {
        let connection = self.connection()?;
        Call::start(py, async move {
            let stopped = async {
                match connection.agent() {
                    Some(agent) => agent.stopped().await,
                    None => std::future::pending().await,
                }
            };
            match connection.until_closed(select2(connection.loop_failure(), stopped)).await {
                Some(Either::First(error)) => Err(error.into()),
                Some(Either::Second(reason)) if !connection.is_closing() => {
                    Err(Failure::rejected(Diagnostic::of("the agent has stopped").because(reason)))
                }
                _ => Ok(()),
            }
        })
    }

    fn holder(&self, py: Python<'_>, name: String) -> PyResult<Call> {
        let connection = self.open_connection(py)?;
        Call::start(
            py,
            async move { connection.holder(&name).await.map(|holder| holder.map(HolderFields::from)) },
        )
    }

    fn is_locked(&self, py: Python<'_>, names: Names) -> PyResult<Call> {
        let connection = self.open_connection(py)?;
        Call::start(py, async move { names.is_locked(&connection).await })
    }

    fn is_current(&self, py: Python<'_>, name: String, token: u64) -> PyResult<Call> {
        let connection = self.open_connection(py)?;
        Call::start(py, async move { connection.is_current(&name, Token::new(token)).await })
    }

    fn inspect(&self, py: Python<'_>, name: String) -> PyResult<Call> {
        let connection = self.open_connection(py)?;
        Call::start(py, async move { connection.inspect(&name).await.map(NameFields::from) })
    }

    /// Returns the leases of all pages.
    fn leases(&self, py: Python<'_>, prefix: String) -> PyResult<Call> {
        let connection = self.open_connection(py)?;
        Call::start(py, async move {
            let all = all_leases(&connection, &prefix).await?;
            let all = all.into_iter().map(|(name, holder)| (name.to_string(), holder.into()));
            Ok::<Vec<(_, HolderFields)>, Failure>(all.collect())
        })
    }

    /// Returns the waiters of all pages.
    fn waiters(&self, py: Python<'_>, prefix: String) -> PyResult<Call> {
        let connection = self.open_connection(py)?;
        Call::start(py, async move {
            let mut all: Vec<(Name, WaiterInfo)> = Vec::new();
            loop {
                let after = all.last().map(|(name, waiter)| (name, waiter.queued_at));
                let (page, more) = connection.waiters(&prefix, after, usize::MAX).await?;
                all.extend(page);
                if !more {
                    let all = all.into_iter().map(|(name, waiter)| (name.to_string(), waiter.into()));
                    return Ok::<Vec<(_, WaiterFields)>, Failure>(all.collect());
                }
            }
        })
    }

    fn jobs(&self, py: Python<'_>, prefix: String) -> PyResult<Call> {
        let connection = self.open_connection(py)?;
        Call::start(py, async move {
            let jobs = connection.jobs(&prefix).await;
            jobs.map(|jobs| jobs.into_iter().map(JobFields::from).collect::<Vec<_>>())
        })
    }

    fn shards(&self, py: Python<'_>, group: &str, count: u32, options: JoinOptions) -> PyResult<Call> {
        ShardWorker::join(py, self.open_connection(py)?, group, count, &options)
    }

    /// Returns the number of revoked leases.
    fn revoke(&self, py: Python<'_>, name: String, reason: String) -> PyResult<Call> {
        let connection = self.open_connection(py)?;
        Call::start(py, async move { connection.revoke(&name, &reason).await.map(|holders| holders.len()) })
    }

    fn members(&self, py: Python<'_>) -> PyResult<Call> {
        let connection = self.open_connection(py)?;
        Call::start(py, async move {
            let members = connection.members().await;
            members.map(|members| members.into_iter().map(MemberFields::from).collect::<Vec<_>>())
        })
    }

    /// Removes the member with this agent name, address or node id.
    fn remove_member(&self, py: Python<'_>, member: String) -> PyResult<Call> {
        let connection = self.open_connection(py)?;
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
        let connection = self.open_connection(py)?;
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
                Watch::new(watch, connection.clone(), name, prefix)
            })
        })
    }

    /// Watches the leader of an election.
    fn observe(&self, name: &str) -> PyResult<Observer> {
        let connection = self.connection()?;
        let election = connection.election(name).map_err(|error| PyValueError::new_err(error.to_string()))?;
        Ok(Observer::new(election.observe(), connection))
    }

    /// Waits until an agent can acquire leases.
    fn ready(&self, py: Python<'_>) -> PyResult<Call> {
        let connection = self.connection()?;
        Call::start(py, async move {
            match connection.agent() {
                Some(agent) => agent.ready().await,
                None => Ok(()),
            }
        })
    }

    /// Waits until an agent has stopped, and returns the reason.
    fn stopped(&self, py: Python<'_>) -> PyResult<Call> {
        let connection = self.connection()?;
        Call::start(py, async move {
            let agent = connection.agent().ok_or_else(|| Failure::rejected("this is no agent".to_owned()))?;
            Ok::<_, Failure>(stop_reason(&connection, agent).await)
        })
    }

    /// The same without waiting.
    fn stop_reason(&self) -> PyResult<Option<String>> {
        let connection = self.connection()?;
        Ok(connection.agent().and_then(|agent| stop_reason(&connection, agent).now_or_never()))
    }

    fn has_quorum(&self) -> PyResult<bool> {
        Ok(self.connection()?.agent().is_none_or(Agent::has_quorum))
    }

    fn allows_rollout(&self) -> PyResult<bool> {
        Ok(self.connection()?.agent().is_some_and(Agent::allows_rollout))
    }

    fn waiting_for(&self) -> PyResult<Option<String>> {
        let wait = self.connection()?.agent().and_then(Agent::waiting_for);
        Ok(wait)
    }

    /// The port that an agent listens on.
    fn port(&self) -> PyResult<Option<u16>> {
        Ok(self.connection()?.agent().and_then(Agent::listen_address).map(|address| address.port()))
    }

    /// Opens a port for HTTP. Returns its address.
    fn serve_http(
        &self,
        py: Python<'_>,
        address: String,
        token: Option<&str>,
        danger_plaintext: bool,
        danger_open_reads: bool,
    ) -> PyResult<Call> {
        crate::http::serve(py, self.open_connection(py)?, address, token, danger_plaintext, danger_open_reads)
    }

    /// Makes an agent form a cluster. Returns its id.
    fn init(&self, py: Python<'_>, holders_gone: bool) -> PyResult<Call> {
        let connection = self.open_connection(py)?;
        Call::start(py, async move {
            let agent = connection.agent().ok_or_else(|| Failure::rejected("this is no agent".to_owned()))?;
            let formed = if holders_gone { agent.init_holders_gone().await } else { agent.init().await };
            formed.map(|cluster| cluster.to_string()).map_err(Failure::of_init)
        })
    }

    /// Makes an agent leave the cluster for good.
    fn leave(&self, py: Python<'_>, caller: Caller) -> PyResult<Call> {
        self.connection()?.closable().leave(py, caller)
    }

    fn close(&self, py: Python<'_>, caller: Caller) -> PyResult<Call> {
        self.connection()?.closable().close(py, caller)
    }

    /// Leaves all leases to expire, so that a close waits for none.
    fn give_up_leases(&self) -> PyResult<()> {
        self.connection()?.closable().give_up(|_| true);
        Ok(())
    }
}

async fn stop_reason(connection: &Connection, agent: &Agent) -> String {
    connection.until_closed(agent.stopped()).await.unwrap_or_else(|| "it was shut down".to_owned())
}

/// The leases of all pages.
pub(crate) async fn all_leases(
    cluster: &ClusterHandle,
    prefix: &str,
) -> Result<Vec<(Name, HolderInfo)>, ReadError> {
    let mut all: Vec<(Name, HolderInfo)> = Vec::new();
    loop {
        let after = all.last().map(|(name, holder)| (name, holder.token));
        let (page, more) = cluster.leases(prefix, after, usize::MAX).await?;
        all.extend(page);
        if !more {
            return Ok(all);
        }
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
            Err(Failure::rejected(
                Diagnostic::of(format!("there is no member {wanted:?}"))
                    .help(format!("the members are {}", names.join(", "))),
            ))
        }
        (Some(one), Some(other)) => Err(Failure::rejected(
            Diagnostic::of(format!("several members are called {wanted:?}"))
                .help(format!("give a node id, such as {} or {}", one.node, other.node)),
        )),
    }
}

pub(crate) fn duration(seconds: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(seconds)
        .map_err(|error| PyValueError::new_err(format!("{seconds} is not a duration in seconds: {error}")))
}
