//! The words by which the text of an error shows its cause. They serve the types that older releases have fixed, which have only a text:
//!
//! - Their answers on the wire have no [`Cause`]. And they search the answers of this release, so these words must stay.
//! - Programs match variants such as `Stopped { detail }`, and a released variant can't get another field.

use super::Cause;
use crate::{
    transport::error::{BUSY, TOO_MANY_CONNECTIONS},
    types::find_words,
};

/// The words of [`Cause::NoMajority`].
pub(crate) const CHECK_THE_MAJORITY: &str = "check that a majority of the agents is running and connected";
/// The words of [`Cause::LeasesReleased`].
pub(crate) const LEASES_ARE_RELEASED: &str = "the agent has given up its leases, and goes on without them";
/// The words of [`Cause::OlderLeases`].
pub(crate) const UNTIL_OLDER_LEASES_END: &str = "until the leases of an older one have ended";
/// The start of the refusal of an agent that has no cluster yet. The rest says what it waits for.
pub(crate) const STILL_STARTING: &str = "this agent is still starting: ";
const NO_EFFECT: &str = "the call had no effect";

/// The cause that this text names. It can have the words of several, and the first of these counts.
pub(crate) fn cause_in(text: &str) -> Cause {
    let words = [
        (Cause::LeasesReleased, LEASES_ARE_RELEASED),
        (Cause::Overloaded, BUSY),
        (Cause::TooManyConnections, TOO_MANY_CONNECTIONS),
        (Cause::OlderLeases, UNTIL_OLDER_LEASES_END),
        (Cause::NoMajority, CHECK_THE_MAJORITY),
        (Cause::Certificate, "no TLS connection: "),
    ];
    words
        .into_iter()
        .find(|(_, words)| find_words(text, words).is_some())
        .map_or(Cause::Other, |(cause, _)| cause)
}

/// What an agent waits for, if this text has its refusal.
pub(crate) fn waiting_for(text: &str) -> Option<&str> {
    find_words(text, STILL_STARTING).map(|at| &text[at + STILL_STARTING.len()..])
}

/// The detail of an error, if nothing was sent because the agent or client had stopped for this reason.
pub(crate) fn stopped_before(reason: &str) -> String {
    format!("{reason}; {NO_EFFECT}")
}

/// Whether [`stopped_before`] has made this detail. Otherwise the stop has interrupted the call.
pub(crate) fn was_stopped_before(detail: &str) -> bool {
    find_words(detail, NO_EFFECT).is_some()
}
