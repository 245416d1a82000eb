//! A file of records that an agent can do without. After a crash, the last ones may be missing. It is never synced, so it
//! doesn't slow down the log on the same disk.
//!
//! Each record is its length (u32, little endian), its bytes, and their crc32.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::PathBuf,
};

use super::{
    checksum::{checksum, verify_checksum},
    private_files::{self, private},
};

const LENGTH_BYTES: usize = 4;

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct RecordFile {
    path: PathBuf,
    file: File,
    /// Whether `file` is the one that will replace that at `path`.
    is_replacement: bool,
}

impl RecordFile {
    /// Opens the file, or creates it. Passes each record to `read`, and removes what comes after a damaged one.
    pub(crate) fn open(path: PathBuf, mut read: impl FnMut(&[u8])) -> io::Result<Self> {
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            bytes => bytes.unwrap_or_default(),
        };
        let mut rest = bytes.as_slice();
        while let Some((record, next)) = split_record(rest) {
            read(record);
            rest = next;
        }
        if !rest.is_empty() {
            // Windows doesn't shorten a file through a handle that appends.
            File::options().write(true).open(&path)?.set_len((bytes.len() - rest.len()) as u64)?;
        }
        let file = private(File::options().create(true).append(true)).open(&path)?;
        Ok(Self { path, file, is_replacement: false })
    }

    pub(crate) fn append(&mut self, records: impl IntoIterator<Item: AsRef<[u8]>>) -> io::Result<()> {
        self.file.write_all(&encode_records(records))
    }

    /// The records that are appended from now on replace all earlier ones, [at once](Self::finish_replacement).
    pub(crate) fn begin_replacement(&mut self) -> io::Result<()> {
        // Closes the old file, because Windows may refuse to replace an open one.
        self.file = private_files::create_file(self.path.with_extension("new"))?;
        self.is_replacement = true;
        Ok(())
    }

    /// Does nothing if no replacement has begun.
    pub(crate) fn finish_replacement(&mut self) -> io::Result<()> {
        if !std::mem::take(&mut self.is_replacement) {
            return Ok(());
        }
        let renamed = fs::rename(self.path.with_extension("new"), &self.path);
        self.file = File::options().append(true).open(&self.path)?;
        renamed
    }
}

fn encode_records(records: impl IntoIterator<Item: AsRef<[u8]>>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for record in records {
        let (record, checksum) = (record.as_ref(), checksum(record.as_ref()));
        bytes.extend_from_slice(&((record.len() + checksum.len()) as u32).to_le_bytes());
        bytes.extend_from_slice(record);
        bytes.extend_from_slice(&checksum);
    }
    bytes
}

/// The first record, and what comes after it. `None` at the end, and if the record is damaged.
pub(super) fn split_record(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<LENGTH_BYTES>()?;
    let (record, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    Some((verify_checksum(record).ok()?, rest))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn records(path: &Path) -> (RecordFile, Vec<String>) {
        let mut found = Vec::new();
        let read = |record: &[u8]| found.push(String::from_utf8(record.to_vec()).unwrap());
        let file = RecordFile::open(path.to_owned(), read).unwrap();
        (file, found)
    }

    #[test]
    fn damaged_end_is_removed_and_the_file_continues_after_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("records");
        let (mut file, found) = records(&path);
        assert_eq!(found, [""; 0]);
        file.append(["one", "two", "three"].map(Vec::from)).unwrap();
        // The process was killed during the last write.
        let length = fs::metadata(&path).unwrap().len();
        File::options().write(true).open(&path).unwrap().set_len(length - 1).unwrap();
        let (mut file, found) = records(&path);
        assert_eq!(found, ["one", "two"]);
        file.append(["four"].map(Vec::from)).unwrap();
        assert_eq!(records(&path).1, ["one", "two", "four"]);
        for record in ["a longer one", "five"] {
            file.begin_replacement().unwrap();
            file.append([record]).unwrap();
        }
        assert_eq!(records(&path).1, ["one", "two", "four"]);
        file.finish_replacement().unwrap();
        file.append(["six"].map(Vec::from)).unwrap();
        assert_eq!(records(&path).1, ["five", "six"]);
    }
}
