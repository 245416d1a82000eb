//! Reports each change of the leader to the lessor. The first leader of a cluster also proposes the bootstrap entry here.

use std::sync::Arc;

use super::Lessor;
use crate::{
    agent::{fleet::first_token, forming::bootstrap::BootstrapPlan, live_state::LiveState},
    runtime::{self, Either, clock},
    state_machine::{Command, Entry},
    transport::Transport,
    types::{Moment, NodeId},
};

/// The conditions under which a new cluster begins to grant leases.
///
/// Only a founder has them. A leader must apply the bootstrap entry before it accepts new members, so their logs contain it
/// before they can lead.
pub(crate) struct FirstGrant {
    /// Its founders are asked where the tokens start.
    pub(crate) plan: BootstrapPlan,
    pub(crate) node_id: NodeId,
    pub(crate) transport: Arc<dyn Transport>,
    /// The leases of an earlier cluster have ended at this time.
    pub(crate) earliest: Moment,
}

/// Runs until the Raft node stops.
pub(crate) async fn follow(lessor: &Lessor, live: &LiveState, first_grant: Option<FirstGrant>) {
    let settings = &live.settings;
    if let Some(first_grant) = &first_grant {
        let _ = lessor.earliest_bootstrap.set(first_grant.earliest);
    }
    let mut watch = lessor.consensus.watch_leadership();
    let mut reported: Option<(u64, bool)> = None;
    loop {
        let now = watch.now();
        if reported != Some((now.term, now.is_leader)) {
            reported = Some((now.term, now.is_leader));
            crate::metrics::record_leadership(&settings.name, now.is_leader, now.term);
            tracing::debug!(
                term = now.term,
                is_leader = now.is_leader,
                leader = ?now.leader,
                "the leadership changed"
            );
        }
        if let Some(ended) = lessor.update_leadership(now.is_leader.then_some(now.term)) {
            // The next leader may need this node's answers, and there can be a million deadlines.
            drop(runtime::spawn_blocking(move || drop(ended)));
        }
        // A second bootstrap entry would have no effect.
        if lessor.deadlines.ready_term() == Some(now.term)
            && !lessor.is_bootstrapped()
            && let Some(FirstGrant { plan, node_id, transport, earliest }) = &first_grant
        {
            let wait_left = || {
                let clock_now = settings.clock.now();
                earliest.since(clock_now).max(live.older_leases.left(clock_now, &lessor.replica))
            };
            let wait = wait_left();
            if !wait.is_zero() {
                // The timer may be faster than the clock, so the clock is read again.
                runtime::select2(watch.changed(), runtime::sleep(wait)).await;
                continue;
            }
            let tokens_above =
                first_token::tokens_above(&**transport, live, *node_id, &plan.members, plan.created_unix_ms)
                    .await;
            // It may have been told of older leases meanwhile.
            if !wait_left().is_zero() {
                continue;
            }
            let command =
                Command::Bootstrap { tokens_above, has_no_predecessor: settings.has_no_predecessor() };
            let command = command.for_version(lessor.cluster_version());
            let entry = Entry { wall_unix_ms: clock::wall_unix_ms(), command };
            if let Err(error) = lessor.consensus.propose_in(now.term, entry).await {
                runtime::log_limited!(warn, %error, "the bootstrap entry was not committed; trying again");
                runtime::sleep(settings.timing.heartbeat).await;
            }
            continue;
        }
        if let Either::First(None) =
            runtime::select2(watch.changed(), lessor.deadlines.wait_for_pending_term()).await
        {
            return;
        }
    }
}
