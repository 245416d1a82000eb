//! A cluster with both kinds of agents behaves like a new one when it reopens from its directories (rule L12).
//!
//! Say that the durable agents a, b and c and the agents in memory d, e and f all stop, and DNS drops them. d, e and f
//! start alone, form a cluster, and stop again. No trace of that cluster remains. When a, b and c return, its leases
//! may still be held, and storage has seen its tokens, which are larger than theirs.
//!
//! **So a cluster that has had members in memory first observes the bootstrap wait, and then raises its tokens to the
//! wall clock, unless it is continuous.** A node is *continuous* once it knows that no such cluster lies in between:
//!
//! - its cluster has never had members in memory, or has no durable voter;
//! - or it has raised the tokens itself;
//! - or another member says that it is continuous. That member has run ever since, and no cluster forms beside a listed
//!   agent that knows one.
//!
//! So neither an election nor a rolling restart causes a wait. A leader that isn't continuous changes no holder of a
//! name, and renewals go on.
//!
//! The tokens decide which cluster is newer (`forming/belonging/succession.rs`). They rise only at the end of the wait,
//! so a cluster that still runs replaces this one if the two meet before. Without a complete list they never rise, because a stale
//! directory would become the newest cluster.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};

use super::first_token;
use crate::{
    agent::{context::NodeContext, forming::belonging::round::ListKind},
    runtime::{self, clock, injected_bug::injected},
    state_machine::{Command, Entry},
    types::{Moment, limits::VOTERS_MAX, map_of},
};

/// See the module's documentation.
pub(crate) struct Reopening {
    context: NodeContext,
    /// The leases of a cluster in between have ended at this time.
    earliest: Moment,
}

impl Reopening {
    /// For a node that has checked its directory.
    pub(crate) fn new(context: &NodeContext) -> Arc<Self> {
        let NodeContext { settings, consensus, .. } = context;
        let members = consensus.membership().members;
        let wait = settings.bootstrap_wait(members.values().map(|seat| &seat.member));
        Arc::new(Self { context: context.clone(), earliest: settings.clock.now() + wait })
    }

    /// For a leader: what is left of the wait. `None` if it may grant.
    pub(crate) fn time_left(&self) -> Option<Duration> {
        let NodeContext { settings, meetings, .. } = &self.context;
        if *meetings.is_continuous.borrow() || !self.has_complete_list() || !self.may_have_had_gap() {
            return None;
        }
        Some(self.earliest.since(settings.clock.now()))
    }

    /// Waits until this leader may grant. Cancel-safe.
    pub(crate) async fn wait(&self) {
        if self.time_left().is_some() {
            let _ = self
                .context
                .meetings
                .is_continuous
                .subscribe()
                .wait_for(|is_continuous| *is_continuous)
                .await;
        }
    }

    fn has_complete_list(&self) -> bool {
        self.context.settings.discovery().is_some_and(|discovery| discovery.list_kind() == ListKind::Complete)
    }

    fn may_have_had_gap(&self) -> bool {
        injected!(ReopensWithOldTokens => return false);
        let NodeContext { consensus, replica, .. } = &self.context;
        let has_had_memory = replica.read().table().origin().has_had_memory;
        has_had_memory
            && consensus.membership().members.values().any(|seat| seat.is_voter && !seat.member.in_memory)
    }

    /// Runs until the node is continuous.
    pub(crate) async fn run(self: Arc<Self>) {
        let NodeContext { settings, consensus, replica, meetings, .. } = &self.context;
        // Such an agent never waits, so it can't vouch for the others.
        if !self.has_complete_list() {
            return;
        }

        let mut has_logged = false;
        loop {
            // An older table may lack the members in memory. So the table must be of a leader that is heard now.
            if !consensus.has_quorum() {
                runtime::sleep(settings.timing.heartbeat).await;
                continue;
            }
            let leadership = consensus.leadership();
            let (entry, is_bootstrapped, term) = {
                let reading = replica.read();
                (reading.index(), reading.table().is_bootstrapped(), reading.term())
            };
            if !is_bootstrapped || term != leadership.term {
                replica.wait_for_applied(entry + 1).await;
                continue;
            }

            if !self.may_have_had_gap() || self.is_member_continuous().await {
                break;
            }

            let left = self.earliest.since(settings.clock.now());
            if leadership.is_leader && left.is_zero() && self.raise_tokens(term).await {
                break;
            }
            if leadership.is_leader && !std::mem::replace(&mut has_logged, true) {
                tracing::info!(
                    ?left,
                    "the cluster has stood still, and its agents in memory may have formed another one meanwhile; it \
                     grants again when the leases of that one have ended"
                );
            }
            runtime::sleep(left.clamp(settings.timing.heartbeat, settings.timing.election_timeout_max)).await;
        }
        meetings.is_continuous.send_replace(true);
    }

    /// A follower asks its leader. A leader asks the voters, and as many learners as fit.
    async fn is_member_continuous(&self) -> bool {
        let NodeContext { node_id, cluster, consensus, meetings, .. } = &self.context;
        let leader = consensus.leadership().leader;
        let mut members = Vec::from_iter(consensus.membership().members);
        members.retain(|(node, _)| node != node_id && [Some(*node), Some(*node_id)].contains(&leader));
        members.sort_by_key(|(_, seat)| !seat.is_voter);

        let mut answers: FuturesUnordered<_> =
            members.iter().take(VOTERS_MAX).map(|(_, seat)| meetings.meet(&seat.member.addr)).collect();
        while let Some(answer) = answers.next().await {
            if answer.is_ok_and(|agent| {
                agent.is_continuous && agent.cluster.is_some_and(|known| known.id == *cluster)
            }) {
                return true;
            }
        }
        false
    }

    /// Returns whether the entry is committed.
    async fn raise_tokens(&self, term: u64) -> bool {
        let NodeContext { live, node_id, consensus, transport, .. } = &self.context;
        let members = consensus.membership().members.into_iter();
        let voters =
            map_of(members.filter(|(_, seat)| seat.is_voter).map(|(node, seat)| (node, seat.member)));
        let tokens_above = first_token::tokens_above(&**transport, live, *node_id, &voters, None).await;

        let entry =
            Entry { wall_unix_ms: clock::wall_unix_ms(), command: Command::Bootstrap { tokens_above } };
        consensus.propose_in(term, entry).await.is_ok()
    }
}
