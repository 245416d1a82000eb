//! Starts the nodes of an agent, one after the other. This is the only place where an agent starts again.
//!
//! A running process gives up its node, and becomes a new member with a new node id, for two reasons:
//!
//! | reason | noticed in |
//! | --- | --- |
//! | its data directory is an old copy | `membership/directory_check.rs`, or the registration |
//! | it has no data directory, and its cluster is lost | `membership/lost_cluster.rs`, or `startup/find_cluster.rs` |
//!
//! A new process without data needs no decision: its empty storage gets a new node id in `startup/open.rs`.

use std::{sync::Arc, time::Duration};

use super::ShutdownCause;
use crate::{
    agent::{
        current_node::CurrentNode,
        node::Node,
        startup::{StartFailure, StartLimit, Startup},
    },
    runtime::{self, Either},
};

/// The pause after a failed start.
const START_PAUSE: Duration = Duration::from_secs(1);

/// Runs until the agent stops, or has a node that is never replaced. `within` is the time until the first node must be ready.
///
/// The program learns of an error only before that. Later, the agent tries again.
pub(in crate::agent) async fn run(agent: Arc<CurrentNode>, first: Startup, within: Option<Duration>) {
    let (settings, tasks) = (agent.settings(), agent.tasks());
    let limit = within.map(|within| StartLimit { begin: settings.clock.now(), within });
    // If the system has chosen the port, later nodes get the same one.
    let listen = first.listen_address().to_owned();
    let mut opened = Ok(first);
    loop {
        let was_ready = agent.get().is_some();
        let started = match opened {
            Ok(startup) => startup.start(tasks, limit.filter(|_| !was_ready)).await,
            Err(error) => Err(StartFailure::Error(error)),
        };
        match started {
            Ok(node) => {
                if was_ready {
                    settings.renewer.resume();
                }
                node.registration().warn_of_other_storage();
                agent.set_node(node.clone());
                if !loses_cluster(&agent, &node).await {
                    return;
                }
                give_up_cluster(&agent, node).await;
            }
            Err(StartFailure::ClusterLost) => {
                tracing::info!(agent = %settings.name, "the cluster that this agent was joining is lost; starting again");
            }
            Err(StartFailure::OldCopy) => {
                if let Err(error) = settings.backends.begin_new_member(&settings.name).await {
                    opened = Err(error);
                    continue;
                }
            }
            Err(StartFailure::Error(error)) if !was_ready => return agent.stop_without_node(error),
            Err(StartFailure::Error(_)) if tasks.is_stopping() => return,
            Err(StartFailure::Error(error)) => {
                tracing::error!(agent = %settings.name, %error, "can't join a new cluster; trying again");
                runtime::select2(tasks.stopping(), runtime::sleep(START_PAUSE)).await;
            }
        }
        opened = Startup::open(settings.clone(), &listen).await;
    }
}

/// Waits until the node's cluster is lost. Returns false if it can't be, or if the agent stops first.
async fn loses_cluster(agent: &CurrentNode, node: &Node) -> bool {
    if agent.settings().backends.is_durable() {
        return false;
    }
    let stopped = runtime::select2(agent.tasks().stopping(), node.lifecycle().wait_until_stopped());
    matches!(runtime::select2(stopped, node.wait_until_cluster_is_lost()).await, Either::Second(()))
}

/// Ends the node's leases, its vote and its connections. After that, its cluster is forgotten, because it was in memory.
async fn give_up_cluster(agent: &CurrentNode, node: Arc<Node>) {
    tracing::warn!(
        agent = %agent.settings().name,
        "a majority of the voters has ended, and they had no data directories; \
         the leases are lost, and this agent joins or forms a new cluster"
    );
    // First, so that a request that this node refuses waits for the next one.
    agent.mark_lost(node.clone());
    node.shut_down(ShutdownCause::ClusterLost).await;
}
