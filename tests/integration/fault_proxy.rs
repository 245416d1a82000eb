//! Agents with a [`FaultProxy`] between them: the proxy injects its faults, and leases stay correct.

use std::time::Duration;

use leasehold::{
    Agent,
    chaos::{FaultProxy, ProxyRule},
    errors::LossReason,
    members::MemberRole,
    settings::Timing,
};
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::fixture::{first_cluster_timing, wait_for_renewal, with_timeout};

const NAMES: [&str; 3] = ["a", "b", "c"];
const TIMEOUT: Duration = Duration::from_secs(40);
const TTL: Duration = Duration::from_secs(2);

fn short_leases() -> Timing {
    let mut timing = first_cluster_timing();
    timing.ttl = TTL;
    timing
}

/// Starts the agents `a`, `b` and `c`, each behind the proxy. The directory has their data.
async fn start_cluster(proxy: &FaultProxy, timing: Timing) -> (Vec<Agent>, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let addresses = crate::cluster::fixture::free_addresses(NAMES.len());
    let mut proxy_addresses = Vec::new();
    for (name, address) in NAMES.iter().zip(&addresses) {
        proxy_addresses.push(proxy.add_agent(name, address).await.unwrap());
    }
    let start = |at: usize| {
        let agent = Agent::builder(NAMES[at]).listen(&addresses[at]).advertise(&proxy_addresses[at]);
        let agent = agent.danger_plaintext().data_dir(dir.path().join(NAMES[at]));
        agent.founders(proxy_addresses.clone()).timing(timing).start_within(TIMEOUT).start()
    };
    (futures_util::future::try_join_all((0..3).map(start)).await.unwrap(), dir)
}

