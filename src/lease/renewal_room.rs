//! [`RenewalRoom`]: keeps a part of a connection free for renewals.
//!
//! A connection has [`REQUESTS_IN_FLIGHT_MAX`] places. Waits and watches keep theirs for seconds, and changes for as long as the
//! disks stall. So those wait here, in their order of arrival, before they could take the last ones.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::{
    rpc::{Request, RequestError},
    runtime::{self, Stopwatch},
    types::{limits::REQUESTS_IN_FLIGHT_MAX, round_to_ms},
};

/// The places that only renewals take, and as many that no wait or watch takes.
const RESERVED: usize = REQUESTS_IN_FLIGHT_MAX / 32;

/// See the module's documentation.
pub(crate) struct RenewalRoom {
    others: Semaphore,
    waits: Semaphore,
}

/// The place of a request, until it is dropped.
pub(crate) struct Place<'a> {
    _permits: [Option<SemaphorePermit<'a>>; 2],
}

impl Default for RenewalRoom {
    fn default() -> Self {
        let others = REQUESTS_IN_FLIGHT_MAX - RESERVED;
        Self { others: Semaphore::new(others), waits: Semaphore::new(others - RESERVED) }
    }
}

impl RenewalRoom {
    /// Waits until the request may be sent. Also returns what is left of its time. Cancel-safe.
    pub(crate) async fn enter(
        &self,
        request: &Request,
        within: Duration,
    ) -> Result<(Place<'_>, Duration), RequestError> {
        let is_renewal = matches!(request, Request::Renew { .. } | Request::RenewInTerm { .. });
        let needed = [request.wait_time().map(|_| &self.waits), (!is_renewal).then_some(&self.others)];
        let (mut permits, mut left) = ([None, None], within);
        for (permit, places) in permits.iter_mut().zip(needed) {
            let Some(places) = places else { continue };
            *permit = places.try_acquire().ok();
            if permit.is_none() {
                let began = Stopwatch::start();
                // Boxed, because it is rare, and would make the futures of all requests larger.
                let Ok(Ok(free)) = Box::pin(runtime::timeout(left, places.acquire())).await else {
                    return Err(RequestError::Unavailable(format!(
                        "this process had too many other requests in progress for {:?}; send fewer at a time",
                        round_to_ms(within)
                    )));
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
    use crate::LeaseId;

    #[tokio::test]
    async fn waits_leave_room_for_changes_and_both_for_renewals() {
        let (room, lease_id) = (RenewalRoom::default(), LeaseId::from_bits(1));
        let enter = |request| room.enter(request, Duration::MAX).now_or_never().map(Result::unwrap);
        let (wait, change) = (Request::AwaitGrant { lease_id, timeout_ms: 1 }, Request::Cancel { lease_id });
        let renewal = Request::Renew { leases: vec![lease_id] };
        let waits: Vec<_> = std::iter::from_fn(|| enter(&wait)).collect();
        let changes: Vec<_> = std::iter::from_fn(|| enter(&change)).collect();
        assert_eq!((waits.len(), changes.len()), (REQUESTS_IN_FLIGHT_MAX - 2 * RESERVED, RESERVED));
        assert!(enter(&renewal).is_some());
        drop(waits);
        assert!(enter(&change).is_some());
    }
}
