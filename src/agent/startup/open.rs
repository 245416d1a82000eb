//! Phase 1: opens the port and the storage. Empty storage gets a new node id, so its agent is a new member.
//!
//! So does storage that has no cluster yet. It may be in the image of many machines, and no check notices a copy of a
//! whole disk.

use std::sync::Arc;

use super::Startup;
use crate::{
    agent::{
        backends::MemberStorage,
        forming::{bootstrap::Bootstrapper, meetings::Meetings},
        live_state::LiveState,
        progress_log::ProgressLog,
    },
    codec,
    error::StartError,
    runtime::{Tasks, watch},
    transport::{LocalIdentity, Role},
};

pub(super) async fn run(live: Arc<LiveState>, listen: &str) -> Result<Startup, StartError> {
    let settings = live.settings.clone();
    let (identity, identity_changes) = watch::channel(LocalIdentity {
        cluster: None,
        node: None,
        role: Role::Member,
        agent: settings.name.clone(),
        cluster_name: settings.cluster_name.clone(),
        version: codec::newest_version(),
    });
    let others = (live.address.get() == settings.listen).then_some(&settings.discovery.names[..]);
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
    let joined = cluster.filter(|_| plan.is_none());
    let bootstrapper =
        Bootstrapper::new(node_id, live.member(), (plan, joined), save_cluster, live.seen_token.clone());
    let progress = Arc::new(ProgressLog::new(settings.clock.as_ref()));
    let bound = transport.address().and_then(|address| address.parse().ok());
    let meetings = Meetings::new(live.clone(), node_id, bound, bootstrapper.clone());
    Ok(Startup {
        node_id,
        settings,
        live,
        transport,
        identity,
        bootstrapper,
        meetings,
        init_requests: Arc::default(),
        journal,
        recovered,
        identity_store,
        consensus: None,
        node: None,
        running: Arc::default(),
        progress,
        tasks: Tasks::new(),
        lease_tasks: Tasks::new(),
    })
}
