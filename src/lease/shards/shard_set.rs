//! [`ShardSet`]: indexes of shards, and their spelling in metadata.

use std::collections::BTreeSet;

use crate::types::limits::SHARDS_MAX;

pub(super) type ShardSet = BTreeSet<u32>;

/// Each digit of a bitmap stands for six shards, the first one in its lowest bit.
const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
const BITMAP_MARK: char = '#';
/// The longest text of [`encode`].
pub(super) const ENCODED_BYTES_MAX: usize = 1 + (SHARDS_MAX as usize).div_ceil(6);
/// A log message lists at most this many ranges.
const LOGGED_RANGES_MAX: usize = 20;

fn ranges(shards: &ShardSet) -> Vec<String> {
    let sorted = Vec::from_iter(shards.iter().copied());
    let runs = sorted.chunk_by(|shard, next| shard + 1 == *next);
    runs.map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    })
    .collect()
}

/// For a log message.
pub(super) fn describe(shards: &ShardSet) -> String {
    let mut ranges = ranges(shards);
    if ranges.len() > LOGGED_RANGES_MAX {
        ranges.truncate(LOGGED_RANGES_MAX);
        ranges.push(format!("… ({} in all)", shards.len()));
    }
    ranges.join(",")
}

/// Ranges such as `3,7-9`. If they are too long, a bitmap, which fits for any shards.
pub(super) fn encode(shards: &ShardSet) -> String {
    let ranges = ranges(shards).join(",");
    if ranges.len() <= ENCODED_BYTES_MAX {
        return ranges;
    }
    let mut bits = vec![0_usize; ENCODED_BYTES_MAX - 1];
    shards.iter().for_each(|shard| bits[*shard as usize / 6] |= 1 << (shard % 6));
    std::iter::once(BITMAP_MARK).chain(bits.into_iter().map(|bits| char::from(DIGITS[bits]))).collect()
}

/// `None` unless the text is one of [`encode`], with shards below the count.
pub(super) fn decode(text: &str, count: u32) -> Option<ShardSet> {
    let (mut shards, count) = (ShardSet::new(), count.min(SHARDS_MAX));
    if let Some(bitmap) = text.strip_prefix(BITMAP_MARK) {
        for (first, digit) in (0..).step_by(6).zip(bitmap.bytes()) {
            let bits = DIGITS.iter().position(|other| *other == digit)?;
            shards.extend((0..6).filter(|bit| bits & (1 << bit) != 0).map(|bit| first + bit));
        }
        return shards.last().is_none_or(|last| *last < count).then_some(shards);
    }
    for range in text.split_terminator(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (first, last): (u32, u32) = (first.parse().ok()?, last.parse().ok()?);
        if last >= count || shards.last().is_some_and(|before| *before >= first) {
            return None;
        }
        shards.extend(first..=last);
    }
    Some(shards)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_shards_fit_and_are_read_back() {
        let few = ShardSet::from([3, 7, 8, 9]);
        let every_third = ShardSet::from_iter((0..SHARDS_MAX).step_by(3));
        assert_eq!(encode(&few), "3,7-9");
        assert!(encode(&every_third).starts_with("#JJJ"));
        assert!(describe(&every_third).ends_with(",57,… (5462 in all)"));
        for shards in [ShardSet::new(), few, every_third, (0..SHARDS_MAX).collect()] {
            let text = encode(&shards);
            assert!(text.len() <= ENCODED_BYTES_MAX);
            assert_eq!(decode(&text, SHARDS_MAX), Some(shards));
        }
    }

    #[test]
    fn text_of_another_program_is_refused() {
        for text in ["8", "0-4294967295", "1-3,2", "a", "1,,2", "#AE", "#!"] {
            assert_eq!(decode(text, 8), None, "{text}");
        }
    }
}
