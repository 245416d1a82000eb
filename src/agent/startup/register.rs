//! Phase 7: makes the node a member, and waits until it can acquire leases. `membership/registration.rs` talks to the leader.

mod earlier_leases;

use std::{convert::identity, sync::Arc};

use futures_util::{FutureExt as _, future::join};

use self::earlier_leases::FoundLeases;
use super::{StartFailure, Startup, find_cluster::FoundCluster};
use crate::{
    agent::{
        forming::{belonging::protocol::Event, driver::Data},
        membership::registration::RegistrationError,
        node::Node,
    },
    error::StartError,
    lease::WillExecutor,
    runtime::{self, injected_bug::injected},
};

pub(super) async fn run(
    startup: &Startup,
    node: &Arc<Node>,
    cluster: &FoundCluster,
) -> Result<(), StartFailure> {
    *runtime::lock(&startup.live.latest_node) = Arc::downgrade(node);

    runtime::race(become_member(startup, node, cluster), identity)
        .or(node.lifecycle().wait_until_stopped(), |reason| Err(StartError::StoppedItself { reason }.into()))
        .or(node.wait_until_cluster_is_lost(), Err)
        .await?;

    injected!(LastStartNotExpired => {
        startup.tasks.spawn(node.clone().keep_registered());
        return Ok(());
    });
    injected!(LateExpiryOfLastStart => startup.tasks.spawn(crate::agent::simulated::expire_leases_late(node.clone())));
    let mut executor = will_executor(startup, node);
    executor.start().await;
    startup.tasks.spawn(join(node.clone().keep_registered(), executor.run()).map(drop));

    // Before the program can acquire anything, so that only the leases of earlier starts are recorded.
    if startup.identity_store.is_some() {
        match FoundLeases::record(node).await {
            Ok(found) => startup.live.renewer.set_earlier_leases(found.map(|found| Arc::new(found) as _)),
            Err(error) => {
                tracing::warn!(%error, "a lease from before this start refuses requests until the end of its ttl");
            }
        }
    }

    // Its storage may have failed meanwhile.
    node.lifecycle().stop_reason().map_or(Ok(()), |reason| Err(StartError::StoppedItself { reason }.into()))
}

fn will_executor(startup: &Startup, node: &Node) -> WillExecutor {
    let backends = &startup.settings.backends;
    let executor = WillExecutor::new(node.router().clone());

    // No other process can hold a lease of a cluster inside of this one.
    if backends.network.is_some() {
        return executor;
    }

    // A program that brings its own streams may share a runtime without I/O.
    executor.watching(backends.is_tcp() || runtime::is_on_own_thread())
}

/// Registers the node as a member, and waits until it can serve requests.
async fn become_member(
    startup: &Startup,
    node: &Arc<Node>,
    found: &FoundCluster,
) -> Result<(), StartFailure> {
    let (Startup { progress, .. }, registration) = (startup, node.registration());
    match registration.register(progress).await {
        Ok(()) => {}
        Err(RegistrationError::Superseded) => return node.driver().run(Data::None, Event::Superseded).await,
        Err(RegistrationError::Refused(detail)) => {
            return Err(StartError::MembershipRefused { cluster: found.id, detail }.into());
        }
    }

    let wait = found.grants_in;
    if registration.is_founder() && !wait.is_zero() {
        progress
            .note(format!("a new cluster waits for {wait:?}, until the leases of an earlier one have ended"));
    } else {
        progress.note("catching up with the leader".to_owned());
    }

    let ready = async {
        wait_until_ready(node).await;
        registration.take_place(progress).await;
    };
    // The member may be removed again before it knows a leader.
    runtime::select2(ready, node.clone().keep_registered()).await;
    Ok(())
}

/// Waits until the node can serve requests: it has applied the bootstrap of the cluster, and knows a leader.
async fn wait_until_ready(node: &Node) {
    loop {
        let index = {
            let reading = node.replica().read();
            if reading.table().is_bootstrapped() {
                break;
            }
            reading.index()
        };
        node.replica().wait_for_applied(index + 1).await;
    }
    node.consensus().watch_leadership().wait_for(|now| now.leader.is_some()).await;
}
