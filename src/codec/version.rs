//! Format versions: how releases read each other's messages and files.
//!
//! One number stands for everything that two programs must agree on: the encoding of messages and files, and the
//! rules of the state machine. A value is encoded in the version that its reader knows:
//!
//! - Requests and responses in the newest version that both sides know ([`encode_for`](super::encode_for)). A field
//!   that an older reader lacks is left out.
//! - Everything that is replicated or stored in the oldest version that has all of its data
//!   ([`encode`](super::encode)), so that nothing is ever left out. The commands that share a log entry have at least
//!   the version of the cluster, because that may be [shorter](super::delta).
//!
//! A new field of replicated or stored data is only used when the cluster has its version: when all members know it
//! ([`LeaseTable::version`](crate::state_machine::LeaseTable::version)). So until then, every member can go back to the
//! release before.
//!
//! Rejected: storing the log in the version that the cluster uses. A follower stores entries that come after the change of the
//! version before it has applied that change, and would lose their new fields.
//!
//! # Changing a format
//!
//! 1. If `FORMAT_VERSION` is still that of the last release, increase it, and mention it in the changelog.
//!    `OLDEST_FORMAT_VERSION` stays 1. Versions 2 and 3 belong to builds before 0.1.0, and are never used again. The handshake
//!    has its own minimum, the version of the last release.
//! 2. Add a field with `#[serde(with = "Since::<8>")]`, where 8 is the new version, or append a variant. The default of the
//!    field must mean what the old release does. Don't change or remove anything: add a new field instead.
//! 3. Use a new field of stored data, a new variant, a new rule or a new limit only where `LeaseTable::version()` is at least
//!    that version. New fields of requests and responses need no check, because an older receiver doesn't get them. If a
//!    request would mean something else without the field, list it in `Request::version_min`. A client may stay older than
//!    the cluster, so a response with a new variant needs `Caller::version`.
//! 4. Write a golden file for the new value: `LEASEHOLD_WRITE_GOLDEN=1 cargo test --lib golden`. The old files must stay as
//!    they are.
//! 5. Add the change to `tests/integration/cluster/mixed_releases.rs`, which runs both releases in one cluster.
//!    `src/codec/tests/artificial_version.rs` has an example of each kind of change.

use std::{cell::Cell, ops::RangeInclusive};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The newest format version that this release knows.
pub(crate) const FORMAT_VERSION: u8 = 8;
/// The version of release 0.1.0. Every later release supports it.
pub(crate) const OLDEST_FORMAT_VERSION: u8 = 1;
/// The versions of programs before release 0.1.0. They have another encoding, and no later release speaks them.
const RETIRED_VERSIONS: RangeInclusive<u8> = 2..=3;

/// Whether this is a version of a program before release 0.1.0.
pub(crate) fn is_retired(version: u8) -> bool {
    RETIRED_VERSIONS.contains(&version)
}

/// The newest format version that this program knows.
#[cfg(not(feature = "test-support"))]
pub(crate) const fn newest_version() -> u8 {
    FORMAT_VERSION
}
#[cfg(feature = "test-support")]
pub(crate) use super::artificial_version::newest_version;

/// Whether this program can read this version.
pub(crate) fn is_supported(version: u8) -> bool {
    (OLDEST_FORMAT_VERSION..=newest_version()).contains(&version) && !is_retired(version)
}

/// An agent's program knows only older format versions than the cluster uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster uses format version {cluster}, and the program of this agent knows only version {known}; start the agent with the release that the other agents have"
)]
pub(crate) struct OutdatedProgram {
    pub(crate) cluster: u8,
    pub(crate) known: u8,
}

impl OutdatedProgram {
    /// Checks whether a program that knows versions up to `known` can be a member of this cluster.
    pub(crate) fn check(cluster: u8, known: u8) -> Result<(), Self> {
        if known < cluster { Err(Self { cluster, known }) } else { Ok(()) }
    }
}

/// The value that is being encoded or decoded on this thread.
#[derive(Clone, Copy)]
struct Coding {
    version: u8,
    /// The oldest version that has all of its data so far.
    complete_since: u8,
}

thread_local! {
    /// Other encodings, such as JSON, have all fields.
    static CODING: Cell<Coding> = const { Cell::new(Coding { version: u8::MAX, complete_since: 0 }) };
}

