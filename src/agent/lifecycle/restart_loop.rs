//! Starts the nodes of an agent, one after the other. This is the only place where an agent starts again.
//!
//! A running process gives up its node, and becomes a new member with a new node id, for these reasons:
//!
//! | reason | when | noticed in |
//! | --- | --- | --- |
//! | its data directory is an old copy | phase 2; 7 if only the leader knows | `membership/directory_check.rs`, or the registration |
//! | it has no data directory, and its cluster is lost | phase 4 or 7, or later | `fleet/belonging.rs`, or `startup/find_cluster.rs` |
//! | it has discovery, and its cluster never got going | phase 2 or 7, or later | `fleet/belonging.rs`, or a promise that fails |
//! | it has discovery, and has met a newer cluster | phase 2 or 7, or later | `fleet/belonging.rs` |
//!
//! The agent shuts its node down, gives its data directory to the new member if it has one, and starts again.
//!
//! A new process without data needs no decision: its empty storage gets a new node id in `startup/open.rs`.

use std::{sync::Arc, time::Duration};

use super::ShutdownCause;
use crate::{
    agent::{
        current_node::CurrentNode,
        fleet::belonging::Loss,
        node::Node,
        startup::{StartFailure, StartLimit, Startup},
    },
    runtime::{self, Either, lock},
};

/// The pause after a failed start.
const START_PAUSE: Duration = Duration::from_secs(1);

/// Runs until the agent stops. `within` is the time until the first node must be ready.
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
            Ok(startup) => {
                agent.set_start(startup.handle());
                startup.start(tasks, limit.filter(|_| !was_ready)).await
            }
            Err(error) => Err(StartFailure::Error(error)),
        };
        // The old content of a data directory is kept beside the new one.
        let mut is_new_member = settings.backends.is_durable();
        match started {
            Ok(node) => {
                if was_ready {
                    settings.renewer.resume();
                }
                node.registration().warn_of_other_storage();
                agent.set_node(node.clone());
                if let Some(discovery) = settings.discovery() {
                    *lock(&discovery.survived) = None;
                }
                settings.contacts.remember(None, []);
                let Some(loss) = wait_for_loss(&agent, &node).await else { return };
                give_up_cluster(&agent, node, loss).await;
            }
            Err(StartFailure::ClusterLost(reason)) => {
                tracing::info!(agent = %settings.name, %reason, "the cluster that this agent was joining is lost; starting again");
            }
            Err(StartFailure::OldCopy) => {}
            Err(StartFailure::Error(error)) if !was_ready => return agent.stop_without_node(error),
            Err(StartFailure::Error(_)) if tasks.is_stopping() => return,
            Err(StartFailure::Error(error)) => {
                tracing::error!(agent = %settings.name, %error, "can't join a new cluster; trying again");
                runtime::select2(tasks.stopping(), runtime::sleep(START_PAUSE)).await;
                is_new_member = false;
            }
        }
        settings.older_leases.exit();
        let emptied =
            if is_new_member { settings.backends.begin_new_member(&settings.name).await } else { Ok(()) };
        opened = match emptied {
            Ok(()) => Startup::open(settings.clone(), &listen).await,
            Err(error) => Err(error),
        };
    }
}

/// Waits until the node's cluster is lost. `None` if the agent stops first.
async fn wait_for_loss(agent: &CurrentNode, node: &Node) -> Option<Loss> {
    let stopped = runtime::select2(agent.tasks().stopping(), node.lifecycle().wait_until_stopped());
    match runtime::select2(stopped, node.wait_until_cluster_is_lost()).await {
        Either::First(_) => None,
        Either::Second(loss) => Some(loss),
    }
}

/// Ends the node's leases, its vote and its connections.
async fn give_up_cluster(agent: &CurrentNode, node: Arc<Node>, loss: Loss) {
    // First, so that a request that this node refuses waits for the next one.
    agent.mark_lost(node.clone(), loss);
    node.shut_down(ShutdownCause::ClusterLost).await;
    agent.settings().seen_token.note(node.replica().read().table().last_token());
}
