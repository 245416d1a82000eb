//! Passes the library's log messages to Python's `logging`.
//!
//! Any thread may have messages for users. The library's threads must not wait for the GIL, so a thread of Python's
//! fetches the messages. A handler may block that thread, so the oldest messages are dropped and counted if many wait.

use std::{
    collections::VecDeque,
    fmt::{self, Write as _},
    io::{self, Write as _},
    mem,
    sync::{Condvar, Mutex, OnceLock, PoisonError},
    thread,
};

use pyo3::prelude::*;
use tracing::{
    Event, Level, Metadata, Subscriber,
    field::{Field, Visit},
    level_filters::LevelFilter,
    span::{Attributes, Id, Record},
};

use crate::{
    handle::duration,
    process::{Process, ProcessId, lock},
};

/// The number of messages that wait for Python.
const MESSAGES_MAX: usize = 1_000;

/// The level and the text of a log message.
type Message = (&'static str, String);

/// The messages of one process.
pub(crate) struct Messages {
    process: ProcessId,
    queue: Mutex<Queue>,
    changed: Condvar,
    /// Set only in a forked child, which finds its messages without a lock that its parent may have held.
    of_child: OnceLock<Box<Self>>,
}

/// Those of the first process, among this one and its ancestors, that has used the library.
static OLDEST: OnceLock<Box<Messages>> = OnceLock::new();

#[derive(Default)]
struct Queue {
    messages: VecDeque<Message>,
    /// The number of messages that were dropped before these.
    dropped: u64,
    /// Python has fetched messages, and has not asked for more yet.
    is_in_handler: bool,
    /// Python has begun to fetch the messages, which ends [`print_warnings`].
    is_fetched: bool,
}

impl Messages {
    /// Begins to keep the messages of this process. The GIL keeps a fork away meanwhile.
    pub(crate) fn start(_py: Python<'_>) -> &'static Self {
        Self::place().get_or_init(|| {
            let (queue, changed, of_child) = Default::default();
            Box::new(Self { process: ProcessId::current(), queue, changed, of_child })
        })
    }

    /// Where the messages of this process are, once they were started.
    fn place() -> &'static OnceLock<Box<Self>> {
        let mut place = &OLDEST;
        while let Some(ancestor) = place.get().filter(|messages| messages.process != ProcessId::current()) {
            place = &ancestor.of_child;
        }
        place
    }

    fn add(&self, message: Message) {
        let mut queue = lock(&self.queue);
        if queue.messages.len() == MESSAGES_MAX {
            queue.messages.pop_front();
            queue.dropped += 1;
        }
        queue.messages.push_back(message);
        self.changed.notify_all();
    }
}

/// Waits for messages. Returns the number of those that were dropped, and the later ones.
#[pyfunction]
pub(crate) fn next_messages(py: Python<'_>) -> PyResult<(u64, Vec<Message>)> {
    let Messages { queue, changed, .. } = Process::current(py)?.messages;
    Ok(py.detach(|| {
        lock(queue).is_fetched = true;
        lock(queue).is_in_handler = false;
        changed.notify_all();
        let waited = changed.wait_while(lock(queue), |queue| queue.messages.is_empty());
        let mut queue = waited.unwrap_or_else(PoisonError::into_inner);
        queue.is_in_handler = true;
        (mem::take(&mut queue.dropped), mem::take(&mut queue.messages).into())
    }))
}

/// Writes warnings and errors to standard error, until Python fetches the messages. For a process that can't have threads of Python.
#[pyfunction]
pub(crate) fn print_warnings(py: Python<'_>) -> PyResult<()> {
    let Messages { queue, changed, .. } = Process::current(py)?.messages;
    let next = move || {
        let waited = changed.wait_while(lock(queue), |queue| queue.messages.is_empty() && !queue.is_fetched);
        let mut queue = waited.unwrap_or_else(PoisonError::into_inner);
        if queue.is_fetched { None } else { queue.messages.pop_front() }
    };

    thread::Builder::new().name("leasehold-log".to_owned()).spawn(move || {
        while let Some((level, text)) = next() {
            if level != "INFO" {
                // There is no other place to report a failure.
                let _ = io::stderr().write_all(format!("{level}:leasehold:{text}\n").as_bytes());
            }
            changed.notify_all();
        }
    })?;
    Ok(())
}

/// Waits until Python has handled all messages, at most for this many seconds. Returns whether it has.
#[pyfunction]
pub(crate) fn flush_messages(py: Python<'_>, seconds: f64) -> PyResult<bool> {
    let Messages { queue, changed, .. } = Process::current(py)?.messages;
    let timeout = duration(seconds)?;
    let is_busy = |queue: &mut Queue| queue.is_in_handler || !queue.messages.is_empty();
    Ok(py.detach(|| {
        let waited = changed.wait_timeout_while(lock(queue), timeout, is_busy);
        waited.is_ok_and(|(_, result)| !result.timed_out())
    }))
}

/// Turns logging on.
pub(crate) fn init() {
    // Fails only if it was turned on before.
    let _ = tracing::subscriber::set_global_default(Logger);
}

struct Logger;

impl Subscriber for Logger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        // openraft's messages are about its internals. The package has its own warnings for look-alike names and for variables.
        let target = metadata.target();
        let is_repeated = target.ends_with("::look_alike") || target.starts_with("leasehold::environment::");
        let is_wanted = target.starts_with("leasehold") && !is_repeated;
        metadata.is_event() && *metadata.level() <= Level::INFO && is_wanted
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        let Some(messages) = Messages::place().get() else { return };
        let level = match *event.metadata().level() {
            Level::ERROR => "ERROR",
            Level::WARN => "WARNING",
            _ => "INFO",
        };
        let mut text = Text::default();
        event.record(&mut text);
        let line = (text.message + &text.fields).replace('\n', " ");
        messages.add((level, line));
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

/// A message, and its fields as ` name=value`.
#[derive(Default)]
struct Text {
    message: String,
    fields: String,
}

impl Visit for Text {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // Writing to a string can't fail.
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
    }
}
