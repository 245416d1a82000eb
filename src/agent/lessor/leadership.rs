//! Reports each change of the leader to the lessor. The first leader of a cluster also proposes the bootstrap entry here.

use super::Lessor;
use crate::{
    agent::settings::AgentSettings,
    runtime::{self, Either, clock},
    state_machine::{Command, Entry},
    types::{Moment, Token},
};

/// The conditions under which a new cluster begins to grant leases.
///
/// Only a founder has them. A leader must apply the bootstrap entry before it accepts new members, so their logs contain it
/// before they can lead.
#[derive(Clone, Copy)]
pub(crate) struct FirstGrant {
    /// All tokens are larger than this one.
    pub(crate) tokens_above: Token,
    /// The leases of an earlier cluster have ended at this time.
    pub(crate) earliest: Moment,
}

/// Runs until the Raft node stops.
pub(crate) async fn follow(lessor: &Lessor, settings: &AgentSettings, first_grant: Option<FirstGrant>) {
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
        lessor.update_leadership(now.is_leader.then_some(now.term));
        // A second bootstrap entry would have no effect.
        if lessor.deadlines.ready_term() == Some(now.term)
            && !lessor.is_bootstrapped()
            && let Some(FirstGrant { tokens_above, earliest }) = first_grant
        {
            let clock_now = settings.clock.now();
            let wait = earliest.since(clock_now).max(settings.older_leases.left(clock_now, &lessor.replica));
            if !wait.is_zero() {
                // The timer may be faster than the clock, so the clock is read again.
                runtime::select2(watch.changed(), runtime::sleep(wait)).await;
                continue;
            }
            // Founders may have waited for each other for a long time, in which another cluster may have granted
            // leases. So the tokens also start above the present time.
            let wall_unix_ms = clock::wall_unix_ms();
            let tokens_above = tokens_above.max(Token::floor_at(wall_unix_ms));
            let entry = Entry { wall_unix_ms, command: Command::Bootstrap { tokens_above } };
            if let Err(error) = lessor.consensus.propose_in(now.term, entry).await {
                tracing::warn!(%error, "the bootstrap entry was not committed; trying again");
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
