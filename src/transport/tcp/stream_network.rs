//! [`StreamNetwork`]: a [`Network`] whose streams come from the program.
//!
//! The program's function may hang, block or panic, and its streams may panic. Each of these costs one attempt or one connection.

use std::{
    collections::BTreeMap,
    fmt,
    future::{Future, pending},
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
};

use futures_util::FutureExt as _;
use tokio::{
    io::{AsyncBufRead as _, AsyncRead, AsyncWrite, BufReader, ReadBuf},
    sync::mpsc::{self, error::TrySendError},
};

use super::{
    super::{error::sanitize, open_files::Room},
    network::{Accepted, Listener, Network, RawStream, Remote},
    stream::{ByteStream, Reader, Writer},
};
use crate::{
    config::AddressKind,
    runtime::{self, BoxFuture, lock},
};

/// The streams that may wait until the agent takes them.
const BACKLOG: usize = 4_096;
/// The most threads that run the program's function at a time, for one address and for all. A function that blocks keeps its thread.
const DIALS_MAX: (usize, usize) = (64, 256);

type Dial = dyn Fn(String) -> BoxFuture<'static, io::Result<Box<dyn RawStream>>> + Send + Sync;

/// The program's own network, in place of TCP: for example iroh, libp2p, or upgraded connections of an HTTP server. Clones are the
/// same network.
///
/// It [opens](Self::new) reliable, ordered byte streams, and the program [hands in](Self::accept) those that others have opened. An
/// address is any text of up to 259 bytes. TLS, permissions and limits work as over TCP.
///
/// Addresses are compared as they are, so all peers must spell them alike. No address counts as loopback, so a secret or certificates
/// are needed also on one machine. A ticket can't carry such an address: give the address to the client's builder.
///
/// Give it to [`AgentBuilder::stream_network`](crate::AgentBuilder::stream_network) for one agent, and to
/// [`ClientBuilder::stream_network`](crate::ClientBuilder::stream_network) for any number of clients.
///
/// ```no_run
/// # #[cfg(all(unix, feature = "tls"))]
/// async fn start(secret: leasehold::security::Secret) -> Result<(), Box<dyn std::error::Error>> {
///     use leasehold::{Agent, peers::{Peers, StreamNetwork}};
///     use tokio::net::{UnixListener, UnixStream};
///
///     let network = StreamNetwork::new(|address: String| UnixStream::connect(address));
///     let peers = Peers::hints();
///     peers.set(["/run/chat/b.sock", "/run/chat/c.sock"]);
///     let builder = Agent::builder("a").stream_network(&network).advertise("/run/chat/a.sock");
///     let _agent = builder.cluster_name("chat").peers(&peers).secret(secret).start_in_background().await?;
///
///     let listener = UnixListener::bind("/run/chat/a.sock")?;
///     loop {
///         let (stream, _) = listener.accept().await?;
///         let _ = network.accept(stream, "this machine"); // after an error, the peer dials again
///     }
/// }
/// ```
///
/// The agent has its own thread, but it is cut off while nothing drives your streams. So give the network its own runtime if your tasks
/// can block theirs. Some libraries drive a connection on the runtime that opened it; then spawn the dial onto the network's runtime.
///
/// All agents and clients of the cluster must use the network. The CLI speaks only TCP, so use a `Client` or the HTTP interface for
/// `status` and `members`. You need a secret or certificates even if the network encrypts, because they decide who may take part.
/// Stop the agent before its network, so that it can hand over its vote.
///
/// # libp2p
///
/// These steps build a `StreamNetwork` from libp2p 0.57 and `libp2p-stream` 0.5.0-alpha, over TCP with Noise and Yamux:
///
/// 1. Add `libp2p-stream`'s `Behaviour` to your swarm, and get a `Control` from it. Choose a `StreamProtocol`, such as
///    `/leasehold/1`.
/// 2. Use each `PeerId`, as text, for the hints and for `advertise`. Another behaviour, such as Kademlia, must know the
///    peers' multiaddresses, because `libp2p-stream` stores none.
/// 3. In a task, pass each stream from `Control::accept` to `StreamNetwork::accept`. Do nothing slow there: the crate drops
///    streams if the task falls behind.
/// 4. In the dial, open a stream. Wrap the streams of both directions with `compat` from `tokio-util`.
/// 5. **If the dial times out, disconnect the peer.** Set your own timeout below the 6 s after which leasehold drops the
///    dial's future.
///
/// ```text
/// let network = StreamNetwork::new(move |address: String| {
///     let (mut control, stalled) = (control.clone(), stalled.clone());
///     async move {
///         let peer: PeerId = address.parse().map_err(io::Error::other)?;
///         let Ok(opened) = timeout(Duration::from_secs(3), control.open_stream(peer, PROTOCOL)).await else {
///             let _ = stalled.send(peer); // the swarm's task calls swarm.disconnect_peer_id(peer)
///             return Err(io::ErrorKind::TimedOut.into());
///         };
///         Ok(opened.map_err(io::Error::other)?.compat())
///     }
/// });
/// ```
///
/// Without the disconnect, libp2p reuses a stalled connection, and a peer can remain cut off for a minute or more after a
/// partition. The disconnect also ends your other protocols' streams to that peer.
#[derive(Clone)]
pub struct StreamNetwork(Arc<Shared>);

