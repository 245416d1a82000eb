//! Tests of the faults of the simulated network. The transport's conformance suite tests the rest.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;

use super::*;
use crate::{
    chaos::environment::{network::ProcessEnd, transport::SimTransport},
    codec::FORMAT_VERSION,
    runtime::{BoxFuture, sleep, watch},
    transport::{
        CallError, Caller, ConnectionClass, Handler, LocalIdentity, Method, Peer, RequestRefusal, Role,
        Transport as _,
        error::{NoResponseReason, NotSentReason},
    },
    types::{AgentName, NodeId},
};

const MS: Duration = Duration::from_millis(1);
const S: Duration = Duration::from_secs(1);
/// Is answered at once.
const ECHO: Method = Method(1);
/// Is answered after 100 ms.
const SLOW: Method = Method(2);

/// Records its requests.
#[derive(Default)]
struct RecordingHandler(Mutex<Vec<Bytes>>);

impl RecordingHandler {
    fn requests(&self) -> Vec<String> {
        self.0.lock().unwrap().iter().map(|payload| String::from_utf8_lossy(payload).into_owned()).collect()
    }
}

impl Handler for RecordingHandler {
    fn handle<'a>(
        &'a self,
        _: &'a Caller,
        method: Method,
        payload: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, RequestRefusal>> {
        Box::pin(async move {
            self.0.lock().unwrap().push(payload.clone());
            if method == SLOW {
                sleep(100 * MS).await;
            }
            Ok(payload)
        })
    }
}

/// Two machines: one calls, the other answers.
struct TwoMachines {
    environment: Environment,
    executor: Executor,
    handler: Arc<RecordingHandler>,
    caller: Arc<SimTransport>,
    machines: (usize, usize),
}

fn identity(node: u64) -> watch::Receiver<LocalIdentity> {
    let agent = AgentName::new(format!("agent-{node}")).unwrap();
    let node = Some(NodeId::from_bits(node));
    watch::channel(LocalIdentity {
        cluster_name: None,
        cluster: None,
        node,
        role: Role::Member,
        agent,
        version: FORMAT_VERSION,
    })
    .1
}

impl TwoMachines {
    async fn new(environment: Environment, executor: Executor, conditions: LinkConditions) -> Self {
        environment.network.change(|links| links.set_all(conditions));
        let machines = (executor.add_machine(), executor.add_machine());
        environment.network.assign("a", 0);
        environment.network.assign("b", 1);
        let caller = Self::bind(&environment, &executor, machines.0, 0, "a", Arc::default()).await;
        let handler = Arc::new(RecordingHandler::default());
        Self::bind(&environment, &executor, machines.1, 1, "b", handler.clone()).await;
        Self { environment, executor, handler, caller, machines }
    }

    async fn bind(
        environment: &Environment,
        executor: &Executor,
        machine: usize,
        agent: usize,
        at: &'static str,
        handler: Arc<RecordingHandler>,
    ) -> Arc<SimTransport> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let network = environment.network.clone();
        executor.spawn(executor.process(machine), async move {
            let transport = Arc::new(network.bind(agent, at, identity(agent as u64 + 1)).unwrap());
            transport.serve(handler);
            let _ = sender.send(transport.clone());
            // The transport lives until its machine ends.
            std::future::pending::<()>().await;
            drop(transport);
        });
        receiver.await.unwrap()
    }

    async fn call(&self, payload: impl Into<String>) -> Result<Bytes, CallError> {
        self.call_for(ECHO, payload, S).await
    }

    async fn call_for(
        &self,
        method: Method,
        payload: impl Into<String>,
        within: Duration,
    ) -> Result<Bytes, CallError> {
        let to = Peer { address: "b".to_owned(), node: Some(NodeId::from_bits(2)) };
        self.caller.call(&to, ConnectionClass::Control, method, Bytes::from(payload.into()), within).await
    }
}

fn numbers(range: std::ops::Range<u32>) -> Vec<String> {
    range.map(|number| number.to_string()).collect()
}

#[test]
fn requests_arrive_in_order_unless_the_conditions_reorder_them() {
    with_seeds(0..5, |environment, executor| async move {
        let machines = TwoMachines::new(environment, executor, LinkConditions::default()).await;
        join_all((0..200).map(|number| machines.call(number.to_string()))).await;
        assert_eq!(machines.handler.requests(), numbers(0..200));
        machines
            .environment
            .network
            .change(|links| links.set_all(LinkConditions { reordering: 0.3, ..LinkConditions::default() }));
        let answers = join_all((200..400).map(|number| machines.call(number.to_string()))).await;
        assert!(answers.iter().all(Result::is_ok));
        let mut requests = machines.handler.requests().split_off(200);
        assert_ne!(requests, numbers(200..400));
        requests.sort();
        assert_eq!(requests, numbers(200..400), "each was delivered once");
    });
}

#[test]
fn a_duplicate_arrives_later_and_its_response_is_dropped() {
    with_seeds(0..5, |environment, executor| async move {
        let machines = TwoMachines::new(
            environment,
            executor,
            LinkConditions { duplication: 0.5, ..LinkConditions::default() },
        )
        .await;
        for number in 0..100 {
            assert_eq!(machines.call(number.to_string()).await.unwrap(), number.to_string());
        }
        sleep(S).await;
        let requests = machines.handler.requests();
        assert!((120..180).contains(&requests.len()), "{}", requests.len());
        for number in numbers(0..100) {
            assert!((1..=2).contains(&requests.iter().filter(|requests| **requests == number).count()));
        }
        let mut sorted = requests.clone();
        sorted.sort_by_key(|number| number.parse::<u32>().unwrap());
        assert_ne!(requests, sorted, "a duplicate arrives later");
    });
}

