//! Standard error, written by a thread of its own.
//!
//! A write to a full pipe blocks until its reader reads, perhaps for ever. No task that renews a lease, votes or handles a
//! signal may wait for that. So lines wait in a queue. If it is full, the oldest ones are dropped, because the last lines of
//! a program say why it has ended. A line with their number takes their place.
//!
//! `tracing_appender::non_blocking` has a similar queue. But it limits lines instead of bytes, drops the newest ones, and
//! can't replace a line or wait for one.

use std::{
    collections::VecDeque,
    io, mem,
    sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError},
    thread,
    time::Duration,
};

use nix::sys::signal::{SigSet, Signal};
use rustix::{
    event::{PollFd, PollFlags, poll},
    io::Errno,
};

/// The most bytes in the queue. As many more can be with the thread that writes.
const QUEUED_BYTES_MAX: usize = 1 << 20;
/// How long [`flush`] waits for a reader.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static QUEUE: Mutex<Queue> = Mutex::new(Queue::new());
/// Notified when the queue has got a line, and when all lines are written.
static CHANGED: Condvar = Condvar::new();
static DROP_NOTICE: OnceLock<fn(u64) -> String> = OnceLock::new();

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A present state, such as the position in a queue. A later one replaces it.
    Progress,
    Message,
}

/// Writes a text in the background. Never waits for the reader.
pub(crate) fn write(kind: Kind, text: impl Into<Vec<u8>>) {
    static HAS_THREAD: OnceLock<bool> = OnceLock::new();
    lock().push(kind, text.into());
    CHANGED.notify_all();
    let start = || thread::Builder::new().name("leasehold-stderr".to_owned()).spawn(write_for_ever).is_ok();
    // Without threads the program can't run, and this text says so.
    if !HAS_THREAD.get_or_init(start) {
        write_queued();
    }
}

/// Waits a moment until everything is written. Doesn't wait again for a reader that has read nothing since the last call.
pub(crate) fn flush() {
    let waited =
        CHANGED.wait_timeout_while(lock(), FLUSH_TIMEOUT, |queue| queue.is_busy() && !queue.is_stalled);
    let (mut queue, _) = waited.unwrap_or_else(PoisonError::into_inner);
    queue.is_stalled = queue.is_busy();
}

/// Waits until everything is written, however long that takes.
pub(crate) fn flush_without_limit() {
    drop(CHANGED.wait_while(lock(), |queue| queue.is_busy()));
}

/// The number of lines that were dropped from the queue, or that could not be written.
pub(crate) fn dropped_lines() -> u64 {
    lock().dropped
}

/// Gives the line about dropped lines the format of all others. The function gets their number.
pub(crate) fn set_drop_notice(notice: fn(u64) -> String) {
    DROP_NOTICE.get_or_init(|| notice);
}

/// The sentence about dropped lines.
pub(crate) fn describe_drop(lines: u64) -> String {
    format!(
        "{lines} lines were dropped, because standard error didn't take them; check its reader or its disk"
    )
}

fn lock() -> MutexGuard<'static, Queue> {
    QUEUE.lock().unwrap_or_else(PoisonError::into_inner)
}

fn write_for_ever() {
    // After `stty tostop`, a write would stop this process while the command of `run` has the terminal.
    let _ = SigSet::from(Signal::SIGTTOU).thread_block();
    loop {
        drop(CHANGED.wait_while(lock(), |queue| queue.lines.is_empty()));
        write_queued();
    }
}

/// A closed pipe or a full disk is no reason to end the program. Their lines count as dropped.
fn write_queued() {
    let (unreported, lines) = lock().take();
    if unreported > 0 {
        let notice = match DROP_NOTICE.get() {
            Some(notice) => notice(unreported),
            None => format!("leasehold: {}", describe_drop(unreported)),
        };
        if write_now(format!("{notice}\n").as_bytes()).is_ok() {
            lock().reported += unreported;
        }
    }
    for (_, line) in lines {
        let is_dropped = write_now(&line).is_err();
        let mut queue = lock();
        queue.dropped += u64::from(is_dropped);
        queue.is_stalled = false;
    }
    lock().is_writing = false;
    CHANGED.notify_all();
}

fn write_now(mut bytes: &[u8]) -> Result<(), Errno> {
    let stderr = io::stderr();
    while !bytes.is_empty() {
        match rustix::io::write(&stderr, bytes) {
            Ok(0) => return Err(Errno::IO),
            Ok(count) => bytes = &bytes[count..],
            Err(Errno::INTR) => {}
            // Another process has made the shared pipe non-blocking.
            Err(Errno::AGAIN) => drop(poll(&mut [PollFd::new(&stderr, PollFlags::OUT)], None)),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

struct Queue {
    lines: VecDeque<(Kind, Vec<u8>)>,
    bytes: usize,
    dropped: u64,
    /// How many of the dropped lines a notice has counted.
    reported: u64,
    is_writing: bool,
    /// No line was written since a [`flush`] gave up.
    is_stalled: bool,
}

impl Queue {
    const fn new() -> Self {
        Self {
            lines: VecDeque::new(),
            bytes: 0,
            dropped: 0,
            reported: 0,
            is_writing: false,
            is_stalled: false,
        }
    }

    fn is_busy(&self) -> bool {
        self.is_writing || !self.lines.is_empty()
    }

    fn push(&mut self, kind: Kind, line: Vec<u8>) {
        if kind == Kind::Progress
            && let Some(at) = self.lines.iter().rposition(|(kind, _)| *kind == Kind::Progress)
        {
            self.remove(at);
        }
        while !self.lines.is_empty() && self.bytes + line.len() > QUEUED_BYTES_MAX {
            self.remove(0);
            self.dropped += 1;
        }
        self.bytes += line.len();
        self.lines.push_back((kind, line));
    }

    fn remove(&mut self, at: usize) {
        self.bytes -= self.lines.remove(at).map_or(0, |(_, line)| line.len());
    }

    /// Begins a write. Returns the number of dropped lines that no notice has counted, and the lines after them.
    fn take(&mut self) -> (u64, VecDeque<(Kind, Vec<u8>)>) {
        (self.bytes, self.is_writing) = (0, true);
        (self.dropped - self.reported, mem::take(&mut self.lines))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take(queue: &mut Queue) -> (u64, Vec<String>) {
        let (dropped, lines) = queue.take();
        (dropped, lines.into_iter().map(|(_, line)| String::from_utf8(line).unwrap()).collect())
    }

    #[test]
    fn slow_reader_gets_all_messages_and_the_latest_progress() {
        let mut queue = Queue::new();
        queue.push(Kind::Message, "first".into());
        (0..100).for_each(|position| queue.push(Kind::Progress, position.to_string().into()));
        queue.push(Kind::Message, "last".into());
        assert_eq!(take(&mut queue), (0, ["first", "99", "last"].map(str::to_owned).into()));
    }

    #[test]
    fn full_queue_drops_and_counts_its_oldest_lines() {
        let mut queue = Queue::new();
        let fitting = QUEUED_BYTES_MAX / 1_024;
        let line = |number: usize| format!("{number:1024}");
        (0..fitting + 7).for_each(|number| queue.push(Kind::Message, line(number).into()));
        assert_eq!(take(&mut queue), (7, (7..fitting + 7).map(line).collect()));
    }
}
