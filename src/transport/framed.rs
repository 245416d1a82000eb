//! Reads and writes frames on a byte stream, encrypted or not. Any task can queue frames, and one task writes them in
//! batches.

use std::{
    future::{Future, poll_fn},
    io,
    mem::MaybeUninit,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Poll, Waker, ready},
    time::Duration,
};

use bytes::{BufMut as _, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf},
    sync::{OwnedSemaphorePermit, Semaphore, TryAcquireError},
};

use super::{
    frame_codec::{Decoded, Frame, FrameError, HEADER_BYTES},
    handshake::{self, HandshakeHeader, MalformedHandshake},
    tcp::QuotaPermit,
};
use crate::{
    runtime::{
        Either, Stopwatch,
        clock::{Clock as _, SystemClock},
        lock, select2, sleep, timeout, yield_now,
    },
    types::{
        Moment, Role,
        limits::{FRAME_BYTES_MAX, IN_FLIGHT_UNIT_BYTES, REQUESTS_IN_FLIGHT_MAX, SOCKET_BATCH_BYTES},
    },
};

/// A larger frame of a client counts against the quota `large_request_bytes`. A renewal of a hundred leases is smaller.
pub(super) const SMALL_FRAME_BYTES_MAX: usize = 2 * 1024;
/// The most that a connection without a buffer reads at once: a record of TLS.
const UNBUFFERED_READ_BYTES: usize = 16 * 1024;

/// What becomes of the buffers of a connection when they are empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Buffers {
    /// For members, whose connections are few and busy.
    Kept,
    /// For clients, whose connections are many and mostly idle.
    Freed,
}

impl Buffers {
    /// For both sides of a connection whose caller has this role.
    pub(super) fn of(caller: Role) -> Self {
        if caller == Role::Member { Self::Kept } else { Self::Freed }
    }
}

/// The time until the next keepalive tick. The connections between members tick at the same moments, so that an idle agent wakes
/// less often. Those of clients don't, because thousands would then have work at once.
fn until_tick(buffers: Buffers, interval: Duration) -> Duration {
    if buffers == Buffers::Kept { until_multiple(SystemClock.now(), interval) } else { interval }
}

/// The time until the next multiple of the interval.
pub(super) fn until_next_multiple(now: Moment, interval: Duration) -> Duration {
    let passed = u128::from(now.as_nanos()).checked_rem(interval.as_nanos()).unwrap_or(0);
    interval - Duration::from_nanos(passed as u64)
}

/// The time until a multiple of the interval: the first one that leaves a peer most of an interval for its answer.
pub(super) fn until_multiple(now: Moment, interval: Duration) -> Duration {
    let left = until_next_multiple(now, interval);
    if left < interval - interval / 8 { left + interval } else { left }
}

/// The units of [`REQUESTS_IN_FLIGHT_MAX`] that a payload uses: one, or more for a large one. See
/// [`IN_FLIGHT_UNIT_BYTES`].
pub(crate) fn in_flight_units(payload_bytes: usize) -> u32 {
    u32::try_from(1 + payload_bytes / IN_FLIGHT_UNIT_BYTES).unwrap_or(u32::MAX)
}

/// The limit of one connection for requests in flight, or for queued frames.
pub(crate) fn in_flight_limit() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(REQUESTS_IN_FLIGHT_MAX))
}

/// Acquires units of the limit. Waits for them in the order of arrival.
///
/// If they are available, it doesn't yield to the scheduler. So calls are sent in the order in which they are first
/// polled.
pub(crate) async fn acquire_units(
    limit: &Arc<Semaphore>,
    units: u32,
) -> Result<OwnedSemaphorePermit, ConnectionClosed> {
    match Arc::clone(limit).try_acquire_many_owned(units) {
        Ok(permit) => Ok(permit),
        Err(TryAcquireError::Closed) => Err(ConnectionClosed),
        Err(TryAcquireError::NoPermits) => {
            Arc::clone(limit).acquire_many_owned(units).await.map_err(|_| ConnectionClosed)
        }
    }
}

/// A frame that waits to be written, and the permits that it uses until then.
struct QueuedFrame {
    frame: Frame,
    _queue_permit: OwnedSemaphorePermit,
    _quota_permit: Option<QuotaPermit>,
}

