//! The library as a part of a program. `tests/chaos/graceful_stops.rs` and `tests/chaos/time_limits.rs` have what needs no real runtime,
//! file or thread.

#[cfg(target_os = "linux")]
mod file_locks;
#[cfg(target_os = "linux")]
mod guards;
mod messages;
mod restarted_writer;
mod stopped;
mod streams;
mod unused_values;
