//! The contract of [`Transport`]. Each test runs on every network.

use futures_util::future::join_all;

use super::*;
use crate::{runtime, types::limits::REQUESTS_IN_FLIGHT_MAX};

macro_rules! test_every_network {
    ($($name:ident)*) => {
        mod tcp {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $name() { super::$name(&super::Tcp).await })*
        }
        #[cfg(feature = "tls")]
        mod over_tls {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $name() { super::$name(&super::tls::OverTls::new()).await })*
        }
        mod over_streams {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $name() { super::$name(&super::streams::Pipes::default()).await })*
        }
        mod in_process {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $name() { super::$name(&super::InProcess::new()).await })*
        }
        #[cfg(feature = "chaos")]
        mod simulated {
            $(#[test]
            fn $name() {
                crate::chaos::environment::tests::in_simulations(|environment| async {
                    super::$name(&super::super::simulated::Simulated::new(environment)).await;
                });
            })*
        }
    };
}

test_every_network! {
    call_is_answered_and_the_handler_knows_the_caller
    concurrent_calls_get_their_own_responses
    call_fails_when_the_payload_is_too_large
    call_fails_when_the_response_is_too_large
    call_without_a_response_fails_as_unknown
    response_is_ignored_when_its_call_was_dropped
    refusal_has_code_and_text
    calls_succeed_again_after_the_callee_restarts
    caller_of_another_cluster_is_rejected
    call_fails_when_another_node_has_the_address
    caller_that_is_not_admitted_is_rejected
    slow_request_does_not_delay_fast_ones
    full_connection_does_not_delay_other_classes
    requests_start_in_the_order_in_which_they_were_sent
    call_is_not_sent_when_too_many_are_in_flight
    large_requests_count_several_times_against_the_limit
    shutdown_ends_all_requests_and_frees_the_address
    calls_fail_when_the_caller_shuts_down
    shutdown_completes_while_calls_are_made_in_a_loop
    dropped_transport_ends_its_tasks
    panic_in_a_handler_fails_only_its_request
    handler_is_dropped_when_the_callers_time_is_over
    calls_wait_until_the_callee_serves
    new_cluster_id_causes_a_new_handshake
    no_request_starts_when_the_callee_joins_another_cluster
}

async fn call_is_answered_and_the_handler_knows_the_caller(network: &dyn TestNetwork) {
    let handler = TestHandler::new();
    let (server, _) = network.pair(handler).await;
    let caller = network.caller(fixed_identity(member("caller", 9, 1)));
    let expected = Peer { node: Some(NodeId::from_bits(1)), ..peer_of(&*server) };
    assert_eq!(echo(&*caller, &expected).await.unwrap(), "hello");
    assert_eq!(caller.address(), None);
    let description =
        caller.call(&expected, ConnectionClass::Bulk, DESCRIBE_CALLER, Bytes::new(), LONG).await.unwrap();
    let description = String::from_utf8(description.to_vec()).unwrap();
    for part in ["\"caller\"", "0000000000000009", "Member", "Bulk", "00000000000000000000000000000001"] {
        assert!(description.contains(part), "{part} is missing in {description}");
    }
}

async fn concurrent_calls_get_their_own_responses(network: &dyn TestNetwork) {
    let (server, caller) = network.pair(TestHandler::new()).await;
    let peer = peer_of(&*server);
    let calls = (0..3_000u32).map(|number| {
        let (caller, peer) = (&caller, &peer);
        async move {
            let mut payload = number.to_le_bytes().to_vec();
            payload.resize(4 + number as usize % 700, 0xa5);
            let payload = Bytes::from(payload);
            let answer = caller.call(peer, ConnectionClass::Request, ECHO, payload.clone(), LONG).await;
            assert_eq!(answer.unwrap(), payload);
        }
    });
    join_all(calls).await;
}

