//! Starts an agent from valid settings, and cleans up if the start fails.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64},
    },
    time::Duration,
};

use super::{
    backends::{Backends, MemberStorage},
    events::apply_notifier::ApplyNotifier,
    lessor::Lessor,
    membership::{
        bootstrap::{BootstrapPlan, Bootstrapper, REQUEST_TIMEOUT, RETRY_PAUSE, sleep_between},
        directory_check::{CheckedDirectory, DirectoryCheck},
        lost_cluster::SILENT_ELECTIONS,
        manager::{self, MembershipManager},
        planner::MembershipPolicy,
        registration::RegistrationError,
    },
    node::Node,
    progress_log::{Failures, ProgressLog},
    requests::{forwarder::Forwarder, server::AgentServer},
};
use crate::{
    codec::{self, OLDEST_FORMAT_VERSION},
    config::Timing,
    error::StartError,
    lease::{Renewer, try_call_once},
    raft::{Consensus, JournalSummary, Member, Replica},
    rpc::Call,
    runtime::{self, Either, Tasks, clock::Clock, injected_bug::injected, lock, watch},
    state_machine::Owner,
    storage::{IdentityStore, Journal, RecoveredState},
    transport::{LocalIdentity, Role, Transport},
    types::{AgentName, ClusterId, NodeId, Token, limits::TTL_MAX},
};

/// The timeout of an expiry, and of one attempt at a request, in multiples of the longest election timeout.
const ATTEMPT_ELECTIONS: u32 = 2;

/// Starts a node, and starts it again if its cluster was lost meanwhile. `within` is the timeout. When the agent's tasks
/// stop, this cleans up and returns [`StartError::Stopped`].
pub(crate) async fn start(
    mut startup: Startup,
    agent_tasks: &Tasks,
    within: Option<Duration>,
) -> Result<Arc<Node>, StartError> {
    let settings = startup.settings.clone();
    let begin = settings.clock.now();
    loop {
        let run = async {
            match within {
                None => startup.run().await,
                Some(within) => {
                    let left = within.saturating_sub(settings.clock.now().since(begin));
                    runtime::timeout(left, startup.run()).await.unwrap_or_else(|runtime::TimedOut| {
                        Err(StartError::NotReady { within, waiting_for: startup.progress.description() }
                            .into())
                    })
                }
            }
        };
        let failure = match runtime::select2(agent_tasks.stopping(), run).await {
            Either::First(()) => StartError::Stopped.into(),
            Either::Second(Ok(node)) => return Ok(node),
            Either::Second(Err(failure)) => failure,
        };
        startup.clean_up().await;
        match failure {
            StartFailure::Error(error) => return Err(error),
            StartFailure::ClusterLost => {
                tracing::info!(
                    agent = %settings.name,
                    "the cluster that this agent was joining is lost; starting again"
                );
            }
            StartFailure::OldCopy => settings.backends.begin_new_member(&settings.name).await?,
        }
        let listen = startup.transport.address().unwrap_or(&settings.listen).to_owned();
        startup = Startup::new(settings.clone(), &listen).await?;
    }
}

/// Why a node did not start.
enum StartFailure {
    Error(StartError),
    /// The agent has no data directory, and its cluster was lost or never formed. It can start again as a new member.
    ClusterLost,
    /// The data directory is an old copy. The agent can start again as a new member.
    OldCopy,
}

impl From<StartError> for StartFailure {
    fn from(error: StartError) -> Self {
        Self::Error(error)
    }
}

/// The valid settings of an agent.
pub(crate) struct AgentSettings {
    pub(crate) name: AgentName,
    pub(crate) listen: String,
    /// The address at which the others reach this agent.
    pub(crate) address: String,
    pub(crate) start_mode: StartMode,
    /// The founders that the cluster may be formed without.
    pub(crate) missing_founders: Vec<String>,
    pub(crate) learner_only: bool,
    pub(crate) membership_policy: MembershipPolicy,
    pub(crate) fixed_membership: bool,
    pub(crate) timing: Timing,
    pub(crate) clock: Arc<dyn Clock>,
    /// All nodes of the agent share it, one after the other.
    pub(crate) renewer: Arc<Renewer>,
    pub(crate) backends: Backends,
}

impl AgentSettings {
    /// The longest ttl of a lease while a majority of the voters has no data directory. There is no limit inside one
    /// process, because its clusters end with it.
    pub(crate) fn memory_ttl_max(&self) -> Duration {
        if self.backends.is_in_process() { TTL_MAX } else { self.timing.memory_ttl_max }
    }

