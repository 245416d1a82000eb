//! [`ReplicaHandler`]: handles the requests that any agent can answer from its own replica.

use std::{sync::Arc, time::Duration};

use super::leader_route::LeaderRoute;
use crate::{
    agent::{
        context::NodeContext,
        events::{apply_notifier::ApplyNotifier, history::HistoryLog, watch_server::WatchServer},
        lifecycle::Lifecycle,
        status_report::StatusReporter,
    },
    raft::Replica,
    rpc::{Request, RequestError, Response, StatusReport},
    runtime::{self, Either, clock::Clock},
    state_machine::{HolderInfo, NameReport},
    types::{Name, Token, limits::PAGE_MAX},
};

/// The timeout for finding out whether the index of a watch is missing only in this replica, or in the whole cluster.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// See the module's documentation.
pub(super) struct ReplicaHandler {
    clock: Arc<dyn Clock>,
    lifecycle: Arc<Lifecycle>,
    replica: Arc<Replica>,
    leader: Arc<LeaderRoute>,
    notifier: Arc<ApplyNotifier>,
    watches: WatchServer,
    history: Arc<HistoryLog>,
    reporter: StatusReporter,
}

impl ReplicaHandler {
    pub(super) fn new(
        context: &NodeContext,
        leader: Arc<LeaderRoute>,
        notifier: Arc<ApplyNotifier>,
        history: Arc<HistoryLog>,
    ) -> Self {
        Self {
            clock: context.settings.clock.clone(),
            lifecycle: context.lifecycle.clone(),
            replica: context.replica.clone(),
            leader,
            watches: WatchServer::new(context, notifier.recent_events()),
            notifier,
            history,
            reporter: StatusReporter::new(context),
        }
    }

    pub(super) fn status(&self) -> StatusReport {
        self.reporter.report()
    }

    /// Handles a request with this node's replica. For linearizable requests, the replica first catches up with the
    /// leader.
    pub(super) async fn handle(&self, request: &Request, within: Duration) -> Result<Response, RequestError> {
        if !matches!(request, Request::Status) {
            self.lifecycle.check_serving()?;
        }
        Ok(match request {
            Request::AwaitGrant { lease_id, timeout_ms } => {
                let timeout = Duration::from_millis(*timeout_ms).min(within);
                let clock = self.clock.as_ref();
                let status = self.notifier.await_grant(&self.replica, clock, *lease_id, timeout).await;
                Response::QueueStatus(status)
            }
            Request::Holder { name } => {
                self.leader.catch_up(within).await?;
                let reading = self.replica.read();
                Response::Holder(reading.table().holder(name).map(|view| view.info()))
            }
            Request::NameReport { name } => {
                self.leader.catch_up(within).await?;
                Response::NameReport(Box::new(NameReport::new(self.replica.read().table(), name)))
            }
            Request::Leases { prefix, after, limit } => {
                self.leader.catch_up(within).await?;
                let limit = usize::try_from(*limit).unwrap_or(usize::MAX);
                let after = after.as_ref().map(|(name, token)| (name, *token));
                let (leases, more) = self.list_leases(prefix, after, limit);
                Response::Leases { leases, more }
            }
            Request::Watch { filter, after, timeout_ms } => {
                let timeout = Duration::from_millis(*timeout_ms).min(within);
                let catch_up = async { self.leader.catch_up(CATCH_UP_TIMEOUT).await.is_ok() };
                let changes = self.watches.wait_for_changes(filter, *after, timeout, catch_up);
                match runtime::select2(changes, self.lifecycle.wait_until_stopped()).await {
                    Either::First(changes) => Response::Changes(changes),
                    Either::Second(reason) => return Err(RequestError::Stopped(reason)),
                }
            }
            Request::History { filter, since_unix_ms } => {
                let (events, more) = self.history.events(filter, *since_unix_ms);
                Response::History { events, more }
            }
            Request::AppliedIndex => Response::Index(self.replica.read().index()),
            Request::Status => Response::Status(Box::new(self.status())),
            other => return Err(RequestError::Refused(format!("{other:?} needs the leader"))),
        })
    }

    /// A page of the leases in this replica, and whether there are more.
    fn list_leases(
        &self,
        prefix: &str,
        after: Option<(&Name, Token)>,
        limit: usize,
    ) -> (Vec<(Name, HolderInfo)>, bool) {
        let reading = self.replica.read();
        let limit = limit.clamp(1, PAGE_MAX);
        let mut leases: Vec<_> = reading
            .table()
            .leases(prefix, after)
            .take(limit + 1)
            .map(|view| (view.name.clone(), view.info()))
            .collect();
        let more = leases.len() > limit;
        leases.truncate(limit);
        (leases, more)
    }
}
