//! Phase 2, for an agent with discovery: is the cluster in its data directory still that of the fleet?
//!
//! The others may have formed a newer one while its members were off. The agent must know that before it votes: with a majority of
//! old directories, the old cluster would grant again. `fleet/other_clusters.rs` has the same rule for a member that runs.

use std::{collections::BTreeSet, time::Duration};

use super::{StartFailure, Startup};
use crate::{
    agent::{
        fleet::{discovery::Discovery, meetings::Round},
        membership::directory_check::DirectoryCheck,
        progress_log::Failures,
    },
    raft::StoppedMember,
    rpc::{KnownCluster, LeasesSince, OlderLeases},
    runtime::{self, injected_bug::injected},
    types::{ClusterId, Token},
};

/// The cluster in a data directory.
pub(super) struct StoredCluster {
    id: ClusterId,
    /// `None` if the member has helped to grant nothing.
    last_token: Option<Token>,
    longest_ttl: Duration,
}

impl StoredCluster {
    /// `None` without discovery, and without a cluster.
    pub(super) fn read(startup: &Startup, check: &DirectoryCheck) -> Result<Option<Self>, StartFailure> {
        let Startup { settings, bootstrapper, meetings, .. } = startup;
        if settings.discovery().is_none() {
            return Ok(None);
        }
        bootstrapper.set_may_forget(!check.has_commands());
        let Some(id) = bootstrapper.cluster() else { return Ok(None) };
        // The cluster may never have been formed, and no majority counts on this member.
        if !check.has_log() {
            return Err(StartFailure::ClusterLost);
        }
        let table =
            StoppedMember::read(&startup.recovered).map_err(|error| startup.unreadable_log(&error))?.table;
        let (last_token, longest_ttl) = (table.last_token(), Duration::from_millis(table.longest_ttl_ms()));
        if let Some(token) = last_token {
            meetings.set_stored_token(token);
        }
        Ok(Some(Self { id, last_token, longest_ttl }))
    }

    /// Whether the member may go on. If not, it has to ask again. Fails if it must give its directory to a new member.
    pub(super) fn judge(
        &self,
        startup: &Startup,
        discovery: &Discovery,
        round: &Round,
    ) -> Result<bool, StartFailure> {
        injected!(OlderClusterGoesOn => return Ok(true));
        let Startup { settings, progress, .. } = startup;
        let related = round.agents.iter().filter(|(_, agent)| discovery.is_shared_with(&agent.discover));
        let clusters = || related.clone().filter_map(|(host, agent)| Some((host, agent.cluster?)));
        let is_newer =
            |it: &KnownCluster| !it.id.has_same_origin(self.id) && it.tokens_above > self.last_token;
        if let Some((_, newer)) = clusters().find(|(_, it)| is_newer(it) && it.has_leader) {
            tracing::error!(
                older = %self.id,
                newer = %newer.id,
                dir = settings.backends.storage_name(),
                "other agents have formed a newer cluster, whose tokens are larger; this agent joins it as a new member, and keeps \
                 the old content of its data directory aside"
            );
            let (cluster, ttl, since) = (self.id, self.longest_ttl, LeasesSince::Formation);
            settings.older_leases.note(settings, OlderLeases { cluster, ttl, since, is_forwarded: false });
            return Err(StartFailure::ClusterLost);
        }
        let newer = clusters().filter(|(_, it)| is_newer(it));
        let newer: Failures =
            newer.map(|(host, it)| (host.clone(), format!("it belongs to cluster {}", it.id))).collect();
        if !newer.is_empty() {
            let wait = "waiting for a leader of a cluster that is newer than the one in this data directory";
            let remedy = "start a majority of its voters; if their data is lost, see `leasehold disaster-recovery --help`";
            progress.report(settings.clock.as_ref(), wait, remedy, &newer);
        }
        Ok(newer.is_empty())
    }

    /// Goes on asking while the agent waits for other members. Returns when it must give its directory to a new member. Cancel-safe.
    pub(super) async fn wait_until_given_up(&self, startup: &Startup, discovery: &Discovery) -> StartFailure {
        loop {
            runtime::sleep(startup.settings.timing.reachable_within()).await;
            let round = startup.meetings.round(discovery, &BTreeSet::new()).await;
            if let Err(failure) = self.judge(startup, discovery, &round) {
                return failure;
            }
            // The cluster never got going, and all others have started over.
            let is_known =
                round.agents.values().any(|agent| agent.cluster.is_some_and(|it| it.id == self.id));
            if self.last_token.is_none() && !is_known && round.silent.is_empty() && !round.agents.is_empty() {
                return StartFailure::ClusterLost;
            }
        }
    }
}
