//! The newest snapshot, in its own file.
//!
//! ```text
//! "leasesnp"    8 bytes        meta length   u32, little endian    data length   u64, little endian
//! version       1 byte         crc32         u32, of all others    meta, data
//! ```
//!
//! A snapshot replaces purged log entries. So it is durable before the older snapshot is removed, and before the write
//! is acknowledged. Its number is in the head record of the log, so that a missing snapshot is detected.

use std::{
    fs::{self, File},
    io::{self, BufReader, BufWriter, Read, Seek as _, SeekFrom, Write},
    path::{Path, PathBuf},
};

use bytes::Bytes;

use super::{StoredSnapshot, WriteSnapshot, durable_files, error::StorageError};
use crate::codec::{self, OLDEST_FORMAT_VERSION};

const MAGIC: &[u8; 8] = b"leasesnp";
const HEADER_BYTES: usize = 8 + 1 + 4 + 8 + 4;
const NAME_PREFIX: &str = "snapshot-";
const TEMPORARY_NAME: &str = "snapshot.new";

/// The directory of the snapshots. It has one snapshot, or two while a new one replaces the old one.
#[derive(Debug)]
pub(super) struct SnapshotFiles {
    dir: PathBuf,
    /// The number of the newest snapshot; 0 if there is none.
    newest: u64,
}

impl SnapshotFiles {
    /// Finds the newest snapshot and removes the others. It is an error if the newest one is older than the
    /// acknowledged one.
    pub(super) fn open(dir: PathBuf, acknowledged: u64) -> Result<Self, StorageError> {
        durable_files::create_dir(&dir)?;
        durable_files::remove_file_if_exists(&dir.join(TEMPORARY_NAME))?;
        let snapshots = Self::find(dir, acknowledged)?;
        // An earlier process may have ended before the name of the newest one was durable.
        durable_files::sync_dir(&snapshots.dir).map_err(StorageError::io("sync", &snapshots.dir))?;
        snapshots.remove_older()?;
        Ok(snapshots)
    }

    /// As [`open`](Self::open), but writes nothing.
    pub(super) fn find(dir: PathBuf, acknowledged: u64) -> Result<Self, StorageError> {
        let numbers = if durable_files::exists(&dir)? { snapshot_numbers(&dir)? } else { Vec::new() };
        let newest = numbers.into_iter().max().unwrap_or(0);
        let snapshots = Self { dir, newest };
        if newest < acknowledged {
            return Err(StorageError::missing(
                &snapshots.path(acknowledged),
                "it contained the effect of the purged log entries",
            ));
        }
        Ok(snapshots)
    }

    /// Writes a new snapshot durably, and returns its number. The older one stays.
    pub(super) fn write(&mut self, meta: &[u8], write: WriteSnapshot) -> io::Result<u64> {
        let number = self.newest + 1;
        durable_files::replace_private_file(&self.dir, TEMPORARY_NAME, &file_name(number), |file| {
            // The header contains the length and the checksum of the data, so it is written last.
            file.write_all(&[0; HEADER_BYTES])?;
            file.write_all(meta)?;
            let mut output = ChecksumWriter { output: &*file, bytes: 0, hasher: crc32fast::Hasher::new() };
            output.hasher.update(meta);
            let mut buffered = BufWriter::new(&mut output);
            write(&mut buffered)?;
            buffered.flush()?;
            drop(buffered);
            let header = encode_header(meta.len(), output.bytes, &output.hasher)?;
            file.seek(SeekFrom::Start(0))?;
            file.write_all(&header)
        })?;
        self.newest = number;
        Ok(number)
    }

    /// Verifies the newest snapshot.
    pub(super) fn newest(&self) -> Result<Option<StoredSnapshot>, StorageError> {
        if self.newest == 0 {
            return Ok(None);
        }
        let path = self.path(self.newest);
        let file = File::open(&path).map_err(StorageError::io("read", &path))?;
        let meta = verify_snapshot(&path, &mut BufReader::new(file))?;
        let position = (HEADER_BYTES + meta.len()) as u64;
        Ok(Some(StoredSnapshot::in_file(meta, path, position)))
    }

