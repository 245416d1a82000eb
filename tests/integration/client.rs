//! Clients: processes that use leases without an agent of their own.

use std::{sync::Arc, time::Duration};

use leasehold::{
    Agent, Client,
    errors::{AcquireError, ConnectError, LossReason, RenewError, RevokeError, TransferError},
    events::ChangeKind,
    leases::{Released, TransferTo},
    members::AgentName,
    settings::InProcessNetwork,
    time::{ManualClock, Moment},
};

use crate::cluster::fixture::{Cluster, first_cluster_timing, simulate_time};

const TIMEOUT: Duration = Duration::from_secs(20);
const TTL: Duration = Duration::from_millis(900);
/// In real time, the machine may stall.
const TCP_TTL: Duration = Duration::from_secs(4);

async fn start_in_process() -> Cluster {
    let mut cluster = Cluster::new_in_process(3).with_ttl(TTL);
    cluster.timing.ttl_max_default = Duration::ZERO;
    cluster.start_with(|_, builder| builder.start_within(TIMEOUT)).await
}

async fn start_over_tcp() -> Cluster {
    Cluster::new_durable(3).with_ttl(TCP_TTL).start_with(|_, builder| builder.start_within(TIMEOUT)).await
}

#[tokio::test]
async fn refusal_of_a_full_agent_is_reported_although_the_last_address_is_dead() {
    let addresses = crate::cluster::fixture::free_addresses(2);
    let mut quotas = leasehold::settings::Quotas::default();
    quotas.connections = 1;
    let agent = Agent::builder("full").listen(&addresses[0]).founders(addresses[..1].to_vec()).quotas(quotas);
    let dir = tempfile::tempdir().unwrap();
    let agent = agent.timing(first_cluster_timing()).data_dir(dir.path());
    let agent = agent.start_within(TIMEOUT).start().await.unwrap();
    let connect = |name, within| Client::builder(name).agents(&addresses).connect_within(within).connect();
    let _first = connect("first", TIMEOUT).await.unwrap();
    // On a busy machine, the agent may not answer in time.
    let refusal = async {
        loop {
            let error = connect("second", TTL).await.unwrap_err().to_string();
            if error.contains("`connections` is 1") {
                return error;
            }
        }
    };
    let error = tokio::time::timeout(TIMEOUT, refusal).await.expect("the refusal is not reported");
    assert!(error.contains("raise the quota"), "{error}");
    agent.shutdown().await;
}

#[tokio::test]
async fn lost_lease_can_be_released_before_the_cluster_lets_it_expire() {
    const LONG: Duration = Duration::from_secs(3_600);
    simulate_time();
    let cluster = start_in_process().await;
    let clock = Arc::new(ManualClock::at(Moment::ZERO));
    let builder = cluster.client("sleeper").connect_within(TIMEOUT).clock(clock.clone());
    let client = builder.connect().await.unwrap();
    let lease = client.lease("a").ttl(LONG).acquire().await.unwrap();
    clock.advance(LONG);
    assert!(matches!(lease.check().unwrap_err().reason, LossReason::RenewalTimeout { .. }));
    assert!(client.holder("a").await.unwrap().is_some());
    lease.release_lost().await.unwrap();
    let next = client.lease("a").ttl(LONG).try_acquire().await.unwrap();

    // The lease in the error has the same id, and must stay.
    let Err(TransferError::NoSuchWaiter { lease: resumed, .. }) =
        next.transfer_shared(TransferTo::First).await
    else {
        panic!("nobody waits");
    };
    next.release_lost().await.unwrap();
    assert!(client.is_current("a", resumed.token()).await.unwrap());
    cluster.stop().await;
}

