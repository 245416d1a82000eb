//! The events of applied log entries, and their readers.
//!
//! | file | contents |
//! | --- | --- |
//! | `apply_notifier.rs` | passes each applied entry to the lessor, to this agent's leases, and to waiters |
//! | `history_gaps.rs` | up to when events may be missing in the history |
//! | `linger.rs` | fewer answers for many watchers of the same changes |
//! | `plain_event.rs` | the small form of a frequent event |
//! | `recent_events.rs` | the latest events, for watches and for the history |
//! | `watch_server.rs`, `waiting_watches.rs` | answers watches, and wakes those that an event concerns |
//! | `history.rs`, `history_events.rs` | the history of each name |

pub(super) mod apply_notifier;
pub(super) mod history;
mod history_events;
mod history_gaps;
mod linger;
mod plain_event;
pub(super) mod recent_events;
mod waiting_watches;
pub(super) mod watch_server;
