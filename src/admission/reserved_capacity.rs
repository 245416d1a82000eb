//! [`ReservedCapacity`]: keeps the last places of a connection for the more urgent classes.
//!
//! A connection has [`REQUESTS_IN_FLIGHT_MAX`] places. Waits and watches keep theirs for seconds, and changes for as long as the
//! disks stall. So those wait here, in their order of arrival, before they could take the last ones.
//!
//! A watch never takes the place of a waiter, whose grant would then be late. The first watches have a few places of their own. The
//! others use a second connection, which most clients never need: each one costs its agent an open file.

use std::{slice, time::Duration};

use tokio::sync::{Semaphore, SemaphorePermit};

use super::Class;
use crate::{
    rpc::{Cause, Request, RequestError},
    runtime::{self, Stopwatch},
    transport::ConnectionClass,
    types::{
        limits::{CLIENT_WATCHES_MAX, REQUESTS_IN_FLIGHT_MAX},
        round_to_ms,
    },
};

/// The places that only renewals take. As many more are for them and releases, and as many more for all but waits and watches.
const RESERVED: usize = REQUESTS_IN_FLIGHT_MAX / 32;
/// The places of watches on the first connection.
const FIRST_WATCHES: usize = REQUESTS_IN_FLIGHT_MAX / 8;
/// The places of watches on both. The default quota `requests_per_peer` allows as many.
const ALL_WATCHES: usize = REQUESTS_IN_FLIGHT_MAX;

// The library's own watches have the rest.
const _: () = assert!(CLIENT_WATCHES_MAX < ALL_WATCHES);

/// See the module's documentation.
pub(crate) struct ReservedCapacity {
    /// Any request but a watch needs a permit of each semaphore from that of its class on.
    shared: [Semaphore; 3],
    all_watches: Semaphore,
    first_watches: Semaphore,
}

/// The place of a request, until it is dropped.
pub(crate) struct Place<'a> {
    pub(crate) connection: ConnectionClass,
    _permits: [Option<SemaphorePermit<'a>>; 3],
}

impl Default for ReservedCapacity {
    fn default() -> Self {
        let places = REQUESTS_IN_FLIGHT_MAX - FIRST_WATCHES;
        Self {
            shared: [3, 2, 1].map(|reserves| Semaphore::new(places - reserves * RESERVED)),
            all_watches: Semaphore::new(ALL_WATCHES),
            first_watches: Semaphore::new(FIRST_WATCHES),
        }
    }
}

impl ReservedCapacity {
    /// Waits until the request may be sent. Also returns what is left of its time. Cancel-safe.
    pub(crate) async fn enter(
        &self,
        request: &Request,
        within: Duration,
    ) -> Result<(Place<'_>, Duration), RequestError> {
        let class = Class::of(request);
        let needed = match class {
            Class::Watch => slice::from_ref(&self.all_watches),
            Class::Wait => &self.shared,
            Class::Acquire | Class::Query => &self.shared[1..],
            Class::Ending => &self.shared[2..],
            Class::Renewal => &[],
        };
        let (mut permits, mut left) = ([None, None, None], within);
        for (permit, places) in permits.iter_mut().zip(needed) {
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

        let mut connection = ConnectionClass::Request;
        if class == Class::Watch {
            match self.first_watches.try_acquire() {
                Ok(permit) => permits[1] = Some(permit),
                Err(_) => connection = ConnectionClass::OF_FURTHER_WATCHES,
            }
        }
        Ok((Place { connection, _permits: permits }, left))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::{rpc::Filter, types::LeaseId};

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
            [REQUESTS_IN_FLIGHT_MAX - FIRST_WATCHES - 3 * RESERVED, RESERVED, RESERVED]
        );
        assert!(enter(&renewal).is_some());
        drop(places);
        assert!(enter(&requests[0]).is_some());
    }

    #[tokio::test]
    async fn watches_take_no_place_of_a_waiter_and_fill_no_connection() {
        let capacity = ReservedCapacity::default();
        let fill = |request| {
            let enter = || capacity.enter(request, Duration::MAX).now_or_never();
            Vec::from_iter(std::iter::from_fn(enter).map(|entered| entered.unwrap().0))
        };
        let watch = Request::Watch { filter: Filter::Prefix(String::new()), after: None, timeout_ms: 1 };
        let wait = Request::AwaitGrant { lease_id: LeaseId::from_bits(1), timeout_ms: 1 };

        let (watches, waits) = (fill(&watch), fill(&wait));
        assert_eq!(watches.len(), ALL_WATCHES);
        let on_first =
            watches.iter().chain(&waits).filter(|place| place.connection == ConnectionClass::Request);
        assert_eq!(on_first.count(), REQUESTS_IN_FLIGHT_MAX - 3 * RESERVED);
        assert_eq!(waits.len(), REQUESTS_IN_FLIGHT_MAX - FIRST_WATCHES - 3 * RESERVED);
    }
}
