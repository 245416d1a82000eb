//! [`OlderLeaseWait`]: a cluster that is told of the leases of an older one accepts no acquire until they have ended.
//!
//! A new cluster waits for one ttl by itself. An older cluster may have had longer ones, or may still run because discovery has
//! hidden it. Its clients and members say so when they meet the new one. The agent that is told passes it on to the other members
//! ([`pass_on`]), again and again, so it counts whoever leads.
//!
//! The wait is not replicated. Rejected: a pause in the lease table, because the report may come before the cluster has a log.
//!
//! An agent knows only since when it has its cluster, which is later than the formation. So a report that comes weeks later would
//! hold back a cluster whose leader has just restarted. The tokens show by the wall clock that such a cluster is old enough.
//!
//! That compares the wall clock of this agent with those of the founders (`first_token.rs`). The assumption is that this one is ahead
//! by at most [`WALL_CLOCK_MARGIN`]. If it is by more, the wait is shorter by the rest. A founder that has run since the formation
//! needs no wall clock.
//!
//! This narrows a gap, and doesn't close it: nobody may meet the new cluster, and what it has granted or queued before stays.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use tokio::sync::Notify;

use crate::{
    agent::{context::NodeContext, settings::AgentSettings},
    lease::call_once,
    raft::Replica,
    rpc::{Call, LeasesSince, OlderLeases},
    runtime::{self, clock, injected_bug::injected, lock},
    types::{
        ClusterId, Moment, NodeId, Token, ceil_ms,
        limits::{FOUNDERS_MAX, TTL_MAX},
        map_of,
    },
};

/// The most older clusters that an agent without a cluster remembers.
const REPORTS_MAX: usize = 16;
/// How much the wall clocks of two agents may differ, before a report is taken for too late.
const WALL_CLOCK_MARGIN: Duration = Duration::from_secs(10);

/// See the module's documentation. It outlives the nodes of an agent, which brings what it knows into its next cluster.
#[derive(Default)]
pub(crate) struct OlderLeaseWait {
    state: Mutex<State>,
    /// Notified when there is something new to pass on.
    told: Notify,
}

#[derive(Default)]
struct State {
    /// The present cluster, and since when the agent has it.
    joined: Option<(ClusterId, Moment)>,
    /// Whether that was at the formation of the cluster.
    has_seen_formation: bool,
    /// The longest ttl of each cluster that the agent was told of while it had none.
    reports: BTreeMap<ClusterId, Duration>,
    /// The report that lasts longest, and its end: at most one of each kind, forwarded or not.
    waits: Vec<(OlderLeases, Moment)>,
}

impl State {
    fn has_wait(&self, now: Moment) -> bool {
        self.waits.iter().any(|(_, until)| *until > now)
    }

    /// Keeps a report for the agent's next cluster, if there is room.
    fn keep_report(&mut self, leases: &OlderLeases) {
        if self.reports.len() < REPORTS_MAX || self.reports.contains_key(&leases.cluster) {
            let longest = self.reports.entry(leases.cluster).or_default();
            *longest = leases.ttl.max(*longest);
        }
    }

    /// Replaces the wait of the same kind, unless that lasts as long. Returns whether it did.
    fn extend_wait(&mut self, leases: OlderLeases, until: Moment) -> bool {
        let is_same_kind =
            |other: &OlderLeases| other.since == leases.since && other.is_forwarded == leases.is_forwarded;
        if self.waits.iter().any(|(other, end)| is_same_kind(other) && *end >= until) {
            return false;
        }

        self.waits.retain(|(other, _)| !is_same_kind(other));
        self.waits.push((leases, until));
        true
    }
}

/// Whether this cluster waits for these leases.
fn holds_back(leases: &OlderLeases, cluster: ClusterId) -> bool {
    // Nobody has vouched for the end of an unrelated cluster's leases.
    if !leases.cluster.has_same_origin(cluster) {
        return true;
    }

    // The operator of a disaster recovery has vouched for the leases from before it, unless the earlier generation has gone on.
    leases.cluster.is_earlier_generation(cluster) && leases.since == LeasesSince::Now
}

