//! Agents and clients on the program's own network.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::{join_all, try_join_all};
use leasehold::{
    Agent, AgentBuilder, Client,
    errors::{BindError, ConfigFault, ConnectError, StartError},
    members::MemberRole,
    peers::{Peers, StreamNetwork},
    security::{Role, Secret},
};
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use super::fixture::{first_cluster_timing, wait_until, with_timeout};

const LONG: Duration = Duration::from_secs(100);
/// No rule for `host:port` may touch them.
const ADDRESSES: [&str; 3] = ["/ip4/10.0.0.1/udp/1/quic/p2p/12D3KooW", "0.0.0.0:0", "Key B, near; far"];

/// Pipes between the ends of one process. The link between two ends can be cut.
#[derive(Clone, Default)]
struct Switchboard {
    ends: Arc<Mutex<BTreeMap<String, StreamNetwork>>>,
    cuts: Arc<Mutex<BTreeMap<BTreeSet<String>, CancellationToken>>>,
}

impl Switchboard {
    fn cut_of(&self, one: &str, other: &str) -> CancellationToken {
        self.cuts.lock().unwrap().entry([one, other].map(str::to_owned).into()).or_default().clone()
    }

    /// Over a cut link, streams stay open and carry nothing.
    fn end(&self, own: &'static str) -> StreamNetwork {
        let board = self.clone();
        let network = StreamNetwork::new(move |address| {
            let (end, cut) = (board.ends.lock().unwrap().get(&address).cloned(), board.cut_of(own, &address));
            async move {
                let ((near, mut one), (far, mut other)) =
                    (tokio::io::duplex(4_096), tokio::io::duplex(4_096));
                end.ok_or(io::ErrorKind::NotFound)?.accept(far, own)?;
                tokio::spawn(async move {
                    if cut
                        .run_until_cancelled(tokio::io::copy_bidirectional(&mut one, &mut other))
                        .await
                        .is_none()
                    {
                        std::future::pending::<()>().await;
                    }
                });
                Ok(near)
            }
        });
        self.ends.lock().unwrap().insert(own.to_owned(), network.clone());
        network
    }

    async fn start(&self, secret: &Secret, folder: &TempDir) -> Vec<Agent> {
        let start = |address: &'static str| {
            let builder = AgentBuilder::default().founders(ADDRESSES).advertise(address).cluster_name("chat");
            let builder = builder.data_dir(folder.path().join(address.len().to_string()));
            builder
                .stream_network(&self.end(address))
                .secret(secret.clone())
                .timing(first_cluster_timing())
                .start()
        };
        with_timeout("the agents", try_join_all(ADDRESSES.map(start))).await.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_sees_the_addresses_as_text_and_needs_the_secret_or_a_ticket() {
    let (board, secret, folder) = (Switchboard::default(), Secret::generate(), TempDir::new().unwrap());
    let (agents, network, hints) = (board.start(&secret, &folder).await, board.end("client"), Peers::hints());
    assert_eq!(agents[1].listen_address(), None);
    hints.set(["nobody", ADDRESSES[2]]);
    let client = Client::builder("c").stream_network(&network).secret(secret.clone()).cluster_name("chat");
    let client = client.peers(&hints).connect_within(LONG).connect().await.unwrap();
    assert_eq!(client.status().await.unwrap().address, ADDRESSES[2]);
    let members = client.members().await.unwrap();
    assert_eq!(members.iter().map(|it| it.address.as_str()).collect::<BTreeSet<_>>(), ADDRESSES.into());
    client.acquire("orders.db").await.unwrap().release().await.unwrap();

    let stranger = Client::builder("s").agents([ADDRESSES[0]]).stream_network(&network).connect_within(LONG);
    let error = stranger.secret(Secret::generate()).connect().await.unwrap_err();
    assert!(matches!(error, ConnectError::Refused { .. }), "{error}");
    let ticket = secret.ticket("r", Role::Reader, Vec::<String>::new(), LONG * 10).unwrap();
    let reader = Client::from_ticket(ticket).agents([ADDRESSES[2]]).stream_network(&network);
    let reader = reader.connect_within(LONG).connect().await.unwrap();
    assert!(
        reader.holder("orders.db").await.unwrap().is_none() && reader.acquire("orders.db").await.is_err()
    );
    join_all([client.close(), reader.close()]).await;
    join_all(agents.iter().map(Agent::shutdown)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn third_agent_relays_over_streams_that_stay_open_and_silent() {
    let (board, folder) = (Switchboard::default(), TempDir::new().unwrap());
    let agents = board.start(&Secret::generate(), &folder).await;
    let leader = || agents.iter().position(|agent| agent.status().role == MemberRole::Leader);
    wait_until("a leader", || leader().is_some()).await;
    let leader = leader().unwrap_or(0);
    let follower = (leader + 1) % 3;
    board.cut_of(ADDRESSES[leader], ADDRESSES[follower]).cancel();
    let lease = with_timeout("a grant", agents[follower].acquire("orders.db")).await.unwrap();
    // Without a relay, the replica behind the cut link would stay as it was.
    let is_known = |agent: &Agent| agent.holder_local("orders.db").is_ok_and(|it| it.is_some());
    wait_until("all replicas", || agents.iter().all(is_known)).await;
    drop(lease);
    join_all(agents.iter().map(Agent::shutdown)).await;
}

#[tokio::test]
async fn settings_of_a_stream_network_are_checked() {
    let network = Switchboard::default().end("a");
    let builder = || Agent::builder("a").stream_network(&network).join(["b"]);
    for (builder, expected) in [
        (builder().advertise("127.0.0.1:7101"), ConfigFault::StreamNetworkWithoutTls),
        (builder().danger_plaintext(), ConfigFault::StreamNetworkAddress),
        (builder().danger_plaintext().advertise("a").listen("0.0.0.0:1"), ConfigFault::StreamNetworkAddress),
        (
            builder().danger_plaintext().advertise("a\n"),
            ConfigFault::StreamAddress { what: "the advertised address", address: "a\n".to_owned() },
        ),
    ] {
        let error = builder.start_in_background().await.unwrap_err();
        assert!(matches!(&error, StartError::Config(it) if it.faults == [expected.clone()]), "{error}");
    }
    assert!(network.accept(tokio::io::duplex(1).0, "b").is_err());
    // The start of a voter that its list lacks would end, and free the network.
    let start = || builder().danger_plaintext().advertise("a").learner_only(true).start_in_background();
    let agent = start().await.unwrap();
    assert!(matches!(start().await, Err(StartError::Bind(BindError::NetworkInUse { .. }))));
    agent.shutdown().await;
    start().await.unwrap().shutdown().await;
}
