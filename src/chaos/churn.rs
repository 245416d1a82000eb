//! Limits which agents may leave or lose their disks, so that no acknowledged data is lost.
//!
//! # The rule
//!
//! An agent that lost its disk, or has an old copy of it, comes back as a new member. Its old member never votes again. So acknowledged data
//! survives only if a majority of the voters keep their disks, and a cluster that loses a majority of them can't
//! continue. Therefore **at most one voter is without its disk at any time**, and then there are at least three voters:
//!
//! - A disk is only wiped if a leader is certain of the voters ([`Agent::settled_voters`](crate::Agent)). An agent that
//!   was paused a moment ago is not asked, because it may not know yet that it is no longer the leader.
//! - No voter has lost its disk already.
//! - The disk of a voter is only wiped if there are at least three voters. Two of them can still commit, and the leader
//!   does not reduce the voters to two while one of them is silent.
//! - The last change was at least [`MIN_INTERVAL`] ago, and no agent is leaving. The leader takes a member for alive
//!   for a second after its disk was wiped. If another one left at that moment, the wiped one could become one of two
//!   voters.
//! - If a founder loses its disk, two other founders must have data. Founders that have *all* lost their data found a
//!   new cluster, as soon as no other listed agent knows the old one.
//!
//! The same rule applies to agents that leave, because they reduce the number of voters.

use std::{cell::Cell, collections::BTreeSet, time::Duration};

use super::sim::Sim;
use crate::types::NodeId;

/// The minimum time between two agents that leave or lose their disks.
const MIN_INTERVAL: Duration = Duration::from_secs(4);
/// An agent that was paused is not asked for the voters for this time.
const CATCH_UP_TIME: Duration = Duration::from_secs(4);
const VOTERS_MIN: usize = 3;
const OTHER_FOUNDERS_MIN: usize = 2;

/// Allows or refuses faults that change the membership.
#[derive(Default)]
pub(super) struct Churn {
    /// When an agent last lost its disk or ended to leave.
    last_change: Cell<Option<Duration>>,
    /// The number of agents that are leaving.
    leaving: Cell<u32>,
}

impl Churn {
    /// The voters, if the rule allows a change now.
    fn voters(&self, sim: &Sim) -> Option<BTreeSet<NodeId>> {
        let now = sim.now();
        if self.leaving.get() > 0 || self.last_change.get().is_some_and(|last| now < last + MIN_INTERVAL) {
            return None;
        }
        let was_paused: BTreeSet<usize> = sim.recorder().write(|history| {
            let was_paused = |agent: &usize| {
                history.faults.iter().any(|fault| fault.pauses(*agent) && now < fault.until + CATCH_UP_TIME)
            };
            (0..history.agents).filter(was_paused).collect()
        });
        let asked = (0..sim.agents()).filter(|agent| !was_paused.contains(agent));
        let mut answers = asked.filter_map(|agent| sim.settled_voters(agent));
        let voters = answers.next()?;
        let agree = answers.all(|other| other == voters);
        (agree && voters.is_disjoint(&sim.cluster().without_data())).then_some(voters)
    }

    /// Whether the agent may lose its disk now. If so, the caller must wipe it.
    pub(super) fn lose_disk(&self, sim: &Sim, agent: usize) -> bool {
        let Some(voters) = self.voters(sim) else { return false };
        let votes = sim.cluster().node(agent).is_some_and(|node| voters.contains(&node));
        let is_founder = agent < sim.founders();
        let is_allowed = (!votes || voters.len() >= VOTERS_MIN)
            && (!is_founder || sim.cluster().other_founders_with_data(agent) >= OTHER_FOUNDERS_MIN);
        if is_allowed {
            self.last_change.set(Some(sim.now()));
        }
        is_allowed
    }

    /// Whether an agent may leave now. If so, the caller must call [`end_leaving`](Self::end_leaving) afterwards.
    pub(super) fn start_leaving(&self, sim: &Sim) -> bool {
        let is_allowed = self.voters(sim).is_some();
        if is_allowed {
            self.leaving.set(self.leaving.get() + 1);
        }
        is_allowed
    }

    /// The agent left, failed to leave, or its process ended.
    pub(super) fn end_leaving(&self, sim: &Sim) {
        self.leaving.set(self.leaving.get().saturating_sub(1));
        self.last_change.set(Some(sim.now()));
    }
}