async fn call_fails_when_the_payload_is_too_large(network: &dyn TestNetwork) {
    let (server, caller) = network.pair(TestHandler::new()).await;
    let peer = peer_of(&*server);
    let call = |bytes: usize| {
        let payload = Bytes::from((0..bytes).map(|at| (at / 251) as u8).collect::<Vec<_>>());
        let call = caller.call(&peer, ConnectionClass::Bulk, ECHO, payload.clone(), LONG);
        async move { (call.await, payload) }
    };
    let (answer, payload) = call(REQUEST_BYTES_MAX).await;
    assert!(answer.unwrap() == payload);
    let (answer, _) = call(REQUEST_BYTES_MAX + 1).await;
    let error = answer.unwrap_err();
    assert!(matches!(error, CallError::TooLarge { .. }) && !error.may_have_taken_effect());
    assert!(error.to_string().contains(&(REQUEST_BYTES_MAX + 1).to_string()), "{error}");
}

async fn call_fails_when_the_response_is_too_large(network: &dyn TestNetwork) {
    let (server, caller) = network.pair(TestHandler::new()).await;
    let peer = peer_of(&*server);
    let answer = caller.call(&peer, ConnectionClass::Control, TOO_LARGE_RESPONSE, Bytes::new(), LONG).await;
    let NoResponseReason::Failed { detail } = no_response_reason(answer) else {
        panic!("expected the response's size")
    };
    assert!(detail.contains(&REQUEST_BYTES_MAX.to_string()), "{detail}");
    echo(&*caller, &peer).await.unwrap();
}

async fn call_without_a_response_fails_as_unknown(network: &dyn TestNetwork) {
    let handler = TestHandler::new();
    let (server, caller) = network.pair(handler.clone()).await;
    let peer = peer_of(&*server);
    echo(&*caller, &peer).await.unwrap();
    let span = Duration::from_millis(30);
    let answer = caller.call(&peer, ConnectionClass::Control, WAIT_FOR_GATE, Bytes::new(), span).await;
    assert!(answer.as_ref().unwrap_err().may_have_taken_effect());
    assert_eq!(no_response_reason(answer), NoResponseReason::TimedOut { within: span });
}

async fn response_is_ignored_when_its_call_was_dropped(network: &dyn TestNetwork) {
    let handler = TestHandler::new();
    let (server, caller) = network.pair(handler.clone()).await;
    let peer = peer_of(&*server);
    {
        let call =
            caller.call(&peer, ConnectionClass::Control, WAIT_FOR_GATE, Bytes::from_static(b"late"), LONG);
        let ended = runtime::select2(handler.wait_for_started(1), call).await;
        assert_eq!(ended, runtime::Either::First(()));
    }
    handler.gate.add_permits(2);
    let next =
        caller.call(&peer, ConnectionClass::Control, WAIT_FOR_GATE, Bytes::from_static(b"next"), LONG).await;
    assert_eq!(next.unwrap(), "next");
    echo(&*caller, &peer).await.unwrap();
}

async fn refusal_has_code_and_text(network: &dyn TestNetwork) {
    let (server, caller) = network.pair(TestHandler::new()).await;
    let answer = caller
        .call(&peer_of(&*server), ConnectionClass::Control, REFUSE, Bytes::from_static(b"not\nnow"), LONG)
        .await;
    let error = answer.unwrap_err();
    let CallError::Refused { ref refusal, .. } = error else { panic!("{error}") };
    assert_eq!(*refusal, RequestRefusal::new(7, "not now"));
    assert!(!error.may_have_taken_effect() && error.to_string().contains("not now"), "{error}");
}

