//! [`Grant`]: what the cluster has given to a lease.

use crate::types::{LeaseId, Name, NameSet, Token};

/// The identity of a granted lease.
#[derive(Clone)]
pub(crate) struct Grant {
    pub(super) names: GrantedNames,
    pub(crate) id: LeaseId,
    pub(crate) token: Token,
}

/// Takes no more memory than a name.
#[derive(Clone)]
pub(super) enum GrantedNames {
    One(Name),
    Set(NameSet),
}

impl Grant {
    /// With a set, its first name.
    pub(super) fn name(&self) -> &Name {
        match &self.names {
            GrantedNames::One(name) => name,
            GrantedNames::Set(set) => set.first(),
        }
    }

    pub(super) fn set(&self) -> Option<&NameSet> {
        match &self.names {
            GrantedNames::One(_) => None,
            GrantedNames::Set(set) => Some(set),
        }
    }
}
