//! [`Network`]: where the streams of a transport come from. [`Tcp`] is one, and the program's own is another (`stream_network.rs`).
//!
//! Everything else runs over such a stream, and is the same for both: TLS, the handshake, frames and limits.

use std::{
    fmt, io,
    net::{IpAddr, SocketAddr},
    task::{Context, Poll},
};

use tokio::{
    io::ReadBuf,
    net::{TcpListener, TcpSocket, TcpStream},
};

use super::{
    super::open_files::Room,
    listener, packet_size,
    stream::{ByteStream, Reader, Writer},
};
use crate::{config::AddressKind, runtime::BoxFuture};

/// Opens and accepts streams. A *host* is an address that needs no lookup.
pub(crate) trait Network: fmt::Debug + Send + Sync {
    fn addresses(&self) -> AddressKind;

    /// Opens a stream to this host. The caller limits the time.
    fn dial<'a>(&'a self, host: &'a str) -> BoxFuture<'a, io::Result<Box<dyn RawStream>>>;

    /// Listens at the first of these hosts that is free. Also returns the address that it has got.
    fn listen(&self, hosts: &[String]) -> io::Result<(Box<dyn Listener>, String)>;
}

/// Its address is free again when it is dropped.
pub(crate) trait Listener: Send {
    /// The next stream that a caller has opened. Cancel-safe.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>>;
}

pub(crate) struct Accepted {
    pub(super) stream: Box<dyn RawStream>,
    pub(super) remote: Remote,
    pub(super) room: Room,
}

/// A stream before any handshake.
pub(crate) trait RawStream: ByteStream {
    /// The next byte, which stays unread. `None` at the end of the stream.
    fn poll_peek(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<u8>>>;
}

/// Where a stream comes from, according to its network.
#[derive(Debug, Clone)]
pub(super) struct Remote {
    text: String,
    pub(super) origin: Origin,
}

/// The machine of a caller. Unknown callers are limited for each one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Origin {
    Ip(IpAddr),
    Text(String),
}

impl From<IpAddr> for Origin {
    fn from(ip: IpAddr) -> Self {
        Self::Ip(ip)
    }
}

impl Remote {
    pub(super) fn new(text: String) -> Self {
        let ip = text.parse().map(|address: SocketAddr| address.ip()).or_else(|_| text.parse());
        Self { origin: ip.map_or_else(|_| Origin::Text(text.clone()), Origin::Ip), text }
    }
}

impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// The sockets of the operating system.
#[derive(Debug)]
pub(super) struct Tcp;

fn parse_host(host: &str) -> io::Result<SocketAddr> {
    host.parse().map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))
}

/// A socket that will connect to this address, or listen on it.
pub(super) fn new_socket(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    packet_size::limit_packet_size(&socket, address.ip());
    Ok(socket)
}

/// Disables Nagle's algorithm, which would delay small messages. That fails only if the connection is lost, as the next read shows.
fn without_delay(stream: TcpStream) -> Box<dyn RawStream> {
    let _ = stream.set_nodelay(true);
    Box::new(stream)
}

impl Network for Tcp {
    fn addresses(&self) -> AddressKind {
        AddressKind::HostAndPort
    }

    fn dial<'a>(&'a self, host: &'a str) -> BoxFuture<'a, io::Result<Box<dyn RawStream>>> {
        Box::pin(async move {
            let host = parse_host(host)?;
            new_socket(host)?.connect(host).await.map(without_delay)
        })
    }

    fn listen(&self, hosts: &[String]) -> io::Result<(Box<dyn Listener>, String)> {
        let hosts: Vec<SocketAddr> = hosts.iter().map(|host| parse_host(host)).collect::<io::Result<_>>()?;
        let listener = listener::listen(&hosts)?;
        let address = listener.local_addr()?.to_string();
        Ok((Box::new(listener), address))
    }
}

impl Listener for TcpListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        Box::pin(async move {
            let (stream, remote) = Self::accept(self).await?;
            let room = Room::of(&stream);
            Ok(Accepted { stream: without_delay(stream), remote: Remote::new(remote.to_string()), room })
        })
    }
}

impl ByteStream for TcpStream {
    fn into_split(self: Box<Self>) -> (Reader, Writer) {
        let (reader, writer) = Self::into_split(*self);
        (Box::new(reader), Box::new(writer))
    }
}

impl RawStream for TcpStream {
    fn poll_peek(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<u8>>> {
        let mut first = [0];
        Self::poll_peek(self, cx, &mut ReadBuf::new(&mut first))
            .map_ok(|count| (count > 0).then_some(first[0]))
    }
}
