//! [`RolloutGate`]: whether a rollout may stop the next old replica, because this one has started. Pure.
//!
//! Waiting until the agent is ready would close a circle: a cluster forms only when every listed replica answers, and a replica
//! without an agent leaves the list only when the rollout goes on. Not waiting at all would stop all members before DNS lists a new one.
//! So the gate opens when the agent is ready, or when it finds no working cluster that the rollout could harm. Only a complete list
//! can show that. Hints may miss a cluster, so with them the gate opens only when the agent is ready.
//!
//! It also opens when the agent takes part in a bootstrap: that cluster has no lease to protect, and its wait may last for minutes. A later
//! agent must join first, which it can't during the wait. Otherwise the rollout would stop voters that can't hand their votes over yet.
//!
//! The gate takes no part in any decision about a cluster. A wrong answer costs leases or stalls a rollout, and never gives a name
//! two holders. So it may take silence for the lack of an agent, which a bootstrap must not.
//!
//! Rejected: opening after a fixed time. A release that DNS never lists, or that the cluster refuses, would replace the working one.

use std::{collections::BTreeMap, time::Duration};

use super::{
    Streak,
    kinship::View,
    protocol::{Event, Formation},
    round::{ListKind, Round},
};
use crate::types::Moment;

/// The gate opens when no round has shown a working cluster for this long. That outlasts an election, and several lost answers.
const LEADERLESS_TIME: Duration = Duration::from_secs(10);
/// A host that has refused this agent counts as silent only after this time. That outlasts a restart, but not a crash loop's back-off.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(60);

/// How a listed host has treated the calls of this agent.
#[derive(Clone, Copy, PartialEq)]
enum Reception {
    Accepted,
    Refused { until: Moment },
    Silent,
}

/// It never closes again.
#[derive(Default)]
pub(crate) struct RolloutGate {
    is_open: bool,
    /// The listed hosts that were asked. In a large fleet, one round has only a few of them.
    receptions: BTreeMap<String, Reception>,
    has_met_itself: bool,
    leaderless: Streak,
}

impl RolloutGate {
    pub(crate) fn is_open(&self) -> bool {
        self.is_open
    }

    pub(crate) fn handle_round(&mut self, now: Moment, view: View<'_>) {
        if self.is_open {
            return;
        }
        self.note_receptions(now, view.round);

        let is_leaderless = !self.may_have_working_cluster(view);
        if self.leaderless.update(now, is_leaderless) >= LEADERLESS_TIME {
            self.open();
        }
    }

    /// Only a promise of this process counts. The cluster of a stored promise may have granted leases since.
    pub(super) fn note_bootstrap(&mut self, list: ListKind, event: &Event) {
        let takes_part = matches!(event, Event::Promised | Event::Formed(Formation::Promised(_)));

        // Hints may have missed a working cluster.
        if takes_part && list != ListKind::Hints {
            self.open();
        }
    }

    pub(super) fn open(&mut self) {
        *self = Self { is_open: true, ..Self::default() };
    }

    fn note_receptions(&mut self, now: Moment, round: &Round) {
        self.has_met_itself |= round.has_met_itself();
        for host in round.agents.keys().chain(&round.own_hosts) {
            self.receptions.insert(host.clone(), Reception::Accepted);
        }
        for host in &round.refusing {
            self.receptions.insert(host.clone(), Reception::Refused { until: now + REFUSAL_LIFETIME });
        }

        // An agent that has refused this one will do so again after its restart.
        for host in round.silent.keys() {
            let reception = self.receptions.entry(host.clone()).or_insert(Reception::Silent);
            if matches!(*reception, Reception::Refused { until } if until <= now) {
                *reception = Reception::Silent;
            }
        }
        self.receptions.retain(|host, _| round.listing.hosts.contains(host));
    }

    fn may_have_working_cluster(&self, View { own, round }: View<'_>) -> bool {
        // Hints may lack any member. So may an answer of DNS that is older than this agent, or is for a wrong name.
        let awaits_listing = !self.has_met_itself && !own.member.learner_only;
        if !round.listing.is_complete() || !round.listing.failures.is_empty() || awaits_listing {
            return true;
        }

        let mut clusters = round.agents.values().chain([own]).filter_map(|agent| agent.cluster);
        if clusters.any(|cluster| cluster.has_leader) {
            return true;
        }

        // With the shipped update strategy, the old replicas are at least half of the list, so a majority includes one of them.
        let majority = round.listing.hosts.len() / 2 + 1;
        if self.receptions.len() < majority {
            return true;
        }

        // A refusal doesn't tell whether that agent has a cluster, and it is mutual. So the numbers decide: the few replicas of a
        // refused release must not hold up the return to the good one.
        let is_refused = self.receptions.values().any(|it| matches!(it, Reception::Refused { .. }));
        let accepting = self.receptions.values().filter(|it| **it == Reception::Accepted).count();
        is_refused && accepting < majority
    }
}
