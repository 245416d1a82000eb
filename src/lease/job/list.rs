//! [`ClusterHandle`], continued: list the scheduled jobs, and retire one. `src/state_machine/jobs.rs` has the rules.

use crate::{
    error::{MemberError, ReadError},
    lease::cluster::{ClusterHandle, READ_TIMEOUT},
    rpc::{Call, Filter, RequestError},
    state_machine::{JobInfo, Outcome},
    types::{Diagnostic, Name, limits::PAGE_MAX, text},
};

impl ClusterHandle {
    /// The [scheduled jobs](crate::operations::run#a-job-on-one-of-many-hosts) whose names start with the prefix, in the order of
    /// their names. The cluster knows a job from its first run on. Cancel-safe.
    ///
    /// More than 1000 jobs are read in several steps, so the list need not be the state of one moment.
    ///
    /// ```no_run
    /// # async fn example(cluster: &leasehold::ClusterHandle) -> leasehold::Result<()> {
    /// for job in cluster.jobs("").await?.iter().filter(|job| job.needs_attention()) {
    ///     println!("{} {}", job.name, job.last_run);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`ReadError`] if the cluster didn't answer within 10 s, no name can start with the prefix, or the asked agent is older than 0.4.0.
    pub async fn jobs(&self, prefix: &str) -> Result<Vec<JobInfo>, ReadError> {
        let mut all: Vec<JobInfo> = Vec::new();
        loop {
            let after = all.last().map(|job| job.name.clone());
            let (page, more) = self.jobs_page(prefix, after, PAGE_MAX).await?;
            all.extend(page);
            if !more {
                return Ok(all);
            }
        }
    }

    /// A page of [`jobs`](Self::jobs), and whether there are more.
    pub(crate) async fn jobs_page(
        &self,
        prefix: &str,
        after: Option<Name>,
        limit: usize,
    ) -> Result<(Vec<JobInfo>, bool), ReadError> {
        Filter::prefix(prefix)?;
        let limit = u32::try_from(limit).unwrap_or(u32::MAX);
        Ok(self.read(Call::jobs(prefix.to_owned(), after, limit)).await?)
    }

    /// Hides a job from [`jobs`](Self::jobs) and from the metrics until its next run, as after it was removed, or moved to a later time.
    /// It stops no job, and lets no slot run again. A client needs the permission to revoke the name.
    ///
    /// Not cancel-safe: after dropping the future, the job may be retired or not. Calling it again is harmless.
    ///
    /// # Errors
    /// [`MemberError::Refused`] if the cluster knows no such job, or if it is running. Each other variant says whether the job may
    /// have been retired.
    pub async fn retire_job(&self, name: &str) -> Result<(), MemberError> {
        let refused = |cause: Diagnostic| MemberError::Refused { detail: cause.to_string() };
        let name = Name::new(name).map_err(|error| refused(Diagnostic::of(error)))?;
        let report =
            self.read(Call::name_report(name.clone(), false)).await.map_err(RequestError::of_read)?;

        let Some(run) = report.last_run else {
            return Err(refused(
                text!["the cluster knows no run of a job {name:?}"].help("`leasehold jobs` lists the names"),
            ));
        };
        if run.duration.is_none() {
            return Err(refused(
                text!["{name:?} {run}"].help("wait for the end of that run, or revoke its lease"),
            ));
        }

        match Call::retire_job(name, run.token).send(&**self.requester(), READ_TIMEOUT).await.result? {
            Outcome::JobRetired => Ok(()),
            other => Err(MemberError::Unknown { detail: format!("unexpected outcome: {other:?}").into() }),
        }
    }
}
