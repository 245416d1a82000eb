//! Phase 2: checks that the data directory is not an old copy. This comes before the Raft node exists, because a copy has
//! forgotten votes. `membership/directory_check.rs` has the rules.

use std::sync::Arc;

use super::{StartFailure, Startup, stored_cluster::StoredCluster};
use crate::{
    agent::{
        membership::directory_check::{CheckedDirectory, DirectoryCheck},
        requests::server::AgentServer,
    },
    error::StartError,
    raft::JournalSummary,
    runtime,
    storage::IdentityStore,
    types::Moment,
};

/// The result of the check.
pub(super) struct CheckedStart {
    /// Answers other starting agents, and later all requests.
    pub(super) server: Arc<AgentServer>,
    /// The number of this start for the membership. 0 in memory.
    pub(super) number: u64,
    /// When the check began. `None` in memory, where there is nothing to check.
    pub(super) began: Option<Moment>,
}

/// Reads what the check needs, and builds the server that answers the checks of others.
pub(super) fn prepare(startup: &Startup) -> Result<(Arc<AgentServer>, Arc<DirectoryCheck>), StartError> {
    let Startup { settings, node_id, identity_store, .. } = startup;
    let journal = match identity_store {
        Some(_) => {
            JournalSummary::read(&startup.recovered).map_err(|error| startup.unreadable_log(&error))?
        }
        None => JournalSummary::default(),
    };
    let last_start = identity_store.as_ref().map_or_else(Default::default, |store| store.last_start());
    let check = DirectoryCheck::new(*node_id, settings.address.clone(), journal, last_start);
    let server = AgentServer::new(
        startup.handle(),
        startup.meetings.clone(),
        startup.bootstrapper.clone(),
        check.clone(),
    );
    Ok((server, check))
}

pub(super) async fn run(
    startup: &Startup,
    server: Arc<AgentServer>,
    check: &DirectoryCheck,
    stored: Option<&StoredCluster>,
) -> Result<CheckedStart, StartFailure> {
    let Startup { settings, identity_store, .. } = startup;
    let Some(store) = identity_store else { return Ok(CheckedStart { server, number: 0, began: None }) };
    let began = Some(settings.clock.now());
    // The other members may be starting too, and ask this one.
    startup.transport.serve(server.clone());
    let directory = CheckedDirectory {
        has_cluster: startup.identity.borrow().cluster.is_some(),
        has_promised: startup.bootstrapper.plan().is_some(),
    };
    let given_up = async {
        match stored.zip(settings.discovery()) {
            Some((stored, discovery)) => stored.wait_until_given_up(startup, discovery).await,
            None => std::future::pending().await,
        }
    };
    match runtime::select2(
        check.run(startup.transport.as_ref(), settings, &startup.progress, directory),
        given_up,
    )
    .await
    {
        runtime::Either::First(Ok(true)) => {}
        runtime::Either::First(Ok(false)) => return Err(StartFailure::OldCopy),
        runtime::Either::First(Err(error)) => return Err(error.into()),
        runtime::Either::Second(failure) => return Err(failure),
    }
    let number = next_start_number(store.clone(), check).await?;
    Ok(CheckedStart { server, number, began })
}

/// Counts this start in the data directory. Returns the number for the membership.
async fn next_start_number(store: Arc<dyn IdentityStore>, check: &DirectoryCheck) -> Result<u64, StartError> {
    let number = runtime::spawn_blocking(move || store.next_start_number()).await;
    let number = number.map_err(|_| StartError::Stopped)??;
    // Without other members, no member can remember it. A change of the membership would only delay the start.
    Ok(if check.has_others() { number } else { check.listed_start_number() })
}
