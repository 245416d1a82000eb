//! [`Folder`]: where the wills are, and which of them have ended.
//!
//! The default is in `/dev/shm`. That needs no home directory, is never an overlay or on the network, can't stall like a disk, and is
//! empty after a boot. The containers of a pod share it.
//!
//! A folder that the user names may be open to others. They can't read a will, so they can't forge one. They can only delete it.

use std::{
    fs::{self, DirBuilder, File, Metadata},
    io::{self, Read as _},
    os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, UNIX_EPOCH},
};

use nix::libc::{O_NOFOLLOW, O_NONBLOCK};

use crate::{
    runtime::{self, file_system::is_granted, paths::path_from_variable},
    storage,
    types::ClusterId,
    will::{
        EndedWill, FOLDER_VARIABLE,
        format::{self, Contents, FILE_BYTES_MAX, FileId, NOTICED_OFFSET, SLOT_BYTES, SLOTS_MAX},
    },
};

pub(super) const EXTENSION: &str = "will";
/// That of a will whose lock is not proven yet.
pub(super) const NEW_EXTENSION: &str = "new-will";
/// A file that nobody executes is deleted this long after it was found.
pub(super) const KEEP_TIME: Duration = Duration::from_secs(60 * 60);

/// The file systems whose locks only this kernel keeps, by the numbers of `statfs`.
const LOCAL_FILE_SYSTEMS: [(&str, u32); 7] = [
    ("tmpfs", 0x0102_1994),
    ("ext4", 0xef53),
    ("XFS", 0x5846_5342),
    ("Btrfs", 0x9123_683e),
    ("ZFS", 0x2fc1_2fc1),
    ("F2FS", 0xf2f5_2010),
    ("bcachefs", 0xca45_1a4e),
];

/// See the module's documentation.
#[derive(Clone)]
pub(crate) struct Folder {
    pub(super) path: PathBuf,
    /// Whether the user has chosen it.
    pub(super) is_named: bool,
    /// Why the variable names no folder.
    pub(super) mistake: Option<String>,
}

impl Folder {
    pub(in crate::will) fn of_this_process() -> Self {
        let default = || format!("/dev/shm/leasehold-wills-{}", own_user()).into();
        match path_from_variable(FOLDER_VARIABLE) {
            Ok(Some(path)) => Self { path, is_named: true, mistake: None },
            Ok(None) => Self { path: default(), is_named: false, mistake: None },
            Err(mistake) => Self { path: FOLDER_VARIABLE.into(), is_named: true, mistake: Some(mistake) },
        }
    }

    pub(super) fn file(&self, id: u128, extension: &str) -> PathBuf {
        self.path.join(format!("{id:032x}.{extension}"))
    }

    /// Creates the folder if it is missing, and checks it.
    pub(super) fn create(&self) -> io::Result<()> {
        self.check_path()?;
        DirBuilder::new().recursive(true).mode(0o700).create(&self.path)?;
        self.check()
    }

    fn check_path(&self) -> io::Result<()> {
        if let Some(mistake) = &self.mistake {
            return Err(io::Error::other(mistake.clone()));
        }
        if self.path.is_absolute() { Ok(()) } else { Err(io::Error::other("its path is not absolute")) }
    }

    fn check(&self) -> io::Result<()> {
        self.check_path()?;

        // Every user may create the default's name, also as a link.
        let found = fs::symlink_metadata(&self.path)?;
        if !self.is_named && (!found.is_dir() || found.uid() != own_user()) {
            return Err(io::Error::other("it is no folder of this user"));
        }

        let kind = rustix::fs::statfs(&self.path)?.f_type;
        if !LOCAL_FILE_SYSTEMS.iter().any(|(_, local)| *local == kind as u32) {
            let names = LOCAL_FILE_SYSTEMS.map(|(name, _)| name).join(", ");
            return Err(io::Error::other(format!("its file system is none of {names}")));
        }
        Ok(())
    }

    /// Logs the first failure of an executor in this process.
    pub(super) fn report(&self, path: &Path, error: &io::Error) {
        static HAS_WARNED: AtomicBool = AtomicBool::new(false);

        // Without the default folder, nobody has a will there. A process that wants one warns itself.
        let is_harmless = error.kind() == io::ErrorKind::NotFound || !self.is_named && path == self.path;
        if is_harmless || HAS_WARNED.swap(true, Ordering::Relaxed) {
            tracing::debug!(?path, %error, "can't use a will or its folder");
            return;
        }
        tracing::warn!(
            "can't use {path:?}, so the leases of a process that ends may last for their ttl: {error}; run the processes as one \
             user, and give them one local folder in {FOLDER_VARIABLE}"
        );
    }

    pub(in crate::will) async fn ended_wills(&self, cluster: ClusterId) -> Vec<EndedWill> {
        // Where nobody has a will, no thread is needed. Any other folder may be on a disk that hangs.
        if !self.is_named && !fs::read_dir(&self.path).is_ok_and(|mut files| files.next().is_some()) {
            return Vec::new();
        }
        let folder = self.clone();
        runtime::spawn_blocking(move || folder.scan(cluster)).await.unwrap_or_default()
    }

