//! [`Watch`]: the changes of a name, or of all names with a prefix, in order and without gaps.
//!
//! Each change has the log index of its entry, which is the same on every agent. A watcher asks an agent for the
//! changes after the last index that it knows. The agent answers from its replica when there are any. So a
//! client can continue at another agent. Agents remember a limited number of changes. A watcher that needs older ones
//! gets the current leases instead, marked as `lagged`.

mod shared;

use std::{
    fmt,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::Stream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use self::shared::{Delivery, SharedWatch, Subscription};
use super::{LeaseContext, requester::Requester};
use crate::{
    error::ReadError,
    rpc::{Call, Change, ChangeKind, ChangeList, Filter, RequestError, Response},
    runtime::{self, BoxFuture, lock},
    types::{
        Name, NodeId, floor_ms,
        limits::{CLIENT_WATCHES_MAX, REQUESTS_IN_FLIGHT_MAX},
    },
};

/// How long an agent waits for a change before it answers that there is none.
const POLL: Duration = Duration::from_secs(5);
/// How much longer the response may take.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a failure. Some failures are reported at once, and would otherwise cause a busy loop.
const PAUSE: Duration = Duration::from_millis(200);
/// How many of the library's watches on single names ask an agent themselves. Most places for watches are the program's.
const LIBRARY_WATCHES_MAX: usize = REQUESTS_IN_FLIGHT_MAX / 16;

/// A [`Stream`] of changes, in order and without gaps. Made by [`ClusterHandle::watch`](crate::ClusterHandle::watch).
///
/// An agent's watch reports the changes that the agent's own replica applies, without network traffic. A client's
/// watch asks one agent, and continues at the next if that one doesn't answer, or is cut off from the majority. Both
/// may be behind the leader, and log a warning while they reach no majority. If a watch has missed changes, it reports that ([`ChangeKind::CurrentLeases`](crate::events::ChangeKind::CurrentLeases) with
/// `lagged`).
///
/// If many watchers of one agent have the same name or prefix, changes in quick succession reach them together: up to 1 ms later for
/// each 20 watchers, and at most 100 ms later. The first change after such a time is reported at once.
///
/// A program can have [`CLIENT_WATCHES_MAX`](crate::limits::events::CLIENT_WATCHES_MAX) watches on one client.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> leasehold::Result<()> {
/// # let network = leasehold::settings::InProcessNetwork::new(1);
/// # let agent = leasehold::Agent::builder("agent-a").listen("127.0.0.1:7101").founders(["127.0.0.1:7101"])
/// #     .network(&network).start().await?;
/// use leasehold::events::ChangeKind;
///
/// let mut watch = agent.watch_prefix("orders/").await?;
/// let lease = agent.acquire("orders/eu").await?;
/// let change = watch.next().await.expect("the agent runs");
/// assert!(matches!(change.kind, ChangeKind::Granted { token, .. } if token == lease.token()));
///
/// // Continue from there later, or at another agent.
/// lease.release().await?;
/// let mut watch = agent.watch_prefix("orders/").await?.since(change.index);
/// assert!(matches!(watch.next().await.expect("the agent runs").kind, ChangeKind::Ended { .. }));
/// # agent.shutdown().await; Ok(()) }
/// ```
#[must_use = "next() returns the changes"]
pub struct Watch {
    cursor: Cursor,
    /// The request of [`Stream::poll_next`], on a copy of the cursor. The mutex only makes the watch `Sync`.
    request: Mutex<Option<BoxFuture<'static, Cursor>>>,
    /// Its share of a limit in [`Watches`].
    _permit: Option<OwnedSemaphorePermit>,
}

/// Limits the watches of one agent or client. A connection has places for a limited number, and more would report late.
pub(super) struct Watches {
    of_program: Arc<Semaphore>,
    of_library: Arc<Semaphore>,
    /// For the library's further watches.
    shared: Arc<Mutex<SharedWatch>>,
}

impl Default for Watches {
    fn default() -> Self {
        Self {
            of_program: Arc::new(Semaphore::new(CLIENT_WATCHES_MAX)),
            of_library: Arc::new(Semaphore::new(LIBRARY_WATCHES_MAX)),
            shared: Arc::default(),
        }
    }
}

impl LeaseContext {
    /// A watch for the program, which reports the changes from now on. Cancel-safe.
    pub(super) async fn start_watch(&self, filter: Filter, within: Duration) -> Result<Watch, ReadError> {
        let mut permit = None;
        if self.requester.is_remote() {
            let too_many = |_| ReadError::Refused {
                detail: format!(
                    "this client has {CLIENT_WATCHES_MAX} watches, which is the limit; watch a prefix that the names \
                     have in common, or close a watch"
                ),
            };
            permit = Some(self.watches.of_program.clone().try_acquire_owned().map_err(too_many)?);
        }

        let index = self.requester.applied_index(within).await?;
        Ok(Watch { _permit: permit, ..Watch::new(self.requester.clone(), filter, index) })
    }

    /// A watch for the library itself, which is never refused. It reports the current leases first.
    pub(super) fn watch_name(&self, name: &Name) -> Watch {
        let mut cursor = Cursor::new(self.requester.clone(), Filter::Name(name.clone()), None);
        let permit = self.watches.of_library.clone().try_acquire_owned().ok();
        if permit.is_none() {
            cursor.subscription =
                Some(Arc::new(Subscription::new(&self.watches.shared, &self.requester, name)));
        }
        Watch { cursor, request: Mutex::default(), _permit: permit }
    }
}

/// How far a watch has come.
#[derive(Clone)]
struct Cursor {
    requester: Arc<dyn Requester>,
    filter: Filter,
    /// The index of the last known change. `None` to get the current leases first.
    after: Option<u64>,
    /// This process's node id in the cluster that `after` belongs to.
    node: NodeId,
    /// Changes that were received but not returned yet.
    ready: ChangeList,
    /// Whether a refusal was logged since the last answer.
    is_refused: bool,
    /// Whether it was logged since then that no agent with a majority answers.
    is_stale: bool,
    /// Present if the changes come from the shared watch.
    subscription: Option<Arc<Subscription>>,
}

impl Watch {
    pub(crate) fn new(requester: Arc<dyn Requester>, filter: Filter, after: u64) -> Self {
        Self { cursor: Cursor::new(requester, filter, Some(after)), request: Mutex::default(), _permit: None }
    }

    /// The index after which a new watch reports changes. `None` if it reports the current leases first.
    pub(crate) fn start_index(&self) -> Option<u64> {
        self.cursor.after
    }

    fn starting_after(mut self, after: Option<u64>) -> Self {
        self.request = Mutex::default();
        self.cursor.after = after;
        self.cursor.ready = ChangeList::default();
        self
    }

    /// Reports the changes after this log index, instead of those from now on. So a new watch can continue where
    /// another one stopped, even at another agent.
    ///
    /// The changes of one command have the same index: a release and the grant to the next waiter, or the names of a set. If a
    /// program may have stopped between them, it continues after `index - 1`, and gets some of them again.
    ///
    /// If the cluster has not reached the index, the index may come from another cluster. Then the watch reports the current
    /// leases after some seconds, marked as `lagged`.
    pub fn since(self, index: u64) -> Self {
        self.starting_after(Some(index))
    }

    /// Reports the current leases first, as [`ChangeKind::CurrentLeases`](crate::events::ChangeKind::CurrentLeases), then all
    /// later changes.
    pub fn with_current_leases(self) -> Self {
        self.starting_after(None)
    }

    /// The next change, or `None` when the agent or client in this process has stopped.
    ///
    /// If a client loses the permission to read, this logs a warning and waits until it has the permission again.
    ///
    /// Cancel-safe: no change is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<Change> {
        // Its copy of the cursor would be out of date.
        self.request = Mutex::default();
        if self.cursor.ready.is_empty() {
            // Boxed, because the future of this method is moved for each change.
            Box::pin(self.cursor.fill()).await;
        }
        self.cursor.ready.pop_front()
    }
}

