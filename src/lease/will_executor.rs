//! [`WillExecutor`]: lets the leases in the [wills](crate::will) of ended processes expire. An agent watches for such wills while it runs.
//! A client looks once, when it connects.
//!
//! The executor works in rounds. A round reads the folder, and sends `ExpireNow`, which an agent answers when the leases have ended
//! (`src/agent/requests/early_expiry.rs`). Each change of the folder is followed by a few rounds with growing pauses, for two reasons:
//!
//! - The kernel reports the close of a file just before it frees the lock.
//! - An acquire may still be on its way when its process has ended. So the lease ids of a will are sent again for [`REPEAT_TIME`].

use std::{collections::BTreeSet, future::pending, sync::Arc, time::Duration};

use super::requester::Requester;
use crate::{
    rpc::{Call, RequestError},
    runtime::{self, Either, Stopwatch},
    types::{LeaseId, limits::RENEW_MAX},
    will::{Folder, Watch},
};

const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_GROWTH: u32 = 4;
/// The last pause of a series, and the one after a failure.
const PAUSE_MAX: Duration = Duration::from_millis(1_024);
const REPEAT_TIME: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the first round may delay a start.
const START_DELAY_MAX: Duration = Duration::from_secs(1);

/// See the module's documentation.
pub(crate) struct WillExecutor {
    requester: Arc<dyn Requester>,
    folder: Folder,
    watch: Option<Watch>,
    /// The time until the next round of a series. `None` between two series.
    pause: Option<Duration>,
    /// The time until the next round in any case, if the watch misses changes.
    poll_interval: Option<Duration>,
    /// The wills of the last round. One that can't be deleted is not executed again.
    executed: BTreeSet<u128>,
    /// The lease ids that are sent again, with the time since their execution.
    recent: Vec<(Stopwatch, Vec<LeaseId>)>,
    has_warned: bool,
}

impl WillExecutor {
    pub(crate) fn new(requester: Arc<dyn Requester>) -> Self {
        Self {
            requester,
            folder: Folder::of_this_process(),
            watch: None,
            pause: None,
            poll_interval: None,
            executed: BTreeSet::new(),
            recent: Vec::new(),
            has_warned: false,
        }
    }

    /// Also executes the wills that end later. `has_io` is that of [`Folder::watch`].
    pub(crate) fn watching(mut self, has_io: bool) -> Self {
        self.watch = Some(self.folder.watch(has_io));
        self
    }

    /// Executes the wills that have ended, so that even a `try_acquire` right after a restart finds its name free.
    pub(crate) async fn start(&mut self) {
        if runtime::timeout(START_DELAY_MAX, self.run_round()).await.is_err() {
            self.pause = Some(PAUSE_MIN);
        }
    }

    /// Whether [`run`](Self::run) would return at once.
    pub(crate) fn is_finished(&self) -> bool {
        self.watch.is_none() && self.pause.is_none()
    }

    /// Goes on after [`start`](Self::start). With a watch, it runs until it is dropped.
    pub(crate) async fn run(mut self) {
        while !self.is_finished() {
            let pause = self.pause.into_iter().chain(self.poll_interval).min();
            let timer = async {
                let Some(pause) = pause else { return pending().await };
                runtime::sleep(pause).await;
            };
            let change = async {
                let Some(watch) = &mut self.watch else { return pending().await };
                watch.changed().await;
            };

            self.pause = match runtime::select2(change, timer).await {
                Either::First(()) => Some(PAUSE_MIN),
                Either::Second(()) => {
                    self.pause.map(|pause| pause * PAUSE_GROWTH).filter(|pause| *pause <= PAUSE_MAX)
                }
            };
            self.run_round().await;
        }
    }

    async fn run_round(&mut self) {
        self.poll_interval = self.watch.as_mut().and_then(Watch::refresh);
        let cluster = self.requester.cluster_id();
        let mut wills = self.folder.ended_wills(cluster).await;
        let found: BTreeSet<u128> = wills.iter().map(|will| will.id).collect();
        wills.retain(|will| !self.executed.contains(&will.id));

        let new: Vec<LeaseId> = wills.iter().flat_map(|will| &will.leases).copied().collect();
        let repeated = self.recent.iter().flat_map(|(_, leases)| leases);
        let leases: Vec<LeaseId> = new.iter().chain(repeated).copied().collect();
        if let Err(failure) = self.expire(&leases).await {
            return self.handle_failure(&failure, found);
        }

        self.executed = found;
        self.recent.retain(|(since, _)| since.elapsed() < REPEAT_TIME);
        if !wills.is_empty() {
            tracing::debug!(wills = wills.len(), "the leases of processes that have ended are free");
            self.recent.push((Stopwatch::start(), new));
            self.pause = Some(PAUSE_MIN);

            // Before the repetitions, for which a short process would have no time.
            self.folder.remove_entries(wills.iter().map(|will| will.id).collect(), cluster).await;
        }
        if !self.recent.is_empty() {
            self.pause.get_or_insert(PAUSE_MAX);
        }
    }

    async fn expire(&self, leases: &[LeaseId]) -> Result<(), RequestError> {
        for leases in leases.chunks(RENEW_MAX) {
            Call::expire_now(leases.to_vec()).send(&*self.requester, REQUEST_TIMEOUT).await.result?;
        }
        Ok(())
    }

    /// The wills stay in the folder, also for other executors.
    fn handle_failure(&mut self, failure: &RequestError, found: BTreeSet<u128>) {
        self.recent.clear();

        // A new leader counts each ttl anew, so the request is still of use after an outage of any length.
        if failure.is_transient() {
            self.pause = Some(PAUSE_MAX);
        } else {
            self.executed = found;
        }

        if matches!(failure, RequestError::Stopped(_)) || std::mem::replace(&mut self.has_warned, true) {
            tracing::debug!(%failure, "can't end the leases of a process that has ended");
        } else {
            tracing::warn!("the leases of a process that has ended may last for their ttl: {failure}");
        }
    }
}
