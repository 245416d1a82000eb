//! [`FoundLeases`]: the leases that the only voter finds at its start. `src/lease/acquisition/earlier_leases.rs` says what for.
//!
//! A learner that answers may be using such a lease, so beside one a request is refused at once. A silent learner may only be cut off.
//! That is safe: it can't renew the lease then, and its own deadline comes before the leader's.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use crate::{
    agent::node::Node,
    config::timers::ANSWER_TIME_MAX,
    lease::{EarlierLeases, Requester as _},
    rpc::RequestError,
    runtime::{self, BoxFuture, lock},
    types::{LeaseId, Name, Token},
};

const LOOK_PAUSE: Duration = Duration::from_millis(20);

/// See the module's documentation.
pub(super) struct FoundLeases {
    /// Weak, because a data directory stays locked while its node lives.
    node: Weak<Node>,
    /// The term that has their first deadlines since the start.
    term: u64,
    /// Those of leases, waiters and lock delays. Some have ended or are renewed by now.
    ids: Mutex<BTreeSet<LeaseId>>,
    by_token: BTreeMap<Token, LeaseId>,
    /// Each of these may have got a token since.
    waiters: Vec<LeaseId>,
}

impl FoundLeases {
    /// Call this before the node acquires any lease. `None` with more voters, whose leader can outlive a program that is refused.
    pub(super) async fn record(node: &Arc<Node>) -> Result<Option<Self>, RequestError> {
        if !is_only_voter(node) {
            return Ok(None);
        }

        // The table must contain every grant of the earlier starts.
        node.router().leader().catch_up(time_for_commit(node)).await?;

        let term = node.consensus().leadership().term;
        let (mut ids, mut by_token, mut waiters) = (BTreeSet::new(), BTreeMap::new(), Vec::new());
        for (id, target) in node.replica().read().table().expiry_targets() {
            ids.insert(id);
            match target.token {
                Some(token) => drop(by_token.insert(token, id)),
                None => waiters.push(id),
            }
        }
        Ok(Some(Self { node: Arc::downgrade(node), term, ids: Mutex::new(ids), by_token, waiters }))
    }

    /// `None` if the lease has ended or is in use, if another term counts its ttl again, or if the node is not alone any more.
    fn time_left(&self, node: &Node, id: &LeaseId) -> Option<Duration> {
        if !is_alone(node) || node.lifecycle().stop_reason().is_some() {
            return None;
        }
        node.lessor().deadlines().time_to_first_deadline(self.term, id)
    }

    fn find(&self, node: &Node, name: &Name, token: Option<Token>) -> Option<LeaseId> {
        let reading = node.replica().read();
        let table = reading.table();
        let Some(token) = token else {
            return table.lock_delay_id(name).filter(|id| lock(&self.ids).contains(id));
        };
        let has_token =
            |id: &&LeaseId| table.expiry_target(id).is_some_and(|target| target.token == Some(token));
        self.by_token.get(&token).or_else(|| self.waiters.iter().find(has_token)).copied()
    }
}

impl EarlierLeases for FoundLeases {
    fn is_empty(&self) -> bool {
        let Some(node) = self.node.upgrade().filter(|node| is_alone(node)) else { return true };
        loop {
            // Without our lock, which `find` takes under that of the table.
            let Some(id) = lock(&self.ids).first().copied() else { return true };
            if node.lessor().deadlines().time_to_first_deadline(self.term, &id).is_some() {
                return false;
            }
            lock(&self.ids).remove(&id);
        }
    }

    fn wait_out<'a>(&'a self, name: &'a Name, token: Option<Token>) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let Some(node) = self.node.upgrade() else { return false };
            let Some(id) = self.find(&node, name, token) else { return false };
            if let Some(left) = self.time_left(&node, &id) {
                tracing::info!(%name, ?left, "waiting for the end of a lease from before the start of the only voter");
            }

            // The expiry needs a commit after the deadline, and the disk may hang.
            let mut time_for_expiry = time_for_commit(&node);
            while let Some(left) = self.time_left(&node, &id).filter(|_| !time_for_expiry.is_zero()) {
                if left.is_zero() {
                    time_for_expiry = time_for_expiry.saturating_sub(LOOK_PAUSE);
                }
                runtime::sleep(LOOK_PAUSE).await;
            }
            node.replica().read().table().expiry_target(&id).is_none()
        })
    }
}

fn time_for_commit(node: &Node) -> Duration {
    ANSWER_TIME_MAX + 4 * node.consensus().commit_delay()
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
