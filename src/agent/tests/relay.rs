//! The calls that searches for relays and ready connections cost, on a paused clock.

use std::{collections::BTreeSet, sync::Mutex};

use super::{ready_connections::ReadyConnections, *};
use crate::{
    runtime::{lock, sleep, timeout},
    transport::{
        ConnectionClass::{Control, Request},
        Role, TcpSettings,
    },
    types::AgentName,
};

const MS: Duration = Duration::from_millis(1);

#[derive(Debug, PartialEq)]
struct RecordedCall {
    address: String,
    class: ConnectionClass,
    method: Method,
}

/// A network on which only the peer `busy` answers. The peers `queued-…` wait for their handshakes. Each call ends after 50 ms,
/// but after 6 s for the peer `hung`, whose handshake is open, and for `unrouted`.
#[derive(Default)]
struct RecordingTransport(Mutex<Vec<RecordedCall>>);

#[async_trait]
impl Transport for RecordingTransport {
    fn address(&self) -> Option<&str> {
        Some("own")
    }

    fn serve(&self, _: Arc<dyn Handler>) {}

    async fn call_versioned(
        &self,
        to: &Peer,
        class: ConnectionClass,
        method: Method,
        _: Payload<'_>,
        within: Duration,
    ) -> Result<Bytes, CallError> {
        lock(&self.0).push(call(&to.address, class, method));
        let hangs = matches!(to.address.as_str(), "hung" | "unrouted");
        sleep(if hangs { 6_000 * MS } else { 50 * MS }).await;
        if to.address == "busy" {
            return Ok(Bytes::new());
        }
        Err(CallError::NotSent {
            address: to.address.clone(),
            reason: NotSentReason::ConnectTimedOut { within },
        })
    }

    fn handshake_state(&self, address: &str) -> HandshakeState {
        match address {
            "hung" => HandshakeState::Open,
            _ if address.starts_with("queued-") => HandshakeState::Queued,
            _ => HandshakeState::None,
        }
    }

    async fn shutdown(&self) {}
}

fn peer(address: &str) -> Peer {
    Peer { address: address.to_owned(), node: None }
}

fn call(address: &str, class: ConnectionClass, method: Method) -> RecordedCall {
    RecordedCall { address: address.to_owned(), class, method }
}

/// The transport of an agent that knows the voter `relay`.
struct Searcher {
    direct: Arc<RecordingTransport>,
    routes: Arc<Routes>,
    transport: Arc<dyn Transport>,
}

impl Searcher {
    fn new() -> Self {
        let identity = LocalIdentity {
            cluster: None,
            node: None,
            role: Role::Member,
            agent: AgentName::new("own").unwrap(),
            cluster_name: None,
            version: codec::newest_version(),
        };
        let direct = Arc::new(RecordingTransport::default());
        let routes = Arc::new(Routes::default());
        routes.set_voters(vec![peer("relay")]);
        let transport = RelayingTransport::wrap(direct.clone(), watch::channel(identity).1, routes.clone());
        Self { direct, routes, transport }
    }

    fn take_calls(&self) -> Vec<RecordedCall> {
        std::mem::take(&mut *lock(&self.direct.0))
    }

    async fn fail_to_call(&self, address: &str, class: ConnectionClass) {
        self.transport
            .call_versioned(&peer(address), class, MEET, Bytes::new().into(), MS)
            .await
            .unwrap_err();
    }

