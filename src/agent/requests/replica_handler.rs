//! [`ReplicaHandler`]: handles the requests that any agent can answer from its own replica.
//!
//! While the replica is behind, the leader answers them. While it is cut off, no wait or watch reports that nothing has happened.

use std::{sync::Arc, time::Duration};

use super::{leader_route::LeaderRoute, replica_state::ReplicaState};
use crate::{
    agent::{
        context::NodeContext,
        events::{apply_notifier::ApplyNotifier, history::HistoryLog, watch_server::WatchServer},
        lifecycle::Lifecycle,
        status_report::StatusReporter,
    },
    lease::try_ask_once,
    raft::{Consensus, Replica},
    rpc::{
        Call, Changes, Query, QueryReply, QueueStatus, Request, RequestError, Response, StatusReport,
        first_page,
    },
    runtime::{
        self, Either,
        clock::{self, Clock},
        watch,
    },
    state_machine::{HolderInfo, NameReport, WaiterInfo},
    transport::Transport,
    types::{Deadline, LeaseId, Name, NodeId, floor_ms, limits::PAGE_MAX},
};

/// The timeout for finding out whether the index of a watch is missing only in this replica, or in the whole cluster.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// An agent that is cut off waits this long before it says so. Otherwise clients would go round in circles during an outage.
const CUT_OFF_PAUSE: Duration = Duration::from_secs(1);
/// The pause before the leader is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// See the module's documentation.
pub(super) struct ReplicaHandler {
    node: NodeId,
    consensus: Consensus,
    transport: Arc<dyn Transport>,
    state: watch::Sender<ReplicaState>,
    clock: Arc<dyn Clock>,
    lifecycle: Arc<Lifecycle>,
    replica: Arc<Replica>,
    leader: Arc<LeaderRoute>,
    notifier: Arc<ApplyNotifier>,
    watches: WatchServer,
    history: Arc<HistoryLog>,
    reporter: StatusReporter,
}

/// What ends the work on a request.
enum RequestWake {
    Read(Result<Response, RequestError>),
    CutOff,
    ChangesWhileBehind(Response),
}

/// What ends a read at the leader.
enum LeaderRead<T> {
    Answered(Result<T, RequestError>),
    LeaderReplaced,
    CaughtUp,
}

