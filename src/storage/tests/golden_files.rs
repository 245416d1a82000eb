//! Golden files of everything that this library writes to a data directory, and damaged versions of them. The format of
//! sled's own files depends on the pinned version of sled.

use std::fs;

use super::{
    super::{
        DataDir, IdentityStore as _, StoredIdentity,
        head_record::{Change, HeadRecord},
        identity_file::{FileId, IdentityFile},
        log_files,
        log_format::{self, FILE_HEADER_BYTES, FileHeader},
        snapshot_files::SnapshotFiles,
    },
    *,
};
use crate::{
    codec::FORMAT_VERSION,
    testing::golden,
    types::{AgentName, ClusterId, NodeId},
};

fn node() -> NodeId {
    NodeId::from_bits(0x0102_0304_0506_0708)
}

fn agent() -> AgentName {
    AgentName::new("agent-a").unwrap()
}

/// With a checksum at the end, as the identity file and the head record have it.
fn with_checksum(body: &[u8]) -> Vec<u8> {
    [body, &crc32fast::hash(body).to_le_bytes()].concat()
}

fn without_checksum(goldens: &[Vec<u8>]) -> Vec<Vec<u8>> {
    goldens.iter().map(|golden| golden[..golden.len() - 4].to_vec()).collect()
}

fn assert_every_flipped_bit_is_refused(golden: &[u8], is_refused: impl Fn(&[u8]) -> bool) {
    for bit in 0..golden.len() * 8 {
        let mut flipped = golden.to_vec();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(is_refused(&flipped), "bit {} of byte {}", bit % 8, bit / 8);
    }
}

#[test]
fn identity_file_matches_its_golden_files() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("identity");
    let data_dir = DataDir::open(dir.path()).unwrap();
    let new = data_dir.load_or_create_identity(node(), &agent()).unwrap();
    // The file describes itself and the machine, which differ in each run.
    let golden_of = |name: &str, start_number: u64, boot: Option<&str>| {
        let content = IdentityFile::decode(&path, &fs::read(&path).unwrap()).unwrap();
        let file = FileId { created_ns: Some(1 << 60), inode: Some(1 << 40) };
        let content = IdentityFile { start_number, boot: boot.map(str::to_owned), file, ..content };
        golden::check_bytes(name, &content.encode())
    };
    let new_golden = golden_of("storage/identity_new", 0, None);

    let founded = StoredIdentity {
        cluster_id: Some(ClusterId::from_bits(0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10)),
        bootstrap_plan: Bytes::from_static(b"plan"),
        ..new.clone()
    };
    data_dir.save_identity(&founded).unwrap();
    data_dir.ensure_log(|_| Ok(())).unwrap();
    let founded_golden = golden_of("storage/identity", 1 << 33, Some("168c88e6-2fbb-4c53-9a70-bff40b7c569c"));
    drop(data_dir);

    for (golden, expected) in [(&new_golden, new), (&founded_golden, founded)] {
        fs::write(&path, golden).unwrap();
        let data_dir = DataDir::open(dir.path()).unwrap();
        assert_eq!(data_dir.load_or_create_identity(NodeId::from_bits(9), &agent()).unwrap(), expected);
    }
    let decode = |bytes: &[u8]| IdentityFile::decode(&path, bytes);
    assert!(!decode(&new_golden).unwrap().log_created && decode(&founded_golden).unwrap().log_created);
    assert_every_flipped_bit_is_refused(&founded_golden, |bytes| decode(bytes).is_err());
    let goldens = [new_golden, founded_golden];
    golden::for_each_damaged(&goldens, |bytes| drop(decode(bytes)));
    golden::for_each_damaged(&without_checksum(&goldens), |body| {
        if let Ok(file) = decode(&with_checksum(body)) {
            assert_eq!(decode(&file.encode()).unwrap(), file);
        }
    });
}

fn head_record() -> HeadRecord {
    HeadRecord {
        group: 1 << 40,
        first_index: (1 << 41) + 1,
        end_index: 1 << 42,
        purged: Some((1 << 41, bytes("purge mark"))),
        vote: Some(bytes("vote")),
        committed: Some(bytes("commit mark")),
        snapshot_number: 1 << 43,
    }
}

#[test]
fn head_record_matches_its_golden_files() {
    let goldens = [
        golden::check_bytes("storage/head", &head_record().encode()),
        golden::check_bytes("storage/head_new", &HeadRecord::default().encode()),
    ];
    assert_eq!(HeadRecord::decode(&goldens[0]), Ok(head_record()));
    assert_eq!(HeadRecord::decode(&goldens[1]), Ok(HeadRecord::default()));
    assert_every_flipped_bit_is_refused(&goldens[0], |bytes| HeadRecord::decode(bytes).is_err());
    golden::for_each_damaged(&goldens, |bytes| drop(HeadRecord::decode(bytes)));
    golden::for_each_damaged(&without_checksum(&goldens), |body| {
        if let Ok(head) = HeadRecord::decode(&with_checksum(body)) {
            assert_eq!(HeadRecord::decode(&head.encode()), Ok(head));
        }
    });
}