async fn stop(agents: Vec<Agent>) {
    for agent in agents {
        agent.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn isolated_agent_loses_its_lease_and_the_next_waiter_gets_it() {
    let proxy = FaultProxy::new(1);
    let (agents, _dir) = start_cluster(&proxy, short_leases()).await;
    let lease = agents[0].lease("x").ttl(TTL).acquire().await.unwrap();
    let waiter = agents[1].lease("x").ttl(TTL).wait_at_most(TIMEOUT);
    let waiter = tokio::spawn(async move { waiter.acquire().await });
    proxy.isolate("a");
    let lost = timeout(TIMEOUT, lease.lost()).await.unwrap();
    assert!(matches!(lost.reason, LossReason::RenewalTimeout { .. }), "{lost}");
    let next = timeout(TIMEOUT, waiter).await.unwrap().unwrap().unwrap();
    assert!(next.token() > lease.token());
    // After healing, the delayed messages arrive, and the agent can acquire leases again.
    proxy.heal();
    next.release().await.unwrap();
    drop(timeout(TIMEOUT, agents[0].acquire("x")).await.unwrap().unwrap());
    stop(agents).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_are_granted_in_order_despite_delays_and_resets() {
    let proxy = FaultProxy::new(2);
    let (agents, _dir) = start_cluster(&proxy, short_leases()).await;
    let ms = Duration::from_millis;
    proxy.set_all(ProxyRule { delay: (ms(1), ms(8)), resets: 0.02, ..ProxyRule::default() });
    let mut last = 0;
    for round in 0..30 {
        let lease = timeout(TIMEOUT, agents[round % 3].acquire("x")).await.unwrap().unwrap();
        assert!(lease.token().get() > last);
        last = lease.token().get();
        // The release takes effect even if its response is lost.
        let _ = timeout(TIMEOUT, lease.release()).await.unwrap();
        if round % 10 == 5 {
            proxy.reset_all();
        }
    }
    proxy.heal();
    stop(agents).await;
}

/// Its next heartbeat may come too late, so a follower has to ask it.
#[tokio::test(flavor = "multi_thread")]
async fn idle_leader_stays_the_leader_when_all_connections_are_reset() {
    let (proxy, ms) = (FaultProxy::new(5), Duration::from_millis);
    let (election_timeout_min, election_timeout_max) = (ms(2_000), ms(2_100));
    let mut timing = first_cluster_timing();
    timing.heartbeat = ms(1_000);
    timing.election_timeout_min = election_timeout_min;
    timing.election_timeout_max = election_timeout_max;
    let (agents, _dir) = start_cluster(&proxy, timing).await;
    let term = agents[0].status().term;
    // At different times between two heartbeats.
    for _ in 0..6 {
        proxy.reset_all();
        sleep(ms(1_300)).await;
    }
    assert_eq!(agents[0].status().term, term);
    stop(agents).await;
}

/// Its link carries 10 Mbit/s, so it needs 7 s for the metadata alone.
#[tokio::test(flavor = "multi_thread")]
async fn agent_catches_up_over_a_slow_link_and_keeps_its_lease() {
    const LEASES: usize = 2_000;
    let proxy = FaultProxy::new(4);
    // A busy machine must not cause elections.
    let (ms, ttl) = (Duration::from_millis, 2 * TTL);
    let (election_timeout_min, election_timeout_max) = (ms(1_000), ms(1_200));
    let mut timing = first_cluster_timing();
    timing.election_timeout_min = election_timeout_min;
    timing.election_timeout_max = election_timeout_max;
    timing.ttl = ttl;
    let (agents, _dir) = start_cluster(&proxy, timing).await;
    let is_leader = |agent: &&Agent| agent.status().role == MemberRole::Leader;
    let leader = agents.iter().find(is_leader).unwrap();
    let behind = agents.iter().find(|agent| !is_leader(agent)).unwrap();
    let term = leader.status().term;
    let set_link = |rule| {
        for other in NAMES {
            proxy.set(other, behind.name().as_str(), rule);
            proxy.set(behind.name().as_str(), other, rule);
        }
    };
    // So it falls behind, however slow the others are.
    set_link(ProxyRule::block());
    let acquire = |number: usize| {
        leader
            .lease(&number.to_string())
            .ttl(Duration::from_secs(3_600))
            .metadata(vec![0; 4 * 1024])
            .acquire()
    };
    let leases = with_timeout("the grants", futures_util::future::try_join_all((0..LEASES).map(acquire)))
        .await
        .unwrap();
    let last = leader.status().applied;
    set_link(ProxyRule { bytes_per_second: Some(1_250_000), ..ProxyRule::default() });
    let lease = timeout(TIMEOUT, behind.acquire("x")).await.unwrap().unwrap();
    wait_for_renewal(&lease).await;
    assert!(behind.status().applied < last, "the grant or its renewal has waited until the agent caught up");
    let began = Instant::now();
    while behind.status().applied < last {
        lease.check().unwrap();
        assert!(began.elapsed() < TIMEOUT, "it has applied {} of {last}", behind.status().applied);
        sleep(ms(20)).await;
    }
    assert_eq!((leader.status().term, behind.status().term), (term, term));
    proxy.heal();
    drop((lease, leases));
    stop(agents).await;
}

#[tokio::test]
async fn proxy_cuts_each_direction_separately_and_delivers_delayed_bytes_later() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = FaultProxy::new(3);
    let proxy_address = proxy.add_agent("b", &listener.local_addr().unwrap().to_string()).await.unwrap();
    // A caller that sends no hello has the empty name.
    let mut caller = tokio::net::TcpStream::connect(&proxy_address).await.unwrap();
    caller.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let (mut callee, _) = timeout(TIMEOUT, listener.accept()).await.unwrap().unwrap();
    let mut bytes = [0; 18];
    timeout(TIMEOUT, callee.read_exact(&mut bytes)).await.unwrap().unwrap();
    assert_eq!(&bytes, b"GET / HTTP/1.1\r\n\r\n");

    proxy.set("b", "", ProxyRule::block());
    callee.write_all(b"answer").await.unwrap();
    let mut answer = [0; 6];
    assert!(timeout(Duration::from_millis(200), caller.read_exact(&mut answer)).await.is_err());
    caller.write_all(b"more").await.unwrap();
    let mut more = [0; 4];
    timeout(TIMEOUT, callee.read_exact(&mut more)).await.unwrap().unwrap();
    assert_eq!(&more, b"more", "the other direction is open");
    proxy.heal();
    timeout(TIMEOUT, caller.read_exact(&mut answer)).await.unwrap().unwrap();
    assert_eq!(&answer, b"answer");

    let began = Instant::now();
    proxy.set(
        "",
        "b",
        ProxyRule { delay: (Duration::from_millis(150), Duration::from_millis(160)), ..ProxyRule::default() },
    );
    caller.write_all(b"late").await.unwrap();
    timeout(TIMEOUT, callee.read_exact(&mut more)).await.unwrap().unwrap();
    assert!(began.elapsed() >= Duration::from_millis(150));

    proxy.reset_all();
    assert_eq!(timeout(TIMEOUT, callee.read(&mut more)).await.unwrap().unwrap_or(0), 0);
    // A dropped proxy closes its connections and its port.
    let mut again = tokio::net::TcpStream::connect(&proxy_address).await.unwrap();
    drop(proxy);
    assert_eq!(timeout(TIMEOUT, again.read(&mut more)).await.unwrap().unwrap_or(0), 0);
    let gone = async {
        while tokio::net::TcpStream::connect(&proxy_address).await.is_ok() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, gone).await.unwrap();
}
