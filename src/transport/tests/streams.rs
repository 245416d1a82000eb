//! The program's own network, and programs that misbehave.

use std::{
    collections::BTreeMap,
    io,
    pin::Pin,
    task::{Context, Poll},
};

use tokio::io::{AsyncRead, DuplexStream, ReadBuf};

use super::*;

/// Pipes inside this process.
#[derive(Clone, Default)]
pub(super) struct Pipes(Arc<Mutex<BTreeMap<String, StreamNetwork>>>);

impl Pipes {
    fn open(&self, address: &str) -> io::Result<DuplexStream> {
        let network = self.0.lock().unwrap().get(address).cloned().ok_or(io::ErrorKind::NotFound)?;
        let (near, far) = tokio::io::duplex(64 * 1_024);
        network.accept(far, "a pipe").map(|()| near)
    }

    fn network(&self) -> StreamNetwork {
        let pipes = self.clone();
        StreamNetwork::new(move |address| std::future::ready(pipes.open(&address)))
    }
}

fn settings(network: &StreamNetwork) -> TcpSettings {
    let security = Security { plaintext_anywhere: true, ..Security::default() };
    TcpSettings { network: Arc::new(network.clone()), security, ..fast_settings() }
}

#[async_trait]
impl TestNetwork for Pipes {
    async fn bind(
        &self,
        at: Option<&str>,
        identity: watch::Receiver<LocalIdentity>,
    ) -> Result<Box<dyn Transport>, BindError> {
        let address = at.map_or_else(|| format!("/Pipe, {}", self.0.lock().unwrap().len()), str::to_owned);
        let network = self.0.lock().unwrap().entry(address.clone()).or_insert_with(|| self.network()).clone();
        Ok(Box::new(TcpTransport::bind(&address, identity, settings(&network)).await?))
    }

    fn caller(&self, identity: watch::Receiver<LocalIdentity>) -> Box<dyn Transport> {
        Box::new(TcpTransport::caller(identity, settings(&self.network())))
    }
}

struct PanickingReader;

impl AsyncRead for PanickingReader {
    fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        panic!("a stream of the program")
    }
}

/// On one thread, which a dial that blocks would stop.
#[tokio::test]
async fn dial_that_blocks_hangs_or_panics_costs_one_attempt() {
    let pipes = Pipes::default();
    let (server, _) = pipes.pair(TestHandler::new()).await;
    let (unblock, blocked) = std::sync::mpsc::channel::<()>();
    let (calls, blocked) = (Arc::new(AtomicU64::new(0)), Arc::new(Mutex::new(blocked)));
    let counted = calls.clone();
    let network = StreamNetwork::new(move |address| {
        let (call, pipes, blocked) = (counted.fetch_add(1, Ordering::SeqCst), pipes.clone(), blocked.clone());
        async move {
            match call {
                0 => drop(blocked.lock().unwrap().recv()),
                1 => std::future::pending().await,
                2 => panic!("a dial of the program"),
                _ => {}
            }
            let (reader, writer) = tokio::io::split(pipes.open(&address)?);
            let reader: Pin<Box<dyn AsyncRead + Send>> =
                if call == 3 { Box::pin(PanickingReader) } else { Box::pin(reader) };
            Ok(tokio::io::join(reader, writer))
        }
    });
    let settings = TcpSettings { connect_timeout: Duration::from_secs(1), ..settings(&network) };
    let caller = TcpTransport::caller(fixed_identity(client()), settings);
    let mut reasons = Vec::new();
    while let Err(error) = echo(&caller, &peer_of(&*server)).await {
        reasons.push(error.reason());
        crate::runtime::sleep(Duration::from_millis(5)).await;
    }
    drop(unblock);
    assert!(calls.load(Ordering::SeqCst) >= 5);
    for expected in ["no connection within", "dial function has panicked", "stream has panicked"] {
        assert!(reasons.iter().any(|reason| reason.contains(expected)), "{expected}: {reasons:?}");
    }
}

#[tokio::test]
async fn address_that_looks_like_loopback_permits_no_plaintext() {
    let pipes = Pipes::default();
    let server = pipes.bind(Some("127.0.0.1:7101"), fixed_identity(member("server", 1, 1))).await.unwrap();
    server.serve(TestHandler::new());
    let settings = TcpSettings { security: Security::default(), ..settings(&pipes.network()) };
    let caller = TcpTransport::caller(fixed_identity(client()), settings);
    let reason = not_sent_reason(echo(&caller, &peer_of(&*server)).await).to_string();
    assert!(reason.contains("no credentials"), "{reason}");
}
