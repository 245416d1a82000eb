//! Handles requests: those from the network, those that need the leader, and those that the local replica can answer.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    agent::{
        events::watch_server,
        membership::{
            bootstrap::{BootstrapRequest, Bootstrapper},
            directory_check::DirectoryCheck,
        },
        node::Node,
    },
    codec, config,
    lease::{FinalResponse, Requester as _},
    raft::{self, ConsensusError},
    rpc::{BOOTSTRAP, Call, LEADER_REQUEST, REQUEST, Request, RequestError, Response, TimedRequest, code},
    runtime::{self, BoxFuture, Either, clock},
    state_machine::{Command, Entry, HolderInfo, NameReport, Outcome},
    transport::{Caller, ConnectionClass, Handler, Method, RequestRefusal, Role},
    types::{
        Moment, Name, Token,
        limits::{
            BATCHED_REQUESTS_MAX, PAGE_MAX, REASON_BYTES_MAX, RENEW_MAX, REQUEST_BYTES_MAX,
            REQUEST_TIMEOUT_MAX,
        },
        round_to_ms,
    },
};

/// The cost of a list of leases: up to a thousand leases are read, copied and encoded.
const LIST_COST: u32 = 32;
/// This many renewals have a cost of one.
const RENEWALS_PER_COST: usize = 128;

/// Handles the requests that arrive from the network. Until the node exists, it handles only the bootstrap, and
/// questions about data directories.
pub(crate) struct AgentServer {
    bootstrapper: Arc<Bootstrapper>,
    directory_check: Arc<DirectoryCheck>,
    node: OnceLock<Arc<Node>>,
}

impl AgentServer {
    pub(crate) fn new(bootstrapper: Arc<Bootstrapper>, directory_check: Arc<DirectoryCheck>) -> Arc<Self> {
        Arc::new(Self { bootstrapper, directory_check, node: OnceLock::new() })
    }

    /// Handles all requests from now on.
    pub(crate) fn set_node(&self, node: Arc<Node>) {
        let _ = self.node.set(node);
    }

    fn node(&self) -> Result<&Arc<Node>, RequestRefusal> {
        self.node.get().ok_or_else(|| {
            RequestRefusal::new(code::NOT_SERVING, "this agent is still starting; try again later")
        })
    }
}

fn decode<T: DeserializeOwned>(payload: &[u8]) -> Result<T, RequestRefusal> {
    if payload.len() > REQUEST_BYTES_MAX {
        let text = format!(
            "the request has {} bytes, and the maximum is {REQUEST_BYTES_MAX}; split it",
            payload.len()
        );
        return Err(RequestRefusal::new(code::MALFORMED, text));
    }
    codec::decode(payload).map_err(|error| RequestRefusal::new(code::MALFORMED, error.to_string()))
}

/// Encodes a response for its caller.
fn respond<T: Serialize>(caller: &Caller, response: &T) -> Result<Bytes, RequestRefusal> {
    Ok(codec::encode_for(caller.version, response).into())
}

/// The caller doesn't know that this agent may have sent the request several times, so it would take these responses for
/// proofs that the request had no effect. After a failure it asks again, and expects an effect of earlier copies.
fn response_for_caller(result: FinalResponse) -> Response {
    let unknown = |detail| Response::Failed(RequestError::Unknown(detail));
    match result.response {
        Response::Failed(RequestError::Refused(detail)) if result.repeated => unknown(detail),
        Response::Outcome(Outcome::AlreadyRevoked) if result.repeated => {
            unknown("the lease has been revoked, perhaps by an earlier copy of this request".to_owned())
        }
        response => response,
    }
}

fn require_member(caller: &Caller) -> Result<(), RequestRefusal> {
    match caller.role {
        Role::Member => Ok(()),
        Role::Client | Role::Reader => {
            Err(RequestRefusal::new(code::NOT_PERMITTED, "only members of the cluster may send this request"))
        }
    }
}

/// The cost of a request, for [`Transport::admit_work`](crate::transport::Transport::admit_work). Waiting for an event
/// costs nothing.
fn cost(request: &Request) -> u32 {
    match request {
        Request::AwaitGrant { .. } | Request::Watch { .. } => 0,
        Request::Leases { .. } | Request::NameReport { .. } | Request::History { .. } => LIST_COST,
        Request::Renew { leases } => u32::try_from(1 + leases.len() / RENEWALS_PER_COST).unwrap_or(u32::MAX),
        _ => 1,
    }
}