async fn check_acquire_renew_and_release(cluster: Cluster) {
    let (one, other) = (cluster.connect("one").await, cluster.connect("other").await);
    let ttl = cluster.agents[0].timing().ttl;
    assert_eq!(one.timing().ttl, ttl, "a client has the cluster's timing");

    let lease = one.acquire("x").await.unwrap();
    assert_eq!(lease.ttl(), ttl);
    let held = other.try_acquire("x").await.unwrap_err();
    let AcquireError::Held { holder, .. } = held else { panic!("{held}") };
    assert_eq!((holder.agent.as_str(), holder.token), ("one", lease.token()));
    assert_eq!(other.holder("x").await.unwrap().unwrap().token, lease.token());
    let (leases, more) = other.leases("", None, 10).await.unwrap();
    assert_eq!((leases.len(), leases[0].0.as_str(), more), (1, "x", false));

    // Background renewals keep the lease for longer than its ttl.
    tokio::time::sleep(ttl + 2 * TTL).await;
    lease.check().unwrap();
    lease.renew().await.unwrap();

    // A dropped lease is released: the waiter gets it long before the ttl has passed.
    let waiting = tokio::spawn({
        let other = other.clone();
        async move { other.lease("x").ttl(Duration::from_secs(60)).wait_at_most(TIMEOUT).acquire().await }
    });
    cluster.wait_for_waiters(2, "x", 1).await;
    let first = lease.token();
    drop(lease);
    let second = waiting.await.unwrap().unwrap();
    assert!(second.token() > first);

    // A closing client sends the release of a lease that is dropped meanwhile: the next request doesn't wait for the ttl of 60 s.
    let ((), lost) = tokio::join!(other.close(), async move { second.lost().await });
    assert_eq!(lost.reason, LossReason::ClientClosed);
    let third = one.lease("x").wait_at_most(TIMEOUT / 2).acquire().await.unwrap();
    third.release().await.unwrap();
    one.close().await;
    cluster.stop().await;
}

/// A second call of `close` waits for the same end.
#[tokio::test]
async fn close_continues_when_its_future_is_dropped() {
    simulate_time();
    let cluster = start_in_process().await;
    let client = cluster.connect("c").await;
    let lease = client.lease("x").ttl(Duration::from_secs(60)).acquire().await.unwrap();
    for address in &cluster.addresses {
        cluster.network().isolate(address);
    }
    let mut closing = Box::pin(client.close());
    assert!(futures_util::poll!(&mut closing).is_pending());
    drop(closing);
    assert_eq!(lease.lost().await.reason, LossReason::ClientClosed);
    tokio::time::timeout(TIMEOUT, client.close()).await.unwrap();
    for address in &cluster.addresses {
        cluster.network().rejoin(address);
    }
    cluster.stop().await;
}

/// The client's tasks have ended with the runtime, so `close` must not wait for them.
#[test]
fn client_can_be_closed_after_its_runtime_has_shut_down() {
    let runtime =
        || tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (first, second) = (runtime(), runtime());
    let (cluster, client) = first.block_on(async {
        let cluster = start_over_tcp().await;
        let client = cluster.connect("c").await;
        (cluster, client)
    });
    first.shutdown_timeout(TIMEOUT);
    second.block_on(async {
        tokio::time::timeout(TIMEOUT, client.close()).await.unwrap();
        tokio::time::timeout(TIMEOUT, cluster.stop()).await.unwrap();
    });
}

/// A client learns of a revocation only from a renewal. So it must also release the lease after a manual renewal.
#[tokio::test]
async fn revoked_lease_is_released_when_a_manual_renewal_is_rejected() {
    simulate_time();
    let cluster = start_in_process().await;
    let (one, other) = (cluster.connect("one").await, cluster.connect("other").await);
    let request = one.lease("x").ttl(Duration::from_secs(60)).without_renewal();
    let lease = request.acquire().await.unwrap();
    other.revoke("x", "maintenance").await.unwrap();
    let lost = lease.renew().await.unwrap_err();
    assert!(
        matches!(&lost, RenewError::Lost(lost) if matches!(lost.reason, LossReason::Revoked { .. })),
        "{lost}"
    );
    assert!(matches!(lease.release().await.unwrap(), Released::WasLost(_)));
    let next =
        other.lease("x").ttl(Duration::from_secs(60)).wait_at_most(TIMEOUT / 2).acquire().await.unwrap();
    // A revoked lease can't be transferred. The error says that it was revoked.
    other.revoke("x", "again").await.unwrap();
    let refused = one.transfer("x", &AgentName::new("one").unwrap(), "mine").await.unwrap_err();
    assert!(matches!(refused, RevokeError::AlreadyRevoked { .. }), "{refused}");
    drop(next);
    one.close().await;
    other.close().await;
    cluster.stop().await;
}

