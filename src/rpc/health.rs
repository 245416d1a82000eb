//! [`ClusterHealth`]: whether a cluster grants, and how many failures it survives. It is public, and part of the wire format.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::{MemberReport, MemberRole, RequestError, StatusReport};
use crate::types::{ClusterId, NodeId, limits::CAUGHT_UP_LAG_MAX};

/// How safe a cluster is, according to a leader that has a majority.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterHealth {
    /// How many more voters can fail at once, before the cluster loses its majority. Learners don't count.
    pub failure_tolerance: usize,
    /// The number of voters.
    pub voters: usize,
    /// How many of them answered the leader a moment ago, with a disk that works.
    pub reachable_voters: usize,
    /// How many of those have caught up with the leader's log.
    pub caught_up_voters: usize,
    /// The number of voters that the settings imply: the larger of `expect` and `voters_min`, at most `voters_max`, and rounded down to
    /// an odd number. `None` if neither is set.
    pub expected_voters: Option<usize>,
    /// Whether a change of the voters is under way or may be due: also while the leader is new, a member stops, or the asked agent starts.
    pub is_changing: bool,
    /// For how long the cluster still grants nothing, because it waits for the leases of an older one. `None` if it grants.
    pub grants_in: Option<Duration>,
    /// Another generation of this cluster that has a quorum too, after a disaster recovery. A name can have a holder in each, until an
    /// operator stops one of them.
    pub rival_generation: Option<ClusterId>,
    /// Another working cluster of this fleet. The lists of the two lack each other, so neither replaces the other.
    pub second_cluster: Option<ClusterId>,
    /// Whether the reachable voters keep a quorum without any one [zone](crate::AgentBuilder::zone). It is true only if they all have
    /// labels. `None` if that is unknown, as during a change, and if the members are in one zone. Not serialized.
    #[serde(skip)]
    pub survives_zone_loss: Option<bool>,
    /// The zone of each member that has told it to the leader: its label, or else the host of its address. Not serialized.
    #[serde(skip)]
    pub zones: BTreeMap<NodeId, String>,
    /// The zones with reachable voters, and their votes. Empty if the zones are unknown, and during a change. Not serialized.
    #[serde(skip)]
    pub zone_votes: BTreeMap<String, usize>,
    /// The warnings about zones and the name service, with their remedies.
    #[serde(skip)]
    pub(crate) warnings: Vec<String>,
}

impl ClusterHealth {
    /// The [failure tolerance](Self::failure_tolerance) with all expected voters, or with all present ones if no number is expected.
    #[must_use]
    pub fn expected_failure_tolerance(&self) -> usize {
        self.expected_voters.unwrap_or(self.voters).saturating_sub(1) / 2
    }

    /// The warnings about zones, the name service and other clusters, with their remedies. They are for people, and may change.
    #[must_use]
    pub fn all_warnings(&self) -> Vec<String> {
        let mut warnings = self.warnings.clone();
        if let Some(cluster) = self.second_cluster {
            warnings.push(format!(
                "a second cluster ({cluster}) shares an address with this one; stop the agents of one of the two, and start them \
                 without their data, and with the list of the other"
            ));
        }
        if let Some(cluster) = self.rival_generation {
            warnings.push(format!(
                "a second cluster ({cluster}) has a quorum too, after a disaster recovery; stop the agents of one of the two"
            ));
        }
        warnings
    }

    /// What the leader's list of members and the status of an agent show. Every release has these two.
    pub(crate) fn of_members(members: &[MemberReport], status: &StatusReport) -> Result<Self, RequestError> {
        let voters = || members.iter().filter(|member| member.role != MemberRole::Learner);
        let reachable = || voters().filter(|voter| voter.is_reachable(&status.timing));
        let spare = reachable().count().checked_sub(voters().count() / 2 + 1);
        // During a change, the list has the old voters, and the status also the new ones.
        let latest: BTreeSet<NodeId> =
            status.members.iter().filter(|it| it.voter).map(|it| it.node).collect();
        Ok(Self {
            failure_tolerance: spare.filter(|_| status.has_quorum).ok_or_else(Self::unknown)?,
            voters: voters().count(),
            reachable_voters: reachable().count(),
            caught_up_voters: reachable()
                .filter(|it| it.log_index > 0 && it.behind <= CAUGHT_UP_LAG_MAX)
                .count(),
            expected_voters: None,
            is_changing: latest != voters().map(|voter| voter.node).collect(),
            grants_in: None,
            rival_generation: None,
            second_cluster: None,
            survives_zone_loss: None,
            zones: BTreeMap::new(),
            zone_votes: BTreeMap::new(),
            warnings: Vec::new(),
        })
    }

    /// The answer of an agent without a majority. The cluster may work without that agent.
    pub(crate) fn unknown() -> RequestError {
        RequestError::Unavailable(
            "the agent has no contact to a majority of the voters with working disks".into(),
        )
    }
}
