//! [`TtlLimit`]: no lease is longer than the time that a new cluster would wait for it.
//!
//! Each member has its `ttl_max` in the membership, and the shortest one applies, whoever leads. So agents can get another
//! setting one after the other: a shorter one counts from the first agent on, and a longer one from the last. A member without
//! the setting waits `memory_ttl_max`, which limits the ttl only while a majority of the voters is in memory.
//!
//! A lease from before a shorter setting keeps its ttl, so it can outlast the wait of a new cluster. The agent logs when the last such
//! lease has ended.
//!
//! Rejected: a flag that skips the bootstrap wait. It would still be there at the next loss of data.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use crate::{
    agent::{context::NodeContext, settings::AgentSettings},
    raft::{Consensus, FLEET_VERSION, Replica, Seat},
    rpc::RequestError,
    runtime::{self, injected_bug::injected},
    types::NodeId,
};

/// How often an agent looks for longer leases, until they have ended. Each look reads the whole table.
const ADOPTION_INTERVAL: Duration = Duration::from_secs(2);

/// See the module's documentation.
pub(crate) struct TtlLimit {
    settings: Arc<AgentSettings>,
    node_id: NodeId,
    /// What this agent has in the membership, or will have.
    own: Option<Duration>,
    consensus: Consensus,
    replica: Arc<Replica>,
    has_warned: AtomicBool,
}

impl TtlLimit {
    pub(crate) fn new(context: &NodeContext) -> Self {
        let NodeContext { settings, live, node_id, consensus, replica, .. } = context.clone();
        let own = Some(Duration::from_millis(live.member().ttl_max_ms)).filter(|own| !own.is_zero());
        Self { settings, node_id, own, consensus, replica, has_warned: AtomicBool::new(false) }
    }

    /// Checks the ttl of an acquire, on the leader.
    pub(crate) fn check(&self, ttl: Duration) -> Result<(), RequestError> {
        injected!(TtlMaxNotEnforced => return Ok(()));
        let (shortest, all_have_one) = self.consensus.ttl_max();
        let limit = shortest.into_iter().chain(self.own).min();
        if let Some(limit) = limit.filter(|limit| ttl > *limit) {
            return Err(RequestError::Refused(format!(
                "a ttl of {ttl:?} is too long: the longest in this cluster is {limit:?}; request a shorter one, which is \
                 renewed as long as you need it, or give all agents a longer limit (AgentBuilder::ttl_max)"
            )));
        }
        let awaited = self.settings.memory_ttl_max();
        if ttl <= awaited || all_have_one && self.own.is_some() {
            return Ok(());
        }
        if self.consensus.is_in_memory() {
            return Err(RequestError::Refused(format!(
                "a ttl of {ttl:?} is too long: without data directories the longest is {awaited:?}; request a shorter one, \
                 or give all agents data directories or a longer limit (AgentBuilder::memory_ttl_max)"
            )));
        }
        // With a wait of 0, the program vouches itself that there is no older cluster.
        if self.own.is_none() && !awaited.is_zero() && !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                ?ttl,
                new_cluster_waits = ?awaited,
                "this lease is exposed: if all agents lose their data, the founders form a new cluster, which can grant it again \
                 while its holder is cut off; give all agents a limit that is also waited out (AgentBuilder::ttl_max)"
            );
        }
        Ok(())
    }

    /// Logs when this agent's limit holds for all leases: every leader enforces it, and the longer ones from before have ended.
    pub(crate) async fn report_adoption(self) {
        let Some(ttl_max) = self.settings.ttl_max else { return };
        let (mut clean_looks, mut has_warned) = (0, false);
        // Twice, because an acquire may have been on its way into the log at the first look.
        while clean_looks < 2 {
            runtime::sleep(ADOPTION_INTERVAL).await;
            let (is_bootstrapped, longest) = {
                let reading = self.replica.read();
                (reading.table().is_bootstrapped(), Duration::from_millis(reading.table().longest_ttl_ms()))
            };
            let membership = self.consensus.membership();
            let Some(Seat { member, .. }) = membership.members.get(&self.node_id).filter(|_| is_bootstrapped)
            else {
                continue;
            };
            let is_enforced = member.ttl_max_ms > 0 && membership.is_committed;
            let is_current = self.consensus.has_quorum()
                && self.consensus.unapplied_commands() == 0
                && self.consensus.replica_lag().is_zero();
            clean_looks =
                if is_enforced && longest <= ttl_max { clean_looks + u32::from(is_current) } else { 0 };
            let has_older_release =
                membership.members.values().any(|seat| seat.member.version < FLEET_VERSION);
            let reason = match () {
                () if longest > ttl_max => "longer leases from before are still held",
                () if member.ttl_max_ms == 0 && has_older_release => {
                    "a member has an older release, which doesn't know it"
                }
                () => continue,
            };
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(
                    ?ttl_max,
                    ?longest,
                    "`AgentBuilder::ttl_max` doesn't protect this cluster yet: {reason}"
                );
            }
        }
        // Operators wait for these words.
        tracing::info!(?ttl_max, "all leases now respect `--ttl-max`");
    }
}