/// The frames that wait to be written. A channel would keep several KiB for each idle connection.
#[derive(Default)]
struct SendQueue {
    frames: Vec<QueuedFrame>,
    /// The task that writes, while it waits for frames.
    writer: Option<Waker>,
    is_closed: bool,
}

/// Queues frames for [`write_frames`]. The queue is bounded, in frames and in bytes.
#[derive(Clone)]
pub(super) struct FrameSender {
    queue: Arc<Mutex<SendQueue>>,
    limit: Arc<Semaphore>,
}

/// The connection has ended. The frame was not queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ConnectionClosed;

impl FrameSender {
    /// Returns the queue's two ends.
    pub(super) fn new() -> (Self, FrameReceiver) {
        let queue = Arc::default();
        let receiver = FrameReceiver(Arc::clone(&queue));
        (Self { queue, limit: in_flight_limit() }, receiver)
    }

    /// Queues a frame. Waits while the queue is full; if it is dropped meanwhile, the frame is not queued.
    pub(super) async fn send(&self, frame: Frame) -> Result<(), ConnectionClosed> {
        self.send_response(frame, None, ()).await
    }

    /// As [`send`](Self::send). A caller that has its response may send the next request at once. So all that the request has used
    /// is free before: `request_permits` when the queue has room, and the quota before the last byte is written.
    pub(super) async fn send_response(
        &self,
        frame: Frame,
        quota_permit: Option<QuotaPermit>,
        request_permits: impl Send,
    ) -> Result<(), ConnectionClosed> {
        let permit = acquire_units(&self.limit, in_flight_units(frame.payload.len())).await?;
        drop(request_permits);
        self.push(QueuedFrame { frame, _queue_permit: permit, _quota_permit: quota_permit })
    }

    /// Queues a frame that is not important. Drops it if the queue is full.
    pub(super) fn send_or_drop(&self, frame: Frame) {
        let units = in_flight_units(frame.payload.len());
        if let Ok(permit) = Arc::clone(&self.limit).try_acquire_many_owned(units) {
            let _ = self.push(QueuedFrame { frame, _queue_permit: permit, _quota_permit: None });
        }
    }

    fn push(&self, frame: QueuedFrame) -> Result<(), ConnectionClosed> {
        let mut queue = lock(&self.queue);
        if queue.is_closed {
            return Err(ConnectionClosed);
        }
        queue.frames.push(frame);
        let writer = queue.writer.take();
        drop(queue);
        if let Some(writer) = writer {
            writer.wake();
        }
        Ok(())
    }
}

/// The other end of a [`FrameSender`]. Dropping it closes the queue.
pub(super) struct FrameReceiver(Arc<Mutex<SendQueue>>);

