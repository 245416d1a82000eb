//! The network and the storage of an agent. The rest of the agent doesn't depend on their kind.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;

use super::{
    forming::bootstrap::{BootstrapPlan, SaveCluster},
    relay::{RelayingTransport, Routes},
};
use crate::{
    codec,
    config::{AddressKind, Quotas, Timing},
    error::StartError,
    raft::{ApplyListener, Compaction},
    runtime::{self, paths::StatePath, watch},
    storage::{
        DataDir, DiskJournal, IdentityStore, Journal, NoJournal, RecoveredState, StorageError, StoredIdentity,
    },
    transport::{
        BindError, InProcessNetwork, LocalIdentity, Resolver, Security, StreamNetwork, TcpSettings,
        TcpTransport, Transport, lookups::Lookups,
    },
    types::{AgentName, ClusterId, NodeId},
};

/// The simulated network and storage.
pub(crate) trait Backend: Send + Sync {
    /// Listens on an address.
    fn bind(
        &self,
        listen: &str,
        identity: watch::Receiver<LocalIdentity>,
    ) -> Result<Arc<dyn Transport>, BindError>;

    /// A transport of the same agent that doesn't listen.
    fn caller(&self, name: &str, identity: watch::Receiver<LocalIdentity>) -> Arc<dyn Transport>;

    /// The address from which the agent's machine reaches others. `None` while it has no network.
    fn routed_address(&self) -> Option<String>;

    /// Opens the storage of the agent with this name. New storage gets this node id.
    fn open(&self, name: &AgentName, new_node_id: NodeId) -> Result<Storage, StorageError>;

    /// Gives the storage to a new member.
    fn begin_new_member(&self);

    /// Whether the storage survives the end of the process.
    fn is_durable(&self) -> bool;

    /// When the agent takes snapshots.
    fn compaction(&self) -> Compaction;
}

/// The opened storage of a member, as a [`Backend`] or a data directory provides it.
pub(crate) struct Storage {
    pub(crate) identity: StoredIdentity,
    pub(crate) identity_store: Arc<dyn IdentityStore>,
    pub(crate) journal: Arc<dyn Journal>,
    pub(crate) recovered: RecoveredState,
}

/// The settings for network and storage.
#[derive(Clone, Default)]
pub(crate) struct Backends {
    /// A simulated network and storage. The settings below are ignored then.
    pub(crate) backend: Option<Arc<dyn Backend>>,
    /// Called for each applied entry, before all other listeners. For simulations and tests.
    pub(crate) listener: Option<Arc<dyn ApplyListener>>,
    /// `None` keeps everything in memory.
    pub(crate) data_dir: Option<StatePath>,
    /// Without this and `streams`, the agent uses TCP.
    pub(crate) network: Option<InProcessNetwork>,
    pub(crate) streams: Option<StreamNetwork>,
    pub(crate) quotas: Quotas,
    /// For TCP.
    pub(crate) security: Security,
    /// For TCP. `None` is that of the operating system.
    pub(crate) resolver: Option<Arc<dyn Resolver>>,
    /// For TCP.
    pub(crate) wrap_transport: Option<super::hooks::WrapTransport>,
    /// For a data directory.
    pub(crate) wrap_journal: Option<super::hooks::WrapJournal>,
    /// What the transports of one agent have learned.
    pub(crate) routes: Arc<Routes>,
    /// The same, for TCP.
    pub(crate) lookups: Arc<Lookups<SocketAddr>>,
}

/// The opened storage of a member, with its decoded bootstrap plan.
pub(crate) struct MemberStorage {
    pub(crate) node_id: NodeId,
    /// The plan that the member promised to join, if it is a founder.
    pub(crate) plan: Option<BootstrapPlan>,
    /// The cluster of the member. `None` before it belongs to one.
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) save_cluster: SaveCluster,
    pub(crate) journal: Arc<dyn Journal>,
    pub(crate) recovered: RecoveredState,
    /// `None` in memory.
    pub(crate) identity_store: Option<Arc<dyn IdentityStore>>,
}

impl Backends {
    pub(crate) fn data_dir(&self) -> Option<PathBuf> {
        self.data_dir.as_ref().map(|path| path.get().to_owned())
    }

    /// The same settings for one agent. Those of a cloned builder share nothing.
    pub(crate) fn for_one_agent(self) -> Self {
        Self { routes: Arc::new(Routes::new(self.address_kind())), lookups: Arc::default(), ..self }
    }