struct Shared {
    dial: Box<Dial>,
    /// The threads that run `dial`, by address.
    dials: Mutex<BTreeMap<String, usize>>,
    /// The way to the agent. It is closed while none listens.
    incoming: Mutex<Option<mpsc::Sender<Accepted>>>,
}

impl StreamNetwork {
    /// A network that calls `dial` to open a stream to the agent at an address. An agent keeps a few streams to the leader
    /// and the voters, and closes other streams some seconds after their last use.
    ///
    /// `dial` runs in a tokio runtime, but not on the agent's thread. Its future is dropped after 6 s. If it fails, hangs or panics, it is
    /// called again later. The streams are polled on the agent's thread, so they must not block.
    pub fn new<F, S>(dial: impl Fn(String) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Send + 'static,
    {
        let dial: Box<Dial> = Box::new(move |address| dial(address).map(|it| it.map(guard)).boxed());
        Self(Arc::new(Shared { dial, dials: Mutex::default(), incoming: Mutex::default() }))
    }

    /// Hands a stream that a peer has opened to the agent on this network. Immediate; call it from any thread.
    ///
    /// `from` names the peer's machine, by its socket address or its key. It is shown in the log, and counts for the quota
    /// [`handshakes_per_host`](crate::settings::Quotas::handshakes_per_host). It gives no rights.
    ///
    /// # Errors
    /// No agent listens at the moment, or it has too many waiting streams. The stream is dropped, and the peer dials again.
    pub fn accept(
        &self,
        stream: impl AsyncRead + AsyncWrite + Send + 'static,
        from: impl fmt::Display,
    ) -> io::Result<()> {
        self.hand_in(guard(stream), &from.to_string())
    }

    fn hand_in(&self, stream: Box<dyn RawStream>, from: &str) -> io::Result<()> {
        // The program owns the open files of its network.
        let accepted = Accepted { stream, remote: Remote::new(sanitize(from)), room: Room::Plenty };
        let incoming = lock(&self.0.incoming).clone();
        let reason = match incoming.map(|incoming| incoming.try_send(accepted)) {
            Some(Ok(())) => return Ok(()),
            Some(Err(TrySendError::Full(_))) => "too many streams wait for the agent",
            Some(Err(TrySendError::Closed(_))) | None => "no agent listens on this network at the moment",
        };
        Err(io::Error::new(io::ErrorKind::ConnectionRefused, reason))
    }
}

impl fmt::Debug for StreamNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StreamNetwork").finish_non_exhaustive()
    }
}

