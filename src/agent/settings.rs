//! The settings of an agent, after `builder.rs` has checked them.

use std::{sync::Arc, time::Duration};

use super::{backends::Backends, membership::planner::MembershipPolicy};
use crate::{
    config::Timing,
    lease::Renewer,
    runtime::clock::Clock,
    types::{AgentName, limits::TTL_MAX},
};

/// The timeout of an expiry, and of one attempt at a request, in multiples of the longest election timeout.
const ATTEMPT_ELECTIONS: u32 = 2;

/// The valid settings of an agent.
pub(crate) struct AgentSettings {
    pub(super) name: AgentName,
    pub(super) listen: String,
    /// The address at which the others reach this agent.
    pub(super) address: String,
    pub(super) start_mode: StartMode,
    /// The founders that the cluster may be formed without.
    pub(super) missing_founders: Vec<String>,
    pub(super) learner_only: bool,
    pub(super) membership_policy: MembershipPolicy,
    pub(super) fixed_membership: bool,
    pub(super) timing: Timing,
    pub(super) clock: Arc<dyn Clock>,
    /// All nodes of the agent share it, one after the other.
    pub(super) renewer: Arc<Renewer>,
    pub(super) backends: Backends,
}

impl AgentSettings {
    /// The timeout of one attempt to ask the leader, and of a proposed expiry.
    pub(super) fn attempt_timeout(&self) -> Duration {
        self.timing.election_timeout_max * ATTEMPT_ELECTIONS
    }

    /// The longest ttl of a lease while a majority of the voters has no data directory. There is no limit inside one
    /// process, because its clusters end with it.
    pub(super) fn memory_ttl_max(&self) -> Duration {
        if self.backends.is_in_process() { TTL_MAX } else { self.timing.memory_ttl_max }
    }

    /// How long a new cluster grants nothing. Its founders may have lost their data, and clients may still hold leases of the
    /// cluster before. There is none inside one process.
    pub(super) fn wait_for_older_leases(&self) -> Duration {
        if self.backends.is_in_process() {
            Duration::ZERO
        } else {
            self.timing.clock_drift_max.lengthen(self.timing.memory_ttl_max)
        }
    }
}

/// How an agent finds its cluster at the first start. Contains addresses.
pub(crate) enum StartMode {
    /// Forms a new cluster with these founders. The agent is one of them.
    Bootstrap(Vec<String>),
    /// Joins the cluster of these members.
    Join(Vec<String>),
}

impl StartMode {
    /// The other agents in the settings, and this agent if it is a founder.
    pub(super) fn addresses(&self) -> &[String] {
        let (Self::Bootstrap(addresses) | Self::Join(addresses)) = self;
        addresses
    }
}
