//! Phase 6: lets the node vote and answer, and starts its tasks. The coordinator of a new cluster writes the first log entry.

use std::{sync::Arc, time::Duration};

use super::{check_directory::CheckedStart, find_cluster::FoundCluster};
use crate::{
    agent::{
        context::NodeContext, fleet::wall_clocks, lessor::leadership::FirstGrant, node::Node,
        settings::AgentSettings,
    },
    error::StartError,
    raft::PersistedState,
    runtime,
    types::Moment,
};

pub(super) async fn run(
    context: &NodeContext,
    node: &Arc<Node>,
    checked: &CheckedStart,
    persisted: PersistedState,
    cluster: &FoundCluster,
) -> Result<(), StartError> {
    let consensus = &context.consensus;
    if persisted.has_voted {
        wait_for_old_leader_lease(&context.settings, checked.began).await;
    }
    if cluster.plan.is_some() && !persisted.has_log {
        context.live.older_leases.note_formation();
    }
    consensus.run();
    checked.server.set_node(context, node.clone());
    if let Some(plan) = cluster.plan.as_ref().filter(|plan| plan.coordinator == context.node_id)
        && !consensus.is_initialized().await.map_err(|_| StartError::Stopped)?
    {
        tracing::info!(
            cluster = %cluster.id,
            members = plan.members.len(),
            grants_in = ?cluster.grants_in,
            "forming the cluster"
        );
        consensus.initialize(plan.voters()).await.map_err(|_| StartError::Stopped)?;
    }
    node.spawn_tasks(cluster.plan.clone().map(|plan| FirstGrant {
        plan,
        node_id: context.node_id,
        transport: context.transport.clone(),
        earliest: cluster.older_leases_end,
    }));
    if !context.settings.backends.is_in_process() {
        context.tasks.spawn(wall_clocks::compare_with_leader(context.clone()));
    }
    Ok(())
}

/// Before the restart, this node may have granted a leader lease. It has forgotten this, so it stays silent until such a lease
/// has certainly ended. The time since `silent_since` counts.
async fn wait_for_old_leader_lease(settings: &AgentSettings, silent_since: Option<Moment>) {
    let lease = settings.timing.clock_drift_max.lengthen(settings.timing.election_timeout_max);
    // The quarter is for NTP, which may make the timers of that leader 10 % slower, and these 10 % faster.
    let silence = lease + lease / 4;
    let passed = silent_since.map_or(Duration::ZERO, |since| settings.clock.now().since(since));
    runtime::sleep(silence.saturating_sub(passed)).await;
}
