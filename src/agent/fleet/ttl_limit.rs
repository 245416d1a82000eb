//! [`TtlLimit`]: no lease is longer than the time that a new cluster would wait for it.
//!
//! Each member has its `ttl_max` in the membership, and the shortest one applies, whoever leads. So agents can get another
//! setting one after the other: a shorter one counts from the first agent on, and a longer one from the last.
//!
//! A member without the setting waits for the default of its timing. That default limits the ttl only while most voters
//! are in memory, because then crashes alone can wipe the cluster out. The exception is a cluster that `init` has formed
//! before format 6: it has had no limit, and gets none. So an agent that waits for `init` registers [`TTL_MAX`] if it has
//! no setting, and only the [origin](crate::state_machine::Origin) of the cluster says whether that counts as one.
//!
//! A lease from before a shorter setting keeps its ttl, so it can outlast the wait of a new cluster. The agent logs when the last such
//! lease has ended (`ttl_limit/adoption.rs`).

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
    types::{NodeId, limits::TTL_MAX},
};

/// See the module's documentation.
pub(crate) struct TtlLimit {
    settings: Arc<AgentSettings>,
    node_id: NodeId,
    consensus: Consensus,
    replica: Arc<Replica>,
    has_warned: AtomicBool,
}

impl TtlLimit {
    pub(crate) fn new(context: &NodeContext) -> Self {
        let NodeContext { settings, node_id, consensus, replica, .. } = context.clone();
        Self { settings, node_id, consensus, replica, has_warned: AtomicBool::new(false) }
    }

    /// Checks the ttl of an acquire, on the leader.
    pub(crate) fn check(&self, ttl: Duration) -> Result<(), RequestError> {
        injected!(TtlMaxNotEnforced => return Ok(()));
        let limits = self.limits();
        match limits.judge(ttl, || self.consensus.is_in_memory()) {
            Verdict::Allowed => Ok(()),
            Verdict::Exposed => {
                self.warn_once_of_exposure(ttl, limits.default);
                Ok(())
            }
            Verdict::Above(limit) => Err(RequestError::Refused(format!(
                "a ttl of {ttl:?} is too long: the longest in this cluster is {limit:?}; request a shorter one, which is \
                 renewed as long as you need it, or give all agents a longer limit (`ttl_max`, --ttl-max)"
            ).into())),
        }
    }

    fn limits(&self) -> Limits {
        let settings = &self.settings;
        let members = self.consensus.ttl_limits();
        let origin = self.replica.read().table().origin();

        // A leader can't tell whether another member has set `TTL_MAX` on purpose, and judges that by its own setting.
        let counts_unlimited = !origin.has_default_limit || settings.ttl_max == Some(TTL_MAX);
        let own =
            settings.ttl_max.or((counts_unlimited && settings.is_formed_by_command()).then_some(TTL_MAX));
        let all_have_one = members.all_have_one && (counts_unlimited || members.longest < Some(TTL_MAX));

        // The clusters of one process end with it.
        let default =
            if settings.backends.is_in_process() { TTL_MAX } else { settings.timing.ttl_max_default };
        Limits { own, of_members: members.shortest, all_members_have_one: all_have_one, default }
    }

    fn warn_once_of_exposure(&self, ttl: Duration, new_cluster_waits: Duration) {
        if !self.settings.holders_gone && !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                ?ttl,
                ?new_cluster_waits,
                "this lease is exposed: if all agents lose their data, a new cluster can grant it again \
                 while its holder is cut off; give all agents a limit that is also waited out (`ttl_max`, --ttl-max)"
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
    /// The bootstrap wait of an agent without `ttl_max`.
    default: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Allowed,
    /// Allowed with a warning, because a new cluster would not wait the lease out.
    Exposed,
    Above(Duration),
}

impl Limits {
    /// The first rule that applies decides. Few acquires need to know whether most voters are in memory.
    fn judge(&self, ttl: Duration, is_in_memory: impl FnOnce() -> bool) -> Verdict {
        // Any member may form the next cluster, and would wait only for its own `ttl_max`.
        if let Some(shortest) = self.of_members.into_iter().chain(self.own).min()
            && ttl > shortest
        {
            return Verdict::Above(shortest);
        }

        // So only an agent without `ttl_max` could wait too briefly.
        let all_have_ttl_max = self.all_members_have_one && self.own.is_some();
        if all_have_ttl_max || ttl <= self.default {
            return Verdict::Allowed;
        }

        // In memory, a restart is enough to lose the cluster.
        if is_in_memory() {
            return Verdict::Above(self.default);
        }

        // On disks, that loss is rare, and only worth the advice to set `ttl_max`.
        if self.own.is_some() { Verdict::Allowed } else { Verdict::Exposed }
    }
}

#[cfg(test)]
mod tests {
    use super::{Verdict::*, *};

    const S: Duration = Duration::from_secs(1);

    #[test]
    fn first_rule_that_applies_judges_a_ttl() {
        let none = Limits { own: None, of_members: None, all_members_have_one: false, default: 10 * S };
        let only_own = Limits { own: Some(60 * S), ..none };
        let all = Limits { of_members: Some(30 * S), all_members_have_one: true, ..only_own };
        let only_others = Limits { own: None, ..all };

        for (limits, seconds, on_disks, in_memory) in [
            (all, 30, Allowed, Allowed),
            (all, 31, Above(30 * S), Above(30 * S)),
            (Limits { own: Some(S), ..all }, 2, Above(S), Above(S)),
            (only_own, 61, Above(60 * S), Above(60 * S)),
            (only_own, 11, Allowed, Above(10 * S)),
            (only_others, 11, Exposed, Above(10 * S)),
            (none, 10, Allowed, Allowed),
            (none, 11, Exposed, Above(10 * S)),
        ] {
            assert_eq!(limits.judge(S * seconds, || false), on_disks, "{limits:?}, {seconds} s");
            assert_eq!(limits.judge(S * seconds, || true), in_memory, "{limits:?}, {seconds} s");
        }
    }
}
