//! Redis with eviction, passwords, ACLs, and as a cluster.

use std::{process::Command, time::Duration};

use leasehold::write_leases::{StoreLease, WriteLeaseProvider as _};
use redis::{FromRedisValue, RedisResult};

use super::{
    acquire, assert_held, assert_refused, eventually,
    own_server::{OwnServer, Port},
    processes::Writer,
    ttl, use_once, variable,
};

/// For a lease that must not expire during a test. A server grants it only after it has run for so long, so it is set by a
/// heartbeat.
const LONG_TTL: Duration = Duration::from_secs(600);

async fn start(arguments: &[&str]) -> OwnServer {
    let port = Port::reserve();
    let mut command = Command::new("redis-server");
    command.args(["--bind", "127.0.0.1", "--save", "", "--port", &port.number.to_string()]).args(arguments);
    OwnServer::start(&mut command, tempfile::tempdir().unwrap(), port).await
}

/// Runs a command whose words are separated by spaces.
fn try_run<T: FromRedisValue>(server: &OwnServer, command: &str) -> RedisResult<T> {
    let mut connection = redis::Client::open(format!("redis://{}/", server.address()))?.get_connection()?;
    redis::Cmd::new().arg(command.split(' ').collect::<Vec<_>>()).query(&mut connection)
}

fn run(server: &OwnServer, command: &str) {
    try_run::<redis::Value>(server, command).unwrap();
}

fn lease(address: &str, name: &str) -> StoreLease {
    StoreLease::redis(&format!("redis://{address}"), name).unwrap().ttl(ttl("REDIS"))
}

#[tokio::test]
async fn server_that_may_evict_is_refused_unless_the_danger_is_accepted() {
    let server = start(&["--maxmemory", "100mb"]).await;
    let lease = lease(&server.address(), "a");
    let guard = acquire(&lease).await;
    let long = lease.clone().ttl(LONG_TTL);
    long.heartbeat(&guard).await.unwrap();
    for keys in ["volatile", "allkeys"] {
        for order in ["lru", "lfu", "random"] {
            run(&server, &format!("CONFIG SET maxmemory-policy {keys}-{order}"));
            let message = assert_refused(&long, &format!("maxmemory-policy is {keys}-{order}")).await;
            assert!(
                message.contains("noeviction") && message.contains("danger_redis_with_eviction"),
                "{message}"
            );
        }
    }
    run(&server, "CONFIG SET maxmemory-policy volatile-ttl");
    let error = long.heartbeat(&guard).await.unwrap_err();
    assert!(!error.is_retryable() && !error.has_unknown_effect(), "{error}");
    assert!(error.to_string().contains("volatile-ttl"), "{error}");

    let url = format!("redis://{}", server.address());
    let in_danger = StoreLease::danger_redis_with_eviction(&url, "a").unwrap().ttl(ttl("REDIS"));
    assert_held(&in_danger).await;
    long.release(guard).await.unwrap();
    use_once(&in_danger).await;

    // Without a limit, the policy has no effect.
    run(&server, "CONFIG SET maxmemory 0");
    use_once(&lease).await;
}

#[tokio::test]
async fn missing_permission_is_named_and_the_advice_is_enough() {
    let server = start(&[]).await;
    let lease = lease(&format!("app:secret@{}/1", server.address()), "a");
    for (denied, named) in [
        ("-evalsha", "'evalsha'"),
        ("-script", "'script"),
        ("-select", "'select'"),
        ("resetkeys", "keys"),
        ("-info", "(command INFO)"),
        ("-get", "(command GET)"),
        ("-time", "(command TIME)"),
        ("-set", "(command SET)"),
    ] {
        run(&server, &format!("ACL SETUSER app reset on >secret allkeys +@all {denied}"));
        assert_refused(&lease, named).await;
    }
    let message = assert_refused(&lease, "ACL SETUSER <user> ").await;
    let (_, rules) = message.split_once("ACL SETUSER <user> ").unwrap();
    run(&server, &format!("ACL SETUSER app reset on >secret {rules}"));
    use_once(&lease).await;

    let guard = acquire(&lease).await;
    let long = lease.ttl(LONG_TTL);
    long.heartbeat(&guard).await.unwrap();
    run(&server, "ACL SETUSER app -pexpire -del");
    let errors = [long.heartbeat(&guard).await.unwrap_err(), long.release(guard).await.unwrap_err()];
    for (error, named) in errors.iter().zip(["(command PEXPIRE)", "(command DEL)"]) {
        assert!(!error.is_retryable() && error.to_string().contains(named), "{error}");
    }
}

#[tokio::test]
async fn wrong_settings_are_not_retryable() {
    let server = start(&[]).await;
    let address = server.address();
    assert_refused(&lease(&format!("{address}/99"), "a"), "number of the database").await;
    run(&server, "LPUSH leasehold:{list} x");
    assert_refused(&lease(&address, "list"), "another program").await;
    run(&server, "CONFIG SET requirepass secret");
    for credentials in ["", ":guess@", "nobody:guess@"] {
        let message = assert_refused(&lease(&format!("{credentials}{address}"), "a"), "password").await;
        assert!(!message.contains("guess"), "{message}");
    }
    let without_info = start(&["--rename-command", "INFO", ""]).await;
    assert_refused(&lease(&without_info.address(), "a"), "(command INFO)").await;
}

