//! A holder that yields: a fitting waiter recalls the lease, and gets the name when the holder gives it up.
//!
//! The cluster knows nothing of this. One task for each such lease waits for the shortest holding time, and then watches the queue of
//! the name. The task only sets a flag, so a yield can't break a rule: the lease stays valid until the program releases it.
//!
//! That release first tries a transfer to the chosen agent. If its waiter has gone, the transfer changes nothing, and the release
//! gives the name to the first waiter.

use std::{
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

use tokio_util::sync::CancellationToken;

use super::{ClusterHandle, Lease, Watch};
use crate::{
    error::ReadError,
    rpc::{ChangeKind, Filter},
    runtime,
    state_machine::{TransferTo, WAITER_METADATA_BYTES_MAX, WaiterInfo},
    types::{
        AgentName, Name,
        limits::{METADATA_BYTES_MAX, TTL_MAX},
    },
};

/// The default of [`Waiters::after`].
const HOLDING_TIME_MIN: Duration = Duration::from_secs(1);
/// How many waiters one read gives. The report of a name has all metadata of this many.
const PAGE_LEN: usize = WAITER_METADATA_BYTES_MAX / METADATA_BYTES_MAX;
/// The pause after a read of the queue has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

type WaiterTest = dyn Fn(&WaiterInfo) -> bool + Send + Sync;

/// The waiters to which a holder yields. For [`LeaseRequest::yield_to`](crate::leases::LeaseRequest::yield_to). Cheap to clone.
///
/// ```
/// use std::time::Duration;
///
/// use leasehold::leases::Waiters;
///
/// let take_turns = Waiters::any().after(Duration::from_secs(5));
/// let return_to_main_site = Waiters::matching(|waiter| waiter.metadata == "site=main");
/// ```
#[derive(Clone)]
pub struct Waiters {
    /// `None` for any waiter.
    test: Option<Arc<WaiterTest>>,
    holding_time_min: Duration,
}

impl Waiters {
    /// Any waiter. The first one in the queue gets the name, so all processes take turns.
    #[must_use]
    pub fn any() -> Self {
        Self { test: None, holding_time_min: HOLDING_TIME_MIN }
    }

    /// The waiters that pass this test, usually by their [`agent`](WaiterInfo::agent) or their [`metadata`](WaiterInfo::metadata). The
    /// first of them chooses the next holder: the first waiter of its agent or client gets the name, before all others.
    ///
    /// The test is called once for each waiter, also for those that have waited since before the grant. It runs on a thread for blocking
    /// work, so it delays no renewal. A panic counts as `false`. Waiters for a set are not tested, because no transfer reaches them.
    ///
    /// Beyond the first 256 waiters, the holder needs the permission to read all names that begin with its name.
    ///
    /// Two holders that prefer each other take turns for ever. So prefer only waiters that are *better* than this process.
    #[must_use]
    pub fn matching(test: impl Fn(&WaiterInfo) -> bool + Send + Sync + 'static) -> Self {
        Self { test: Some(Arc::new(test)), ..Self::any() }
    }

    /// The shortest holding time: no waiter recalls the lease earlier than this after its grant. Default: 1 s. A time above 24 h counts
    /// as 24 h.
    ///
    /// Choose several times the time that it takes to open and to close the resource. Otherwise two holders do little else.
    #[must_use]
    pub fn after(mut self, holding_time: Duration) -> Self {
        self.holding_time_min = holding_time.min(TTL_MAX);
        self
    }

    /// The next holder, if one of these waiters fits.
    async fn choose(&self, waiters: Vec<WaiterInfo>) -> Option<TransferTo> {
        let Some(test) = &self.test else { return waiters.first().map(|_| TransferTo::First) };

        for waiter in waiters.into_iter().filter(|waiter| waiter.set.is_none()) {
            let agent = waiter.agent.clone();
            let test = test.clone();
            if runtime::spawn_blocking(move || test(&waiter)).await.unwrap_or(false) {
                return Some(TransferTo::Agent(agent));
            }
        }
        None
    }
}

impl fmt::Debug for Waiters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.test.is_some() { "matching(…)" } else { "any()" };
        write!(f, "Waiters::{kind}.after({:?})", self.holding_time_min)
    }
}

/// What a lease shares with the task that watches its queue.
pub(super) struct Yielding {
    pub(super) waiters: Waiters,
    /// Set before the recall.
    successor: OnceLock<TransferTo>,
    pub(super) recall: CancellationToken,
}

