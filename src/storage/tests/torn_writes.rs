//! Every state that a power loss can leave a write in, and damage at every byte after the header of the file.
//! `tests/integration/power_loss` does the same with whole journals, in random places.

use super::{
    super::{
        head_record::{Change, HeadRecord},
        journal_state::LogState,
        log_format::{self, FILE_HEADER_BYTES, FileHeader},
        log_recovery::{LogFileContent, recover_log},
    },
    *,
};

const SALT: u64 = 0x1122_3344_5566_7788;
const SECTOR_BYTES: usize = 512;
const FILE_BYTES: usize = 4 * 1024;

/// A log file with some groups.
struct LogFile {
    bytes: Vec<u8>,
    state: LogState,
    /// The end of the last group. After it are the bytes that the file had before.
    end: usize,
}

impl LogFile {
    /// The file had these bytes before.
    fn new(mut bytes: Vec<u8>, salt: u64) -> Self {
        let header = FileHeader { first_group: 1, salt }.encode();
        bytes[..FILE_HEADER_BYTES].copy_from_slice(&header);
        Self { bytes, state: LogState::default(), end: FILE_HEADER_BYTES }
    }

    fn write(&mut self, salt: u64, changes: Vec<Change>) {
        let mut encoded = Vec::new();
        changes.iter().for_each(|change| log_format::encode_change(change, &mut encoded));
        changes.into_iter().for_each(|change| self.state.apply(change).unwrap());
        self.state.head.group += 1;
        let group = log_format::encode_group(salt, self.state.head.group, &encoded).unwrap();
        self.bytes[self.end..self.end + group.len()].copy_from_slice(&group);
        self.end += group.len();
    }

    /// Three groups with entries, votes, a truncation and a purge.
    fn write_some(&mut self, salt: u64) {
        self.write(salt, vec![Change::Append(entries(0..9, 1)), Change::SaveVote(bytes("1"))]);
        self.write(salt, vec![Change::TruncateAfter(Some(6)), Change::Append(entries(7..8, 2))]);
        self.write(salt, vec![Change::Purge(2, bytes("mark")), Change::SaveVote(bytes("2"))]);
    }
}

fn recover(bytes: &[u8], acknowledged: u64) -> Result<LogState, String> {
    let header = FileHeader::decode(Path::new("file"), bytes).unwrap().unwrap();
    let content = LogFileContent { header, bytes: Bytes::copy_from_slice(bytes) };
    recover_log(HeadRecord::default(), &[content], acknowledged).map(|log| log.state)
}

/// A new file, and one that is used again. Its old groups have the same numbers and lengths.
fn new_and_used_file() -> [LogFile; 2] {
    let mut old = LogFile::new(vec![0; FILE_BYTES], !SALT);
    old.write_some(!SALT);
    (0..30).for_each(|n| old.write(!SALT, vec![Change::SaveVote(bytes(format!("old {n}")))]));
    [vec![0; FILE_BYTES], old.bytes].map(|before| {
        let mut file = LogFile::new(before, SALT);
        file.write_some(SALT);
        file
    })
}

#[test]
fn only_an_unfinished_last_write_is_cut_off() {
    for size in [0, 1, 7, 100, 2_000] {
        for mut file in new_and_used_file() {
            let (before, start, old_state) = (file.bytes.clone(), file.end, file.state.clone());
            file.write(SALT, vec![Change::Append(vec![(8, Bytes::from(vec![size as u8; size]))])]);
            assert_eq!(recover(&file.bytes, 4).unwrap(), file.state);
            let check = |torn: &[u8], what: &str| {
                let content = start..start + 24 + 13 + size;
                let is_complete = torn.get(content.clone()) == Some(&file.bytes[content]);
                match recover(torn, 3) {
                    Ok(state) if state == file.state => {}
                    Ok(state) => assert!(state == old_state && !is_complete, "{size} bytes, {what}"),
                    Err(error) => panic!("{size} bytes, {what}: {error}"),
                }
                // If it was acknowledged, it must be complete.
                let acknowledged = recover(torn, 4);
                assert!(acknowledged.is_err() || acknowledged.unwrap() == file.state, "{size} bytes, {what}");
            };
            for cut in start..=file.end {
                check(&[&file.bytes[..cut], &before[cut..]].concat(), &format!("only those before {cut}"));
                check(&[&before[..cut], &file.bytes[cut..]].concat(), &format!("only those after {cut}"));
                check(&file.bytes[..cut], &format!("the file ends at {cut}"));
            }
            // Any of its sectors may be missing.
            let sectors = start / SECTOR_BYTES..file.end.div_ceil(SECTOR_BYTES);
            for written in 0..1_u32 << sectors.len() {
                let mut torn = before.clone();
                for (_, sector) in sectors.clone().enumerate().filter(|(at, _)| written >> at & 1 == 1) {
                    let range = sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES;
                    torn[range.clone()].copy_from_slice(&file.bytes[range]);
                }
                check(&torn, &format!("only the sectors {written:b}"));
            }
        }
    }
}

/// The number in the file `acknowledged` may be old, so it doesn't help here.
#[test]
fn damage_before_the_last_write_is_never_taken_for_its_end() {
    for file in new_and_used_file() {
        let last = file.end - (24 + 2 * 13 + "mark".len() + "2".len()).next_multiple_of(8);
        for at in FILE_HEADER_BYTES..last {
            for flipped in [1, 0x80, 0xff] {
                let mut damaged = file.bytes.clone();
                damaged[at] ^= flipped;
                match recover(&damaged, 0) {
                    Ok(state) => assert_eq!(state, file.state, "byte {at}"),
                    Err(error) => assert!(error.contains("damaged"), "{error}"),
                }
            }
            let zeroed = [&file.bytes[..at], &vec![0; last - at][..], &file.bytes[last..]].concat();
            assert!(
                recover(&zeroed, 0).is_err_and(|error| error.contains("damaged")) || zeroed == file.bytes
            );
        }
        // A shorter purge of the end isn't damage that can be seen without the number.
        assert!(recover(&file.bytes[..last], 0).is_ok() && recover(&file.bytes[..last], 3).is_err());
    }
}
