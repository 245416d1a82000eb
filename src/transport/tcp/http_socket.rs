//! [`HttpSocket`]: the socket of a connection for HTTP, on which a request can turn TCP keepalive on.
//!
//! Rejected: keepalive on every connection. An outage of a few seconds would then end each watch, without a word to its caller.
//! Also rejected: a second descriptor for the requests, because open files are scarce.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
    time::Duration,
};

use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

use super::{
    network::RawStream,
    stream::{ByteStream, Reader, Writer},
};
use crate::runtime::{self, lock};

/// The silence before the first probe, and the time that each probe has for its answer.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The connection fails after this many unanswered probes: 5 s after the caller's last packet.
const PROBES_MAX: u32 = 4;

/// See the module's documentation. The connection is closed when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct HttpSocket(Arc<Mutex<TcpStream>>);

/// TCP probes the caller until this is dropped.
pub(crate) struct Keepalive<'a>(&'a HttpSocket);

impl HttpSocket {
    pub(crate) fn new(stream: TcpStream) -> Self {
        Self(Arc::new(Mutex::new(stream)))
    }

    /// Lets the connection fail if the caller's machine stops answering.
    pub(crate) fn start_keepalive(&self) -> Keepalive<'_> {
        let probes = TcpKeepalive::new()
            .with_time(PROBE_INTERVAL)
            .with_interval(PROBE_INTERVAL)
            .with_retries(PROBES_MAX);
        if let Err(error) = SockRef::from(&*lock(&self.0)).set_tcp_keepalive(&probes) {
            let error = error.to_string();
            runtime::log_limited!(
                warn,
                error,
                "can't turn TCP keepalive on; a dead waiter can block its name for longer"
            );
        }
        Keepalive(self)
    }
}

impl Drop for Keepalive<'_> {
    fn drop(&mut self) {
        // That fails only if the connection is lost.
        let _ = SockRef::from(&*lock(&self.0.0)).set_keepalive(false);
    }
}

impl AsyncRead for HttpSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *lock(&self.0)).poll_read(cx, buffer)
    }
}

impl AsyncWrite for HttpSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *lock(&self.0)).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *lock(&self.0)).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        lock(&self.0).is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *lock(&self.0)).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *lock(&self.0)).poll_shutdown(cx)
    }
}

impl ByteStream for HttpSocket {
    fn into_split(self: Box<Self>) -> (Reader, Writer) {
        (self.clone(), self)
    }
}

impl RawStream for HttpSocket {
    fn poll_peek(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<u8>>> {
        RawStream::poll_peek(&mut *lock(&self.0), cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn keepalive_ends_with_its_wait() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = HttpSocket::new(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
        let is_on = || SockRef::from(&*lock(&socket.0)).keepalive().unwrap();

        let keepalive = socket.start_keepalive();
        assert!(is_on());
        drop(keepalive);
        assert!(!is_on());
    }
}
