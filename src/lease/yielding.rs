//! A holder that yields: a fitting waiter recalls the lease, and gets the name when the holder gives it up.
//!
//! The cluster knows nothing of this. One task for each such lease waits for the shortest holding time, and then watches the queue of
//! the name. The task only sets a flag, so a yield can't break a rule: the lease stays valid until the program releases it.
//!
//! That release first tries a transfer to the chosen agent. If its waiter has gone, the transfer changes nothing, and the release
//! gives the name to the first waiter. No transfer reaches a set, so the holder lets a set go first (`yielding/set_turns.rs`).

mod set_turns;
mod short_turns;

use std::{
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

use tokio_util::sync::CancellationToken;

use self::{
    set_turns::SetTurns,
    short_turns::{SHORT_TURN, ShortTurns},
};
use super::{ClusterHandle, Kind, Lease};
use crate::{
    error::ReadError,
    rpc::ChangeKind,
    runtime::{self, Stopwatch},
    state_machine::{WAITER_METADATA_BYTES_MAX, WaiterInfo},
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
/// How long a holder that has yielded to a set lets it go first, besides the shortest holding time of the other holders in its way.
const SET_TURN: Duration = Duration::from_secs(10);

type WaiterTest = dyn Fn(&WaiterInfo) -> bool + Send + Sync;

/// The waiters to which a holder yields. For [`LeaseRequest::yield_to`](crate::leases::LeaseRequest::yield_to). Cheap to clone.
///
/// After a yield to a set or a subtree, the holder's next acquire of the name with this option lets that waiter go first. It waits for
/// that at most 10 s plus the [shortest holding time](Self::after), because the waiter may need another lease of this process.
///
/// With more than 64 leases that yield, a client should have the permission to read the prefix that their names have in common.
/// Otherwise each lease needs a request of its own, and with a thousand of them the recalls come seconds late.
///
/// ```
/// use std::time::Duration;
///
/// use leasehold::leases::Waiters;
///
/// let take_turns = Waiters::any().after(Duration::from_secs(5));
///
/// # let site = "backup";
/// // A holder at the main site yields to nobody, not even to another replica there.
/// let return_to_main_site = Waiters::matching(move |waiter| site != "main" && waiter.metadata == "main");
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
    /// work, so it delays no renewal. A panic counts as `false`. A waiter for a set or a subtree is tested, too. It recalls the lease, but
    /// keeps its place in the queue.
    ///
    /// Beyond the first 256 waiters, the holder needs the permission to read all names that begin with its name.
    ///
    /// Two holders that prefer each other take turns for ever, with a warning in the log. So prefer only waiters that are *better* than
    /// this process.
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

    /// The first of these waiters that fits.
    async fn choose(&self, waiters: Vec<WaiterInfo>) -> Option<WaiterInfo> {
        let Some(test) = &self.test else { return waiters.into_iter().next() };

        for waiter in waiters {
            let test = test.clone();
            if let Ok((true, waiter)) = runtime::spawn_blocking(move || (test(&waiter), waiter)).await {
                return Some(waiter);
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

/// What the leases of one agent or client share for yielding.
#[derive(Default)]
pub(super) struct Yields {
    turns: SetTurns,
    short_turns: ShortTurns,
}

impl Yields {
    /// Holds a request for these names back, while a set waits to which one of them has yielded. `left` is the rest of its time limit.
    pub(super) async fn let_sets_go_first(&self, names: &[&Name], waiters: &Waiters, left: Option<Duration>) {
        let turns = async {
            for name in names {
                self.turns.wait(name).await;
            }
        };

        // The request then needs some time to pass that set.
        let limit = (SET_TURN + waiters.holding_time_min).min(left.unwrap_or(Duration::MAX) / 2);
        let _ = runtime::timeout(limit, turns).await;
    }
}

/// What a lease shares with the task that watches its queue.
pub(super) struct Yielding {
    waiters: Waiters,
    /// The agent or client that must get the name before all other waiters, if there is one. Set before the recall.
    successor: OnceLock<AgentName>,
    pub(super) recall: CancellationToken,
}

impl Lease {
    /// Starts the task that recalls this lease for one of these waiters. The task ends with the lease.
    pub(super) fn begin_yielding(&mut self, waiters: Waiters) {
        let (successor, recall) = (OnceLock::new(), CancellationToken::new());
        self.follow_waiters(Arc::new(Yielding { waiters, successor, recall }));
    }

    /// The same with what an earlier lease has found. Its recall stays.
    pub(super) fn follow_waiters(&mut self, yielding: Arc<Yielding>) {
        self.state.set_yielding(yielding.clone());
        self.kind = Kind::WithRecallers;
        if yielding.recall.is_cancelled() {
            return;
        }

        let cluster = ClusterHandle::of(self.context.clone());
        let name = self.name().clone();
        let state = self.state.clone();
        self.context.requester.spawn_abortable(Box::pin(async move {
            runtime::select2(state.lost(), yielding.recall_for_waiter(&cluster, &name)).await;
        }));
    }

    /// `None` unless the request has asked to yield.
    pub(super) fn yielding(&self) -> Option<Arc<Yielding>> {
        if self.kind == Kind::WithRecallers { self.state.yielding() } else { None }
    }

    /// Whether a waiter has recalled the lease.
    pub(super) fn is_yielding(&self) -> bool {
        self.yielding().is_some_and(|yielding| yielding.recall.is_cancelled())
    }

    /// The agent or client that must get the name before all other waiters.
    pub(super) fn preferred_successor(&self) -> Option<AgentName> {
        self.yielding()?.successor.get().cloned()
    }
}

impl Yielding {
    /// Waits for a fitting waiter, and recalls the lease. Returns earlier if the agent or client stops.
    async fn recall_for_waiter(&self, cluster: &ClusterHandle, name: &Name) {
        let short_turns = &cluster.context.renewer.yields.short_turns;
        let earlier_short_turns = short_turns.take(name);
        runtime::sleep(self.waiters.holding_time_min).await;

        let recallable = Stopwatch::start();
        let mut watch = cluster.context.watch_name(name);
        let mut last_tested = None;
        while let Some(change) = watch.next().await {
            // No waiter is missed: the read of the queue is linearizable, so it comes after the current leases.
            match change.kind {
                ChangeKind::CurrentLeases { .. } => {}
                ChangeKind::Queued { .. } if Some(change.index) > last_tested => {}
                _ => continue,
            }

            let Some(waiter) = self.find_successor(cluster, name, &mut last_tested).await else { continue };
            tracing::debug!(%name, waiter = %waiter.agent, "a waiter recalls a lease that yields");

            if waiter.set.is_some() {
                SetTurns::begin(cluster, name, waiter.queued_at);
            } else if self.waiters.test.is_some() {
                if recallable.elapsed() < SHORT_TURN {
                    short_turns.add(name, earlier_short_turns, &waiter.agent);
                }
                self.successor.get_or_init(|| waiter.agent);
            }
            return self.recall.cancel();
        }
    }

    /// Tests the waiters that have queued after the log index `last_tested`, and advances that index.
    async fn find_successor(
        &self,
        cluster: &ClusterHandle,
        name: &Name,
        last_tested: &mut Option<u64>,
    ) -> Option<WaiterInfo> {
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
    let mut waiters = cluster.inspect_without_expiry(name.as_str()).await?.waiters;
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
