//! The line of `status` about scheduled jobs.

use leasehold::{errors::ReadError, leases::JobInfo};

use crate::{error::describe_error, output};

/// The line names at most this many jobs.
const NAMED_MAX: usize = 5;

/// `None` if all jobs are well.
pub(super) fn describe(jobs: &Result<Vec<JobInfo>, ReadError>) -> Option<String> {
    // A reader may lack the permission, and an older agent has no list. Neither is a fault of the cluster.
    let jobs = match jobs {
        Ok(jobs) => jobs,
        Err(error) => return Some(format!("the jobs were not checked: {}", describe_error(error))),
    };

    let bad: Vec<&JobInfo> = jobs.iter().filter(|job| job.needs_attention()).collect();
    if bad.is_empty() {
        return None;
    }

    let mut named: Vec<String> = bad.iter().take(NAMED_MAX).map(|job| describe_job(job)).collect();
    if bad.len() > NAMED_MAX {
        named.push(format!("and {} more", bad.len() - NAMED_MAX));
    }
    Some(format!(
        "! {} of {}: {}; see `leasehold jobs`",
        bad.len(),
        output::counted(jobs.len(), "job"),
        named.join(", ")
    ))
}

fn describe_job(job: &JobInfo) -> String {
    let state = match (job.has_failed, job.is_overdue) {
        (true, true) => "has failed and is overdue",
        (true, false) => "has failed",
        (false, _) => "is overdue",
    };
    format!("{:?} {state}", job.name)
}
