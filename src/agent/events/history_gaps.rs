//! [`HistoryGaps`]: up to when events may be missing in the history.
//!
//! The history drops events when it is full, and never gets those that a snapshot has replaced. An answer for such a
//! period must say so, or it would claim that a job has not run.
//!
//! A busy name must not make the history of a quiet name look incomplete. So each group of names has its own time. A
//! time for each name would need unlimited memory.

use crate::rpc::Filter;

/// The number of groups of names.
pub(super) const NAME_GROUPS: u16 = 4_096;
/// Begins the record in the file of the history. No event begins so, and a release without this record skips it.
const RECORD_START: &[u8] = b"\xff\xff\xff\xffgaps";

/// See the module's documentation. All times are in milliseconds since 1970, and 0 means that nothing is missing.
#[derive(Debug, Default, PartialEq)]
pub(super) struct HistoryGaps {
    /// The latest missing event that may concern every name.
    of_all: i64,
    /// The latest missing event of each group. Empty until there is one.
    of_groups: Vec<i64>,
}

pub(super) fn hash_of(name: &[u8]) -> u32 {
    crc32fast::hash(name)
}

/// The group of the name with this hash.
pub(super) fn group_of(hash: u32) -> u16 {
    hash as u16 % NAME_GROUPS
}

impl HistoryGaps {
    /// Events of any name up to this time may be missing.
    pub(super) fn add_for_all(&mut self, unix_ms: i64) {
        self.of_all = self.of_all.max(unix_ms);
    }

    /// An event of a name in this group is missing.
    #[inline]
    pub(super) fn add(&mut self, group: u16, unix_ms: i64) {
        self.of_groups.resize(NAME_GROUPS.into(), 0);
        let latest = &mut self.of_groups[usize::from(group)];
        *latest = unix_ms.max(*latest);
    }

    /// Whether an event for this filter may be missing since this time.
    pub(super) fn has_gap(&self, filter: &Filter, since_unix_ms: i64) -> bool {
        let of_names = match filter {
            Filter::Name(name) => {
                self.of_groups.get(usize::from(group_of(hash_of(name.as_str().as_bytes()))))
            }
            Filter::Prefix(_) => self.of_groups.iter().max(),
        };
        let latest = self.of_all.max(of_names.copied().unwrap_or(0));
        latest > 0 && latest >= since_unix_ms
    }

    /// The record for the file: its start, and then each time in 8 bytes, little endian.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut record = RECORD_START.to_vec();
        for time in [self.of_all].iter().chain(&self.of_groups) {
            record.extend(time.to_le_bytes());
        }
        record
    }

    /// `None` if this is another kind of record.
    pub(super) fn decode(record: &[u8]) -> Option<Self> {
        let (times, _) = record.strip_prefix(RECORD_START)?.as_chunks();
        let mut times = times.iter().copied().map(i64::from_le_bytes);
        Some(Self { of_all: times.next()?, of_groups: times.collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::events::history_events;

    #[test]
    fn record_keeps_its_bytes_and_is_no_event() {
        let mut gaps = HistoryGaps::default();
        gaps.add_for_all(0x0102);
        assert_eq!(gaps.encode(), b"\xff\xff\xff\xffgaps\x02\x01\0\0\0\0\0\0");
        assert_eq!(group_of(hash_of(b"123456789")), 0x926);

        gaps.add(7, 5);
        let record = gaps.encode();
        assert_eq!(history_events::decode(&record), None);
        assert_eq!(HistoryGaps::decode(&record), Some(gaps));
    }
}
