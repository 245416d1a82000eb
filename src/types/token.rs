//! The fencing token.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The lower bits of a token, which count grants. The bits above them start as the creation time of the
/// cluster in milliseconds.
const GRANT_BITS: u32 = 20;
/// The significant bits of a floating-point number of double precision.
const DOUBLE_BITS: u32 = 53;

/// A fencing token: each grant in a cluster gets a larger one than all grants before it.
///
/// The tokens of a cluster start at its creation time (milliseconds since 1970) `<< 20`. So a new cluster
/// starts above all tokens of an older one, if the wall clocks of most of its founders show a later time, and
/// the older cluster granted fewer than 4 million leases per second on average. That number halves in 2039 and in
/// 2109. The 44 bits for the time last until the year 2527.
///
/// Tokens also grow if they are read as floating-point numbers of double precision, as JavaScript and Lua do. So they
/// are not consecutive. Such a reader may print other last digits. In JSON and other text formats, a token is a string.
/// Numbers are accepted too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(u64);

impl Token {
    /// The token with this value, as a protected resource has stored it.
    #[must_use]
    pub const fn new(value: u64) -> Self {
        Self(value)
    }

    /// The value, for a protected resource to store and compare.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }

    /// The tokens of a cluster that is created at this time are larger than this one.
    pub(crate) const fn floor_at(unix_ms: u64) -> Self {
        let ms_max = u64::MAX >> GRANT_BITS;
        Self((if unix_ms > ms_max { ms_max } else { unix_ms }) << GRANT_BITS)
    }

    /// The millisecond among whose tokens this one is.
    pub(crate) const fn unix_ms(self) -> u64 {
        self.0 >> GRANT_BITS
    }

    /// The token of the next grant: an integer that a double holds exactly. `None` after the largest one.
    pub(crate) fn next(self) -> Option<Self> {
        // A reader may round this token up, if it is from before format 7.
        let rounded = Self(self.0.checked_next_multiple_of(self.step())?);
        rounded.0.checked_add(rounded.step()).map(Self)
    }

    /// The token that about so many further grants reach.
    pub(crate) fn after_grants(self, count: u64) -> Self {
        Self(self.0.saturating_add(count.saturating_mul(self.step())))
    }

    /// The distance between two doubles of this size, and at least 1.
    fn step(self) -> u64 {
        let bits = u64::BITS - self.0.leading_zeros();
        1 << bits.saturating_sub(DOUBLE_BITS)
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl Serialize for Token {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            self.0.serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for Token {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        /// A token in a text format.
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "expected a token, as a string or a number")]
        enum Text {
            Number(u64),
            String(String),
        }
        if !deserializer.is_human_readable() {
            return u64::deserialize(deserializer).map(Self);
        }
        match Text::deserialize(deserializer)? {
            Text::Number(value) => Ok(Self(value)),
            Text::String(text) => text.parse().map(Self).map_err(serde::de::Error::custom),
        }
    }
}

impl From<Token> for u64 {
    fn from(token: Token) -> u64 {
        token.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first millisecond of 2027.
    const NOW_MS: u64 = 1_798_761_600_000;

    #[test]
    fn tokens_grow_as_doubles_also_after_a_token_that_no_double_holds() {
        let starts = [0, 1 << 53, 1 << 54, Token::floor_at(NOW_MS).get(), 1 << 61, 1 << 63];
        for last in starts.into_iter().flat_map(|start: u64| start.saturating_sub(2_100)..start + 2_100) {
            let next = Token::new(last).next().unwrap().get();
            assert!(next as f64 > last as f64 && next as f64 as u64 == next, "{next} after {last}");
            assert!(last >= 1 << 53 || next == last + 1, "{next} after {last}");
        }
    }

    #[test]
    fn four_million_grants_take_the_tokens_of_less_than_a_second() {
        let first = Token::floor_at(NOW_MS);
        let last = (0..4_000_000).fold(first, |token, _| token.next().unwrap());
        assert_eq!(last, first.after_grants(4_000_000));
        assert!(last < Token::floor_at(NOW_MS + 1_000));
    }

    #[test]
    fn tokens_of_a_later_cluster_are_larger() {
        let mut token = Token::floor_at(1_000);
        for _ in 0..1000 {
            token = token.next().unwrap();
        }
        assert!(token < Token::floor_at(1_001));
        assert_eq!(Token::new(u64::MAX).next(), None);
        assert_eq!(Token::floor_at(u64::MAX).get() >> GRANT_BITS, u64::MAX >> GRANT_BITS);
    }
}
