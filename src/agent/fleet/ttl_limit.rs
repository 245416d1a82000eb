//! [`TtlLimit`]: no lease is longer than the time that a new cluster would wait for it.
//!
//! Each member has its `ttl_max` in the membership, and the shortest one applies, whoever leads. So agents can get another
//! setting one after the other: a shorter one counts from the first agent on, and a longer one from the last. A member without
//! the setting waits `memory_ttl_max`, which limits the ttl only while a majority of the voters is in memory.
//!
//! A lease from before a shorter setting keeps its ttl, so it can outlast the wait of a new cluster. The agent logs when the last such
//! lease has ended (`ttl_limit/adoption.rs`).
//!
//! Rejected: a flag that skips the bootstrap wait. It would still be there at the next loss of data.

mod adoption;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use crate::{
    agent::{context::NodeContext, settings::AgentSettings},
    raft::{Consensus, Replica},
    rpc::RequestError,
    runtime::injected_bug::injected,
    types::NodeId,
};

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
        let (of_members, all_members_have_one) = self.consensus.ttl_max();
        let default_wait = self.settings.memory_ttl_max();
        let limits = Limits { own: self.own, of_members, all_members_have_one, default_wait };

        match limits.judge(ttl, || self.consensus.is_in_memory()) {
            Verdict::Allowed => Ok(()),
            Verdict::Exposed => {
                self.warn_once_of_exposure(ttl, default_wait);
                Ok(())
            }
            Verdict::AboveTtlMax(limit) => Err(RequestError::Refused(format!(
                "a ttl of {ttl:?} is too long: the longest in this cluster is {limit:?}; request a shorter one, which is \
                 renewed as long as you need it, or give all agents a longer limit (AgentBuilder::ttl_max)"
            ))),
            Verdict::AboveMemoryTtlMax => Err(RequestError::Refused(format!(
                "a ttl of {ttl:?} is too long: without data directories the longest is {default_wait:?}; request a shorter one, \
                 or give all agents data directories or a longer limit (AgentBuilder::memory_ttl_max)"
            ))),
        }
    }

    fn warn_once_of_exposure(&self, ttl: Duration, new_cluster_waits: Duration) {
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                ?ttl,
                ?new_cluster_waits,
                "this lease is exposed: if all agents lose their data, the founders form a new cluster, which can grant it again \
                 while its holder is cut off; give all agents a limit that is also waited out (AgentBuilder::ttl_max)"
            );
        }
    }
}

/// The settings that limit a ttl.
#[derive(Debug, Clone, Copy)]
struct Limits {
    /// The `ttl_max` of this agent, which may not be in the membership yet.
    own: Option<Duration>,
    /// The shortest `ttl_max` in the membership.
    of_members: Option<Duration>,
    all_members_have_one: bool,
    /// `memory_ttl_max`: the bootstrap wait of an agent without `ttl_max`.
    default_wait: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Allowed,
    /// Allowed with a warning, because a new cluster would not wait the lease out.
    Exposed,
    AboveTtlMax(Duration),
    AboveMemoryTtlMax,
}

impl Limits {
    /// The first rule that applies decides. Few acquires need to know whether most voters are in memory.
    fn judge(&self, ttl: Duration, is_in_memory: impl FnOnce() -> bool) -> Verdict {
        // Any member may form the next cluster, and would wait only for its own `ttl_max`.
        if let Some(shortest) = self.of_members.into_iter().chain(self.own).min()
            && ttl > shortest
        {
            return Verdict::AboveTtlMax(shortest);
        }

        // So only an agent without `ttl_max` could wait too briefly.
        let all_have_ttl_max = self.all_members_have_one && self.own.is_some();
        if all_have_ttl_max || ttl <= self.default_wait {
            return Verdict::Allowed;
        }

        // In memory, a restart is enough to lose the cluster.
        if is_in_memory() {
            return Verdict::AboveMemoryTtlMax;
        }

        // On disks, that loss is rare, and only worth the advice to set `ttl_max`. With a wait of 0, the program vouches itself that there
        // is no older cluster.
        if self.own.is_some() || self.default_wait.is_zero() { Verdict::Allowed } else { Verdict::Exposed }
    }
}

#[cfg(test)]
mod tests {
    use super::{Verdict::*, *};

    const S: Duration = Duration::from_secs(1);

    #[test]
    fn first_rule_that_applies_judges_a_ttl() {
        let none = Limits { own: None, of_members: None, all_members_have_one: false, default_wait: 10 * S };
        let only_own = Limits { own: Some(60 * S), ..none };
        let all = Limits { of_members: Some(30 * S), all_members_have_one: true, ..only_own };
        let only_others = Limits { own: None, ..all };
        let no_wait = Limits { default_wait: Duration::ZERO, ..none };

        for (limits, seconds, on_disks, in_memory) in [
            (all, 30, Allowed, Allowed),
            (all, 31, AboveTtlMax(30 * S), AboveTtlMax(30 * S)),
            (Limits { own: Some(S), ..all }, 2, AboveTtlMax(S), AboveTtlMax(S)),
            (only_own, 61, AboveTtlMax(60 * S), AboveTtlMax(60 * S)),
            (only_own, 11, Allowed, AboveMemoryTtlMax),
            (only_others, 11, Exposed, AboveMemoryTtlMax),
            (none, 10, Allowed, Allowed),
            (none, 11, Exposed, AboveMemoryTtlMax),
            (no_wait, 1, Allowed, AboveMemoryTtlMax),
        ] {
            assert_eq!(limits.judge(S * seconds, || false), on_disks, "{limits:?}, {seconds} s");
            assert_eq!(limits.judge(S * seconds, || true), in_memory, "{limits:?}, {seconds} s");
        }
    }
}
