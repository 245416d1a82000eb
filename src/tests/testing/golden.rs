//! Golden files: they contain the bytes of values that are stored or sent, and tests compare the present
//! encoding with them.
//!
//! A golden file is the hexadecimal text of a value's bytes, under `tests/golden/v<format version>/<name>.hex`, where
//! the version is the oldest that is supported. A change that moves a field or a variant fails the check: a program of
//! the release before could not read the value. `CONTRIBUTING.md` describes how to change a format.
//!
//! `LEASEHOLD_WRITE_GOLDEN=1 cargo test --lib golden` writes all files that are missing, and changes none that exists.
//!
//! Golden files are also the start for tests with damaged bytes ([`check_decoder`] and [`for_each_damaged`]). Bytes
//! that are almost right get further into a decoder than random ones.

use std::{
    collections::BTreeSet,
    fmt::Debug,
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
};

use proptest::{prelude::*, sample::Index};
use serde::{Serialize, de::DeserializeOwned};

use crate::codec;

/// Checks that the value is encoded as in the golden file, and that the file decodes to the value. Returns
/// the bytes of the file.
pub(crate) fn check<T: Serialize + DeserializeOwned + PartialEq + Debug>(name: &str, value: &T) -> Vec<u8> {
    check_at_least_in(codec::OLDEST_FORMAT_VERSION, name, value)
}

/// The same for a value that a later version encodes in another way.
pub(crate) fn check_at_least_in<T: Serialize + DeserializeOwned + PartialEq + Debug>(
    version: u8,
    name: &str,
    value: &T,
) -> Vec<u8> {
    let mut bytes = Vec::new();
    codec::encode_at_least_in(version, value, &mut bytes);
    // The first byte is the format version.
    let golden = check_file(&folder(bytes[0]).join(format!("{name}.hex")), &bytes);
    let decoded: T = codec::decode(&golden).unwrap_or_else(|error| panic!("golden file {name}: {error}"));
    assert_eq!(&decoded, value, "golden file {name} decodes to something else");
    golden
}

/// Checks that each variant of an enum is in one of these golden files.
///
/// The number of variants comes from the decoder's error for an impossible variant.
pub(crate) fn check_all_variants<T: DeserializeOwned>(goldens: &[Vec<u8>]) {
    let error = match codec::decode::<T>(&[codec::FORMAT_VERSION, 250]) {
        Ok(_) => panic!("this test assumes that no enum has 250 variants"),
        Err(error) => error.to_string(),
    };
    let digits = error.rsplit_once("0 <= i < ").map(|(_, rest)| rest.trim_end_matches(['"', ')']));
    let count: u8 = digits
        .and_then(|digits| digits.parse().ok())
        .unwrap_or_else(|| panic!("not an enum of several variants: {error}"));
    let covered: BTreeSet<u8> = goldens.iter().map(|golden| golden[1]).collect();
    let missing: Vec<u8> = (0..count).filter(|variant| !covered.contains(variant)).collect();
    assert!(
        missing.is_empty(),
        "variants of {} without a golden file: {missing:?}",
        std::any::type_name::<T>()
    );
}

/// Decodes damaged and arbitrary bytes. The decoder must not panic, and what it accepts must be equal after
/// encoding and decoding it again.
pub(crate) fn check_decoder<T: Serialize + DeserializeOwned + PartialEq + Debug>(goldens: &[Vec<u8>]) {
    for golden in goldens {
        for version in (0..=u8::MAX).filter(|version| !codec::is_supported(*version)) {
            let other = [&[version], &golden[1..]].concat();
            assert_eq!(codec::decode::<T>(&other), Err(codec::CodecError::Version { found: version }));
        }
        for length in 0..golden.len() {
            assert!(codec::decode::<T>(&golden[..length]).is_err(), "cut to {length} bytes");
        }
        assert!(codec::decode::<T>(&[&golden[..], &[0]].concat()).is_err(), "with an extra byte");
    }
    for_each_damaged(goldens, |bytes| {
        if let Ok(value) = codec::decode::<T>(bytes) {
            assert_eq!(codec::decode(&codec::encode(&value)), Ok(value));
        }
    });
}

