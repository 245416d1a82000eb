//! [`DiskMonitor`]: how long the writes of the log take, also those that have not ended.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use openraft::{Instant as _, type_config::TypeConfigExt as _};
use serde::{Deserialize, Serialize};

use super::types::{Instant, Types};
use crate::{config::timers::DISK_HANGS_AFTER, runtime::lock};

/// The duration of a write says nothing any more after this time.
const MEMORY: Duration = Duration::from_secs(10);

/// How slow a disk is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskDelay {
    /// The duration of the last write, or zero if that was long ago.
    pub(crate) last_write: Duration,
    /// For how long writes have waited without any of them ending.
    pub(crate) stalled_for: Duration,
}

impl DiskDelay {
    /// The time that the next write probably takes.
    pub(crate) fn expected(self) -> Duration {
        self.last_write.max(self.stalled_for)
    }

    pub(crate) fn hangs(self) -> bool {
        self.stalled_for >= DISK_HANGS_AFTER
    }
}

/// See the module's documentation. Clones share it.
#[derive(Clone, Default)]
pub(super) struct DiskMonitor(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    pending: usize,
    /// Since when no write has ended, while there are any.
    busy_since: Option<Instant>,
    /// The duration and the end of the last write.
    last_write: Option<(Duration, Instant)>,
}

/// A write that ends when this is dropped.
pub(super) struct PendingWrite {
    monitor: DiskMonitor,
    began: Instant,
}

impl DiskMonitor {
    pub(super) fn begin_write(&self) -> PendingWrite {
        let (mut state, began) = (lock(&self.0), Types::now());
        state.pending += 1;
        state.busy_since.get_or_insert(began);
        PendingWrite { monitor: self.clone(), began }
    }

    pub(super) fn delay(&self) -> DiskDelay {
        let state = lock(&self.0);
        let last_write = state.last_write.filter(|(_, ended)| ended.elapsed() < MEMORY);
        DiskDelay {
            last_write: last_write.map(|(took, _)| took).unwrap_or_default(),
            stalled_for: state.busy_since.map(|since| since.elapsed()).unwrap_or_default(),
        }
    }
}

impl Drop for PendingWrite {
    fn drop(&mut self) {
        let (mut state, now) = (lock(&self.monitor.0), Types::now());
        state.pending -= 1;
        state.busy_since = (state.pending > 0).then_some(now);
        state.last_write = Some((now.saturating_duration_since(self.began), now));
    }
}
