//! [`SetTurns`]: a holder that has yielded to a waiting set doesn't ask for its name again before that set has had its turn.
//!
//! A request passes a set that its own deadlock group blocks (`src/state_machine/sets/sweep/mod.rs`). For example, one process holds
//! "db/a" and "db/b", and a backup waits for the subtree "db". The holder of "db/a" yields, asks again, and passes the backup because of
//! "db/b". Then the other holder does the same, and so on for ever.
//!
//! So the next request that yields waits in this process, until the set has left the queue. That wait has a limit, because the program
//! may release its other lease only after this request.
//!
//! Rejected: a deadlock group for each lease that yields. That could deadlock a program that holds another lease.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::Mutex,
    time::Duration,
};

use tokio_util::sync::CancellationToken;

use crate::{
    error::ReadError,
    lease::ClusterHandle,
    runtime::{self, lock},
    types::Name,
};

/// How often to look whether a set still waits.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);

/// The waiting sets to which the leases of one agent or client have yielded.
#[derive(Default)]
pub(in crate::lease) struct SetTurns(Mutex<Turns>);

#[derive(Default)]
struct Turns {
    /// By the log index at which the set has queued. Each has a task, and a token that is cancelled when the set has left the queue.
    sets: BTreeMap<u64, CancellationToken>,
    /// The set to which each name has yielded last.
    names: BTreeMap<Name, u64>,
}

impl SetTurns {
    /// Notes that the lease on this name yields to the set that has queued at this log index.
    pub(super) fn begin(cluster: &ClusterHandle, name: &Name, queued_at: u64) {
        let mut turns = lock(&cluster.context.renewer.yields.turns.0);
        turns.names.insert(name.clone(), queued_at);
        let Entry::Vacant(set) = turns.sets.entry(queued_at) else { return };
        let over = set.insert(CancellationToken::new()).clone().drop_guard();
        drop(turns);

        let (watcher, name) = (cluster.clone(), name.clone());
        cluster.requester().spawn_abortable(Box::pin(async move {
            let _over = over;
            wait_while_queued(&watcher, &name, queued_at).await;

            let mut turns = lock(&watcher.context.renewer.yields.turns.0);
            turns.sets.remove(&queued_at);
            turns.names.retain(|_, set| *set != queued_at);
        }));
    }

    /// Waits until the set to which this name has yielded has left the queue, or the agent or client has stopped. Cancel-safe.
    pub(in crate::lease) async fn wait(&self, name: &Name) {
        let over = {
            let turns = lock(&self.0);
            turns.names.get(name).and_then(|set| turns.sets.get(set)).cloned()
        };
        if let Some(over) = over {
            over.cancelled().await;
        }
    }
}

async fn wait_while_queued(cluster: &ClusterHandle, name: &Name, queued_at: u64) {
    loop {
        runtime::sleep(LOOK_INTERVAL).await;
        match cluster.inspect_without_expiry(name.as_str()).await {
            Ok(report) if report.waiters.iter().any(|waiter| waiter.queued_at == queued_at) => {}
            Err(ReadError::Unavailable { .. }) => {}
            Ok(_) | Err(_) => return,
        }
    }
}
