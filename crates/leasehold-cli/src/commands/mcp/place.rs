//! [`Place`]: a request in the queue. It has a task of its own, so that it can outlive the call that made it.

use leasehold::{Client, errors::AcquireError};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::{request::Request, state::Claim};
use crate::runtime::{self, Either, select2};

/// How many places all callers may have together.
pub(super) const PLACES_MAX: usize = 256;

/// Dropping it leaves the queue, or releases the grant.
pub(super) struct Place {
    pub(super) request: Request,
    pub(super) result: oneshot::Receiver<Result<Claim, AcquireError>>,
    /// Whether a call has ended early to report a deadlock. Later calls wait, so that the caller doesn't spin.
    pub(super) has_reported_deadlock: bool,
    _permit: OwnedSemaphorePermit,
}

impl Place {
    pub(super) fn take(client: Client, request: Request, permit: OwnedSemaphorePermit) -> Self {
        let (mut sender, result) = oneshot::channel();
        let own_request = request.clone();
        runtime::spawn(async move {
            let ended = select2(own_request.acquire(&client, true), sender.closed()).await;
            if let Either::First(acquired) = ended {
                drop(sender.send(acquired));
            }
        });
        Self { request, result, has_reported_deadlock: false, _permit: permit }
    }

    pub(super) fn has_result(&self) -> bool {
        !self.result.is_empty()
    }
}