    /// How long a new cluster grants nothing. Its founders may have lost their data, and clients may still hold leases of the
    /// cluster before. There is none inside one process.
    fn wait_for_older_leases(&self) -> Duration {
        if self.backends.is_in_process() {
            Duration::ZERO
        } else {
            self.timing.clock_drift_max.lengthen(self.timing.memory_ttl_max)
        }
    }
}

/// How an agent finds its cluster at the first start. Contains addresses.
pub(crate) enum StartMode {
    /// Forms a new cluster with these founders. The agent is one of them.
    Bootstrap(Vec<String>),
    /// Joins the cluster of these members.
    Join(Vec<String>),
}

impl StartMode {
    /// The other agents in the settings, and this agent if it is a founder.
    pub(crate) fn addresses(&self) -> &[String] {
        let (Self::Bootstrap(addresses) | Self::Join(addresses)) = self;
        addresses
    }
}

/// A node that is starting. Its port and its storage are open.
pub(crate) struct Startup {
    settings: Arc<AgentSettings>,
    node_id: NodeId,
    is_durable: bool,
    transport: Arc<dyn Transport>,
    identity: watch::Sender<LocalIdentity>,
    bootstrapper: Arc<Bootstrapper>,
    journal: Arc<dyn Journal>,
    recovered: Mutex<Option<RecoveredState>>,
    identity_store: Option<Arc<dyn IdentityStore>>,
    consensus: Mutex<Option<Consensus>>,
    progress: ProgressLog,
    tasks: Tasks,
    lease_tasks: Tasks,
}

impl Startup {
    /// Opens the port and the storage.
    pub(crate) async fn new(settings: Arc<AgentSettings>, listen: &str) -> Result<Self, StartError> {
        let (identity, identity_changes) = watch::channel(LocalIdentity {
            cluster: None,
            node: None,
            role: Role::Member,
            agent: settings.name.clone(),
            version: codec::newest_version(),
        });
        let transport = settings.backends.bind(listen, &settings, identity_changes).await?;
        let MemberStorage { node_id, plan, cluster, save_cluster, journal, recovered, identity_store } =
            match settings.backends.open(&settings.name).await {
                Ok(storage) => storage,
                Err(error) => {
                    transport.shutdown().await;
                    return Err(error);
                }
            };
        identity.send_modify(|identity| {
            identity.node = Some(node_id);
            identity.cluster = cluster;
        });
        let is_durable = settings.backends.is_durable();
        let joined = cluster.filter(|_| plan.is_none());
        let bootstrapper = Bootstrapper::new(
            node_id,
            settings.name.as_str().to_owned(),
            settings.address.clone(),
            match &settings.start_mode {
                StartMode::Bootstrap(founders) => (founders.clone(), settings.missing_founders.clone()),
                StartMode::Join(_) => Default::default(),
            },
            plan,
            joined,
            (save_cluster, !is_durable),
        );
        let progress = ProgressLog::new(settings.clock.as_ref());
        Ok(Self {
            node_id,
            is_durable,
            settings,
            transport,
            identity,
            bootstrapper,
            journal,
            recovered: Mutex::new(Some(recovered)),
            identity_store,
            consensus: Mutex::new(None),
            progress,
            tasks: Tasks::new(),
            lease_tasks: Tasks::new(),
        })
    }

