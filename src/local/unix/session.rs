//! A client of the local cluster. Its requests go to the present port of the server. When one fails or is late, a task looks for the
//! server, and starts it again.

use std::{
    fs::File,
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::Notify;

use super::{
    claims::Claim,
    directory::{Directory, Endpoint},
    launcher::{Launcher, PAUSE},
    network::{is_elsewhere, wait_for_end},
    server::MEMBER_ADDRESS,
};
use crate::{
    client::Client,
    config::ConfigError,
    error::ConnectError,
    lease::Renewer,
    local::{Local, LocalError},
    runtime::{
        self, Either, HostSettings,
        clock::{Clock as _, SystemClock},
        file_system::is_granted,
        lock,
        paths::PRIVATE_DIRECTORY_VARIABLE,
        watch,
    },
    transport::{
        CallError, ConnectionClass, Handler, LocalIdentity, Method, Payload, Peer, Security, TcpSettings,
        TcpTransport, Transport, error::NoResponseReason,
    },
    types::{AgentName, ClusterId},
};

/// How long connecting may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for one port. The server may have ended since it was found.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a client waits for the end of those of a deleted cluster.
const DELETED_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause after the server could not be started again.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

/// What the transports of a client share with its task.
struct Session {
    cluster: ClusterId,
    port: watch::Sender<u16>,
    call_failed: Notify,
    /// The shared lock on the directory, and the claim of the cluster. They last until the client is closed.
    locks: Mutex<Option<(Arc<File>, Claim)>>,
}

/// See [`Local::connect`](crate::local::Local::connect).
pub(in crate::local) async fn connect(
    Local { directory, ttl_max, program, unreachable_wait, host }: Local,
    name: String,
) -> Result<Client, LocalError> {
    let directory = directory
        .map_err(|detail| LocalError::Directory { path: PRIVATE_DIRECTORY_VARIABLE.into(), detail })?;
    if let Some(path) = &directory
        && let Err(cause) = path.check()
    {
        return Err(LocalError::Directory { path: path.get().to_owned(), detail: cause.to_string() });
    }
    let directory = directory.map(|path| path.get().to_owned());

    AgentName::new(&name)
        .map_err(|error| ConnectError::Config(ConfigError { faults: vec![error.into()] }))?;
    let directory = Directory::prepare(directory).await?;
    let mut launcher = Launcher::new(directory.clone(), program);
    let begin = SystemClock.now();
    let connected = loop {
        let entered = runtime::timeout(CONNECT_TIMEOUT, enter(&directory, &mut launcher, &name, host)).await;
        let result =
            entered.unwrap_or_else(|_| Err(LocalError::NoAnswer { path: directory.path().to_owned() }));
        // Now this client has no lock on the directory, so it doesn't keep that server running.
        let Err(LocalError::OtherNetwork { .. }) = result else { break result };
        let left = unreachable_wait.saturating_sub(SystemClock.now().since(begin));
        match runtime::timeout(left, wait_for_end(&directory)).await {
            Ok(Ok(())) => runtime::sleep(PAUSE).await,
            Ok(Err(error)) => break Err(error),
            Err(_) => break result,
        }
    };
    match connected {
        Ok((client, session)) => {
            // The other clients of the agent may need longer leases.
            ttl_max.into_iter().for_each(|limit| client.limit_ttl(limit));

            let renewer = client.renewer().clone();
            renewer.set_earlier_leases(launcher.earlier_leases());
            let tasks = client.tasks().clone();
            client.tasks().spawn_with_cleanup(async move {
                runtime::select2(
                    tasks.stopping(),
                    keep_server(&session, &directory, &mut launcher, &renewer),
                )
                .await;
                launcher.stop().await;
                *lock(&session.locks) = None;
            });
            Ok(client)
        }
        Err(error) => {
            launcher.stop().await;
            Err(error)
        }
    }
}

/// Locks the directory as one of its users, and connects.
async fn enter(
    directory: &Directory,
    launcher: &mut Launcher,
    name: &str,
    host: HostSettings,
) -> Result<(Client, Arc<Session>), LocalError> {
    let fault = |error| directory.fault(error);
    let users = Arc::new(directory.open().map_err(fault)?);
    while !is_granted(users.try_lock_shared()).map_err(fault)? {
        runtime::sleep(PAUSE).await;
    }
    let begin = SystemClock.now();
    loop {
        match attempt(directory, launcher, &users, name, host).await {
            Ok(Some(connected)) => return Ok(connected),
            Ok(None)
            | Err(LocalError::Connect(ConnectError::Unreachable { .. } | ConnectError::Refused { .. })) => {}
            Err(LocalError::Deleted { .. }) if SystemClock.now().since(begin) < DELETED_TIMEOUT => {}
            Err(error) => return Err(error),
        }
        runtime::sleep(PAUSE).await;
    }
}

/// `None` if the server has got another port meanwhile.
async fn attempt(
    directory: &Directory,
    launcher: &mut Launcher,
    users: &Arc<File>,
    name: &str,
    host: HostSettings,
) -> Result<Option<(Client, Arc<Session>)>, LocalError> {
    let Endpoint { port, cluster, secret, .. } = reachable(directory, launcher.find_or_start().await?)?;
    let claim = directory.claims().claim_cluster(cluster).map_err(|error| directory.fault(error))?;
    // A lock on a deleted directory would not show that this client runs.
    let claim = claim.filter(|_| directory.is_same(users));
    let claim = claim.ok_or_else(|| LocalError::Deleted { path: directory.path().to_owned() })?;
    let session = Arc::new(Session {
        cluster,
        port: watch::Sender::new(port),
        call_failed: Notify::new(),
        locks: Mutex::new(Some((users.clone(), claim))),
    });
    let shared = session.clone();
    let security = Security { secret: Some(secret), ..Security::default() }.for_identity(name);
    let builder = Client::builder(name).agents([MEMBER_ADDRESS]).connect_within(ATTEMPT_TIMEOUT);
    let builder = builder.share_runtime(host.is_shared).hung_after(host.hung_after);
    let builder = builder.any_network(Arc::new(move |_, identity| {
        // With this identity, an agent of another cluster refuses the connection.
        let (identity, fixed) =
            watch::channel(LocalIdentity { cluster: Some(cluster), ..identity.borrow().clone() });
        let tcp =
            TcpTransport::caller(fixed, TcpSettings { security: security.clone(), ..TcpSettings::default() });
        Arc::new(FollowingTransport { session: shared.clone(), tcp, _identity: identity })
    }));

    // A new server takes its lock before it withdraws the port of the last one.
    let moved = async {
        while directory.endpoint().is_none_or(|now| now.port == port) {
            runtime::sleep(PAUSE).await;
        }
    };
    match runtime::select2(builder.connect(), moved).await {
        Either::First(client) => Ok(Some((client?, session))),
        Either::Second(()) => Ok(None),
    }
}

fn reachable(directory: &Directory, endpoint: Endpoint) -> Result<Endpoint, LocalError> {
    if is_elsewhere(&endpoint) {
        return Err(LocalError::OtherNetwork { path: directory.path().to_owned() });
    }
    Ok(endpoint)
}

/// Looks for the server after each failed or late call. Runs until it is dropped.
async fn keep_server(session: &Session, directory: &Directory, launcher: &mut Launcher, renewer: &Renewer) {
    let mut last_error = None;
    loop {
        session.call_failed.notified().await;
        let deleted = || LocalError::Deleted { path: directory.path().to_owned() };
        let is_own = |endpoint: &Endpoint| endpoint.cluster == session.cluster;
        let found = match directory.endpoint().filter(is_own) {
            Some(_) => launcher
                .find_or_start()
                .await
                .and_then(|found| Some(found).filter(is_own).ok_or_else(deleted)),
            None => Err(deleted()),
        };
        match found.and_then(|endpoint| reachable(directory, endpoint)) {
            Ok(endpoint) => {
                renewer.set_earlier_leases(launcher.earlier_leases());
                session.port.send_if_modified(|port| std::mem::replace(port, endpoint.port) != endpoint.port);
                last_error = None;
                runtime::sleep(PAUSE).await;
            }
            Err(error) => {
                let is_elsewhere = matches!(error, LocalError::OtherNetwork { .. });
                let error = error.to_string();
                if last_error.as_ref() != Some(&error) {
                    tracing::warn!(error, "can't start the agent of the local cluster again");
                }
                last_error = Some(error);
                if is_elsewhere && wait_for_end(directory).await.is_ok() {
                    session.call_failed.notify_one();
                    runtime::sleep(PAUSE).await;
                } else {
                    runtime::sleep(FAILURE_PAUSE).await;
                }
            }
        }
    }
}

impl Session {
    /// Runs beside a call, and returns when the server has another port. A program that has taken this one may never answer.
    async fn wait_until_moved(&self, from: u16) {
        let mut port = self.port.subscribe();
        if runtime::timeout(ATTEMPT_TIMEOUT, port.wait_for(|port| *port != from)).await.is_err() {
            self.call_failed.notify_one();
        }
        // Can't fail, because `self` has the sender.
        let _ = port.wait_for(|port| *port != from).await;
    }
}

/// Sends each call to the server, whatever address it names.
struct FollowingTransport {
    session: Arc<Session>,
    tcp: TcpTransport,
    _identity: watch::Sender<LocalIdentity>,
}

#[async_trait]
impl Transport for FollowingTransport {
    fn address(&self) -> Option<&str> {
        None
    }

    fn serve(&self, _: Arc<dyn Handler>) {}

    async fn call_versioned(
        &self,
        to: &Peer,
        class: ConnectionClass,
        method: Method,
        payload: Payload<'_>,
        within: Duration,
    ) -> Result<Bytes, CallError> {
        let port = *self.session.port.borrow();
        let server = Peer { address: format!("127.0.0.1:{port}"), node: to.node };
        let call = self.tcp.call_versioned(&server, class, method, payload, within);
        let result = match runtime::select2(call, self.session.wait_until_moved(port)).await {
            Either::First(result) => result,
            Either::Second(()) => Err(CallError::Unknown {
                address: server.address.clone(),
                reason: NoResponseReason::ConnectionLost { detail: "the agent has a new port".to_owned() },
            }),
        };
        if result.is_err() {
            self.session.call_failed.notify_one();
        }
        result
    }

    async fn shutdown(&self) {
        self.tcp.shutdown().await;
    }
}
