//! Phase 4: finds the cluster of this agent, and stores its id.
//!
//! | the agent | its cluster |
//! | --- | --- |
//! | has joined one before | that one |
//! | is a founder | the one that the founders agree on (`membership/bootstrap.rs`) |
//! | is a founder without data, and the others have a cluster | theirs, as a new member |
//! | has addresses to join, or founders without itself | that of the first member that answers |
//! | has either, and none of those agents is left | the one that it was a member of (`way_back.rs`) |
//! | has discovery | that of the listed agents, or one that it forms with them (`discover.rs`) |
//! | has hints, and is a founder | that of a peer, or else the one that the founders agree on |

use std::time::Duration;

use super::{StartFailure, Startup, discover, way_back};
use crate::{
    agent::{
        fleet::belonging::Loss,
        membership::{
            bootstrap::{
                BootstrapPlan, BootstrapRequest, REQUEST_TIMEOUT, RETRY_PAUSE, send_request, sleep_between,
            },
            lost_cluster::SILENT_ELECTIONS,
            manager,
        },
        progress_log::Failures,
        settings::StartMode,
    },
    config::{ConfigError, ConfigFault},
    error::StartError,
    lease::try_call_once,
    rpc::Call,
    runtime::{self, Either, injected_bug::injected},
    types::{ClusterId, Moment},
};

/// The cluster of a starting node.
pub(super) struct FoundCluster {
    pub(super) id: ClusterId,
    /// The plan of the bootstrap, if this agent is a founder.
    pub(super) plan: Option<BootstrapPlan>,
    /// If the cluster is new, it grants nothing for this long: until `older_leases_end`.
    pub(super) grants_in: Duration,
    pub(super) older_leases_end: Moment,
}

/// How an agent that has joined no cluster gets one.
pub(super) enum Admission {
    Founder(BootstrapPlan),
    /// It joins this cluster, which has a leader.
    Discovered(ClusterId),
    /// It joins an existing cluster. If `expected` is given, only that one counts.
    NewMember {
        expected: Option<ClusterId>,
    },
}

pub(super) async fn run(startup: &Startup, has_log: bool) -> Result<FoundCluster, StartFailure> {
    let settings = &startup.settings;
    let joined = startup.identity.borrow().cluster.filter(|_| startup.bootstrapper.plan().is_none());
    let (id, plan) = match joined {
        Some(cluster) => (cluster, None),
        None => {
            let admission = match &settings.start_mode {
                StartMode::Bootstrap(_) => {
                    match runtime::select2(admission_with_founders(startup, has_log), way_back::find(startup))
                        .await
                    {
                        Either::First(admission) => admission?,
                        Either::Second(cluster) => Admission::Discovered(cluster),
                    }
                }
                StartMode::Discover(discovery) if !has_log => {
                    match discover::run(startup, discovery).await? {
                        // The coordinator still needs the promises of the others.
                        Admission::Founder(plan) if plan.fleet.is_none() => {
                            admission_with_founders(startup, false).await?
                        }
                        admission => admission,
                    }
                }
                _ => admission_with_join(startup, has_log).await?,
            };
            match admission {
                Admission::Founder(plan) => (plan.cluster, Some(plan)),
                Admission::Discovered(cluster) => (store_cluster(startup, cluster).await?, None),
                Admission::NewMember { expected } => (join(startup, expected).await?, None),
            }
        }
    };
    // If there was an earlier cluster, it lost its majority before the founders promised this plan.
    let grants_in = plan.as_ref().map_or(Duration::ZERO, |plan| {
        plan.fleet.as_ref().map_or_else(|| settings.wait_for_older_leases(), |fleet| fleet.grants_in)
    });
    injected!(NewClusterGrantsAtOnce => let grants_in = Duration::ZERO);
    let older_leases_end = settings.clock.now() + grants_in;
    settings.older_leases.enter(settings, id);
    startup.identity.send_modify(|identity| identity.cluster = Some(id));
    Ok(FoundCluster { id, plan, grants_in, older_leases_end })
}

pub(super) async fn agree_on_plan(startup: &Startup, has_log: bool) -> Result<BootstrapPlan, StartError> {
    let Startup { settings, transport, bootstrapper, progress, .. } = startup;
    bootstrapper.agree_on_plan(transport.as_ref(), settings.clock.as_ref(), progress, has_log).await
}

/// For an agent whose settings list founders.
async fn admission_with_founders(startup: &Startup, has_log: bool) -> Result<Admission, StartFailure> {
    let has_promised = || startup.bootstrapper.plan().is_some();
    match agree_on_plan(startup, has_log).await {
        Ok(plan) => Ok(Admission::Founder(plan)),
        // The other founders have the same list and a cluster. So this founder has lost its data, or keeps none.
        Err(StartError::AlreadyBootstrapped { by, cluster })
            if !startup.settings.fixed_membership && !has_promised() =>
        {
            if startup.is_durable() {
                tracing::warn!(
                    by,
                    %cluster,
                    "the founders have formed the cluster already, and this agent has no data of it; \
                     it joins as a new member"
                );
            } else {
                tracing::info!(by, %cluster, "the cluster exists; this agent joins it as a new member");
            }
            Ok(Admission::NewMember { expected: Some(cluster) })
        }
        // Another founder has started again since it answered, so the plan can't succeed.
        Err(StartError::AlreadyBootstrapped { .. } | StartError::FounderChanged { .. })
            if (!startup.is_durable() || startup.settings.discovery().is_some()) && has_promised() =>
        {
            Err(StartFailure::ClusterLost(Loss::NeverFormed))
        }
        Err(error) => Err(error.into()),
    }
}