    /// Removes all snapshots but the newest. This need not be durable: the next opening does it again.
    pub(super) fn remove_older(&self) -> Result<(), StorageError> {
        for number in snapshot_numbers(&self.dir)? {
            if number < self.newest {
                durable_files::remove_file_if_exists(&self.path(number))?;
            }
        }
        Ok(())
    }

    fn path(&self, number: u64) -> PathBuf {
        self.dir.join(file_name(number))
    }
}

/// Counts and checks what is written.
struct ChecksumWriter<W> {
    output: W,
    bytes: u64,
    hasher: crc32fast::Hasher,
}

impl<W: Write> Write for ChecksumWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.output.write(bytes)?;
        self.hasher.update(&bytes[..written]);
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

/// The bytes before meta and data. `checksum` is that of meta and data.
pub(super) fn encode_header(
    meta_bytes: usize,
    data_bytes: u64,
    checksum: &crc32fast::Hasher,
) -> io::Result<[u8; HEADER_BYTES]> {
    let meta_bytes = u32::try_from(meta_bytes).map_err(io::Error::other)?;
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(MAGIC);
    header[8] = OLDEST_FORMAT_VERSION;
    header[9..13].copy_from_slice(&meta_bytes.to_le_bytes());
    header[13..21].copy_from_slice(&data_bytes.to_le_bytes());
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&header[..21]);
    hasher.combine(checksum);
    header[21..].copy_from_slice(&hasher.finalize().to_le_bytes());
    Ok(header)
}

/// Verifies a snapshot file, and returns its meta. `path` is for the error.
pub(super) fn verify_snapshot(path: &Path, input: &mut dyn Read) -> Result<Bytes, StorageError> {
    let failed = || StorageError::io("read", path);
    let mut header = Vec::new();
    (&mut *input).take(HEADER_BYTES as u64).read_to_end(&mut header).map_err(failed())?;
    if header.len() < HEADER_BYTES {
        return Err(StorageError::corrupted(path, format!("it has only {} bytes", header.len())));
    }
    if !header.starts_with(MAGIC) {
        return Err(StorageError::corrupted(path, "it does not start like a snapshot"));
    }
    let read_number = |from: usize, to: usize| {
        header[from..to].iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
    };
    let (meta_bytes, data_bytes, crc) = (read_number(9, 13), read_number(13, 21), read_number(21, 25));
    let mut meta = Vec::new();
    (&mut *input).take(meta_bytes).read_to_end(&mut meta).map_err(failed())?;
    let mut data = ChecksumWriter { output: io::sink(), bytes: 0, hasher: crc32fast::Hasher::new() };
    data.hasher.update(&header[..21]);
    data.hasher.update(&meta);
    io::copy(input, &mut data).map_err(failed())?;
    if (meta.len() as u64, data.bytes) != (meta_bytes, data_bytes) {
        let content = meta.len() as u64 + data.bytes;
        return Err(StorageError::corrupted(
            path,
            format!("its content has {content} bytes, not {meta_bytes} + {data_bytes}"),
        ));
    }
    if u64::from(data.hasher.finalize()) != crc {
        return Err(StorageError::corrupted(path, "its checksum does not match its content"));
    }
    if !codec::is_supported(header[8]) {
        return Err(StorageError::format_version(path, header[8]));
    }
    Ok(meta.into())
}

fn file_name(number: u64) -> String {
    format!("{NAME_PREFIX}{number:016x}")
}

fn snapshot_numbers(dir: &Path) -> Result<Vec<u64>, StorageError> {
    let mut numbers = Vec::new();
    for item in fs::read_dir(dir).map_err(StorageError::io("list", dir))? {
        let file_name = item.map_err(StorageError::io("list", dir))?.file_name();
        let digits = file_name.to_str().and_then(|name| name.strip_prefix(NAME_PREFIX));
        numbers.extend(digits.and_then(|digits| u64::from_str_radix(digits, 16).ok()));
    }
    Ok(numbers)
}
