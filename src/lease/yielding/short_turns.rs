//! [`ShortTurns`]: warns of holders that prefer each other, and so take turns for ever.
//!
//! No holder knows the test of another. It sees only that a preferred waiter recalls each of its leases on a name soon after the shortest
//! holding time. A preferred process that keeps returning looks the same, so this only warns, and the holder still yields.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use crate::{
    runtime::{
        LogLimit,
        clock::{Clock as _, SystemClock},
        lock,
    },
    types::{AgentName, Name},
};

/// A turn is short if it is recalled within this time after the shortest holding time. The last holder may pause before it asks again.
pub(super) const SHORT_TURN: Duration = Duration::from_secs(5);
/// So many short turns in a row get one warning.
const WARN_AFTER: u64 = 5;
/// A program may never ask for a name again, so the number of counts needs a limit.
const NAMES_MAX: usize = 1_024;

/// The short turns of one agent or client.
pub(super) struct ShortTurns {
    /// How many in a row each name has had. A name has no entry while it is held.
    counts: Mutex<BTreeMap<Name, u64>>,
    log_limit: Mutex<LogLimit>,
}

impl Default for ShortTurns {
    fn default() -> Self {
        Self { counts: Mutex::default(), log_limit: Mutex::new(LogLimit::new()) }
    }
}

impl ShortTurns {
    /// Returns the number of short turns before this one. The row ends here, unless [`add`](Self::add) continues it.
    pub(super) fn take(&self, name: &Name) -> u64 {
        lock(&self.counts).remove(name).unwrap_or_default()
    }

    /// Notes that this waiter has cut a turn short, after so many earlier ones.
    pub(super) fn add(&self, name: &Name, earlier: u64, waiter: &AgentName) {
        let turns = earlier + 1;
        let mut counts = lock(&self.counts);
        if counts.len() == NAMES_MAX {
            counts.pop_last();
        }
        counts.insert(name.clone(), turns);
        drop(counts);

        if turns == WARN_AFTER && lock(&self.log_limit).admit(SystemClock.now()).is_some() {
            tracing::warn!(
                "the lease on {name:?} keeps moving: a preferred waiter has recalled it soon after each of its last {turns} grants to this \
                 process, now {waiter:?}; holders that prefer each other take turns for ever, so let yield_to accept only waiters that are \
                 better than this process, not equal to it"
            );
        }
    }
}
