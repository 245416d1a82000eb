//! [`RecordQueue`]: encoded values, one after the other in large blocks.
//!
//! A busy agent adds and removes a hundred thousand log entries and events each second, and rarely reads an old one. As values they
//! would take more memory, and each would keep small allocations that are slow to free when they have left the processor's cache.
//!
//! So old log entries, the events for watches and the history stay in memory as bytes, in blocks that are used again.

use std::{collections::VecDeque, mem, ops::Range};

/// A larger record has a block of its own.
const BLOCK_BYTES: usize = 16 * 1024;
/// This many empty blocks are kept for new records. Otherwise the allocator would keep that memory, once for each thread.
const SPARE_BLOCKS_MAX: usize = 128;

/// A queue of records. Each has its bytes, and a header of the type `H` for what is needed without decoding them.
#[derive(Debug)]
pub(crate) struct RecordQueue<H> {
    records: VecDeque<Record<H>>,
    /// Each has at least one record.
    blocks: VecDeque<Vec<u8>>,
    /// The number of the first block. Numbers wrap around.
    first_block: u32,
    spare_blocks: Vec<Vec<u8>>,
}

/// It ends where the next record of its block starts, or with the block.
#[derive(Debug)]
struct Record<H> {
    header: H,
    block: u32,
    start: u32,
}

impl<H> Record<H> {
    fn bytes<'a>(&self, block: &'a [u8], next: Option<&Self>) -> &'a [u8] {
        let end =
            next.filter(|next| next.block == self.block).map_or(block.len(), |next| next.start as usize);
        &block[self.start as usize..end]
    }
}

impl<H> Default for RecordQueue<H> {
    fn default() -> Self {
        Self { records: VecDeque::new(), blocks: VecDeque::new(), first_block: 0, spare_blocks: Vec::new() }
    }
}

impl<H> RecordQueue<H> {
    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    /// The record with this many older ones.
    #[inline]
    pub(crate) fn get(&self, position: usize) -> Option<(&H, &[u8])> {
        let record = self.records.get(position)?;
        let block = &self.blocks[record.block.wrapping_sub(self.first_block) as usize];
        Some((&record.header, record.bytes(block, self.records.get(position + 1))))
    }

    /// The records at these positions, the oldest first.
    pub(crate) fn range(&self, positions: Range<usize>) -> impl DoubleEndedIterator<Item = (&H, &[u8])> {
        positions.filter_map(|position| self.get(position))
    }

    /// The headers alone, the oldest first. That is much quicker than [`Self::range`].
    pub(crate) fn headers(&self) -> impl DoubleEndedIterator<Item = &H> + ExactSizeIterator {
        self.records.iter().map(|record| &record.header)
    }

    /// The position of the first record that doesn't meet the condition. No later one may meet it.
    pub(crate) fn partition_point(&self, condition: impl Fn(&H) -> bool) -> usize {
        self.records.partition_point(|record| condition(&record.header))
    }

    pub(crate) fn push_back(&mut self, header: H, bytes: &[u8]) {
        self.push_joined(header, [bytes]);
    }

    /// Adds one record with the bytes of these parts.
    #[inline]
    pub(crate) fn push_joined<const N: usize>(&mut self, header: H, parts: [&[u8]; N]) {
        let (block, start) = self.store(parts);
        self.records.push_back(Record { header, block, start });
    }

    /// Appends the bytes of a record to the blocks. Returns the number of its block, and its start there.
    #[inline]
    fn store<const N: usize>(&mut self, parts: [&[u8]; N]) -> (u32, u32) {
        let len: usize = parts.iter().map(|part| part.len()).sum();
        let block = match self.blocks.back_mut().filter(|block| block.len() + len <= BLOCK_BYTES) {
            Some(block) => block,
            None => self.add_block(len),
        };

        let start = block.len() as u32;
        for part in parts {
            block.extend_from_slice(part);
        }

        (self.first_block.wrapping_add(self.blocks.len() as u32 - 1), start)
    }

    /// Adds an empty block with room for this many bytes.
    #[cold]
    fn add_block(&mut self, len: usize) -> &mut Vec<u8> {
        let spare = if len <= BLOCK_BYTES { self.spare_blocks.pop() } else { None };
        self.blocks.push_back_mut(spare.unwrap_or_else(|| Vec::with_capacity(len.max(BLOCK_BYTES))))
    }

    /// Removes this many of the oldest records. The queue must have them.
    pub(crate) fn remove_oldest(&mut self, count: usize) {
        self.records.drain(..count);
        while self.records.front().is_none_or(|oldest| oldest.block != self.first_block)
            && let Some(block) = self.blocks.pop_front()
        {
            self.keep_spare(block);
            self.first_block = self.first_block.wrapping_add(1);
        }
    }

