//! Phase 1: opens the port and the storage. Empty storage gets a new node id, so its agent is a new member.

use std::sync::Arc;

use super::Startup;
use crate::{
    agent::{
        backends::MemberStorage,
        membership::bootstrap::Bootstrapper,
        progress_log::ProgressLog,
        settings::{AgentSettings, StartMode},
    },
    codec,
    error::StartError,
    runtime::{Tasks, watch},
    transport::{LocalIdentity, Role},
};

pub(super) async fn run(settings: Arc<AgentSettings>, listen: &str) -> Result<Startup, StartError> {
    let (identity, identity_changes) = watch::channel(LocalIdentity {
        cluster: None,
        node: None,
        role: Role::Member,
        agent: settings.name.clone(),
        version: codec::newest_version(),
    });
    let others = (settings.address == settings.listen).then(|| settings.start_mode.addresses());
    let transport = settings.backends.bind(listen, others, &settings.timing, identity_changes).await?;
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
    Ok(Startup {
        node_id,
        settings,
        transport,
        identity,
        bootstrapper,
        journal,
        recovered,
        identity_store,
        consensus: None,
        progress,
        tasks: Tasks::new(),
        lease_tasks: Tasks::new(),
    })
}
