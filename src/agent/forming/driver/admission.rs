//! The questions of a node without a cluster.

use std::time::Duration;

use super::Driver;
use crate::{
    agent::forming::{
        belonging::{
            founders::Founders,
            protocol::{Event, Formation},
            reasons::{WaitFor, failed},
        },
        bootstrap::{FleetPlan, REQUEST_TIMEOUT},
    },
    error::StartError,
    lease::slow_link_allowance,
    runtime::{self, injected_bug::injected},
    types::ClusterId,
};

impl Driver {
    pub(super) async fn wait_for_promise(&self) -> Result<Event, StartError> {
        self.bootstrapper.wait_for_promise().await.ok_or(StartError::Stopped)?;
        Ok(Event::Promised)
    }

    pub(super) async fn form(&self, founders: Founders) -> Result<Formation, StartError> {
        let Self { settings, live, transport, bootstrapper, progress, .. } = self;

        // Only now, because these further queries would be a burden in each round of each agent.
        if settings.backends.is_tcp() {
            let failures = live.resolver.find_failed_queries().await;
            if !failures.is_empty() {
                progress.report(&*settings.clock, &WaitFor::WholeAnswer.at(failed(&failures)).advice());
                return Ok(Formation::NotPlanned);
            }
        }

        let time =
            bootstrapper.time_for_plan(&**transport, &*settings.clock, progress, founders.members()).await;
        let Some(time) = time else { return Ok(Formation::NotPlanned) };
        let mut grants_in = settings.bootstrap_wait(founders.members().values());
        if self.init_requests.are_holders_gone() {
            grants_in = Duration::ZERO;
        }
        injected!(FleetSkipsWait => grants_in = Duration::ZERO);

        let fleet = FleetPlan { voters: founders.voters().clone(), grants_in };
        let creator = bootstrapper.clone();
        let created =
            runtime::spawn_blocking(move || creator.create_plan(time, founders.members().clone(), fleet));
        let Some(plan) = created.await.map_err(|_| StartError::Stopped)?? else {
            return Ok(Formation::NotPlanned);
        };
        let within =
            REQUEST_TIMEOUT + settings.timing.reachable_within() * 2 + 2 * slow_link_allowance(&**transport);
        let promises = bootstrapper.collect_promises(&**transport, &*settings.clock, progress, &plan);
        Ok(match runtime::timeout(within, promises).await {
            Ok(true) => Formation::Promised(plan.cluster),
            Ok(false) | Err(runtime::TimedOut) => Formation::Abandoned,
        })
    }

    pub(super) async fn join(&self, cluster: ClusterId) -> Result<Event, StartError> {
        let bootstrapper = self.bootstrapper.clone();
        let stored = runtime::spawn_blocking(move || bootstrapper.join_cluster(cluster)).await;
        Ok(Event::Joined { is_stored: stored.map_err(|_| StartError::Stopped)?? })
    }
}