    /// Removes the newest records, until this many are left.
    pub(crate) fn truncate(&mut self, len: usize) {
        while self.records.len() > len
            && let Some(record) = self.records.pop_back()
        {
            if self.records.back().is_none_or(|last| last.block != record.block) {
                self.blocks.pop_back();
            } else if let Some(block) = self.blocks.back_mut() {
                block.truncate(record.start as usize);
            }
        }
    }

    /// Keeps the records whose positions are marked. It needs no room for a copy of them.
    pub(crate) fn retain(&mut self, is_kept: &[bool]) {
        let Some(last_removed) = is_kept.iter().rposition(|is_kept| !is_kept) else { return };
        let (mut records, mut blocks) = (mem::take(&mut self.records), mem::take(&mut self.blocks));
        let block_count = blocks.len();

        // The kept records move to the front of the list. Their bytes move to new blocks, for which each old one is used again.
        let (mut position, mut kept) = (0, 0);
        while position <= last_removed
            && let Some(block) = blocks.pop_front()
        {
            let number = records[position].block;
            let end =
                position + records.range(position..).take_while(|record| record.block == number).count();
            for at in (position..end).filter(|at| is_kept[*at]) {
                let place = self.store([records[at].bytes(&block, records.get(at + 1))]);
                (records[at].block, records[at].start) = place;
                records.swap(kept, at);
                kept += 1;
            }
            position = end;
            self.keep_spare(block);
        }

        // The later blocks have lost no record. They keep their numbers, so the new ones get the numbers before those.
        self.blocks.append(&mut blocks);
        let shift = (block_count as u32).wrapping_sub(self.blocks.len() as u32);
        self.first_block = self.first_block.wrapping_add(shift);
        records.range_mut(..kept).for_each(|record| record.block = record.block.wrapping_add(shift));

        records.drain(kept..position);
        self.records = records;
    }

    fn keep_spare(&mut self, mut block: Vec<u8>) {
        if block.len() <= BLOCK_BYTES && self.spare_blocks.len() < SPARE_BLOCKS_MAX {
            block.clear();
            self.spare_blocks.push(block);
        }
    }
}

/// The place of a text in a record that contains it. So a reader can compare a name without decoding the record.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TextPlace {
    start: u16,
    len: u16,
}

impl TextPlace {
    /// Empty if the text is not in the first 64 KiB of the record.
    pub(crate) fn find(text: &str, record: &[u8]) -> Self {
        let text = text.as_bytes();
        let first = text.first().copied().unwrap_or_default();
        let start = (0..record.len()).find(|at| record[*at] == first && record[*at..].starts_with(text));
        let place = || Some(Self { start: start?.try_into().ok()?, len: text.len().try_into().ok()? });
        place().unwrap_or_default()
    }

    pub(crate) fn of(self, record: &[u8]) -> &[u8] {
        &record[self.start.into()..][..self.len.into()]
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone)]
    enum Step {
        Push(usize),
        RemoveOldest(usize),
        Truncate(usize),
        RemoveEvery { nth: usize, before: usize },
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            8 => prop_oneof![0..3_usize, 0..BLOCK_BYTES / 2].prop_map(Step::Push),
            1 => (BLOCK_BYTES - 1..BLOCK_BYTES + 2).prop_map(Step::Push),
            2 => (0..4_usize).prop_map(Step::RemoveOldest),
            1 => (0..30_usize).prop_map(Step::Truncate),
            1 => (1..5_usize, 0..30_usize).prop_map(|(nth, before)| Step::RemoveEvery { nth, before }),
        ]
    }

    proptest! {
        #[test]
        fn behaves_like_a_list_also_when_its_numbers_wrap_around(
            first_block in prop_oneof![Just(0), Just(u32::MAX - 2)],
            steps in prop::collection::vec(step(), 0..60),
        ) {
            let mut queue = RecordQueue { first_block, ..RecordQueue::default() };
            let mut list: VecDeque<(usize, Vec<u8>)> = VecDeque::new();
            for (number, step) in steps.into_iter().enumerate() {
                match step {
                    Step::Push(len) => {
                        list.push_back((number, vec![number as u8; len]));
                        queue.push_back(number, &vec![number as u8; len]);
                    }
                    Step::RemoveOldest(count) => {
                        queue.remove_oldest(count.min(list.len()));
                        list.drain(..count.min(list.len()));
                    }
                    Step::Truncate(len) => {
                        list.truncate(len);
                        queue.truncate(len);
                    }
                    Step::RemoveEvery { nth, before } => {
                        let is_kept = Vec::from_iter((0..list.len()).map(|at| at % nth > 0 || at >= before));
                        list = list.into_iter().zip(&is_kept).filter(|(_, is_kept)| **is_kept).map(|(record, _)| record).collect();
                        queue.retain(&is_kept);
                    }
                }
                prop_assert!(queue.range(0..queue.len()).eq(list.iter().map(|(header, bytes)| (header, &bytes[..]))));
                prop_assert!(queue.blocks.len() <= queue.len());
            }
        }
    }
}