#[test]
fn log_file_matches_its_golden_file() {
    let header = FileHeader { first_group: 1 << 40, salt: 0x0102_0304_0506_0708 };
    let changes = [
        Change::Append(vec![(1 << 41, bytes("an entry")), ((1 << 41) + 1, bytes("another"))]),
        Change::SaveVote(bytes("vote")),
        Change::SaveCommitted(bytes("commit mark")),
        Change::TruncateAfter(Some(1 << 41)),
        Change::TruncateAfter(None),
        Change::Purge(1 << 42, bytes("purge mark")),
        Change::NoteSnapshot(1 << 43),
    ];
    let mut encoded = Vec::new();
    changes.iter().for_each(|change| log_format::encode_change(change, &mut encoded));
    let group = log_format::encode_group(header.salt, header.first_group, &encoded).unwrap();
    let golden = golden::check_bytes("storage/log_file", &[header.encode(), group].concat());

    let (file_header, group) = golden.split_at(FILE_HEADER_BYTES);
    let decode_header = |bytes: &[u8]| FileHeader::decode(Path::new("file"), bytes);
    assert_eq!(decode_header(file_header).unwrap(), Some(header));
    assert_eq!(decode_header(&[0; FILE_HEADER_BYTES]).unwrap(), None);
    assert_every_flipped_bit_is_refused(file_header, |bytes| decode_header(bytes).is_err());
    let newer = with_checksum(&[&file_header[..8], &[FORMAT_VERSION + 1], &file_header[9..25]].concat());
    let refused = decode_header(&[newer, vec![0; 3]].concat());
    assert!(matches!(refused, Err(StorageError::FormatVersion { found, .. }) if found == FORMAT_VERSION + 1));

    let decode_group = |bytes: &[u8]| {
        log_format::decode_group(header.salt, header.first_group, &Bytes::copy_from_slice(bytes))
    };
    let (stored, length) = decode_group(group).unwrap();
    assert_eq!(length, group.len());
    assert_eq!(log_format::decode_changes(&stored).unwrap(), changes);
    // The padding doesn't count.
    let content = &group[..24 + encoded.len()];
    assert_every_flipped_bit_is_refused(content, |bytes| decode_group(bytes).is_none());
    golden::for_each_damaged(&[encoded], |bytes| {
        let Ok(changes) = log_format::decode_changes(&Bytes::copy_from_slice(bytes)) else { return };
        let mut encoded = Vec::new();
        changes.iter().for_each(|change| log_format::encode_change(change, &mut encoded));
        assert_eq!(log_format::decode_changes(&encoded.into()).unwrap(), changes);
    });
}

#[test]
fn acknowledged_number_matches_its_golden_files() {
    let path = Path::new("acknowledged");
    for (name, number) in [("storage/acknowledged_new", 0), ("storage/acknowledged", (1 << 40) + 1)] {
        let golden = golden::check_bytes(name, &log_files::encode_acknowledged(number));
        let decode = |bytes: &[u8]| log_files::decode_acknowledged(path, bytes);
        assert_eq!(decode(&golden).unwrap(), number);
        assert_every_flipped_bit_is_refused(&golden, |bytes| decode(bytes).is_err());
        for version in [3, FORMAT_VERSION + 1] {
            let other = decode(&with_checksum(&[&[version], &golden[1..9]].concat()));
            assert!(matches!(other, Err(StorageError::FormatVersion { found, .. }) if found == version));
        }
        for damaged in [&[][..], &golden[..12], &[&golden[..], &[0]].concat(), &[0xff; 13]] {
            assert!(matches!(decode(damaged), Err(StorageError::Corrupted { .. })), "{damaged:?}");
        }
    }
}

#[test]
fn snapshot_file_matches_its_golden_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("snapshot-0000000000000001");
    let mut snapshots = SnapshotFiles::open(dir.path().to_owned(), 0).unwrap();
    let content = write_all(Bytes::from_static(b"and the data"));
    assert_eq!(snapshots.write(b"the meta", content).unwrap(), 1);
    let golden = golden::check_bytes("storage/snapshot", &fs::read(&path).unwrap());

    let snapshots = SnapshotFiles::open(dir.path().to_owned(), 1).unwrap();
    let load = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        snapshots.newest().map(|snapshot| read_all(&snapshot.unwrap()).unwrap())
    };
    let (meta, data) = load(&golden).unwrap();
    assert_eq!((&meta[..], &data[..]), (&b"the meta"[..], &b"and the data"[..]));
    assert_every_flipped_bit_is_refused(&golden, |bytes| load(bytes).is_err());
    golden::for_each_damaged(std::slice::from_ref(&golden), |bytes| drop(load(bytes)));
    // With a right checksum over wrong lengths, the snapshot is refused or has all bytes.
    golden::for_each_damaged(std::slice::from_ref(&golden), |bytes| {
        let mut bytes = bytes.to_vec();
        if bytes.len() >= 25 {
            let checksum = crc32fast::hash(&[&bytes[..21], &bytes[25..]].concat());
            bytes[21..25].copy_from_slice(&checksum.to_le_bytes());
        }
        if let Ok((meta, data)) = load(&bytes) {
            assert_eq!([meta, data].concat(), bytes[25..]);
        }
    });
}
