//! Finds the [`ClusterHealth`]. Only the leader knows it, so the other members ask the leader.

use std::time::Duration;

use super::{
    context::NodeContext, lessor::Lessor, membership::manager::MembershipManager, requests::router::Router,
};
use crate::{
    rpc::{ClusterHealth, RequestError},
    types::NodeId,
};

/// A new connection with TLS and its first answer take this many round trips.
const ROUND_TRIPS: u32 = 4;

/// The parts of a node that know something about the health.
pub(super) struct HealthReporter<'a> {
    pub(super) context: &'a NodeContext,
    pub(super) router: &'a Router,
    pub(super) lessor: &'a Lessor,
    pub(super) manager: &'a MembershipManager,
}

impl HealthReporter<'_> {
    /// Fails at once without a majority, and after about an election timeout if the leader is silent. Cancel-safe.
    pub(super) async fn report(self, is_forwarded: bool) -> Result<ClusterHealth, RequestError> {
        let NodeContext { settings, live, consensus, lifecycle, .. } = self.context;
        lifecycle.check_serving()?;
        let leadership = consensus.leadership();
        let mut health = match leadership.leader {
            _ if leadership.is_leader => self.at_leader()?,
            Some(leader) if !is_forwarded && consensus.has_quorum() => self.ask(leader).await?,
            _ => return Err(ClusterHealth::unknown()),
        };
        health.expected_voters = health.expected_voters.or(settings.expected_voters());
        let conflict = live.belonging.conflict();
        match conflict {
            Some(other) if other.has_same_origin(self.context.cluster) => health.rival_generation = conflict,
            _ => health.second_cluster = health.second_cluster.or(conflict),
        }
        for warning in live.resolver.query_warnings() {
            if !health.warnings.contains(&warning) {
                health.warnings.push(warning);
            }
        }
        health.is_changing |= !lifecycle.is_running();
        Ok(health)
    }

    fn at_leader(&self) -> Result<ClusterHealth, RequestError> {
        let NodeContext { settings, consensus, .. } = self.context;
        let members = self.manager.list_members()?;
        let mut health = ClusterHealth::of_members(&members, &self.router.status())?;
        // During a change, the cluster also needs a majority of the new voters.
        for voters in consensus.voter_sets() {
            let reachable =
                members.iter().filter(|it| voters.contains(&it.node) && it.is_reachable(&settings.timing));
            let spare = reachable.count().saturating_sub(voters.len() / 2 + 1);
            health.failure_tolerance = health.failure_tolerance.min(spare);
        }
        health.is_changing |= self.manager.may_change_voters();
        health.grants_in = self.grants_in();
        self.manager.add_risks(&mut health, &members);
        Ok(health)
    }

    async fn ask(&self, leader: NodeId) -> Result<ClusterHealth, RequestError> {
        let NodeContext { settings, consensus, transport, .. } = self.context;
        let within = settings.timing.election_timeout_max + ROUND_TRIPS * consensus.round_trip();
        let address = consensus.address_of(leader).ok_or_else(ClusterHealth::unknown)?;
        ClusterHealth::ask(&**transport, &address, true, within).await
    }

    fn grants_in(&self) -> Option<Duration> {
        let NodeContext { settings, live, replica, .. } = self.context;
        let left = live.older_leases.left(settings.clock.now(), replica);
        self.lessor.time_to_bootstrap().max(Some(left).filter(|left| !left.is_zero()))
    }
}
