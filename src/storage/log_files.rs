//! The files of the log: `segment-0`, `segment-1` and so on, and `acknowledged`.
//!
//! A group of changes usually takes one write and one `fdatasync`. A new file is filled with zeros in large steps, and
//! an old one is used again. So most syncs write data only, and neither a new size nor other metadata. (A file that was only
//! allocated, with `fallocate`, would still get metadata with its first data.)
//!
//! When a file is full, the log continues in a file whose entries were all purged. sled then has the state at the start
//! of the oldest file that still counts. Which files count, and in which order, follows from their headers.
//!
//! When an agent starts, it writes the end of its log again. After a failed sync, Linux keeps the lost data in its cache. A
//! restarted agent would read it, count on it, and lose it with the next power failure.
//!
//! Rejected: only syncing the files at the start, which succeeds without writing that data; a background thread that prepares
//! files, with which only the first use of each file would be faster.

use std::{
    collections::VecDeque,
    fs::{self, File},
    io::{self, Read as _, Write as _},
    path::{Path, PathBuf},
};

use super::{
    checksum::{append_checksum, verify_checksum},
    durable_files,
    error::StorageError,
    head_record::HeadRecord,
    journal_state::LogState,
    log_format::{self, FILE_HEADER_BYTES, FileHeader},
    log_recovery::{self, LogFileContent, RecoveredLog},
    private_files,
    sled_store::SledStore,
};
use crate::{
    codec::{self, OLDEST_FORMAT_VERSION},
    runtime,
    types::{
        limits::{LOG_FILE_BYTES, SLED_SEGMENT_BYTES, SPARE_LOG_FILES_MAX},
        sort_by_key,
    },
};

const NAME_PREFIX: &str = "segment-";
pub(super) const ACKNOWLEDGED: &str = "acknowledged";
/// A file grows by this part of its size at a time.
const GROWTH_STEPS: usize = 32;
const PAGE_BYTES: usize = 4096;

/// How the log is written. Tests change it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogSettings {
    /// A new file is begun when the last one has this size.
    pub(crate) file_bytes: usize,
    /// False only in the test that shows that acknowledged writes are lost without it.
    pub(crate) fdatasync: bool,
    /// sled writes its file in parts of this size.
    pub(crate) sled_segment_bytes: usize,
}

impl Default for LogSettings {
    fn default() -> Self {
        Self { file_bytes: LOG_FILE_BYTES, fdatasync: true, sled_segment_bytes: SLED_SEGMENT_BYTES }
    }
}

/// The open log. Nothing is written after the first error.
#[derive(Debug)]
pub(super) struct LogFiles {
    dir: PathBuf,
    settings: LogSettings,
    /// The files that count, oldest first. The last one is `current`.
    files: VecDeque<LogFile>,
    /// The numbers of files that can be used again.
    spare: Vec<u64>,
    current: Option<CurrentFile>,
    acknowledged: File,
}

#[derive(Debug)]
struct LogFile {
    /// The number in its name.
    name: u64,
    /// The state before its first group.
    before: HeadRecord,
}

#[derive(Debug)]
struct CurrentFile {
    file: File,
    salt: u64,
    /// Where the next group begins.
    end: usize,
    /// The size of the file. Everything after `end` is zeros or old bytes.
    size: usize,
}

/// The files of a log, and what is in them.
struct FoundLog {
    /// The numbers of the files that count, oldest first.
    names: Vec<u64>,
    contents: Vec<LogFileContent>,
    spare: Vec<u64>,
    recovered: RecoveredLog,
}

impl FoundLog {
    fn read(dir: &Path, start: HeadRecord) -> Result<Self, StorageError> {
        let acknowledged_group = read_acknowledged(dir)?;

        let mut counting = Vec::new();
        let mut spare = Vec::new();
        for name in file_names(dir).map_err(StorageError::io("list", dir))? {
            let path = file_path(dir, name);
            let failed = || StorageError::io("read", &path);
            let mut file = File::open(&path).map_err(failed())?;
            let mut bytes = Vec::new();
            (&mut file).take(FILE_HEADER_BYTES as u64).read_to_end(&mut bytes).map_err(failed())?;
            match FileHeader::decode(&path, &bytes)? {
                Some(header) if header.first_group > start.group => {
                    file.read_to_end(&mut bytes).map_err(failed())?;
                    counting.push((name, LogFileContent { header, bytes: bytes.into() }));
                }
                // It was not used yet, or its entries were purged.
                _ => spare.push(name),
            }
        }

        sort_by_key(&mut counting, |(_, content)| content.header.first_group);
        let (names, contents): (Vec<_>, Vec<_>) = counting.into_iter().unzip();
        let recovered = log_recovery::recover_log(start, &contents, acknowledged_group)
            .map_err(|detail| StorageError::corrupted(dir, detail))?;
        Ok(Self { names, contents, spare, recovered })
    }
}

