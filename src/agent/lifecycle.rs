//! The life of an agent: its [`Status`], and the transitions that change it.
//!
//! ```text
//! Starting ──► Running ◄──► Leaving ──► Left
//!     │           │            │          │
//!     ├─► Failed ◄┤            │          │
//!     │     │     │            │          │
//!     └─────┴─────┴─────┬──────┴──────────┘
//!                       ▼
//!                 ShuttingDown ──► Down
//! ```
//!
//! A status belongs to one node. `lifecycle/restart_loop.rs` decides whether the agent starts another node after it. That
//! one has a new node id and a status of its own, so a request that is still on its way to the old node is refused there.
//!
//! Two questions follow from the status:
//!
//! - **Does the node acquire new leases?** Only while it is `Starting` or `Running`.
//! - **Does it answer requests?** Until it has a *stop reason*. A node that leaves or shuts down needs the cluster to release
//!   its leases, and may still be its leader. So it gets that reason only [later](Lifecycle::refuse_requests). The first
//!   reason stays.

pub(super) mod restart_loop;

use crate::{rpc::RequestError, runtime::watch};

/// The stop reason of a node that has left.
pub(super) const LEFT_REASON: &str = "it has left the cluster";

/// The state of an agent's node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Status {
    /// It goes through the phases in `startup/`. The agent's own calls wait.
    Starting,
    /// It is a member, and acquires leases.
    Running,
    /// It has ended its leases, and asks the leader to remove it.
    Leaving,
    /// It is no member any more, and shuts down in a moment.
    Left,
    /// Its storage or its Raft node has failed, a copy of it has started, or it is alone beside the cluster to join. It refuses
    /// requests, and waits for the shutdown.
    Failed,
    /// It ends its leases, hands leadership over, and stops its parts.
    ShuttingDown(ShutdownCause),
    /// Its port and its data directory are free.
    Down(ShutdownCause),
}

/// Why a node shuts down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ShutdownCause {
    /// The program has shut the agent down, or has dropped it.
    Requested,
    Left,
    /// Its cluster was in memory and a majority of the voters has ended, or a newer cluster has replaced it. The agent
    /// starts again as a new member.
    ClusterLost,
}

struct State {
    status: Status,
    stop_reason: Option<String>,
}

impl State {
    fn stop_with(&mut self, reason: &str) {
        self.stop_reason.get_or_insert_with(|| reason.to_owned());
    }
}

/// The status of one node. Only the `transition_*` methods change it, and each ignores the states that it doesn't name.
pub(crate) struct Lifecycle {
    /// Wakes its receivers only when the node gets its stop reason, because every pending request is one of them.
    state: watch::Sender<State>,
    /// Wakes the callers that wait for [`Status::Down`].
    went_down: watch::Sender<()>,
}

impl Lifecycle {
    pub(super) fn new() -> Self {
        let state = watch::Sender::new(State { status: Status::Starting, stop_reason: None });
        Self { state, went_down: watch::Sender::new(()) }
    }

    /// Changes the state under its lock.
    fn change(&self, change: impl FnOnce(&mut State)) {
        self.state.send_if_modified(|state| {
            let was_serving = state.stop_reason.is_none();
            change(state);
            was_serving && state.stop_reason.is_some()
        });
    }

    /// Whether the start is complete, and no stop has begun.
    pub(super) fn is_running(&self) -> bool {
        self.state.borrow().status == Status::Running
    }

    /// The start is complete.
    pub(super) fn transition_to_running(&self) {
        self.change(|state| {
            if state.status == Status::Starting {
                state.status = Status::Running;
            }
        });
    }

    /// The node begins to leave its cluster. A failed node tries that, too.
    pub(super) fn transition_to_leaving(&self) {
        self.change(|state| {
            if matches!(state.status, Status::Starting | Status::Running | Status::Failed) {
                state.status = Status::Leaving;
            }
        });
    }

    /// The node could not leave, and goes on unless it has a stop reason. `resume` runs under the lock, so a shutdown begins
    /// either before or after both.
    pub(super) fn transition_back_to_running(&self, resume: impl FnOnce()) {
        self.change(|state| {
            if state.status == Status::Leaving && state.stop_reason.is_none() {
                resume();
                state.status = Status::Running;
            }
        });
    }