/// For an agent whose settings list members to join.
async fn admission_with_join(startup: &Startup, has_log: bool) -> Result<Admission, StartError> {
    Ok(match startup.bootstrapper.plan() {
        // A founder that was restarted with `join`.
        Some(plan) if has_log || plan.coordinator != startup.node_id => Admission::Founder(plan),
        // The same for the coordinator. It may not have all promises yet, so it continues the bootstrap.
        Some(_) => Admission::Founder(agree_on_plan(startup, has_log).await?),
        None => Admission::NewMember { expected: None },
    })
}

/// Finds an existing cluster, and stores that this agent joins it.
async fn join(startup: &Startup, expected: Option<ClusterId>) -> Result<ClusterId, StartFailure> {
    let search = async {
        match runtime::select2(find_existing_cluster(startup, expected), way_back::find(startup)).await {
            Either::First(cluster) => cluster,
            Either::Second(cluster) => Ok(cluster),
        }
    };
    let cluster = match expected {
        // The cluster may be lost before this agent finds a member of it.
        Some(_) if !startup.is_durable() => {
            let within = startup.settings.timing.election_timeout_max * SILENT_ELECTIONS
                + 2 * crate::lease::slow_link_allowance(&*startup.transport);
            runtime::timeout(within, search)
                .await
                .map_err(|_| StartFailure::ClusterLost(Loss::NoMemberFound))??
        }
        _ => search.await?,
    };
    store_cluster(startup, cluster).await
}

async fn store_cluster(startup: &Startup, cluster: ClusterId) -> Result<ClusterId, StartFailure> {
    let bootstrapper = startup.bootstrapper.clone();
    let stored = runtime::spawn_blocking(move || bootstrapper.join_cluster(cluster)).await;
    match stored.map_err(|_| StartError::Stopped)? {
        // It promised a plan during the search.
        Err(StartError::AlreadyBootstrapped { .. })
            if !startup.is_durable() || startup.settings.discovery().is_some() =>
        {
            Err(StartFailure::ClusterLost(Loss::NeverFormed))
        }
        stored => Ok(stored.map(|()| cluster)?),
    }
}

/// Asks the agents in the settings until one of them belongs to a cluster. If `expected` is given, only this cluster counts.
async fn find_existing_cluster(
    startup: &Startup,
    expected: Option<ClusterId>,
) -> Result<ClusterId, StartError> {
    let Startup { settings, transport, progress, .. } = startup;
    let (addresses, own_address) = (settings.start_mode.addresses(), settings.address.get());
    let is_outside_founders = matches!(settings.start_mode, StartMode::JoinFounders(_));
    loop {
        let mut failures = Failures::new();
        for address in addresses.iter().filter(|address| **address != own_address) {
            // The list may name this agent in another way. Then it would wait for itself.
            let (itself, request) = ((address.as_str(), Some(startup.node_id)), BootstrapRequest::Identify);
            if is_outside_founders
                && send_request(&**transport, itself, &request, REQUEST_TIMEOUT).await.is_ok()
            {
                let fault = ConfigFault::NotAFounder { advertise: own_address, founders: addresses };
                return Err(ConfigError { faults: vec![fault] }.into());
            }
            let answer = try_call_once(transport.as_ref(), address, &Call::status(), REQUEST_TIMEOUT).await;
            let has_answered = answer.as_ref().err().is_none_or(|error| error.is_refusal());
            let failure = match answer {
                // A founder that has only promised has no members yet.
                Ok(Ok(status))
                    if !status.members.is_empty() && expected.is_none_or(|id| id == status.cluster) =>
                {
                    let difference = manager::timing_difference(&settings.timing, &status.timing);
                    if let Some(detail) = difference {
                        return Err(StartError::TimingDiffers { at: address.clone(), detail });
                    }
                    return Ok(status.cluster);
                }
                Ok(Err(error)) => error.to_string(),
                Ok(Ok(_)) => "it is not a member of the cluster to join".to_owned(),
                Err(error) => error.reason(),
            };
            if has_answered && matches!(settings.start_mode, StartMode::Join(_)) {
                // It may be a load balancer that has chosen an agent without a cluster, even this one.
                let _ = transport.reconnect(address, REQUEST_TIMEOUT).await;
            }
            failures.insert(address.clone(), failure);
        }
        let (wait, remedy) = match expected {
            None if is_outside_founders => (
                "this agent is not among the founders, and waits to join their cluster",
                "start them; if it is meant to be a founder, advertise the address that their list has for it",
            ),
            None => ("waiting for a member of the cluster to join", "start one of these agents"),
            Some(_) => (
                "waiting for a member of the existing cluster",
                "start the others; if their data is lost, see `leasehold disaster-recovery --help`; only if \
                 the cluster was never formed, stop all founders, delete their data directories and start \
                 them again",
            ),
        };
        progress.report(settings.clock.as_ref(), wait, remedy, &failures);
        sleep_between(RETRY_PAUSE).await;
    }
}
