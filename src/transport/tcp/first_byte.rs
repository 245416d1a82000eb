//! [`FirstByte`]: shows which protocol has answered a TLS handshake. rustls consumes the answer, and says only that it is not TLS.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::stream::{ByteStream, Reader, Stream, Writer};

/// The first byte that was read from a stream.
#[derive(Clone, Default)]
pub(super) struct FirstByte(Arc<OnceLock<u8>>);

impl FirstByte {
    /// The same stream, which notes its first byte here.
    pub(super) fn observe(&self, stream: Stream) -> Stream {
        Box::new(ObservedStream { stream, first: self.clone() })
    }

    pub(super) fn get(&self) -> Option<u8> {
        self.0.get().copied()
    }
}

struct ObservedStream {
    stream: Stream,
    first: FirstByte,
}

impl ByteStream for ObservedStream {
    fn into_split(self: Box<Self>) -> (Reader, Writer) {
        self.stream.into_split()
    }
}

impl AsyncRead for ObservedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let result = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if let Some(&byte) = buffer.filled().get(before) {
            self.first.0.get_or_init(|| byte);
        }
        result
    }
}

impl AsyncWrite for ObservedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
