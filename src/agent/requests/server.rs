//! [`AgentServer`]: decodes the requests that arrive from the network, checks their callers, and passes them to the node's parts.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use super::member_calls;
use crate::{
    admission::{Overloaded, Tenant},
    agent::{
        context::NodeContext,
        fleet::wall_clocks::{ClockReport, READ_CLOCK},
        forming::{
            bootstrap::{BootstrapRequest, Bootstrapper},
            directory_check::{self, DirectoryCheck},
            meetings::Meetings,
        },
        membership::address_check::check_new_address,
        node::Node,
        startup::StartHandle,
    },
    codec,
    lease::{Answer, Requester as _},
    raft,
    rpc::{
        BOOTSTRAP, CHECK_DIRECTORY, DISCOVERY_NAMES, DirectoryEvidence, DirectoryState, Introduction,
        LEADER_REQUEST, MEET, MEMBER_REQUEST, MEMBER_SLOWDOWNS, QUERY, Query, QueryReply, REQUEST, Request,
        RequestError, Response, StartId, TimedRequest, code,
    },
    runtime::{self, BoxFuture, Tasks},
    state_machine::Outcome,
    transport::{
        Caller, ConnectionClass, Handler, Method, RequestRefusal, Role, Transport,
        handshake::OLDEST_PEER_VERSION,
    },
    types::{
        ClusterId, NodeId,
        limits::{REQUEST_BYTES_MAX, REQUEST_TIMEOUT_MAX},
        user,
    },
};

/// Handles the requests that arrive from the network. Until the node exists, it handles only the bootstrap,
/// meetings, and questions about data directories.
pub(crate) struct AgentServer {
    start: StartHandle,
    meetings: Arc<Meetings>,
    bootstrapper: Arc<Bootstrapper>,
    directory_check: Arc<DirectoryCheck>,
    /// Set once, because the server must answer other starting agents before the node can be built.
    serving: OnceLock<Arc<Serving>>,
}

/// The node, and the other values that the server needs for its requests.
struct Serving {
    node: Arc<Node>,
    receiver: raft::Receiver,
    transport: Arc<dyn Transport>,
    tasks: Tasks,
}

impl AgentServer {
    pub(crate) fn new(
        start: StartHandle,
        meetings: Arc<Meetings>,
        bootstrapper: Arc<Bootstrapper>,
        directory_check: Arc<DirectoryCheck>,
    ) -> Arc<Self> {
        Arc::new(Self { start, meetings, bootstrapper, directory_check, serving: OnceLock::new() })
    }

    /// Handles all requests from now on.
    pub(crate) fn set_node(&self, context: &NodeContext, node: Arc<Node>) {
        let NodeContext { consensus, transport, tasks, .. } = context.clone();
        let _ =
            self.serving.set(Arc::new(Serving { node, receiver: consensus.receiver(), transport, tasks }));
    }