    /// Whether other processes can connect.
    pub(crate) fn is_real_network(&self) -> bool {
        self.backend.is_none() && self.network.is_none()
    }

    /// In a simulation, the address that the routes of the machine give an agent. Without a network it is one of loopback.
    pub(crate) fn simulated_address(&self) -> Option<String> {
        Some(self.backend.as_ref()?.routed_address().unwrap_or_else(|| "127.0.0.1:7101".to_owned()))
    }

    pub(crate) fn is_tcp(&self) -> bool {
        self.is_real_network() && self.streams.is_none()
    }

    pub(crate) fn address_kind(&self) -> AddressKind {
        AddressKind::of_network(self.streams.is_some())
    }

    /// Whether the whole cluster is in this process.
    pub(crate) fn is_in_process(&self) -> bool {
        self.backend.is_none() && self.network.is_some()
    }

    /// Whether the storage survives the end of the process.
    pub(crate) fn is_durable(&self) -> bool {
        self.backend.as_ref().map_or(self.data_dir.is_some(), |backend| backend.is_durable())
    }

    /// The file of the [`HistoryLog`](super::events::history::HistoryLog), if it has one. `None` in a simulation, which has no
    /// such log.
    pub(crate) fn history_file(&self) -> Option<Option<PathBuf>> {
        self.backend.is_none().then(|| self.data_dir().map(|dir| dir.join("history")))
    }

    /// The name of the storage, for error texts.
    pub(crate) fn storage_name(&self) -> String {
        self.data_dir().map_or_else(|| "memory".to_owned(), |dir| dir.display().to_string())
    }

    pub(crate) fn unreadable_log(&self, error: &std::io::Error) -> StartError {
        StartError::UnreadableLog { dir: self.storage_name(), detail: error.to_string() }
    }

    /// Listens on an address. If the agents at the addresses `others` use the same one, fails if they can't reach it.
    pub(crate) async fn bind(
        &self,
        listen: &str,
        others: Option<&[String]>,
        timing: &Timing,
        identity: watch::Receiver<LocalIdentity>,
    ) -> Result<Arc<dyn Transport>, BindError> {
        let direct = self.bind_direct(listen, others, timing, identity.clone()).await?;
        Ok(RelayingTransport::wrap(direct, identity, self.routes.clone()))
    }

    async fn bind_direct(
        &self,
        listen: &str,
        others: Option<&[String]>,
        timing: &Timing,
        identity: watch::Receiver<LocalIdentity>,
    ) -> Result<Arc<dyn Transport>, BindError> {
        if let Some(backend) = &self.backend {
            return backend.bind(listen, identity);
        }
        if let Some(network) = &self.network {
            return Ok(Arc::new(network.bind(listen, identity)?));
        }
        let transport = TcpTransport::bind(listen, identity, self.tcp_settings(timing)).await?;
        if let Some(others) = others
            && let Err(error) = transport.check_reachable(listen, others).await
        {
            transport.shutdown().await;
            return Err(error);
        }
        let transport: Arc<dyn Transport> = Arc::new(transport);
        Ok(self.wrap_transport.iter().fold(transport, |transport, wrap| wrap(transport)))
    }

    /// A second transport of the agent that listens on this address. It only calls.
    pub(crate) fn caller(
        &self,
        listen: &str,
        timing: &Timing,
        identity: watch::Receiver<LocalIdentity>,
    ) -> Arc<dyn Transport> {
        let direct = match (&self.backend, &self.network) {
            (Some(backend), _) => backend.caller(listen, identity.clone()),
            (None, Some(network)) => Arc::new(network.caller(listen, identity.clone())),
            (None, None) => Arc::new(TcpTransport::caller(identity.clone(), self.tcp_settings(timing))),
        };
        RelayingTransport::wrap(direct, identity, self.routes.clone())
    }

    fn tcp_settings(&self, timing: &Timing) -> TcpSettings {
        let mut tcp = TcpSettings {
            quotas: self.quotas,
            security: self.security.clone(),
            lookups: self.lookups.clone(),
            callee_keepalive_interval: timing.election_timeout_max / 2,
            ..TcpSettings::on(self.streams.as_ref())
        };
        if let Some(resolver) = &self.resolver {
            tcp.resolver = resolver.clone();
        }
        tcp
    }