/// The version in which a value is being encoded or decoded on this thread.
pub(super) fn present_version() -> u8 {
    CODING.get().version
}

/// Calls a function that encodes or decodes a value in this version. Also returns the oldest version that has all data
/// of the encoded value.
pub(super) fn in_version<T>(version: u8, code: impl FnOnce() -> T) -> (T, u8) {
    let outer = CODING.replace(Coding { version, complete_since: OLDEST_FORMAT_VERSION });
    let result = code();
    (result, CODING.replace(outer).complete_since)
}

/// Marks a field that older versions than this one lack: `#[serde(with = "Since::<4>")]`. They read and write it as its
/// default.
pub(crate) struct Since<const VERSION: u8>;

impl<const VERSION: u8> Since<VERSION> {
    pub(crate) fn serialize<T, S>(value: &T, serializer: S) -> Result<S::Ok, S::Error>
    where
        T: Serialize + Default + PartialEq,
        S: Serializer,
    {
        let coding = CODING.get();
        if coding.version >= VERSION {
            return value.serialize(serializer);
        }
        if *value != T::default() {
            CODING.set(Coding { complete_since: coding.complete_since.max(VERSION), ..coding });
        }
        // This takes no bytes.
        serializer.serialize_unit()
    }

    pub(crate) fn deserialize<'de, T, D>(deserializer: D) -> Result<T, D::Error>
    where
        T: Deserialize<'de> + Default,
        D: Deserializer<'de>,
    {
        if CODING.get().version >= VERSION { T::deserialize(deserializer) } else { Ok(T::default()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{CodecError, artificial_version::enter_program, decode, encode, encode_for};

    /// A value that got a field in version 4.
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    struct Extended {
        first: u8,
        #[serde(with = "Since::<4>")]
        added: Option<String>,
        last: u8,
    }

    fn value(added: Option<&str>) -> Extended {
        Extended { first: 7, added: added.map(str::to_owned), last: 9 }
    }

    #[test]
    fn stored_value_has_the_oldest_version_that_has_all_of_its_data() {
        assert_eq!(encode(&value(None)), [1, 7, 9]);
        assert_eq!(encode(&value(Some("x"))), [4, 7, 1, 1, b'x', 9]);
        for value in [value(None), value(Some("x"))] {
            assert_eq!(decode(&encode(&value)), Ok(value));
        }
        let several = vec![value(Some("x")), value(None)];
        assert_eq!(decode(&encode(&several)), Ok(several));
    }

    #[test]
    fn stored_value_keeps_a_new_field_inside_an_older_one() {
        #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
        struct Inner(#[serde(with = "Since::<6>")] u8);
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Outer(#[serde(with = "Since::<4>")] Inner);

        assert_eq!(encode(&Outer(Inner(9))), [6, 9]);
    }

    #[test]
    fn older_program_reads_what_does_not_need_the_newer_version() {
        let [old, new] = [None, Some("x")].map(|added| encode(&value(added)));
        let _older_program = enter_program(1);
        assert_eq!(decode(&old), Ok(value(None)));
        assert_eq!(decode::<Extended>(&new), Err(CodecError::Version { found: 4 }));
    }

    #[test]
    fn message_for_an_older_program_lacks_the_new_field() {
        let message = encode_for(1, &value(Some("x")));
        assert_eq!(decode(&encode_for(4, &value(None))), Ok(value(None)));
        let _older_program = enter_program(1);
        assert_eq!(decode(&message), Ok(value(None)));
    }

    #[test]
    fn versions_before_the_first_release_are_refused() {
        for found in [2, 3] {
            let error = decode::<Extended>(&[found, 7, 9]).unwrap_err();
            assert_eq!(error, CodecError::Version { found });
            assert!(error.to_string().contains("older than release 0.1.0"), "{error}");
        }
    }

    #[test]
    fn other_encodings_have_all_fields() {
        let json = serde_json::to_string(&value(Some("x"))).unwrap();
        assert_eq!(json, r#"{"first":7,"added":"x","last":9}"#);
        assert_eq!(serde_json::from_str::<Extended>(&json).unwrap(), value(Some("x")));
    }
}
