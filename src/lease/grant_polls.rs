//! [`GrantPolls`]: how the waiters of one client learn of their grants, if they are more than a connection has places.
//!
//! A request that waits for the grant keeps its place for seconds. So only the oldest waiters send one. A task asks about all others
//! together, a thousand in each request. Renewals keep all of them in their queues.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::sync::{Semaphore, SemaphorePermit, oneshot};

use super::LeaseContext;
use crate::{
    rpc::{Call, QueueStatus},
    runtime::{self, lock},
    types::{
        LeaseId,
        limits::{PAGE_MAX, REQUESTS_IN_FLIGHT_MAX},
    },
};

/// The rest of a connection is for watches and short requests.
const LONG_POLLS_MAX: usize = REQUESTS_IN_FLIGHT_MAX * 3 / 4;
/// The task pauses this long for each waiter of the client. So its agent looks up 20,000 lease ids in a second at most.
const PAUSE_PER_WAITER: Duration = Duration::from_micros(50);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(5);

/// See the module's documentation.
pub(super) struct GrantPolls {
    long_polls: Semaphore,
    /// The waiters without a long poll. `None` while no task asks about them.
    others: Mutex<Option<BTreeMap<LeaseId, oneshot::Sender<QueueStatus>>>>,
}

impl Default for GrantPolls {
    fn default() -> Self {
        Self { long_polls: Semaphore::new(LONG_POLLS_MAX), others: Mutex::default() }
    }
}

impl LeaseContext {
    /// Waits until a waiter may send requests that wait for its grant. Waiters get that right in the order of their calls.
    pub(super) async fn wait_for_long_poll(&self) -> Option<SemaphorePermit<'_>> {
        // An agent's own waiters need no connection.
        if !self.requester.is_remote() {
            return None;
        }
        self.grant_polls.long_polls.acquire().await.ok()
    }

    /// Waits until the task finds that a waiter holds or has ended. `None` after most of the time `longest`: then the waiter asks
    /// by itself, for its position. Cancel-safe.
    pub(super) async fn wait_for_decision(
        self: &Arc<Self>,
        id: LeaseId,
        longest: Duration,
    ) -> Option<QueueStatus> {
        let (sender, receiver) = oneshot::channel();
        let has_task = {
            let mut others = lock(&self.grant_polls.others);
            let has_task = others.is_some();
            others.get_or_insert_default().insert(id, sender);
            has_task
        };
        if !has_task {
            self.requester.spawn_abortable(Box::pin(self.clone().ask_about_waiters()));
        }

        runtime::timeout(runtime::random_between(longest * 3 / 4, longest), receiver).await.ok()?.ok()
    }

    /// Runs until each waiter has a long poll.
    async fn ask_about_waiters(self: Arc<Self>) {
        while let Some(ids) = self.grant_polls.remaining_waiters() {
            for ids in ids.chunks(PAGE_MAX) {
                let answer = Call::decided_waiters(ids.to_vec()).send(&*self.requester, TIMEOUT).await;
                let decided = match answer.result {
                    Ok(decided) => decided,
                    // Each waiter also asks by itself, and so learns of a lasting failure.
                    Err(error) => {
                        tracing::debug!(%error, "could not ask about the waiters together; trying again");
                        runtime::sleep(PAUSE_AFTER_FAILURE).await;
                        break;
                    }
                };

                let mut others = lock(&self.grant_polls.others);
                for (id, status) in decided {
                    if let Some(waiter) = others.as_mut().and_then(|others| others.remove(&id)) {
                        // This fails if the waiter has gone on by itself.
                        let _ = waiter.send(status);
                    }
                }
            }

            let waiters = u32::try_from(LONG_POLLS_MAX + ids.len()).unwrap_or(u32::MAX);
            runtime::sleep(PAUSE_PER_WAITER * waiters).await;
        }
    }
}

impl GrantPolls {
    /// The waiters that still rely on the task. If there are none, the task must end.
    fn remaining_waiters(&self) -> Option<Vec<LeaseId>> {
        let mut others = lock(&self.others);
        others.as_mut()?.retain(|_, waiter| !waiter.is_closed());
        others.take_if(|others| others.is_empty());
        Some(others.as_ref()?.keys().copied().collect())
    }
}
