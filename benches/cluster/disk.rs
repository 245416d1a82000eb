//! The size of a data directory.

use std::{path::Path, time::Instant};

use crate::{
    Options,
    local_cluster::{self, LocalCluster},
    process_cluster,
    report::Report,
};

/// The size of the data directory after many acquires and releases.
pub(crate) async fn measure(options: &Options, folder: &Path, report: &mut Report) {
    const MILLION: usize = 1_000_000;
    const TASKS: usize = 512;
    const SLICES: usize = 10;
    let folder = folder.join("disk");
    std::fs::create_dir_all(&folder).expect("a folder");
    let cluster = LocalCluster::start(3, Some(&folder)).await;
    let leader = cluster.leader().await;
    let pairs = if options.long { MILLION } else { options.pick(20_000, 50_000) };
    let (start, mut done, mut size_at_half, mut size_max) = (Instant::now(), 0, 0.0, 0.0_f64);
    for slice in 0..SLICES {
        done += local_cluster::run_pairs(&leader, TASKS, pairs / SLICES).await;
        let size = largest_data_dir_mib(&folder);
        size_max = size_max.max(size);
        if slice + 1 == SLICES / 2 {
            size_at_half = size;
        }
    }
    let (size, rate) = (largest_data_dir_mib(&folder), done as f64 / start.elapsed().as_secs_f64());
    report.add(
        &format!("data directory after {done} acquires and releases (largest size meanwhile), rate"),
        format!("{size:.1} MiB ({size_max:.1}), {rate:.0} /s"),
    );
    let name = "data directory after 1,000,000 acquires and releases";
    if options.long {
        report.at_most(name, format!("{size:.1} MiB"), size, 256.0, "256 MiB");
    } else {
        let growth = ((size - size_at_half) / (done as f64 / 2.0)).max(0.0);
        let extrapolated = size + growth * (MILLION - done) as f64;
        let name = format!("{name}, EXTRAPOLATED from {done}");
        report.at_most(&name, format!("{extrapolated:.1} MiB"), extrapolated, 256.0, "256 MiB");
    }
    cluster.stop().await;
}

/// The size of the largest of the three data directories.
fn largest_data_dir_mib(folder: &Path) -> f64 {
    (0..3).map(|at| process_cluster::folder_mib(&folder.join(format!("agent-{at}")))).fold(0.0, f64::max)
}
