//! Phase 4: waits until the node has a cluster (`forming/belonging/seeking.rs`).

use std::time::Duration;

use super::{StartFailure, Startup};
use crate::{
    agent::forming::{
        belonging::protocol::Event,
        bootstrap::BootstrapPlan,
        driver::{Data, Driver},
    },
    error::StartError,
    runtime::injected_bug::injected,
    types::{ClusterId, Moment},
};

/// The cluster of a starting node.
pub(super) struct FoundCluster {
    pub(super) id: ClusterId,
    /// The plan of the bootstrap, if this agent is a founder.
    pub(super) plan: Option<BootstrapPlan>,
    /// If the cluster is new, it grants nothing for this long: until `older_leases_end`.
    pub(super) grants_in: Duration,
    pub(super) older_leases_end: Moment,
}

pub(super) async fn run(
    startup: &Startup,
    driver: &Driver,
    has_log: bool,
) -> Result<FoundCluster, StartFailure> {
    let Startup { settings, live, bootstrapper, .. } = startup;
    // A promise without a log is not stored, but one may have come since the start.
    let is_member = bootstrapper.cluster().is_some() && (has_log || bootstrapper.plan().is_none());
    let found = driver.run(Data::None, Event::Recovered { is_member }).await;
    startup.init_requests.clear();
    found?;

    // A registration can take seconds. Meanwhile the agent must not go on advising `init`.
    if !is_member {
        startup.progress.note("joining the cluster".to_owned());
    }

    let id = bootstrapper.cluster().ok_or(StartError::Stopped)?;
    let plan = bootstrapper.plan();
    // If there was an earlier cluster, it lost its majority before the founders promised this plan.
    let grants_in = plan.as_ref().map_or(Duration::ZERO, |plan| {
        plan.fleet
            .as_ref()
            .map_or_else(|| settings.bootstrap_wait(plan.members.values()), |fleet| fleet.grants_in)
    });
    injected!(NewClusterGrantsAtOnce => let grants_in = Duration::ZERO);
    let older_leases_end = settings.clock.now() + grants_in;
    live.older_leases.enter(settings, id);
    startup.identity.send_modify(|identity| identity.cluster = Some(id));
    Ok(FoundCluster { id, plan, grants_in, older_leases_end })
}
