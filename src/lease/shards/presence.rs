//! Keeps a worker in its group: holds its presence, updates its view, and admits it.
//!
//! A lost presence is acquired again with the same worker id. Meanwhile the worker keeps the shards whose leases are valid, and
//! no other worker can take them. So that moves nothing.
//!
//! The metadata of a lease can't change. So a worker replaces its presence to report failures, and to answer a worker that has joined.
//! It releases the old presence only when it is admitted with the new one. Until then, the old one keeps workers with another count out.

use std::{convert::Infallible, sync::Arc, time::Duration};

use super::{
    ShardError,
    context::WorkerContext,
    group::GroupName,
    group_watch::{GroupWatch, ViewUpdate},
    status::Status,
};
use crate::{
    expiry::holder::LeaseLost,
    lease::Lease,
    runtime::{self, Either},
    types::Token,
};

/// The pause after the loss of a presence. An agent that is about to stop ends each new lease at once.
const REJOIN_PAUSE: Duration = Duration::from_millis(100);

/// Runs until the worker fails. The last presence stays in the state of the worker.
pub(super) async fn stay_present(context: &WorkerContext) -> Result<Infallible, ShardError> {
    let (mut lost_presence, mut joined): (Option<Arc<Lease>>, _) = (None, None);
    loop {
        let status = Status { joined, failures: context.report.borrow().clone() };
        let metadata = context.metadata_with(&status);
        let acquired = if joined.is_some() && lost_presence.is_none() {
            context.acquire_patiently(GroupName::Presence, &metadata).await
        } else {
            context.acquire(GroupName::Presence, &metadata).await
        };
        let presence = match (acquired, lost_presence.take()) {
            // The cluster may still count the lost one for a quota.
            (Err(ShardError::Refused { .. }), Some(lost)) => {
                if lost.release_lost().await.is_err_and(|error| error.has_unknown_effect()) {
                    lost_presence = Some(lost);
                    runtime::sleep(REJOIN_PAUSE).await;
                }
                continue;
            }
            (result, _) => Arc::new(result?),
        };
        let status = Status { joined: Some(*joined.get_or_insert(presence.token())), ..status };
        context.state.send_modify(|state| state.presence = Some(presence.clone()));
        // A presence doesn't outlive its cluster, so neither does the watch.
        lost_presence = match runtime::select2(keep(context, presence, status), follow_group(context)).await {
            Either::First(ended) => Some(ended?),
            Either::Second(failure) => return failure,
        };
        context.state.send_modify(|state| (state.presence, state.is_admitted) = (None, false));

        // No work runs under a presence, so an operator or a stop needn't wait for it. Dropping it releases it.
        lost_presence.take_if(|presence| presence.is_withdrawn());
        runtime::sleep(REJOIN_PAUSE).await;
    }
}

/// Admits the worker, and replaces its presence whenever that is out of date. Returns the last one when it has ended.
async fn keep(
    context: &WorkerContext,
    mut presence: Arc<Lease>,
    mut status: Status,
) -> Result<Arc<Lease>, ShardError> {
    if let Ok(admission) = presence.until_lost(admission(context, presence.token())).await {
        admission?;
        context.state.send_modify(|state| state.is_admitted = true);
    }
    loop {
        match presence.until_lost(next_presence(context, presence.token(), &mut status)).await {
            Ok(Ok(Err(lost))) | Err(lost) => {
                tracing::info!(%lost, "a worker has lost its presence; joining again");
                return Ok(presence);
            }
            Ok(Ok(Ok(next))) => {
                // Dropping the old one releases it.
                presence = Arc::new(next);
                context.state.send_modify(|state| state.presence = Some(presence.clone()));
            }
            Ok(Err(ShardError::Refused { detail, .. })) => {
                // A quota may have no room for two presences.
                tracing::debug!(detail, "a worker can't replace its presence; joining again");
                let _ = presence.release_shared().await;
                return Ok(presence);
            }
            Ok(Err(error)) => return Err(error),
        }
    }
}

/// Waits until the presence with this token and status is out of date. Returns another one, with which the worker is admitted.
async fn next_presence(
    context: &WorkerContext,
    token: Token,
    status: &mut Status,
) -> Result<Result<Lease, LeaseLost>, ShardError> {
    let (mut state, mut report) = (context.state.subscribe(), context.report.subscribe());
    let is_called =
        async { drop(state.wait_for(|state| state.view.needs_answer(&context.group, token)).await) };
    let has_news = async { drop(report.wait_for(|report| *report != status.failures).await) };
    runtime::select2(is_called, has_news).await;
    status.failures = context.report.borrow().clone();
    let next = context.acquire(GroupName::Presence, &context.metadata_with(status)).await?;
    match next.until_lost(admission(context, next.token())).await {
        Ok(admission) => admission.map(|()| Ok(next)),
        Err(lost) => Ok(Err(lost)),
    }
}

/// Waits for a view that admits the worker with this presence.
async fn admission(context: &WorkerContext, presence: Token) -> Result<(), ShardError> {
    let mut state = context.state.subscribe();
    while !state.borrow_and_update().view.admits(&context.group, presence)? {
        // The sender lives as long as the context.
        let _ = state.changed().await;
    }
    Ok(())
}

async fn follow_group(context: &WorkerContext) -> Result<Infallible, ShardError> {
    let WorkerContext { group, state, .. } = context;
    let mut watch = GroupWatch::new(context);
    loop {
        match watch.next().await? {
            ViewUpdate::View(view) => state.send_modify(|state| state.view = view),
            ViewUpdate::Changes(changes) => {
                state.send_if_modified(|state| state.view.apply(group, &changes));
            }
        }
    }
}