impl AgentServer {
    async fn handle_request(&self, caller: &Caller, payload: Bytes) -> Result<Bytes, RequestRefusal> {
        let TimedRequest { request, timeout } = decode(&payload)?;
        request
            .check_permission(&caller.rights, Some(&caller.agent))
            .map_err(|text| RequestRefusal::new(code::NOT_PERMITTED, text))?;
        if let Request::CheckDirectory(state) = &request {
            require_member(caller)?;
            if let Some(evidence) = self.directory_check.answer(self.node.get(), state).await {
                return respond(caller, &Response::DirectoryChecked(evidence));
            }
        }
        let node = self.node()?;
        match &request {
            Request::Join { node: member, .. } | Request::RemoveSelf { node: member } => {
                require_member(caller)?;
                if caller.node != Some(*member) {
                    let text = "a member can register and remove only itself with this request";
                    return Err(RequestRefusal::new(code::NOT_PERMITTED, text));
                }
                if let Request::Join { agent, address, .. } = &request
                    && config::normalize_address(address, false).as_ref() == Some(address)
                {
                    node.consensus.remember_address(*member, address);
                    if let Err(error) = node.check_new_address(*member, agent, address).await {
                        return respond(caller, &Response::Failed(error));
                    }
                }
            }
            Request::Leave { node: member } if *member != node.owner.node => {
                let text = format!(
                    "{} has this address now; try again when the members show the new address of {member}",
                    node.owner.agent
                );
                return respond(caller, &Response::Failed(RequestError::Unavailable(text)));
            }
            Request::Leave { .. } => {
                return respond(caller, &Response::from(node.leave_and_stop().await));
            }
            _ => {}
        }
        let arrived = node.clock.now();
        let _work = match caller.role {
            Role::Member => None,
            Role::Client | Role::Reader => node.transport.admit_work(caller, cost(&request)).await,
        };
        // The caller also waited while the request was queued, and may stop waiting after its timeout.
        let queued = node.clock.now().since(arrived);
        let within = timeout.min(REQUEST_TIMEOUT_MAX).saturating_sub(queued);
        respond(caller, &response_for_caller(node.ask(&request, within).await))
    }

    async fn handle_leader_request(&self, caller: &Caller, payload: Bytes) -> Result<Bytes, RequestRefusal> {
        require_member(caller)?;
        let node = self.node()?;
        let arrived = node.clock.now();
        let request: Request = decode(&payload)?;
        let response = node.handle_as_leader(request, arrived).await.unwrap_or_else(Response::Failed);
        respond(caller, &response)
    }

    async fn handle_bootstrap(&self, caller: &Caller, payload: Bytes) -> Result<Bytes, RequestRefusal> {
        require_member(caller)?;
        let request: BootstrapRequest = decode(&payload)?;
        // This may write to the disk, which must not block the task that reads the connection.
        let (bootstrapper, from) = (self.bootstrapper.clone(), caller.remote.clone());
        let response = runtime::spawn_blocking(move || bootstrapper.handle(request, &from)).await;
        let response =
            response.map_err(|_| RequestRefusal::new(code::NOT_SERVING, "this agent is shutting down"))?;
        respond(caller, &response)
    }

    async fn handle_raft_message(
        &self,
        caller: &Caller,
        method: Method,
        payload: Bytes,
    ) -> Result<Bytes, RequestRefusal> {
        require_member(caller)?;
        match self.node()?.receiver.receive(method, &payload).await {
            Some(Ok(response)) => Ok(response),
            Some(Err(error @ raft::ReceiveError::Codec(_))) => {
                Err(RequestRefusal::new(code::MALFORMED, error.to_string()))
            }
            Some(Err(error)) => Err(RequestRefusal::new(code::CONSENSUS, error.to_string())),
            None => Err(RequestRefusal::new(
                code::NO_SUCH_METHOD,
                format!("this agent doesn't know method {}; it may have an older version", method.0),
            )),
        }
    }
}

impl Handler for AgentServer {
    fn handle<'a>(
        &'a self,
        caller: &'a Caller,
        method: Method,
        payload: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, RequestRefusal>> {
        // Each kind has a future of its own size, because large ones are slow to allocate and to move.
        match method {
            REQUEST => Box::pin(self.handle_request(caller, payload)),
            LEADER_REQUEST => Box::pin(self.handle_leader_request(caller, payload)),
            BOOTSTRAP => Box::pin(self.handle_bootstrap(caller, payload)),
            _ => Box::pin(self.handle_raft_message(caller, method, payload)),
        }
    }

