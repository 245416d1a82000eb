//! [`ReservedCapacity`]: keeps the last places of a connection for the more urgent classes.
//!
//! A connection has [`REQUESTS_IN_FLIGHT_MAX`] places. Waits and watches keep theirs for seconds, and changes for as long as the
//! disks stall. So those wait here, in their order of arrival, before they could take the last ones.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use super::Class;
use crate::{
    rpc::{Cause, Request, RequestError},
    runtime::{self, Stopwatch},
    types::{limits::REQUESTS_IN_FLIGHT_MAX, round_to_ms},
};

/// The places that only renewals take. As many more are for them and releases, and as many more for all but waits and watches.
const RESERVED: usize = REQUESTS_IN_FLIGHT_MAX / 32;

/// See the module's documentation. A request needs a permit of each semaphore from that of its class on.
pub(crate) struct ReservedCapacity([Semaphore; 3]);

/// The place of a request, until it is dropped.
pub(crate) struct Place<'a> {
    _permits: [Option<SemaphorePermit<'a>>; 3],
}

impl Default for ReservedCapacity {
    fn default() -> Self {
        Self([3, 2, 1].map(|reserves| Semaphore::new(REQUESTS_IN_FLIGHT_MAX - reserves * RESERVED)))
    }
}

impl ReservedCapacity {
    /// Waits until the request may be sent. Also returns what is left of its time. Cancel-safe.
    pub(crate) async fn enter(
        &self,
        request: &Request,
        within: Duration,
    ) -> Result<(Place<'_>, Duration), RequestError> {
        let first = match Class::of(request) {
            Class::Wait => 0,
            Class::Acquire | Class::Query => 1,
            Class::Ending => 2,
            Class::Renewal => 3,
        };
        let (mut permits, mut left) = ([None, None, None], within);
        for (permit, places) in permits.iter_mut().zip(&self.0).skip(first) {
            *permit = places.try_acquire().ok();
            if permit.is_none() {
                let began = Stopwatch::start();
                // Boxed, because it is rare, and would make the futures of all requests larger.
                let Ok(Ok(free)) = Box::pin(runtime::timeout(left, places.acquire())).await else {
                    return Err(RequestError::Unavailable(Cause::TooManyCalls.with(format!(
                        "this process is overloaded: it had too many other requests in progress for {:?}; send fewer at a time",
                        round_to_ms(within)
                    ))));
                };
                (*permit, left) = (Some(free), left.saturating_sub(began.elapsed()));
            }
        }
        Ok((Place { _permits: permits }, left))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::types::LeaseId;

    #[tokio::test]
    async fn each_class_leaves_room_for_the_more_urgent_ones() {
        let (capacity, lease_id) = (ReservedCapacity::default(), LeaseId::from_bits(1));
        let enter = |request| capacity.enter(request, Duration::MAX).now_or_never().map(Result::unwrap);
        let requests =
            [Request::AwaitGrant { lease_id, timeout_ms: 1 }, Request::Status, Request::Cancel { lease_id }];
        let renewal = Request::Renew { leases: vec![lease_id] };
        let places =
            requests.each_ref().map(|request| std::iter::from_fn(|| enter(request)).collect::<Vec<_>>());
        assert_eq!(
            places.each_ref().map(Vec::len),
            [REQUESTS_IN_FLIGHT_MAX - 3 * RESERVED, RESERVED, RESERVED]
        );
        assert!(enter(&renewal).is_some());
        drop(places);
        assert!(enter(&requests[0]).is_some());
    }
}