impl FrameReceiver {
    /// Waits until there are frames.
    async fn wait(&self) {
        poll_fn(|cx| {
            let mut queue = lock(&self.0);
            if !queue.frames.is_empty() {
                return Poll::Ready(());
            }
            queue.writer = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Exchanges an empty vector for the one with the frames.
    fn take(&self, empty: &mut Vec<QueuedFrame>) {
        std::mem::swap(&mut lock(&self.0).frames, empty);
    }
}

impl Drop for FrameReceiver {
    fn drop(&mut self) {
        lock(&self.0).is_closed = true;
        // Releases their permits, so the senders that wait learn of the end.
        self.take(&mut Vec::new());
    }
}

/// Writes the queued frames until it is dropped. Fails if a write fails, or makes no progress for
/// `write_timeout`.
///
/// It writes all frames that wait at once, up to [`SOCKET_BATCH_BYTES`]. It doesn't copy large payloads.
pub(super) async fn write_frames<W: AsyncWrite + Unpin>(
    mut writer: W,
    queue: FrameReceiver,
    buffers: Buffers,
    write_timeout: Duration,
) -> io::Result<()> {
    /// After a write with several frames, this many writes let other tasks add theirs first. That would only delay a
    /// single caller.
    const BUSY_WRITES: u8 = 8;
    let (mut frames, mut buffer) = (Vec::new(), BytesMut::new());
    let mut busy_writes: u8 = 0;
    loop {
        queue.wait().await;
        if busy_writes > 0 {
            yield_now().await;
        }
        queue.take(&mut frames);
        let bytes: usize = frames.iter().map(|queued| queued.frame.bytes()).sum();
        buffer.reserve(bytes.min(SOCKET_BATCH_BYTES));
        busy_writes = if frames.len() > 1 { BUSY_WRITES } else { busy_writes.saturating_sub(1) };
        for queued in frames.drain(..) {
            let frame = &queued.frame;
            if buffer.len() + frame.bytes() > SOCKET_BATCH_BYTES {
                write_all(&mut writer, &buffer, write_timeout).await?;
                buffer.clear();
            }
            frame.encode_header(&mut buffer);
            let mut rest = &frame.payload[..];
            if frame.bytes() > SOCKET_BATCH_BYTES {
                write_all(&mut writer, &buffer, write_timeout).await?;
                buffer.clear();
                // The last byte follows when the frame has released its permits.
                let most;
                (most, rest) = rest.split_at(rest.len() - 1);
                write_all(&mut writer, most, write_timeout).await?;
            }
            buffer.put_slice(rest);
        }
        write_all(&mut writer, &buffer, write_timeout).await?;
        buffer.clear();
        with_timeout(write_timeout, writer.flush()).await?;
        if buffers == Buffers::Freed {
            (frames, buffer) = (Vec::new(), BytesMut::new());
        }
    }
}

/// The timeout starts again with each progress, so that a slow connection is not taken for a dead one.
async fn write_all<W: AsyncWrite + Unpin>(
    writer: &mut W,
    mut bytes: &[u8],
    write_timeout: Duration,
) -> io::Result<()> {
    while !bytes.is_empty() {
        let written = with_timeout(write_timeout, writer.write(bytes)).await?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        bytes = bytes.get(written..).unwrap_or_default();
    }
    Ok(())
}

async fn with_timeout<T>(
    write_timeout: Duration,
    write: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    timeout(write_timeout, write).await.unwrap_or_else(|_| {
        Err(io::Error::new(io::ErrorKind::TimedOut, format!("it accepted no bytes for {write_timeout:?}")))
    })
}

#[derive(Debug)]
pub(super) enum ReadEvent {
    Frame(Frame),
    /// A frame of this size has begun to arrive, and is not small. Now [`FrameReader::skip_frame`] can refuse it.
    LargeFrameBegins {
        bytes: usize,
    },
    /// A keepalive interval has passed. If it is the first in which nothing arrived, a ping is due.
    KeepaliveTick {
        received_nothing: bool,
    },
}

/// Why no more frames can be read from a connection.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    #[error("the other side closed it")]
    Closed,
    #[error("the other side closed it in the middle of a frame")]
    ClosedInFrame,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("it sent a frame of {bytes} bytes; the quota `request_bytes` is {frame_bytes_max}")]
    TooLong { bytes: usize, frame_bytes_max: usize },
    #[error("it sent {0}")]
    Malformed(#[from] FrameError),
    #[error("it sent nothing for {silence:?}, not even the answer to a ping")]
    Silent { silence: Duration },
}

/// Reads frames from a byte stream, and detects a peer that has become silent.
pub(super) struct FrameReader<R> {
    reader: R,
    pub(super) buffer: BytesMut,
    buffers: Buffers,
    /// Whether [`ReadEvent::LargeFrameBegins`] was returned for the frame in the buffer.
    is_announced: bool,
    /// The rest of a skipped frame.
    bytes_to_skip: usize,
    keepalive_interval: Duration,
    keepalive_timer: Pin<Box<dyn Future<Output = ()> + Send>>,
    /// Since the last [`restart_ticks`](Self::restart_ticks).
    restarted: Stopwatch,
    received_something: bool,
    silent_ticks: u32,
    silence_min: Duration,
    frame_bytes_max: usize,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub(super) fn new(reader: R, buffers: Buffers, keepalive_interval: Duration) -> Self {
        Self {
            reader,
            buffer: BytesMut::new(),
            buffers,
            is_announced: false,
            bytes_to_skip: 0,
            keepalive_interval,
            keepalive_timer: Box::pin(sleep(until_tick(buffers, keepalive_interval))),
            restarted: Stopwatch::start(),
            received_something: true,
            silent_ticks: 0,
            silence_min: Duration::ZERO,
            frame_bytes_max: FRAME_BYTES_MAX,
        }
    }

    /// A shorter silence doesn't end the connection.
    pub(super) fn with_silence_min(self, silence_min: Duration) -> Self {
        Self { silence_min, ..self }
    }

    /// Sets the largest frame that is accepted. `None` is [`FRAME_BYTES_MAX`].
    pub(super) fn with_frame_bytes_max(mut self, frame_bytes_max: Option<usize>) -> Self {
        self.frame_bytes_max = frame_bytes_max.unwrap_or(FRAME_BYTES_MAX);
        self
    }

    /// After [`ReadEvent::LargeFrameBegins`]: drops that frame, also what has not arrived yet. Returns its call id.
    pub(super) fn skip_frame(&mut self, bytes: usize) -> u64 {
        let begun = std::mem::take(&mut self.buffer);
        (self.bytes_to_skip, self.is_announced) = (bytes.saturating_sub(begun.len()), false);
        Frame::peek_call_id(&begun).unwrap_or(0)
    }

    /// After a keepalive tick: the silence so far doesn't count, because no ping is sent.
    pub(super) fn excuse_silence(&mut self) {
        self.silent_ticks = 0;
    }

    /// The next keepalive tick comes after this time. The silence until then doesn't count.
    pub(super) fn pause_ticks(&mut self, pause: Duration) {
        self.keepalive_timer = Box::pin(sleep(pause));
        self.received_something = true;
    }

    /// Begins a new keepalive interval. The silence counts from now.
    pub(super) fn restart_ticks(&mut self) {
        self.keepalive_timer = Box::pin(sleep(until_tick(self.buffers, self.keepalive_interval)));
        self.restarted = Stopwatch::start();
        self.received_something = false;
        self.silent_ticks = 0;
    }

    /// After a frame: moves the next tick away, so that steady traffic causes none.
    pub(super) fn postpone_tick(&mut self) {
        // A new timer for each frame would slow a busy connection down.
        if self.restarted.elapsed() >= self.keepalive_interval / 8 {
            self.restart_ticks();
        }
    }

    /// Waits for the next event. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<ReadEvent, ReadError> {
        loop {
            let decoded = Frame::decode(&mut self.buffer)?;
            let bytes = match &decoded {
                Decoded::Frame(frame) => frame.bytes(),
                Decoded::NeedsBytes(bytes) => *bytes,
            };
            if bytes > self.frame_bytes_max {
                return Err(ReadError::TooLong { bytes, frame_bytes_max: self.frame_bytes_max });
            }
            if let Decoded::Frame(frame) = decoded {
                self.is_announced = false;
                return Ok(ReadEvent::Frame(frame));
            }
            if bytes > SMALL_FRAME_BYTES_MAX && self.buffer.len() >= HEADER_BYTES && !self.is_announced {
                self.is_announced = true;
                return Ok(ReadEvent::LargeFrameBegins { bytes });
            }
            let is_unbuffered =
                self.bytes_to_skip > 0 || (self.buffers == Buffers::Freed && !self.is_announced);
            let Self { reader, buffer, buffers, bytes_to_skip, keepalive_timer, .. } = self;
            let read = async {
                if is_unbuffered {
                    return read_unbuffered(reader, buffer, bytes_to_skip).await;
                }
                // The buffer grows with what has arrived, and at most doubles. A large length field alone allocates
                // little.
                let missing = bytes.saturating_sub(buffer.len());
                let growth = SOCKET_BATCH_BYTES.max(buffer.len());
                if buffer.capacity() - buffer.len() < missing.min(growth) {
                    buffer.reserve(if *buffers == Buffers::Kept { growth } else { missing.min(growth) });
                }
                reader.read_buf(buffer).await
            };
            match select2(read, keepalive_timer).await {
                Either::First(read) => {
                    if read? == 0 {
                        return Err(if self.buffer.is_empty() && self.bytes_to_skip == 0 {
                            ReadError::Closed
                        } else {
                            ReadError::ClosedInFrame
                        });
                    }
                    self.received_something = true;
                }
                Either::Second(()) => {
                    self.keepalive_timer = Box::pin(sleep(until_tick(self.buffers, self.keepalive_interval)));
                    let received_nothing = !std::mem::take(&mut self.received_something);
                    self.silent_ticks = if received_nothing { self.silent_ticks + 1 } else { 0 };
                    let silence = self.keepalive_interval * self.silent_ticks;
                    if self.silent_ticks > 1 && silence >= self.silence_min {
                        return Err(ReadError::Silent { silence });
                    }
                    return Ok(ReadEvent::KeepaliveTick { received_nothing: self.silent_ticks == 1 });
                }
            }
        }
    }
}

/// Appends what arrives, after skipping some bytes. While it waits, the buffer has no memory beyond its contents. Returns the
/// number of bytes that were read. Cancel-safe.
async fn read_unbuffered<R: AsyncRead + Unpin>(
    reader: &mut R,
    buffer: &mut BytesMut,
    bytes_to_skip: &mut usize,
) -> io::Result<usize> {
    *buffer = BytesMut::from(&buffer[..]);
    poll_fn(|cx| {
        let mut stack = [MaybeUninit::uninit(); UNBUFFERED_READ_BYTES];
        let mut read = ReadBuf::uninit(&mut stack);
        ready!(Pin::new(&mut *reader).poll_read(cx, &mut read))?;
        let (skipped, kept) = read.filled().split_at(read.filled().len().min(*bytes_to_skip));
        *bytes_to_skip -= skipped.len();
        buffer.put_slice(kept);
        Poll::Ready(Ok(read.filled().len()))
    })
    .await
}

/// Why a message of the handshake was not read.
#[derive(Debug, thiserror::Error)]
pub(super) enum HandshakeReadError {
    #[error("the handshake message did not arrive: {0}")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Malformed(#[from] MalformedHandshake),
}

/// Reads a message of the handshake. Other protocols are detected by their first bytes. The size is bounded.
pub(super) async fn read_handshake_message<R: AsyncRead + Unpin>(
    reader: &mut R,
) -> Result<(HandshakeHeader, Vec<u8>), HandshakeReadError> {
    let mut header = [0; handshake::HEADER_BYTES];
    let (magic, rest) = header.split_at_mut(handshake::MAGIC.len());
    reader.read_exact(magic).await?;
    // A caller with another protocol may never send a whole header. So check the magic number first.
    if *magic == handshake::MAGIC {
        reader.read_exact(rest).await?;
    }
    let header = HandshakeHeader::decode(&header)?;
    let mut body = vec![0; header.body_bytes];
    reader.read_exact(&mut body).await?;
    Ok((header, body))
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Wake};

