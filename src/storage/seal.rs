//! The file `seal`: shows that a backup was restored over a data directory, although the file `identity` has stayed in its place.
//!
//! The identity seldom changes, so a backup often has the present one. The seal notices what a restore does to the other files:
//!
//! | the restore | evidence | also after a crash |
//! | --- | --- | --- |
//! | replaces the files that have changed, as rsync does | `log/acknowledged`, which changes with each write, is another file | yes |
//! | writes into the existing files, as cp does | each stop makes a new seal, so the old content is in another file | no |
//! | writes only into the files of the log | the log ends earlier than at the stop | no |
//!
//! Only a node that has passed the check of its directory writes a seal. Otherwise a refused start would accept the backup.
//!
//! # Why it refuses no healthy directory
//!
//! - No release replaces `log/acknowledged` or accepts a copy without writing the identity, and a seal counts only beside the
//!   identity that it contains. So releases that don't know the seal can use the directory in between.
//! - A seal that is missing, unreadable or damaged proves nothing. So it needs no sync, and its write may fail at any point.
//!
//! Rejected: comparing times of change, because Kubernetes changes the owner of all files at each mount; comparing the times of
//! creation of two files, because the clock may be set back; writing the identity at each stop, which would wait for two syncs.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::Path,
};

use serde::{Deserialize, Serialize};

use super::{
    checksum::{append_checksum, verify_checksum},
    data_dir::LOG,
    durable_files,
    identity_file::{FileId, IdentityFile},
    log_files::{ACKNOWLEDGED, read_acknowledged},
};
use crate::codec;

pub(super) const SEAL: &str = "seal";
const SEAL_TEMPORARY: &str = "seal.new";

/// The content of the file: encoded by the codec, with its crc32 at the end.
#[derive(Serialize, Deserialize)]
struct Seal {
    identity: IdentityFile,
    /// The file that this content was written to.
    file: FileId,
    acknowledged_file: FileId,
    /// The number that was durable in that file when the log was closed.
    last_group: Option<u64>,
}

/// Replaces the seal of a data directory by a new file. Waits for no sync, and only logs a failure.
pub(super) fn renew(dir: &Path, identity: &IdentityFile, last_group: Option<u64>) {
    if let Err(error) = write(dir, identity, last_group) {
        tracing::warn!(%error, path = ?dir.join(SEAL), "can't write the file that would reveal a restored backup");
    }
}

fn write(dir: &Path, identity: &IdentityFile, last_group: Option<u64>) -> io::Result<()> {
    let acknowledged_file = FileId::at(&dir.join(LOG).join(ACKNOWLEDGED))?;

    // The old seal still exists, so the new one can't get its inode.
    let temporary = dir.join(SEAL_TEMPORARY);
    let _ = fs::remove_file(&temporary);
    let mut file = File::create_new(&temporary)?;

    // The content comes last, because an interrupted rename can change the id of a file on Windows.
    durable_files::rename(&temporary, &dir.join(SEAL))?;
    let seal = Seal { identity: identity.clone(), file: FileId::of(&file)?, acknowledged_file, last_group };
    file.write_all(&append_checksum(codec::encode(&seal)))
}

/// Whether the seal proves that files of the directory were restored. `identity` is the content of its identity file.
pub(super) fn is_broken(dir: &Path, identity: &IdentityFile) -> bool {
    let Some(seal) = read(dir) else { return false };
    if seal.identity != *identity {
        return false;
    }

    // A log that can't be read gets its own error when it is opened.
    let log_dir = dir.join(LOG);
    let is_replaced =
        |path: &Path, sealed: &FileId| FileId::at(path).is_ok_and(|found| !found.is_same(sealed));
    let ends_before = |last_group| read_acknowledged(&log_dir).is_ok_and(|found| found < last_group);
    is_replaced(&log_dir.join(ACKNOWLEDGED), &seal.acknowledged_file)
        || is_replaced(&dir.join(SEAL), &seal.file)
        || seal.last_group.is_some_and(ends_before)
}

fn read(dir: &Path) -> Option<Seal> {
    let bytes = fs::read(dir.join(SEAL)).ok()?;
    codec::decode(verify_checksum(&bytes).ok()?).ok()
}