    fn serving(&self) -> Result<&Arc<Serving>, RequestRefusal> {
        self.serving.get().ok_or_else(|| RequestRefusal::new(code::NOT_SERVING, self.start.refusal()))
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
fn response_for_caller(Answer { result, repeated, .. }: Answer) -> Response {
    let unknown = |detail: String| Response::Failed(RequestError::Unknown(detail.into()));
    match result {
        Err(RequestError::Refused(detail)) if repeated => unknown(detail.text),
        Ok(Response::Outcome(Outcome::AlreadyRevoked)) if repeated => {
            unknown("the lease has been revoked, perhaps by an earlier copy of this request".to_owned())
        }
        Ok(Response::Batch(results)) if repeated => Response::Batch(
            results.into_iter().map(|result| result.map_err(RequestError::into_unknown)).collect(),
        ),
        result => result.unwrap_or_else(Response::Failed),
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

impl AgentServer {
    async fn handle_request(&self, caller: &Caller, payload: Bytes) -> Result<Bytes, RequestRefusal> {
        let TimedRequest { mut request, timeout } = decode(&payload)?;
        // It shares its memory with other requests, and this one may wait for long.
        drop(payload);
        request
            .check_permission(&caller.rights, Some(&caller.agent))
            .map_err(|text| RequestRefusal::new(code::NOT_PERMITTED, text))?;
        match &request {
            Request::Init { holders_gone } => {
                let reply = Box::pin(self.start.init(*holders_gone, timeout.min(REQUEST_TIMEOUT_MAX))).await;
                return respond(caller, &reply.map_or_else(Response::Failed, Response::Init));
            }
            Request::OlderLeases(leases) => {
                self.start.live.older_leases.note(&self.start.settings, *leases);
                return respond(caller, &Response::Done);
            }
            _ => {}
        }
        let Serving { node, transport, .. } = &**self.serving()?;
        let router = node.router();
        match &request {
            Request::Join { node: member, .. }
            | Request::RemoveSelf { node: member }
            | Request::StepDown { node: member, .. } => {
                require_member(caller)?;
                if caller.node != Some(*member) {
                    let text = "a member can register and remove only itself with this request";
                    return Err(RequestRefusal::new(code::NOT_PERMITTED, text));
                }
                let kind = self.start.settings.backends.address_kind();
                if let Request::Join { agent, address, start_number, .. } = &request
                    && kind.normalize(address).as_ref() == Some(address)
                {
                    node.consensus().remember_address(*member, *start_number, address);
                    if let Err(error) =
                        check_new_address(node.consensus(), &**transport, *member, agent, (address, kind))
                            .await
                    {
                        return respond(caller, &Response::Failed(error));
                    }
                }
            }
            Request::Leave { node: member } if *member != node.id() => {
                let text = format!(
                    "{} has this address now; try again when the members show the new address of {member}",
                    user(router.agent_name())
                );
                return respond(caller, &Response::Failed(RequestError::Unavailable(text.into())));
            }
            Request::Leave { .. } => {
                return respond(caller, &Response::from(node.leave_and_stop().await));
            }
            _ => {}
        }
        let denied = request.take_denied(&caller.rights, &caller.agent);
        let (timeout, arrived) = (timeout.min(REQUEST_TIMEOUT_MAX), router.clock().now());
        let _ticket = match caller.role {
            Role::Member => None,
            Role::Client | Role::Reader => {
                let tenant = Tenant::Client(caller.role, caller.agent.clone());
                let has_quorum = || node.consensus().has_quorum();
                match self.start.live.admission.admit_client(tenant, &request, timeout, has_quorum).await {
                    Ok(ticket) => Some(ticket),
                    Err(Overloaded) if has_quorum() => return Err(RequestRefusal::busy()),
                    // A client stays with a busy agent, but this one is only full because nothing ends.
                    Err(Overloaded) => {
                        let text = "the agent has no contact to a majority of the voters".to_owned();
                        return respond(caller, &Response::Failed(RequestError::Unavailable(text.into())));
                    }
                }
            }
        };
        // The caller also waited while the request was queued, and may stop waiting after its timeout.
        let within = timeout.saturating_sub(router.clock().now().since(arrived));
        if let Err(error) = router.check_revoke(&request, &caller.rights, within).await {
            return respond(caller, &Response::Failed(error));
        }
        let mut response = response_for_caller(node.queue().ask(&request, within).await);
        if let Response::Batch(results) = &mut response {
            for (position, denial) in denied {
                results.insert(position.min(results.len()), Err(RequestError::Refused(denial.into())));
            }
        }
        respond(caller, &response)
    }

    /// Answers an agent with this address and cluster.
    fn introduce(&self, caller: &Caller, address: &str, cluster: Option<ClusterId>) -> Introduction {
        self.meetings.note_call(caller, cluster);
        self.meetings.note_caller(address, cluster);
        self.meetings.introduction(
            self.serving.get().map(|serving| (serving.node.consensus(), serving.node.replica())),
        )
    }

    async fn handle_meeting(&self, caller: &Caller, payload: Bytes) -> Result<Bytes, RequestRefusal> {
        require_member(caller)?;
        let (address, cluster): (String, Option<ClusterId>) = decode(&payload)?;
        let own = self.introduce(caller, &address, cluster);
        respond(caller, &(&own, own.standing))
    }

    async fn handle_directory_check(&self, caller: &Caller, payload: Bytes) -> Result<Bytes, RequestRefusal> {
        require_member(caller)?;
        let (start, state): (StartId, DirectoryState) = decode(&payload)?;
        let evidence = self.answer_directory_check(start, &state).await;
        respond(caller, &evidence.ok_or("it has no data of this cluster that it could compare"))
    }

    async fn answer_directory_check(
        &self,
        start: StartId,
        asked: &DirectoryState,
    ) -> Option<DirectoryEvidence> {
        let running = self.serving.get().map(|serving| {
            let router = serving.node.router();
            // A later answer could come too late to stop an old copy. One that knows that it is a copy waits for a quorum anyway.
            let allowance =
                if asked.is_copy { 3 * serving.node.consensus().round_trip() } else { Duration::ZERO };
            let within = directory_check::quorum_timeout(&router.timing()) + allowance;
            (serving.node.consensus(), async move { router.leader().catch_up(within).await.is_ok() })
        });
        self.directory_check.answer(running, self.bootstrapper.plan(), start, asked).await
    }

    async fn handle_leader_request(&self, caller: &Caller, payload: Bytes) -> Result<Bytes, RequestRefusal> {
        require_member(caller)?;
        let router = self.serving()?.node.router();
        let arrived = router.clock().now();
        let request: Request = decode(&payload)?;
        let response =
            router.leader().handler().handle(request, arrived).await.unwrap_or_else(Response::Failed);
        respond(caller, &response)
    }

    async fn handle_query(&self, caller: &Caller, payload: Bytes) -> Result<Bytes, RequestRefusal> {
        let node = &self.serving()?.node;
        let reply = match decode(&payload)? {
            // Every caller may ask for the status.
            Query::Slowdowns => QueryReply::Slowdowns(node.slowdowns()),
            Query::Health { .. } | Query::HealthWithRisks { .. } => {
                return Err(RequestRefusal::new(
                    code::MALFORMED,
                    "this question is outdated; upgrade the caller",
                ));
            }
            Query::HealthWithZones { is_forwarded } => {
                QueryReply::with_zones(node.health().report(is_forwarded).await)
            }
            Query::Profile => {
                require_member(caller)?;
                QueryReply::Profile(self.start.live.profile())
            }
            Query::Lease(id) => {
                require_member(caller)?;
                QueryReply::Lease(node.router().find(id, REQUEST_TIMEOUT_MAX).await)
            }
        };
        respond(caller, &reply)
    }

    async fn handle_member_request(&self, caller: &Caller, payload: Bytes) -> Result<Bytes, RequestRefusal> {
        let (member, timed): (NodeId, TimedRequest) = decode(&payload)?;
        drop(payload);
        if let Err(denial) = timed.request.check_permission(&caller.rights, Some(&caller.agent)) {
            return respond(caller, &Response::Failed(RequestError::Refused(denial.into())));
        }
        let Serving { node, transport, .. } = &**self.serving()?;
        if member == node.id() {
            return self.handle_request(caller, codec::encode(&timed).into()).await;
        }
        let (tenant, within) =
            (Tenant::Client(caller.role, caller.agent.clone()), timed.timeout.min(REQUEST_TIMEOUT_MAX));
        let has_quorum = || node.consensus().has_quorum();
        let admitted =
            self.start.live.admission.admit_client(tenant, &timed.request, within, has_quorum).await;
        let _ticket = admitted.map_err(|Overloaded| RequestRefusal::busy())?;
        let response = member_calls::ask((node, &**transport), member, &timed.request, within).await;
        respond(caller, &response.unwrap_or_else(Response::Failed))
    }

    async fn handle_member_slowdowns(
        &self,
        caller: &Caller,
        payload: Bytes,
    ) -> Result<Bytes, RequestRefusal> {
        let (member, within): (NodeId, Duration) = decode(&payload)?;
        let Serving { node, transport, .. } = &**self.serving()?;
        let within = within.min(REQUEST_TIMEOUT_MAX);
        respond(caller, &member_calls::slowdowns((node, &**transport), member, within).await)
    }

    async fn handle_bootstrap(&self, caller: &Caller, payload: Bytes) -> Result<Bytes, RequestRefusal> {
        require_member(caller)?;
        let request: BootstrapRequest = decode(&payload)?;
        // This may write to the disk, which must not block the task that reads the connection.
        let bootstrapper = self.bootstrapper.clone();
        let stance = self.start.live.belonging.stance();
        let response = runtime::spawn_blocking(move || bootstrapper.handle(request, &stance)).await;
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
        match self.serving()?.receiver.receive(method, &payload).await {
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
        // A member's request may have come through a relay that has a later release, and the relay passes the answer on as it is. All
        // peers read the format of the last release. Raft's methods, which have the lower numbers, answer in the oldest format anyway.
        let version =
            payload.first().map_or(OLDEST_PEER_VERSION, |version| OLDEST_PEER_VERSION.max(*version));
        if caller.role == Role::Member && version < caller.version && method.0 >= LEADER_REQUEST.0 {
            return Box::pin(async move {
                self.handle(&Caller { version, ..caller.clone() }, method, payload).await
            });
        }
        // Each kind has a future of its own size, because large ones are slow to allocate and to move.
        match method {
            REQUEST => Box::pin(self.handle_request(caller, payload)),
            LEADER_REQUEST => Box::pin(self.handle_leader_request(caller, payload)),
            QUERY => Box::pin(self.handle_query(caller, payload)),
            MEMBER_REQUEST => Box::pin(self.handle_member_request(caller, payload)),
            MEMBER_SLOWDOWNS => Box::pin(self.handle_member_slowdowns(caller, payload)),
            READ_CLOCK => Box::pin(async move {
                require_member(caller)?;
                respond(caller, &ClockReport::of(&self.start.live))
            }),
            MEET => Box::pin(self.handle_meeting(caller, payload)),
            CHECK_DIRECTORY => Box::pin(self.handle_directory_check(caller, payload)),
            BOOTSTRAP => Box::pin(self.handle_bootstrap(caller, payload)),
            DISCOVERY_NAMES => Box::pin(std::future::ready(respond(caller, &self.start.discovery_names()))),
            _ => Box::pin(self.handle_raft_message(caller, method, payload)),
        }
    }

    fn admit(&self, caller: &Caller) -> Result<(), RequestRefusal> {
        self.meetings.note_call(caller, caller.cluster);
        Ok(())
    }

    fn disconnected(&self, caller: &Caller) {
        let Ok(serving) = self.serving().cloned() else { return };
        if let (Role::Member, ConnectionClass::Control, Some(member)) =
            (caller.role, caller.class, caller.node)
        {
            let tasks = serving.tasks.clone();
            tasks.spawn(async move {
                let is_gone = serving.node.router().leader().is_leader_gone();
                serving.receiver.disconnected(member, is_gone).await;
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LeaseId, limits::RENEW_MAX};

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
