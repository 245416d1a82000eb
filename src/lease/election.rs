//! [`Election`]: a leader election, made of a lease whose metadata is the candidate's proposal.
//!
//! The leader is the holder of the lease, the candidates are its queue, and observers watch the name. So an election
//! has the guarantees of a lease: [`Leadership::is_leader`] calls its `check`, and is never true after the deadline,
//! even without a network.

mod graceful;

use std::{
    fmt,
    future::Future,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures_util::Stream;

pub use self::graceful::WorkResult;
use super::{
    ClusterHandle, Lease, LeaseRequest, Released, Waiters,
    terms::{self, TermEnd, Terms},
    watch::Watch,
};
use crate::{
    error::{AcquireError, ReadError, ReleaseError},
    expiry::holder::LeaseLost,
    rpc::{Change, ChangeKind},
    state_machine::HolderInfo,
    types::{Name, Token, text},
};

/// A leader election: at most one of the candidates leads at a time. Made by [`ClusterHandle::election`]. Cheap to
/// clone.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> leasehold::Result<()> {
/// # let network = leasehold::settings::InProcessNetwork::new(1);
/// # let agent = leasehold::Agent::builder("agent-a").listen("127.0.0.1:7101").founders(["127.0.0.1:7101"])
/// #     .network(&network).start().await?;
/// let election = agent.election("scheduler")?;
/// let leadership = election.campaign("http://10.0.0.7:8080").await?; // waits until it is elected
/// assert!(leadership.is_leader());
///
/// let leader = election.leader().await?.expect("there is one");
/// assert_eq!(leader.metadata, "http://10.0.0.7:8080");
/// leadership.resign().await?;
/// # agent.shutdown().await; Ok(()) }
/// ```
#[derive(Clone)]
pub struct Election {
    cluster: ClusterHandle,
    name: Name,
    ttl: Option<Duration>,
    has_watchdog: bool,
    ends_with_process: bool,
    yield_to: Option<Waiters>,
}

impl Election {
    pub(super) fn new(cluster: ClusterHandle, name: Name) -> Self {
        Self { cluster, name, ttl: None, has_watchdog: false, ends_with_process: false, yield_to: None }
    }

    /// Sets the [ttl](LeaseRequest::ttl) of this candidate's leadership.
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Gives this candidate's leadership a [watchdog](LeaseRequest::watchdog). Dropping the [`Leadership`] or resigning gives it up.
    #[must_use]
    pub fn watchdog(mut self) -> Self {
        self.has_watchdog = true;
        self
    }

    /// Ends this candidate's leadership or candidacy as soon as its process has ended. [`LeaseRequest::ends_with_process`] has the hazards.
    #[must_use]
    pub fn ends_with_process(mut self) -> Self {
        self.ends_with_process = true;
        self
    }

    /// Lets these other candidates [recall](Leadership::recalled) this candidate's leadership, as [`LeaseRequest::yield_to`]
    /// describes. The metadata of a waiter is its proposal.
    #[must_use]
    pub fn yield_to(mut self, waiters: Waiters) -> Self {
        self.yield_to = Some(waiters);
        self
    }

    /// The election's name, which is also the name of the lease behind it.
    #[must_use]
    pub fn name(&self) -> &Name {
        &self.name
    }

    /// A request for the election's lease, for options that [`campaign`](Self::campaign) doesn't have. The holder of
    /// the lease is the leader: convert the lease with [`Leadership::from`].
    pub fn candidacy(&self) -> LeaseRequest {
        let mut request = self.cluster.lease(self.name.as_str());
        if let Some(ttl) = self.ttl {
            request = request.ttl(ttl);
        }
        if self.has_watchdog {
            request = request.watchdog();
        }
        if self.ends_with_process {
            request = request.ends_with_process();
        }
        if let Some(waiters) = &self.yield_to {
            request = request.yield_to(waiters.clone());
        }
        request
    }

    /// Campaigns, and waits until this candidate is elected: first come, first served. Observers see the proposal, an
    /// address for example. It has at most 4 KiB.
    ///
    /// Cancel-safe: dropping the future withdraws the candidate.
    ///
    /// # Errors
    /// [`AcquireError`]: each variant says whether a lease may have been granted.
    pub async fn campaign(&self, proposal: impl Into<Bytes>) -> Result<Leadership, AcquireError> {
        self.candidacy().metadata(proposal).acquire().await.map(Leadership::from)
    }

    /// Campaigns, and runs `work` while this candidate leads. When leadership is lost, it drops `work` and campaigns
    /// again. When `work` returns, it resigns and returns the result.
    ///
    /// Dropping `work` stops no thread. So after a revocation, a stop of the agent or client, or any other loss, the next leader waits
    /// for the lease's deadline. For a quick handover, drop this future before the stop. For work that blocks or spawns, use
    /// [`lead_gracefully`](Self::lead_gracefully), which hands over as soon as the work has ended.
    ///
    /// ```rust,no_run
    /// use leasehold::{ClusterHandle, Token};
    ///
    /// async fn schedule(cluster: &ClusterHandle) -> leasehold::Result<()> {
    ///     let election = cluster.election("scheduler")?;
    ///     election.lead_while("10.0.0.7:8080", run_jobs).await?;
    ///     Ok(())
    /// }
    ///
    /// async fn run_jobs(token: Token) { /* runs only in the elected leader */ }
    /// ```
    ///
    /// Cancel-safe: dropping the future withdraws the candidate, or resigns in the background.
    ///
    /// # Errors
    /// [`AcquireError`] if a campaign fails for good. Otherwise ([`is_retryable`](AcquireError::is_retryable)) it campaigns
    /// again. [`AcquireError::Refused`] if the election has a [watchdog](Self::watchdog) or [yields](Self::yield_to): both need to know
    /// when the work has ended.
    pub async fn lead_while<F, Fut>(
        &self,
        proposal: impl Into<Bytes>,
        mut work: F,
    ) -> Result<Fut::Output, AcquireError>
    where
        F: FnMut(Token) -> Fut,
        Fut: Future,
    {
        if self.has_watchdog || self.yield_to.is_some() {
            let cause = text![
                "lead_while can't have a watchdog or yield, because it can't know when the threads of its work have ended"
            ];
            let detail = cause.help("use lead_gracefully").to_string();
            return Err(AcquireError::Refused { name: self.name.clone(), detail });
        }

        let request = self.candidacy().metadata(proposal);
        let mut terms = Terms::default();
        loop {
            let lease = terms.next(&request).await?;
            match lease.guard(work(lease.token())).await {
                Ok(output) => {
                    terms::release(&lease, TermEnd::Returned).await;
                    return Ok(output);
                }
                Err(lost) => tracing::info!(%lost, "leadership was lost; campaigning again"),
            }
        }
    }

    /// The leader, or `None`. Linearizable. Cancel-safe.
    ///
    /// # Errors
    /// [`ReadError`] if the cluster didn't answer within 10 s.
    pub async fn leader(&self) -> Result<Option<HolderInfo>, ReadError> {
        self.cluster.holder(self.name.as_str()).await
    }

    /// Reports the current leader, then each change of leader, in order. They come from one agent's replica, which
    /// may be behind. Observers don't count as watches of the program. Beyond a few dozen, they share one watch on the prefix that their
    /// names have in common, so a client with a thousand of them needs the permission to read that prefix.
    #[must_use]
    pub fn observe(&self) -> Observer {
        Observer { watch: self.cluster.context.watch_name(&self.name), leader: None }
    }
}

impl fmt::Debug for Election {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Election").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Leadership of an [`Election`]. Dropping it resigns in the background, best effort.
#[derive(Debug)]
#[must_use = "dropping the leadership resigns; keep it in a variable while the work runs"]
pub struct Leadership {
    lease: Lease,
}

/// Converts an election's lease. Its holder is the leader.
impl From<Lease> for Leadership {
    fn from(lease: Lease) -> Self {
        Self { lease }
    }
}

impl Leadership {
    /// Whether this candidate leads now. Reads the clock once, without network traffic. Never true after the deadline.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.lease.check().is_ok()
    }

    /// The fencing token of this leadership: larger than those of all earlier leaders.
    #[must_use]
    pub fn token(&self) -> Token {
        self.lease.token()
    }

    /// Resolves when leadership is lost, with the reason. Cancel-safe; any number of tasks may wait.
    pub async fn lost(&self) -> LeaseLost {
        self.lease.lost().await
    }

    /// Whether to stop working: the leadership is lost, or [`Election::lead_gracefully`] or [a waiter](Election::yield_to) asks for its
    /// end. In the last two cases it is still valid, so finish the work and drop it. See [`Lease::is_recalled`].
    #[must_use]
    pub fn is_recalled(&self) -> bool {
        self.lease.is_recalled()
    }

    /// Resolves when [`is_recalled`](Self::is_recalled) becomes true. Cancel-safe; any number of tasks may wait.
    pub async fn recalled(&self) {
        self.lease.recalled().await;
    }

    /// The lease of the leadership.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// The lease of the leadership, for example to transfer it to another candidate with [`Lease::transfer`].
    pub fn into_lease(self) -> Lease {
        self.lease
    }

    /// Resigns, and waits until the next candidate leads, if there is one.
    ///
    /// Cancel-safe: after dropping the future, this continues in the background.
    ///
    /// # Errors
    /// [`ReleaseError`] if the cluster didn't answer within 10 s. Then the leadership ends within the ttl.
    pub async fn resign(self) -> Result<Released, ReleaseError> {
        self.lease.release().await
    }
}

/// Reports the leader of an [`Election`] and every change. Made by [`Election::observe`]. It is a [`Stream`] of the results of
/// [`next`](Self::next).
#[derive(Debug)]
pub struct Observer {
    watch: Watch,
    /// The token of the leader that was reported last, if there was one.
    leader: Option<Token>,
}

/// A leader, as observers see it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// The agent's name.
    pub agent: crate::types::AgentName,
    /// Its fencing token: larger than those of all earlier leaders.
    pub token: Token,
    /// The proposal of its campaign.
    pub proposal: Bytes,
}