impl Lease {
    /// Starts the task that recalls this lease for one of these waiters. The task ends with the lease.
    pub(super) fn begin_yielding(&mut self, waiters: Waiters) {
        let yielding =
            Arc::new(Yielding { waiters, successor: OnceLock::new(), recall: CancellationToken::new() });
        self.state.set_yielding(yielding.clone());
        self.may_yield = true;

        let cluster = ClusterHandle { context: self.context.clone() };
        let name = self.name().clone();
        let state = self.state.clone();
        self.context.requester.spawn_abortable(Box::pin(async move {
            runtime::select2(state.lost(), yielding.recall_for_waiter(&cluster, &name)).await;
        }));
    }

    /// `None` unless the request has asked to yield.
    pub(super) fn yielding(&self) -> Option<Arc<Yielding>> {
        if self.may_yield { self.state.yielding() } else { None }
    }

    /// Whether a waiter has recalled the lease.
    pub(super) fn is_yielding(&self) -> bool {
        self.yielding().is_some_and(|yielding| yielding.recall.is_cancelled())
    }

    /// The agent or client that must get the name before all other waiters.
    pub(super) fn preferred_successor(&self) -> Option<AgentName> {
        match self.yielding()?.successor.get()? {
            TransferTo::Agent(agent) => Some(agent.clone()),
            TransferTo::First => None,
        }
    }
}

impl Yielding {
    /// Waits for a fitting waiter, and recalls the lease. Returns earlier if the agent or client stops.
    async fn recall_for_waiter(&self, cluster: &ClusterHandle, name: &Name) {
        runtime::sleep(self.waiters.holding_time_min).await;

        // The watch begins with the current leases. So the first read of the queue follows its start, and no waiter is missed.
        let filter = Filter::Name(name.clone());
        let mut watch = Watch::new(cluster.requester().clone(), filter, 0).with_current_leases();
        let mut last_tested = None;
        while let Some(change) = watch.next().await {
            let may_have_new_waiter = match change.kind {
                ChangeKind::Queued { .. } => Some(change.index) > last_tested,
                ChangeKind::CurrentLeases { .. } => true,
                _ => false,
            };
            if !may_have_new_waiter {
                continue;
            }

            if let Some(successor) = self.find_successor(cluster, name, &mut last_tested).await {
                tracing::debug!(%name, ?successor, "a waiter recalls a lease that yields");
                self.successor.get_or_init(|| successor);
                self.recall.cancel();
                return;
            }
        }
    }

    /// Tests the waiters that have queued after the log index `last_tested`, and advances that index.
    async fn find_successor(
        &self,
        cluster: &ClusterHandle,
        name: &Name,
        last_tested: &mut Option<u64>,
    ) -> Option<TransferTo> {
        loop {
            let (waiters, may_have_more) = match read_queue(cluster, name, *last_tested).await {
                Ok(page) => page,
                Err(ReadError::Stopped { .. }) => return None,
                Err(error) => {
                    runtime::log_limited!(warn, %name, %error, "a lease can't yield, because its queue can't be read; trying again");
                    runtime::sleep(RETRY_PAUSE).await;
                    continue;
                }
            };
            *last_tested = Some(waiters.last()?.queued_at);

            let successor = self.waiters.choose(waiters).await;
            if successor.is_some() || !may_have_more {
                return successor;
            }
        }
    }
}

/// The next waiters that have queued after this log index, and whether more may follow.
async fn read_queue(
    cluster: &ClusterHandle,
    name: &Name,
    after: Option<u64>,
) -> Result<(Vec<WaiterInfo>, bool), ReadError> {
    // The report comes first, because the permission for the name is enough for it.
    let mut waiters = cluster.inspect(name.as_str()).await?.waiters;
    let is_long = waiters.len() > PAGE_LEN;
    waiters.truncate(PAGE_LEN);
    waiters.retain(|waiter| Some(waiter.queued_at) > after);
    if !is_long || !waiters.is_empty() {
        return Ok((waiters, is_long));
    }

    // The listing goes on with the longer names that begin with this name.
    let (page, _) = cluster.waiters(name.as_str(), after.map(|index| (name, index)), PAGE_LEN).await?;
    let own = page.into_iter().take_while(|(other, _)| other == name);
    Ok((own.map(|(_, waiter)| waiter).collect(), true))
}
