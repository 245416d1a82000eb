//! [`EarlierGuards`]: lets the only voter of a cluster wait out the guards that it has acquired before its restart.
//!
//! A `LeaseGuard` outlives its agent, because another process may use it (rule L1). And each leader starts every ttl again (rule L4).
//! At the only voter, a writer that exits when it is refused takes the leader with it, so its old guard would never expire.
//!
//! This file ends no lease. It only delays the refusal, so that the leader lives until the guard's deadline.
//!
//! A learner that answers may be using the guard, so beside one the writer is refused at once. A silent learner may only be cut off. That
//! is safe: it can't renew the guard then, and its own deadline comes before the leader's.

use std::{collections::BTreeMap, time::Duration};

use super::{Agent, node::Node};
use crate::{
    config::timers::ANSWER_TIME_MAX,
    lease::Requester as _,
    rpc::RequestError,
    runtime,
    types::{LeaseId, Token},
};

/// Callers expect a quick answer, so a guard with a longer ttl is not waited out.
const AWAITED_TTL_MAX: Duration = Duration::from_secs(30);
const LOOK_PAUSE: Duration = Duration::from_millis(20);

/// The guards that a node has found at its start, and may wait out.
pub(super) struct EarlierGuards {
    /// The term that has their first deadlines since the start.
    term: u64,
    by_token: BTreeMap<Token, LeaseId>,
}

impl EarlierGuards {
    /// Call this before the node acquires any lease.
    pub(super) async fn record(node: &Node) -> Result<(), RequestError> {
        // With more voters, the leader can outlive a writer that is refused.
        if !is_only_voter(node) {
            return Ok(());
        }

        // The table must contain every grant of the earlier starts.
        node.router().leader().catch_up(ANSWER_TIME_MAX + 4 * node.consensus().commit_delay()).await?;

        let term = node.consensus().leadership().term;
        let reading = node.replica().read();
        let guards = reading.table().guards_of(node.id());
        let short = guards.filter(|guard| Duration::from_millis(guard.ttl_ms) <= AWAITED_TTL_MAX);
        let by_token = short.map(|guard| (guard.token, guard.lease_id)).collect();
        node.earlier_guards().get_or_init(|| Self { term, by_token });
        Ok(())
    }

    /// Waits until the guard has ended or is renewed, or until the node is not alone any more.
    async fn wait_out(&self, node: &Node, guard: LeaseId) {
        // The expiry needs a commit after the deadline, and the disk may hang.
        let mut time_for_expiry = ANSWER_TIME_MAX + 4 * node.consensus().commit_delay();

        while !time_for_expiry.is_zero() && is_alone(node) && node.lifecycle().stop_reason().is_none() {
            // Without its first deadline, the guard has ended or is in use, or another term counts its ttl again.
            let Some(left) = node.lessor().deadlines().time_to_first_deadline(self.term, &guard) else {
                return;
            };
            if left.is_zero() {
                time_for_expiry = time_for_expiry.saturating_sub(LOOK_PAUSE);
            }
            runtime::sleep(LOOK_PAUSE).await;
        }
    }
}

fn is_only_voter(node: &Node) -> bool {
    node.consensus().other_voters().is_empty()
}

/// Whether the node is the only voter, and no learner answers it.
fn is_alone(node: &Node) -> bool {
    let (learners, _) = node.consensus().replication();
    let mut silences = learners.values().filter_map(|learner| learner.last_ack_age);
    is_only_voter(node) && silences.all(|silence| silence >= node.router().timing().reachable_within())
}

impl Agent {
    /// Waits out the lease with this token, if it is one of the [`EarlierGuards`]. Returns whether it is. Cancel-safe.
    pub(crate) async fn wait_out_earlier_guard(&self, token: Token) -> bool {
        let Some(node) = self.current_node() else { return false };
        let Some(guards) = node.earlier_guards().get() else { return false };
        let Some(guard) = guards.by_token.get(&token) else { return false };
        guards.wait_out(&node, *guard).await;
        true
    }
}
