//! [`Names`]: what a lock is on.

use futures_util::future::try_join_all;
use leasehold::{
    ClusterHandle,
    errors::ReadError,
    leases::{LeaseRequest, Name},
};
use pyo3::prelude::*;

/// How many reads `is_locked` sends together. They share their round trips, and leave room for the client's other requests.
const READS_AT_ONCE: usize = 64;

/// `Names` of `leasehold/_names.py`: one name, a set, or any one of several names.
#[derive(FromPyObject)]
pub(crate) struct Names {
    names: Vec<String>,
    subtrees: Vec<String>,
    is_any: bool,
}

impl Names {
    /// The name of a permit, which has only one.
    pub(crate) fn first(&self) -> &str {
        self.names.first().map_or("", String::as_str)
    }

    pub(crate) fn request(&self, cluster: &ClusterHandle) -> LeaseRequest {
        let request = match &self.names[..] {
            [name] => cluster.lease(name),
            names if self.is_any => cluster.lease_any(names),
            names => cluster.lease_all(names),
        };
        self.subtrees.iter().fold(request, |request, root| request.subtree(root))
    }

    /// Whether a part of the set is held; or for any one of several names, whether all of them are.
    pub(crate) async fn is_locked(&self, cluster: &ClusterHandle) -> Result<bool, ReadError> {
        for names in self.names.chunks(READS_AT_ONCE).chain(self.subtrees.chunks(READS_AT_ONCE)) {
            let holders = try_join_all(names.iter().map(|name| cluster.holder(name))).await?;
            if holders.iter().any(|holder| holder.is_some() != self.is_any) {
                return Ok(!self.is_any);
            }
        }

        // A root of the greatest length has nothing below it.
        let prefixes: Vec<_> =
            self.subtrees.iter().filter_map(|root| Name::new(format!("{root}/")).ok()).collect();
        for prefixes in prefixes.chunks(READS_AT_ONCE) {
            let reads = prefixes.iter().map(|prefix| cluster.leases(prefix.as_str(), None, 1));
            if try_join_all(reads).await?.iter().any(|(leases, _)| !leases.is_empty()) {
                return Ok(true);
            }
        }
        Ok(self.is_any)
    }
}
