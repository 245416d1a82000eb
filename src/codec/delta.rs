//! Delta encoding of lists: an item that is much like the one before it is written as their difference.
//!
//! A small message must not expand into a large one. So the items that a list has as differences count against
//! [`EXPANDED_BYTES_MAX`]. Beyond that, the encoder writes whole items, and the decoder refuses differences.

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{DeserializeOwned, Error as _},
};

use super::version::present_version;
use crate::types::limits::ENTRY_BYTES_MAX;

/// The format version from which lists have differences. Older ones have each item whole, and without a tag.
const DELTA_VERSION: u8 = 8;
/// The differences of one list stand for at most this many bytes.
const EXPANDED_BYTES_MAX: usize = ENTRY_BYTES_MAX;

/// An item of a list with `#[serde(with = "codec::delta")]`.
pub(crate) trait Delta: Serialize + DeserializeOwned {
    type Difference: Serialize + DeserializeOwned;

    /// `None` if the two differ too much.
    fn difference_from(&self, previous: &Self) -> Option<Self::Difference>;

    /// The item whose [difference](Self::difference_from) from this one is given. `None` if no item can have it.
    fn patched(&self, difference: Self::Difference) -> Option<Self>;

    /// An upper bound for its encoded size.
    fn bytes_max(&self) -> usize;
}

#[derive(Serialize, Deserialize)]
enum Item<T, D> {
    Whole(T),
    Difference(D),
}

pub(crate) fn serialize<T: Delta, S: Serializer>(items: &[T], serializer: S) -> Result<S::Ok, S::Error> {
    if present_version() < DELTA_VERSION {
        return items.serialize(serializer);
    }

    let (mut previous, mut expanded) = (None, 0);
    serializer.collect_seq(items.iter().map(|item| {
        let difference = previous.replace(item).and_then(|previous| item.difference_from(previous));
        expanded += difference.as_ref().map_or(0, |_| item.bytes_max());
        match difference {
            Some(difference) if expanded <= EXPANDED_BYTES_MAX => Item::Difference(difference),
            _ => Item::Whole(item),
        }
    }))
}

pub(crate) fn deserialize<'de, T: Delta, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    if present_version() < DELTA_VERSION {
        return Vec::deserialize(deserializer);
    }

    let encoded = Vec::<Item<T, T::Difference>>::deserialize(deserializer)?;
    let (mut items, mut expanded) = (Vec::<T>::with_capacity(encoded.len()), 0);
    for item in encoded {
        let item = match item {
            Item::Whole(item) => item,
            Item::Difference(difference) => {
                let item = items.last().and_then(|previous| previous.patched(difference));
                let item =
                    item.ok_or_else(|| D::Error::custom("a difference doesn't fit the item before it"))?;
                expanded += item.bytes_max();
                item
            }
        };
        if expanded > EXPANDED_BYTES_MAX {
            return Err(D::Error::custom(format!(
                "its differences expand beyond {EXPANDED_BYTES_MAX} bytes"
            )));
        }
        items.push(item);
    }
    Ok(items)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::codec::{decode, encode_for};

    /// Two of them may differ in their numbers.
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    struct Sample(String, u8);

    impl Delta for Sample {
        type Difference = u8;

        fn difference_from(&self, previous: &Self) -> Option<u8> {
            (self.0 == previous.0).then_some(self.1)
        }

        fn patched(&self, number: u8) -> Option<Self> {
            Some(Self(self.0.clone(), number))
        }

        fn bytes_max(&self) -> usize {
            self.0.len() + 4
        }
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct List(#[serde(with = "super")] Vec<Sample>);

    proptest! {
        #[test]
        fn list_is_read_back_in_every_version_also_beyond_the_limit(
            items in prop::collection::vec((prop::sample::select(vec![0, 1, 4_000]), any::<u8>()), 0..40),
        ) {
            let items = Vec::from_iter(items.into_iter().map(|(len, number)| Sample("x".repeat(len), number)));
            let list = List(items.clone());

            prop_assert_eq!(encode_for(DELTA_VERSION - 1, &list), encode_for(DELTA_VERSION - 1, &items));
            for version in [DELTA_VERSION - 1, DELTA_VERSION] {
                prop_assert_eq!(&decode::<List>(&encode_for(version, &list)).unwrap(), &list);
            }
        }
    }

    #[test]
    fn differences_need_an_item_before_them_and_stay_within_the_limit() {
        let read = |items: &[Item<Sample, u8>]| decode::<List>(&encode_for(DELTA_VERSION, &items));
        let whole = || Item::Whole(Sample("x".repeat(EXPANDED_BYTES_MAX / 2 - 4), 0));
        let difference = || Item::Difference(1);

        assert_eq!(read(&[whole(), difference(), difference(), whole()]).unwrap().0.len(), 4);
        let too_large = read(&[whole(), difference(), whole(), difference(), difference()]);
        assert!(too_large.unwrap_err().to_string().contains("expand"));
        assert!(read(&[difference()]).unwrap_err().to_string().contains("doesn't fit"));
    }
}