#[tokio::test]
async fn revoked_lease_with_manual_release_is_held_until_it_is_released() {
    simulate_time();
    let cluster = start_in_process().await;
    let (one, other) = (cluster.connect("one").await, cluster.connect("other").await);
    let ttl = Duration::from_secs(60);
    let lease = one.lease("x").ttl(ttl).manual_release().acquire().await.unwrap();
    let next = tokio::spawn(other.lease("x").ttl(ttl).acquire());
    cluster.wait_for_waiters(2, "x", 1).await;
    other.revoke("x", "maintenance").await.unwrap();
    lease.renew().await.unwrap_err();
    assert!(matches!(lease.lost().await.reason, LossReason::Revoked { .. }));
    // An automatic release would arrive in this time.
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(one.holder("x").await.unwrap().unwrap().token, lease.token());
    assert!(matches!(lease.release().await.unwrap(), Released::WasLost(_)));
    let next = tokio::time::timeout(TIMEOUT, next).await.unwrap().unwrap().unwrap();
    next.release().await.unwrap();
    one.close().await;
    other.close().await;
    cluster.stop().await;
}

#[tokio::test]
async fn client_acquires_renews_and_releases_in_process() {
    simulate_time();
    check_acquire_renew_and_release(start_in_process().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_acquires_renews_and_releases_over_tcp() {
    check_acquire_renew_and_release(start_over_tcp().await).await;
}

/// Makes the client's agent unavailable. The client must keep its lease and connect to another agent.
async fn check_failover(cluster: Cluster, disable: impl AsyncFnOnce(&Cluster, &Agent, &str)) {
    let client = cluster.connect("c").await;
    let ttl = client.timing().ttl.max(Duration::from_secs(2));
    let lease = client.lease("x").ttl(ttl).acquire().await.unwrap();
    let connected_to = client.status().await.unwrap().address;
    let at = cluster.addresses.iter().position(|address| *address == connected_to).unwrap();
    disable(&cluster, &cluster.agents[at], &connected_to).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    lease.check().unwrap();
    assert_ne!(client.status().await.unwrap().address, connected_to);
    assert_eq!(client.holder("x").await.unwrap().unwrap().token, lease.token());
    lease.release().await.unwrap();
    client.close().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_keeps_its_lease_when_its_agent_shuts_down_over_tcp() {
    check_failover(start_over_tcp().await, async |_, agent, _| agent.shutdown().await).await;
}

#[tokio::test]
async fn client_keeps_its_lease_when_its_agent_shuts_down_in_process() {
    simulate_time();
    check_failover(start_in_process().await, async |_, agent, _| agent.shutdown().await).await;
}

/// The connection stays open, but no response arrives.
#[tokio::test]
async fn client_keeps_its_lease_when_its_agent_is_isolated() {
    simulate_time();
    check_failover(start_in_process().await, async |cluster, _, address| {
        cluster.network().isolate(address);
    })
    .await;
}

/// The agent responds to the client, but has no quorum.
#[tokio::test]
async fn client_keeps_its_lease_when_its_agent_loses_the_quorum() {
    simulate_time();
    check_failover(start_in_process().await, async |cluster, _, address| {
        for other in cluster.addresses.iter().filter(|other| *other != address) {
            cluster.network().cut_both(address, other);
        }
    })
    .await;
}

#[tokio::test]
async fn waiting_client_is_granted_the_lease_although_its_agent_was_isolated() {
    simulate_time();
    let cluster = start_in_process().await;
    let lease = cluster.agents[2].lease("x").acquire().await.unwrap();
    let client = cluster.connect("c").await;
    let waiting = tokio::spawn({
        let client = client.clone();
        async move { client.lease("x").ttl(Duration::from_secs(3)).wait_at_most(TIMEOUT).acquire().await }
    });
    cluster.wait_for_waiters(2, "x", 1).await;
    assert_eq!(client.status().await.unwrap().address, cluster.addresses[0]);
    cluster.isolate(0);
    // The client renews its place in the queue for longer than the ttl.
    tokio::time::sleep(Duration::from_secs(4)).await;
    let first = lease.token();
    lease.release().await.unwrap();
    let began = tokio::time::Instant::now();
    let second = waiting.await.unwrap().unwrap();
    assert!(second.token() > first);
    assert!(began.elapsed() < Duration::from_secs(2), "{:?}", began.elapsed());
    cluster.network().heal_all();
    client.close().await;
    cluster.stop().await;
}

#[tokio::test]
async fn isolated_client_loses_its_lease_before_the_next_grant() {
    simulate_time();
    let cluster = start_in_process().await;
    let (one, other) = (cluster.connect("one").await, cluster.connect("other").await);
    let lease = one.lease("x").ttl(Duration::from_secs(2)).acquire().await.unwrap();
    let waiting = async {
        let second = other.lease("x").wait_at_most(TIMEOUT).acquire().await.unwrap();
        assert!(lease.check().is_err(), "the next client got the lease before the old holder lost it");
        second
    };
    let isolation = async {
        cluster.wait_for_waiters(2, "x", 1).await;
        cluster.network().isolate("one");
        lease.lost().await
    };
    let (second, lost) = tokio::join!(waiting, isolation);
    assert!(matches!(lost.reason, LossReason::RenewalTimeout { .. }), "{lost}");
    assert!(second.token() > lease.token());
    drop(second);
    other.close().await;
    one.close().await;
    cluster.stop().await;
}

#[tokio::test]
async fn connect_error_names_the_addresses_and_every_invalid_setting() {
    simulate_time();
    let network = InProcessNetwork::new(1);
    let builder = Client::builder("c").network(&network).connect_within(Duration::from_millis(300));
    let error = builder.agents(["a:1", "b:1"]).connect().await.unwrap_err();
    assert!(matches!(error, ConnectError::Unreachable { .. }), "{error}");
    assert!(
        error.to_string().contains("a:1") && error.to_string().contains("check the addresses"),
        "{error}"
    );
    let error = Client::builder("c").agents(["nowhere", "x:0"]).connect().await.unwrap_err().to_string();
    assert!(error.contains("3 settings") && error.contains("nowhere") && error.contains("x:0"), "{error}");
    let error = Client::builder("").agents([""; 0]).connect().await.unwrap_err().to_string();
    assert!(error.contains("no agent to connect to") && error.contains("empty"), "{error}");
}

/// Agents without data directories form a new cluster when all of them are started again.
#[tokio::test]
async fn clients_follow_their_agents_to_a_new_cluster() {
    simulate_time();
    let mut cluster = start_in_process().await;
    let (one, other) = (cluster.connect("one").await, cluster.connect("other").await);
    let held = one.lease("x").ttl(Duration::from_secs(300)).acquire().await.unwrap();
    let mut watch = other.watch("x").await.unwrap();
    let waiting = tokio::spawn({
        let other = other.clone();
        async move { other.acquire("x").await.unwrap() }
    });
    cluster.wait_for_waiters(2, "x", 1).await;
    cluster.stop_all().await;
    cluster.start_all().await;

    let lease = tokio::time::timeout(TIMEOUT, waiting).await.expect("the waiter hangs").unwrap();
    assert!(lease.token() > held.token());
    let lost = tokio::time::timeout(TIMEOUT, held.lost()).await.expect("the old lease is still held");
    assert_eq!(lost.reason, LossReason::ClusterLost);
    let watching = async {
        while !matches!(watch.next().await.unwrap().kind, ChangeKind::CurrentLeases { lagged: true, .. }) {}
    };
    tokio::time::timeout(TIMEOUT, watching).await.expect("the watch hangs");
    one.close().await;
    other.close().await;
    cluster.stop().await;
}

#[tokio::test]
async fn waiter_without_an_agent_learns_which_addresses_were_tried() {
    simulate_time();
    let cluster = start_in_process().await;
    let (holder, waiter) = (cluster.connect("holder").await, cluster.connect("waiter").await);
    let _held = holder.acquire("x").await.unwrap();
    let waiting = tokio::spawn({
        let waiter = waiter.clone();
        async move { waiter.lease("x").ttl(TIMEOUT).wait_at_most(Duration::from_secs(2)).acquire().await }
    });
    cluster.wait_for_waiters(2, "x", 1).await;
    for address in &cluster.addresses {
        cluster.network().refuse("waiter", address);
    }
    let error = waiting.await.unwrap().unwrap_err();
    assert!(matches!(error, AcquireError::Unknown { .. }), "{error}");
    let tried = format!("asked: {}", cluster.addresses.join(", "));
    assert!(error.to_string().contains(&tried), "{error}");
    cluster.stop().await;
}

/// The client's list of addresses names agents of two clusters.
#[tokio::test]
async fn client_never_switches_to_another_cluster() {
    simulate_time();
    let network = InProcessNetwork::new(1);
    let start_single = async |address: &str| {
        Agent::builder("single").listen(address).founders([address]).network(&network).start().await.unwrap()
    };
    let first = start_single("a:1").await;
    let client = Client::builder("c").agents(["a:1", "b:1"]).network(&network).connect().await.unwrap();
    let second = start_single("b:1").await;
    network.refuse("c", "a:1");
    let lease = client.lease("x").wait_at_most(Duration::from_millis(500)).try_acquire().await;
    assert!(lease.is_err(), "granted by another cluster");
    assert_eq!(second.status().leases, 0);
    network.heal("c", "a:1");
    let _ = client.try_acquire("x").await.unwrap();
    client.close().await;
    first.shutdown().await;
    second.shutdown().await;
}

#[tokio::test]
async fn watch_reports_each_change_once_when_its_agent_shuts_down() {
    simulate_time();
    let cluster = start_in_process().await;
    let (watcher, writer) = (cluster.connect("watcher").await, cluster.connect("writer").await);
    let mut watch = watcher.watch_prefix("x/").await.unwrap();
    let watching = tokio::spawn(async move {
        let (mut tokens, mut last) = (Vec::new(), 0);
        loop {
            let change = watch.next().await.unwrap();
            assert!(change.index >= last, "changes must arrive in order");
            last = change.index;
            match change.kind {
                ChangeKind::Granted { name, .. } if name.as_str() == "x/end" => return tokens,
                ChangeKind::Granted { token, .. } => tokens.push(token),
                ChangeKind::CurrentLeases { .. } => panic!("the watch missed changes: {change:?}"),
                _ => {}
            }
        }
    });
    let mut granted = Vec::new();
    for round in 0..40 {
        if round == 20 {
            let connected_to = watcher.status().await.unwrap().node;
            let agent = cluster.agents.iter().find(|agent| agent.status().node == connected_to).unwrap();
            agent.shutdown().await;
        }
        let lease = writer.acquire(&format!("x/{}", round % 3)).await.unwrap();
        granted.push(lease.token());
        lease.release().await.unwrap();
    }
    let end = writer.acquire("x/end").await.unwrap();
    let reported =
        tokio::time::timeout(TIMEOUT, watching).await.expect("the watch is missing changes").unwrap();
    assert_eq!(reported, granted);
    drop(end);
    watcher.close().await;
    writer.close().await;
    cluster.stop().await;
}

/// A client learns of a revocation only from a renewal.
#[tokio::test]
async fn concurrent_renewals_get_their_own_results() {
    simulate_time();
    let cluster = start_in_process().await;
    let client = cluster.connect("worker").await;
    let acquires = ["a", "b", "c"].map(|name| client.lease(name).without_renewal().acquire());
    let leases = futures_util::future::try_join_all(acquires).await.unwrap();
    cluster.agents[0].revoke("a", "a test").await.unwrap();
    // In a task, so that the calls share a message.
    let renewals =
        async move { futures_util::future::join_all(leases.iter().map(|lease| lease.renew())).await };
    let results = tokio::spawn(renewals).await.unwrap();
    assert!(matches!(results[..], [Err(RenewError::Lost(_)), Ok(()), Ok(())]), "{results:?}");
    cluster.stop().await;
}
