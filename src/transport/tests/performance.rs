//! Prints the time of a call beside that of a bare TCP round trip. Run it with
//! `cargo test --release --lib transport::tests::performance -- --ignored --nocapture`.

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

use super::*;
use crate::runtime::clock::{Clock as _, SystemClock};

const ROUNDS: usize = 20_000;
const PAYLOAD: [u8; 200] = [7; 200];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "prints measurements"]
async fn print_call_times() {
    measure("multi-thread").await;
}

#[tokio::test]
#[ignore = "prints measurements"]
async fn print_call_times_on_one_thread() {
    measure("one thread").await;
}

/// Compares TLS with plaintext: the first call, which includes the handshake, and later calls.
#[cfg(feature = "tls")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "prints measurements"]
async fn print_call_times_with_tls() {
    let over_tls = tls::OverTls::new();
    for _ in 0..3 {
        let plain = (first_calls(&Tcp).await, calls(&Tcp, 1).await, calls(&Tcp, 64).await);
        let tls = (first_calls(&over_tls).await, calls(&over_tls, 1).await, calls(&over_tls, 64).await);
        println!(
            "first call {:.0} µs, in TLS {:.0} µs; a call {:.1} µs, in TLS {:.1} µs; 64 at once {:.1} µs each, in TLS {:.1} µs",
            plain.0, tls.0, plain.1, tls.1, plain.2, tls.2
        );
    }
}

#[cfg(feature = "tls")]
async fn first_calls(network: &dyn TestNetwork) -> f64 {
    const CALLERS: usize = 100;
    let server = network.bind(None, fixed_identity(member("server", 1, 1))).await.unwrap();
    server.serve(TestHandler::new());
    let callers: Vec<_> = (0..CALLERS).map(|_| network.caller(fixed_identity(client()))).collect();
    let start = SystemClock.now();
    for caller in &callers {
        echo(&**caller, &peer_of(&*server)).await.unwrap();
    }
    SystemClock.now().since(start).as_secs_f64() * 1e6 / CALLERS as f64
}

async fn measure(what: &str) {
    for _ in 0..3 {
        let bare = crate::runtime::spawn(bare_round_trips()).await.unwrap();
        let tcp = crate::runtime::spawn(async { calls(&Tcp, 1).await }).await.unwrap();
        let busy = crate::runtime::spawn(async { calls(&Tcp, 64).await }).await.unwrap();
        let memory = crate::runtime::spawn(async { calls(&InProcess::new(), 1).await }).await.unwrap();
        println!(
            "{what}: bare {bare:.1} µs, call {tcp:.1} µs ({:.2} ×), 64 at once {busy:.1} µs each, in process {memory:.1} µs",
            tcp / bare
        );
    }
}

fn micros_each(since: crate::types::Moment) -> f64 {
    SystemClock.now().since(since).as_secs_f64() * 1e6 / ROUNDS as f64
}

async fn bare_round_trips() -> f64 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    crate::runtime::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.set_nodelay(true).unwrap();
        let mut buffer = [0; PAYLOAD.len()];
        while stream.read_exact(&mut buffer).await.is_ok() {
            stream.write_all(&buffer).await.unwrap();
        }
    });
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let mut buffer = PAYLOAD;
    let start = SystemClock.now();
    for _ in 0..ROUNDS {
        stream.write_all(&buffer).await.unwrap();
        stream.read_exact(&mut buffer).await.unwrap();
    }
    micros_each(start)
}

async fn calls(network: &dyn TestNetwork, at_once: usize) -> f64 {
    struct Echo;
    impl Handler for Echo {
        fn handle<'a>(
            &'a self,
            _: &'a Caller,
            _: Method,
            payload: Bytes,
        ) -> BoxFuture<'a, Result<Bytes, RequestRefusal>> {
            Box::pin(async move { Ok(payload) })
        }
    }
    let server = network.bind(None, fixed_identity(member("server", 1, 1))).await.unwrap();
    server.serve(Arc::new(Echo));
    let caller: Arc<dyn Transport> = network.caller(fixed_identity(client())).into();
    let peer = peer_of(&*server);
    let payload = Bytes::from_static(&PAYLOAD);
    echo(&*caller, &peer).await.unwrap();
    let start = SystemClock.now();
    let workers: Vec<_> = (0..at_once)
        .map(|_| {
            let (caller, peer, payload) = (caller.clone(), peer.clone(), payload.clone());
            crate::runtime::spawn(async move {
                for _ in 0..ROUNDS / at_once {
                    caller.call(&peer, ConnectionClass::Control, ECHO, payload.clone(), LONG).await.unwrap();
                }
            })
        })
        .collect();
    for worker in workers {
        worker.await.unwrap();
    }
    micros_each(start)
}
