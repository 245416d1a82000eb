//! [`Class`]: what a request is for, and what it costs.

use crate::{
    rpc::{BatchedRequest, Request},
    types::limits::CALLER_WORK_UNITS,
};

/// The cost of a list: up to a thousand leases are read, copied and encoded. A change, or a query for one name, costs one.
pub(super) const LIST_COST: u32 = CALLER_WORK_UNITS / 2;
/// This many renewals have a cost of one.
const RENEWALS_PER_COST: usize = 128;
/// The same for the names of a set.
const NAMES_PER_COST: usize = 32;

/// No request waits behind one of another class. So renewals and reads also go on while changes wait for a stalled disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Class {
    /// Keeps leases and waiters.
    Renewal,
    /// Ends a lease or a waiter, and so frees something.
    Ending,
    /// New work.
    Acquire,
    /// Reads, and all that is rare.
    Query,
    /// Waits for a grant, which takes time and no work.
    Wait,
    /// The same for a change.
    Watch,
}

impl Class {
    pub(super) const ALL: [Self; 6] =
        [Self::Renewal, Self::Ending, Self::Acquire, Self::Query, Self::Wait, Self::Watch];

    pub(crate) fn of(request: &Request) -> Self {
        let is_acquire = |request| matches!(request, &BatchedRequest::Acquire(_));
        match request {
            Request::Renew { .. } | Request::RenewInTerm { .. } => Self::Renewal,
            Request::Acquire(_) => Self::Acquire,
            Request::Batch(requests) if requests.iter().any(is_acquire) => Self::Acquire,
            Request::Batch(_)
            | Request::Release { .. }
            | Request::Cancel { .. }
            | Request::Transfer { .. }
            | Request::Revoke { .. } => Self::Ending,
            Request::AwaitGrant { .. } => Self::Wait,
            Request::Watch { .. } => Self::Watch,
            _ => Self::Query,
        }
    }

    /// Classes with the same number share the quotas of requests. Endings wait for the disk, so they don't share with renewals.
    pub(super) fn quota(self) -> usize {
        match self {
            Self::Renewal => 0,
            Self::Ending => 1,
            Self::Acquire | Self::Query | Self::Wait => 2,
            Self::Watch => 3,
        }
    }
}

/// The units of work that a request takes while it is in progress. One without a cost never waits for its turn.
pub(super) fn cost(request: &Request) -> u32 {
    let units = match request {
        Request::AwaitGrant { .. } | Request::Watch { .. } | Request::Status | Request::AppliedIndex => 0,
        Request::Leases { .. }
        | Request::Waiters { .. }
        | Request::Jobs { .. }
        | Request::NameReport { .. }
        | Request::History { .. } => return LIST_COST,
        Request::Acquire(acquire) => 1 + acquire.names().count() / NAMES_PER_COST,
        Request::Renew { leases } | Request::ExpireNow { leases } | Request::DecidedWaiters { leases } => {
            1 + leases.len() / RENEWALS_PER_COST
        }
        Request::Batch(requests) => requests.len().max(1),
        _ => 1,
    };
    u32::try_from(units).unwrap_or(u32::MAX)
}
