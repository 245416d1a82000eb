//! Replaces claims by one that overlaps them: a folder around the caller's files, or the rest after a part was released.
//!
//! A lease can't grow or shrink. So the new request joins the queue behind the old leases. If nothing else is in its way, the
//! old leases are released, and the entry that ends the last one grants the new one. Requests that come later queue behind it.

use std::{pin::pin, time::Duration};

use leasehold::{Client, errors::AcquireError};

use super::{
    request::Request,
    session::{Session, TRY_AGAIN},
    state::Claim,
};
use crate::{
    commands::claims::{overlaps::Overlaps, target::extents_of, text::quote_all},
    error::describe_error,
    runtime::{Either, select2, timeout},
};

/// How long each of the two steps may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// The caller still has its old claims, unless the text says otherwise.
pub(super) enum ExchangeError {
    /// Other agents would come first. The text names them.
    Taken(String),
    Failed(AcquireError),
    Other(String),
}

impl Session {
    /// The caller has taken `old` out of the state, and holds the lock `changes`.
    pub(super) async fn exchange(
        &self,
        client: &Client,
        old: Vec<Claim>,
        request: &Request,
    ) -> Result<Claim, ExchangeError> {
        let mut acquire = pin!(request.acquire_set(client, true));
        let queue = async {
            if let Either::First(acquired) = select2(&mut acquire, request.queued.notified()).await {
                return acquired.map(Some).map_err(ExchangeError::Failed);
            }
            let overlaps = Overlaps::read(client, &extents_of(&request.targets)).await;
            let overlaps = overlaps.map_err(|error| unchanged(&describe_error(error)))?;
            self.describe_obstacles(client, request, &overlaps)
                .map_or(Ok(None), |text| Err(ExchangeError::Taken(text)))
        };
        let queued =
            timeout(STEP_TIMEOUT, queue).await.unwrap_or_else(|| Err(unchanged("The cluster didn't answer")));
        let granted = match queued {
            Ok(granted) => granted,
            Err(error) => {
                self.state().held.extend(old);
                return Err(error);
            }
        };
        let names = quote_all(old.iter().flat_map(|claim| &claim.targets));
        for claim in old {
            // The caller may have lost a claim just now. Then another agent may have changed its files.
            let caller = claim.caller.clone();
            if let Err(failure) = self.end_claim(claim).await {
                self.state().notify_of_loss(&caller, failure);
            }
        }
        match granted {
            Some(claim) => Ok(claim),
            None => timeout(STEP_TIMEOUT, acquire).await.and_then(Result::ok).ok_or_else(|| {
                ExchangeError::Other(format!(
                    "You have lost your claim on {names}: it was released, and the claim that replaces it was not granted. \
                     Stop changing it. To go on, claim it again, and then check what has changed."
                ))
            }),
        }
    }
}

fn unchanged(cause: &str) -> ExchangeError {
    ExchangeError::Other(format!("{cause}. Your claims have not changed. {TRY_AGAIN}"))
}
