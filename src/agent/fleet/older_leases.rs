//! [`OlderLeaseWait`]: a cluster that is told of the leases of an older one accepts no acquire until they have ended.
//!
//! A new cluster waits for one ttl by itself. An older cluster may have had longer ones, or may still run because discovery has
//! hidden it. Its clients and members say so when they meet the new one. The agent that is told passes it on to the other members
//! (`other_clusters.rs`), again and again, so it counts whoever leads.
//!
//! This narrows a gap, and doesn't close it: nobody may meet the new cluster, and what it has granted or queued before stays.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use tokio::sync::Notify;

use crate::{
    agent::settings::AgentSettings,
    rpc::{LeasesSince, OlderLeases},
    runtime::{injected_bug::injected, lock},
    types::{ClusterId, Moment, ceil_ms, limits::TTL_MAX},
};

/// The most older clusters that an agent without a cluster remembers.
const REPORTS_MAX: usize = 16;

/// See the module's documentation. It outlives the nodes of an agent, which brings what it knows into its next cluster.
#[derive(Default)]
pub(crate) struct OlderLeaseWait {
    state: Mutex<State>,
    /// Notified when there is something new to pass on.
    told: Notify,
}

#[derive(Default)]
struct State {
    /// The present cluster, and since when the agent has it. The cluster was formed before that.
    joined: Option<(ClusterId, Moment)>,
    /// The longest ttl of each cluster that the agent was told of while it had none.
    reports: BTreeMap<ClusterId, Duration>,
    until: Moment,
    /// The part of the wait that this agent passes on, and its cause.
    passed_on: Option<(ClusterId, Moment)>,
}

impl OlderLeaseWait {
    /// The agent has this cluster from now on.
    pub(crate) fn enter(&self, settings: &AgentSettings, cluster: ClusterId) {
        let reports = {
            let mut state = lock(&self.state);
            state.joined = Some((cluster, settings.clock.now()));
            std::mem::take(&mut state.reports)
        };
        for (cluster, ttl) in reports {
            self.note(settings, OlderLeases { cluster, ttl, since: LeasesSince::Formation });
        }
    }

    /// The agent has no cluster until the next [`enter`](Self::enter).
    pub(crate) fn exit(&self) {
        lock(&self.state).joined = None;
    }

    /// Notes the leases of another cluster. Earlier generations of the present one are a matter of the disaster recovery.
    pub(crate) fn note(&self, settings: &AgentSettings, leases: OlderLeases) {
        injected!(OlderLeasesIgnored => return);
        let (now, ttl) = (settings.clock.now(), leases.ttl.min(TTL_MAX));
        let mut state = lock(&self.state);
        let Some((cluster, joined_at)) = state.joined else {
            if state.reports.len() < REPORTS_MAX || state.reports.contains_key(&leases.cluster) {
                let longest = state.reports.entry(leases.cluster).or_default();
                *longest = ttl.max(*longest);
            }
            return;
        };
        let since = match leases.since {
            _ if leases.cluster.has_same_origin(cluster) || settings.backends.is_in_process() => return,
            LeasesSince::Formation if ttl <= settings.awaited_ttl() => return,
            LeasesSince::Formation => joined_at,
            LeasesSince::Now | LeasesSince::Forwarded => now,
        };
        let until = since + settings.timing.clock_drift_max.lengthen(ttl);
        if until > now && state.until <= now {
            tracing::warn!(
                older = %leases.cluster,
                wait = ?until.since(now),
                "leases of an older cluster may still be held; this cluster grants nothing until they have ended"
            );
        }
        state.until = state.until.max(until);
        if leases.since != LeasesSince::Forwarded && state.passed_on.is_none_or(|(_, end)| end < until) {
            state.passed_on = Some((leases.cluster, until));
            self.told.notify_one();
        }
    }

    /// How long the cluster still grants nothing.
    pub(crate) fn left(&self, now: Moment) -> Duration {
        lock(&self.state).until.since(now)
    }

    /// What the other members must be told now.
    pub(crate) fn to_pass_on(&self, now: Moment) -> Option<OlderLeases> {
        let (cluster, until) = lock(&self.state).passed_on.filter(|(_, until)| *until > now)?;
        let ttl = Duration::from_millis(ceil_ms(until.since(now)));
        Some(OlderLeases { cluster, ttl, since: LeasesSince::Forwarded })
    }

    /// Waits until [`to_pass_on`](Self::to_pass_on) may have something new. Cancel-safe.
    pub(crate) async fn wait_until_told(&self) {
        self.told.notified().await;
    }
}
