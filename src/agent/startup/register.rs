//! Phase 7: makes the node a member, and waits until it can acquire leases. `membership/registration.rs` talks to the leader.

use std::{convert::identity, sync::Arc, time::Duration};

use futures_util::{FutureExt as _, future::join};

use super::{StartFailure, Startup, find_cluster::FoundCluster};
use crate::{
    agent::{
        earlier_guards::EarlierGuards,
        forming::{belonging::protocol::Event, driver::Data},
        membership::registration::RegistrationError,
        node::Node,
    },
    error::StartError,
    lease::WillExecutor,
    rpc::{Call, RequestError},
    runtime::{self, injected_bug::injected},
    types::{LeaseId, limits::RENEW_MAX},
};

/// The timeout of each request that ends the leases of the last start.
const EXPIRE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn run(
    startup: &Startup,
    node: &Arc<Node>,
    cluster: &FoundCluster,
) -> Result<(), StartFailure> {
    *runtime::lock(&startup.live.latest_node) = Arc::downgrade(node);
    if let Some(store) = &startup.identity_store {
        startup.live.renewer.set_lock(store.kept_lock());
    }

    runtime::race(become_member(startup, node, cluster), identity)
        .or(node.lifecycle().wait_until_stopped(), |reason| Err(StartError::StoppedItself { reason }.into()))
        .or(node.wait_until_cluster_is_lost(), Err)
        .await?;

    let mut executor = will_executor(startup, node);
    executor.start().await;
    startup.tasks.spawn(join(node.clone().keep_registered(), executor.run()).map(drop));

    // Before the program can acquire anything, so that only guards of earlier starts are recorded.
    if startup.identity_store.is_some()
        && let Err(error) = EarlierGuards::record(node).await
    {
        tracing::warn!(%error, "a guard of this agent's last process refuses writers until the end of its ttl");
    }

    // Leases may end early only if their process has certainly ended (rule L1).
    if startup.identity_store.as_ref().is_some_and(|store| store.last_start().has_ended) {
        injected!(LastStartNotExpired => return Ok(()));
        injected!(LateExpiryOfLastStart => startup.tasks.spawn(crate::agent::simulated::expire_leases_late(node.clone())));
        match expire_leases_of_last_start(node).await {
            Ok(0) => {}
            Ok(leases) => tracing::info!(leases, "the leases of this agent's last process end now"),
            Err(error) => {
                tracing::warn!(%error, "the leases of this agent's last process last until the end of their ttl");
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

/// Expires the leases and waiters of this member's last start, whose process has ended. Guards stay, because another process may
/// have them. Returns the number of the others.
///
/// Call this before the node acquires any lease. The requests name lease ids, so a late one can't end a newer lease.
async fn expire_leases_of_last_start(node: &Node) -> Result<usize, RequestError> {
    let leader = node.router().leader();
    let within = EXPIRE_TIMEOUT + 4 * node.consensus().commit_delay();
    leader.catch_up(within).await?;
    let leases: Vec<LeaseId> = node.replica().read().table().lease_ids_of(node.id()).collect();
    for leases in leases.chunks(RENEW_MAX) {
        leader.call(&Call::expire_now(leases.to_vec()), within).await?;
    }
    Ok(leases.len())
}
