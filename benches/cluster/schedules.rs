//! How soon scheduled jobs begin after their slot. Each of three durable agents has a loop for every job.

use std::{
    collections::BTreeSet,
    path::Path,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use leasehold::Lease;

use crate::{
    Options,
    local_cluster::LocalCluster,
    report::{Report, Samples, format_ms},
};

const SCHEDULE: &str = "*/5 * * * * *";
const SLOT: Duration = Duration::from_secs(5);

/// Each run: its job, its slot, and how long after that it has begun.
type Runs = Arc<Mutex<Vec<(usize, SystemTime, Duration)>>>;

pub(crate) async fn measure(options: &Options, folder: &Path, report: &mut Report) {
    for (jobs, target_ms, target) in [(1, 20.0, "20 ms"), (1_000, 1_000.0, "1 s")] {
        let cluster = LocalCluster::start(3, Some(&folder.join(format!("schedules-{jobs}")))).await;
        let delays = run_jobs(&cluster, jobs, options.pick(2, 6)).await;
        let (name, latest_ms) = (format!("{jobs} schedules"), delays.range().1);
        report.add(&format!("{name}: from the slot to the run, p50 / p99"), format_ms(&delays));
        report.at_most(
            &format!("{name}: the latest run"),
            format!("{latest_ms:.1} ms"),
            latest_ms,
            target_ms,
            target,
        );
        cluster.stop().await;
    }
}

/// The delays of all runs in so many slots. Panics if a job skips or repeats one of them, or if another lease is lost.
async fn run_jobs(cluster: &LocalCluster, jobs: usize, slots: usize) -> Samples {
    let bystander = cluster.agents[0].acquire("bystander").await.expect("a free name");
    let runs = Runs::default();
    for agent in &cluster.agents {
        for job in 0..jobs {
            let runs = runs.clone();
            let work = move |lease: Arc<Lease>| {
                let seconds = lease.slot().expect("a scheduled job").timestamp().as_second();
                let slot = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds as u64);
                runs.lock().expect("no task panics").push((job, slot, slot.elapsed().unwrap_or_default()));
                std::future::ready(())
            };
            agent.lease(&format!("job-{job}")).cron(SCHEDULE).singleton(work).expect("a valid schedule");
        }
    }

    // Only the slots count for which all loops were there.
    let measured = SystemTime::now() + SLOT..SystemTime::now() + SLOT * (slots as u32 + 1);
    tokio::time::sleep(SLOT * (slots as u32 + 2)).await;
    bystander.check().expect("the jobs cost no lease");

    let (mut delays, mut distinct) = (Samples::default(), BTreeSet::new());
    for (job, slot, delay) in
        runs.lock().expect("no task panics").iter().filter(|run| measured.contains(&run.1))
    {
        assert!(distinct.insert((*job, *slot)), "job {job} has run a slot twice");
        delays.add_ms(*delay);
    }
    assert_eq!(delays.len(), jobs * slots, "a slot is missed");
    delays
}
