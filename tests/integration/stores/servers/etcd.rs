//! etcd with three members, of which one is dead or silent, and with passwords and TLS.

use std::{process::Command, time::Duration};

use etcd_client::{Permission, PermissionType};
use leasehold::{
    Error,
    chaos::{FaultProxy, ProxyRule},
    errors::StoreError,
    write_leases::{LeaseGuard, StoreLease, WriteLeaseProvider as _},
};

use super::{
    ALONE, acquire, assert_held, assert_refused,
    certificates::{EC_KEY, HOST, SIGNED, certify},
    eventually,
    own_server::{OwnServer, Port},
    use_once,
};

/// An attempt has a quarter of it.
const TTL: Duration = Duration::from_secs(40);

struct EtcdServers {
    members: Vec<OwnServer>,
    _peer_ports: Vec<Port>,
}

impl EtcdServers {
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
    let cluster = EtcdServers::start(3).await;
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
        let _ = eventually(async || probe().unwrap().ttl(TTL).acquire().await).await;
    }
    assert_no_request_fails(&holder, &guard, |name| cluster.lease(name)).await;
    holder.release(guard).await.unwrap();
}

#[tokio::test]
async fn wrong_settings_are_not_retryable_but_a_dead_cluster_is() {
    let cluster = EtcdServers::start(1).await;
    let address = cluster.members[0].address();
    use_once(&cluster.lease("a")).await;
    assert_refused(
        &StoreLease::etcd(&format!("{address} {address}"), "b").unwrap(),
        "write each endpoint like",
    )
    .await;

    enable_authentication(&address).await;
    assert_refused(&cluster.lease("b"), "no password").await;
    let closed = Port::reserve();
    let with_dead_member = StoreLease::etcd(&format!("{address},127.0.0.1:{}", closed.number), "b").unwrap();
    assert_refused(&with_dead_member, "no password").await;

    cluster.members[0].signal("-KILL");
    assert!(with_dead_member.acquire().await.unwrap_err().is_retryable());
}

/// Enables authentication. The user `app` may use the keys of leases, and `guest` nothing. Returns a client of `root`.
async fn enable_authentication(address: &str) -> etcd_client::Client {
    let mut admin = etcd_client::Client::connect([address], None).await.unwrap();
    for (user, password) in [("root", "secret"), ("app", "s,e@c/r?e%t"), ("guest", "secret")] {
        eventually(async || admin.user_add(user, password, None).await).await;
        admin.role_add(user).await.unwrap();
        admin.user_grant_role(user, user).await.unwrap();
    }
    let permission = Permission::new(PermissionType::Readwrite, "leasehold/").with_prefix();
    admin.role_grant_permission("app", permission).await.unwrap();
    admin.auth_enable().await.unwrap();
    let root = etcd_client::ConnectOptions::new().with_user("root", "secret");
    etcd_client::Client::connect([address], Some(root)).await.unwrap()
}

const APP: &str = "app:s%2Ce%40c%2Fr%3Fe%25t";

#[tokio::test]
async fn holder_logs_in_when_the_cluster_asks_for_it_and_again_when_its_login_has_ended() {
    let cluster = EtcdServers::start(1).await;
    let address = cluster.members[0].address();
    let lease =
        |user: &str| StoreLease::etcd(&format!("http://{user}@{address}"), "a").unwrap().ttl(TTL * 10);
    let holder = lease(APP);
    let guard = acquire(&holder).await;
    let mut admin = enable_authentication(&address).await;
    holder.heartbeat(&guard).await.unwrap();
    assert_held(&lease(APP)).await;

    // This ends all logins of the user.
    admin.user_change_password("app", "s,e@c/r?e%t").await.unwrap();
    holder.heartbeat(&guard).await.unwrap();
    holder.release(guard).await.unwrap();
    use_once(&holder).await;

    assert!(!assert_refused(&lease("app:guess"), "check the user and the password").await.contains("guess"));
    assert_refused(&lease("guest:secret"), "the prefix leasehold/").await;
}

/// One member with TLS and these further flags. Its certificate is signed by `ca.crt` in its folder. Also returns its port
/// without TLS, and the port for peers.
async fn start_with_tls(flags: &[&str]) -> (OwnServer, [Port; 2]) {
    let (folder, port, plain, peer) =
        (tempfile::tempdir().unwrap(), Port::reserve(), Port::reserve(), Port::reserve());
    certify(folder.path(), "ca", EC_KEY);
    certify(folder.path(), "server", &format!("{EC_KEY} {SIGNED} {HOST},DNS:localhost"));
    let clients = format!("https://127.0.0.1:{},http://127.0.0.1:{}", port.number, plain.number);
    let peers = format!("http://127.0.0.1:{}", peer.number);
    let mut command = Command::new("etcd");
    command.args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients]);
    command.args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers]);
    command.args(["--initial-cluster", &format!("default={peers}")]);
    command.args(["--cert-file", "server.crt", "--key-file", "server.key"]).args(flags);
    (OwnServer::start(&mut command, folder, port).await, [plain, peer])
}

