//! [`GroupWatch`]: keeps the view of a group up to date.
//!
//! It sends the same requests as [`Watch`](crate::events::Watch). But a worker also needs to know up to which index it has all changes, and
//! must fail if it may not read them.
//!
//! A watch begins with the current leases, and begins again if it has missed changes. If they don't fit into its answer, the
//! rest is listed page by page, each at a later index. Then the changes since the beginning are applied. When they have passed the
//! index of the last page, the view is that of one index again.

use std::time::Duration;

use super::{ShardError, context::WorkerContext, view::GroupView};
use crate::{
    rpc::{Call, ChangeKind, ChangeList, Changes, Filter, RequestError},
    runtime,
    state_machine::HolderInfo,
    types::{Name, floor_ms, limits::PAGE_MAX},
};

/// How long an agent waits for a change before it answers that there is none.
const POLL: Duration = Duration::from_secs(5);
/// The timeout of each request.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two answers. Every worker sees every move, so it gets many of them in one answer.
const BATCH_PAUSE: Duration = Duration::from_millis(20);
/// The pause after a failure.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// What a watch has learned.
pub(super) enum ViewUpdate {
    /// Replaces the view.
    View(GroupView),
    /// Continues the view.
    Changes(ChangeList),
}

/// See the module's documentation. Only for one cluster.
pub(super) struct GroupWatch<'a> {
    context: &'a WorkerContext,
    /// No change up to this index is missing. `None` before the first answer.
    after: Option<u64>,
}

impl<'a> GroupWatch<'a> {
    pub(super) fn new(context: &'a WorkerContext) -> Self {
        Self { context, after: None }
    }

    /// The next update; the first one is a whole view. Not cancel-safe.
    pub(super) async fn next(&mut self) -> Result<ViewUpdate, ShardError> {
        let group = &self.context.group;
        // A new view, and the index that it must reach.
        let mut listed: Option<(GroupView, u64)> = None;
        loop {
            if self.after.is_some() {
                runtime::sleep(BATCH_PAUSE).await;
            }
            let wait = if listed.is_some() { BATCH_PAUSE } else { POLL };
            let call = Call::watch(Filter::Prefix(group.prefix().to_owned()), self.after, floor_ms(wait));
            let Changes { changes, up_to } = self.ask(call).await?;
            if let Some(ChangeKind::CurrentLeases { leases, complete, .. }) = changes.first().map(|c| &c.kind)
            {
                listed = Some(self.list(leases.clone(), *complete).await?);
                self.after = None;
            }
            self.after = self.after.max(Some(up_to));
            let Some((mut view, exact_from)) = listed else { return Ok(ViewUpdate::Changes(changes)) };
            view.apply(group, &changes);
            if self.after >= Some(exact_from) {
                return Ok(ViewUpdate::View(view));
            }
            listed = Some((view, exact_from));
        }
    }

    /// These leases and all that follow them, with an index that no page is younger than.
    async fn list(
        &self,
        mut leases: Vec<(Name, HolderInfo)>,
        is_complete: bool,
    ) -> Result<(GroupView, u64), ShardError> {
        let (group, mut view, mut has_more) = (&self.context.group, GroupView::default(), !is_complete);
        loop {
            for (name, holder) in &leases {
                view.insert(group, name, holder.token, &holder.agent, &holder.metadata);
            }
            let Some((name, holder)) = leases.pop().filter(|_| has_more) else { break };
            let call =
                Call::leases(group.prefix().to_owned(), Some((name, holder.token)), PAGE_MAX as u32, false);
            (leases, has_more) = self.ask(call).await?;
        }
        Ok((view, if is_complete { 0 } else { self.ask(Call::read_index()).await? }))
    }

    /// Sends the call until it is answered or refused.
    async fn ask<R>(&self, call: Call<R>) -> Result<R, ShardError> {
        loop {
            match call.send(&**self.context.cluster.requester(), TIMEOUT).await.result {
                Ok(reply) => return Ok(reply),
                Err(RequestError::Stopped(detail)) => {
                    return Err(ShardError::Stopped { detail: detail.text });
                }
                Err(RequestError::Refused(detail)) => return Err(self.context.refusal(detail.text)),
                Err(error) => {
                    let group = self.context.group.name();
                    tracing::debug!(%group, %error, "could not read the leases of a group; trying again");
                }
            }
            runtime::sleep(RETRY_PAUSE).await;
        }
    }
}
