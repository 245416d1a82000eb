//! The events of applied log entries, and their readers.

pub(super) mod apply_notifier;
mod encoded_events;
pub(super) mod history;
mod recent_events;
pub(super) mod watch_server;