    fn suspect_learners(&self) {
        for number in 0..100 {
            self.transport.suspect(&peer(&format!("learner-{number}")));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn search_asks_relays_only_for_a_silent_peer_and_over_the_connections_of_its_role() {
    for (has_vote, class) in [(true, Control), (false, Request)] {
        let agent = Searcher::new();
        agent.routes.set_has_vote(has_vote);
        agent.transport.suspect(&peer("busy"));
        sleep(500 * MS).await;
        assert_eq!(agent.take_calls(), [call("busy", class, PING)]);

        agent.transport.suspect(&peer("cut"));
        sleep(500 * MS).await;
        assert_eq!(agent.take_calls(), [call("cut", class, PING), call("relay", class, RELAY)]);
    }
}

#[tokio::test(start_paused = true)]
async fn patient_search_waits_for_a_busy_peer_unless_it_is_for_raft_or_a_voter() {
    for (address, class, is_voter, is_patient, head_start_ms) in [
        ("hung", Control, false, true, 100),
        ("hung", Request, true, true, 100),
        ("hung", Request, false, false, 100),
        ("hung", Request, false, true, 6_000),
        ("unrouted", Request, false, true, 1_000),
    ] {
        let agent = Searcher::new();
        agent.routes.set_patient(is_patient);
        if is_voter {
            agent.routes.set_voters(vec![peer("relay"), peer(address)]);
        }
        let has_asked_relay = || agent.take_calls().iter().any(|call| call.method == RELAY);

        agent.fail_to_call(address, class).await;
        sleep((head_start_ms - 10) * MS).await;
        assert!(!has_asked_relay(), "{address} before {head_start_ms} ms");
        sleep(20 * MS).await;
        assert!(has_asked_relay(), "{address} after {head_start_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn patient_search_stops_waiting_when_raft_suspects_its_peer() {
    let agent = Searcher::new();
    agent.routes.set_patient(true);
    agent.fail_to_call("hung", Request).await;
    sleep(2_050 * MS).await;
    assert_eq!(agent.take_calls(), [call("hung", Request, MEET), call("hung", Request, PING)]);

    agent.transport.suspect(&peer("hung"));
    sleep(100 * MS).await;
    assert_eq!(agent.take_calls(), [call("relay", Request, RELAY)]);
}

#[tokio::test(start_paused = true)]
async fn searches_for_many_silent_peers_have_a_bounded_rate_and_never_leave_one_out() {
    let agent = Searcher::new();
    for searches_per_second in [12, 4, 4] {
        let mut searched = BTreeSet::new();
        for _ in 0..30 {
            agent.suspect_learners();
            sleep(999 * MS).await;
            let mut calls = agent.take_calls();
            calls.retain(|call| call.method == PING);
            assert!(calls.len() <= searches_per_second, "{calls:?}");
            searched.extend(calls.into_iter().map(|call| call.address));
        }
        assert_eq!(searched.len(), 100);
    }

    // A peer that has just fallen silent doesn't wait for them.
    agent.transport.suspect(&peer("cut"));
    sleep(MS).await;
    assert!(agent.take_calls().contains(&call("cut", Request, PING)));
}

#[tokio::test(start_paused = true)]
async fn leader_searches_for_all_silent_learners_at_once_but_not_again_soon() {
    let leader = Searcher::new();
    leader.routes.set_has_vote(true);
    for (pause_ms, expected) in [(0, 100), (1_000, 4), (60_000, 100)] {
        sleep(pause_ms * MS).await;
        leader.take_calls();
        leader.suspect_learners();
        sleep(MS).await;
        assert_eq!(leader.take_calls().len(), expected, "after {pause_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn peer_in_a_queue_of_handshakes_is_searched_only_if_it_votes() {
    let leader = Searcher::new();
    leader.routes.set_has_vote(true);
    leader.routes.set_voters(vec![peer("relay"), peer("queued-voter")]);
    leader.transport.suspect(&peer("queued-learner"));
    leader.transport.suspect(&peer("queued-voter"));
    sleep(MS).await;

    assert_eq!(leader.take_calls(), [call("queued-voter", Control, PING)]);
}

#[tokio::test(start_paused = true)]
async fn search_leaves_the_queue_when_its_peer_is_a_voter() {
    let agent = Searcher::new();
    agent.suspect_learners();
    agent.transport.suspect(&peer("promoted"));
    sleep(200 * MS).await;
    assert!(!agent.take_calls().contains(&call("promoted", Request, PING)));

    agent.routes.set_voters(vec![peer("relay"), peer("promoted")]);
    sleep(MS).await;
    assert_eq!(agent.take_calls(), [call("promoted", Request, PING)]);
}

#[tokio::test(start_paused = true)]
async fn ready_connections_are_pinged_twice_in_an_idle_timeout_while_a_leader_is_heard() {
    let voter = ReadyConnections::OfVoter { other_voters: vec![peer("other")] };
    let learner = ReadyConnections::OfLearner { leader: Some(peer("other")) };
    for (connections, silence, classes) in [
        (&voter, Duration::ZERO, vec![Control, Request, Control, Request]),
        (&learner, Duration::ZERO, vec![Request, Request]),
        (&voter, Duration::MAX, vec![]),
    ] {
        let agent = Searcher::new();
        let pings = connections.keep_open(&*agent.transport, || silence);
        let _ = timeout(TcpSettings::default().member_idle_timeout, pings).await;

        // The pings fail, and no search follows.
        let expected: Vec<_> = classes.into_iter().map(|class| call("other", class, PING)).collect();
        assert_eq!(agent.take_calls(), expected);
    }
}