    pub(super) fn scan(&self, cluster: ClusterId) -> Vec<EndedWill> {
        let listed = self.check().and_then(|()| Ok((boot_id()?, fs::read_dir(&self.path)?)));
        let Ok((boot, files)) = listed.inspect_err(|error| self.report(&self.path, error)) else {
            return Vec::new();
        };

        let mut wills = Vec::new();
        let mut leases = 0;
        for path in files.flatten().map(|file| file.path()) {
            match self.examine(&path, boot, cluster) {
                Ok(Some(will)) => {
                    leases += will.leases.len();
                    wills.push(will);
                }
                Ok(None) => {}
                Err(error) => self.report(&path, &error),
            }

            // This bounds the memory. The next scan finds the others.
            if leases >= SLOTS_MAX {
                break;
            }
        }
        wills
    }

    /// Returns the will in this file, if it has ended and names leases of this cluster. Deletes it if nobody needs it.
    fn examine(&self, path: &Path, boot: u128, cluster: ClusterId) -> io::Result<Option<EndedWill>> {
        let id = path.file_stem().and_then(|stem| u128::from_str_radix(stem.to_str()?, 16).ok());
        let Some(id) = id else { return Ok(None) };

        // Its process was killed while it made the file.
        if path == self.file(id, NEW_EXTENSION) {
            return delete_if_old(path).map(|()| None);
        }
        if path != self.file(id, EXTENSION) {
            return Ok(None);
        }

        let file = open(path, false)?;
        if is_locked(&file)? {
            return Ok(None);
        }
        let Some(Contents { is_noticed, entries }) = read(&file, boot)? else {
            delete_if_old(path)?;
            return Err(io::Error::other("it is a copy, or from an earlier boot or another release"));
        };

        let of_cluster = entries.iter().filter(|(_, entry)| entry.cluster == cluster);
        let leases: Vec<_> = of_cluster.map(|(_, entry)| entry.lease).collect();
        if !leases.is_empty() {
            return Ok(Some(EndedWill { id, leases }));
        }

        // The executors of other clusters get their time. It counts from this write, because the holder's last one may be days old.
        if entries.is_empty() {
            fs::remove_file(path)?;
        } else if is_noticed {
            delete_if_old(path)?;
        } else {
            open(path, true)?.write_all_at(&[1], NOTICED_OFFSET as u64)?;
        }
        Ok(None)
    }

    pub(in crate::will) async fn remove_entries(&self, wills: Vec<u128>, cluster: ClusterId) {
        let folder = self.clone();
        let remove = move || {
            for path in wills.into_iter().map(|id| folder.file(id, EXTENSION)) {
                if let Err(error) = remove_entries(&path, cluster) {
                    folder.report(&path, &error);
                }
            }
        };
        let _ = runtime::spawn_blocking(remove).await;
    }
}

/// If the executors of two clusters do this at once, both may leave the file. The next scan finds it empty.
pub(super) fn remove_entries(path: &Path, cluster: ClusterId) -> io::Result<()> {
    let file = open(path, true)?;
    let Some(Contents { entries, .. }) = read(&file, boot_id()?)? else { return Ok(()) };
    if entries.iter().all(|(_, entry)| entry.cluster == cluster) {
        return fs::remove_file(path);
    }

    for (slot, _) in entries.iter().filter(|(_, entry)| entry.cluster == cluster) {
        file.write_all_at(&[0; SLOT_BYTES], format::slot_offset(*slot) as u64)?;
    }
    Ok(())
}

/// Follows no link, and doesn't wait for the other end of a pipe.
pub(super) fn open(path: &Path, may_write: bool) -> io::Result<File> {
    let file =
        File::options().read(true).write(may_write).custom_flags(O_NOFOLLOW | O_NONBLOCK).open(path)?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(io::Error::other("it is no regular file")) }
}

/// Whether another open file has the exclusive lock. Executors take shared ones, so they don't hinder each other.
pub(super) fn is_locked(file: &File) -> io::Result<bool> {
    Ok(!is_granted(file.try_lock_shared())?)
}

fn read(file: &File, boot: u128) -> io::Result<Option<Contents>> {
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    Ok(format::decode(&bytes, file_id(&file.metadata()?, boot)))
}

pub(super) fn file_id(found: &Metadata, boot: u128) -> FileId {
    FileId { boot, device: found.dev(), inode: found.ino() }
}

pub(super) fn boot_id() -> io::Result<u128> {
    let id = storage::boot_id().and_then(|id| u128::from_str_radix(&id.replace('-', ""), 16).ok());
    id.ok_or_else(|| io::Error::other("the kernel's boot id can't be read in /proc"))
}

fn delete_if_old(path: &Path) -> io::Result<()> {
    let written = fs::symlink_metadata(path)?.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
    if runtime::unix_time().saturating_sub(written) >= KEEP_TIME {
        fs::remove_file(path)?;
    }
    Ok(())
}

fn own_user() -> u32 {
    rustix::process::geteuid().as_raw()
}
