//! The task of a worker, from joining to leaving. It belongs to the agent or client.

use std::{mem::DropGuard, pin::pin, sync::Arc, time::Duration};

use futures_util::future::{join, maybe_done};

use super::{
    ShardError,
    context::{WorkerContext, WorkerState},
    inbox::UNTAKEN_MAX,
    presence::stay_present,
    shard_leases::ShardLeases,
};
use crate::runtime::{self, Either};

/// How long a worker that leaves waits for the end of its presence, before it recalls its shards anyway.
const PRESENCE_HEAD_START: Duration = Duration::from_millis(200);

/// Why a worker leaves its group.
enum LeaveReason {
    Closed,
    Failed(ShardError),
    Neglected,
}

pub(super) fn spawn(context: &Arc<WorkerContext>) {
    // The end is also reported if the task is dropped before it has run.
    let end = DropGuard::new(context.clone(), |context| {
        let detail = context.cluster.requester().stop_error().to_string();
        context.inbox.close(Err(ShardError::Stopped { detail }));
        context.state.send_replace(WorkerState::default());
        context.ended.cancel();
    });
    context.cluster.requester().spawn_abortable(Box::pin(async move {
        run(&end).await;
        drop(end);
    }));
}

async fn run(context: &WorkerContext) {
    let (group, inbox) = (context.group.name(), &context.inbox);
    let mut leases = ShardLeases::new(context);
    loop {
        let reason = runtime::race(inbox.closed(), |_| LeaveReason::Closed)
            .or(stay_present(context), |Err(error)| LeaveReason::Failed(error))
            .or(leases.follow_assignment(), |Err(error)| LeaveReason::Failed(error))
            .or(neglected(context), |()| LeaveReason::Neglected)
            .await;
        match reason {
            LeaveReason::Closed => {}
            LeaveReason::Failed(error) => {
                tracing::warn!(%group, %error, "a worker has failed, and leaves its group");
                inbox.close(Err(error));
            }
            LeaveReason::Neglected => tracing::warn!(
                %group,
                "the program has not asked for its next shard for {UNTAKEN_MAX:?}; the worker leaves its group until it does"
            ),
        }

        step_out(context, &mut leases).await;
        if let Either::First(_) = runtime::select2(inbox.closed(), inbox.wanted()).await {
            return;
        }
    }
}

/// Resolves when the worker must leave, because the program takes no shards. A blocked loop only gives up those that it hasn't begun,
/// because the call that blocks it may be the work on the others.
async fn neglected(context: &WorkerContext) {
    if !context.has_loop {
        return context.inbox.neglected(UNTAKEN_MAX).await;
    }

    loop {
        let patience = context.ttl.unwrap_or(context.cluster.timing().ttl).min(UNTAKEN_MAX);
        context.inbox.neglected(patience).await;
        tracing::warn!(
            group = %context.group.name(),
            "the program has not begun a shard for {patience:?}, so the worker takes no new ones until it runs again; find the call that \
             blocks its runtime or event loop"
        );
        context.state.send_modify(|state| state.is_blocked = true);

        context.inbox.wanted().await;
        context.state.send_modify(|state| state.is_blocked = false);
    }
}

/// Ends the presence and then the shards. In this order, the other workers don't assign a free shard to this one.
async fn step_out(context: &WorkerContext, leases: &mut ShardLeases<'_>) {
    let presence = context.state.send_replace(WorkerState::default()).presence;
    let mut release = pin!(maybe_done(async {
        let Some(presence) = presence else { return };
        if let Err(error) = presence.release_shared().await {
            tracing::debug!(%error, "a presence was not released; it expires within its ttl");
        }
        // The worker has two while it replaces one.
        context.cluster.context.renewer.pending_releases.wait(Some(presence.name())).await;
    }));
    let _ = runtime::timeout(PRESENCE_HEAD_START, release.as_mut()).await;
    join(release, leases.give_back_all()).await;
}
