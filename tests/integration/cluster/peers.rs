//! Lists of peers that the program keeps current, over TCP. tests/chaos/fleet/ has the faults.

use std::time::Duration;

use futures_util::future::join_all;
use leasehold::{
    Agent, AgentBuilder, Client,
    errors::{ConfigFault, ConnectError, StartError},
    peers::Peers,
};

use super::fixture::{free_addresses, wait_until, with_timeout};

const LONG: Duration = Duration::from_secs(100);

fn peer(name: &str, listen: &str, peers: &Peers) -> AgentBuilder {
    Agent::builder(name).listen(listen).cluster_name("chat").peers(peers)
}

async fn faults(builder: AgentBuilder) -> Vec<ConfigFault> {
    match builder.start_in_background().await {
        Err(StartError::Config(error)) => error.faults,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn hints_need_a_cluster_name_and_refuse_expect() {
    let hints = Peers::hints();
    let unnamed = Agent::builder("a").listen("127.0.0.1:0").peers(&hints);
    assert_eq!(faults(unnamed).await, [ConfigFault::PeersWithoutClusterName]);
    assert_eq!(faults(peer("a", "127.0.0.1:0", &hints).expect(3)).await, [ConfigFault::ExpectWithHints]);
    let with_founders = peer("a", "127.0.0.1:1", &Peers::complete()).founders(["127.0.0.1:1"]);
    assert_eq!(faults(with_founders).await, [ConfigFault::DiscoverAndList]);
    let error = Client::builder("c").peers(&hints).connect().await.unwrap_err();
    assert!(matches!(error, ConnectError::Config(it) if it.faults == [ConfigFault::PeersWithoutClusterName]));
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_and_client_find_the_cluster_when_their_hints_get_one_right_address() {
    let first = peer("first", "127.0.0.1:0", &Peers::hints()).start_in_background().await.unwrap();
    let (hints, dead) = (Peers::hints(), free_addresses(1).remove(0));
    let empty =
        Client::builder("c").cluster_name("chat").peers(&hints).connect_within(Duration::from_secs(1));
    assert!(empty.connect().await.unwrap_err().to_string().contains("the list of peers is empty"));
    hints.set([&dead, "/ip4/127.0.0.1/tcp/1"]);
    let second = peer("second", "127.0.0.1:0", &hints).start_in_background().await.unwrap();
    let names_both = |wait: String| wait.contains(&dead) && wait.contains("/ip4/127.0.0.1/tcp/1");
    wait_until("the reasons", || second.waiting_for().is_some_and(names_both)).await;
    let client =
        tokio::spawn(Client::builder("c").cluster_name("chat").peers(&hints).connect_within(LONG).connect());

    let cluster = first.init_holders_gone().await.unwrap();
    hints.set([dead, first.listen_address().unwrap().to_string()]);
    with_timeout("the second peer", second.ready()).await.unwrap();
    let client = client.await.unwrap().unwrap();
    assert_eq!((second.status().cluster, client.status().await.unwrap().cluster), (cluster, cluster));

    let lease = client.acquire("orders.db").await.unwrap();
    hints.set(second.listen_address());
    first.shutdown().await;
    assert_eq!(client.holder("orders.db").await.unwrap().unwrap().token, lease.token());
    client.close().await;
    second.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn complete_list_forms_a_cluster_by_itself_and_hints_beside_it_add_no_founder() {
    let (addresses, list, hints) = (free_addresses(3), Peers::complete(), Peers::hints());
    hints.set(&addresses);
    list.set(&addresses[..2]);
    let start = |address: &String| {
        let builder = peer(address, address, &list).peers(&hints).expect(3);
        builder.ttl_max(Duration::from_secs(2)).start_in_background()
    };
    let agents: Vec<Agent> = join_all(addresses.iter().map(start)).await.into_iter().flatten().collect();
    for (agent, words) in
        [(&agents[0], "lists 2 of the 3"), (&agents[2], "the list of peers lists this agent")]
    {
        wait_until(words, || agent.waiting_for().is_some_and(|wait| wait.contains(words))).await;
    }
    list.set(&addresses);
    with_timeout("the agents", join_all(agents.iter().map(Agent::ready)))
        .await
        .into_iter()
        .for_each(Result::unwrap);
    let client =
        Client::builder("c").cluster_name("chat").peers(&list).connect_within(LONG).connect().await.unwrap();
    assert_eq!(client.members().await.unwrap().len(), 3);
    client.close().await;
    join_all(agents.iter().map(Agent::shutdown)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_that_nobody_can_call_is_told_what_works() {
    let (first, hints) =
        (peer("first", "127.0.0.1:0", &Peers::hints()).start_in_background().await.unwrap(), Peers::hints());
    first.init_holders_gone().await.unwrap();
    hints.set(first.listen_address());
    let hidden =
        peer("laptop", "127.0.0.1:0", &hints).advertise(free_addresses(1).remove(0)).learner_only(true);
    let hidden = hidden.start_in_background().await.unwrap();
    let has_remedy = |wait: String| wait.contains("use a client there") && wait.contains("passes NAT");
    wait_until("the remedy", || hidden.waiting_for().is_some_and(has_remedy)).await;
    join_all([hidden.shutdown(), first.shutdown()]).await;
}