impl Stream for Watch {
    type Item = Change;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Change>> {
        let Self { cursor, request, .. } = self.get_mut();
        if cursor.ready.is_empty() {
            let mut request = lock(request);
            let filled = request.get_or_insert_with(|| {
                cursor.ready = ChangeList::default();
                let mut cursor = cursor.clone();
                Box::pin(async move {
                    cursor.fill().await;
                    cursor
                })
            });
            *cursor = ready!(filled.as_mut().poll(cx));
            *request = None;
        }
        Poll::Ready(cursor.ready.pop_front())
    }
}

impl Cursor {
    fn new(requester: Arc<dyn Requester>, filter: Filter, after: Option<u64>) -> Self {
        let node = requester.node_id();
        let ready = ChangeList::default();
        Self { requester, filter, after, node, ready, is_refused: false, is_stale: false, subscription: None }
    }

    /// Waits until a change is ready again, or until the agent or client has stopped. Cancel-safe.
    async fn fill(&mut self) {
        // The changes that were returned must take no memory while the watch waits.
        self.ready = ChangeList::default();

        while self.ready.is_empty()
            && let Some(subscription) = self.subscription.clone()
        {
            match subscription.next().await {
                Delivery::Changes(changes) => self.ready = changes,
                Delivery::Failed => (self.subscription, self.after) = (None, None),
                Delivery::Gap(gap) => {
                    self.after = None;
                    self.ask_agent().await;
                    let Some(index) = self.after else { return };
                    if !subscription.close(gap, index) {
                        self.ready = ChangeList::default();
                        runtime::sleep(PAUSE).await;
                    }
                }
            }
        }
        self.ask_agent().await;
    }

