//! Phase 2: waits until the node knows its address, and may go on with its data directory (`forming/belonging/opening.rs`). This comes before
//! the Raft node exists, because an old copy has forgotten votes.

use std::sync::Arc;

use super::{StartFailure, Startup};
use crate::{
    agent::{
        forming::{
            directory_check::DirectoryCheck,
            driver::{Data, Driver},
        },
        requests::server::AgentServer,
    },
    error::StartError,
    raft::JournalSummary,
    runtime,
    storage::IdentityStore,
};

/// The result of the check.
pub(super) struct CheckedStart {
    /// Answers other starting agents, and later all requests.
    pub(super) server: Arc<AgentServer>,
    pub(super) driver: Arc<Driver>,
    /// The number of this start for the membership. 0 in memory.
    pub(super) number: u64,
}

pub(super) async fn run(startup: &Startup) -> Result<CheckedStart, StartFailure> {
    let Startup { identity_store, meetings, bootstrapper, .. } = startup;
    let driver = Arc::new(build_driver(startup)?);
    let server =
        AgentServer::new(startup.handle(), meetings.clone(), bootstrapper.clone(), driver.check.clone());
    let data = Data::Stored(&startup.recovered);
    let opening = driver.run(data, driver.opened(data)?);
    // The others may be starting too, and ask this one. The machine now knows what to tell them.
    startup.transport.serve(server.clone());
    opening.await?;
    let number = match identity_store {
        Some(store) => next_start_number(store.clone(), &driver.check).await?,
        None => 0,
    };
    Ok(CheckedStart { server, driver, number })
}

fn build_driver(startup: &Startup) -> Result<Driver, StartError> {
    let Startup { settings, live, node_id, identity_store, meetings, .. } = startup;
    let journal =
        JournalSummary::read(&startup.recovered).map_err(|error| settings.backends.unreadable_log(&error))?;
    startup.progress.name_voters(&journal);
    let last_start = identity_store.as_ref().map_or_else(Default::default, |store| store.last_start());
    Ok(Driver {
        settings: settings.clone(),
        live: live.clone(),
        node_id: *node_id,
        transport: startup.transport.clone(),
        meetings: meetings.clone(),
        bootstrapper: startup.bootstrapper.clone(),
        check: DirectoryCheck::new(*node_id, meetings.start, live.address.clone(), journal, last_start),
        init_requests: startup.init_requests.clone(),
        progress: startup.progress.clone(),
    })
}

/// Counts this start in the data directory. Returns the number for the membership.
async fn next_start_number(store: Arc<dyn IdentityStore>, check: &DirectoryCheck) -> Result<u64, StartError> {
    let number = runtime::spawn_blocking(move || store.next_start_number()).await;
    let number = number.map_err(|_| StartError::Stopped)??;
    // Without other members, no member can remember it. A change of the membership would only delay the start.
    Ok(if check.has_others() { number } else { check.listed_start_number() })
}