#[tokio::test]
async fn server_that_starts_or_is_down_is_retryable() {
    let server = start(&[]).await;
    let lease = lease(&server.address(), "a").ttl(LONG_TTL);
    let error = lease.acquire().await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("started less than a ttl ago"), "{error}");
    server.signal("-KILL");
    assert!(lease.acquire().await.unwrap_err().is_retryable());
}

/// The child process trusts the certificate of `.ci/with-stores`.
#[tokio::test]
async fn server_with_only_tls_1_2_is_accepted() {
    let (port, certificate) = (Port::reserve(), variable("CERTIFICATE"));
    let (number, key) = (port.number.to_string(), certificate.replace(".pem", ".key"));
    let files = ["--tls-cert-file", &certificate, "--tls-key-file", &key, "--tls-auth-clients", "no"];
    let server = start(&[&["--tls-port", &number, "--tls-protocols", "TLSv1.2"], &files[..]].concat()).await;
    let address = format!("127.0.0.1:{number}");
    // The handshake gets as far as the certificate, which this process doesn't trust.
    assert_refused(
        &StoreLease::redis(&format!("rediss://{address}"), "a").unwrap(),
        "invalid peer certificate",
    )
    .await;
    Writer::start_trusting("REDIS_TLS", &address, server.folder.path(), &certificate).wait_for("granted ");
}

#[tokio::test]
async fn cluster_is_followed_while_a_lease_moves_between_nodes() {
    let buses = [Port::reserve(), Port::reserve()];
    let mut nodes = Vec::new();
    for bus in &buses {
        nodes.push(start(&["--cluster-enabled", "yes", "--cluster-port", &bus.number.to_string()]).await);
    }
    let (from, to) = (&nodes[0], &nodes[1]);
    run(from, "CLUSTER ADDSLOTSRANGE 0 16383");
    run(from, &format!("CLUSTER MEET 127.0.0.1 {} {}", to.port.number, buses[1].number));
    let [from_id, to_id] = [from, to].map(|node| try_run::<String>(node, "CLUSTER MYID").unwrap());
    let slot: u16 = try_run(from, "CLUSTER KEYSLOT leasehold:{a}").unwrap();
    let (at_owner, redirected) = (lease(&from.address(), "a"), lease(&to.address(), "a"));

    let guard = acquire(&redirected).await;
    let holder = redirected.clone().ttl(LONG_TTL);
    holder.heartbeat(&guard).await.unwrap();
    assert_held(&at_owner).await;

    eventually(async || try_run::<()>(to, &format!("CLUSTER SETSLOT {slot} IMPORTING {from_id}"))).await;
    eventually(async || try_run::<()>(from, &format!("CLUSTER SETSLOT {slot} MIGRATING {to_id}"))).await;
    for key in ["leasehold:{a}", "leasehold:{a}:token"] {
        run(from, &format!("MIGRATE 127.0.0.1 {} {key} 0 60000", to.port.number));
        // The answer is ASK.
        holder.heartbeat(&guard).await.unwrap();
        assert!(at_owner.acquire().await.unwrap_err().is_retryable());
    }
    for node in [to, from] {
        run(node, &format!("CLUSTER SETSLOT {slot} NODE {to_id}"));
    }
    assert_held(&lease(&from.address(), "a")).await;
    let token = holder.token(&guard).unwrap().get();
    holder.release(guard).await.unwrap();
    assert!(use_once(&at_owner).await > token);

    // Behind a load balancer, a node names only the port.
    run(from, "CONFIG SET cluster-preferred-endpoint-type unknown-endpoint");
    use_once(&lease(&from.address(), "a")).await;
    assert_refused(&lease(&from.address(), "}a"), "must not begin with `}`").await;
    assert_refused(&lease(&format!("{}/1", from.address()), "a"), "number of the database").await;

    // The configured node isn't needed once another one is known.
    run(to, "CONFIG SET cluster-node-timeout 600000");
    from.signal("-KILL");
    run(to, "CLIENT KILL TYPE normal");
    use_once(&at_owner).await;
}

#[tokio::test]
async fn address_of_a_sentinel_is_named_as_such() {
    let folder = tempfile::tempdir().unwrap();
    let port = Port::reserve();
    let settings = format!("bind 127.0.0.1\nport {}\n", port.number);
    std::fs::write(folder.path().join("sentinel.conf"), settings).unwrap();
    let server =
        OwnServer::start(Command::new("redis-server").args(["sentinel.conf", "--sentinel"]), folder, port)
            .await;
    let at = |url: &str| lease(&url.replace("HOST", &server.address()), "a");
    for url in ["HOST", "HOST/1", ":secret@HOST", "app:secret@HOST/1", "HOST?protocol=resp3"] {
        assert_refused(&at(url), "address of a Redis Sentinel").await;
    }
    run(&server, "ACL SETUSER default >secret");
    for url in [":secret@HOST", ":secret@HOST/1"] {
        assert_refused(&at(url), "address of a Redis Sentinel").await;
    }
    assert_refused(&at("HOST"), "must not be a Redis Sentinel").await;

    let error = StoreLease::redis("redis+sentinel://:secret@127.0.0.1/main", "a").unwrap_err().to_string();
    assert!(error.contains("URL of Redis Sentinel") && !error.contains("secret"), "{error}");
}