impl LogFiles {
    /// Creates an empty log. The caller syncs the directory. The first write creates the first file.
    pub(super) fn create(dir: &Path) -> Result<(), StorageError> {
        let path = dir.join(ACKNOWLEDGED);
        let written =
            private_files::create_file(&path).and_then(|mut file| file.write_all(&encode_acknowledged(0)));
        written.map_err(StorageError::io("write", &path))
    }

    /// Reads the log, whose first file begins with the state `start`. All that it returns is durable.
    pub(super) fn open(
        dir: &Path,
        start: HeadRecord,
        settings: LogSettings,
    ) -> Result<(Self, LogState), StorageError> {
        let FoundLog { names, contents, spare, recovered } = FoundLog::read(dir, start)?;
        let RecoveredLog { state, before_files, last_group } = recovered;

        let files = names.iter().zip(before_files).map(|(name, before)| LogFile { name: *name, before });
        let files: VecDeque<_> = files.collect();
        let open =
            |path: &Path| File::options().write(true).open(path).map_err(StorageError::io("open", path));
        let current = match (names.last(), contents.last()) {
            (Some(name), Some(LogFileContent { header, bytes })) => {
                let path = file_path(dir, *name);
                let file = open(&path)?;
                // An earlier process may have ended before it had synced the last group, or the sync had failed. Linux
                // then keeps the group in its cache, but never writes it. A sync alone would succeed without it.
                let group = bytes.slice(last_group.start..last_group.end.min(bytes.len()));
                write_all_at(&file, &bytes[..FILE_HEADER_BYTES], 0)
                    .and_then(|()| write_all_at(&file, &group, last_group.start))
                    .and_then(|()| file.sync_all())
                    .map_err(StorageError::io("write", &path))?;
                Some(CurrentFile { file, salt: header.salt, end: last_group.end, size: bytes.len() })
            }
            _ => None,
        };
        durable_files::sync_dir(dir).map_err(StorageError::io("sync", dir))?;
        let acknowledged_path = dir.join(ACKNOWLEDGED);
        let acknowledged = open(&acknowledged_path)?;
        let mut log = Self { dir: dir.to_owned(), settings, files, spare, current, acknowledged };
        // The caller continues from this state.
        log.write_acknowledged(state.head.group).map_err(StorageError::io("write", &acknowledged_path))?;
        Ok((log, state))
    }

    /// Reads the log as [`open`](Self::open) does, and writes nothing.
    pub(super) fn read(dir: &Path, start: HeadRecord) -> Result<LogState, StorageError> {
        Ok(FoundLog::read(dir, start)?.recovered.state)
    }

    /// Writes the next group of encoded changes. `before` is the state without them. The group is durable when this
    /// returns.
    pub(super) fn write_group(&mut self, before: &HeadRecord, changes: &[u8]) -> io::Result<()> {
        let number = before.group + 1;
        let mut bytes = Vec::new();
        let mut current = match self.current.take() {
            Some(current) if current.end < self.settings.file_bytes => current,
            _ => {
                let salt = runtime::random_u64() | 1; // not 0, because the rest of a new file is zeros
                bytes = FileHeader { first_group: number, salt }.encode();
                self.begin_file(before, salt)?
            }
        };
        let group = log_format::encode_group(current.salt, number, changes);
        bytes.extend(group.ok_or_else(|| io::Error::other("a group of writes is larger than 4 GiB"))?);
        let end = current.end + bytes.len();
        if end > current.size {
            let size = end.next_multiple_of(self.settings.file_bytes / GROWTH_STEPS);
            // Page by page. After one large write, Linux would cache the file in large pages, and each sync would examine a
            // whole one.
            for at in (current.size..size).step_by(PAGE_BYTES) {
                write_all_at(&current.file, &[0; PAGE_BYTES][..PAGE_BYTES.min(size - at)], at)?;
            }
            current.size = size;
        }
        write_all_at(&current.file, &bytes, current.end)?;
        if self.settings.fdatasync {
            current.file.sync_data()?;
        }
        current.end = end;
        self.current = Some(current);
        Ok(())
    }

