//! Delta encoding of lists of commands: those that differ from an earlier one only in lease id and name are written as just these.
//!
//! A list is a sequence of [`Run`]s. Each has one whole item, and then the lease ids and the names of the like items that follow it.
//!
//! A small message must not expand into a large one. So the items that a list has as differences count against
//! [`EXPANDED_BYTES_MAX`]. Beyond that, the encoder writes whole items, and the decoder refuses differences.

use bytes::Bytes;
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{DeserializeOwned, Error as _},
};

use super::version::present_version;
use crate::types::{
    LeaseId, Name,
    limits::{ENTRY_BYTES_MAX, NAME_BYTES_MAX},
};

/// The format version from which lists have runs. Older ones have each item whole.
const DELTA_VERSION: u8 = 8;
/// The differences of one list stand for at most this many bytes.
const EXPANDED_BYTES_MAX: usize = ENTRY_BYTES_MAX;
/// A lease id, and the length of a name or 0. Both are little endian.
const RECORD_BYTES: usize = 16 + 2;
const _: () = assert!(NAME_BYTES_MAX <= u16::MAX as usize);

/// An item of a list with `#[serde(with = "codec::delta")]`.
pub(crate) trait Delta: Serialize + DeserializeOwned {
    /// Its lease id, and its name if it has one. `None` if it differs from `first` in anything else.
    fn difference_from(&self, first: &Self) -> Option<(LeaseId, Option<&Name>)>;

    /// The item with this [difference](Self::difference_from). `None` if no item can have it.
    fn patched(&self, lease_id: LeaseId, name: Option<Name>) -> Option<Self>;

    /// An upper bound for its encoded size.
    fn bytes_max(&self) -> usize;
}

/// An item, and the differences of those that follow it. As a list of values, these would take twice as long to read.
#[derive(Serialize, Deserialize)]
struct Run<T> {
    first: T,
    /// [`RECORD_BYTES`] for each difference.
    records: Bytes,
    /// Their names, one after the other.
    names: String,
}

impl<T> Run<T> {
    fn new(first: T, differences: &[(LeaseId, Option<&Name>)]) -> Self {
        let mut records = Vec::with_capacity(differences.len() * RECORD_BYTES);
        let mut names = String::with_capacity(
            differences.iter().filter_map(|(_, name)| *name).map(|name| name.as_str().len()).sum(),
        );
        for (lease_id, name) in differences {
            let name = name.map_or("", Name::as_str);
            records.extend(lease_id.to_bits().to_le_bytes());
            records.extend((name.len() as u16).to_le_bytes());
            names.push_str(name);
        }
        Self { first, records: records.into(), names }
    }
}

impl<T: Delta> Run<T> {
    /// Appends its items, and adds the size of those that are differences to `expanded`.
    fn expand(self, items: &mut Vec<T>, expanded: &mut usize) -> Result<(), String> {
        let misfit = || "a difference doesn't fit the item before it".to_owned();
        let (records, []) = self.records.as_chunks::<RECORD_BYTES>() else { return Err(misfit()) };
        let mut names = self.names.as_str();

        let first = items.len();
        items.reserve(1 + records.len());
        items.push(self.first);

        for &[lease_id @ .., low, high] in records {
            let (name, rest) =
                names.split_at_checked(u16::from_le_bytes([low, high]).into()).ok_or_else(misfit)?;
            names = rest;
            let name = match name {
                "" => None,
                name => Some(Name::new(name).map_err(|error| error.to_string())?),
            };
            let lease_id = LeaseId::from_bits(u128::from_le_bytes(lease_id));
            let item = items[first].patched(lease_id, name).ok_or_else(misfit)?;

            *expanded += item.bytes_max();
            if *expanded > EXPANDED_BYTES_MAX {
                return Err(format!("its differences expand beyond {EXPANDED_BYTES_MAX} bytes"));
            }
            items.push(item);
        }
        if names.is_empty() { Ok(()) } else { Err(misfit()) }
    }
}

