//! [`Call`]: a [`Request`] together with the type of its reply.
//!
//! On the wire, every request is a variant of one enum, and every response a variant of another. This file says which
//! response belongs to which request. So a caller gets the value that it has asked for, or a [`RequestError`].

use super::{
    BatchedRequest, Cause, Changes, Filter, InitReply, MemberReport, OlderLeases, PastEvent, QueueStatus,
    RenewResult, Request, RequestError, Response, StatusReport,
};
use crate::{
    config::Timing,
    raft::Member,
    state_machine::{HolderInfo, JobInfo, NameReport, Outcome, Revocation, TransferTo, WaiterInfo},
    types::{AgentName, LeaseId, Name, NodeId, Token},
};

/// A request whose reply has the type `R`. [`Request`] describes each of them.
pub(crate) struct Call<R> {
    request: Request,
    /// Takes the reply out of a response, or returns why there is none.
    take_reply: fn(Response) -> Result<R, RequestError>,
}

/// A [`Call`] whose reply is in the responses that match the pattern.
macro_rules! call {
    ($request:expr, $($response:pat => $reply:expr),+) => {
        Call {
            request: $request,
            take_reply: |response| match response {
                $($response => Ok($reply),)+
                other => Err(failure_of(other)),
            },
        }
    };
}

/// The error for a response without the reply. If it belongs to another request, the effect of this one is unknown.
fn failure_of(response: Response) -> RequestError {
    match response {
        Response::Failed(failure) => failure,
        other => RequestError::Unknown(
            Cause::UnexpectedResponse.with(format_args!("unexpected response: {other:?}")),
        ),
    }
}

impl Response {
    pub(crate) fn into_outcome(self) -> Result<Outcome, RequestError> {
        if let Self::Outcome(outcome) = self { Ok(outcome) } else { Err(failure_of(self)) }
    }
}

impl<R> Call<R> {
    pub(crate) fn request(&self) -> &Request {
        &self.request
    }

    /// The reply in a response to this call. For several commands or renewals, it has one result for each.
    pub(crate) fn reply(&self, response: Response) -> Result<R, RequestError> {
        let is_complete = match (&self.request, &response) {
            (Request::Batch(requests), Response::Batch(results)) => results.len() == requests.len(),
            (Request::Renew { leases }, Response::Renewed(results)) => results.len() == leases.len(),
            _ => true,
        };
        if is_complete { (self.take_reply)(response) } else { Err(failure_of(response)) }
    }
}

/// Calls that propose a log entry.
impl Call<Outcome> {
    fn proposal(request: Request) -> Self {
        Self { request, take_reply: Response::into_outcome }
    }

    #[cfg(feature = "http")]
    pub(crate) fn acquire(acquire: crate::state_machine::Acquire) -> Self {
        Self::proposal(Request::Acquire(acquire))
    }

    pub(crate) fn release(lease_id: LeaseId, exit_code: Option<i32>) -> Self {
        Self::proposal(Request::Release { lease_id, exit_code })
    }

    pub(crate) fn cancel(lease_id: LeaseId) -> Self {
        Self::proposal(Request::Cancel { lease_id })
    }

    pub(crate) fn transfer(lease_id: LeaseId, to: TransferTo, attempt: u64) -> Self {
        Self::proposal(Request::Transfer { lease_id, to, attempt })
    }

    pub(crate) fn revoke(name: Name, token: Token, revocation: Revocation) -> Self {
        let Revocation { by, reason, successor } = revocation;
        Self::proposal(Request::Revoke { name, token, by, reason, successor })
    }

    pub(crate) fn retire_job(name: Name, token: Token) -> Self {
        Self::proposal(Request::RetireJob { name, token })
    }

    pub(crate) fn set_memory_budget(bytes: u64, seen: u64) -> Self {
        Self::proposal(Request::SetMemoryBudget { bytes, seen })
    }
}

/// All other calls. Each names its reply.
impl Call<()> {
    /// Several commands in one request. One alone is the request that every release knows.
    pub(crate) fn commands(mut requests: Vec<BatchedRequest>) -> Call<Responses> {
        if requests.len() == 1 {
            return call!(requests.remove(0).into(), only @ Response::Outcome(_) => vec![Ok(only)]);
        }
        call!(Request::Batch(requests), Response::Batch(all) => all.into_iter().map(|it| it.map(Response::Outcome)).collect())
    }

    /// The same for renewals.
    pub(crate) fn renewals(leases: Vec<LeaseId>) -> Call<Responses> {
        call!(Request::Renew { leases }, Response::Renewed(all) => all.into_iter().map(|it| Ok(Response::Renewed(vec![it]))).collect())
    }

    pub(crate) fn renew(leases: Vec<LeaseId>) -> Call<Vec<RenewResult>> {
        call!(Request::Renew { leases }, Response::Renewed(results) => results)
    }

    pub(crate) fn renew_one(lease_id: LeaseId) -> Call<RenewResult> {
        call!(Request::Renew { leases: vec![lease_id] }, Response::Renewed(mut results) => results.remove(0))
    }

    pub(crate) fn await_grant(lease_id: LeaseId, timeout_ms: u64) -> Call<QueueStatus> {
        call!(Request::AwaitGrant { lease_id, timeout_ms }, Response::QueueStatus(status) => status)
    }

    pub(crate) fn decided_waiters(leases: Vec<LeaseId>) -> Call<Vec<(LeaseId, QueueStatus)>> {
        call!(Request::DecidedWaiters { leases }, Response::DecidedWaiters(decided) => decided)
    }

    pub(crate) fn expire_now(leases: Vec<LeaseId>) -> Self {
        Self::without_reply(Request::ExpireNow { leases })
    }

