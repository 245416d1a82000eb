//! etcd with three members, of which one is dead or silent, and with authentication.

use std::{process::Command, time::Duration};

use leasehold::{
    LeaseGuard, StoreLease, WriteLeaseProvider as _,
    chaos::{FaultProxy, ProxyRule},
};

use super::{
    ALONE, acquire, assert_held, assert_refused, eventually,
    own_server::{OwnServer, Port},
};

/// An attempt has a quarter of it.
const TTL: Duration = Duration::from_secs(40);

struct Cluster {
    members: Vec<OwnServer>,
    _peer_ports: Vec<Port>,
}

impl Cluster {
    async fn start(size: usize) -> Self {
        let url = |port: &Port| format!("http://127.0.0.1:{}", port.number);
        let peer_ports: Vec<Port> = (0..size).map(|_| Port::reserve()).collect();
        let peers: Vec<String> =
            peer_ports.iter().map(|port| format!("m{}={}", port.number, url(port))).collect();
        let mut members = Vec::new();
        for peer_port in &peer_ports {
            let port = Port::reserve();
            let mut command = Command::new("etcd");
            command.args([
                "--name",
                &format!("m{}", peer_port.number),
                "--initial-cluster",
                &peers.join(","),
            ]);
            command.args(["--listen-client-urls", &url(&port), "--advertise-client-urls", &url(&port)]);
            command.args([
                "--listen-peer-urls",
                &url(peer_port),
                "--initial-advertise-peer-urls",
                &url(peer_port),
            ]);
            // A busy machine must not cause elections.
            command.args(["--heartbeat-interval", "500", "--election-timeout", "5000", "--pre-vote"]);
            members.push(OwnServer::start(&mut command, tempfile::tempdir().unwrap(), port).await);
        }
        Self { members, _peer_ports: peer_ports }
    }

    fn lease(&self, name: &str) -> StoreLease {
        let endpoints: Vec<String> =
            self.members.iter().map(|member| format!("http://{}", member.address())).collect();
        StoreLease::etcd(&endpoints.join(", "), name).unwrap().ttl(TTL)
    }
}

/// The holder keeps its lease, and each new writer succeeds at once.
async fn assert_no_request_fails(
    holder: &StoreLease,
    guard: &LeaseGuard,
    lease: impl Fn(&str) -> StoreLease,
) {
    holder.heartbeat(guard).await.unwrap();
    assert_held(&lease("held")).await;
    for _ in 0..10 {
        let lease = lease(&format!("free-{}", rand::random::<u64>()));
        let guard = lease.acquire().await.unwrap();
        lease.heartbeat(&guard).await.unwrap();
        lease.release(guard).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_while_one_member_of_three_is_silent_or_dead() {
    let _alone = ALONE.lock().await;
    let cluster = Cluster::start(3).await;
    let (proxies, mut endpoints) = ([1, 2, 3].map(FaultProxy::new), Vec::new());
    for (proxy, member) in proxies.iter().zip(&cluster.members) {
        endpoints.push(proxy.add_agent("member", &member.address()).await.unwrap());
    }
    let lease = |name: &str| StoreLease::etcd(&endpoints.join(","), name).unwrap().ttl(TTL);
    let holder = lease("held").ttl(TTL * 2);
    let guard = acquire(&holder).await;
    // So the holder loses its member at least once.
    for silent in &proxies {
        silent.set("", "member", ProxyRule::block());
        assert_no_request_fails(&holder, &guard, lease).await;
        silent.heal();
    }

    cluster.members[0].signal("-KILL");
    // Until the others have a leader, no client can succeed.
    for other in &cluster.members[1..] {
        let probe = || StoreLease::etcd(&other.address(), &format!("probe-{}", rand::random::<u64>()));
        eventually(async || probe().unwrap().ttl(TTL).acquire().await).await;
    }
    assert_no_request_fails(&holder, &guard, |name| cluster.lease(name)).await;
    holder.release(guard).await.unwrap();
}

#[tokio::test]
async fn wrong_settings_are_not_retryable_but_a_dead_cluster_is() {
    let cluster = Cluster::start(1).await;
    let address = cluster.members[0].address();
    acquire(&cluster.lease("a")).await;
    assert_refused(
        &StoreLease::etcd(&format!("{address} {address}"), "b").unwrap(),
        "write each endpoint like",
    )
    .await;

    let mut admin = etcd_client::Client::connect([&address], None).await.unwrap();
    admin.user_add("root", "secret", None).await.unwrap();
    admin.role_add("root").await.unwrap();
    admin.user_grant_role("root", "root").await.unwrap();
    admin.auth_enable().await.unwrap();
    assert_refused(&cluster.lease("b"), "no password").await;
    let closed = Port::reserve();
    let with_dead_member = StoreLease::etcd(&format!("{address},127.0.0.1:{}", closed.number), "b").unwrap();
    assert_refused(&with_dead_member, "no password").await;

    cluster.members[0].signal("-KILL");
    assert!(with_dead_member.acquire().await.unwrap_err().is_retryable());
}