    /// Starts the node, and returns when it can serve requests.
    async fn run(&self) -> Result<Arc<Node>, StartFailure> {
        let settings = &self.settings;
        let timing = settings.timing;
        let replica = Replica::new();
        let apply_notifier = ApplyNotifier::new(settings.backends.listener.clone());
        let recovered = lock(&self.recovered).take().unwrap_or_default();
        let unreadable = |error: std::io::Error| StartError::UnreadableLog {
            dir: settings.backends.storage_name(),
            detail: error.to_string(),
        };
        let journal = match &self.identity_store {
            Some(_) => JournalSummary::read(&recovered).map_err(unreadable)?,
            None => JournalSummary::default(),
        };
        let last_start =
            self.identity_store.as_ref().map_or_else(Default::default, |store| store.last_start());
        let directory_check =
            DirectoryCheck::new(self.node_id, settings.address.clone(), journal, last_start);
        let server = AgentServer::new(self.bootstrapper.clone(), directory_check.clone());
        let check_start = settings.clock.now();
        let start_number = match &self.identity_store {
            Some(store) => {
                // The other members may be starting too, and ask this one.
                self.transport.serve(server.clone());
                self.check_directory(&directory_check, store).await?
            }
            None => 0,
        };
        let weak: std::sync::Weak<ApplyNotifier> = Arc::downgrade(&apply_notifier);
        replica.set_listener(weak);
        let (consensus, persisted) = Consensus::build(
            self.node_id,
            &timing,
            (settings.backends.compaction(), settings.backends.quotas),
            self.transport.clone(),
            (self.journal.clone(), recovered),
            replica.clone(),
            self.tasks.clone(),
        )
        .await
        .map_err(unreadable)?;
        *lock(&self.consensus) = Some(consensus.clone());

        self.transport.serve(server.clone());
        let (cluster, plan) = self.determine_cluster(persisted.has_log).await?;
        // If there was an earlier cluster, it lost its majority before the founders promised this plan.
        let wait = if plan.is_some() { settings.wait_for_older_leases() } else { Duration::ZERO };
        injected!(NewClusterGrantsAtOnce => let wait = Duration::ZERO);
        let older_leases_end = settings.clock.now() + wait;
        self.identity.send_modify(|identity| identity.cluster = Some(cluster));

        let attempt_timeout = timing.election_timeout_max * ATTEMPT_ELECTIONS;
        let lessor = Lessor::new(
            consensus.clone(),
            replica.clone(),
            settings.clock.clone(),
            timing.clock_drift_max,
            attempt_timeout,
            self.tasks.clone(),
        );
        let membership_manager = MembershipManager::new(
            self.node_id,
            consensus.clone(),
            lessor.clone(),
            settings.clock.clone(),
            timing,
            settings.membership_policy,
            settings.fixed_membership,
            self.tasks.clone(),
        );
        let node = Arc::new(Node {
            owner: Owner { agent: settings.name.clone(), node: self.node_id },
            cluster,
            member: Member {
                agent: settings.name.as_str().to_owned(),
                addr: settings.address.clone(),
                learner_only: settings.learner_only,
                in_memory: !self.is_durable,
                start_number,
                version: codec::newest_version(),
            },
            start_number: AtomicU64::new(start_number),
            identity_store: self.identity_store.clone(),
            known_addresses: settings.start_mode.addresses().to_vec(),
            is_founder: plan.is_some(),
            timing,
            clock: settings.clock.clone(),
            attempt_timeout,
            receiver: consensus.receiver(),
            forwarder: Forwarder::new(
                self.node_id,
                consensus.clone(),
                self.transport.clone(),
                self.tasks.clone(),
            ),
            consensus: consensus.clone(),
            replica,
            apply_notifier,
            history_log: Arc::default(),
            lessor,
            membership_manager,
            renewer: settings.renewer.clone(),
            bootstrapper: self.bootstrapper.clone(),
            memory_ttl_max: settings.memory_ttl_max(),
            transport: self.transport.clone(),
            journal: self.journal.clone(),
            is_durable: self.is_durable,
            tasks: self.tasks.clone(),
            lease_tasks: self.lease_tasks.clone(),
            stop_reason: watch::channel(None).0,
            is_closing: AtomicBool::new(false),
            has_left: AtomicBool::new(false),
            has_lost_cluster: AtomicBool::new(false),
            shutdown_started: Mutex::new(false),
            is_down: watch::channel(false).0,
        });
        if persisted.has_voted {
            // Before the restart, this node may have granted a leader lease. It has forgotten this, so it stays silent
            // until such a lease has certainly ended. The quarter is for NTP, which may make the timers of that leader
            // 10 % slower, and these 10 % faster.
            let lease = timing.clock_drift_max.lengthen(timing.election_timeout_max);
            let silence = lease + lease / 4;
            let passed = match &self.identity_store {
                Some(_) => settings.clock.now().since(check_start),
                None => Duration::ZERO,
            };
            runtime::sleep(silence.saturating_sub(passed)).await;
        }
        consensus.run();
        server.set_node(node.clone());
        if let Some(plan) = plan.as_ref().filter(|plan| plan.coordinator == self.node_id)
            && !consensus.is_initialized().await.map_err(|_| StartError::Stopped)?
        {
            tracing::info!(
                %cluster,
                members = plan.members.len(),
                grants_in = ?wait,
                "forming the cluster"
            );
            consensus.initialize(plan.members.clone()).await.map_err(|_| StartError::Stopped)?;
        }
        if !settings.fixed_membership {
            self.tasks.spawn(node.membership_manager.clone().run());
        }
        if let Some(history_file) = settings.backends.history_file() {
            self.tasks.spawn_with_cleanup(node.history_log.clone().run(node.clone(), history_file));
        }
        node.start(plan.map(|plan| (Token::floor_at(plan.created_unix_ms), older_leases_end)));
        let ended = runtime::select2(node.wait_until_stopped(), node.wait_until_cluster_is_lost());
        match runtime::select2(self.register(&node), ended).await {
            Either::First(registered) => registered?,
            Either::Second(Either::First(reason)) => return Err(StartError::StoppedItself { reason }.into()),
            Either::Second(Either::Second(())) => return Err(StartFailure::ClusterLost),
        }
        self.tasks.spawn(node.clone().keep_registered());
        if self.identity_store.as_ref().is_some_and(|store| store.last_start().has_ended) {
            node.expire_leases_of_last_start().await;
        }
        let listening = self.transport.address().unwrap_or_default();
        tracing::info!(agent = %settings.name, node = %self.node_id, %cluster, listening, "the agent is ready");
        Ok(node)
    }

