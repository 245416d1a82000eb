//! Which files an executor takes for the will of an ended process, and which it deletes.

use std::{
    fs::{self, File},
    os::unix::fs::{MetadataExt as _, symlink},
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use rustix::fs::{CWD, FileType, Mode, mknodat};
use tempfile::TempDir;

use super::{
    folder::{self, EXTENSION, Folder, NEW_EXTENSION},
    holder::Slots,
};
use crate::{
    types::{ClusterId, LeaseId},
    will::{Entry, format},
};

const OURS: ClusterId = ClusterId::from_bits(1);
const OTHER: ClusterId = ClusterId::from_bits(2);

fn entry(cluster: ClusterId, lease: u128) -> Entry {
    Entry { cluster, lease: LeaseId::from_bits(lease) }
}

/// The usual folder for temporary files may be in an overlay.
fn new_folder() -> (TempDir, Folder) {
    let temporary = TempDir::new_in("/dev/shm").unwrap();
    let folder = Folder { path: temporary.path().to_owned(), is_named: true, mistake: None };
    (temporary, folder)
}

/// A will that nobody has locked.
fn write_ended(path: &Path, entries: &[Entry]) {
    let id = folder::file_id(&File::create(path).unwrap().metadata().unwrap(), folder::boot_id().unwrap());
    let slots = entries.iter().copied().flat_map(format::encode_entry).collect();
    fs::write(path, [format::encode_header(id), slots].concat()).unwrap();
}

fn ended_leases(folder: &Folder, cluster: ClusterId) -> Vec<u128> {
    folder.scan(cluster).iter().flat_map(|will| &will.leases).map(|id| id.to_bits()).collect()
}

fn files(folder: &Folder) -> Vec<PathBuf> {
    fs::read_dir(&folder.path).unwrap().map(|file| file.unwrap().path()).collect()
}

fn make_old(path: &Path) {
    File::open(path).unwrap().set_modified(UNIX_EPOCH).unwrap();
}

#[test]
fn will_of_a_living_process_stays_locked_without_any_descriptor_and_its_copy_proves_nothing() {
    let (_temporary, folder) = new_folder();
    let mut slots = Slots::default();
    slots.write(entry(OURS, 7), &folder).unwrap();
    drop(slots);

    let [will] = &*files(&folder) else { panic!("{:?}", files(&folder)) };
    assert_eq!(fs::metadata(will).unwrap().mode() & 0o777, 0o600);
    make_old(will);
    fs::copy(will, folder.file(1, EXTENSION)).unwrap();
    assert_eq!(ended_leases(&folder, OURS), []);
    assert!(will.exists());
}

#[test]
fn deleted_will_is_written_again_with_all_its_entries() {
    let (_temporary, folder) = new_folder();
    let mut slots = Slots::default();
    slots.write(entry(OURS, 7), &folder).unwrap();
    fs::remove_dir_all(&folder.path).unwrap();
    slots.write(entry(OURS, 8), &folder).unwrap();

    let bytes = fs::read(&files(&folder)[0]).unwrap();
    assert_eq!(
        bytes[format::slot_offset(0)..],
        [7, 8].map(|id| format::encode_entry(entry(OURS, id))).concat()
    );
}

#[test]
fn each_cluster_executes_its_own_entries_and_the_last_one_deletes_the_will() {
    let (_temporary, folder) = new_folder();
    let path = folder.file(1, EXTENSION);
    write_ended(&path, &[entry(OURS, 7), entry(OTHER, 8), entry(OURS, 9)]);

    assert_eq!(ended_leases(&folder, OURS), [7, 9]);
    folder::remove_entries(&path, OURS).unwrap();
    assert_eq!(ended_leases(&folder, OURS), []);

    assert_eq!(ended_leases(&folder, OTHER), [8]);
    folder::remove_entries(&path, OTHER).unwrap();
    assert!(!path.exists());
}

#[test]
fn will_of_another_cluster_is_deleted_only_long_after_its_end_was_noticed() {
    let (_temporary, folder) = new_folder();
    let path = folder.file(1, EXTENSION);
    write_ended(&path, &[entry(OTHER, 8)]);

    make_old(&path);
    for _ in 0..2 {
        assert_eq!(ended_leases(&folder, OURS), []);
    }
    assert_eq!(ended_leases(&folder, OTHER), [8]);

    make_old(&path);
    assert_eq!(ended_leases(&folder, OURS), []);
    assert!(!path.exists());
}

#[test]
fn old_leftovers_are_deleted_and_other_files_are_left_alone() {
    let (_temporary, folder) = new_folder();
    let leftovers = [folder.file(1, EXTENSION), folder.file(2, NEW_EXTENSION)];
    let others = [folder.path.join("abc.will"), folder.file(3, "txt")];
    for path in leftovers.iter().chain(&others) {
        fs::write(path, "no will").unwrap();
    }
    assert_eq!(ended_leases(&folder, OURS), []);
    assert_eq!(files(&folder).len(), 4);

    files(&folder).iter().for_each(|path| make_old(path));
    assert_eq!(ended_leases(&folder, OURS), []);
    assert_eq!(leftovers.map(|path| path.exists()), [false; 2]);
    assert_eq!(others.map(|path| path.exists()), [true; 2]);
}

#[test]
fn links_pipes_and_huge_files_are_no_wills() {
    let (_temporary, folder) = new_folder();
    let target = folder.path.join("target");
    write_ended(&target, &[entry(OURS, 7)]);
    symlink(&target, folder.file(1, EXTENSION)).unwrap();
    mknodat(CWD, folder.file(2, EXTENSION), FileType::Fifo, Mode::RWXU, 0).unwrap();

    let huge = folder.file(3, EXTENSION);
    write_ended(&huge, &[entry(OURS, 8)]);
    File::options().write(true).open(&huge).unwrap().set_len(1 << 40).unwrap();

    write_ended(&folder.file(4, EXTENSION), &[entry(OURS, 9)]);
    assert_eq!(ended_leases(&folder, OURS), [9]);
}

#[test]
fn unfit_folder_gets_no_will() {
    let (_temporary, real) = new_folder();
    let link = real.path.join("link");
    symlink(&real.path, &link).unwrap();

    for (path, is_named, expected) in [
        (link, false, "no folder of this user"),
        ("wills".into(), true, "not absolute"),
        ("/proc".into(), true, "its file system is none of"),
    ] {
        let folder = Folder { path, is_named, mistake: None };
        let error = Slots::default().write(entry(OURS, 7), &folder).unwrap_err().to_string();
        assert!(error.contains(expected) && error.contains("LEASEHOLD_WILL_DIR"), "{error}");
    }
}