    /// Opens a file for the next groups: one that can be used again, or a new one.
    fn begin_file(&mut self, before: &HeadRecord, salt: u64) -> io::Result<CurrentFile> {
        let (file, name) = match self.spare.pop() {
            Some(name) => (File::options().write(true).open(file_path(&self.dir, name))?, name),
            None => {
                let name = self.files.iter().map(|file| file.name + 1).max().unwrap_or(0);
                let file = private_files::create_file(file_path(&self.dir, name))?;
                durable_files::sync_dir(&self.dir)?;
                (file, name)
            }
        };
        let size = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
        self.files.push_back(LogFile { name, before: before.clone() });
        Ok(CurrentFile { file, salt, end: 0, size })
    }

    /// Notes that the group with this number is acknowledged.
    ///
    /// This isn't synced. An older number does no harm: it only detects less damage.
    pub(super) fn write_acknowledged(&mut self, group: u64) -> io::Result<()> {
        write_all_at(&self.acknowledged, &encode_acknowledged(group), 0)
    }

    /// Releases the files whose entries were all purged. `head` must be durable in the log.
    pub(super) fn release_purged(&mut self, head: &HeadRecord, store: &SledStore) -> io::Result<()> {
        // An entry that counts was in the log when the next file began, unless it is in a later file.
        let is_purged = |next: &&LogFile| next.before.end_index <= head.first_index;
        let purged = self.files.iter().skip(1).take_while(is_purged).count();
        let Some(first) = self.files.get(purged).filter(|_| purged > 0) else { return Ok(()) };
        store.write_head(&first.before)?;
        self.spare.extend(self.files.drain(..purged).map(|file| file.name));
        while self.spare.len() > SPARE_LOG_FILES_MAX
            && let Some(name) = self.spare.pop()
        {
            fs::remove_file(file_path(&self.dir, name))?;
        }
        Ok(())
    }

    /// Makes the file `acknowledged` durable.
    pub(super) fn close(self) -> io::Result<()> {
        self.acknowledged.sync_all()
    }
}

fn write_all_at(file: &File, bytes: &[u8], at: usize) -> io::Result<()> {
    #[cfg(unix)]
    let written = std::os::unix::fs::FileExt::write_all_at(file, bytes, at as u64);
    #[cfg(not(unix))]
    let written = {
        let mut file = file;
        io::Seek::seek(&mut file, io::SeekFrom::Start(at as u64))
            .and_then(|_| io::Write::write_all(&mut file, bytes))
    };
    written
}

fn file_path(dir: &Path, name: u64) -> PathBuf {
    dir.join(format!("{NAME_PREFIX}{name}"))
}

fn file_names(dir: &Path) -> io::Result<Vec<u64>> {
    let mut names = Vec::new();
    for item in fs::read_dir(dir)? {
        let name = item?.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(NAME_PREFIX));
        names.extend(number.and_then(|number| number.parse::<u64>().ok()));
    }
    names.sort_unstable();
    Ok(names)
}

/// The number in the file `acknowledged` of the log in `dir`.
pub(super) fn read_acknowledged(dir: &Path) -> Result<u64, StorageError> {
    let path = dir.join(ACKNOWLEDGED);
    if !durable_files::exists(&path)? {
        return Err(StorageError::missing(&path, "it is a part of this member's log"));
    }
    let bytes = fs::read(&path).map_err(StorageError::io("read", &path))?;
    decode_acknowledged(&path, &bytes)
}

/// Decodes the content of the file `acknowledged`. `path` is for the error.
pub(super) fn decode_acknowledged(path: &Path, bytes: &[u8]) -> Result<u64, StorageError> {
    let content = verify_checksum(bytes).map_err(|detail| StorageError::corrupted(path, detail))?;
    let malformed = || StorageError::corrupted(path, format!("it has {} bytes, not 13", bytes.len()));
    let (&found, number) = content.split_first().ok_or_else(malformed)?;
    if !codec::is_supported(found) {
        return Err(StorageError::format_version(path, found));
    }
    Ok(u64::from_le_bytes(number.try_into().map_err(|_| malformed())?))
}

/// The content of the file `acknowledged`: format version, number, crc32. 13 bytes are in one sector, so a power loss
/// leaves the old or the new ones.
pub(super) fn encode_acknowledged(number: u64) -> Vec<u8> {
    append_checksum([&[OLDEST_FORMAT_VERSION][..], &number.to_le_bytes()].concat())
}