async fn calls_succeed_again_after_the_callee_restarts(network: &dyn TestNetwork) {
    let (server, caller) = network.pair(TestHandler::new()).await;
    let peer = peer_of(&*server);
    echo(&*caller, &peer).await.unwrap();
    server.shutdown().await;
    with_timeout(async {
        // The first call may be sent on the connection that is just ending.
        while !matches!(echo(&*caller, &peer).await, Err(CallError::NotSent { .. })) {}
    })
    .await;
    let again = network.bind(Some(&peer.address), fixed_identity(member("server", 2, 1))).await.unwrap();
    again.serve(TestHandler::new());
    with_timeout(async {
        while echo(&*caller, &peer).await.is_err() {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

async fn caller_of_another_cluster_is_rejected(network: &dyn TestNetwork) {
    let handler = TestHandler::new();
    let (server, _) = network.pair(handler.clone()).await;
    let stranger = network.caller(fixed_identity(member("stranger", 9, 0xbad)));
    let reason = not_sent_reason(echo(&*stranger, &peer_of(&*server)).await);
    assert!(matches!(reason, NotSentReason::Rejected { code: RejectionCode::Cluster, .. }), "{reason}");
    for id in [1, 0xbad] {
        assert!(reason.to_string().contains(&ClusterId::from_bits(id).to_string()), "{reason}");
    }
    assert_eq!(handler.started(), 0);
}

async fn call_fails_when_another_node_has_the_address(network: &dyn TestNetwork) {
    let handler = TestHandler::new();
    let (server, caller) = network.pair(handler.clone()).await;
    let expected = NodeId::from_bits(0x77);
    let wrong = Peer { node: Some(expected), ..peer_of(&*server) };
    for _ in 0..2 {
        // The second call uses the same connection.
        let reason = not_sent_reason(echo(&*caller, &wrong).await);
        assert_eq!(reason, NotSentReason::WrongNode { expected, found: Some(NodeId::from_bits(1)) });
        for id in [0x77, 1] {
            assert!(reason.to_string().contains(&NodeId::from_bits(id).to_string()), "{reason}");
        }
        assert_eq!(handler.started(), 0);
    }
    echo(&*caller, &peer_of(&*server)).await.unwrap();
}

async fn caller_that_is_not_admitted_is_rejected(network: &dyn TestNetwork) {
    let handler = TestHandler::admitting(false);
    let (server, caller) = network.pair(handler.clone()).await;
    let reason = not_sent_reason(echo(&*caller, &peer_of(&*server)).await);
    assert!(matches!(reason, NotSentReason::Rejected { code: RejectionCode::NotAdmitted, .. }), "{reason}");
    assert!(reason.to_string().contains("removed from the cluster"), "{reason}");
    assert_eq!(handler.started(), 0);
}

async fn slow_request_does_not_delay_fast_ones(network: &dyn TestNetwork) {
    let handler = TestHandler::new();
    let (server, caller) = network.pair(handler.clone()).await;
    let peer = peer_of(&*server);
    let slow = caller.call(&peer, ConnectionClass::Control, WAIT_FOR_GATE, Bytes::from_static(b"slow"), LONG);
    let fast = async {
        handler.wait_for_started(1).await;
        for _ in 0..100 {
            echo(&*caller, &peer).await.unwrap();
        }
        handler.gate.add_permits(1);
    };
    let (slow, ()) = with_timeout(async { tokio::join!(slow, fast) }).await;
    assert_eq!(slow.unwrap(), "slow");
}

async fn full_connection_does_not_delay_other_classes(network: &dyn TestNetwork) {
    let handler = TestHandler::new();
    let (server, caller) = network.pair(handler.clone()).await;
    let peer = peer_of(&*server);
    // The bulk connection is full: as much as possible is in flight, and more calls wait.
    let piece = Bytes::from(vec![7; crate::types::limits::MESSAGE_BYTES_MAX]);
    let slow = join_all(
        (0..64).map(|_| caller.call(&peer, ConnectionClass::Bulk, WAIT_FOR_GATE, piece.clone(), LONG)),
    );
    let fast = async {
        handler
            .wait_for_started(REQUESTS_IN_FLIGHT_MAX / framed::in_flight_units(piece.len()) as usize)
            .await;
        for class in [ConnectionClass::Control, ConnectionClass::Request] {
            for _ in 0..100 {
                caller.call(&peer, class, ECHO, Bytes::from_static(b"beat"), LONG).await.unwrap();
            }
        }
        handler.gate.add_permits(64);
    };
    let (slow, ()) = with_timeout(async { tokio::join!(slow, fast) }).await;
    assert!(slow.into_iter().all(|answer| answer.unwrap() == piece));
}

async fn requests_start_in_the_order_in_which_they_were_sent(network: &dyn TestNetwork) {
    let handler = TestHandler::new();
    let (server, caller) = network.pair(handler.clone()).await;
    let peer = peer_of(&*server);
    let payload = |number: u32| Bytes::copy_from_slice(&number.to_le_bytes());
    echo(&*caller, &peer).await.unwrap();
    let calls = (0..900).map(|number| {
        let method = if number % 3 == 0 { WAIT_FOR_GATE } else { ECHO };
        caller.call(&peer, ConnectionClass::Control, method, payload(number), LONG)
    });
    handler.gate.add_permits(300);
    assert!(join_all(calls).await.into_iter().all(|answer| answer.is_ok()));
    let begun = handler.started.lock().unwrap();
    let first_out_of_order = (0..900u32).find(|&number| begun[number as usize + 1] != payload(number));
    assert_eq!((first_out_of_order, begun.len()), (None, 901));
}

async fn call_is_not_sent_when_too_many_are_in_flight(network: &dyn TestNetwork) {
    let handler = TestHandler::new();
    let (server, caller) = network.pair(handler.clone()).await;
    let peer = peer_of(&*server);
    let calls = (0..REQUESTS_IN_FLIGHT_MAX)
        .map(|_| caller.call(&peer, ConnectionClass::Request, WAIT_FOR_GATE, Bytes::from_static(b"x"), LONG));
    let more = async {
        handler.wait_for_started(REQUESTS_IN_FLIGHT_MAX).await;
        let span = Duration::from_millis(30);
        let one_more = caller.call(&peer, ConnectionClass::Request, ECHO, Bytes::new(), span).await;
        assert_eq!(not_sent_reason(one_more), NotSentReason::TooManyInFlight { within: span });
        handler.gate.add_permits(REQUESTS_IN_FLIGHT_MAX);
    };
    let (answers, ()) = with_timeout(async { tokio::join!(join_all(calls), more) }).await;
    assert!(answers.into_iter().all(|answer| answer.is_ok()));
    assert_eq!(handler.started(), REQUESTS_IN_FLIGHT_MAX);
}

async fn large_requests_count_several_times_against_the_limit(network: &dyn TestNetwork) {
    let handler = TestHandler::new();
    let (server, caller) = network.pair(handler.clone()).await;
    let peer = peer_of(&*server);
    let huge = Bytes::from(vec![0; REQUEST_BYTES_MAX]);
    let fit = REQUESTS_IN_FLIGHT_MAX / framed::in_flight_units(huge.len()) as usize;
    let calls =
        (0..fit).map(|_| caller.call(&peer, ConnectionClass::Bulk, WAIT_FOR_GATE, huge.clone(), LONG));
    let more = async {
        handler.wait_for_started(fit).await;
        let span = Duration::from_millis(30);
        let one_more = caller.call(&peer, ConnectionClass::Bulk, ECHO, huge.clone(), span).await;
        assert_eq!(not_sent_reason(one_more), NotSentReason::TooManyInFlight { within: span });
        handler.gate.add_permits(fit);
    };
    let (answers, ()) = with_timeout(async { tokio::join!(join_all(calls), more) }).await;
    assert!(answers.into_iter().all(|answer| answer.is_ok()));
}

async fn shutdown_ends_all_requests_and_frees_the_address(network: &dyn TestNetwork) {
    let handler = TestHandler::new();
    let (server, caller) = network.pair(handler.clone()).await;
    let peer = peer_of(&*server);
    let taken = network.bind(Some(&peer.address), fixed_identity(member("second", 2, 1))).await;
    let error = taken.err().expect("two transports listen on one address");
    assert!(
        matches!(error, BindError::AddressInUse { .. } | BindError::NetworkInUse { .. })
            && error.to_string().contains(&peer.address),
        "{error}"
    );
    let call = caller.call(&peer, ConnectionClass::Control, WAIT_FOR_GATE, Bytes::new(), LONG);
    let stop = async {
        handler.wait_for_started(1).await;
        server.shutdown().await;
        // All tasks have ended, so only the test has the handler.
        assert_eq!(Arc::strong_count(&handler), 1);
        server.shutdown().await;
    };
    let (answer, ()) = with_timeout(async { tokio::join!(call, stop) }).await;
    assert!(matches!(no_response_reason(answer), NoResponseReason::ConnectionLost { .. }));
    network.bind(Some(&peer.address), fixed_identity(member("second", 2, 1))).await.unwrap();
}

async fn calls_fail_when_the_caller_shuts_down(network: &dyn TestNetwork) {
    let handler = TestHandler::new();
    let (server, caller) = network.pair(handler.clone()).await;
    let peer = peer_of(&*server);
    let call = caller.call(&peer, ConnectionClass::Control, WAIT_FOR_GATE, Bytes::new(), LONG);
    let stop = async {
        handler.wait_for_started(1).await;
        caller.shutdown().await;
    };
    let (answer, ()) = with_timeout(async { tokio::join!(call, stop) }).await;
    assert_eq!(no_response_reason(answer), NoResponseReason::ShutDown);
    assert_eq!(not_sent_reason(echo(&*caller, &peer).await), NotSentReason::ShutDown);
    assert_eq!(handler.started(), 1);
}

/// There are more callers than worker threads. If their calls never yielded, the transport's own tasks could not run.
async fn shutdown_completes_while_calls_are_made_in_a_loop(network: &dyn TestNetwork) {
    let (server, _) = network.pair(TestHandler::new()).await;
    let peer = peer_of(&*server);
    for _ in 0..10 {
        let caller: Arc<dyn Transport> = network.caller(fixed_identity(member("caller", 9, 1))).into();
        let calling = (0..16).map(|_| {
            let (caller, peer) = (caller.clone(), peer.clone());
            runtime::spawn(async move {
                loop {
                    match echo(&*caller, &peer).await {
                        Err(CallError::NotSent { reason: NotSentReason::ShutDown, .. }) => break,
                        other => drop(other),
                    }
                }
            })
        });
        let calling: Vec<_> = calling.collect();
        echo(&*caller, &peer).await.unwrap();
        caller.shutdown().await;
        for ended in with_timeout(join_all(calling)).await {
            assert!(ended.is_ok());
        }
    }
}

async fn dropped_transport_ends_its_tasks(network: &dyn TestNetwork) {
    let handler = TestHandler::new();
    let (server, caller) = network.pair(handler.clone()).await;
    let peer = peer_of(&*server);
    let call = caller.call(&peer, ConnectionClass::Control, WAIT_FOR_GATE, Bytes::new(), LONG);
    let stop = async {
        handler.wait_for_started(1).await;
        drop(server);
        while Arc::strong_count(&handler) > 1 {
            tokio::task::yield_now().await;
        }
    };
    let (answer, ()) = with_timeout(async { tokio::join!(call, stop) }).await;
    assert!(matches!(no_response_reason(answer), NoResponseReason::ConnectionLost { .. }));
    network.bind(Some(&peer.address), fixed_identity(member("second", 2, 1))).await.unwrap();
}

async fn panic_in_a_handler_fails_only_its_request(network: &dyn TestNetwork) {
    let handler = TestHandler::new();
    let (server, caller) = network.pair(handler.clone()).await;
    let peer = peer_of(&*server);
    let other =
        caller.call(&peer, ConnectionClass::Control, WAIT_FOR_GATE, Bytes::from_static(b"other"), LONG);
    let panics = async {
        handler.wait_for_started(1).await;
        let answer = caller.call(&peer, ConnectionClass::Control, PANIC, Bytes::new(), LONG).await;
        assert!(matches!(no_response_reason(answer), NoResponseReason::Failed { .. }));
        handler.gate.add_permits(1);
    };
    let (other, ()) = with_timeout(async { tokio::join!(other, panics) }).await;
    assert_eq!(other.unwrap(), "other");
}

async fn handler_is_dropped_when_the_callers_time_is_over(network: &dyn TestNetwork) {
    struct Dropped(Arc<Semaphore>);
    struct Waits(Arc<Semaphore>);
    impl Drop for Dropped {
        fn drop(&mut self) {
            self.0.add_permits(1);
        }
    }
    impl Handler for Waits {
        fn handle<'a>(
            &'a self,
            _: &'a Caller,
            _: Method,
            _: Bytes,
        ) -> BoxFuture<'a, Result<Bytes, RequestRefusal>> {
            Box::pin(async move {
                let _dropped = Dropped(self.0.clone());
                std::future::pending().await
            })
        }
    }
    let ended = Arc::new(Semaphore::new(0));
    let server = network.bind(None, fixed_identity(member("server", 1, 1))).await.unwrap();
    server.serve(Arc::new(Waits(ended.clone())));
    let caller = network.caller(fixed_identity(client()));
    let span = Duration::from_millis(100);
    let answer = caller.call(&peer_of(&*server), ConnectionClass::Control, ECHO, Bytes::new(), span).await;
    assert!(answer.is_err());
    if answer.unwrap_err().may_have_taken_effect() {
        with_timeout(ended.acquire()).await.unwrap().forget();
    }
}

async fn calls_wait_until_the_callee_serves(network: &dyn TestNetwork) {
    let server = network.bind(None, fixed_identity(member("server", 1, 1))).await.unwrap();
    let caller = network.caller(fixed_identity(client()));
    let peer = peer_of(&*server);
    let span = Duration::from_millis(30);
    let early = caller.call(&peer, ConnectionClass::Control, ECHO, Bytes::new(), span).await;
    assert_eq!(not_sent_reason(early), NotSentReason::ConnectTimedOut { within: span });
    let call = echo(&*caller, &peer);
    let serve = async { server.serve(TestHandler::new()) };
    let (answer, ()) = with_timeout(async { tokio::join!(call, serve) }).await;
    assert_eq!(answer.unwrap(), "hello");
}

async fn new_cluster_id_causes_a_new_handshake(network: &dyn TestNetwork) {
    let handler = TestHandler::new();
    let ours = watch::Sender::new(member("caller", 9, 0));
    let theirs = watch::Sender::new(member("server", 1, 0));
    let server = network.bind(None, theirs.subscribe()).await.unwrap();
    server.serve(handler.clone());
    let caller = network.caller(ours.subscribe());
    let peer = peer_of(&*server);
    let slow = caller.call(&peer, ConnectionClass::Control, WAIT_FOR_GATE, Bytes::from_static(b"slow"), LONG);
    let founding = async {
        handler.wait_for_started(1).await;
        ours.send_modify(|identity| identity.cluster = Some(ClusterId::from_bits(5)));
        let description =
            caller.call(&peer, ConnectionClass::Control, DESCRIBE_CALLER, Bytes::new(), LONG).await.unwrap();
        let five = format!("{:?}", ClusterId::from_bits(5));
        assert!(String::from_utf8_lossy(&description).contains(&five), "{description:?}");
        theirs.send_modify(|identity| identity.cluster = Some(ClusterId::from_bits(6)));
        ours.send_modify(|identity| identity.node = Some(NodeId::from_bits(10)));
        let reason = not_sent_reason(echo(&*caller, &peer).await);
        assert!(matches!(reason, NotSentReason::Rejected { code: RejectionCode::Cluster, .. }), "{reason}");
        handler.gate.add_permits(1);
    };
    // Requests on the old connection are still answered.
    let (slow, ()) = with_timeout(async { tokio::join!(slow, founding) }).await;
    assert_eq!(slow.unwrap(), "slow");
}

async fn no_request_starts_when_the_callee_joins_another_cluster(network: &dyn TestNetwork) {
    let handler = TestHandler::new();
    let theirs = watch::Sender::new(member("server", 1, 0));
    let server = network.bind(None, theirs.subscribe()).await.unwrap();
    server.serve(handler.clone());
    let caller = network.caller(fixed_identity(member("caller", 9, 5)));
    echo(&*caller, &peer_of(&*server)).await.unwrap();
    theirs.send_modify(|identity| identity.cluster = Some(ClusterId::from_bits(6)));
    // Over TCP the first call is sent on the old connection, so it fails as unknown.
    with_timeout(async {
        loop {
            match echo(&*caller, &peer_of(&*server)).await {
                Err(CallError::NotSent { reason: NotSentReason::Rejected { code, .. }, .. }) => {
                    return assert_eq!(code, RejectionCode::Cluster);
                }
                other => drop(other.unwrap_err()),
            }
        }
    })
    .await;
    assert_eq!(handler.started(), 1);
}
