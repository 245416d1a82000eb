//! Helpers for the fuzz targets (feature `test-support`).
//!
//! Each fuzz target is in the folder that it tests, in a file `fuzz.rs`. It is a function that must return
//! for all bytes, and asserts what must hold. The fuzzer in `fuzz/` calls the targets with new inputs,
//! `tests/fuzz_corpora.rs` with the saved ones.

use std::fmt::Debug;

use serde::{Serialize, de::DeserializeOwned};

use crate::codec;

/// Turns bytes into choices. After the end of the bytes, every choice is 0.
#[derive(Debug, Clone)]
pub(crate) struct Choices<'a>(&'a [u8]);

impl<'a> Choices<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        *first
    }

    /// A number below `count`.
    pub(crate) fn below(&mut self, count: usize) -> usize {
        usize::from(self.byte()) % count.max(1)
    }

    /// True in `of_256` of 256 cases.
    pub(crate) fn chance(&mut self, of_256: u8) -> bool {
        self.byte() < of_256
    }

    /// A number: often a small one, sometimes a very large one or any other.
    pub(crate) fn number(&mut self) -> u64 {
        match self.byte() {
            small @ 0..=239 => u64::from(small),
            240..=243 => u64::MAX - u64::from(self.byte()),
            244..=247 => 1 << (self.byte() % 64),
            _ => u64::from_le_bytes(std::array::from_fn(|_| self.byte())),
        }
    }

    /// The next `count` bytes, or fewer at the end.
    pub(crate) fn bytes(&mut self, count: usize) -> &'a [u8] {
        let (next, rest) = self.0.split_at(count.min(self.0.len()));
        self.0 = rest;
        next
    }

    /// The next bytes, after their number in two bytes.
    pub(crate) fn part(&mut self) -> &'a [u8] {
        let count = u16::from_le_bytes([self.byte(), self.byte()]);
        self.bytes(count.into())
    }

    /// All remaining bytes, as [parts](Self::part).
    pub(crate) fn parts(&mut self) -> Vec<&'a [u8]> {
        let mut parts = Vec::new();
        while !self.is_empty() {
            parts.push(self.part());
        }
        parts
    }

    /// All remaining bytes.
    pub(crate) fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }
}

/// Decodes these bytes, which begin with their format version. They are refused, or they are a value that is equal
/// after encoding and decoding it again.
pub(crate) fn check_round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(bytes: &[u8]) {
    if let Ok(value) = codec::decode::<T>(bytes) {
        for encoded in [codec::encode(&value), codec::encode_for(codec::FORMAT_VERSION, &value)] {
            assert_eq!(codec::decode(&encoded).as_ref(), Ok(&value), "the decoded value differs");
        }
    }
}

/// Appends the checksum of the bytes.
pub(crate) fn with_checksum(body: &[u8]) -> Vec<u8> {
    [body, &crc32fast::hash(body).to_le_bytes()].concat()
}
