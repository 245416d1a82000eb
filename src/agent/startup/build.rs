//! Phase 5: builds the parts of the node. Each gets only parts that were built before it.

use std::sync::Arc;

use super::{Startup, check_directory::CheckedStart, find_cluster::FoundCluster, recover::RecoveredRaft};
use crate::agent::{
    context::NodeContext,
    events::history::HistoryLog,
    lessor::Lessor,
    lifecycle::Lifecycle,
    membership::{
        manager::MembershipManager,
        registration::{MemberStart, Registration},
    },
    node::Node,
    requests::{leader_handler::LeaderHandler, leader_route::LeaderRoute, router::Router},
};

pub(super) fn run(
    startup: &Startup,
    checked: &CheckedStart,
    raft: &RecoveredRaft,
    cluster: &FoundCluster,
) -> (NodeContext, Arc<Node>) {
    let context = NodeContext {
        settings: startup.settings.clone(),
        live: startup.live.clone(),
        node_id: startup.node_id,
        cluster: cluster.id,
        lifecycle: Arc::new(Lifecycle::new()),
        consensus: raft.consensus.clone(),
        replica: raft.replica.clone(),
        transport: startup.transport.clone(),
        meetings: startup.meetings.clone(),
        journal: startup.journal.clone(),
        tasks: startup.tasks.clone(),
        lease_tasks: startup.lease_tasks.clone(),
    };
    let lessor = Lessor::new(&context, raft.deadlines.clone());
    let manager = MembershipManager::new(&context, lessor.clone());
    let leader = LeaderRoute::new(&context, LeaderHandler::new(&context, lessor.clone(), manager.clone()));
    let history =
        HistoryLog::new(startup.settings.name.clone(), raft.replica.clone(), raft.notifier.recent_events());
    let router = Router::new(&context, leader, raft.notifier.clone(), history.clone());
    let start = MemberStart {
        number: checked.number,
        is_founder: cluster.plan.as_ref().is_some_and(|plan| plan.has_voter(&startup.node_id)),
        identity_store: startup.identity_store.clone(),
    };
    let registration = Registration::new(&context, router.clone(), start);
    let node =
        Node::new(context.clone(), router, lessor, history, manager, registration, checked.driver.clone());
    (context, node)
}
