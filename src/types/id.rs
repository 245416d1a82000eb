//! The ids of leases, clusters and nodes.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::types::{Diagnose, Diagnostic, text};

/// A text that is not an id.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.diagnostic())]
pub struct IdError {
    /// How many characters the text has.
    pub found: usize,
}

impl Diagnose for IdError {
    fn diagnostic(&self) -> Diagnostic {
        let Self { found } = self;
        text!["not an id"].because(text!["expected 32 hexadecimal digits, found {found} characters"])
    }
}

fn parse_hex(text: &str) -> Result<u128, IdError> {
    let err = || IdError { found: text.chars().count() };
    if text.len() != 32 || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
        return Err(err());
    }
    u128::from_str_radix(text, 16).map_err(|_| err())
}

/// The last 16 bits of the id of a [guard](LeaseId::is_guard). They are so many because older releases drew them at random.
const GUARD_MARK: u16 = 0x9a4d;

/// Identifies one acquisition of a lease: 128 bits, of which at least 111 are random.
///
/// The requester draws a new id for each acquisition, and keeps it for retries. The id is a secret, because
/// everyone who knows it can release the lease. So `Debug` and `Display` show only its first 8 hexadecimal
/// digits, and [`reveal`](Self::reveal) shows all of it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId {
    // Two halves instead of a `u128`, whose alignment of 16 bytes would make most structs with an id 8 bytes
    // larger. Order and encoding are those of the `u128`.
    high: u64,
    low: u64,
}

impl LeaseId {
    /// The id with these bits.
    #[must_use]
    pub const fn from_bits(bits: u128) -> Self {
        Self { high: (bits >> 64) as u64, low: bits as u64 }
    }

    /// The bits.
    #[must_use]
    pub const fn to_bits(self) -> u128 {
        (self.high as u128) << 64 | self.low as u128
    }

    /// The id with these bits, except for the one that says [`is_retry`](Self::is_retry).
    pub(crate) const fn of_attempt(bits: u128, is_retry: bool) -> Self {
        Self::from_bits(bits & (u128::MAX >> 1) | (is_retry as u128) << 127)
    }

    /// Whether it is of the kind that a requester draws after the cluster has found an acquire too old.
    pub(crate) const fn is_retry(self) -> bool {
        self.high >> 63 == 1
    }

    /// The same id, except for the bits that say [`is_guard`](Self::is_guard).
    pub(crate) const fn marked(self, is_guard: bool) -> Self {
        let low = if is_guard {
            self.low & !(u16::MAX as u64) | GUARD_MARK as u64
        } else {
            self.low ^ self.is_guard() as u64
        };
        Self { low, ..self }
    }

    /// Whether it belongs to a [`LeaseGuard`](crate::write_leases::LeaseGuard). Any process can use and renew such a lease, so the end of the process
    /// that acquired it proves nothing (rule L1).
    ///
    /// The mark is a part of the id, so members of every release store it.
    pub(crate) const fn is_guard(self) -> bool {
        self.low as u16 == GUARD_MARK
    }

    /// All 32 hexadecimal digits. Keep them out of logs.
    #[must_use]
    pub fn reveal(self) -> String {
        format!("{:032x}", self.to_bits())
    }
}

impl Serialize for LeaseId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_bits().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for LeaseId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        u128::deserialize(deserializer).map(Self::from_bits)
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}…", (self.high >> 32) as u32)
    }
}

impl fmt::Debug for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LeaseId({self})")
    }
}

impl FromStr for LeaseId {
    type Err = IdError;
    fn from_str(text: &str) -> Result<Self, IdError> {
        parse_hex(text).map(Self::from_bits)
    }
}

/// Identifies a cluster.
///
/// The first 16 bits are the [`generation`](Self::generation). The others are drawn at random when the
/// cluster is created.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(u128);

/// The random bits, below those of the generation. The generation is a part of the id, so each check that
/// distinguishes clusters also distinguishes generations.
const RANDOM_BITS: u32 = 112;
/// The random bits that disaster recovery preserves. It replaces the 32 bits above them by new random bits.
const ORIGIN: u128 = u128::MAX >> 48;

impl ClusterId {
    /// The cluster of a client that has not found one yet. No agent has it.
    pub(crate) const NONE: Self = Self(0);

    /// The id with these bits.
    #[must_use]
    pub const fn from_bits(bits: u128) -> Self {
        Self(bits)
    }

    /// The bits.
    #[must_use]
    pub const fn to_bits(self) -> u128 {
        self.0
    }