/// Whether the tokens show by the wall clock that the cluster was formed more than this time ago.
fn is_cluster_older_than(age: Duration, replica: &Replica) -> bool {
    let began_ms = clock::wall_unix_ms().saturating_sub(ceil_ms(age + WALL_CLOCK_MARGIN));
    replica.read().table().last_token().is_some_and(|token| token < Token::floor_at(began_ms))
}

impl OlderLeaseWait {
    /// The agent has this cluster from now on.
    pub(crate) fn enter(&self, settings: &AgentSettings, cluster: ClusterId) {
        let reports = {
            let mut state = lock(&self.state);
            state.joined = Some((cluster, settings.clock.now()));
            state.has_seen_formation = false;
            state.waits.retain(|(leases, _)| holds_back(leases, cluster));
            std::mem::take(&mut state.reports)
        };
        for (cluster, ttl) in reports {
            self.note(
                settings,
                OlderLeases { cluster, ttl, since: LeasesSince::Formation, is_forwarded: false },
            );
        }
    }

    /// The cluster that the agent has entered is being formed now.
    pub(crate) fn note_formation(&self) {
        lock(&self.state).has_seen_formation = true;
    }

    /// The agent has no cluster until the next [`enter`](Self::enter).
    pub(crate) fn exit(&self) {
        lock(&self.state).joined = None;
    }

    /// Notes the leases of another cluster.
    pub(crate) fn note(&self, settings: &AgentSettings, leases: OlderLeases) {
        injected!(OlderLeasesIgnored => return);
        let leases = OlderLeases { ttl: leases.ttl.min(TTL_MAX), ..leases };
        let mut state = lock(&self.state);
        if state.joined.is_none() {
            state.keep_report(&leases);
        }

        // A cluster inside one process has no predecessor whose holders could still run.
        if settings.backends.is_in_process() {
            return;
        }
        if let Some((cluster, _)) = state.joined
            && !holds_back(&leases, cluster)
        {
            return;
        }

        let since = match (leases.since, state.joined) {
            // `enter` notes the kept report again.
            (LeasesSince::Formation, None) => return,
            // The agent got its cluster at the formation or later, so this wait is long enough.
            (LeasesSince::Formation, Some((_, joined_at))) => joined_at,
            (LeasesSince::Now, _) => settings.clock.now(),
        };
        let until = since + settings.timing.clock_drift_max.lengthen(leases.ttl);

        // Hundreds of members may forward their reports, so only the first one is urgent.
        let is_urgent = !leases.is_forwarded || !state.has_wait(settings.clock.now());
        if state.extend_wait(leases, until) && is_urgent {
            self.told.notify_one();
        }
    }

    /// The reports that hold the cluster back now, each with the time that it still does.
    fn active(&self, now: Moment, replica: &Replica) -> Vec<(OlderLeases, Duration)> {
        let state = lock(&self.state);
        let waits: Vec<_> = state.waits.iter().filter(|(_, until)| *until > now).copied().collect();
        let has_seen_formation = state.has_seen_formation;
        drop(state);

        let mut active = Vec::new();
        for (leases, until) in waits {
            // Such a wait counts from when this agent got its cluster, which may be weeks after the formation.
            let may_be_too_long = leases.since == LeasesSince::Formation && !has_seen_formation;
            if may_be_too_long && is_cluster_older_than(leases.ttl, replica) {
                continue;
            }
            active.push((leases, until.since(now)));
        }
        active
    }

    /// How long the cluster still grants nothing.
    pub(crate) fn left(&self, now: Moment, replica: &Replica) -> Duration {
        self.active(now, replica).into_iter().map(|(_, left)| left).max().unwrap_or_default()
    }

    /// What the other members must be told now.
    pub(crate) fn to_pass_on(
        &self,
        now: Moment,
        replica: &Replica,
        with_forwarded: bool,
    ) -> Vec<OlderLeases> {
        let forward = |(leases, left): (OlderLeases, Duration)| {
            let ttl = if leases.since == LeasesSince::Now { left } else { leases.ttl };
            OlderLeases { ttl, is_forwarded: true, ..leases }
        };
        self.active(now, replica)
            .into_iter()
            .filter(|(leases, _)| with_forwarded || !leases.is_forwarded)
            .map(forward)
            .collect()
    }

