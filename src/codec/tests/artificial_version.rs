//! The artificial format version, one above the newest, which only tests use. It proves that the next release can change
//! formats and rules while a cluster runs:
//!
//! - a field of requests and one of responses has another encoding ([`Changed`]);
//! - the log has a new command, `Command::SkipTokens`;
//! - each grant takes every second token (`src/state_machine/grant.rs`).
//!
//! A thread is part of a program that knows this version, or of one that doesn't.

use std::cell::Cell;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

use super::version::{self, FORMAT_VERSION};

/// The artificial version.
pub(crate) const ARTIFICIAL_VERSION: u8 = FORMAT_VERSION + 1;

thread_local! {
    static NEWEST_VERSION: Cell<u8> = const { Cell::new(FORMAT_VERSION) };
}

/// The newest format version that the program of this thread knows.
pub(crate) fn newest_version() -> u8 {
    NEWEST_VERSION.get()
}

/// Makes this thread part of a program that knows this version.
pub(crate) fn set_newest_version(version: u8) {
    NEWEST_VERSION.set(version);
}

/// The same, until the guard is dropped.
#[cfg(any(test, feature = "chaos"))]
pub(crate) fn enter_program(newest_version: u8) -> ProgramGuard {
    ProgramGuard { outer: NEWEST_VERSION.replace(newest_version) }
}

/// The guard of [`enter_program`].
#[cfg(any(test, feature = "chaos"))]
pub(crate) struct ProgramGuard {
    outer: u8,
}

#[cfg(any(test, feature = "chaos"))]
impl Drop for ProgramGuard {
    fn drop(&mut self) {
        set_newest_version(self.outer);
    }
}

/// A field whose encoding is different from the artificial version on: a mark comes first.
pub(crate) struct Changed;

const MARK: u8 = 0xc5;

impl Changed {
    pub(crate) fn serialize<T: Serialize, S: Serializer>(
        value: &T,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        match version::present_version() {
            ..ARTIFICIAL_VERSION => value.serialize(serializer),
            _ => (MARK, value).serialize(serializer),
        }
    }

    pub(crate) fn deserialize<'de, T, D>(deserializer: D) -> Result<T, D::Error>
    where
        T: Deserialize<'de>,
        D: Deserializer<'de>,
    {
        match version::present_version() {
            ..ARTIFICIAL_VERSION => T::deserialize(deserializer),
            _ => match <(u8, T)>::deserialize(deserializer)? {
                (MARK, value) => Ok(value),
                (other, _) => Err(D::Error::custom(format!("the mark is {other:#x}"))),
            },
        }
    }
}