    use futures_util::FutureExt as _;

    use super::{super::frame_codec::FrameKind, *};

    /// Notes the free permits whenever it is woken or written to. Then the peer could react on another thread.
    #[derive(Clone)]
    struct Observer(Arc<Semaphore>, Arc<Mutex<Vec<usize>>>);

    impl Wake for Observer {
        fn wake(self: Arc<Self>) {
            lock(&self.1).push(self.0.available_permits());
        }
    }

    impl AsyncWrite for Observer {
        fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            lock(&self.1).push(self.0.available_permits());
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    fn response(bytes: usize) -> Frame {
        Frame::new(FrameKind::Response, 1, vec![0; bytes].into())
    }

    #[tokio::test]
    async fn request_is_no_longer_in_flight_when_the_writer_learns_of_its_response() {
        let (in_flight, (frames, queue)) = (Arc::new(Semaphore::new(1)), FrameSender::new());
        let observer = Arc::new(Observer(in_flight.clone(), Arc::default()));
        lock(&queue.0).writer = Some(observer.clone().into());
        frames.send_response(response(1), None, in_flight.try_acquire().unwrap()).await.unwrap();
        assert_eq!(*lock(&observer.1), [1]);
    }

    #[tokio::test]
    async fn frame_releases_its_permits_before_its_last_byte_is_written() {
        for bytes in [1, SOCKET_BATCH_BYTES + 1] {
            let (frames, queue) = FrameSender::new();
            let observer = Observer(frames.limit.clone(), Arc::default());
            frames.send(response(bytes)).await.unwrap();
            let writing = write_frames(observer.clone(), queue, Buffers::Kept, Duration::from_secs(1));
            assert!(writing.now_or_never().is_none());
            assert_eq!(lock(&observer.1).last(), Some(&REQUESTS_IN_FLIGHT_MAX), "{bytes} bytes");
        }
    }
}
