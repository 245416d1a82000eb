//! The settings of an agent, after `builder.rs` has checked them. What changes while the agent runs is in `live_state.rs`.

use std::{sync::Arc, time::Duration};

use super::{
    backends::Backends, fleet::discovery::Discovery, membership::planner::MembershipPolicy, own_name::OwnName,
};
use crate::{
    config::{self, AddressKind, Timing},
    raft::Member,
    runtime::clock::Clock,
    types::{ClusterName, limits::TTL_MAX},
};

/// The time between two copies of a request, in multiples of the longest election timeout.
const ATTEMPT_ELECTIONS: u32 = 2;

/// The value of [`AgentSettings::voters_min`], unless it is set, or a number of agents is expected.
const VOTERS_MIN: usize = 3;

/// The valid settings of an agent.
pub(crate) struct AgentSettings {
    pub(super) name: OwnName,
    pub(super) cluster_name: Option<ClusterName>,
    pub(super) listen: String,
    pub(super) discovery: Arc<Discovery>,
    pub(super) learner_only: bool,
    pub(super) zone: Option<String>,
    pub(super) membership_policy: MembershipPolicy,
    pub(super) leaves_on_stop: bool,
    pub(super) timing: Timing,
    /// The longest ttl that this agent allows in its cluster, and waits for in a new one.
    pub(super) ttl_max: Option<Duration>,
    /// Whether the program vouches that no lease of an earlier cluster is held.
    pub(super) holders_gone: bool,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) backends: Backends,
}

impl AgentSettings {
    /// After this time without an answer, another copy of a request is sent to the leader.
    pub(super) fn attempt_timeout(&self) -> Duration {
        self.timing.election_timeout_max * ATTEMPT_ELECTIONS
    }

    /// Whether a new cluster needn't allow for an earlier one: it is the local cluster, or one for tests.
    pub(super) fn has_no_predecessor(&self) -> bool {
        self.holders_gone || self.backends.is_in_process()
    }

    /// How long a new cluster of these members grants nothing. Clients may still hold leases of the cluster before, in
    /// which any of them may have set the limit. There is no such cluster inside one process.
    pub(super) fn bootstrap_wait<'a>(&self, members: impl IntoIterator<Item = &'a Member>) -> Duration {
        if self.has_no_predecessor() {
            return Duration::ZERO;
        }

        // The largest possible ttl stands for no setting (`fleet/ttl_limit.rs`).
        let voting = members.into_iter().filter(|member| !member.learner_only);
        let limits =
            voting.map(|member| Duration::from_millis(member.ttl_max_ms)).filter(|limit| *limit < TTL_MAX);
        let longest = limits.fold(self.ttl_max.unwrap_or(self.timing.ttl_max_default), Duration::max);
        self.timing.clock_drift_max.lengthen(longest)
    }

    pub(super) fn is_formed_by_command(&self) -> bool {
        self.discovery.expect.is_none()
    }

    /// Whether this address stands for all interfaces of a machine, so that others can't call it.
    pub(super) fn is_unspecified(&self, address: &str) -> bool {
        self.backends.address_kind() == AddressKind::HostAndPort && config::is_unspecified(address)
    }

    /// A voter gives up its vote for a stop with a data directory, or for an odd number of voters, only if this many remain.
    pub(super) fn voters_min(&self) -> usize {
        self.membership_policy.voters_min.or(self.discovery.expect).unwrap_or(VOTERS_MIN)
    }

    /// See [`ClusterHealth::expected_voters`](crate::rpc::ClusterHealth::expected_voters).
    pub(super) fn expected_voters(&self) -> Option<usize> {
        let voters = self
            .discovery
            .expect
            .max(self.membership_policy.voters_min)?
            .min(self.membership_policy.voters_max);
        Some(voters - usize::from(voters.is_multiple_of(2)))
    }
}
