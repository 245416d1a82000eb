//! [`WorkerContext`]: the settings and the state that a worker shares with its task.

use std::{sync::Arc, time::Duration};

use tokio_util::sync::CancellationToken;

use super::{
    ShardError,
    group::{Group, GroupName},
    inbox::Inbox,
    status::{FailureReport, Status},
    view::GroupView,
};
use crate::{
    error::AcquireError,
    lease::{
        ClusterHandle, Lease,
        terms::{RETRY_PAUSE, Terms},
    },
    runtime::{self, watch},
    types::{AgentName, Mode},
};

/// How often a lease is asked for again after a refusal. A quota may be used up only while a presence is replaced.
const REFUSALS_MAX: usize = 5;

/// See the module's documentation.
pub(super) struct WorkerContext {
    pub(super) cluster: ClusterHandle,
    pub(super) group: Group,
    pub(super) id: u64,
    /// That of its shards. A presence has a status, too.
    pub(super) metadata: String,
    /// `None` is the default of the cluster.
    pub(super) ttl: Option<Duration>,
    pub(super) program: Option<AgentName>,
    pub(super) grace_period: Duration,
    pub(super) hold_at_most: Option<Duration>,
    pub(super) ends_with_process: bool,
    /// Whether a loop takes its shards. Then the worker knows on which of them work has begun.
    pub(super) has_loop: bool,
    /// Whether a stop of the agent or client waits for the work on its shards.
    pub(super) delays_stop: bool,
    pub(super) state: watch::Sender<WorkerState>,
    /// What its presence should say.
    pub(super) report: watch::Sender<FailureReport>,
    pub(super) inbox: Inbox,
    /// Cancelled when the task has ended.
    pub(super) ended: CancellationToken,
}

/// What a worker knows of its group and of its place in it.
#[derive(Default)]
pub(super) struct WorkerState {
    pub(super) view: GroupView,
    pub(super) presence: Option<Arc<Lease>>,
    /// Whether the worker was admitted with this presence.
    pub(super) is_admitted: bool,
    /// Whether the loop of the worker has left a shard waiting, and has not run since.
    pub(super) is_blocked: bool,
}

impl WorkerContext {
    /// The metadata of a presence.
    pub(super) fn metadata_with(&self, status: &Status) -> String {
        status.encode(&self.metadata)
    }

    /// As [`acquire`](Self::acquire), but only a refusal that lasts counts.
    pub(super) async fn acquire_patiently(
        &self,
        name: GroupName,
        metadata: &str,
    ) -> Result<Lease, ShardError> {
        for _ in 0..REFUSALS_MAX {
            match self.acquire(name, metadata).await {
                Err(ShardError::Refused { .. }) => runtime::sleep(RETRY_PAUSE).await,
                result => return result,
            }
        }
        self.acquire(name, metadata).await
    }

    /// Whether the worker has a valid presence with which it was admitted.
    pub(super) fn is_admitted(&self) -> bool {
        let state = self.state.borrow();
        state.is_admitted && state.presence.as_ref().is_some_and(|presence| presence.check().is_ok())
    }

    /// Acquires a lease of the group, however long that takes. Cancel-safe.
    pub(super) async fn acquire(&self, name: GroupName, metadata: &str) -> Result<Lease, ShardError> {
        let mode = if name == GroupName::Presence { Mode::Shared } else { Mode::Exclusive };
        let name = self.group.lease_name(name);
        let mut request = self.cluster.lease(&name).mode(mode).metadata(metadata.to_owned());
        if let Some(ttl) = self.ttl {
            request = request.ttl(ttl);
        }
        if let Some(program) = &self.program {
            request = request.program(program.as_str());
        }
        if self.ends_with_process {
            request = request.ends_with_process();
        }
        if mode == Mode::Shared {
            request = request.on_wait(move |position| {
                runtime::log_limited!(
                    warn,
                    name,
                    position,
                    "a worker can't join, because another lease or waiter covers this name"
                );
            });
        } else {
            if self.delays_stop {
                request = request.grace_period(self.grace_period);
            }
            if let Some(span) = self.hold_at_most {
                request = request.hold_at_most(span).grace_period_at_limit(Some(self.grace_period));
            }
        }

        Terms::default().next(&request).await.map_err(|error| match error {
            AcquireError::Stopped { detail } => ShardError::Stopped { detail: detail.text },
            AcquireError::Refused { detail, .. } => self.refusal(detail),
            error => self.refusal(error.to_string()),
        })
    }

    pub(super) fn refusal(&self, detail: String) -> ShardError {
        ShardError::Refused { group: self.group.name().clone(), detail }
    }
}
