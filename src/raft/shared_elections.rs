//! [`SharedElections`]: the pure [`Elections`] of a node, with a lock and a clock.

use std::sync::{Arc, Mutex, MutexGuard};

use openraft::{Instant as _, type_config::TypeConfigExt as _};
use tokio::sync::{Notify, futures::Notified};

use super::{
    elections::Elections,
    types::{Instant, Types},
};
use crate::{
    config::Timing,
    runtime::{self, Stopwatch},
    types::{Moment, NodeId},
};

/// See the module's documentation. Clones share it. Nothing else may be locked while it is.
#[derive(Clone)]
pub(super) struct SharedElections(Arc<Shared>);

struct Shared {
    /// The zero of its moments, on the clock for timers.
    created: Instant,
    since_created: Stopwatch,
    elections: Mutex<Elections>,
    answered: Notify,
}

impl SharedElections {
    pub(super) fn new(node: NodeId, timing: Timing) -> Self {
        let elections = Mutex::new(Elections::new(node, timing));
        let (since_created, created) = (Stopwatch::start(), Types::now());
        Self(Arc::new(Shared { created, since_created, elections, answered: Notify::new() }))
    }

    pub(super) fn moment_of(&self, instant: Instant) -> Moment {
        Moment::ZERO + instant.saturating_duration_since(self.0.created)
    }

    pub(super) fn now(&self) -> Moment {
        Moment::ZERO + self.0.since_created.elapsed()
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Elections> {
        runtime::lock(&self.0.elections)
    }

    /// Calls `f` with the machine and the present time.
    pub(super) fn with<T>(&self, f: impl FnOnce(&mut Elections, Moment) -> T) -> T {
        f(&mut self.lock(), self.now())
    }

    /// The same for the answer of a member.
    pub(super) fn note_answer(&self, note: impl FnOnce(&mut Elections, Moment)) {
        self.with(note);
        self.0.answered.notify_waiters();
    }

    /// Resolves at the next answer after this call.
    pub(super) fn next_answer(&self) -> Notified<'_> {
        self.0.answered.notified()
    }
}