    /// Checks that the data directory is not an old copy. Returns the number of this start for the membership.
    async fn check_directory(
        &self,
        directory_check: &DirectoryCheck,
        identity_store: &Arc<dyn IdentityStore>,
    ) -> Result<u64, StartFailure> {
        let directory = CheckedDirectory {
            has_cluster: self.identity.borrow().cluster.is_some(),
            has_promised: self.bootstrapper.plan().is_some(),
        };
        if !directory_check.run(self.transport.as_ref(), &self.settings, &self.progress, directory).await? {
            return Err(StartFailure::OldCopy);
        }
        let store = identity_store.clone();
        let start_number = runtime::spawn_blocking(move || store.next_start_number()).await;
        let start_number = start_number.map_err(|_| StartError::Stopped)?.map_err(StartError::from)?;
        // Without other members, no member can remember it. A change of the membership would only delay the start.
        let is_listed = directory_check.has_others();
        Ok(if is_listed { start_number } else { directory_check.listed_start_number() })
    }

    /// Registers the node as a member, and waits until it can serve requests.
    async fn register(&self, node: &Arc<Node>) -> Result<(), StartFailure> {
        let is_fixed = self.settings.fixed_membership;
        // With a fixed membership, the founders are members already, with the data that the plan has. Another agent
        // registers too: then it learns that it can't join.
        let Member { start_number, version, .. } = node.member;
        let is_planned = node.is_founder && (start_number, version) == (0, OLDEST_FORMAT_VERSION);
        if !is_fixed || !is_planned {
            let cluster = node.cluster;
            node.register(&self.progress).await.map_err(|error| match error {
                RegistrationError::Superseded if !is_fixed => StartFailure::OldCopy,
                RegistrationError::Superseded => {
                    let detail = "it knows a later start of this member".to_owned();
                    StartError::MembershipRefused { cluster, detail }.into()
                }
                RegistrationError::Refused(detail) => {
                    StartError::MembershipRefused { cluster, detail }.into()
                }
            })?;
        }
        let wait = self.settings.wait_for_older_leases();
        if node.is_founder && !wait.is_zero() {
            self.progress.note(format!(
                "a new cluster waits for {wait:?}, until the leases of an earlier one have ended; allow the start more time"
            ));
        }
        if is_fixed {
            node.wait_until_ready().await;
        } else {
            let ready = async {
                node.wait_until_ready().await;
                node.take_place(self.settings.membership_policy.voters_max, &self.progress).await;
            };
            // The member may be removed again before it knows a leader.
            runtime::select2(ready, node.clone().keep_registered()).await;
        }
        Ok(())
    }

