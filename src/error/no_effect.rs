//! Tells a call on something that had stopped from a call that the stop has interrupted.
//!
//! Programs match both as `Stopped { detail }`, and a released variant can't get another field. So the text says it.

const NO_EFFECT: &str = "the call had no effect";

/// The detail of an error, if nothing was sent because the agent or client had stopped for this reason.
pub(crate) fn stopped_before(reason: &str) -> String {
    format!("{reason}; {NO_EFFECT}")
}

/// Whether [`stopped_before`] has made this detail.
pub(super) fn was_stopped_before(detail: &str) -> bool {
    detail.contains(NO_EFFECT)
}
