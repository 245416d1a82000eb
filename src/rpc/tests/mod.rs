//! The golden files of requests, responses and changes.

mod message_goldens;
mod status_golden;
mod watch_event_goldens;
