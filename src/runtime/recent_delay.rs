//! [`RecentDelay`]: an estimate that several tasks share.

use std::{sync::Mutex, time::Duration};

use super::{
    clock::{Clock as _, SystemClock},
    lock,
};
use crate::types::{DelayEstimate, Moment};

/// An estimate is forgotten when it has had no sample for this long.
const MEMORY: Duration = Duration::from_secs(30);

/// How long something has taken lately. Zero if nothing is known.
#[derive(Debug, Default)]
pub(crate) struct RecentDelay(Mutex<Option<(DelayEstimate, Moment)>>);

impl RecentDelay {
    pub(crate) fn get(&self) -> Duration {
        recent(*lock(&self.0), SystemClock.now()).get()
    }

    /// Notes something that began at this reading of the system's clock, and has ended now.
    pub(crate) fn note_since(&self, began: Moment) {
        let (mut state, now) = (lock(&self.0), SystemClock.now());
        let mut estimate = recent(*state, now);
        estimate.note(now.since(began));
        *state = Some((estimate, now));
    }
}

fn recent(state: Option<(DelayEstimate, Moment)>, now: Moment) -> DelayEstimate {
    state.filter(|(_, noted)| now.since(*noted) < MEMORY).map(|(estimate, _)| estimate).unwrap_or_default()
}
