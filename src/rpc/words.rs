//! The words by which release 0.1.8 and this one find causes in the texts of each other's errors. No other file reads such a text.
//! The next release deletes this file.
//!
//! - 0.1.8 searches the answers of this release for the words below, and for those in `transport/error.rs`. So they must stay.
//! - It sends every cause but [`Cause::Starting`], [`Cause::Rejected`] and [`Cause::TooManyCalls`].

use super::Cause;
use crate::{codec, types::find_words};

/// The usual remedy of [`Cause::NoMajority`].
pub(crate) const CHECK_THE_MAJORITY: &str = "check that a majority of the agents is running and connected";
/// The words of [`Cause::LeasesReleased`].
pub(crate) const LEASES_ARE_RELEASED: &str = "the agent has given up its leases, and goes on without them";
/// The words of [`Cause::OlderLeases`].
pub(crate) const UNTIL_OLDER_LEASES_END: &str = "until the leases of an older one have ended";
/// The words of [`Cause::Starting`]. The rest of the text says what the agent waits for.
pub(crate) const STILL_STARTING: &str = "this agent is still starting: ";

/// The format version of release 0.1.8.
const VERSION: u8 = 5;

/// The cause of a failure that is being decoded, and has come without one.
pub(super) fn unsent_cause(text: &str) -> Cause {
    let is_starting = codec::present_version() <= VERSION && after_still_starting(text).is_some();
    if is_starting { Cause::Starting } else { Cause::Other }
}

/// The part of a text that follows [`STILL_STARTING`].
pub(super) fn after_still_starting(text: &str) -> Option<&str> {
    find_words(text, STILL_STARTING).map(|at| &text[at + STILL_STARTING.len()..])
}