impl From<HolderInfo> for Leader {
    fn from(info: HolderInfo) -> Self {
        Self { agent: info.agent, token: info.token, proposal: info.metadata }
    }
}

impl Observer {
    /// Returns the current leader first, then each change. `Some(None)` means that there is no leader. `None` means
    /// that the agent or client in this process has stopped. An observer that is far behind skips to the current
    /// leader. Cancel-safe.
    pub async fn next(&mut self) -> Option<Option<Leader>> {
        loop {
            let change = self.watch.next().await?;
            if let Some(leader) = self.handle(change) {
                return Some(leader);
            }
        }
    }

    /// `None` if the leader stays.
    fn handle(&mut self, change: Change) -> Option<Option<Leader>> {
        let leader = match change.kind {
            ChangeKind::Granted { agent, token, metadata, .. } => {
                Some(Leader { agent, token, proposal: metadata })
            }
            ChangeKind::CurrentLeases { leases, .. } => {
                leases.into_iter().next().map(|(_, holder)| holder.into())
            }
            // A transfer reports the end of the old lease before the grant of the new one.
            ChangeKind::Ended { token, .. } if self.leader == Some(token) => None,
            _ => return None,
        };
        self.leader = leader.as_ref().map(|leader| leader.token);
        Some(leader)
    }
}

impl Stream for Observer {
    type Item = Option<Leader>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while let Some(change) = ready!(Pin::new(&mut self.watch).poll_next(cx)) {
            if let Some(leader) = self.handle(change) {
                return Poll::Ready(Some(leader));
            }
        }
        Poll::Ready(None)
    }
}
