//! Phase 2, first part: an agent with discovery finds its own address, by meeting its own node id.
//!
//! It waits until it is listed. If agents that discovery hides could vote, the listed ones could form a second cluster beside them. Hints
//! form no cluster, so they needn't list it.

use std::sync::Arc;

use super::{StartFailure, Startup, discover::pause_after, stored_cluster::StoredCluster};
use crate::agent::{
    membership::address_check::BEHIND_NAT, progress_log::Failures, requests::server::AgentServer,
};

pub(super) async fn run(
    startup: &Startup,
    server: &Arc<AgentServer>,
    stored: Option<&StoredCluster>,
) -> Result<(), StartFailure> {
    let Startup { settings, transport, meetings, progress, .. } = startup;
    let Some(discovery) = settings.discovery() else { return Ok(()) };
    transport.serve(server.clone());
    loop {
        let answer_time = meetings.measured_answer_time();
        let mut round = meetings.round(discovery).await;
        // Members of a newer cluster may have been silent only because the round didn't know their slow links yet.
        if stored.is_some()
            && !(round.silent.is_empty() && round.useless_hints.is_empty())
            && meetings.measured_answer_time() > 2 * answer_time
        {
            continue;
        }
        let may_go_on = stored.map_or(Ok(true), |stored| stored.judge(startup, &round, false))?;
        let needs_no_listing = settings.learner_only || round.listing.has_only_hints;
        if round.has_met_itself() || needs_no_listing && !settings.is_unspecified(&settings.address.get()) {
            if may_go_on {
                return Ok(());
            }
        } else if round.listing.has_only_hints {
            let wait = format!(
                "waiting for a route to a peer, which shows the address of this agent; it listens on {}",
                settings.listen
            );
            let remedy = "connect this machine to a network, or give the agent its address (--advertise, AgentBuilder::advertise)";
            progress.report(
                settings.clock.as_ref(),
                &wait,
                remedy,
                &Failures::from_iter(settings.lan_failure()),
            );
        } else {
            let others = round
                .agents
                .iter()
                .map(|(host, agent)| (host.clone(), format!("it is {}", agent.member.agent)));
            let mut failures = std::mem::take(&mut round.listing.failures);
            failures.extend(others.chain(round.silent.clone()));
            let (names, listen) = (discovery.describe(), &settings.listen);
            let wait = format!("waiting until {names} lists this agent, which listens on {listen}");
            let remedy = format!(
                "the name must list agents that aren't ready yet, each with its own address (in Kubernetes: a headless \
                          service with publishNotReadyAddresses); an agent that is never listed needs --learner-only and --advertise; {BEHIND_NAT}"
            );
            progress.report(settings.clock.as_ref(), &wait, &remedy, &failures);
        }
        pause_after(&round).await;
    }
}