/// A lease in which `PORT` and `FOLDER` stand for those of the server.
fn lease_at(server: &OwnServer, endpoints: &str) -> StoreLease {
    let endpoints = endpoints.replace("PORT", &server.port.number.to_string());
    StoreLease::etcd(&endpoints.replace("FOLDER", server.folder.path().to_str().unwrap()), "a")
        .unwrap()
        .ttl(TTL)
}

#[tokio::test]
async fn member_with_tls_is_verified_and_takes_a_password() {
    let (server, [plain, _peer]) = start_with_tls(&[]).await;
    certify(server.folder.path(), "stranger", EC_KEY);
    for host in ["https://127.0.0.1", "https://localhost", "127.0.0.1"] {
        use_once(&lease_at(&server, &format!("{host}:PORT?cacert=FOLDER/ca.crt"))).await;
    }
    for untrusted in ["", "?cacert=FOLDER/stranger.crt"] {
        assert_refused(&lease_at(&server, &format!("https://127.0.0.1:PORT{untrusted}")), "UnknownIssuer")
            .await;
    }
    // The certificate doesn't have this spelling of the address.
    assert_refused(
        &lease_at(&server, "https://[::ffff:127.0.0.1]:PORT?cacert=FOLDER/ca.crt"),
        "not valid for name",
    )
    .await;

    enable_authentication(&format!("127.0.0.1:{}", plain.number)).await;
    let dead = Port::reserve();
    let members = format!("127.0.0.1:{},https://127.0.0.1:PORT?cacert=FOLDER/ca.crt", dead.number);
    assert_refused(&lease_at(&server, &members), "no password").await;
    use_once(&lease_at(&server, &format!("{APP}@{members}"))).await;
}

#[tokio::test]
async fn member_that_asks_for_a_certificate_gets_it() {
    let (server, _ports) = start_with_tls(&["--client-cert-auth", "--trusted-ca-file", "ca.crt"]).await;
    certify(server.folder.path(), "app", &format!("{EC_KEY} {SIGNED}"));
    let member = "https://127.0.0.1:PORT?cacert=FOLDER/ca.crt";
    use_once(&lease_at(&server, &format!("{member}&cert=FOLDER/app.crt&key=FOLDER/app.key"))).await;
    assert_refused(&lease_at(&server, member), "check cert and key").await;
}

#[tokio::test]
async fn new_connection_gets_a_renewed_certificate() {
    let (server, _ports) = start_with_tls(&["--client-cert-auth", "--trusted-ca-file", "ca.crt"]).await;
    // The member doesn't accept this one.
    certify(server.folder.path(), "app", EC_KEY);
    let lease = lease_at(
        &server,
        "https://127.0.0.1:PORT?cacert=FOLDER/ca.crt&cert=FOLDER/app.crt&key=FOLDER/app.key",
    );
    assert_refused(&lease, "check cert and key").await;
    certify(server.folder.path(), "app", &format!("{EC_KEY} {SIGNED}"));
    use_once(&lease).await;
}

#[tokio::test]
async fn invalid_settings_and_files_are_named_without_the_password() {
    let folder = tempfile::tempdir().unwrap();
    certify(folder.path(), "ca", EC_KEY);
    certify(folder.path(), "app", &format!("{EC_KEY} {SIGNED}"));
    for (endpoints, cause) in [
        (" , ", "no endpoint"),
        ("grpc://app:hidden@a:1", "must begin with"),
        ("https://app:hidden@a:1,http://b:1", "no endpoint may begin with http://"),
        ("http://a:1?cacert=FOLDER/ca.crt", "no endpoint may begin with http://"),
        ("app:hidden@a:1,other:hidden@b:1", "the user differs"),
        ("hidden@a:1", "write the user like"),
        ("app:top,hidden@a:1", "percent-encode"),
        ("app:top?hidden@a:1", "percent-encode"),
        ("app:hidden%ff@a:1", "not valid UTF-8"),
        ("a:1?cacert=FOLDER/missing", "can't read cacert"),
        ("a:1?cacert=FOLDER/ca.key", "contains no certificate"),
        ("a:1?cert=FOLDER/app.crt", "both cert and key"),
        ("a:1?cert=FOLDER/app.crt&key=FOLDER/app.crt", "contains no private key"),
        ("a:1?cert=FOLDER/app.crt&key=FOLDER/ca.key", "can't be used together"),
    ] {
        let error =
            StoreLease::etcd(&endpoints.replace("FOLDER", folder.path().to_str().unwrap()), "a").unwrap_err();
        assert!(matches!(error, Error::Store(StoreError::Configuration { .. })), "{error}");
        assert!(
            error.to_string().contains(cause) && !error.to_string().contains("hidden"),
            "{endpoints}: {error}"
        );
    }
    let without_host = StoreLease::etcd("http://app:hidden", "a").unwrap();
    assert!(!assert_refused(&without_host, "write each endpoint like").await.contains("hidden"));
}
