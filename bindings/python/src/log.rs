//! Passes the library's log messages to Python's `logging`.
//!
//! Only the runtime's threads have messages for users. They must not wait for the GIL, so a thread of Python's
//! fetches the messages, with the ended calls.

use std::{
    cell::Cell,
    fmt::{self, Write as _},
};

use tracing::{
    Event, Level, Metadata, Subscriber,
    field::{Field, Visit},
    level_filters::LevelFilter,
    span::{Attributes, Id, Record},
};

use crate::process::Events;

thread_local! {
    /// Where this thread's messages go. `None` for threads of Python, and for those of the storage.
    static EVENTS: Cell<Option<&'static Events>> = const { Cell::new(None) };
}

/// Call it in each thread of a runtime.
pub(crate) fn log_to(events: &'static Events) {
    EVENTS.set(Some(events));
}

/// Turns logging on.
pub(crate) fn init() {
    // Fails only if it was turned on before.
    let _ = tracing::subscriber::set_global_default(Logger);
}

struct Logger;

impl Subscriber for Logger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        // openraft's messages are about its internals. `leasehold/_names.py` has its own warning for look-alike names.
        let is_wanted =
            metadata.target().starts_with("leasehold") && !metadata.target().ends_with("::look_alike");
        metadata.is_event() && *metadata.level() <= Level::INFO && is_wanted
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        let Some(events) = EVENTS.get() else { return };
        let level = match *event.metadata().level() {
            Level::ERROR => "ERROR",
            Level::WARN => "WARNING",
            _ => "INFO",
        };
        let mut text = Text::default();
        event.record(&mut text);
        events.add_message(level, text.message + &text.fields);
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
