//! Names with several hosts, names that lead to another host later, and IPv6.

use std::{collections::BTreeMap, io, net::SocketAddr, sync::Mutex as StdMutex};

use tokio::{io::AsyncWriteExt as _, net::TcpListener};

use super::{super::tcp::Resolver, *};

/// A resolver whose names a test can change.
#[derive(Debug, Default)]
struct Names(StdMutex<BTreeMap<String, Vec<SocketAddr>>>);

impl Names {
    fn set(&self, name: &str, hosts: impl IntoIterator<Item = SocketAddr>) {
        self.0.lock().unwrap().insert(name.to_owned(), hosts.into_iter().collect());
    }
}

#[async_trait]
impl Resolver for Names {
    async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        if let Ok(ip) = host.parse() {
            return Ok(vec![SocketAddr::new(ip, port)]);
        }
        let hosts = self.0.lock().unwrap().get(host).cloned();
        hosts.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "no such name"))
    }
}

fn settings(names: &Arc<Names>) -> TcpSettings {
    TcpSettings { resolver: names.clone(), ..fast_settings() }
}

async fn server(node: u64) -> (TcpTransport, SocketAddr) {
    let identity = fixed_identity(member("server", node, 1));
    let server = TcpTransport::bind("127.0.0.1:0", identity, fast_settings()).await.unwrap();
    server.serve(TestHandler::new());
    let address = server.address().unwrap().parse().unwrap();
    (server, address)
}

fn peer(address: &str, node: Option<u64>) -> Peer {
    Peer { address: address.to_owned(), node: node.map(NodeId::from_bits) }
}

