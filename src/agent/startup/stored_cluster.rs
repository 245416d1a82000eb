//! Phase 2, for an agent with discovery: is the cluster in its data directory still that of the fleet?
//!
//! The others may have formed a newer one while its members were off. The agent must know that before it votes: with a majority of
//! old directories, the old cluster would grant again. `fleet/belonging.rs` decides.

use std::time::Duration;

use super::{StartFailure, Startup};
use crate::{
    agent::{
        fleet::{
            belonging::{self, Decision, Evidence, Loss, OwnCluster, Wait},
            discovery::Discovery,
            kinship::View,
            meetings::Round,
        },
        membership::directory_check::DirectoryCheck,
    },
    raft::StoppedMember,
    rpc::{LeasesSince, OlderLeases},
    runtime,
};

/// The cluster in a data directory.
pub(super) struct StoredCluster {
    cluster: OwnCluster,
    longest_ttl: Duration,
}

impl StoredCluster {
    /// `None` without discovery, and without a cluster.
    pub(super) fn read(startup: &Startup, check: &DirectoryCheck) -> Result<Option<Self>, StartFailure> {
        let Startup { settings, bootstrapper, meetings, .. } = startup;
        let Some(discovery) = settings.discovery() else { return Ok(None) };
        bootstrapper.set_may_forget(!check.has_commands());
        let Some(id) = bootstrapper.cluster() else { return Ok(None) };
        // The cluster may never have been formed, and no majority counts on this member.
        if !check.has_log() {
            return Err(StartFailure::ClusterLost(Loss::NeverFormed));
        }
        let StoppedMember { table, members, .. } =
            StoppedMember::read(&startup.recovered).map_err(|error| startup.unreadable_log(&error))?;
        discovery.contacts.remember(None, members.into_values().map(|(member, _)| member.addr));
        let (last_token, longest_ttl) = (table.last_token(), Duration::from_millis(table.longest_ttl_ms()));
        settings.seen_token.note(last_token);
        if let Some(token) = last_token {
            meetings.set_stored_token(token);
        }
        Ok(Some(Self { cluster: OwnCluster { id, last_token }, longest_ttl }))
    }

    /// Whether the member may go on. If not, it has to ask again. Fails if it must give its directory to a new member.
    pub(super) fn judge(
        &self,
        startup: &Startup,
        round: &Round,
        has_waited: bool,
    ) -> Result<bool, StartFailure> {
        let Startup { settings, progress, meetings, .. } = startup;
        let view = View { own: &meetings.introduction(None), round };
        match belonging::decide(&Evidence::Stored { view, cluster: self.cluster, has_waited }) {
            Decision::GiveUp(loss @ Loss::Replaced(_)) => {
                tracing::error!(
                    older = %self.cluster.id,
                    dir = settings.backends.storage_name(),
                    "{loss}; this agent joins it as a new member, and keeps the old content of its data directory aside"
                );
                let (cluster, ttl, since) = (self.cluster.id, self.longest_ttl, LeasesSince::Formation);
                settings
                    .older_leases
                    .note(settings, OlderLeases { cluster, ttl, since, is_forwarded: false });
                Err(StartFailure::ClusterLost(loss))
            }
            Decision::GiveUp(loss) => Err(StartFailure::ClusterLost(loss)),
            Decision::Wait(Wait { what, remedy, failures }) => {
                progress.report(settings.clock.as_ref(), &what, &remedy, &failures);
                Ok(false)
            }
            decision => Ok(decision == Decision::Continue),
        }
    }

    /// Goes on asking while the agent waits for other members. Returns when it must give its directory to a new member. Cancel-safe.
    pub(super) async fn wait_until_given_up(&self, startup: &Startup, discovery: &Discovery) -> StartFailure {
        loop {
            runtime::sleep(startup.settings.timing.reachable_within()).await;
            let round = startup.meetings.round(discovery).await;
            if let Err(failure) = self.judge(startup, &round, true) {
                return failure;
            }
        }
    }
}
