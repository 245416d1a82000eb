//! Phase 6: lets the node vote and answer, and starts its tasks. The coordinator of a new cluster writes the first log entry.
//!
//! A restarted voter answers at once. It has forgotten which leader it protected, but no rule relies on that protection: a
//! leader asks a quorum for each confirmation, and the answers come from stored votes (`raft/confirmation.rs`, `raft/probe.rs`).

use std::sync::Arc;

use super::{check_directory::CheckedStart, find_cluster::FoundCluster};
use crate::{
    agent::{context::NodeContext, fleet::wall_clocks, lessor::leadership::FirstGrant, node::Node},
    error::StartError,
};

pub(super) async fn run(
    context: &NodeContext,
    node: &Arc<Node>,
    checked: &CheckedStart,
    has_log: bool,
    cluster: &FoundCluster,
) -> Result<(), StartError> {
    let consensus = &context.consensus;
    if cluster.plan.is_some() && !has_log {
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
    if context.settings.backends.is_tcp() {
        let live = context.live.clone();
        context.tasks.spawn(async move { live.resolver.watch_queries().await });
    }
    if !context.settings.backends.is_in_process() {
        context.tasks.spawn(wall_clocks::compare_with_leader(context.clone()));
    }
    Ok(())
}
