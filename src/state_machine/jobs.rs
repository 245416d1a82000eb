//! The list of scheduled jobs, for operators.
//!
//! The table knows no schedules, so a job is a name with a run, and it is overdue by the slot of that run. A job that is no longer
//! deployed would be overdue for ever. So an operator can *retire* it: a mark on its last run hides it, until the next run replaces
//! that record. No rule for slots reads the mark.
//!
//! Rejected: deleting the record. That would have to move the horizon, which all jobs share (`slots.rs`).

use serde::{Deserialize, Serialize};

use super::{
    LeaseTable, Outcome, RunInfo,
    listings::{Source, merged},
};
use crate::types::{Name, generational_map::PrefixMap as _};

/// The format version from which agents list jobs, a job can be retired, and a full table forgets as many runs as a new job needs.
pub(crate) const JOBS_VERSION: u8 = 8;

/// The next run has this long to begin, after the slot of the last one.
const OVERDUE_AFTER_MS: u64 = 60_000;

/// A [scheduled job](crate::operations::run#a-job-on-one-of-many-hosts) that has run in this cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobInfo {
    /// The name.
    pub name: Name,
    /// Its present run, or else its last one. That has the slot, the host, the result and the time of the next slot.
    pub last_run: RunInfo,
    /// Whether its last finished run has failed. A run under way doesn't change that.
    pub has_failed: bool,
    /// Whether the slot of `last_run` has been over for a minute, by the clock of the agent that has answered. That run hangs, or no
    /// process has started the next one.
    pub is_overdue: bool,
}

impl JobInfo {
    /// Whether it has failed or is overdue.
    #[must_use]
    pub fn needs_attention(&self) -> bool {
        self.has_failed || self.is_overdue
    }
}

impl LeaseTable {
    /// The jobs whose names have this prefix, in order, without the retired ones. With `after`, those behind that name.
    pub(crate) fn jobs<'a>(
        &'a self,
        prefix: &str,
        after: Option<&'a Name>,
        now_unix_ms: u64,
    ) -> impl Iterator<Item = JobInfo> + use<'a> {
        let from = after.map_or("", Name::as_str);
        let running = self.running_jobs.with_prefix(prefix.to_owned(), from).map(|(name, ())| name);
        let idle = self
            .runs
            .with_prefix(prefix.to_owned(), from)
            .filter(|(name, run)| !run.is_retired && !self.running_jobs.contains_key(*name))
            .map(|(name, _)| name);

        let sources: [Source<'a, &Name>; 2] = [Box::new(running), Box::new(idle)];
        let names = merged(sources, |name| *name).filter(move |name| Some(*name) != after);
        names.filter_map(move |name| self.job(name, now_unix_ms))
    }

    fn job(&self, name: &Name, now_unix_ms: u64) -> Option<JobInfo> {
        let run = self.latest_run(name)?;
        Some(JobInfo {
            name: name.clone(),
            last_run: run.info(),
            has_failed: self
                .runs
                .get(name)
                .is_some_and(|ended| !ended.is_retired && ended.exit_code != Some(0)),
            is_overdue: now_unix_ms.saturating_sub(run.end_of_slot_unix_ms()) >= OVERDUE_AFTER_MS,
        })
    }

    /// A later run would have cleared the mark, so a late duplicate of the command finds nothing to do.
    pub(super) fn retire_job(&mut self, name: &Name, token: u64) -> Outcome {
        if let Some(run) = self.runs.get_mut(name)
            && run.token.get() == token
        {
            run.is_retired = true;
        }
        Outcome::JobRetired
    }
}