/// Calls `check` with golden files in which one bit is flipped, some bytes are replaced, or the end is
/// different, and with arbitrary bytes.
pub(crate) fn for_each_damaged(goldens: &[Vec<u8>], check: impl Fn(&[u8])) {
    assert!(!goldens.is_empty());
    for golden in goldens {
        for bit in 0..golden.len() * 8 {
            let mut flipped = golden.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            check(&flipped);
        }
    }
    let any_bytes = || prop::collection::vec(any::<u8>(), 0..200);
    // Numbers at the edges of what a length or an index can be.
    let word = prop_oneof![
        any::<u8>().prop_map(|byte| vec![byte]),
        prop::sample::select(vec![
            vec![0],
            vec![250],
            vec![251, 0xff, 0xff],
            vec![252, 0xff, 0xff, 0xff, 0xff],
            [&[253][..], &[0xff; 8]].concat(),
            [&[254][..], &[0xff; 16]].concat(),
            vec![0xff; 8],
        ]),
    ];
    let golden = || prop::sample::select(goldens.to_vec());
    let replaced =
        (golden(), prop::collection::vec((any::<Index>(), word), 1..5)).prop_map(|(mut bytes, words)| {
            for (at, word) in words {
                let at = at.index(bytes.len());
                bytes.splice(at..=at, word);
            }
            bytes
        });
    let another_end = (golden(), any::<Index>(), any_bytes()).prop_map(|(mut bytes, at, end)| {
        bytes.truncate(at.index(bytes.len()) + 1);
        bytes.extend(end);
        bytes
    });
    let body = any_bytes().prop_map(|bytes| [&[codec::FORMAT_VERSION], &bytes[..]].concat());
    // Don't save failures to a file, because all types would share it. Write a test for each one instead.
    let config = ProptestConfig { failure_persistence: None, ..ProptestConfig::default() };
    let bytes = prop_oneof![4 => replaced, 3 => another_end, 2 => body, 1 => any_bytes()];
    proptest!(config, |(bytes in bytes)| check(&bytes));
}

/// Compares bytes with their golden file. Returns the bytes of the file.
pub(crate) fn check_bytes(name: &str, bytes: &[u8]) -> Vec<u8> {
    check_file(&folder(codec::OLDEST_FORMAT_VERSION).join(format!("{name}.hex")), bytes)
}

/// The same for a format with a version of its own. Its files are directly in `tests/golden`.
pub(crate) fn check_unversioned(name: &str, bytes: &[u8]) -> Vec<u8> {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    check_file(&folder.join(format!("{name}.hex")), bytes)
}

fn check_file(path: &Path, bytes: &[u8]) -> Vec<u8> {
    if !path.exists() && std::env::var_os("LEASEHOLD_WRITE_GOLDEN").is_some() {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, to_hex(bytes)).unwrap();
    }
    let text = fs::read_to_string(path).unwrap_or_else(|error| {
        panic!(
            "{}: {error}; `LEASEHOLD_WRITE_GOLDEN=1 cargo test --lib golden` writes missing golden files",
            path.display()
        )
    });
    let golden = from_hex(&text).unwrap_or_else(|| panic!("{} is not hexadecimal text", path.display()));
    assert_eq!(
        to_hex(bytes),
        to_hex(&golden),
        "{}: the encoding has changed, so the release before can't read it. Don't change this file: CONTRIBUTING.md \
         describes how to change a format",
        path.display()
    );
    golden
}

fn folder(version: u8) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("tests/golden/v{version}"))
}

#[test]
fn other_format_versions_are_refused() {
    let mut bytes = codec::encode(&7_u8);
    for found in [codec::OLDEST_FORMAT_VERSION - 1, codec::FORMAT_VERSION + 1] {
        bytes[0] = found;
        assert_eq!(codec::decode::<u8>(&bytes), Err(codec::CodecError::Version { found }));
    }
}

/// Writes 32 bytes per line.
fn to_hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for line in bytes.chunks(32) {
        for byte in line {
            write!(text, "{byte:02x}").unwrap();
        }
        text.push('\n');
    }
    text
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digits: Vec<u32> =
        text.chars().filter(|c| !c.is_whitespace()).map(|c| c.to_digit(16)).collect::<Option<_>>()?;
    digits.chunks(2).map(|pair| Some((pair[0] * 16 + pair.get(1)?) as u8)).collect()
}

#[test]
fn hexadecimal_text_is_read_back() {
    let bytes: Vec<u8> = (0..=255).collect();
    assert_eq!(from_hex(&to_hex(&bytes)), Some(bytes));
    assert_eq!((from_hex("abc"), from_hex("zz")), (None, None));
}
