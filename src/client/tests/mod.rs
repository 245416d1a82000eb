//! Tests of [`FailoverClient`] with a transport that gives scripted answers.

use std::{
    collections::VecDeque,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;

use super::{
    connection::{ClusterConnection, Connector},
    failover::FailoverClient,
    hosts::Lookup,
};
use crate::{
    codec,
    config::Timing,
    lease::Requester as _,
    rpc::{QueueStatus, Request, RequestError, Response, TimedRequest, code},
    runtime::{self, Tasks, clock::SystemClock},
    transport::{
        CallError, ConnectionClass, Handler, Method, Payload, Peer, RequestRefusal, Role, Security,
        Transport,
        error::{NoResponseReason, NotSentReason},
    },
    types::{AgentName, ClusterId, NodeId},
};

const DUAL_STACK_NAME: &str = "app:1";
const IPV4_HOSTS: [&str; 2] = ["192.0.2.1:1", "192.0.2.2:1"];
const IPV6_HOSTS: [&str; 2] = ["[2001:db8::1]:1", "[2001:db8::2]:1"];

/// The scripted result of a call.
enum CallResult {
    Response(Response),
    NotSent,
    /// The call fails at once, and the request may have had an effect.
    Unknown,
    /// The agent refuses the call with this code.
    Refused(u16),
    /// The call times out.
    Silence,
}

/// Gives each call the next scripted result, then [`CallResult::NotSent`].
struct ScriptedTransport {
    script: Mutex<VecDeque<CallResult>>,
    /// The address and the request of each call.
    calls: Mutex<Vec<(String, Request)>>,
}

#[async_trait]
impl Transport for ScriptedTransport {
    fn address(&self) -> Option<&str> {
        None
    }

    fn serve(&self, _handler: Arc<dyn Handler>) {}

    async fn call_versioned(
        &self,
        to: &Peer,
        _class: ConnectionClass,
        _method: Method,
        payload: Payload<'_>,
        within: Duration,
    ) -> Result<Bytes, CallError> {
        let timed: TimedRequest = codec::decode(&payload.newest).unwrap();
        self.calls.lock().unwrap().push((to.address.clone(), timed.request));
        assert!(timed.timeout < within, "the agent must have time to answer");
        let result = self.script.lock().unwrap().pop_front().unwrap_or(CallResult::NotSent);
        let address = to.address.clone();
        match result {
            CallResult::Response(response) => Ok(codec::encode(&response).into()),
            CallResult::NotSent => Err(CallError::NotSent { address, reason: NotSentReason::ShutDown }),
            CallResult::Unknown => {
                Err(CallError::Unknown { address, reason: NoResponseReason::TimedOut { within } })
            }
            CallResult::Refused(code) => {
                Err(CallError::Refused { address, refusal: RequestRefusal::new(code, "refused") })
            }
            CallResult::Silence => {
                runtime::sleep(within).await;
                Err(CallError::Unknown { address, reason: NoResponseReason::TimedOut { within } })
            }
        }
    }

    async fn resolve(&self, address: &str) -> io::Result<Vec<String>> {
        let hosts =
            if address == DUAL_STACK_NAME { [IPV4_HOSTS, IPV6_HOSTS].concat() } else { vec![address] };
        Ok(hosts.into_iter().map(String::from).collect())
    }

    async fn shutdown(&self) {}
}

fn new_client(script: impl IntoIterator<Item = CallResult>) -> (Arc<FailoverClient>, Arc<ScriptedTransport>) {
    let transport = Arc::new(ScriptedTransport {
        script: Mutex::new(script.into_iter().collect()),
        calls: Mutex::new(Vec::new()),
    });
    let connector = Connector {
        ttl: None,
        cluster_name: None,
        addresses: ["a:1", "b:1", "c:1"].map(str::to_owned).to_vec(),
        name: AgentName::new("c").unwrap(),
        role: Role::Client,
        network: None,
        streams: None,
        peers: Vec::new(),
        lan: None,
        security: Security::default(),
        is_short_lived: false,
        lookup: Default::default(),
    };
    let connection = ClusterConnection {
        cluster: ClusterId::from_bits(1),
        timing: Timing::default(),
        node: NodeId::from_bits(1),
        transport: transport.clone(),
    };
    let hosts = super::hosts::Hosts::new(connector.addresses.clone(), 0);
    let client = FailoverClient::new(connector, hosts, connection, Arc::new(SystemClock), Tasks::new());
    (client, transport)
}

/// The addresses of the calls so far.
fn called(transport: &ScriptedTransport) -> Vec<String> {
    transport.calls.lock().unwrap().iter().map(|(address, _)| address.clone()).collect()
}

fn ok() -> CallResult {
    CallResult::Response(Response::Index(7))
}

fn failed(failure: RequestError) -> CallResult {
    CallResult::Response(Response::Failed(failure))
}

const LONG: Duration = Duration::from_secs(10);
const SHORT: Duration = Duration::from_millis(60);

#[tokio::test]
async fn client_stays_with_an_agent_that_answers() {
    let (client, transport) = new_client([CallResult::NotSent, ok(), ok(), ok()]);
    for _ in 0..3 {
        assert_eq!(client.applied_index(LONG).await, Ok(7));
    }
    assert_eq!(called(&transport), ["a:1", "b:1", "b:1", "b:1"]);
}

#[tokio::test]
async fn client_sends_the_same_request_to_the_next_agent_after_each_kind_of_failure() {
    let unavailable = || failed(RequestError::Unavailable("no leader".into()));
    let stopped = || failed(RequestError::Stopped("disk full".into()));
    let (client, transport) = new_client([
        CallResult::NotSent,
        CallResult::Unknown,
        CallResult::Refused(code::NOT_SERVING),
        unavailable(),
        stopped(),
        ok(),
    ]);
    let request = Request::Release { lease_id: crate::types::LeaseId::from_bits(5), exit_code: None };
    let answer = client.ask(&request, LONG, None).await;
    assert_eq!(answer.result, Ok(Response::Index(7)));
    assert!(answer.repeated);
    assert_eq!(called(&transport), ["a:1", "b:1", "c:1", "a:1", "b:1", "c:1"]);
    assert!(transport.calls.lock().unwrap().iter().all(|(_, sent)| *sent == request));
}

#[tokio::test]
async fn error_says_whether_the_request_may_have_had_an_effect() {
    let error = async |result| {
        let (client, _) = new_client([result]);
        match client.ask(&Request::AppliedIndex, SHORT, None).await.result {
            Err(RequestError::Unavailable(_)) => "no effect",
            Err(RequestError::Unknown(_)) => "unknown effect",
            Err(RequestError::Refused(_)) => "refused",
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(error(CallResult::NotSent).await, "no effect");
    assert_eq!(error(failed(RequestError::Unavailable(String::new().into()))).await, "no effect");
    assert_eq!(error(CallResult::Unknown).await, "unknown effect");
    assert_eq!(error(failed(RequestError::Unknown(String::new().into()))).await, "unknown effect");
    // The agent may have forwarded the request before it stopped.
    assert_eq!(error(failed(RequestError::Stopped("".into()))).await, "unknown effect");
    assert_eq!(error(CallResult::Refused(code::MALFORMED)).await, "refused");
    assert_eq!(error(failed(RequestError::Refused("".into()))).await, "refused");
}

/// An agent that was stopped by a signal is silent, but its connection is not broken.
#[tokio::test]
async fn silent_agent_leaves_time_for_the_next_one() {
    let (client, transport) = new_client([CallResult::Silence, ok()]);
    assert_eq!(client.applied_index(Duration::from_millis(400)).await, Ok(7));
    assert_eq!(called(&transport), ["a:1", "b:1"]);
}

#[tokio::test]
async fn two_silent_agents_leave_time_for_a_third_one() {
    let (client, transport) = new_client(std::iter::repeat_with(|| CallResult::Silence).take(3));
    assert!(client.applied_index(Duration::from_secs(4)).await.is_err());
    assert_eq!(called(&transport), ["a:1", "b:1", "c:1"]);
}

/// A busy machine can only make the numbers smaller.
#[tokio::test]
async fn request_adds_little_load_to_agents_that_are_slow_or_full() {
    let time = Duration::from_millis(1_600);
    let (client, slow) = new_client(std::iter::repeat_with(|| CallResult::Silence).take(10));
    assert!(client.applied_index(time).await.is_err());
    assert!(called(&slow).len() <= 3, "{:?}", called(&slow));
    let (client, full) = new_client([]);
    assert!(client.applied_index(time).await.is_err());
    // The shortest pauses are 10, 20 and 40 ms, and then 80 ms each.
    assert!(called(&full).len() <= 3 * 24, "{}", called(&full).len());
}

/// A request that waits for an event can't detect a silent agent by itself. Another request does.
#[tokio::test]
async fn waiting_request_moves_on_when_another_request_does() {
    let status = || CallResult::Response(Response::QueueStatus(QueueStatus::Unknown));
    let (client, transport) = new_client([CallResult::Silence, CallResult::NotSent, ok(), status()]);
    let wait = Request::AwaitGrant { lease_id: crate::types::LeaseId::from_bits(5), timeout_ms: 60_000 };
    let waiting = runtime::spawn({
        let client = client.clone();
        async move { client.ask(&wait, Duration::from_secs(120), None).await.result.unwrap() }
    });
    while called(&transport).is_empty() {
        tokio::task::yield_now().await;
    }
    assert_eq!(client.applied_index(LONG).await, Ok(7));
    let answer = runtime::timeout(LONG, waiting).await.unwrap().unwrap();
    assert_eq!(answer, Response::QueueStatus(QueueStatus::Unknown));
    assert_eq!(called(&transport), ["a:1", "a:1", "b:1", "b:1"]);
}

#[tokio::test(start_paused = true)]
async fn client_keeps_its_ip_version_while_no_host_answers() {
    let lookup = Lookup::default();
    // The two IPv4 hosts get the first two results.
    let hosts_after = async |script: Vec<CallResult>| {
        let (_, transport) = new_client(script);
        let mut hosts = lookup.expand(&*transport, &[DUAL_STACK_NAME.to_owned()], (LONG, LONG)).await;
        hosts.sort();
        hosts
    };
    assert_eq!(hosts_after(vec![]).await, IPV4_HOSTS);
    assert_eq!(hosts_after(vec![CallResult::NotSent, CallResult::NotSent, ok()]).await, IPV6_HOSTS);
    assert_eq!(hosts_after(vec![]).await, IPV6_HOSTS, "an outage has changed the version");
    assert_eq!(hosts_after(vec![ok()]).await, IPV4_HOSTS);
}

#[tokio::test]
async fn closed_client_sends_no_requests() {
    let (client, transport) = new_client([]);
    let clock: Arc<dyn crate::runtime::clock::Clock> = Arc::new(SystemClock);
    client.close(&crate::lease::Renewer::new(clock, runtime::Host::default())).await;
    assert!(matches!(client.applied_index(LONG).await, Err(RequestError::Stopped(_))));
    assert_eq!(called(&transport), [""; 0]);
}
