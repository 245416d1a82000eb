//! [`PendingReleases`]: the names that this process is releasing.
//!
//! A dropped lease is released in the background. A `try_acquire` right after the drop could overtake the release, and
//! would find the name held by its own process. So it waits until the releases that began before it have ended. A stop
//! waits for all of them.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio_util::sync::CancellationToken;

use super::acquire::LeaseContext;
use crate::types::{LeaseId, Name, generational_map::GenerationalTree};

/// See the module's documentation.
#[derive(Default)]
pub(crate) struct PendingReleases {
    releases: Mutex<Releases>,
}

/// A release gets a token when someone waits for it, and cancels it at its end. A set has no name here, and counts as overlapping
/// everything. Names are known by their hashes, which are quicker to compare. A collision only makes a caller wait for one more release.
type Releases = GenerationalTree<(Option<u32>, LeaseId), Option<CancellationToken>>;

fn key(name: Option<&Name>, id: LeaseId) -> (Option<u32>, LeaseId) {
    (name.map(|name| crc32fast::hash(name.as_str().as_bytes())), id)
}

/// A release that has begun. Dropping it ends the release, whether it succeeded or not.
pub(super) struct PendingRelease {
    context: Arc<LeaseContext>,
    name: Option<Name>,
    key: (Option<u32>, LeaseId),
}

impl PendingReleases {
    fn lock(&self) -> MutexGuard<'_, Releases> {
        self.releases.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn count(&self) -> usize {
        self.lock().len()
    }

    pub(super) fn ids(&self) -> BTreeSet<LeaseId> {
        self.lock().keys().map(|(_, id)| *id).collect()
    }

    /// Waits until the releases of this name or set that have begun have ended. Cancel-safe.
    pub(super) async fn wait(&self, name: Option<&Name>) {
        let pending: Vec<_> = {
            let mut releases = self.lock();
            let releases = releases.promote();
            let token = |end: &mut Option<CancellationToken>| end.get_or_insert_default().clone();
            let mut of = |name: Option<&Name>| -> Vec<_> {
                let id = |bits| key(name, LeaseId::from_bits(bits));
                releases.range_mut(id(0)..=id(u128::MAX)).map(|(_, end)| token(end)).collect()
            };
            if name.is_some() {
                [of(name), of(None)].concat()
            } else {
                releases.values_mut().map(token).collect()
            }
        };
        for end in pending {
            end.cancelled().await;
        }
    }
}

impl PendingRelease {
    pub(super) fn begin(context: &Arc<LeaseContext>, name: Option<&Name>, id: LeaseId) -> Self {
        let key = key(name, id);
        context.renewer.pending_releases.lock().get_or_insert_with(key, || None);
        Self { context: context.clone(), name: name.cloned(), key }
    }

    pub(super) fn context(&self) -> &Arc<LeaseContext> {
        &self.context
    }

    /// `None` for a set.
    pub(super) fn name(&self) -> Option<&Name> {
        self.name.as_ref()
    }

    pub(super) fn lease_id(&self) -> LeaseId {
        self.key.1
    }
}

impl Drop for PendingRelease {
    fn drop(&mut self) {
        let end = self.context.renewer.pending_releases.lock().remove(&self.key);
        if let Some(end) = end.flatten() {
            end.cancel();
        }
    }
}