#[test]
fn a_lost_message_breaks_the_connection_and_the_next_call_reconnects() {
    with_seeds(0..5, |environment, executor| async move {
        let machines = TwoMachines::new(
            environment,
            executor,
            LinkConditions { loss: 0.2, ..LinkConditions::default() },
        )
        .await;
        let (mut noticed, mut silent, mut arrived, mut refused) = (0, 0, 0, 0);
        for number in 0..300 {
            match machines.call(number.to_string()).await {
                Ok(_) => arrived += 1,
                Err(CallError::Unknown { reason: NoResponseReason::ConnectionLost { .. }, .. }) => {
                    noticed += 1
                }
                Err(CallError::Unknown { reason: NoResponseReason::TimedOut { .. }, .. }) => silent += 1,
                // The handshake was lost.
                Err(CallError::NotSent { reason: NotSentReason::ConnectTimedOut { .. }, .. }) => refused += 1,
                Err(other) => panic!("{other}"),
            }
        }
        assert!(
            arrived > 100 && noticed > 20 && silent > 20 && refused > 5,
            "{arrived} {noticed} {silent} {refused}"
        );
        let requests = machines.handler.requests().len();
        assert!(requests > arrived && requests < 300, "{requests}: some answers were lost as well");
    });
}

#[test]
fn a_cut_drops_messages_of_one_direction_also_those_on_their_way() {
    with_seeds(0..5, |environment, executor| async move {
        let machines = TwoMachines::new(environment, executor, LinkConditions::default()).await;
        machines.call("1").await.unwrap();
        machines.environment.network.change(|links| links.cut(0, 1));
        assert!(matches!(machines.call("2").await, Err(CallError::Unknown { .. })));
        machines.environment.network.change(|links| links.heal(0, 1));
        machines.environment.network.change(|links| links.cut(1, 0));
        assert!(matches!(machines.call("3").await, Err(CallError::Unknown { .. })));
        machines.environment.network.change(|links| links.heal_all());
        let (slow, ()) = tokio::join!(machines.call_for(SLOW, "4", S), async {
            sleep(50 * MS).await;
            machines.environment.network.change(|links| links.isolate(0));
        });
        assert!(slow.is_err(), "its response was dropped");
        machines.environment.network.change(|links| links.rejoin(0));
        machines.call("5").await.unwrap();
        assert_eq!(machines.handler.requests(), ["1", "3", "4", "5"]);
    });
}

#[test]
fn a_crash_resets_connections_and_a_power_loss_does_not() {
    with_seeds(0..5, |environment, executor| async move {
        let machines = TwoMachines::new(environment, executor, LinkConditions::default()).await;
        let end = async |how| {
            sleep(50 * MS).await;
            let endpoint = machines.environment.network.remove("b", how);
            machines.executor.kill(machines.machines.1);
            drop(endpoint);
        };
        let (slow, ()) = tokio::join!(machines.call_for(SLOW, "1", S), end(ProcessEnd::Killed));
        assert!(
            matches!(slow, Err(CallError::Unknown { reason: NoResponseReason::ConnectionLost { .. }, .. })),
            "{slow:?}"
        );
        let reason = machines.call("2").await.unwrap_err();
        assert!(
            matches!(reason, CallError::NotSent { reason: NotSentReason::Unreachable { .. }, .. }),
            "the operating system reports that no process listens: {reason}"
        );
        machines.executor.switch_on(machines.machines.1);
        TwoMachines::bind(
            &machines.environment,
            &machines.executor,
            machines.machines.1,
            1,
            "b",
            machines.handler.clone(),
        )
        .await;
        machines.call("3").await.unwrap();
        let (slow, ()) = tokio::join!(machines.call_for(SLOW, "4", S), end(ProcessEnd::PowerLost));
        assert!(
            matches!(slow, Err(CallError::Unknown { reason: NoResponseReason::TimedOut { .. }, .. })),
            "{slow:?}"
        );
        // The old connection is still there, because nothing reset it.
        assert!(matches!(machines.call("5").await, Err(CallError::Unknown { .. })));
        machines.executor.switch_on(machines.machines.1);
        machines.environment.network.power_up("b");
        TwoMachines::bind(
            &machines.environment,
            &machines.executor,
            machines.machines.1,
            1,
            "b",
            machines.handler.clone(),
        )
        .await;
        // The restarted machine does not know the connection, and resets it.
        let outcome = machines.call("6").await;
        assert!(
            matches!(
                outcome,
                Err(CallError::Unknown { reason: NoResponseReason::ConnectionLost { .. }, .. })
            ),
            "{outcome:?}"
        );
        machines.call("7").await.unwrap();
        assert_eq!(machines.handler.requests(), ["1", "3", "4", "7"]);
    });
}

#[test]
fn a_request_outlives_its_sender_and_waits_for_a_paused_receiver() {
    with_seeds(0..5, |environment, executor| async move {
        let machines = TwoMachines::new(environment, executor, LinkConditions::default()).await;
        machines.call("1").await.unwrap();
        let (executor, (a, b)) = (&machines.executor, machines.machines);
        executor.pause(b);
        let caller = machines.caller.clone();
        executor.spawn(executor.process(a), async move {
            let to = Peer { address: "b".to_owned(), node: None };
            let _ = caller.call(&to, ConnectionClass::Control, ECHO, Bytes::from_static(b"2"), 10 * S).await;
        });
        // Long enough to send it, and too short for its arrival.
        sleep(Duration::from_nanos(1)).await;
        executor.kill(a);
        sleep(5 * S).await;
        assert_eq!(machines.handler.requests(), ["1"]);
        executor.resume(b);
        sleep(S).await;
        assert_eq!(machines.handler.requests(), ["1", "2"]);
    });
}