/// Calls until a call succeeds.
async fn echo_in_time(caller: &TcpTransport, peer: &Peer) {
    with_timeout(async {
        while echo(caller, peer).await.is_err() {
            crate::runtime::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

/// A host that swallows packets: its kernel drops new connections, because the queue of its listener is full.
#[cfg(target_os = "linux")]
async fn silent_host() -> (SocketAddr, tokio::net::TcpListener, Vec<tokio::net::TcpStream>) {
    use tokio::net::{TcpSocket, TcpStream};
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(0).unwrap();
    let host = listener.local_addr().unwrap();
    let mut queued = Vec::new();
    while let Ok(stream) = crate::runtime::timeout(Duration::from_millis(300), TcpStream::connect(host)).await
    {
        queued.push(stream.unwrap());
    }
    (host, listener, queued)
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn next_host_of_a_name_is_tried_when_one_is_silent_or_no_agent() {
    let names = Arc::new(Names::default());
    let (silent, _listener, _queued) = silent_host().await;
    // This one accepts connections, and never answers.
    let mute = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let unused = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let (_server, good) = server(1).await;
    names.set("db", [silent, mute.local_addr().unwrap(), unused, good]);
    // The call succeeds only if it doesn't wait for the first two hosts.
    let settings = TcpSettings { connect_timeout: Duration::from_secs(3_600), ..settings(&names) };
    let caller = TcpTransport::caller(fixed_identity(client()), settings);
    with_timeout(echo(&caller, &peer("db:7101", Some(1)))).await.unwrap();
}

#[tokio::test]
async fn name_is_looked_up_again_when_another_node_answers() {
    let names = Arc::new(Names::default());
    let ((_old, old_host), (_new, new_host)) = (server(1).await, server(2).await);
    names.set("db", [old_host]);
    let caller = TcpTransport::caller(fixed_identity(client()), settings(&names));
    echo(&caller, &peer("db:7101", Some(1))).await.unwrap();
    let moved = peer("db:7101", Some(2));
    let reason = not_sent_reason(echo(&caller, &moved).await);
    assert!(matches!(reason, NotSentReason::WrongNode { .. }), "{reason}");
    names.set("db", [new_host]);
    echo_in_time(&caller, &moved).await;
}

#[tokio::test]
async fn name_is_looked_up_again_when_its_host_has_become_silent() {
    let names = Arc::new(Names::default());
    let old = TcpListener::bind("127.0.0.1:0").await.unwrap();
    names.set("db", [old.local_addr().unwrap()]);
    let settings = TcpSettings {
        callee_keepalive_interval: Duration::from_millis(100),
        keepalive_interval: LONG,
        client_keepalive_interval: LONG,
        ..settings(&names)
    };
    let caller = TcpTransport::caller(fixed_identity(client()), settings);
    let peer = peer("db:7101", Some(1));
    let accept = async {
        let (mut stream, _) = old.accept().await.unwrap();
        framed::read_handshake_message(&mut stream).await.unwrap();
        let welcome = handshake::encode_welcome(&member("server", 1, 1), FORMAT_VERSION);
        stream.write_all(&welcome).await.unwrap();
        // The host is gone without a notice. The server has moved.
        let (new, host) = server(1).await;
        names.set("db", [host]);
        (stream, new)
    };
    let (lost, _hosts) = with_timeout(async { tokio::join!(echo(&caller, &peer), accept) }).await;
    assert!(matches!(no_response_reason(lost), NoResponseReason::ConnectionLost { .. }));
    echo_in_time(&caller, &peer).await;
}

#[tokio::test]
async fn unknown_name_is_reported_and_looked_up_again() {
    let names = Arc::new(Names::default());
    let caller = TcpTransport::caller(fixed_identity(client()), settings(&names));
    let peer = peer("db:7101", None);
    let reason = not_sent_reason(echo(&caller, &peer).await);
    assert!(matches!(reason, NotSentReason::Unresolved { .. }), "{reason}");
    let (_server, host) = server(1).await;
    names.set("db", [host]);
    echo_in_time(&caller, &peer).await;
}

#[tokio::test]
async fn agent_does_not_listen_on_loopback_if_others_are_elsewhere() {
    let names = Arc::new(Names::default());
    // Like the name of a Debian machine.
    names.set("db", ["127.0.0.1:0".parse().unwrap()]);
    names.set("other", ["192.0.2.1:7101".parse().unwrap()]);
    let identity = fixed_identity(member("server", 1, 1));
    let server = TcpTransport::bind("db:0", identity, settings(&names)).await.unwrap();
    let check =
        async |other: &str| server.check_reachable("db:0", &["db:0".to_owned(), other.to_owned()]).await;
    check("127.0.0.1:7102").await.unwrap();
    // This name can't be resolved yet.
    check("later:7101").await.unwrap();
    let error = check("other:7101").await.unwrap_err().to_string();
    for part in ["db:0 is 127.0.0.1", "other:7101", "/etc/hosts", "--advertise"] {
        assert!(error.contains(part), "{error}");
    }
}

#[tokio::test]
async fn ipv6_addresses_work_and_an_agent_on_all_addresses_accepts_both_versions() {
    if TcpListener::bind("[::1]:0").await.is_err() {
        eprintln!("skipped, because this machine has no IPv6");
        return;
    }
    let settings = || TcpSettings {
        security: Security { plaintext_anywhere: true, ..Security::default() },
        ..fast_settings()
    };
    let caller = TcpTransport::caller(fixed_identity(client()), settings());
    let mut hosts = vec!["127.0.0.1".to_owned(), "[::1]".to_owned()];
    hosts.extend(link_local_address());
    let server =
        TcpTransport::bind("[::]:0", fixed_identity(member("server", 1, 1)), settings()).await.unwrap();
    server.serve(TestHandler::new());
    let port = server.address().unwrap().rsplit_once(':').unwrap().1;
    for host in hosts {
        let answer = echo(&caller, &peer(&format!("{host}:{port}"), Some(1))).await;
        assert_eq!(answer.unwrap(), "hello", "{host}");
    }
}

/// A link-local address of this machine, with its interface.
fn link_local_address() -> Option<String> {
    let interfaces = std::fs::read_to_string("/proc/net/if_inet6").ok()?;
    let line = interfaces.lines().find(|line| line.starts_with("fe80"))?;
    let digits: Vec<&str> = (0..8).filter_map(|at| line.get(at * 4..at * 4 + 4)).collect();
    Some(format!("[{}%{}]", digits.join(":"), line.split_whitespace().last()?))
}
