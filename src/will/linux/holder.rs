//! The will of this process. All its agents and clients share one file. `../mod.rs` has the safety argument.

use std::{
    collections::VecDeque,
    fs::{self, File},
    io, mem,
    os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::Path,
    process,
    sync::{Mutex, OnceLock},
};

use memmap2::{MmapOptions, MmapRaw};
use tokio::sync::Mutex as AsyncMutex;

use super::folder::{self, EXTENSION, Folder, NEW_EXTENSION};
use crate::{
    runtime::{self, lock},
    types::{Diagnostic, text},
    will::{
        Entry, FOLDER_VARIABLE,
        format::{self, FileId, SLOTS_MAX},
    },
};

/// See [`crate::will::Slot`].
pub(crate) struct Slot {
    will: &'static ProcessWill,
    number: usize,
}

#[derive(Default)]
struct ProcessWill {
    process: u32,
    /// A write keeps this locked, for as long as its disk stalls.
    slots: Mutex<Slots>,
    /// The slots that were dropped since the last write.
    dropped: Mutex<Vec<usize>>,
    /// Locked during a write on another thread, so that a stalled disk blocks only one thread.
    disk: AsyncMutex<()>,
    /// A forked child inherits this memory, maybe with a locked mutex. It keeps its parent's lock, and writes a will of its own here.
    of_child: OnceLock<Box<ProcessWill>>,
}

#[derive(Default)]
pub(super) struct Slots {
    file: Option<WillFile>,
    /// What the file has in each slot.
    entries: Vec<Entry>,
    /// The longest unused first, because the release of a lease may still be under way.
    free: VecDeque<usize>,
}

/// A descriptor to write with. It doesn't have the lock.
struct WillFile {
    file: File,
    id: FileId,
}

impl Slot {
    pub(in crate::will) async fn write(entry: Entry) -> Result<Self, Diagnostic> {
        let will = ProcessWill::current();
        let folder = Folder::of_this_process();

        // The default is in memory, where nothing stalls.
        if !folder.is_named {
            return will.write(entry, &folder);
        }

        let turn = will.disk.lock().await;
        let write = move || {
            let _turn = turn;
            will.write(entry, &folder)
        };
        runtime::spawn_blocking(write).await.unwrap_or_else(|_| Err(text!["the runtime is shutting down"]))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if self.will.process == process::id() {
            lock(&self.will.dropped).push(self.number);
        }
    }
}

impl ProcessWill {
    fn current() -> &'static Self {
        static FIRST: OnceLock<Box<ProcessWill>> = OnceLock::new();

        let process = process::id();
        let new = || Box::new(Self { process, ..Self::default() });
        let mut will = FIRST.get_or_init(new);
        while will.process != process {
            will = will.of_child.get_or_init(new);
        }
        will
    }

    fn write(&'static self, entry: Entry, folder: &Folder) -> Result<Slot, Diagnostic> {
        let mut slots = lock(&self.slots);
        slots.free.extend(lock(&self.dropped).drain(..));
        Ok(Slot { will: self, number: slots.write(entry, folder)? })
    }
}

impl Slots {
    /// Returns the number of the slot.
    pub(super) fn write(&mut self, entry: Entry, folder: &Folder) -> Result<usize, Diagnostic> {
        let number = self.free.front().copied().unwrap_or(self.entries.len());
        if number == SLOTS_MAX {
            return Err(
                text!["its will is full, with {SLOTS_MAX} leases"].help("use the option for fewer leases")
            );
        }

        self.write_slot(number, entry, folder).map_err(|error| {
            let path = &folder.path;
            text!["can't write a will in {path:?}: {error}"]
                .help(format!("name a folder on a local disk or a tmpfs in {FOLDER_VARIABLE}"))
        })?;

        match self.free.pop_front() {
            Some(_) => self.entries[number] = entry,
            None => self.entries.push(entry),
        }
        Ok(number)
    }

    fn write_slot(&mut self, number: usize, entry: Entry, folder: &Folder) -> io::Result<()> {
        let will = match self.file.take().and_then(WillFile::if_usable) {
            Some(will) => will,
            None => WillFile::create(folder, &self.entries)?,
        };
        let offset = format::slot_offset(number) as u64;
        self.file.insert(will).file.write_all_at(&format::encode_entry(entry), offset)
    }
}

impl WillFile {
    fn if_usable(self) -> Option<Self> {
        let found = self.file.metadata().ok().filter(|found| folder::file_id(found, self.id.boot) == self.id);
        let Some(found) = found else {
            // The program has closed the descriptor. Its number may belong to another file now, which must stay open and unchanged.
            mem::forget(self.file);
            return None;
        };

        // A cleaner of old files may have deleted it.
        if found.nlink() == 0 { None } else { Some(self) }
    }

    /// Makes a will with these entries, which stays locked until the process ends.
    fn create(folder: &Folder, entries: &[Entry]) -> io::Result<Self> {
        folder.create()?;
        let name = runtime::random_u128();
        let new_path = folder.file(name, NEW_EXTENSION);
        let first = File::options().read(true).write(true).create_new(true).mode(0o600).open(&new_path)?;

        let publish = || {
            let (will, mapping) = Self::lock(first, &new_path)?;
            let slots: Vec<u8> = entries.iter().copied().flat_map(format::encode_entry).collect();
            will.file.write_all_at(&[format::encode_header(will.id), slots].concat(), 0)?;
            fs::rename(&new_path, folder.file(name, EXTENSION))?;
            mem::forget(mapping);
            Ok(will)
        };
        publish().inspect_err(|_| drop(fs::remove_file(&new_path)))
    }

    /// Locks the file for as long as the mapping exists, and opens it again.
    fn lock(first: File, path: &Path) -> io::Result<(Self, MmapRaw)> {
        let id = folder::file_id(&first.metadata()?, folder::boot_id()?);
        first.try_lock()?;
        let mapping = MmapOptions::new().len(1).map_raw_read_only(&first)?;
        drop(first);

        // A sandbox may imitate Linux, and free the lock with the descriptor.
        let file = folder::open(path, true)?;
        if folder::file_id(&file.metadata()?, id.boot) != id || !folder::is_locked(&file)? {
            return Err(io::Error::other("a mapping doesn't keep the lock of a file there"));
        }
        Ok((Self { file, id }, mapping))
    }
}
