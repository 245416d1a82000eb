//! Phase 2, first part: an agent with discovery finds its own address, by meeting its own node id.
//!
//! It waits until it is listed. If agents that discovery hides could vote, the listed ones could form a second cluster beside them.
//!
//! It also gives up the cluster in its data directory, if that never got going, or if the others have formed a newer one while its
//! members were off. That must happen before it votes: with a majority of old directories, the old cluster would grant again.

use std::{collections::BTreeSet, sync::Arc};

use super::{StartFailure, Startup, discover::pause_after};
use crate::{
    agent::{
        fleet::{discovery::Discovery, meetings::Round},
        membership::directory_check::DirectoryCheck,
        requests::server::AgentServer,
    },
    config,
    error::StartError,
    raft::StoppedMember,
    runtime::injected_bug::injected,
};

pub(super) async fn run(
    startup: &Startup,
    server: &Arc<AgentServer>,
    check: &DirectoryCheck,
) -> Result<(), StartFailure> {
    let Startup { settings, transport, bootstrapper, meetings, progress, .. } = startup;
    let Some(discovery) = settings.discovery() else { return Ok(()) };
    if !check.has_commands() {
        // The cluster may never have been formed, and the others may have given it up. This member has helped to grant nothing.
        if bootstrapper.cluster().is_some() {
            return Err(StartFailure::ClusterLost);
        }
        bootstrapper.set_may_forget(true);
    }
    transport.serve(server.clone());
    loop {
        let mut round = meetings.round(discovery, &BTreeSet::new()).await;
        if is_replaced(startup, discovery, &round)? {
            return Err(StartFailure::ClusterLost);
        }
        if round.has_met_itself || settings.learner_only && !config::is_unspecified(&settings.address.get()) {
            return Ok(());
        }
        let others =
            round.agents.iter().map(|(host, agent)| (host.clone(), format!("it is {}", agent.member.agent)));
        let mut failures = std::mem::take(&mut round.listing.failures);
        failures.extend(others.chain(round.silent.clone()));
        let wait = format!(
            "waiting until {} lists this agent, which listens on {}",
            discovery.names.join(","),
            settings.listen
        );
        let remedy = "the name must list agents that aren't ready yet, each with its own address (in Kubernetes: a headless service \
                      with publishNotReadyAddresses); an agent that is never listed needs --learner-only and --advertise";
        progress.report(settings.clock.as_ref(), &wait, remedy, &failures);
        pause_after(&round).await;
    }
}

/// Whether the listed agents have a newer cluster than the data directory. `fleet/other_clusters.rs` has the same rule for a member
/// that runs.
fn is_replaced(startup: &Startup, discovery: &Discovery, round: &Round) -> Result<bool, StartError> {
    injected!(OlderClusterGoesOn => return Ok(false));
    let Some(own) = startup.bootstrapper.cluster() else { return Ok(false) };
    let related = round.agents.values().filter(|agent| discovery.is_shared_with(&agent.discover));
    let others =
        related.filter_map(|agent| agent.cluster).filter(|it| it.has_leader && !it.id.has_same_origin(own));
    let Some((theirs, newer)) = others.filter_map(|it| Some((it.tokens_above?, it.id))).max() else {
        return Ok(false);
    };
    let stored = StoppedMember::read(&startup.recovered).map_err(|error| startup.unreadable_log(&error))?;
    let is_older = stored.table.last_token().is_none_or(|ours| ours < theirs);
    if is_older {
        tracing::error!(
            older = %own,
            %newer,
            dir = startup.settings.backends.storage_name(),
            "other agents have formed a newer cluster, whose tokens are larger; this agent joins it as a new member, and keeps the \
             old content of its data directory aside"
        );
    }
    Ok(is_older)
}
