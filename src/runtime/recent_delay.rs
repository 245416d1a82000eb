//! [`RecentDelay`]: an estimate that several tasks share.

use std::{sync::Mutex, time::Duration};

use super::{Stopwatch, lock};
use crate::types::DelayEstimate;

/// An estimate is forgotten when it has had no sample for this long.
const MEMORY: Duration = Duration::from_secs(30);

/// How long something has taken lately. Zero if nothing is known.
#[derive(Debug, Default)]
pub(crate) struct RecentDelay(Mutex<Option<(DelayEstimate, Stopwatch)>>);

impl RecentDelay {
    pub(crate) fn get(&self) -> Duration {
        recent(*lock(&self.0)).get()
    }

    pub(crate) fn note(&self, sample: Duration) {
        let mut state = lock(&self.0);
        let mut estimate = recent(*state);
        estimate.note(sample);
        *state = Some((estimate, Stopwatch::start()));
    }
}

fn recent(state: Option<(DelayEstimate, Stopwatch)>) -> DelayEstimate {
    state.filter(|(_, noted)| noted.elapsed() < MEMORY).map(|(estimate, _)| estimate).unwrap_or_default()
}
