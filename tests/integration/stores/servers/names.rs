//! Each system under a name whose lookups take longer than a request, and whose first address is a frozen host.
//!
//! The writer is a child process with a `/etc/resolv.conf` of its own. The name servers are on loopback, and need root for
//! their port.

use std::{
    fs,
    net::Ipv4Addr,
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use leasehold::write_leases::{WriteLease, WriteLeaseProvider as _};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream, UdpSocket},
    process::Command,
    sync::Notify,
};

use super::{ALONE, acquire, connect, eventually, variable};

const TTL: Duration = Duration::from_secs(12);
/// How long the resolver waits for the silent name server. A request has a quarter of the ttl.
const SILENCE_SECONDS: u32 = 4;
const FROZEN: Ipv4Addr = Ipv4Addr::LOCALHOST;
/// The resolver puts this address second, because it is further from the source address.
const WORKING: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
/// The environment variable with the system and the address of a child.
const CHILD_TASK: &str = "LEASEHOLD_NAMED_WRITER";

/// Acquires the lease. After a line of input, it renews the lease.
#[tokio::test]
async fn child() {
    let Ok(task) = std::env::var(CHILD_TASK) else { return };
    let (system, address) = task.split_once(' ').unwrap();
    let name = format!("named-{}", rand::random::<u32>());
    let lease = match connect(system, address, &name) {
        // Only this constructor has the library's own HTTP client.
        #[cfg(feature = "dynamodb")]
        _ if system == "DYNAMODB" => {
            leasehold::write_leases::StoreLease::dynamodb("leases", &name).unwrap().ttl(TTL)
        }
        WriteLease::Store(lease) => lease.ttl(TTL),
        other => panic!("{other:?}"),
    };
    let guard = acquire(&lease).await;
    println!("granted");
    std::io::stdin().read_line(&mut String::new()).unwrap();
    eventually(async || {
        lease.heartbeat(&guard).await.inspect_err(|error| assert!(error.is_retryable(), "{error}"))
    })
    .await;
}

/// Gives both addresses for every name, until it is silenced.
async fn serve_names(socket: UdpSocket, is_silent: Arc<AtomicBool>) {
    const HEADER_BYTES: usize = 12;
    let mut query = [0; 512];
    loop {
        let (_, sender) = socket.recv_from(&mut query).await.unwrap();
        let name_end = HEADER_BYTES + query[HEADER_BYTES..].iter().position(|byte| *byte == 0).unwrap();
        let is_for_ipv4 = query[name_end + 2] == 1;
        let addresses = if is_for_ipv4 { &[FROZEN, WORKING][..] } else { &[] };
        let header = [query[0], query[1], 0x81, 0x80, 0, 1, 0, addresses.len() as u8, 0, 0, 0, 0];
        let mut answer = [&header, &query[HEADER_BYTES..name_end + 5]].concat();
        for address in addresses {
            // The name of the question, type A, class IN, no caching, and 4 bytes.
            answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4].into_iter().chain(address.octets()));
        }
        if !is_silent.load(Ordering::SeqCst) {
            socket.send_to(&answer, sender).await.unwrap();
        }
    }
}

/// Forwards each connection to the server, until all present ones are cut.
async fn forward(listener: TcpListener, server: String, cut: Arc<Notify>) {
    loop {
        let (mut caller, _) = listener.accept().await.unwrap();
        let (server, is_cut) = (server.clone(), cut.clone().notified_owned());
        tokio::spawn(async move {
            let mut server = TcpStream::connect(server).await.unwrap();
            let copy = tokio::io::copy_bidirectional(&mut caller, &mut server);
            futures_util::future::select(std::pin::pin!(copy), std::pin::pin!(is_cut)).await;
        });
    }
}

async fn check(system: &str) {
    let [a, b] = rand::random::<[u8; 2]>();
    let name_servers = [1, 2].map(|host| Ipv4Addr::new(127, a.max(1), b, host));
    let (Ok(_silent), Ok(answering)) =
        (UdpSocket::bind((name_servers[0], 53)).await, UdpSocket::bind((name_servers[1], 53)).await)
    else {
        return eprintln!("*** SKIPPED: the name servers for {system} need root");
    };
    let (is_silent, cut) = (Arc::new(AtomicBool::new(false)), Arc::new(Notify::new()));
    tokio::spawn(serve_names(answering, is_silent.clone()));
    let (frozen, working) = eventually(async || {
        let frozen = TcpListener::bind((FROZEN, 0)).await?;
        let working = TcpListener::bind((WORKING, frozen.local_addr()?.port())).await?;
        std::io::Result::Ok((frozen, working))
    })
    .await;
    tokio::spawn(forward(working, variable(system), cut.clone()));

    let (folder, [first, second]) = (tempfile::tempdir().unwrap(), name_servers);
    let settings = format!("nameserver {first}\nnameserver {second}\noptions timeout:{SILENCE_SECONDS}\n");
    fs::write(folder.path().join("resolv.conf"), settings).unwrap();
    let address = format!("store.test:{}", frozen.local_addr().unwrap().port());
    let mut child = Command::new("unshare")
        .args(["--mount", "sh", "-c", r#"mount --bind resolv.conf /etc/resolv.conf && exec "$@""#, "sh"])
        .arg(std::env::current_exe().unwrap())
        .args(["stores::servers::names::child", "--exact", "--nocapture"])
        .current_dir(folder.path())
        .env_clear()
        .envs([("PATH", "/usr/bin:/bin"), (CHILD_TASK, &format!("{system} {address}"))])
        .envs([("AWS_EC2_METADATA_DISABLED", "true"), ("AWS_ENDPOINT_URL", &format!("http://{address}"))])
        .envs([("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", "test"), ("AWS_REGION", "us-east-1")])
        .env("HOME", folder.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    while !lines
        .next_line()
        .await
        .unwrap()
        .unwrap_or_else(|| panic!("{system}: no lease"))
        .contains("granted")
    {}

    is_silent.store(true, Ordering::SeqCst);
    cut.notify_waiters();
    child.stdin.as_mut().unwrap().write_all(b"\n").await.unwrap();
    assert!(child.wait().await.unwrap().success(), "{system}: the lease was not renewed");
}

/// The writer gets the lease, and renews it over a new connection when no name server answers any more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_name_server_and_frozen_address_stop_no_writer() {
    let _alone = ALONE.lock().await;
    let systems = [
        ("DYNAMODB", cfg!(feature = "dynamodb")),
        ("ETCD", cfg!(feature = "etcd")),
        ("POSTGRES", cfg!(feature = "postgres")),
        ("REDIS", cfg!(feature = "redis")),
        ("ZOOKEEPER", cfg!(feature = "zookeeper")),
    ];
    let checks = systems.into_iter().filter(|(_, is_built)| *is_built).map(|(system, _)| check(system));
    futures_util::future::join_all(checks).await;
}
