//! Expectations of Rust developers of a lock, and of a library that runs in the background.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use leasehold::{
    Agent, Client, ClusterHandle, Token,
    errors::{AcquireError, ReadError, StartError},
    leases::HolderInfo,
    limits,
    members::AgentName,
    settings::InProcessNetwork,
};

use super::fixture::{Cluster, free_addresses, simulate_time, wait_until, with_timeout};

/// Ten tasks acquire the name at the same time. Each must hold it alone.
async fn take_turns(cluster: &ClusterHandle) {
    let holders = AtomicUsize::new(0);
    let tasks = (0..10).map(|_| async {
        let lease = cluster.acquire("turns").await.unwrap();
        assert_eq!(holders.fetch_add(1, Ordering::SeqCst), 0, "two tasks hold the name");
        tokio::time::sleep(Duration::from_millis(5)).await;
        lease.check().unwrap();
        holders.fetch_sub(1, Ordering::SeqCst);
        lease.token()
    });
    let mut tokens = with_timeout("all turns", join_all(tasks)).await;
    tokens.sort_unstable();
    tokens.dedup();
    assert_eq!(tokens.len(), 10);
}

/// The ttl is a day, so the name is free only if each dropped lease is released before the next request.
async fn acquire_again_after_each_drop(cluster: &ClusterHandle, name: &str) {
    let request = || cluster.lease(name).ttl(limits::leases::TTL_MAX);
    for round in 0..16 {
        drop(request().try_acquire().await.unwrap());
        // The same applies to a lease whose `acquire` was dropped, with its messages anywhere on their way.
        let _ = tokio::time::timeout(Duration::from_millis(round), request().acquire()).await;
    }
}

/// A cluster, and a client that is connected to it.
async fn start_with_client() -> (Cluster, Client) {
    let cluster = Cluster::start_in_process(3).await;
    let client = Client::builder("client").agents(cluster.addresses.clone()).network(cluster.network());
    let client = client.connect().await.unwrap();
    (cluster, client)
}

