//! Reads integers as JSON Schema defines them: `5000.0` and `5e3` are integers, and there is no largest one.

use std::{fmt, num::IntErrorKind};

use serde::{
    Deserialize, Deserializer,
    de::{Error, Unexpected, Visitor},
};

/// An integer in a body that is not negative. One that is too large for 64 bits counts as the largest that fits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct WholeNumber(pub(super) u64);

impl<'de> Deserialize<'de> for WholeNumber {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let number = deserializer.deserialize_any(IntegerVisitor)?;
        if number < 0 {
            return Err(D::Error::custom(format!("{number} is negative; expected 0 or more")));
        }
        Ok(Self(u64::try_from(number).unwrap_or(u64::MAX)))
    }
}

/// An integer in a body that may be negative.
pub(super) struct SignedNumber(pub(super) i32);

impl<'de> Deserialize<'de> for SignedNumber {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let number = deserializer.deserialize_any(IntegerVisitor)?;
        let out_of_range =
            |_| D::Error::custom(format!("{number} is not between {} and {}", i32::MIN, i32::MAX));
        i32::try_from(number).map(Self).map_err(out_of_range)
    }
}

/// Reads the same as [`WholeNumber`] in a query, where it consists of digits.
pub(super) fn in_query<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    let text = String::deserialize(deserializer)?;
    let invalid = || D::Error::invalid_value(Unexpected::Str(&text), &"a whole number, 0 or more");
    parse(&text).map(Some).ok_or_else(invalid)
}

/// Reads digits. A number that is too large for 64 bits counts as the largest that fits.
pub(super) fn parse(text: &str) -> Option<u64> {
    // An overflow is reported before a later character is examined.
    let is_digits = || text.strip_prefix('+').unwrap_or(text).bytes().all(|byte| byte.is_ascii_digit());
    match text.parse() {
        Ok(number) => Some(number),
        Err(error) => (*error.kind() == IntErrorKind::PosOverflow && is_digits()).then_some(u64::MAX),
    }
}

struct IntegerVisitor;

impl Visitor<'_> for IntegerVisitor {
    type Value = i128;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a whole number")
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<i128, E> {
        Ok(number.into())
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<i128, E> {
        Ok(number.into())
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<i128, E> {
        // The cast saturates.
        if number.fract() == 0.0 {
            Ok(number as i128)
        } else {
            Err(E::invalid_value(Unexpected::Float(number), &self))
        }
    }
}
