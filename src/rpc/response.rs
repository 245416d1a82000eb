//! Responses. They are part of the wire format, which golden files check: append variants, never move or remove one.

use std::{collections::BTreeSet, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    rpc::{Changes, InitReply, Introduction, MemberReport, PastEvent, RequestError, StatusReport},
    state_machine::{
        FinalState, HolderInfo, JobInfo, LeaseIdState, LeaseTable, NameReport, Outcome, Revocation,
        WaiterInfo,
    },
    types::{LeaseId, Name, NodeId, Token},
};

/// The response to a [`Request`](super::Request).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Response {
    /// The response to a request that proposed a log entry.
    Outcome(Outcome),
    /// The response to `Renew`: a result for each lease id, in order.
    Renewed(Vec<RenewResult>),
    /// The response to `AwaitGrant`.
    QueueStatus(QueueStatus),
    /// The response to `Holder`.
    Holder(Option<Box<HolderInfo>>),
    /// The response to `Leases`.
    Leases {
        leases: Vec<(Name, HolderInfo)>,
        /// Whether there is another page.
        more: bool,
    },
    /// The response to `Status`.
    Status(Box<StatusReport>),
    /// The response to `ReadIndex` and `AppliedIndex`.
    Index(
        #[cfg_attr(feature = "test-support", serde(with = "crate::codec::artificial_version::Changed"))] u64,
    ),
    /// The request failed.
    Failed(RequestError),
    /// The response to `Watch`.
    Changes(Changes),
    /// The response to `NameReport`.
    NameReport(Box<NameReport>),
    /// The response to a successful `Join`, `RemoveSelf`, `Leave`, `Promote`, `Remove`, `ExpireNow`, `StepDown` or
    /// `OlderLeases`.
    Done,
    /// The response to `Members`.
    Members(Vec<MemberReport>),
    /// The response to a `Join` of a member that has been started again since.
    DirectoryChecked(Box<DirectoryEvidence>),
    /// The response to `History`: the latest events, in order.
    History {
        events: Vec<PastEvent>,
        /// Whether there are earlier ones.
        more: bool,
    },
    /// The response to `TimeLeft`: a time for each lease id, in order. `None` if the lease has ended.
    TimeLeft(Vec<Option<Duration>>),
    /// The result of each request in a batch.
    Batch(Vec<Result<Outcome, RequestError>>),
    /// The response to `Meet`.
    Met(Box<Introduction>),
    /// The response to `Init`.
    Init(InitReply),
    /// The response to `Waiters`.
    Waiters {
        waiters: Vec<(Name, WaiterInfo)>,
        /// Whether there is another page.
        more: bool,
    },
    /// The response to `DecidedWaiters`.
    DecidedWaiters(Vec<(LeaseId, QueueStatus)>),
    /// The response to `Jobs`.
    Jobs {
        jobs: Vec<JobInfo>,
        /// Whether there is another page.
        more: bool,
    },
}

impl Response {
    /// Fails if the whole request has failed. So does a batch in which every request has failed, and may succeed at another attempt.
    pub(crate) fn into_result(self) -> Result<Self, RequestError> {
        let may_pass = |result: &Result<_, _>| !matches!(result, Ok(_) | Err(RequestError::Refused(_)));
        match self {
            Self::Failed(failure) => Err(failure),
            Self::Batch(results) if results.iter().all(may_pass) => {
                let may_have_effect = |failure: &RequestError| {
                    matches!(failure, RequestError::Unknown(_) | RequestError::Stopped(_))
                };
                match results.into_iter().filter_map(Result::err).max_by_key(may_have_effect) {
                    Some(failure) if may_have_effect(&failure) => Err(failure.into_unknown()),
                    Some(failure) => Err(failure),
                    None => Ok(Self::Batch(Vec::new())),
                }
            }
            response => Ok(response),
        }
    }
}

/// The state of a member according to its data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DirectoryState {
    pub(crate) node: NodeId,
    /// The address at which others reach the member now.
    pub(crate) address: String,
    /// The number of its last start.
    pub(crate) start_number: u64,
    /// The index of its last log entry.
    pub(crate) last_index: u64,
    /// The latest term that it has seen.
    pub(crate) term: u64,
    /// Whether the directory was copied since the last start.
    pub(crate) is_copy: bool,
}

/// The answer of another member about a data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DirectoryEvidence {
    /// The later state that the directory has forgotten, if there is one.
    pub(crate) forgotten: Option<String>,
    /// Whether a quorum confirmed its leader after the question. Then this member knows everything that was committed
    /// before.
    pub(crate) has_quorum: bool,
    /// Another address from which an agent has asked as the same member.
    pub(crate) seen_at: Option<String>,
    /// The member that answers.
    pub(crate) node: NodeId,
    /// The voters that it knows. Empty if it knows none.
    pub(crate) voters: BTreeSet<NodeId>,
}

/// The response to a change of the membership.
impl From<Result<(), RequestError>> for Response {
    fn from(result: Result<(), RequestError>) -> Self {
        result.map_or_else(Self::Failed, |()| Self::Done)
    }
}

/// The result of renewing one lease id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RenewResult {
    /// The leader extended its deadline.
    Extended,
    /// The lease id has ended, or will end soon.
    Rejected(RenewRejection),
}

/// Why a lease id can't be renewed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RenewRejection {
    Ended(FinalState),
    /// The lease was revoked. Its holder has to release it.
    Revoked(Revocation),
    /// It was not renewed in time, and is being expired.
    Expiring,
    /// The lease table has never seen the lease id, or has forgotten it.
    Unknown,
}

impl RenewRejection {
    pub(crate) fn new(table: &LeaseTable, lease_id: &LeaseId) -> Self {
        match table.state(lease_id) {
            LeaseIdState::Ended(state) => Self::Ended(state),
            LeaseIdState::Holding(view) => match view.lease.revocation.as_deref() {
                Some(revocation) => Self::Revoked(revocation.clone()),
                None => Self::Expiring,
            },
            LeaseIdState::Waiting { .. } => Self::Expiring,
            LeaseIdState::Unknown => Self::Unknown,
        }
    }
}

/// The state of a waiter's lease id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum QueueStatus {
    /// It holds the name, with this token.
    Holding(Token),
    Waiting {
        /// The position in the queue; 1 is next.
        position: u64,
    },
    Ended(FinalState),
    /// The replica has not seen the lease id yet, or has forgotten it.
    Unknown,
    /// It has asked for any one of several names, and holds this one.
    HoldingAny {
        name: Name,
        token: Token,
    },
}

impl QueueStatus {
    pub(crate) fn new(table: &LeaseTable, lease_id: &LeaseId) -> Self {
        match table.state(lease_id) {
            LeaseIdState::Holding(view) if view.lease.options.is_any => {
                Self::HoldingAny { name: view.name, token: view.lease.token }
            }
            LeaseIdState::Holding(view) => Self::Holding(view.lease.token),
            LeaseIdState::Waiting { position, .. } => Self::Waiting { position },
            LeaseIdState::Ended(state) => Self::Ended(state),
            LeaseIdState::Unknown => Self::Unknown,
        }
    }

    /// The status of a lease id that holds or has ended. It counts no position.
    pub(crate) fn if_decided(table: &LeaseTable, lease_id: &LeaseId) -> Option<Self> {
        if table.is_waiting(lease_id) {
            return None;
        }
        Some(Self::new(table, lease_id)).filter(|status| *status != Self::Unknown)
    }
}