    fn disconnected(&self, caller: &Caller) {
        let Ok(node) = self.node().cloned() else { return };
        if let (Role::Member, ConnectionClass::Control, Some(member)) =
            (caller.role, caller.class, caller.node)
        {
            let tasks = node.tasks.clone();
            tasks.spawn(async move { node.receiver.disconnected(member, node.is_leader_gone()).await });
        }
    }
}

impl From<ConsensusError> for RequestError {
    fn from(error: ConsensusError) -> Self {
        match error {
            // The caller finds the leader by itself.
            ConsensusError::NotLeader { .. } => Self::NotLeader { leader: None },
            ConsensusError::Refused(quota) => Self::Refused(quota),
            ConsensusError::Unknown(detail) => Self::Unknown(detail),
            ConsensusError::Stopped(detail) => Self::Stopped(detail),
        }
    }
}

impl Node {
    /// Handles a request that needs the leader. Fails if this node doesn't lead. `arrived` is this node's clock when
    /// the request arrived.
    pub(crate) async fn handle_as_leader(
        &self,
        request: Request,
        arrived: Moment,
    ) -> Result<Response, RequestError> {
        if let Some(reason) = self.stop_reason.borrow().clone() {
            return Err(RequestError::Stopped(reason));
        }
        let command = match request {
            Request::Renew { leases } | Request::RenewInTerm { leases, .. } if leases.len() > RENEW_MAX => {
                return Err(RequestError::Refused(format!(
                    "the request renews {} leases, and the maximum is {RENEW_MAX}; split it",
                    leases.len()
                )));
            }
            Request::Renew { leases } => {
                return Ok(Response::Renewed(self.lessor.renew(arrived, &leases, None).await?));
            }
            Request::RenewInTerm { leases, member, term } => {
                let proof = self.consensus.confirm_leadership_with(member, term).await;
                return Ok(Response::Renewed(self.lessor.renew(arrived, &leases, proof).await?));
            }
            Request::ExpireNow { leases } => {
                return self.lessor.expire_now(&leases).map(|()| Response::Done);
            }
            Request::TimeLeft { leases } => return self.lessor.time_left(&leases).map(Response::TimeLeft),
            Request::ReadIndex => {
                let index = self.lessor.confirm_leadership().await?.read_index;
                self.replica.mark_urgent(index, None);
                return Ok(Response::Index(index));
            }
            Request::Join { .. }
            | Request::RemoveSelf { .. }
            | Request::Members
            | Request::Promote { .. }
            | Request::Remove { .. } => {
                // Boxed, because these are rare, and would make the futures of all other requests larger.
                let mut response = Box::pin(self.membership_manager.handle(request)).await?;
                if let Response::Members(members) = &mut response {
                    // A failure of a connection that nobody needs any more is no problem.
                    for member in members.iter_mut().filter(|member| !member.is_reachable(&self.timing)) {
                        member.problem = self.transport.connection_failure(&member.address);
                    }
                }
                return Ok(response);
            }
            Request::Batch(requests) if requests.len() > BATCHED_REQUESTS_MAX => {
                return Err(RequestError::Refused(format!(
                    "the batch has {} requests, and the maximum is {BATCHED_REQUESTS_MAX}; split it",
                    requests.len()
                )));
            }
            Request::Batch(requests) => {
                let proposals = requests.into_iter().map(|request| self.propose(request.into()));
                return Ok(Response::Batch(join_all(proposals).await));
            }
            Request::Acquire(acquire) => Command::Acquire(acquire),
            Request::Release { lease_id, exit_code } => Command::Release { lease_id, exit_code },
            Request::Cancel { lease_id } => Command::Cancel { lease_id },
            Request::Transfer { lease_id, to, attempt } => Command::Transfer { lease_id, to, attempt },
            Request::Revoke { reason, .. } if reason.len() > REASON_BYTES_MAX => {
                return Err(RequestError::Refused(format!(
                    "the reason has {} bytes, and the maximum is {REASON_BYTES_MAX}",
                    reason.len()
                )));
            }
            Request::Revoke { name, token, by, reason, successor } => {
                Command::Revoke { name, token, by, reason, successor }
            }
            Request::SetMemoryBudget { bytes, seen } => Command::SetMemoryBudget { bytes, seen },
            other => return Err(RequestError::Refused(format!("{other:?} is not a request to the leader"))),
        };
        self.propose(command).await.map(Response::Outcome)
    }

