//! [`LocalExpiry`]: ends leases of this process by its own clock, where the other system doesn't.
//!
//! An operating system keeps a file lock, and ZooKeeper a session, for as long as the process lives. A `LeaseGuard` whose
//! writer has stopped sending heartbeats must end all the same. So this process closes the file or the session then.
//! DynamoDB has no clock, so the holder alone can tell that its lease has expired.
//!
//! The deadline is the provider's clock before it sent a request, plus the ttl. The guard's deadline is earlier, because
//! it counts from before the call of the provider, on the same clock, and allows for drift.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use crate::{
    runtime::{
        self, Spawner,
        clock::{Clock as _, SystemClock},
        lock,
    },
    types::{LeaseId, Moment},
};

/// The shortest pause between two looks at a deadline that is far away.
const SLEEP_MIN: Duration = Duration::from_millis(100);

/// The leases of this process, each with the resource that keeps it. Dropping the resource must end the lease.
#[derive(Debug)]
pub(super) struct LocalExpiry<R>(Arc<Mutex<BTreeMap<LeaseId, HeldLease<R>>>>);

#[derive(Debug)]
struct HeldLease<R> {
    deadline: Moment,
    resource: Arc<R>,
}

impl<R> Default for LocalExpiry<R> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<R: Send + Sync + 'static> LocalExpiry<R> {
    /// Keeps the resource until the lease ends.
    ///
    /// The task for that outlives the provider, because the writer may still use its guard. If its runtime ends before,
    /// [`remove_expired`](Self::remove_expired) does the same.
    pub(super) fn insert(&self, id: LeaseId, deadline: Moment, resource: R) {
        let lease = HeldLease { deadline, resource: Arc::new(resource) };
        lock(&self.0).insert(id, lease);
        let leases = self.0.clone();

        // A deadline can be set back, but not to less than a ttl.
        let sleep_max = deadline.since(SystemClock.now()).max(SLEEP_MIN);
        Spawner::current().spawn(async move {
            while let Some(remaining) = remaining_or_remove(&leases, id) {
                runtime::sleep(runtime::sleep_before_deadline(remaining.min(sleep_max))).await;
            }
        });
    }

    /// The resource of a lease that has not expired.
    pub(super) fn find(&self, id: LeaseId) -> Option<Arc<R>> {
        let leases = lock(&self.0);
        leases.get(&id).filter(|lease| SystemClock.now() < lease.deadline).map(|lease| lease.resource.clone())
    }

    /// Postpones the deadline of a lease. `false` if it has ended.
    pub(super) fn renew(&self, id: LeaseId, deadline: Moment) -> bool {
        self.move_deadline(id, |present| present.max(deadline))
    }

    /// `choose` gets the present deadline. `false` if the lease has ended.
    pub(super) fn move_deadline(&self, id: LeaseId, choose: impl FnOnce(Moment) -> Moment) -> bool {
        let mut leases = lock(&self.0);
        let now = SystemClock.now();
        match leases.get_mut(&id).filter(|lease| now < lease.deadline) {
            Some(lease) => {
                lease.deadline = choose(lease.deadline);
                true
            }
            None => false,
        }
    }

    /// Ends all leases that have expired.
    pub(super) fn remove_expired(&self) {
        let now = SystemClock.now();
        lock(&self.0).retain(|_, lease| now < lease.deadline);
    }

    /// Ends a lease.
    pub(super) fn remove(&self, id: LeaseId) -> Option<Arc<R>> {
        lock(&self.0).remove(&id).map(|lease| lease.resource)
    }
}

/// The time until a lease expires. Removes it when that is over.
fn remaining_or_remove<R>(leases: &Mutex<BTreeMap<LeaseId, HeldLease<R>>>, id: LeaseId) -> Option<Duration> {
    let mut leases = lock(leases);
    let remaining = leases.get(&id)?.deadline.since(SystemClock.now());
    if remaining.is_zero() {
        leases.remove(&id);
        return None;
    }
    Some(remaining)
}
