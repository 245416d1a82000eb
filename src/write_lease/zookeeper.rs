//! A write lease in ZooKeeper (feature `zookeeper`).
//!
//! Each writer creates an ephemeral sequential node, and the writer with the first node holds the lease. The transaction
//! that created the node (`czxid`) is the fencing token.
//!
//! The node lives as long as the session of its writer, and the client keeps the session alive in the background. So each
//! lease has a session of its own, which this process closes when there are no more heartbeats. A lease whose session is
//! lost is lost.
//!
//! # Why a guard ends before its session expires
//!
//! A heartbeat is a write, so the leader has confirmed it. But a write doesn't extend the session. The leader hears every
//! half tick which sessions the other servers have heard from, and the client sends something at least every fifth of the
//! session timeout. If the writer's server loses the leader right after a heartbeat, the leader therefore counts from a
//! moment that is earlier by up to both spans. ZooKeeper allows no session shorter than two ticks, so half a tick is at
//! most a quarter of the session timeout. More than half of the timeout remains, and the timeout is twice the ttl.
//!
//! # Silent servers
//!
//! By default the client gives a silent server up after two fifths of the session timeout. That is too late for a guard,
//! which ends after half of it. So the client waits a fifth of the ttl. Then the next heartbeat is in time even if the
//! client, which chooses servers at random, tries the silent one once more.
//!
//! # Names
//!
//! The client looks a name up for each connection, gives a slow lookup up like a silent server, and tries only one address.
//! So it gets the addresses of each name. It also gets the name itself, unless the lookup is slow: a session can't get new
//! addresses, and may outlive those of its servers.

