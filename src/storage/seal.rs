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
//! # A write that hangs at a stop
//!
//! The stop unlocks the directory without it. The write then changes no further name, but one of its steps may end after the next
//! start. A late rename finds no file, because that start has removed it. Late content goes into the file that the write has created.
//!
//! Rejected: comparing times of change, because Kubernetes changes the owner of all files at each mount; comparing the times of
//! creation of two files, because the clock may be set back; writing the identity at each stop, which would wait for two syncs.

use std::{
    fs::{self, File},
    io::{self, Read as _, Write as _},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::{
    checksum::{append_checksum, verify_checksum},
    data_dir::LOG,
    durable_files,
    identity_file::{FileId, IdentityFile},
    log_files::{ACKNOWLEDGED, read_acknowledged},
    private_files::private,
};
use crate::codec;

pub(super) const SEAL: &str = "seal";
pub(super) const SEAL_TEMPORARY: &str = "seal.new";
/// A stop can't do without any wait, because the process may end right after it.
const STOP_WAIT_MAX: Duration = Duration::from_secs(1);

/// The content of the file: encoded by the codec, with its crc32 at the end.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Seal {
    identity: IdentityFile,
    /// The file that this content was written to.
    file: FileId,
    acknowledged_file: FileId,
    /// The number that was durable in that file when the log was closed.
    last_group: Option<u64>,
}

/// Replaces the seal of a data directory by a new file. Waits for no sync, and only logs a failure.
pub(super) fn renew(dir: &Path, identity: &IdentityFile) {
    log_failure(dir, write(dir, identity, None, || Ok(())));
}

/// As [`renew`], but gives up a write that hangs.
pub(super) fn renew_at_stop(dir: &Path, identity: IdentityFile, last_group: Option<u64>) {
    log_failure(dir, write_in_thread(dir, identity, last_group));
}

fn log_failure(dir: &Path, written: io::Result<()>) {
    if let Err(error) = written {
        tracing::warn!(%error, path = ?dir.join(SEAL), "can't write the file that would reveal a restored backup");
    }
}

fn write_in_thread(dir: &Path, identity: IdentityFile, last_group: Option<u64>) -> io::Result<()> {
    let too_late = || io::Error::new(io::ErrorKind::TimedOut, "the disk has not answered in time");
    let is_given_up = Arc::new(AtomicBool::new(false));
    let check_in_time = {
        let is_given_up = Arc::clone(&is_given_up);
        move || if is_given_up.load(Ordering::SeqCst) { Err(too_late()) } else { Ok(()) }
    };

    // No blocking task, because a runtime waits for those when it is dropped.
    let dir = dir.to_owned();
    let (sender, written) = mpsc::sync_channel(1);
    thread::Builder::new().name("leasehold-seal".to_owned()).spawn(move || {
        let _ = sender.send(write(&dir, &identity, last_group, check_in_time));
    })?;

    written.recv_timeout(STOP_WAIT_MAX).unwrap_or_else(|_| {
        is_given_up.store(true, Ordering::SeqCst);
        Err(too_late())
    })
}

/// Calls `check_in_time` before it changes a name. The directory may by then belong to another start, or hold a backup.
pub(super) fn write(
    dir: &Path,
    identity: &IdentityFile,
    last_group: Option<u64>,
    mut check_in_time: impl FnMut() -> io::Result<()>,
) -> io::Result<()> {
    let acknowledged_file = FileId::at(&dir.join(LOG).join(ACKNOWLEDGED))?;

    let temporary = dir.join(SEAL_TEMPORARY);
    check_in_time()?;
    let _ = fs::remove_file(&temporary);

    // The old seal still exists, so the new one can't get its inode.
    check_in_time()?;
    let mut file = private(File::options().read(true).write(true).create_new(true)).open(&temporary)?;

    // The content comes last, because an interrupted rename can change the id of a file on Windows.
    check_in_time()?;
    durable_files::rename(&temporary, &dir.join(SEAL))?;
    let seal = Seal { identity: identity.clone(), file: FileId::of(&file)?, acknowledged_file, last_group };
    file.write_all(&append_checksum(codec::encode(&seal)))
}

/// Whether the seal proves that files of the directory were restored. `identity` is the content of its identity file.
pub(super) fn is_broken(dir: &Path, identity: &IdentityFile) -> bool {
    let Some((seal, seal_file)) = read(dir) else { return false };
    if seal.identity != *identity {
        return false;
    }

    // A log that can't be read gets its own error when it is opened.
    let log_dir = dir.join(LOG);
    let is_log_replaced =
        FileId::at(&log_dir.join(ACKNOWLEDGED)).is_ok_and(|found| !found.is_same(&seal.acknowledged_file));
    let ends_before = |last_group| read_acknowledged(&log_dir).is_ok_and(|found| found < last_group);
    is_log_replaced || !seal_file.is_same(&seal.file) || seal.last_group.is_some_and(ends_before)
}

/// The seal, and the file that it is in. Opens the file only once, because a late rename may replace it meanwhile.
fn read(dir: &Path) -> Option<(Seal, FileId)> {
    let mut file = File::open(dir.join(SEAL)).ok()?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).ok()?;

    let seal = codec::decode(verify_checksum(&bytes).ok()?).ok()?;
    Some((seal, FileId::of(&file).ok()?))
}