/// A thread that runs the program's function. It counts until this is dropped.
struct RunningDial {
    shared: Arc<Shared>,
    address: String,
}

impl RunningDial {
    fn begin(shared: &Arc<Shared>, address: &str) -> io::Result<Self> {
        let mut dials = lock(&shared.dials);
        if dials.get(address).is_some_and(|count| *count >= DIALS_MAX.0)
            || dials.values().sum::<usize>() >= DIALS_MAX.1
        {
            return Err(io::Error::other(
                "too many earlier calls of the program's dial function block their threads",
            ));
        }
        *dials.entry(address.to_owned()).or_default() += 1;
        Ok(Self { shared: shared.clone(), address: address.to_owned() })
    }
}

impl Drop for RunningDial {
    fn drop(&mut self) {
        lock(&self.shared.dials).retain(|address, count| {
            *count -= usize::from(*address == self.address);
            *count > 0
        });
    }
}

impl Network for StreamNetwork {
    fn addresses(&self) -> AddressKind {
        AddressKind::Text
    }

    fn dial<'a>(&'a self, host: &'a str) -> BoxFuture<'a, io::Result<Box<dyn RawStream>>> {
        Box::pin(async move {
            let (shared, address) = (self.0.clone(), host.to_owned());
            let dial = Box::pin(async move { (shared.dial)(address).await });
            let panicked = || Err(io::Error::other("the program's dial function has panicked"));
            let admit = || std::future::ready(RunningDial::begin(&self.0, host));
            runtime::run_foreign(dial, admit).await?.unwrap_or_else(panicked)
        })
    }

    fn listen(&self, hosts: &[String]) -> io::Result<(Box<dyn Listener>, String)> {
        let mut incoming = lock(&self.0.incoming);
        if incoming.as_ref().is_some_and(|incoming| !incoming.is_closed()) {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        let (sender, receiver) = mpsc::channel(BACKLOG);
        *incoming = Some(sender);
        Ok((Box::new(receiver), hosts.concat()))
    }
}

impl Listener for mpsc::Receiver<Accepted> {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        Box::pin(async move {
            let Some(accepted) = self.recv().await else { return pending().await };
            Ok(accepted)
        })
    }
}

trait Duplex: AsyncRead + AsyncWrite + Send {}

impl<S: AsyncRead + AsyncWrite + Send> Duplex for S {}

/// A stream of the program. Its panics become errors, so the connection ends in the usual way.
struct Guarded(Pin<Box<dyn Duplex>>);

/// The buffer has room for the one byte that is looked at. Larger reads pass it.
fn guard(stream: impl AsyncRead + AsyncWrite + Send + 'static) -> Box<dyn RawStream> {
    Box::new(BufReader::with_capacity(1, Guarded(Box::pin(stream))))
}

fn without_panic<T>(poll: impl FnOnce() -> Poll<io::Result<T>>) -> Poll<io::Result<T>> {
    let panicked = |_| Poll::Ready(Err(io::Error::other("the program's stream has panicked")));
    catch_unwind(AssertUnwindSafe(poll)).unwrap_or_else(panicked)
}

impl AsyncRead for Guarded {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        without_panic(|| self.0.as_mut().poll_read(cx, buffer))
    }
}

impl AsyncWrite for Guarded {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        without_panic(|| self.0.as_mut().poll_write(cx, bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        without_panic(|| self.0.as_mut().poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        without_panic(|| self.0.as_mut().poll_shutdown(cx))
    }
}

impl ByteStream for BufReader<Guarded> {
    fn into_split(self: Box<Self>) -> (Reader, Writer) {
        let (reader, writer) = tokio::io::split(*self);
        (Box::new(reader), Box::new(writer))
    }
}

impl RawStream for BufReader<Guarded> {
    fn poll_peek(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<u8>>> {
        Pin::new(self).poll_fill_buf(cx).map_ok(|bytes| bytes.first().copied())
    }
}
