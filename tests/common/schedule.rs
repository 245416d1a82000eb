//! A schedule for the tests of jobs.

/// A daily schedule whose slot begins within a second, so a cluster that exists now grants it. An acquire waits for that slot.
#[allow(clippy::disallowed_methods, reason = "the slots of a real cluster go by the real clock")]
pub(crate) fn daily_from_now() -> String {
    (chrono::Utc::now() + chrono::TimeDelta::seconds(1)).format("%S %M %H * * *").to_string()
}