    pub(crate) fn time_left(leases: Vec<LeaseId>) -> Call<Vec<Option<std::time::Duration>>> {
        call!(Request::TimeLeft { leases }, Response::TimeLeft(times) => times)
    }

    pub(crate) fn holder(name: Name) -> Call<Option<HolderInfo>> {
        call!(Request::Holder { name }, Response::Holder(holder) => holder.map(|holder| *holder))
    }

    pub(crate) fn name_report(name: Name, with_expiry: bool) -> Call<NameReport> {
        call!(Request::NameReport { name, with_expiry }, Response::NameReport(report) => *report)
    }

    pub(crate) fn leases(
        prefix: String,
        after: Option<(Name, Token)>,
        limit: u32,
        with_expiry: bool,
    ) -> Call<Page<(Name, HolderInfo)>> {
        call!(Request::Leases { prefix, after, limit, with_expiry }, Response::Leases { leases, more } => (leases, more))
    }

    pub(crate) fn waiters(
        prefix: String,
        after: Option<(Name, u64)>,
        limit: u32,
    ) -> Call<Page<(Name, WaiterInfo)>> {
        call!(Request::Waiters { prefix, after, limit }, Response::Waiters { waiters, more } => (waiters, more))
    }

    pub(crate) fn jobs(prefix: String, after: Option<Name>, limit: u32) -> Call<Page<JobInfo>> {
        call!(Request::Jobs { prefix, after, limit }, Response::Jobs { jobs, more } => (jobs, more))
    }

    pub(crate) fn watch(filter: Filter, after: Option<u64>, timeout_ms: u64) -> Call<Changes> {
        call!(Request::Watch { filter, after, timeout_ms }, Response::Changes(changes) => changes)
    }

    pub(crate) fn history(filter: Filter, since_unix_ms: u64) -> Call<Page<PastEvent>> {
        call!(Request::History { filter, since_unix_ms }, Response::History { events, more } => (events, more))
    }

    pub(crate) fn status() -> Call<StatusReport> {
        call!(Request::Status, Response::Status(report) => *report)
    }

    pub(crate) fn applied_index() -> Call<u64> {
        call!(Request::AppliedIndex, Response::Index(index) => index)
    }

    pub(crate) fn read_index() -> Call<u64> {
        call!(Request::ReadIndex, Response::Index(index) => index)
    }

    pub(crate) fn members() -> Call<Vec<MemberReport>> {
        call!(Request::Members, Response::Members(members) => members)
    }

    pub(crate) fn join(agent: AgentName, node: NodeId, member: &Member, timing: Timing) -> Call<JoinReply> {
        let Member { learner_only, in_memory, start_number, version, ttl_max_ms, .. } = *member;
        let address = member.addr.clone();
        call!(
            Request::Join { node, agent, address, learner_only, in_memory, timing, start_number, version, ttl_max_ms },
            Response::Done => JoinReply::Registered,
            Response::DirectoryChecked(_) => JoinReply::Superseded
        )
    }

    pub(crate) fn remove_self(node: NodeId) -> Self {
        Self::without_reply(Request::RemoveSelf { node })
    }

    pub(crate) fn step_down(node: NodeId, departure: u64, start_number: u64) -> Self {
        Self::without_reply(Request::StepDown { node, departure, start_number })
    }

    pub(crate) fn init(holders_gone: bool) -> Call<InitReply> {
        call!(Request::Init { holders_gone }, Response::Init(reply) => reply)
    }

    pub(crate) fn older_leases(leases: OlderLeases) -> Self {
        Self::without_reply(Request::OlderLeases(leases))
    }

    pub(crate) fn leave(node: NodeId) -> Self {
        Self::without_reply(Request::Leave { node })
    }

    pub(crate) fn promote(node: NodeId) -> Self {
        Self::without_reply(Request::Promote { node })
    }

    pub(crate) fn remove(node: NodeId) -> Self {
        Self::without_reply(Request::Remove { node })
    }

    fn without_reply(request: Request) -> Self {
        call!(request, Response::Done => ())
    }
}

/// For each part of a request, the response that it would have got alone.
pub(crate) type Responses = Vec<Result<Response, RequestError>>;

/// As many items as fit into a response, and whether there are more.
pub(crate) type Page<T> = (Vec<T>, bool);

/// The first `limit` items, and whether there are more.
pub(crate) fn first_page<T>(mut items: impl Iterator<Item = T>, limit: usize) -> Page<T> {
    (items.by_ref().take(limit).collect(), items.next().is_some())
}

/// The reply to [`Call::join`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JoinReply {
    Registered,
    /// The cluster knows a later start of this member.
    Superseded,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn call_returns_its_reply_or_the_failure() {
        assert_eq!(Call::read_index().reply(Response::Index(7)), Ok(7));
        let failure = RequestError::Refused("no".into());
        assert_eq!(Call::read_index().reply(Response::Failed(failure.clone())), Err(failure));
    }

    #[test]
    fn response_to_another_request_leaves_the_effect_unknown() {
        let unknown = RequestError::Unknown(Cause::UnexpectedResponse.with("unexpected response: Done"));
        assert_eq!(Call::cancel(LeaseId::from_bits(1)).reply(Response::Done), Err(unknown));
    }

    #[test]
    fn renewal_of_one_lease_needs_exactly_one_result() {
        let reply = |count| {
            Call::renew_one(LeaseId::from_bits(1))
                .reply(Response::Renewed(vec![RenewResult::Extended; count]))
        };
        assert_eq!(reply(1), Ok(RenewResult::Extended));
        assert!(matches!(reply(0), Err(RequestError::Unknown(_))));
        assert!(matches!(reply(2), Err(RequestError::Unknown(_))));
    }
}