#[tokio::test]
async fn tasks_of_one_process_take_turns() {
    simulate_time();
    let (mut cluster, client) = start_with_client().await;
    take_turns(&cluster.agents[0]).await;
    take_turns(&client).await;
    client.close().await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn dropped_lease_can_be_acquired_again_at_once() {
    simulate_time();
    let (mut cluster, client) = start_with_client().await;
    cluster.delay_all(&["client"], Duration::from_millis(1));
    acquire_again_after_each_drop(&cluster.agents[cluster.followers().await[0]], "agent").await;
    acquire_again_after_each_drop(&client, "client").await;
    client.close().await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn agent_started_in_the_background_works_when_there_is_a_quorum() {
    simulate_time();
    let mut cluster = Cluster::new_in_process(3);
    let first = cluster.builder(0).start_in_background().await.unwrap();
    let taken = cluster.builder(0).start_in_background().await.unwrap_err();
    assert!(matches!(taken, StartError::Bind(_)), "{taken}");
    // Everything can be called before there is a quorum.
    assert!(!first.has_quorum());
    assert_eq!((first.status().agent.as_str(), first.status().members.len()), ("agent-0", 0));
    assert!(matches!(first.holder_local("x"), Err(ReadError::Unavailable { .. })));
    let refused = first.lease("x").wait_at_most(Duration::from_millis(50)).try_acquire().await.unwrap_err();
    assert!(matches!(refused, AcquireError::Unavailable { .. }) && refused.is_retryable(), "{refused}");
    let waiting = tokio::spawn(first.lease("x").acquire());
    let others = futures_util::future::try_join(cluster.builder(1).start(), cluster.builder(2).start());
    let (second, third) = others.await.unwrap();
    with_timeout("the first agent", first.ready()).await.unwrap();
    let lease = with_timeout("the grant", waiting).await.unwrap().unwrap();
    cluster.agents = vec![first, second, third];
    wait_until("the quorum", || cluster.agents.iter().all(Agent::has_quorum)).await;

    // An isolated agent knows that its information gets old.
    let read = |n: usize| cluster.agents[n].holder_local("x").unwrap().unwrap();
    wait_until("the lease in all replicas", || {
        (0..3).all(|n| cluster.agents[n].holder_local("x").unwrap().is_some())
    })
    .await;
    let isolated = cluster.followers().await[0];
    assert!(read(isolated).age < Duration::from_secs(20), "{:?}", read(isolated).age);
    cluster.isolate(isolated);
    wait_until("the loss of the quorum", || !cluster.agents[isolated].has_quorum()).await;
    let age = read(isolated).age;
    assert!(age >= cluster.timing.election_timeout_max, "{age:?}");
    wait_until("an older answer", || read(isolated).age > age).await;
    cluster.rejoin(isolated);
    assert_eq!(cluster.agents[isolated].holder("y").await.unwrap(), None);
    wait_until("the quorum", || cluster.agents[isolated].has_quorum()).await;
    drop(lease);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn start_in_the_background_reports_its_failure_and_frees_the_address() {
    let founders = free_addresses(2);
    let builder = || Agent::builder("a").listen(&founders[0]).founders(founders.clone());
    let late = builder().start_within(Duration::from_millis(100)).start_in_background().await.unwrap();
    let waiting = tokio::spawn(late.lease("x").acquire());
    for _ in 0..2 {
        let error = with_timeout("the failure", late.ready()).await.unwrap_err();
        assert!(matches!(error, StartError::NotReady { .. }) && error.is_retryable(), "{error}");
    }
    let error = with_timeout("the end of the request", waiting).await.unwrap().unwrap_err();
    assert!(matches!(error, AcquireError::Stopped { .. }) && !error.is_retryable(), "{error}");
    assert!(with_timeout("the reason", late.stopped()).await.contains("not ready"));
    // A shutdown waits until the address is free.
    let stopped = builder().start_in_background().await.unwrap();
    with_timeout("the shutdown", stopped.shutdown()).await;
    assert!(matches!(stopped.ready().await, Err(StartError::Stopped)));
    builder().start_in_background().await.unwrap().shutdown().await;
}

/// The program drives its runtime only for the calls that it makes.
#[test]
fn lease_is_renewed_while_a_synchronous_program_does_something_else() {
    const TTL: Duration = Duration::from_secs(3);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let address = free_addresses(1).remove(0);
    let dir = tempfile::tempdir().unwrap();
    let agent = Agent::builder("agent")
        .listen(&address)
        .founders([&address])
        .data_dir(dir.path().join("agent"))
        .danger_holders_gone();
    let agent = runtime.block_on(agent.start()).unwrap();
    let client = runtime.block_on(Client::builder("client").agents([&address]).connect()).unwrap();
    let of_agent = runtime.block_on(agent.lease("a").ttl(TTL).acquire()).unwrap();
    let of_client = runtime.block_on(client.lease("c").ttl(TTL).acquire()).unwrap();
    std::thread::sleep(TTL * 4 / 3);
    of_agent.check().unwrap();
    of_client.check().unwrap();
    // A drop needs no runtime either.
    drop(of_agent);
    let _ = runtime.block_on(client.acquire("a")).unwrap();
    runtime.block_on(client.close());
    runtime.block_on(agent.shutdown());
}

#[test]
fn tokens_are_strings_in_json() {
    // A parser that uses floating-point numbers would round this one.
    let token = Token::new((1 << 60) + 1);
    let json = serde_json::to_string(&token).unwrap();
    assert_eq!(json, "\"1152921504606846977\"");
    assert_eq!(serde_json::from_str::<Token>(&json).unwrap(), token);
    assert_eq!(serde_json::from_str::<Token>("1152921504606846977").unwrap(), token);
    for invalid in ["-1", "1.5", "\"x\"", "null", "18446744073709551616"] {
        assert!(serde_json::from_str::<Token>(invalid).is_err(), "{invalid}");
    }
}

#[tokio::test]
async fn errors_tell_whether_to_try_again_and_whether_something_happened() {
    simulate_time();
    let network = InProcessNetwork::new(1);
    let agent = Agent::builder("a").listen("a:1").founders(["a:1"]).network(&network);
    let agent = agent.start().await.unwrap();
    let judge = |error: leasehold::Error| (error.is_retryable(), error.has_unknown_effect());
    let lease = agent.acquire("x").await.unwrap();
    assert_eq!(judge(agent.try_acquire("x").await.unwrap_err().into()), (true, false), "it is held");
    assert_eq!(judge(agent.try_acquire("").await.unwrap_err().into()), (false, false), "no name is empty");
    let holder: HolderInfo = agent.holder("x").await.unwrap().unwrap();
    assert_eq!(holder.age, Duration::ZERO);
    let to = AgentName::new("b").unwrap();
    assert_eq!(
        judge(agent.transfer("x", &to, "").await.unwrap_err().into()),
        (true, false),
        "b doesn't wait"
    );
    agent.shutdown().await;
    assert_eq!(judge(lease.check().unwrap_err().into()), (false, false));
    assert_eq!(judge(agent.try_acquire("x").await.unwrap_err().into()), (false, false), "it had stopped");
    assert_eq!(judge(agent.holder("x").await.unwrap_err().into()), (false, false));
    let client =
        Client::builder("c").agents(["a:1"]).network(&network).connect_within(Duration::from_millis(1));
    assert_eq!(judge(client.connect().await.unwrap_err().into()), (true, false), "no agent answers");
}
