//! Reads what a node has of its cluster, and tells newer clusters of its leases.

use std::time::Duration;

use super::Driver;
use crate::{
    agent::{
        context::NodeContext,
        forming::belonging::{
            protocol::{Event, LeaderContact, Loss, Report, RunningNode, StoredCluster},
            succession::OwnCluster,
            voters::Voters,
        },
    },
    error::StartError,
    raft::StoppedMember,
    rpc::{LeasesSince, OlderLeases},
    runtime::clock,
    state_machine::LeaseTable,
    storage::RecoveredState,
    types::{ClusterId, map_of},
};

/// Where a node has the state of its cluster.
#[derive(Clone, Copy)]
pub(in crate::agent) enum Data<'a> {
    None,
    /// The content of its journal, before the Raft node takes it.
    Stored(&'a RecoveredState),
    Running(&'a NodeContext),
}

pub(super) fn describe(node: &NodeContext) -> RunningNode {
    let NodeContext { consensus, replica, .. } = node;
    let members = consensus.membership().members;
    let last_token = replica.read().table().last_token();
    let voters =
        members.iter().filter(|(_, seat)| seat.is_voter).map(|(node, seat)| (*node, seat.member.clone()));
    RunningNode {
        has_leader: consensus.has_quorum(),
        is_leader: consensus.leadership().is_leader,
        has_commands: consensus.has_commands(),
        last_token,
        voters: Voters { members: map_of(voters), sets: consensus.voter_sets() },
        members: members.into_values().map(|seat| seat.member.addr).collect(),
    }
}

pub(super) fn leader_contact(NodeContext { consensus, .. }: &NodeContext) -> Event {
    Event::LeaderContact(LeaderContact {
        last_message: consensus.last_leader_message(),
        age: consensus.silence(),
        learner_delay: consensus.learner_delay(),
        leads_quorum: consensus.has_recent_quorum_ack(),
        are_voters_in_memory: consensus.is_in_memory(),
        has_commands: consensus.has_commands(),
    })
}

impl Driver {
    /// The first event of a node.
    pub(in crate::agent) fn opened(&self, data: Data<'_>) -> Result<Event, StartError> {
        let Self { settings, bootstrapper, check, .. } = self;
        let directory = settings.backends.is_durable().then(|| check.describe(&self.live, bootstrapper));
        Ok(Event::Opened { directory, stored: self.read_stored(data)? })
    }

    /// Applies the whole log, which takes its time.
    fn read_stored(&self, data: Data<'_>) -> Result<Option<StoredCluster>, StartError> {
        let (Data::Stored(recovered), Some(id)) = (data, self.bootstrapper.cluster()) else {
            return Ok(None);
        };
        let StoppedMember { table, members, .. } =
            StoppedMember::read(recovered).map_err(|error| self.settings.backends.unreadable_log(&error))?;
        let members = members.into_values().map(|seat| seat.member.addr).collect();
        Ok(Some(StoredCluster { cluster: OwnCluster { id, last_token: table.last_token() }, members }))
    }

    /// The leases of this cluster, for a newer one. See [`Report::granted_after`].
    fn leases(&self, data: Data<'_>, granted_after: Option<u64>) -> Option<OlderLeases> {
        // Tokens from the future don't show the time of the recovery, so all leases count.
        let longest = |table: &LeaseTable| match granted_after.filter(|at| *at <= clock::wall_unix_ms()) {
            Some(unix_ms) => table.longest_ttl_granted_after_ms(unix_ms),
            None => table.longest_ttl_ms(),
        };
        let ttl_ms = match data {
            Data::None => return None,
            // It has been read before.
            Data::Stored(recovered) => longest(&StoppedMember::read(recovered).ok()?.table),
            Data::Running(node) => longest(node.replica.read().table()),
        };
        let has_leader = matches!(data, Data::Running(node) if node.consensus.has_quorum());
        let since =
            if has_leader || granted_after.is_some() { LeasesSince::Now } else { LeasesSince::Formation };
        Some(OlderLeases {
            cluster: self.bootstrapper.cluster()?,
            ttl: Duration::from_millis(ttl_ms),
            since,
            is_forwarded: false,
        })
    }

    pub(super) async fn report(&self, data: Data<'_>, reports: Vec<Report>) -> Event {
        for Report { hosts, ttl_max, renews_for, granted_after, ttl_min } in reports {
            let Some(mut leases) = self.leases(data, granted_after) else { continue };

            // This report may be the last one, and a lease may be renewed after it.
            if let Some(span) = renews_for {
                leases.since = LeasesSince::Now;
                if !leases.ttl.is_zero() {
                    leases.ttl += span;
                }
            }
            leases.ttl = leases.ttl.max(ttl_min).min(ttl_max.unwrap_or(Duration::MAX));
            self.meetings.report(&hosts, leases).await;
        }
        Event::Reported
    }

    /// Acts as if the older cluster had reported leases of this length.
    pub(super) fn await_report(&self, older: ClusterId, within: Duration) {
        let leases =
            OlderLeases { cluster: older, ttl: within, since: LeasesSince::Now, is_forwarded: false };
        self.live.older_leases.note(&self.settings, leases);
    }

    /// The agent brings the length of its leases into its next cluster, because a report can get lost.
    pub(super) fn remember_leases(&self, data: Data<'_>, loss: Loss) {
        let granted_after = match loss {
            Loss::NeverFormed | Loss::NoMemberFound | Loss::NoLog | Loss::OldCopy => {
                return;
            }
            Loss::MajorityEnded | Loss::Replaced(_) => None,
            Loss::Recovered { at_unix_ms, .. } => Some(at_unix_ms),
        };
        if let Some(leases) = self.leases(data, granted_after) {
            self.live.older_leases.exit();
            self.live.older_leases.note(&self.settings, leases);
        }
    }
}
