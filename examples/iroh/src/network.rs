//! iroh as the agent's network. An address is a public key, and each stream is a QUIC connection.
//!
//! Any key may connect. The agent then begins TLS, and admits only peers that have the secret.

use std::{io, sync::Arc, time::Duration};

use anyhow::Result;
use iroh::{
    Endpoint, EndpointAddr, RelayMode, RelayUrl, SecretKey,
    dns::DnsResolver,
    endpoint::{Builder, Incoming, RecvStream, SendStream},
};
use leasehold::peers::StreamNetwork;
use tokio::{io::Join, runtime::Runtime, time::timeout};
use tokio_util::task::AbortOnDropHandle;

const ALPN: &[u8] = b"leasehold";
/// How long a caller may take to open its stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Network {
    pub streams: StreamNetwork,
    endpoint: Endpoint,
    /// iroh's tasks run on the runtime that calls it. On that of the program, busy threads would cut the agent off.
    runtime: Runtime,
}

impl Network {
    /// Call it outside of any runtime.
    pub fn start(key: SecretKey, relay: RelayUrl) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let endpoint = runtime.block_on(bind(key, relay.clone()))?;
        let (dialer, handle) = (endpoint.clone(), runtime.handle().clone());
        let streams = StreamNetwork::new(move |address| {
            let task = AbortOnDropHandle::new(handle.spawn(dial(dialer.clone(), relay.clone(), address)));
            async { task.await? }
        });
        let (listener, accepted) = (endpoint.clone(), streams.clone());
        runtime.spawn(async move {
            while let Some(incoming) = listener.accept().await {
                // After an error, the peer dials again.
                tokio::spawn(timeout(OPEN_TIMEOUT, accept(incoming, accepted.clone())));
            }
        });
        Ok(Self { streams, endpoint, runtime })
    }

    /// Tells the peers that the connections end. Call it outside of any runtime.
    pub fn close(self) {
        self.runtime.block_on(self.endpoint.close());
    }
}

/// Contacts only this relay, the peers, and the system's name servers. iroh's presets would add public relays and
/// publish the key, and its resolver would fall back to public name servers.
#[allow(deprecated, reason = "ring lacks post-quantum algorithms, but aws-lc-rs is much larger")]
async fn bind(key: SecretKey, relay: RelayUrl) -> Result<Endpoint> {
    let builder = Builder::empty()
        .crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .dns_resolver(DnsResolver::builder().with_system_defaults().disable_fallback().build())
        .relay_mode(RelayMode::custom([relay]))
        .secret_key(key)
        .alpns(vec![ALPN.to_vec()]);
    Ok(builder.bind().await?)
}

/// All peers use one relay, so a key is enough to reach one. iroh changes to a direct path if it finds one.
async fn dial(endpoint: Endpoint, relay: RelayUrl, key: String) -> io::Result<Join<RecvStream, SendStream>> {
    let address = EndpointAddr::new(key.parse().map_err(io::Error::other)?).with_relay_url(relay);
    let connection = endpoint.connect(address, ALPN).await.map_err(io::Error::other)?;
    Ok(join(connection.open_bi().await?))
}

async fn accept(incoming: Incoming, streams: StreamNetwork) -> Result<()> {
    let connection = incoming.await?;
    Ok(streams.accept(join(connection.accept_bi().await?), connection.remote_id())?)
}

fn join((send, receive): (SendStream, RecvStream)) -> Join<RecvStream, SendStream> {
    // Keeps the connection open until the last bytes have arrived. Otherwise dropping the stream would discard them.
    tokio::spawn(send.stopped());
    tokio::io::join(receive, send)
}