    /// The leader has removed the node. If its shutdown has begun meanwhile, this becomes the cause.
    pub(super) fn transition_to_left(&self) {
        self.change(|state| match &mut state.status {
            Status::ShuttingDown(ShutdownCause::ClusterLost) | Status::Down(ShutdownCause::ClusterLost) => {}
            Status::ShuttingDown(cause) | Status::Down(cause) => *cause = ShutdownCause::Left,
            status => *status = Status::Left,
        });
    }

    /// The node has had a fatal error. If it is leaving or shutting down, it goes on with that, and only gets the reason.
    pub(super) fn transition_to_failed(&self, reason: &str) {
        self.change(|state| {
            state.stop_with(reason);
            if matches!(state.status, Status::Starting | Status::Running) {
                state.status = Status::Failed;
            }
        });
    }

    /// Returns true for the first call. Its caller must run the shutdown. A lost cluster replaces any other cause, and makes
    /// the node refuse requests at once.
    pub(super) fn transition_to_shutting_down(&self, cause: ShutdownCause) -> bool {
        let is_lost = cause == ShutdownCause::ClusterLost;
        let mut is_first = false;
        self.change(|state| {
            if is_lost {
                state.stop_with("its cluster was lost");
            }
            match &mut state.status {
                Status::ShuttingDown(earlier) | Status::Down(earlier) if is_lost => *earlier = cause,
                Status::ShuttingDown(_) | Status::Down(_) => {}
                status => {
                    let cause = if *status == Status::Left && !is_lost { ShutdownCause::Left } else { cause };
                    (*status, is_first) = (Status::ShuttingDown(cause), true);
                }
            }
        });
        is_first
    }

    /// The shutdown has ended.
    pub(super) fn transition_to_down(&self) {
        self.change(|state| {
            if let Status::ShuttingDown(cause) = state.status {
                state.status = Status::Down(cause);
            }
        });
        self.went_down.send_replace(());
    }

    /// Makes a node that has left or shuts down refuse all requests from now on.
    pub(super) fn refuse_requests(&self, reason: &str) {
        self.change(|state| state.stop_with(reason));
    }

    fn status(&self) -> Status {
        self.state.borrow().status
    }

    /// Whether the node leaves or shuts down, or has done so.
    pub(super) fn is_closing(&self) -> bool {
        !matches!(self.status(), Status::Starting | Status::Running | Status::Failed)
    }

    pub(super) fn has_left(&self) -> bool {
        use ShutdownCause::Left;
        matches!(self.status(), Status::Left | Status::ShuttingDown(Left) | Status::Down(Left))
    }

    pub(super) fn has_lost_cluster(&self) -> bool {
        use ShutdownCause::ClusterLost;
        matches!(self.status(), Status::ShuttingDown(ClusterLost) | Status::Down(ClusterLost))
    }

    /// Why the node refuses requests. `None` while it answers them.
    pub(super) fn stop_reason(&self) -> Option<String> {
        self.state.borrow().stop_reason.clone()
    }

    /// Fails if the node refuses requests.
    pub(super) fn check_serving(&self) -> Result<(), RequestError> {
        self.stop_reason().map_or(Ok(()), |reason| Err(RequestError::Stopped(reason.into())))
    }

    /// Fails if the node acquires no new leases.
    pub(super) fn check_acquiring(&self) -> Result<(), RequestError> {
        match &*self.state.borrow() {
            State { stop_reason: Some(reason), .. } => Err(RequestError::Stopped(reason.as_str().into())),
            State { status: Status::Starting | Status::Running, .. } => Ok(()),
            _ => Err(RequestError::Stopped("it is being shut down".into())),
        }
    }

    /// Waits until the node refuses requests, and returns the reason. Cancel-safe.
    pub(super) async fn wait_until_stopped(&self) -> String {
        let mut state = self.state.subscribe();
        match state.wait_for(|state| state.stop_reason.is_some()).await {
            Ok(state) => state.stop_reason.clone().unwrap_or_default(),
            Err(_) => "the agent has stopped".to_owned(),
        }
    }

    /// Waits until the shutdown has ended. Cancel-safe.
    pub(super) async fn wait_until_down(&self) {
        let mut went_down = self.went_down.subscribe();
        // The sender lives as long as `self`, so this can't fail.
        let _ = went_down.wait_for(|()| matches!(self.status(), Status::Down(_))).await;
    }
}