pub(crate) fn serialize<T: Delta, S: Serializer>(items: &[T], serializer: S) -> Result<S::Ok, S::Error> {
    if present_version() < DELTA_VERSION {
        return items.serialize(serializer);
    }

    let (mut runs, mut differences, mut expanded) = (Vec::new(), Vec::with_capacity(items.len()), 0);
    let mut rest = items;
    while let [first, others @ ..] = rest {
        differences.clear();
        differences.extend(others.iter().map_while(|item| {
            let difference = item.difference_from(first)?;
            expanded += item.bytes_max();
            (expanded <= EXPANDED_BYTES_MAX).then_some(difference)
        }));
        runs.push(Run::new(first, &differences));
        rest = &others[differences.len()..];
    }
    runs.serialize(serializer)
}

pub(crate) fn deserialize<'de, T: Delta, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    if present_version() < DELTA_VERSION {
        return Vec::deserialize(deserializer);
    }

    let (mut items, mut expanded) = (Vec::new(), 0);
    for run in Vec::<Run<T>>::deserialize(deserializer)? {
        run.expand(&mut items, &mut expanded).map_err(D::Error::custom)?;
    }
    Ok(items)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::codec::{decode, encode_for};

    /// Two of them are alike if they have the same text, and both or neither have a name.
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    struct Sample(String, LeaseId, Option<Name>);

    impl Delta for Sample {
        fn difference_from(&self, first: &Self) -> Option<(LeaseId, Option<&Name>)> {
            (self.0 == first.0 && self.2.is_some() == first.2.is_some()).then_some((self.1, self.2.as_ref()))
        }

        fn patched(&self, lease_id: LeaseId, name: Option<Name>) -> Option<Self> {
            (name.is_some() == self.2.is_some()).then(|| Self(self.0.clone(), lease_id, name))
        }

        fn bytes_max(&self) -> usize {
            self.0.len() + 4
        }
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct List(#[serde(with = "super")] Vec<Sample>);

    fn sample(len: usize, id: u128, name: Option<&str>) -> Sample {
        Sample("x".repeat(len), LeaseId::from_bits(id), name.map(|name| Name::new(name).unwrap()))
    }

    fn read(runs: &[Run<Sample>]) -> Result<usize, String> {
        let list = decode::<List>(&encode_for(DELTA_VERSION, &runs));
        list.map(|list| list.0.len()).map_err(|error| error.to_string())
    }

    proptest! {
        #[test]
        fn list_is_read_back_in_every_version_also_beyond_the_limit(
            items in prop::collection::vec(
                (prop::sample::select(vec![0, 9_000]), any::<u128>(), prop::option::of("[a ä\u{2028}]{1,3}")),
                0..60,
            ),
        ) {
            let items = Vec::from_iter(items.into_iter().map(|(len, id, name)| sample(len, id, name.as_deref())));
            let list = List(items.clone());

            prop_assert_eq!(encode_for(DELTA_VERSION - 1, &list), encode_for(DELTA_VERSION - 1, &items));
            for version in [DELTA_VERSION - 1, DELTA_VERSION] {
                prop_assert_eq!(&decode::<List>(&encode_for(version, &list)).unwrap(), &list);
            }
        }
    }

    #[test]
    fn differences_stay_within_the_limit() {
        let run = |differences| {
            Run::new(
                sample(EXPANDED_BYTES_MAX / 2 - 4, 0, None),
                &vec![(LeaseId::from_bits(1), None); differences],
            )
        };
        assert_eq!(read(&[run(2), run(0)]), Ok(4));
        assert!(read(&[run(1), run(2)]).unwrap_err().contains("expand"));
    }

    #[test]
    fn each_difference_needs_a_whole_record_and_a_valid_name() {
        let run = |records: Vec<u8>, names: &str| {
            read(&[Run { first: sample(0, 0, Some("a")), records: records.into(), names: names.into() }])
        };
        let record = |name_len| [&[1; 16][..], &[name_len, 0]].concat();

        assert_eq!(run([record(1), record(2)].concat(), "bä"), Ok(3));
        for (records, names, error) in [
            (vec![1; RECORD_BYTES - 1], "", "doesn't fit"),
            (record(0), "", "doesn't fit"),
            (record(2), "b", "doesn't fit"),
            (record(1), "bc", "doesn't fit"),
            (record(1), "ä", "doesn't fit"),
            (record(1), "\t", "control character"),
        ] {
            assert!(run(records, names).unwrap_err().contains(error), "{names:?}");
        }
    }
}
