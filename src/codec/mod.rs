//! Encodes everything that is stored or sent, with bincode and serde.
//!
//! Only this file uses bincode, so another encoding would change one file. (bincode is unmaintained: see
//! `SECURITY.md`.) Encoded values begin with their format version (`version.rs`), and a reader refuses versions that it
//! doesn't support. Decoding is bounded: it reads at most [`DECODED_BYTES_MAX`] bytes, doesn't allocate memory for
//! missing bytes (`bounded.rs`), and refuses extra bytes.
//!
//! Variants and fields are encoded by position. So variants are only appended, never moved or removed, and a
//! new field says [`Since`] which version it exists. The golden files in `tests/golden` check both.

#[cfg(feature = "test-support")]
#[path = "tests/artificial_version.rs"]
pub(crate) mod artificial_version;
mod bounded;
pub(crate) mod delta;
mod version;

use std::marker::PhantomData;

use bincode::{
    config::{Configuration, Limit, LittleEndian, Varint},
    enc::write::Writer,
    error::EncodeError,
};
use serde::{Serialize, de::DeserializeOwned};

use self::bounded::Bounded;
#[cfg(feature = "test-support")]
pub(crate) use self::version::FORMAT_VERSION;
pub(crate) use self::version::{
    OLDEST_FORMAT_VERSION, OutdatedProgram, Since, is_retired, is_supported, newest_version,
};
use crate::types::{Diagnose, Diagnostic, limits::DECODED_BYTES_MAX, text};

/// Why bytes can't be decoded.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum CodecError {
    /// Another version of the program wrote the bytes, in a format that this one doesn't know.
    Version {
        /// The version in the bytes.
        found: u8,
    },
    /// The bytes are not an encoded value of the expected type.
    Malformed {
        /// The expected type.
        what: &'static str,
        /// The decoder's error.
        detail: String,
    },
}

impl Diagnose for CodecError {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Version { found } => text!["the format version is {found}, ", version_advice(*found)],
            Self::Malformed { what, detail } => text!["malformed {what}"].because(detail),
        }
    }
}

fn version_advice(found: u8) -> Diagnostic {
    if is_retired(found) {
        return text!["of a program that is older than release 0.1.0"].help("upgrade that program");
    }
    let newest = newest_version();
    text!["and this program reads versions {OLDEST_FORMAT_VERSION} to {newest}"]
        .help("use the version of the program that wrote the data, or upgrade this one")
}

/// Most requests and entries fit, so a buffer of this size rarely has to grow.
const USUAL_BYTES: usize = 128;

const CONFIG: Configuration<LittleEndian, Varint, Limit<DECODED_BYTES_MAX>> =
    bincode::config::standard().with_limit::<DECODED_BYTES_MAX>();

/// Encodes a value that is stored or replicated, in the oldest version that has all of its data.
///
/// This can only fail if a `Serialize` implementation fails, and none of this crate does. If one did, the
/// result would be the version alone, which every decoder refuses.
pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(USUAL_BYTES);
    encode_into(value, &mut bytes);
    bytes
}

/// The same as [`encode`], at the end of a buffer.
pub(crate) fn encode_into<T: Serialize>(value: &T, bytes: &mut Vec<u8>) {
    encode_at_least_in(OLDEST_FORMAT_VERSION, value, bytes);
}

/// The same as [`encode_into`], for a value whose readers all know this version.
pub(crate) fn encode_at_least_in<T: Serialize>(mut version: u8, value: &T, bytes: &mut Vec<u8>) {
    let start = bytes.len();

    // A field that a version lacks may contain an even newer one, which shows only in the next round.
    while let complete_since = encode_in(version, value, bytes)
        && complete_since > version
    {
        bytes.truncate(start);
        version = complete_since;
    }
}

/// Encodes a request or a response in this version, without the fields that it lacks.
pub(crate) fn encode_for<T: Serialize>(version: u8, value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(USUAL_BYTES);
    encode_in(version, value, &mut bytes);
    bytes
}

/// Appends the value. Returns the oldest version that has all of its data.
fn encode_in<T: Serialize>(version: u8, value: &T, bytes: &mut Vec<u8>) -> u8 {
    bytes.push(version);
    let start = bytes.len();
    let encode = || bincode::serde::encode_into_writer(value, Appender(bytes), bincode::config::standard());
    let (encoded, complete_since) = version::in_version(version, encode);
    if let Err(error) = encoded {
        tracing::error!(type_name = std::any::type_name::<T>(), %error, "could not encode a value");
        bytes.truncate(start);
    }
    complete_since
}

