//! Starts the nodes of an agent, one after the other. This is the only place where an agent starts again.
//!
//! When `forming/belonging/` gives a cluster up, the agent shuts its node down, and becomes a new member with a new node id. That one gets the data
//! directory, if there is one. [`Loss`] has the reasons.
//!
//! A new process without data needs no decision: its empty storage gets a new node id in `startup/open.rs`.

use std::{sync::Arc, time::Duration};

use super::ShutdownCause;
use crate::{
    agent::{
        current_node::CurrentNode,
        forming::{belonging::protocol::Loss, driver::StartFailure},
        node::Node,
        startup::{StartLimit, Startup},
    },
    runtime,
};

/// The pause after a failed start.
const START_PAUSE: Duration = Duration::from_secs(1);

/// Runs until the agent stops. `within` is the time until the first node must be ready.
///
/// The program learns of an error only before that. Later, the agent tries again.
pub(in crate::agent) async fn run(agent: Arc<CurrentNode>, first: Startup, within: Option<Duration>) {
    let settings = agent.settings();
    let live = agent.live();
    let tasks = agent.tasks();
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
                    live.renewer.resume();
                }
                live.belonging.handle_ready();
                agent.set_node(node.clone());
                let Some(loss) = wait_for_loss(&agent, &node).await else { return };
                give_up_cluster(&agent, node, loss).await;
            }
            Err(StartFailure::GivenUp(_)) if was_ready => {}
            Err(StartFailure::GivenUp(_)) => settings.name.replace_generated(&settings.backends.security),
            Err(StartFailure::Error(error)) if !was_ready => return agent.stop_without_node(error),
            Err(StartFailure::Error(_)) if tasks.is_stopping() => return,
            Err(StartFailure::Error(error)) => {
                runtime::log_limited!(error, agent = %settings.name, %error, "can't join a new cluster; trying again");
                runtime::select2(tasks.stopping(), runtime::sleep(START_PAUSE)).await;
                is_new_member = false;
            }
        }
        live.older_leases.exit();
        let emptied =
            if is_new_member { settings.backends.begin_new_member(&settings.name).await } else { Ok(()) };
        opened = match emptied {
            Ok(()) => Startup::open(live.clone(), &listen).await,
            Err(error) => Err(error),
        };
    }
}

/// Waits until the node's cluster is lost. `None` if the agent stops first.
async fn wait_for_loss(agent: &CurrentNode, node: &Node) -> Option<Loss> {
    let failure = runtime::race(agent.tasks().stopping(), |()| None)
        .or(node.lifecycle().wait_until_stopped(), |_| None)
        .or(node.wait_until_cluster_is_lost(), Some)
        .await?;
    match failure {
        StartFailure::GivenUp(loss) => Some(loss),
        StartFailure::Error(error) => {
            node.fail_and_stop_raft(error.to_string()).await;
            None
        }
    }
}

/// Ends the node's leases, its vote and its connections.
async fn give_up_cluster(agent: &CurrentNode, node: Arc<Node>, loss: Loss) {
    // First, so that a request that this node refuses waits for the next one.
    agent.mark_lost(node.clone(), loss);
    node.shut_down(ShutdownCause::ClusterLost).await;
    agent.live().seen_token.note(node.replica().read().table().last_token());
}