use std::{mem::DropGuard, net::IpAddr, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use zookeeper_client::{Acls, Client, CreateMode, Error as ZooKeeperError};

use super::{
    background_load::BackgroundLoad,
    host_names::{Age, HostNames},
    idle_connection::IdleConnection,
    local_expiry::LocalExpiry,
    store::{BoxError, Store, StoreLease, StoreRequest, refusal},
};
use crate::{
    config::split_address,
    lease::Result,
    runtime::{
        self,
        clock::{Clock as _, SystemClock},
    },
    types::Token,
};

/// The start of the nodes' names. ZooKeeper appends a sequence number with 10 digits.
const PREFIX: &str = "writer-";
/// The session timeout is this multiple of the ttl.
const TTLS_PER_SESSION: u32 = 2;
/// The client gives a silent server up after this fraction of the ttl.
const SILENCES_PER_TTL: u32 = 5;
/// The search for a server begins anew after this fraction of the ttl. That is enough for two silent servers.
const CONNECTS_PER_TTL: u32 = 2;
/// When one server has an address, the lookups of the others get this fraction of the ttl.
const LOOKUPS_PER_TTL: u32 = 10;
const DEFAULT_PORT: u16 = 2181;

impl StoreLease {
    /// The write lease on this name in a ZooKeeper ensemble, such as `10.0.0.1:2181,10.0.0.2:2181/app`. Needs the cargo feature `zookeeper`.
    ///
    /// The nodes are below `/leasehold/<name>`, inside the chroot if the address has one. Missing nodes are created,
    /// including the chroot. Everybody may change them, and the connection has neither TLS nor a password. So keep it
    /// inside a trusted network. List all servers.
    ///
    /// If a writer dies, its lease is free after twice the ttl. The servers must allow such a session timeout (setting
    /// `maxSessionTimeout`, by default 40 s). Don't delete the nodes.
    ///
    /// By default, a server allows 60 sessions from each host (`maxClientCnxns`). Each lease that is held needs a session, and so
    /// does each `StoreLease` that waits or is idle. A server closes further connections without a reason, so their writers
    /// report timeouts.
    ///
    /// If a server is silent for a fifth of the ttl, the writer moves to another server, and keeps the lease. But a paused
    /// ZooKeeper leader costs a lease with the default ttl. A heartbeat is a write, which needs that leader, and the other servers
    /// wait `syncLimit` ticks before an election: 10 s in the sample configuration. A guard survives only an outage of two thirds of
    /// its ttl. So choose a ttl of 30 s, with `maxSessionTimeout=60000`.
    ///
    /// # Errors
    /// [`AcquireError::Name`](crate::errors::AcquireError::Name) if the name is invalid.
    pub fn zookeeper(servers: &str, name: &str) -> Result<Self> {
        let servers: Vec<&str> = servers.split(',').map(str::trim).filter(|part| !part.is_empty()).collect();
        let store = ZooKeeperStore {
            servers: servers.join(",").trim_end_matches('/').to_owned(),
            names: Arc::default(),
            idle: IdleConnection::default(),
            new_session: BackgroundLoad::default(),
            held: LocalExpiry::default(),
        };
        Self::new("zookeeper", name, store)
    }
}

struct ZooKeeperStore {
    servers: String,
    names: Arc<HostNames>,
    /// A session without a node.
    idle: IdleConnection<Client>,
    /// If the client meets a silent server first, it may need longer than one attempt has.
    new_session: BackgroundLoad<Result<Client, BoxError>>,
    held: LocalExpiry<HeldNode>,
}

/// The node of a lease with its session. Dropping the last clone of the client closes the session.
struct HeldNode {
    client: Client,
    path: String,
}

impl ZooKeeperStore {
    async fn session(&self, request: &StoreRequest) -> Result<Client, BoxError> {
        let timeout = request.ttl * TTLS_PER_SESSION;
        let mut allowed = Duration::ZERO;
        // The idle session and the one that is under way may belong to a writer with a shorter ttl.
        for _ in 0..3 {
            let connect = self.new_session.finish_or_start(|| {
                let connector = Client::connector()
                    .with_session_timeout(timeout)
                    .with_connection_timeout(request.ttl / SILENCES_PER_TTL);
                let (servers, names, ttl) = (self.servers.clone(), self.names.clone(), request.ttl);
                // The client's pauses between its rounds grow, so it would notice late that a server is back.
                let limit = request.ttl / CONNECTS_PER_TTL;
                async move {
                    let servers = with_addresses(&servers, &names, ttl).await?;
                    let connected = runtime::timeout(limit, connector.connect(&servers)).await;
                    connected.unwrap_or(Err(ZooKeeperError::Timeout)).map_err(classify)
                }
            });
            let connect = async { connect.await? };
            let client = self.idle.take_or_connect(request.ttl, connect).await?;
            allowed = client.session_timeout();
            // The protocol has whole milliseconds.
            if allowed.as_millis() >= timeout.as_millis() {
                return Ok(client);
            }
        }
        let advice = "increase maxSessionTimeout, or use a shorter ttl";
        Err(refusal(format!("the servers allow a session of {allowed:?}, not {timeout:?}; {advice}")))
    }
}

/// The same servers and chroot, with the addresses of each name. A server whose name has no address yet keeps its name.
async fn with_addresses(servers: &str, names: &HostNames, ttl: Duration) -> Result<String, BoxError> {
    let plain = servers.replace("tcp://", "");
    let (servers, chroot) = plain.split_at(plain.find('/').unwrap_or(plain.len()));
    let mut entries: Vec<String> = servers.split(',').map(str::to_owned).collect();
    let mut lookups: FuturesUnordered<_> = servers
        .split(',')
        .enumerate()
        .map(|(index, server)| async move { (index, entries_for(server, names, ttl).await) })
        .collect();
    let (mut failure, mut has_address) = (None, false);
    loop {
        let limit = if has_address { ttl / LOOKUPS_PER_TTL } else { Duration::MAX };
        match runtime::timeout(limit, lookups.next()).await {
            Ok(Some((index, Ok(found)))) => (entries[index], has_address) = (found, true),
            Ok(Some((_, Err(error)))) => failure = Some(error),
            Ok(None) | Err(runtime::TimedOut) => break,
        }
    }
    match failure {
        Some(error) if !has_address => Err(error),
        _ => Ok(entries.join(",") + chroot),
    }
}

/// The entries for one server, separated by commas. An invalid one stays as it is, so that the client reports it.
async fn entries_for(server: &str, names: &HostNames, ttl: Duration) -> Result<String, BoxError> {
    let host_and_port =
        if server.contains(':') { split_address(server) } else { Some((server, DEFAULT_PORT)) };
    let is_name = |host: &str| !host.is_empty() && host.parse::<IpAddr>().is_err();
    let Some((host, port)) = host_and_port.filter(|(host, _)| is_name(host)) else {
        return Ok(server.to_owned());
    };
    // A new session is always for an acquire.
    let answer = names.resolve(host, port, Age::Recent, ttl).await?;
    let addresses = answer.addresses.iter().map(ToString::to_string);
    Ok(addresses.chain(answer.is_prompt.then(|| server.to_owned())).collect::<Vec<_>>().join(","))
}

/// Turns an error that stays into a refusal.
fn classify(error: ZooKeeperError) -> BoxError {
    let advice = match error {
        ZooKeeperError::NoAuth | ZooKeeperError::AuthFailed | ZooKeeperError::InvalidAcl => {
            "this client doesn't authenticate; give `world:anyone` all permissions on /leasehold and the nodes below it"
        }
        ZooKeeperError::BadArguments(_) => "write the address like 10.0.0.1:2181,10.0.0.2:2181/app",
        ZooKeeperError::NoChildrenForEphemerals => "choose a chroot that is a persistent node",
        ZooKeeperError::QuotaExceeded => "increase the quota of the path",
        ZooKeeperError::Unimplemented => "the servers must have ZooKeeper 3.5 or later",
        _ => return error.into(),
    };
    refusal(format!("{error}; {advice}"))
}

/// The parent of a lease's nodes. Slashes and the characters that ZooKeeper forbids are percent-encoded.
fn directory(request: &StoreRequest) -> String {
    let name = request.name.as_str();
    let is_relative_path = matches!(name, "." | "..");
    let mut path = "/leasehold/".to_owned();
    for character in name.chars() {
        if is_relative_path || matches!(character, '%' | '/' | '\u{e000}'..='\u{f8ff}' | '\u{fff0}'..) {
            path.extend(character.encode_utf8(&mut [0; 4]).bytes().map(|byte| format!("%{byte:02X}")));
        } else {
            path.push(character);
        }
    }
    path
}

/// Creates a directory with its parents, including the chroot.
async fn create_directory(client: &Client, directory: &str) -> Result<(), BoxError> {
    let path = format!("{}{directory}", client.path().trim_end_matches('/'));
    let root = client.clone().chroot("/").map_err(|_| "the client can't leave its chroot")?;
    root.mkdir(&path, &CreateMode::Persistent.with_acls(Acls::anyone_all())).await.map_err(classify)
}

/// Whether a node comes before the one with this sequence number. A node of somebody else does.
fn is_before(node: &str, sequence: i64) -> bool {
    node.strip_prefix(PREFIX)
        .and_then(|number| number.parse::<i64>().ok())
        .is_none_or(|number| number < sequence)
}

#[async_trait]
impl Store for ZooKeeperStore {
    async fn acquire(&self, request: &StoreRequest) -> Result<Option<Token>, BoxError> {
        let client = self.session(request).await?;

        // A session that creates no node serves the next acquire, also if this one is cancelled. A busy server may take
        // as long for a new session as for the rest of the request.
        let unused = DropGuard::new(client.clone(), |client| {
            if !client.state().is_terminated() {
                self.idle.put(client);
            }
        });
        let directory = directory(request);
        let deadline = SystemClock.now() + request.ttl;
        match client.list_children(&directory).await {
            Ok(nodes) if nodes.is_empty() => {}
            Ok(_) => return Ok(None),
            Err(ZooKeeperError::NoNode) => create_directory(&client, &directory).await?,
            Err(error) => return Err(classify(error)),
        }
        DropGuard::dismiss(unused);

        // If the answer is lost, the session is dropped, and its node with it.
        let options = CreateMode::EphemeralSequential.with_acls(Acls::anyone_all());
        let (stat, sequence) =
            client.create(&format!("{directory}/{PREFIX}"), &[], &options).await.map_err(classify)?;
        let path = format!("{directory}/{PREFIX}{sequence}");
        if client
            .list_children(&directory)
            .await
            .map_err(classify)?
            .iter()
            .any(|node| is_before(node, sequence.into_i64()))
        {
            client.delete(&path, None).await.map_err(classify)?;
            self.idle.put(client);
            return Ok(None);
        }
        let token = Token::new(u64::try_from(stat.czxid)?);
        self.held.insert(request.id, deadline, HeldNode { client, path });
        Ok(Some(token))
    }

    async fn renew(&self, request: &StoreRequest, _: Token) -> Result<bool, BoxError> {
        let deadline = SystemClock.now() + request.ttl;
        let Some(node) = self.held.find(request.id) else { return Ok(false) };
        match node.client.set_data(&node.path, &[], None).await {
            Ok(_) => Ok(self.held.renew(request.id, deadline)),
            Err(ZooKeeperError::NoNode | ZooKeeperError::SessionExpired | ZooKeeperError::ClientClosed) => {
                self.held.remove(request.id);
                Ok(false)
            }
            Err(error) => Err(classify(error)),
        }
    }

    async fn release(&self, request: &StoreRequest, _: Token) -> Result<(), BoxError> {
        let Some(node) = self.held.find(request.id) else { return Ok(()) };
        match node.client.delete(&node.path, None).await {
            Ok(()) | Err(ZooKeeperError::NoNode | ZooKeeperError::SessionExpired) => {}
            Err(error) => return Err(classify(error)),
        }
        self.held.remove(request.id);
        self.idle.put(node.client.clone());
        Ok(())
    }
}
