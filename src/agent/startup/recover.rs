//! Phase 3: builds the Raft node from the stored log and snapshot. It neither votes nor answers yet.

use std::sync::{Arc, Weak};

use super::Startup;
use crate::{
    agent::{events::apply_notifier::ApplyNotifier, lessor::deadlines::Deadlines},
    error::StartError,
    raft::{Consensus, Replica},
};

/// The Raft node, its replica, and the listeners of that replica.
pub(super) struct RecoveredRaft {
    pub(super) consensus: Consensus,
    /// The log has entries, or had some before they were purged. So the cluster was formed.
    pub(super) has_log: bool,
    pub(super) replica: Arc<Replica>,
    pub(super) notifier: Arc<ApplyNotifier>,
    pub(super) deadlines: Arc<Deadlines>,
}

pub(super) async fn run(startup: &mut Startup) -> Result<RecoveredRaft, StartError> {
    let settings = &startup.settings;
    let replica = Replica::new();
    let deadlines = Deadlines::new(settings.clock.clone(), replica.clone());
    let notifier = ApplyNotifier::new(
        settings.backends.listener.clone(),
        deadlines.clone(),
        startup.live.renewer.clone(),
    );
    let listener: Weak<ApplyNotifier> = Arc::downgrade(&notifier);
    replica.set_listener(listener);
    let built = Consensus::build(
        startup.node_id,
        &settings.timing,
        (settings.backends.compaction(), settings.backends.quotas),
        startup.transport.clone(),
        (startup.journal.clone(), std::mem::take(&mut startup.recovered)),
        replica.clone(),
        startup.tasks.clone(),
    );
    let (consensus, has_log) = built.await.map_err(|error| settings.backends.unreadable_log(&error))?;
    startup.consensus = Some(consensus.clone());
    Ok(RecoveredRaft { consensus, has_log, replica, notifier, deadlines })
}