    /// Waits until [`to_pass_on`](Self::to_pass_on) may have something new. Cancel-safe.
    pub(crate) async fn wait_until_told(&self) {
        self.told.notified().await;
    }
}

/// The addresses to which this agent passes a report on.
async fn recipients(context: &NodeContext) -> Vec<String> {
    let members = context.consensus.membership().members;
    let has_log = !members.is_empty();
    let mut all: Vec<String> = members.into_values().map(|seat| seat.member.addr).collect();
    if !has_log {
        all = context.live.known_addresses();
    }

    // Every survivor of a lost cluster brings a report, so in a large fleet all would call all. Only a voter can lead.
    if all.len() > FOUNDERS_MAX {
        let mut voters = find_voters(context).await;
        let knows_voters = !voters.is_empty();
        let own_as_voter = voters.remove(&context.node_id);

        // A voter tells all members. Until it has a log, its cluster is new, and has no other members than the voters.
        let tells_learners = own_as_voter.is_some() && has_log;
        if knows_voters && !tells_learners {
            return voters.into_values().collect();
        }

        // A leader that told itself would prolong its wait each time.
        let own_address = context.live.address.get();
        all.retain(|address| *address != own_address && own_as_voter.as_ref() != Some(address));
    }
    all
}

/// The addresses of the voters. Empty if this agent can't find them out.
async fn find_voters(context: &NodeContext) -> BTreeMap<NodeId, String> {
    let members = context.consensus.membership().members;
    if !members.is_empty() {
        let voters = members.into_iter().filter(|(_, seat)| seat.is_voter);
        return map_of(voters.map(|(node, seat)| (node, seat.member.addr)));
    }

    let planned = context.meetings.planned_voters();
    if !planned.is_empty() {
        return map_of(planned.into_iter().map(|(node, voter)| (node, voter.addr)));
    }

    // An agent that joins gets no log during the wait of a new cluster.
    let met = context.live.belonging.met_members(context.cluster);
    let Some((host, _)) = met.into_iter().find(|(_, agent)| agent.has_leader()) else {
        return BTreeMap::new();
    };
    match call_once(&*context.transport, &host, &Call::status(), context.settings.timing.election_timeout_min)
        .await
    {
        Ok(status) if status.has_quorum => {
            let voters = status.members.into_iter().filter(|member| member.voter);
            map_of(voters.map(|voter| (voter.node, voter.address)))
        }
        _ => BTreeMap::new(),
    }
}

/// Tells the other members of older leases, as long as they last. Runs until it is dropped.
pub(crate) async fn pass_on(context: NodeContext) {
    let AgentSettings { clock, timing, .. } = &*context.settings;
    let older_leases = &context.live.older_leases;
    let mut has_warned = false;
    loop {
        // In a large fleet, a learner tells only the voters. The leader tells the rest, because each of them may lead later.
        let leads_large_fleet =
            context.consensus.has_recent_quorum_ack() && context.consensus.count_members() > FOUNDERS_MAX;
        let reports = older_leases.to_pass_on(clock.now(), &context.replica, leads_large_fleet);
        let Some(OlderLeases { cluster, ttl, .. }) = reports.iter().max_by_key(|leases| leases.ttl) else {
            has_warned = false;
            // This agent may become that leader while a forwarded wait lasts.
            let has_wait = lock(&older_leases.state).has_wait(clock.now());
            if has_wait {
                runtime::select2(older_leases.wait_until_told(), runtime::sleep(timing.election_timeout_max))
                    .await;
            } else {
                older_leases.wait_until_told().await;
            }
            continue;
        };

        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(
                older = %cluster,
                ?ttl,
                "leases of an older cluster may still be held; this cluster grants nothing until they have ended"
            );
        }
        for leases in reports {
            let addresses = recipients(&context).await;
            context.meetings.report(&addresses, leases).await;
        }
        runtime::select2(older_leases.wait_until_told(), runtime::sleep(timing.election_timeout_max)).await;
    }
}