    /// Proposes the command of a request, and waits until it is applied.
    async fn propose(&self, command: Command) -> Result<Outcome, RequestError> {
        if let Command::Acquire(acquire) = &command
            && Duration::from_millis(acquire.ttl_ms) > self.memory_ttl_max
            && self.consensus.is_in_memory()
        {
            return Err(RequestError::Refused(format!(
                "a ttl of {:?} is too long: without data directories the longest is {:?}; request a shorter one, \
                 or give all agents data directories or a longer limit (--memory-ttl-max, \
                 AgentBuilder::memory_ttl_max)",
                Duration::from_millis(acquire.ttl_ms),
                self.memory_ttl_max
            )));
        }
        let command = command.for_version(|| self.lessor.cluster_version());
        let entry = Entry { wall_unix_ms: clock::wall_unix_ms(), command };
        let proposed_at = self.clock.now();
        let outcome = self.consensus.propose(entry).await?;
        crate::metrics::record_commit(self.clock.now().since(proposed_at));
        Ok(outcome)
    }

    /// Handles a request with this node's replica. For linearizable requests, the replica first catches up with the
    /// leader.
    pub(crate) async fn handle_locally(
        &self,
        request: &Request,
        within: Duration,
    ) -> Result<Response, RequestError> {
        let stop_reason = self.stop_reason.borrow().clone();
        if let Some(reason) = stop_reason.filter(|_| !matches!(request, Request::Status)) {
            return Err(RequestError::Stopped(reason));
        }
        Ok(match request {
            Request::AwaitGrant { lease_id, timeout_ms } => {
                let timeout = Duration::from_millis(*timeout_ms).min(within);
                let clock = self.clock.as_ref();
                let status = self.apply_notifier.await_grant(&self.replica, clock, *lease_id, timeout).await;
                Response::QueueStatus(status)
            }
            Request::Holder { name } => {
                self.catch_up(within).await?;
                let reading = self.replica.read();
                Response::Holder(reading.table().holder(name).map(|view| view.info()))
            }
            Request::NameReport { name } => {
                self.catch_up(within).await?;
                Response::NameReport(Box::new(NameReport::new(self.replica.read().table(), name)))
            }
            Request::Leases { prefix, after, limit } => {
                self.catch_up(within).await?;
                let limit = usize::try_from(*limit).unwrap_or(usize::MAX);
                let after = after.as_ref().map(|(name, token)| (name, *token));
                let (leases, more) = self.list_leases(prefix, after, limit);
                Response::Leases { leases, more }
            }
            Request::Watch { filter, after, timeout_ms } => {
                let timeout = Duration::from_millis(*timeout_ms).min(within);
                let changes = watch_server::wait_for_changes(self, filter, *after, timeout);
                match runtime::select2(changes, self.wait_until_stopped()).await {
                    Either::First(changes) => Response::Changes(changes),
                    Either::Second(reason) => return Err(RequestError::Stopped(reason)),
                }
            }
            Request::History { filter, since_unix_ms } => {
                let (events, more) = self.history_log.events(self, filter, *since_unix_ms);
                Response::History { events, more }
            }
            Request::AppliedIndex => Response::Index(self.replica.read().index()),
            Request::Status => Response::Status(Box::new(self.status())),
            other => return Err(RequestError::Refused(format!("{other:?} needs the leader"))),
        })
    }

    /// Waits until this replica has applied everything that was acknowledged before the call. After that, local reads
    /// are linearizable.
    pub(crate) async fn catch_up(&self, within: Duration) -> Result<(), RequestError> {
        let start = self.clock.now();
        let index = self.call_leader(&Call::read_index(), within).await?;
        let left = within.saturating_sub(self.clock.now().since(start));
        runtime::timeout(left, self.replica.wait_for_applied(index)).await.map_err(|runtime::TimedOut| {
            let within = round_to_ms(within);
            RequestError::Unavailable(format!("this agent did not apply log index {index} within {within:?}"))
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LeaseId, types::limits::RENEW_MAX};

    #[test]
    fn oversized_request_is_refused_before_it_is_decoded() {
        let renew = |count| codec::encode(&Request::Renew { leases: vec![LeaseId::from_bits(0); count] });
        assert!(decode::<Request>(&renew(RENEW_MAX)).is_ok());
        assert!(decode::<Request>(&renew(REQUEST_BYTES_MAX - 10)).is_ok());
        let refusal = decode::<Request>(&renew(REQUEST_BYTES_MAX)).unwrap_err();
        assert_eq!(refusal.code, code::MALFORMED);
        assert!(refusal.text.contains("the maximum is"), "{}", refusal.text);
    }
}
