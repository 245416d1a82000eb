//! The questions of a node without a cluster.

use std::time::Duration;

use futures_util::future::join_all;

use super::Driver;
use crate::{
    agent::{
        forming::{
            belonging::{
                founders::Founders,
                protocol::{Event, Formation},
                reasons::{WaitFor, failed},
            },
            bootstrap::{BootstrapRequest, FleetPlan, REQUEST_TIMEOUT, send_request},
        },
        settings::StartMode,
    },
    config::{ConfigError, ConfigFault},
    error::StartError,
    lease::{slow_link_allowance, try_call_once},
    rpc::Call,
    runtime::{self, injected_bug::injected},
    types::ClusterId,
};

impl Driver {
    pub(super) async fn wait_for_promise(&self) -> Result<Event, StartError> {
        let plan = self.bootstrapper.wait_for_promise().await.ok_or(StartError::Stopped)?;
        Ok(Event::Promised { is_of_founders: plan.fleet.is_none() })
    }

    pub(super) async fn agree(&self) -> Event {
        match self.bootstrapper.agree_on_plan(&*self.transport, &*self.settings.clock, &self.progress).await {
            Ok(_) => Event::Agreed,
            Err(error) => Event::NotAgreed { error, has_promised: self.bootstrapper.plan().is_some() },
        }
    }

    pub(super) async fn form(&self, founders: Founders) -> Result<Formation, StartError> {
        let Self { settings, live, transport, bootstrapper, progress, .. } = self;

        // Only now, because these further queries would be a burden in each round of each agent.
        if let Some(resolver) = live.resolver.as_ref().filter(|_| settings.backends.is_tcp()) {
            let failures = resolver.find_failed_queries().await;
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
        let created = runtime::spawn_blocking(move || {
            creator.create_plan(time, founders.members().clone(), Vec::new(), Some(fleet))
        });
        let plan = match created.await.map_err(|_| StartError::Stopped)? {
            Err(StartError::AlreadyBootstrapped { .. }) => return Ok(Formation::NotPlanned),
            created => created?,
        };
        let within =
            REQUEST_TIMEOUT + settings.timing.reachable_within() * 2 + 2 * slow_link_allowance(&**transport);
        let promises = bootstrapper.collect_promises(&**transport, &*settings.clock, progress, &plan);
        Ok(match runtime::timeout(within, promises).await {
            Ok(Ok(())) => Formation::Promised(plan.cluster),
            Ok(Err(_)) | Err(runtime::TimedOut) => Formation::Abandoned,
        })
    }

    pub(super) async fn ask_status(&self, address: &str) -> Result<Event, StartError> {
        let Self { settings, live, transport, .. } = self;
        // The list may name this agent in another way. Then it would wait for itself.
        let itself = (address, Some(self.node_id));
        if let StartMode::JoinFounders(founders) = &settings.start_mode
            && send_request(&**transport, itself, &BootstrapRequest::Identify, REQUEST_TIMEOUT).await.is_ok()
        {
            let fault =
                ConfigFault::NotAFounder { advertise: live.address.get(), founders: founders.clone() };
            return Err(ConfigError { faults: vec![fault] }.into());
        }
        let answer = try_call_once(&**transport, address, &Call::status(), REQUEST_TIMEOUT).await;
        let has_answered = answer.as_ref().err().is_none_or(|error| error.is_refusal());
        let status =
            answer.map_err(|error| error.reason()).and_then(|it| it.map_err(|error| error.to_string()));
        let has_quorum = status.as_ref().is_ok_and(|status| status.has_quorum && !status.members.is_empty());
        if has_answered && !has_quorum && matches!(settings.start_mode, StartMode::Join(_)) {
            // It may be a load balancer that has chosen an agent without a working cluster, even this one.
            let _ = transport.reconnect(address, REQUEST_TIMEOUT).await;
        }
        Ok(Event::Status(status.map(Box::new)))
    }

    pub(super) async fn ask_contacts(&self) -> Event {
        let mut addresses = self.live.belonging.lock().next_contacts();
        addresses.remove(&self.live.address.get());
        let ask = |address: String| async move {
            let answer = try_call_once(&*self.transport, &address, &Call::status(), REQUEST_TIMEOUT).await;
            (address, answer.ok().and_then(Result::ok))
        };
        let statuses = join_all(addresses.into_iter().map(ask)).await;
        Event::ContactStatuses(Box::new(self.meetings.introduction(None)), statuses)
    }

    pub(super) async fn join(&self, cluster: ClusterId) -> Result<Event, StartError> {
        let bootstrapper = self.bootstrapper.clone();
        let stored = runtime::spawn_blocking(move || bootstrapper.join_cluster(cluster)).await;
        stored.map(Event::Joined).map_err(|_| StartError::Stopped)
    }
}