    /// The same without the shared watch.
    async fn ask_agent(&mut self) {
        while self.ready.is_empty() {
            match self.ask_once().await {
                Ok(()) => {}
                Err(RequestError::Refused(reason)) => {
                    if !std::mem::replace(&mut self.is_refused, true) {
                        runtime::log_limited!(
                            warn,
                            reason = reason.text,
                            "a watch is refused, and reports no changes until that ends"
                        );
                    }
                    runtime::sleep(PAUSE).await;
                }
                Err(_) => return,
            }
        }
    }

    /// Sends one request, which may bring no change. No change may be ready. Fails only at a refusal or a stop. Cancel-safe.
    async fn ask_once(&mut self) -> Result<(), RequestError> {
        // The cluster may have been replaced by another one, whose indexes have another meaning.
        let node = self.requester.node_id();
        let has_missed = node != self.node && self.after.is_some();
        let after = if has_missed { None } else { self.after };
        let call = Call::watch(self.filter.clone(), after, floor_ms(POLL));
        match call.send(&*self.requester, POLL + RESPONSE_TIMEOUT).await.result {
            Ok(mut received) => {
                if has_missed
                    && let Some(Change { kind: ChangeKind::CurrentLeases { lagged, .. }, .. }) =
                        received.changes.first_mut()
                {
                    *lagged = true;
                }
                self.node = node;
                self.is_refused = false;
                if std::mem::take(&mut self.is_stale) {
                    tracing::info!(filter = ?self.filter, "a watch is current again");
                }
                // `CurrentLeases` is a new start. Its index can be smaller than the last one, if the cluster was
                // bootstrapped again.
                let restarts = matches!(
                    received.changes.first(),
                    Some(Change { kind: ChangeKind::CurrentLeases { .. }, .. })
                );
                self.after =
                    if restarts { Some(received.up_to) } else { self.after.max(Some(received.up_to)) };
                self.ready = received.changes;
            }
            Err(failure @ (RequestError::Stopped(_) | RequestError::Refused(_))) => return Err(failure),
            // No change is missed, because the next request continues after the same index.
            Err(RequestError::Unavailable(reason) | RequestError::Unknown(reason)) if !self.is_stale => {
                self.is_stale = true;
                runtime::log_limited!(warn, filter = ?self.filter, %reason, "a watch is stale: it reports no changes until it reaches a majority again");
            }
            Err(failure) => {
                let response = Response::Failed(failure);
                tracing::debug!(?response, "a watch request was not answered; trying again");
                runtime::sleep(PAUSE).await;
            }
        }
        Ok(())
    }
}

#[cfg(feature = "http")]
impl Watch {
    /// The index of the next change, if it has been received already. All changes of one log entry are received together.
    pub(crate) fn next_index(&self) -> Option<u64> {
        self.cursor.ready.first().map(|change| change.index)
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch")
            .field("filter", &self.cursor.filter)
            .field("after", &self.cursor.after)
            .finish_non_exhaustive()
    }
}