    /// Finds or forms the cluster of this agent, and stores its id. Returns the plan too, if this agent is a founder.
    async fn determine_cluster(
        &self,
        has_log: bool,
    ) -> Result<(ClusterId, Option<BootstrapPlan>), StartFailure> {
        let settings = &self.settings;
        let (transport, clock) = (self.transport.as_ref(), settings.clock.as_ref());
        let joined = self.identity.borrow().cluster.filter(|_| self.bootstrapper.plan().is_none());
        if let Some(cluster) = joined {
            return Ok((cluster, None));
        }
        let (addresses, expected) = match &settings.start_mode {
            StartMode::Join(addresses) => match self.bootstrapper.plan() {
                // A founder that was restarted with `join`.
                Some(plan) if has_log || plan.coordinator != self.node_id => {
                    return Ok((plan.cluster, Some(plan)));
                }
                // The same for the coordinator. It may not have all promises yet, so it continues the bootstrap.
                Some(_) => {
                    let plan =
                        self.bootstrapper.agree_on_plan(transport, clock, &self.progress, has_log).await?;
                    return Ok((plan.cluster, Some(plan)));
                }
                None => (addresses, None),
            },
            StartMode::Bootstrap(founders) => {
                match self.bootstrapper.agree_on_plan(transport, clock, &self.progress, has_log).await {
                    Ok(plan) => return Ok((plan.cluster, Some(plan))),
                    // The other founders have the same list and a cluster. So this founder has lost its data, or keeps
                    // none.
                    Err(StartError::AlreadyBootstrapped { by, cluster })
                        if !settings.fixed_membership && self.bootstrapper.plan().is_none() =>
                    {
                        if self.is_durable {
                            tracing::warn!(
                                by,
                                %cluster,
                                "the founders have formed the cluster already, and this agent has no data of it; \
                                 it joins as a new member"
                            );
                        } else {
                            tracing::info!(by, %cluster, "the cluster exists; this agent joins it as a new member");
                        }
                        (founders, Some(cluster))
                    }
                    // Another founder has started again since it answered, so the plan can't succeed.
                    Err(StartError::AlreadyBootstrapped { .. } | StartError::FounderChanged { .. })
                        if !self.is_durable && self.bootstrapper.plan().is_some() =>
                    {
                        return Err(StartFailure::ClusterLost);
                    }
                    Err(error) => return Err(error.into()),
                }
            }
        };
        let search = self.find_existing_cluster(addresses, expected);
        let cluster = match expected {
            // The cluster may be lost before this agent finds a member of it.
            Some(_) if !self.is_durable => {
                let within = settings.timing.election_timeout_max * SILENT_ELECTIONS;
                runtime::timeout(within, search).await.map_err(|_| StartFailure::ClusterLost)??
            }
            _ => search.await?,
        };
        let bootstrapper = self.bootstrapper.clone();
        let stored = runtime::spawn_blocking(move || bootstrapper.join_cluster(cluster)).await;
        match stored.map_err(|_| StartError::Stopped)? {
            // It promised a plan during the search.
            Err(StartError::AlreadyBootstrapped { .. }) if !self.is_durable => Err(StartFailure::ClusterLost),
            stored => Ok(stored.map(|()| (cluster, None))?),
        }
    }

    /// Asks these agents until one of them belongs to a cluster. If `expected` is given, only this cluster counts.
    async fn find_existing_cluster(
        &self,
        addresses: &[String],
        expected: Option<ClusterId>,
    ) -> Result<ClusterId, StartError> {
        loop {
            let mut failures = Failures::new();
            for address in addresses.iter().filter(|address| **address != self.settings.address) {
                let answer =
                    try_call_once(self.transport.as_ref(), address, &Call::status(), REQUEST_TIMEOUT).await;
                let failure = match answer {
                    // A founder that has only promised has no members yet.
                    Ok(Ok(status))
                        if !status.members.is_empty() && expected.is_none_or(|id| id == status.cluster) =>
                    {
                        let difference = manager::timing_difference(&self.settings.timing, &status.timing);
                        if let Some(detail) = difference {
                            return Err(StartError::TimingDiffers { at: address.clone(), detail });
                        }
                        return Ok(status.cluster);
                    }
                    Ok(Err(error)) => error.to_string(),
                    Ok(Ok(_)) => "it is not a member of the cluster to join".to_owned(),
                    Err(error) => error.reason(),
                };
                failures.insert(address.clone(), failure);
            }
            let (wait, remedy) = match expected {
                None => ("waiting for a member of the cluster to join", "start one of these agents"),
                Some(_) => (
                    "waiting for a member of the existing cluster",
                    "start the others; if their data is lost, see `leasehold disaster-recovery --help`; only if \
                     the cluster was never formed, stop all founders, delete their data directories and start \
                     them again",
                ),
            };
            self.progress.report(self.settings.clock.as_ref(), wait, remedy, &failures);
            sleep_between(RETRY_PAUSE).await;
        }
    }

    /// Stops everything that was started.
    async fn clean_up(&self) {
        self.tasks.stop();
        self.lease_tasks.stop();
        self.transport.shutdown().await;
        let consensus = lock(&self.consensus).take();
        if let Some(consensus) = consensus {
            consensus.shutdown().await;
        }
        if let Err(error) = self.journal.close().await {
            tracing::debug!(%error, "the storage was not closed cleanly after a failed start");
        }
        self.tasks.wait().await;
    }
}