    /// How often the cluster went through [disaster recovery](crate::disaster_recovery). Agents of different
    /// generations belong to different clusters.
    #[must_use]
    pub const fn generation(self) -> u16 {
        (self.0 >> RANDOM_BITS) as u16
    }

    /// The id of a new cluster, from random bits.
    pub(crate) const fn from_random(bits: u128) -> Self {
        Self(bits & (u128::MAX >> (u128::BITS - RANDOM_BITS)))
    }

    /// Whether both are generations of the same cluster.
    pub(crate) const fn has_same_origin(self, other: Self) -> bool {
        self.0 & ORIGIN == other.0 & ORIGIN
    }

    /// Whether both are generations of the same cluster, and this one is the earlier one.
    pub(crate) const fn is_earlier_generation(self, other: Self) -> bool {
        self.has_same_origin(other) && self.generation() < other.generation()
    }

    /// The next generation. `None` after the last one.
    ///
    /// Two recoveries that start from copies of the same directory create different clusters, because their
    /// random bits differ.
    pub(crate) const fn next_generation(self, random: u32) -> Option<Self> {
        match self.generation().checked_add(1) {
            Some(generation) => {
                let new = (generation as u128) << RANDOM_BITS | (random as u128) << ORIGIN.count_ones();
                Some(Self(new | self.0 & ORIGIN))
            }
            None => None,
        }
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterId({self})")
    }
}

impl FromStr for ClusterId {
    type Err = IdError;
    fn from_str(text: &str) -> Result<Self, IdError> {
        parse_hex(text).map(Self)
    }
}

/// Identifies an agent or a client: 64 random bits. An agent keeps them in its data directory.
///
/// Without a data directory, an agent draws a new id at each start.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct NodeId(u64);

impl NodeId {
    /// The id with these bits.
    #[must_use]
    pub const fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    /// The bits.
    #[must_use]
    pub const fn to_bits(self) -> u64 {
        self.0
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeId({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_lease_id_shows_only_8_digits() {
        let id = LeaseId::from_bits(0x0123_4567_89ab_cdef_0123_4567_89ab_cdef);
        assert_eq!(format!("{id} {id:?}"), "01234567… LeaseId(01234567…)");
        assert_eq!(id.reveal().parse(), Ok(id));
    }

    #[test]
    fn lease_id_has_the_order_and_encoding_of_a_u128() {
        let bits = [0, 1, u128::from(u64::MAX), 1 << 64, (1 << 64) + 1, u128::MAX];
        assert!(bits.map(LeaseId::from_bits).is_sorted());
        for bits in bits {
            let id = LeaseId::from_bits(bits);
            assert_eq!(id.to_bits(), bits);
            assert_eq!(crate::codec::encode(&id), crate::codec::encode(&bits));
        }
        assert_eq!(align_of::<LeaseId>(), 8);
    }

    #[test]
    fn only_the_id_of_a_guard_has_its_mark_whatever_bits_were_drawn() {
        for bits in [0, u128::from(GUARD_MARK), u128::MAX] {
            for (is_retry, is_guard) in [(false, false), (false, true), (true, false), (true, true)] {
                let id = LeaseId::of_attempt(bits, is_retry).marked(is_guard);
                assert_eq!((id.is_retry(), id.is_guard()), (is_retry, is_guard), "{bits:x}");
            }
        }
        // Stored leases have this mark.
        assert!(LeaseId::from_bits(0).marked(true).reveal().ends_with("09a4d"));
    }

    #[test]
    fn next_generation_is_another_id_with_the_same_origin() {
        let first = ClusterId::from_random(u128::MAX);
        assert_eq!((first.generation(), first.to_string().len()), (0, 32));
        assert!(first.to_string().starts_with("0000f"), "{first}");
        let next = first.next_generation(5).unwrap();
        assert_eq!((next.generation(), next == first), (1, false));
        assert!(next.has_same_origin(first) && next.to_string().starts_with("000100000005f"), "{next}");
        assert!(!next.has_same_origin(ClusterId::from_random(7)));
        assert_eq!(ClusterId::from_bits(u128::MAX).next_generation(5), None);
    }

    #[test]
    fn id_must_have_32_hexadecimal_digits() {
        assert_eq!("+123".parse::<LeaseId>(), Err(IdError { found: 4 }));
        assert!(format!("+{}", "0".repeat(31)).parse::<LeaseId>().is_err());
    }
}
