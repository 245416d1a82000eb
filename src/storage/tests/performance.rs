//! Disk space, writes per second, and the latency of one write. The default run is short. To measure:
//! `LEASEHOLD_STORAGE_PAIRS=1000000 cargo test --profile bench --lib storage::tests::performance -- --nocapture`.

use std::{
    fs::{self, File},
    io::Write as _,
    time::Duration,
};

use super::*;
use crate::{
    runtime::clock::{Clock as _, SystemClock},
    types::Moment,
};

/// The number of entries that are not purged.
const UNPURGED_ENTRIES: u64 = 20_000;

fn dir_bytes(dir: &Path) -> u64 {
    let size = |item: io::Result<fs::DirEntry>| {
        let item = item.unwrap();
        let meta = item.metadata().unwrap();
        if meta.is_dir() { dir_bytes(&item.path()) } else { meta.len() }
    };
    fs::read_dir(dir).unwrap().map(size).sum()
}

fn since(start: Moment) -> Duration {
    SystemClock.now().since(start)
}

fn percentile(times: &mut [Duration], percent: usize) -> Duration {
    times.sort();
    times[(times.len() - 1) * percent / 100]
}

#[tokio::test]
async fn disk_space_stays_bounded_when_old_entries_are_purged() {
    let pairs: u64 =
        std::env::var("LEASEHOLD_STORAGE_PAIRS").ok().and_then(|pairs| pairs.parse().ok()).unwrap_or(20_000);
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open_journal(dir.path(), LogSettings::default()).unwrap();
    let total = pairs * 2;
    let start = SystemClock.now();
    let (mut index, mut largest) = (0, 0);
    let mut slowest = Duration::ZERO;
    while index < total {
        // 64 entries of 100 bytes at once, as 64 tasks would append them.
        let before = SystemClock.now();
        let mut results = Vec::new();
        for index in index..index + 64 {
            let (sender, receiver) = tokio::sync::oneshot::channel();
            let callback = Box::new(move |result| drop(sender.send(result)));
            journal.append(vec![(index, Bytes::from(vec![index as u8; 100]))], callback).await.unwrap();
            results.push(receiver);
        }
        for result in results {
            result.await.unwrap().unwrap();
        }
        slowest = slowest.max(since(before));
        index += 64;
        if index % 5_120 == 0 && index > UNPURGED_ENTRIES {
            journal.purge(index - UNPURGED_ENTRIES, bytes("log id")).await.unwrap();
            largest = largest.max(dir_bytes(dir.path()));
        }
    }
    let elapsed = since(start);
    largest = largest.max(dir_bytes(dir.path()));
    journal.close().await.unwrap();
    let opening = SystemClock.now();
    let (journal, recovered) = open_journal(dir.path(), LogSettings::default()).unwrap();
    println!(
        "{index} entries: {:.1} MiB at most, {:.0} entries/s, slowest round {slowest:?}, reopened {} entries in {:?}",
        largest as f64 / 1048576.0,
        index as f64 / elapsed.as_secs_f64(),
        recovered.entries.len(),
        since(opening),
    );
    assert!(largest <= 256 << 20, "{largest} bytes");
    journal.close().await.unwrap();
}

/// Prints the latency of a durable append beside the least possible one: writing 512 bytes and an `fdatasync`.
#[tokio::test]
async fn append_latency_is_printed_beside_that_of_fdatasync() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open_journal(dir.path(), LogSettings::default()).unwrap();
    let mut bare = File::create(dir.path().join("bare")).unwrap();
    let (mut least, mut appends) = (Vec::new(), Vec::new());
    for index in 0..300 {
        let start = SystemClock.now();
        bare.write_all(&[7; 512]).unwrap();
        bare.sync_data().unwrap();
        least.push(since(start));
        let start = SystemClock.now();
        append(&journal, vec![(index, Bytes::from(vec![7; 512]))]).await.unwrap();
        appends.push(since(start));
    }
    for percent in [50, 99] {
        println!(
            "p{percent}: 512 bytes + fdatasync {:?}, durable append {:?}",
            percentile(&mut least, percent),
            percentile(&mut appends, percent)
        );
    }
    journal.close().await.unwrap();
}
