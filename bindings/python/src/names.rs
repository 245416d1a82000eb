//! [`Names`]: what a lock is on.

use leasehold::{
    ClusterHandle,
    errors::ReadError,
    leases::{LeaseRequest, Name},
};
use pyo3::prelude::*;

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
        for name in self.names.iter().chain(&self.subtrees) {
            let is_held = cluster.holder(name).await?.is_some();
            if is_held != self.is_any {
                return Ok(is_held);
            }
        }
        // A root of the greatest length has nothing below it.
        for prefix in self.subtrees.iter().filter_map(|root| Name::new(format!("{root}/")).ok()) {
            if !cluster.leases(prefix.as_str(), None, 1).await?.0.is_empty() {
                return Ok(true);
            }
        }
        Ok(self.is_any)
    }
}