/// Writes to the end of a vector. bincode's adapter for `io::Write` takes twice as long for each number.
struct Appender<'a>(&'a mut Vec<u8>);

impl Writer for Appender<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

/// Decodes a value that [`encode`] or [`encode_for`] wrote.
///
/// # Errors
/// [`CodecError`] for an unsupported format version, for a malformed or too large value, and for extra bytes.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    decode_with_version(bytes).map(|(value, _)| value)
}

/// The same as [`decode`], and also returns the version that the value is encoded in.
pub(crate) fn decode_with_version<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, u8), CodecError> {
    let what = std::any::type_name::<T>();
    let malformed = |detail: String| CodecError::Malformed { what, detail };
    let Some((&version, body)) = bytes.split_first() else {
        return Err(malformed("there are no bytes".to_owned()));
    };
    if !is_supported(version) {
        return Err(CodecError::Version { found: version });
    }
    let seed = Bounded { inner: PhantomData::<T>, bytes: body.len() };
    let (decoded, _) =
        version::in_version(version, || bincode::serde::seed_decode_from_slice(seed, body, CONFIG));
    let (value, read) = decoded.map_err(|error| malformed(error.to_string()))?;
    if read != body.len() {
        return Err(malformed(format!("there are {} extra bytes", body.len() - read)));
    }
    Ok((value, version))
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, sync::Arc};

    use bytes::Bytes;

    use super::*;

    #[test]
    fn encoded_value_is_decoded() {
        let value = (7u64, "x".to_owned(), vec![1u8, 2, 3]);
        assert_eq!(decode::<(u64, String, Vec<u8>)>(&encode(&value)), Ok(value));
    }

    #[test]
    fn other_versions_and_extra_bytes_are_refused() {
        let mut bytes = encode(&7u64);
        bytes.push(0);
        assert!(matches!(decode::<u64>(&bytes), Err(CodecError::Malformed { .. })));
        bytes[0] = FORMAT_VERSION + 1;
        assert_eq!(decode::<u64>(&bytes), Err(CodecError::Version { found: FORMAT_VERSION + 1 }));
        assert!(decode::<u64>(&[]).is_err());
    }

    /// `tests/fuzz_corpora.rs` checks that decoding allocates nothing for the missing bytes.
    #[test]
    fn wrong_length_is_refused() {
        for length in [1u64 << 20, 1 << 25, 1 << 40, 1 << 63] {
            let bytes = [&[FORMAT_VERSION, 253][..], &length.to_le_bytes(), &[1]].concat();
            assert!(decode::<Vec<u64>>(&bytes).is_err());
            assert!(decode::<String>(&bytes).is_err());
            assert!(decode::<Bytes>(&bytes).is_err());
            assert!(decode::<Arc<str>>(&bytes).is_err());
            assert!(decode::<BTreeMap<u64, String>>(&bytes).is_err());
            // The same inside another value.
            let inner = [&[FORMAT_VERSION, 1][..], &bytes[1..]].concat();
            assert!(decode::<Vec<Vec<String>>>(&inner).is_err());
            assert!(decode::<Option<Bytes>>(&inner).is_err());
            assert!(decode::<BTreeMap<u8, BTreeMap<u8, String>>>(&inner).is_err());
        }
    }

    #[test]
    fn all_kinds_of_types_are_decoded() {
        #[derive(Debug, PartialEq, Serialize, serde::Deserialize)]
        enum Shape {
            Unit,
            One(Bytes),
            Two(Option<i16>, Option<()>),
            Named { c: char, text: Arc<str>, map: BTreeMap<String, Vec<Bytes>> },
        }
        #[derive(Debug, PartialEq, Serialize, serde::Deserialize)]
        struct Whole(Shape, (bool, f64), Box<[Shape]>, std::marker::PhantomData<()>);
        let map = BTreeMap::from([("a".to_owned(), vec![Bytes::from_static(b"b"), Bytes::new()])]);
        let named = Shape::Named { c: 'é', text: "text".into(), map };
        let parts = [Shape::One(Bytes::from_static(b"x")), Shape::Two(Some(-7), None), named];
        let value = Whole(Shape::Unit, (true, 0.5), parts.into(), std::marker::PhantomData);
        assert_eq!(decode(&encode(&value)), Ok(value));
        let bad_text = [FORMAT_VERSION, 1, 0xff];
        assert!(matches!(decode::<String>(&bad_text), Err(CodecError::Malformed { .. })));
    }
}