impl ReplicaHandler {
    pub(super) fn new(
        context: &NodeContext,
        leader: Arc<LeaderRoute>,
        notifier: Arc<ApplyNotifier>,
        history: Arc<HistoryLog>,
    ) -> Self {
        Self {
            node: context.node_id,
            consensus: context.consensus.clone(),
            transport: context.transport.clone(),
            state: watch::Sender::new(ReplicaState::Current),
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

    pub(super) fn set_state(&self, new: ReplicaState) {
        self.state.send_if_modified(|state| std::mem::replace(state, new) != new);
    }

    /// An index that the cluster has committed, and that is as recent as this node knows.
    pub(super) fn known_index(&self) -> u64 {
        let applied = self.replica.read().index();
        let is_behind = *self.state.borrow() == ReplicaState::Behind;
        if is_behind { applied.max(self.consensus.leader_committed()) } else { applied }
    }

    /// Handles a request that needs no leader.
    pub(super) async fn handle(&self, request: &Request, within: Duration) -> Result<Response, RequestError> {
        if !matches!(request, Request::Status) {
            self.lifecycle.check_serving()?;
        }
        if matches!(request, Request::Status | Request::AppliedIndex | Request::History { .. }) {
            return self.handle_here(request, within).await;
        }
        let state_index_min =
            if matches!(request, Request::Watch { after: None, .. }) { self.known_index() } else { 0 };
        let at_leader = |address: String, left: Duration| async move {
            // The leader must answer in time that nothing has happened.
            let request = with_wait_time(request, left / 2);
            match try_ask_once(&*self.transport, &address, &request, left).await {
                Ok(Response::Failed(failure)) => Err(failure),
                // The agent at the leader's address may have started again since, even without its data.
                Ok(Response::Changes(state)) if state.up_to < state_index_min => {
                    Err(RequestError::Unavailable("the agent at the leader's address is behind, too".into()))
                }
                result => result.map_err(|error| RequestError::from(&error)),
            }
        };
        let mut wait = request.wait_time().map(|wait| Deadline::new(self.clock.now(), wait));
        let here = |left: Duration| {
            let wait = wait.as_mut().map(|wait| wait.remaining(self.clock.now()).unwrap_or_default());
            self.handle_here(request, wait.map_or(left, |wait| wait.min(left)))
        };
        let is_wait = request.wait_time().is_some_and(|wait| !wait.is_zero());

        let response = match runtime::race(self.read(within, here, at_leader), RequestWake::Read)
            .or(self.wait_until_cut_off(is_wait), |()| RequestWake::CutOff)
            .or(self.changes_while_behind(request, within), RequestWake::ChangesWhileBehind)
            .await
        {
            RequestWake::Read(response) => Some(response?),
            RequestWake::CutOff => None,
            RequestWake::ChangesWhileBehind(changes) => Some(changes),
        };

        let is_cut_off = is_wait && *self.state.borrow() == ReplicaState::CutOff;
        response.filter(|response| !is_cut_off || is_news(response)).ok_or_else(|| {
            RequestError::Unavailable(
                "the agent has no contact to a majority of the voters, so it may miss changes".into(),
            )
        })
    }

    /// The lease that this id holds. Linearizable.
    pub(super) async fn find(
        &self,
        id: LeaseId,
        within: Duration,
    ) -> Result<Option<(Name, HolderInfo)>, RequestError> {
        let here = |left| async move {
            self.leader.catch_up(left).await?;
            Ok(self.replica.read().table().lease(&id).map(|view| (view.name.clone(), view.info())))
        };
        let at_leader = |address: String, left| async move {
            match Query::Lease(id).ask(&*self.transport, &address, left).await? {
                QueryReply::Lease(found) => found,
                _ => Err(QueryReply::unexpected()),
            }
        };
        self.read(within, here, at_leader).await
    }

    /// Reads from this replica, or from the leader's while this one is behind. Both get the remaining time.
    async fn read<T, H, L>(
        &self,
        within: Duration,
        mut here: impl FnMut(Duration) -> H,
        at_leader: impl Fn(String, Duration) -> L,
    ) -> Result<T, RequestError>
    where
        H: Future<Output = Result<T, RequestError>>,
        L: Future<Output = Result<T, RequestError>>,
    {
        let (mut deadline, mut state) = (Deadline::new(self.clock.now(), within), self.state.subscribe());
        loop {
            let left = deadline.remaining(self.clock.now()).unwrap_or_default();
            if *state.borrow_and_update() != ReplicaState::Behind || left.is_zero() {
                let falls_behind =
                    async { drop(state.wait_for(|state| *state == ReplicaState::Behind).await) };
                match runtime::select2(here(left), falls_behind).await {
                    Either::First(result) => return result,
                    Either::Second(()) if left.is_zero() => {
                        let detail =
                            "this agent's replica is behind, and the leader did not answer in its place";
                        return Err(RequestError::Unavailable(detail.to_owned().into()));
                    }
                    Either::Second(()) => continue,
                }
            }
            let mut leadership = self.consensus.watch_leadership();
            let leader = leadership.now().leader;
            if let Some(address) =
                leader.filter(|it| *it != self.node).and_then(|it| self.consensus.address_of(it))
            {
                let is_replaced = leadership.wait_for(|now| now.leader != leader);
                // A wait that a bad link has dropped would last for its whole time.
                let catches_up =
                    async { drop(state.wait_for(|state| *state == ReplicaState::Current).await) };
                // Boxed, because it is rare, and would make the futures of all waiters larger.
                let read = Box::pin(
                    runtime::race(at_leader(address, left), LeaderRead::Answered)
                        .or(is_replaced, |_| LeaderRead::LeaderReplaced)
                        .or(catches_up, |()| LeaderRead::CaughtUp),
                );
                match read.await {
                    LeaderRead::Answered(result @ (Ok(_) | Err(RequestError::Refused(_)))) => return result,
                    LeaderRead::CaughtUp => continue,
                    LeaderRead::Answered(Err(_)) | LeaderRead::LeaderReplaced => {}
                }
            }
            runtime::sleep(RETRY_PAUSE).await;
        }
    }

    /// Resolves when a replica that is behind has changes for a watch all the same. The leader may be out of its reach.
    async fn changes_while_behind(&self, request: &Request, within: Duration) -> Response {
        if matches!(request, Request::Watch { after: Some(_), .. }) {
            let is_behind =
                self.state.subscribe().wait_for(|state| *state == ReplicaState::Behind).await.is_ok();
            // Boxed, because it is rare.
            if is_behind
                && let Ok(response) = Box::pin(self.handle_here(request, within)).await
                && is_news(&response)
            {
                return response;
            }
        }
        std::future::pending().await
    }

    /// Resolves when a wait for an event should go on at another agent.
    async fn wait_until_cut_off(&self, is_wait: bool) {
        let mut state = self.state.subscribe();
        while is_wait && state.wait_for(|state| *state == ReplicaState::CutOff).await.is_ok() {
            runtime::sleep(CUT_OFF_PAUSE).await;
            if *state.borrow() == ReplicaState::CutOff {
                return;
            }
        }
        std::future::pending().await
    }

    /// Handles a request with this node's replica. For linearizable requests, the replica first catches up with the
    /// leader.
    async fn handle_here(&self, request: &Request, within: Duration) -> Result<Response, RequestError> {
        Ok(match request {
            Request::AwaitGrant { lease_id, timeout_ms } => {
                let timeout = Duration::from_millis(*timeout_ms).min(within);
                let clock = self.clock.as_ref();
                let status = self.notifier.await_grant(&self.replica, clock, *lease_id, timeout).await;
                Response::QueueStatus(status)
            }
            Request::DecidedWaiters { leases } => {
                let reading = self.replica.read();
                let decided = |id: &LeaseId| Some((*id, QueueStatus::if_decided(reading.table(), id)?));
                Response::DecidedWaiters(leases.iter().take(PAGE_MAX).filter_map(decided).collect())
            }
            Request::Holder { name } => {
                self.leader.catch_up(within).await?;
                let reading = self.replica.read();
                Response::Holder(reading.table().holder(name).map(|view| Box::new(view.info())))
            }
            Request::NameReport { name, with_expiry } => {
                self.leader.catch_up(within).await?;
                let mut report = Box::new(NameReport::new(self.replica.read().table(), name));
                if *with_expiry {
                    let holders = report.holders.iter_mut().map(|holder| (name, holder)).collect();
                    Box::pin(self.add_expiry(holders, within)).await;
                }
                Response::NameReport(report)
            }
            Request::Leases { prefix, after, limit, with_expiry } => {
                self.leader.catch_up(within).await?;
                let after = after.as_ref().map(|(name, token)| (name, *token));
                let (mut leases, more) = {
                    let reading = self.replica.read();
                    let leases =
                        reading.table().leases(prefix, after).map(|view| (view.name.clone(), view.info()));
                    first_page(leases, page_size(*limit))
                };
                if *with_expiry {
                    let holders = leases.iter_mut().map(|(name, holder)| (&*name, holder)).collect();
                    Box::pin(self.add_expiry(holders, within)).await;
                }
                Response::Leases { leases, more }
            }
            Request::Waiters { prefix, after, limit } => {
                self.leader.catch_up(within).await?;
                let after = after.as_ref().map(|(name, index)| (name, *index));
                let reading = self.replica.read();
                let waiters = reading.table().waiters_with_prefix(prefix, after).map(|view| {
                    let position = reading.table().position_at(&view.name, view.queued_at_index);
                    (view.name.clone(), WaiterInfo::new(&view, position))
                });
                let (waiters, more) = first_page(waiters, page_size(*limit));
                Response::Waiters { waiters, more }
            }
            Request::Jobs { prefix, after, limit } => {
                self.leader.catch_up(within).await?;
                let reading = self.replica.read();
                let jobs = reading.table().jobs(prefix, after.as_ref(), clock::wall_unix_ms());
                let (jobs, more) = first_page(jobs, page_size(*limit));
                Response::Jobs { jobs, more }
            }
            Request::Watch { filter, after, timeout_ms } => {
                let timeout = Duration::from_millis(*timeout_ms).min(within);
                let catch_up = async { self.leader.catch_up(CATCH_UP_TIMEOUT).await.is_ok() };
                let changes = self.watches.wait_for_changes(filter, *after, timeout, catch_up);
                match runtime::select2(changes, self.lifecycle.wait_until_stopped()).await {
                    Either::First(changes) => Response::Changes(changes),
                    Either::Second(reason) => return Err(RequestError::Stopped(reason.into())),
                }
            }
            Request::History { filter, since_unix_ms } => {
                let (events, more) = self.history.events(filter, *since_unix_ms);
                Response::History { events, more }
            }
            Request::AppliedIndex => Response::Index(self.known_index()),
            Request::Status => Response::Status(Box::new(self.status())),
            Request::CheckDirectory(_) => {
                return Err(RequestError::Refused("this request is outdated; upgrade the caller".into()));
            }
            other => return Err(RequestError::Refused(format!("{other:?} needs the leader").into())),
        })
    }

    /// Asks the leader when these leases expire. `within` is the time for the whole read, which must not fail for lack of that.
    async fn add_expiry(&self, holders: Vec<(&Name, &mut HolderInfo)>, within: Duration) {
        let (ids, holders): (Vec<_>, Vec<_>) = {
            let reading = self.replica.read();
            let held = holders.into_iter().filter_map(|(name, holder)| {
                Some((reading.table().lease_with_token(name, holder.token)?.lease.lease_id, holder))
            });
            held.unzip()
        };
        if ids.is_empty() {
            return;
        }

        let times = self.leader.call(&Call::time_left(ids), within / 4).await.unwrap_or_default();
        for (holder, time) in holders.into_iter().zip(times) {
            holder.expires_in = time;
        }
    }
}

/// The same request, which waits for an event at most for this time.
fn with_wait_time(request: &Request, most: Duration) -> Request {
    let mut request = request.clone();
    if let Request::AwaitGrant { timeout_ms, .. } | Request::Watch { timeout_ms, .. } = &mut request {
        *timeout_ms = floor_ms(most).min(*timeout_ms);
    }
    request
}

/// Whether the response to a wait reports an event.
fn is_news(response: &Response) -> bool {
    match response {
        Response::QueueStatus(QueueStatus::Waiting { .. } | QueueStatus::Unknown) => false,
        Response::Changes(Changes { changes, .. }) => !changes.is_empty(),
        _ => true,
    }
}

/// The number of items in a page whose caller has asked for this many.
fn page_size(limit: u32) -> usize {
    usize::try_from(limit).unwrap_or(usize::MAX).clamp(1, PAGE_MAX)
}