    /// Opens the storage of the agent with this name. Storage without a cluster gets a new node id.
    pub(crate) async fn open(&self, name: &AgentName) -> Result<MemberStorage, StartError> {
        let new_node_id = NodeId::from_bits(runtime::random_u64());
        if let Some(backend) = &self.backend {
            let storage = backend.open(name, new_node_id)?;
            let mut storage = MemberStorage::new(Path::new("the simulated disk"), storage)?;
            storage.identity_store = storage.identity_store.filter(|_| backend.is_durable());
            return Ok(storage);
        }
        let Some(path) = self.data_dir() else { return Ok(MemberStorage::in_memory(new_node_id)) };
        let (name, wrap) = (name.clone(), self.wrap_journal.clone());
        let opened =
            runtime::spawn_blocking(move || MemberStorage::on_disk(&path, &name, new_node_id, wrap)).await;
        Ok(opened.map_err(|_| StartError::Stopped)??)
    }

    /// Gives the storage to a new member. It must be closed.
    pub(crate) async fn begin_new_member(&self, name: &AgentName) -> Result<(), StartError> {
        if let Some(backend) = &self.backend {
            backend.begin_new_member();
            return Ok(());
        }
        let Some(path) = self.data_dir() else { return Ok(()) };
        let (name, node) = (name.clone(), NodeId::from_bits(runtime::random_u64()));
        let begun =
            runtime::spawn_blocking(move || DataDir::open_existing(&path)?.begin_new_member(node, &name));
        begun.await.map_err(|_| StartError::Stopped)??;
        Ok(())
    }

    /// When the agent takes snapshots.
    pub(crate) fn compaction(&self) -> Compaction {
        self.backend.as_ref().map_or_else(Compaction::default, |backend| backend.compaction())
    }
}

impl MemberStorage {
    fn in_memory(node_id: NodeId) -> Self {
        Self {
            node_id,
            plan: None,
            cluster: None,
            save_cluster: Box::new(|_, _| Ok(())),
            journal: Arc::new(NoJournal),
            recovered: RecoveredState::default(),
            identity_store: None,
        }
    }

    /// Opens a data directory. Blocks.
    fn on_disk(
        path: &Path,
        name: &AgentName,
        new_node_id: NodeId,
        wrap: Option<super::hooks::WrapJournal>,
    ) -> Result<Self, StorageError> {
        let directory = Arc::new(DataDir::open(path)?);
        let mut identity = directory.load_or_create_identity(new_node_id, name)?;
        let (journal, recovered) = DiskJournal::open(&directory)?;
        let is_unused =
            identity.cluster_id.is_none() && recovered.vote.is_none() && recovered.entries.is_empty();
        if is_unused && identity.node_id != new_node_id {
            identity = StoredIdentity::new(new_node_id, name);
            directory.replace_unused_identity(identity.clone())?;
        }
        let journal = wrap.iter().fold(Arc::new(journal) as Arc<dyn Journal>, |journal, wrap| wrap(journal));
        #[cfg(feature = "metrics")]
        let journal = Arc::new(super::measured_journal::MeasuredJournal(journal));
        Self::new(path, Storage { identity, identity_store: directory, journal, recovered })
    }

    fn new(path: &Path, storage: Storage) -> Result<Self, StorageError> {
        let Storage { identity, identity_store, journal, recovered } = storage;
        let plan = if identity.bootstrap_plan.is_empty() {
            None
        } else {
            Some(codec::decode(&identity.bootstrap_plan).map_err(|error| StorageError::Corrupted {
                path: path.join("identity"),
                detail: format!("its bootstrap plan can't be decoded: {error}"),
            })?)
        };
        let (node_id, cluster, store) = (identity.node_id, identity.cluster_id, identity_store.clone());
        let save_cluster = move |cluster: ClusterId, plan: Option<&BootstrapPlan>| {
            let bootstrap_plan = plan.map_or_else(Bytes::new, |plan| Bytes::from(codec::encode(plan)));
            let cluster_id = Some(cluster);
            store.save_identity(&StoredIdentity { cluster_id, bootstrap_plan, ..identity.clone() })
        };
        let (save_cluster, identity_store) = (Box::new(save_cluster), Some(identity_store));
        Ok(Self { node_id, plan, cluster, save_cluster, journal, recovered, identity_store })
    }
}
