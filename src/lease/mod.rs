//! Leases, for agents and clients alike. Nothing here depends on storage or Raft.
//!
//! | question | file |
//! | --- | --- |
//! | What happens when `acquire` is called? | `acquire.rs`, then the files that it names |
//! | Is a lease still valid? | `state.rs` |
//! | What kills a holder that doesn't stop? | `state/watchdog.rs` |
//! | Who renews leases, and when? | `renewer.rs`, `renewal_schedule.rs`; for `Lease::renew`, `command_queue.rs` |
//! | How does a lease end? | `release.rs`; `transfer.rs`; `recall.rs`; at a stop, `renewer/stop.rs` |
//! | Who may release a lease, and when? | `release_rule.rs`; during an outage, `background_release.rs` |
//! | How does a lease end with its process? | `will_slots.rs`, `will_executor.rs` |
//! | When does a waiter recall a holder? | `yielding.rs` |
//! | What ends the lease of stuck work? | `hold_limit.rs` |
//! | How does a request reach the cluster? | `command_queue.rs`, `requester.rs`, `attempts.rs` |
//! | Which methods do agents and clients share? | `cluster.rs`, `admin.rs`, `watch.rs` |
//! | How does a scheduled job get its slot? | `job/` |
//! | What else can leases be used for? | `singleton.rs`, `election.rs`, `shards/`; `terms.rs` is their loop, and `loops.rs` the end of the program |
//! | How does a resource reject old holders? | `fence.rs`, `fenced_object/` |

mod acquire;
mod acquisition;
mod admin;
mod answer_times;
mod attempts;
mod background_release;
mod cancel_on_drop;
mod cluster;
mod command_queue;
mod election;
mod error;
mod fence;
#[cfg(feature = "object_store-0_14")]
mod fenced_object;
mod grant;
mod grant_polls;
mod hold_limit;
mod job;
mod loops;
mod pending_releases;
mod recall;
mod recent_index;
mod release;
mod release_rule;
mod renewal_schedule;
mod renewer;
mod requested_names;
mod requester;
mod shards;
mod single_call;
mod singleton;
mod state;
mod terms;
pub(crate) mod time_limit;
mod transfer;
mod watch;
mod will_executor;
mod will_slots;
mod yielding;

/// The fuzz targets for what leases store.
#[cfg(feature = "test-support")]
pub(crate) mod fuzz {
    #[cfg(feature = "object_store-0_14")]
    pub(crate) use super::fenced_object::fuzz::fenced_object;
    pub(crate) use super::{fence::fuzz::fence_file, shards::fuzz::worker_metadata};
}

use std::{
    fmt,
    future::Future,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI32, Ordering},
    },
    time::Duration,
};

use chrono::{DateTime, Utc};

#[cfg(feature = "object_store-0_14")]
pub use self::fenced_object::{FencedObject, ObjectError};
#[cfg(feature = "cron")]
pub use self::job::Schedule;
pub(crate) use self::{
    acquire::LeaseContext,
    acquisition::EarlierLeases,
    answer_times::{AnswerTimes, UsualAnswers},
    attempts::{Attempts, SHORT_ATTEMPT, Waited},
    command_queue::CommandQueue,
    grant::Grant,
    job::EarlyRequest,
    renewer::Renewer,
    requester::{Answer, Requester},
    single_call::{call_once, repeat_init, slow_link_allowance, try_ask_once, try_ask_over, try_call_once},
    state::{LeaseState, Watchdogs, check_watchdog_ttl, watchdog_timer},
    will_executor::WillExecutor,
};
pub use self::{
    acquire::LeaseRequest,
    cluster::ClusterHandle,
    election::{Election, Leader, Leadership, Observer, WorkResult},
    error::{Error, Result, TransferError},
    fence::{Fence, FenceError},
    shards::{Shard, ShardError, ShardRequest, ShardWorker, WorkerInfo, shard_of},
    terms::{TermEnd, Terms},
    transfer::Transferred,
    watch::Watch,
    yielding::Waiters,
};
use self::{grant::GrantedNames, release_rule::Trigger, renewer::RenewalPolicy};
use crate::{
    error::RenewError,
    expiry::holder::{LeaseLost, LossReason},
    rpc::{RenewRejection, RenewResult, RequestError},
    runtime::{self, BoxFuture, Either, clock},
    types::{LeaseId, Name, NameSet, NodeId, Token},
};

/// How long a caller waits for a release. After that, the release goes on in the background.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// Stands for the exit code of a lease that was released without one.
const NO_EXIT_CODE: i32 = i32::MIN;
/// How long a stop, or the close of an `Access`, waits for the program to give up the leases that it has ended.
pub(crate) const RELEASE_WAIT: Duration = Duration::from_secs(1);
/// The warning of a stop or a close that can't wait for the deadline of a lease.
pub(crate) const DROPPED_WORK: &str = "a lease is left to expire, because `guard` or `lead_while` has dropped work whose threads \
    may still run; end that work before the stop, or give it a grace period";

/// The right to a name, until its deadline. Returned by [`ClusterHandle::acquire`].
///
/// A lease is renewed in the background every ttl/3. If no renewal succeeds for a whole ttl, the lease is lost:
/// [`check`](Self::check) fails and [`lost`](Self::lost) resolves. That needs no network, and happens before another
/// agent can acquire the name.
///
/// *Dropping* a lease releases it in the background, best effort; [`release`](Self::release) waits for the result. Each
/// later acquire of this process comes after that release. A lease is not `Clone`, so one owner decides when it ends. Use
/// an `Arc` to share it between tasks. Drop or release a *lost* lease, too, as soon as its work has stopped: after an outage,
/// the next holder then doesn't wait for another ttl.
///
/// Only your program, or the expiry, frees the name. A revocation and a stop of the agent or client make `check` fail, and end the
/// renewals. The next holder starts when you release or drop the lease, or else when it has expired.
///
/// No clock protects a write if the process pauses between `check` and the write. Pass the [`token`](Self::token) to
/// the resource, and let a [`Fence`] there reject smaller ones. Send it before your first read, too. For a resource that
/// knows no tokens, use a [watchdog](LeaseRequest::watchdog).
///
/// A lease that is not kept in a variable protects nothing, and gets a warning:
///
/// ```compile_fail
/// #![deny(unused_must_use)]
/// async fn example(agent: leasehold::Agent) -> leasehold::Result<()> {
///     agent.acquire("orders.db").await?;
///     Ok(())
/// }
/// # fn main() {}
/// ```
///
/// # Waiters and restarts
///
/// A waiter renews its place in the queue as a holder renews its lease. A dead waiter expires one ttl after its last
/// renewal, even if it is granted the lease in between. For example, if one machine dies with the holder and two waiters, a
/// waiter on another machine gets the lease after about one ttl, not after three.
///
/// If all agents restart with their data directories, clients keep their leases and their places in queues, provided that
/// the quorum is back within two thirds of the ttl. For a lease with the watchdog, it must be back within 46 % of the ttl.
#[must_use = "dropping a lease releases it; keep it in a variable while the work runs"]
pub struct Lease {
    context: Arc<LeaseContext>,
    grant: Grant,
    /// Shared with the renewer.
    state: Arc<LeaseState>,
    /// False after the lease was released or transferred.
    needs_release: AtomicBool,
    /// That of its release, or 0.
    exit_code: AtomicI32,
    has_grace_period: bool,
    /// See [`recall`](Self::recall).
    is_asked_back: AtomicBool,
    kind: Kind,
    /// Only for the run of a job. The lease that a failed transfer returns shares it.
    run: Option<Arc<job::Run>>,
}

/// What a [`Lease`] has to do besides the usual.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Plain,
    /// Its state has a [`Yielding`](yielding::Yielding) or a [`Progress`](hold_limit::Progress). So other leases take no lock to find
    /// that out.
    WithRecallers,
    /// The clone in the task of a transfer, whose drop says nothing about the work.
    InTransfer,
}

/// The result of a release.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Released {
    /// The lease was held until now. The name is free, or held by the next waiter.
    Released,
    /// The lease had been lost before.
    WasLost(LeaseLost),
}

impl Lease {
    /// `node` is the node id that the lease was granted to. `None` if the renewer doesn't accept it because of a stop.
    fn new(
        context: Arc<LeaseContext>,
        node: NodeId,
        grant: Grant,
        state: Arc<LeaseState>,
        policy: RenewalPolicy,
        origin: renewer::Origin,
    ) -> Option<Self> {
        if !context.renewer.add_lease(grant.id, grant.name(), &state, policy, origin) {
            return None;
        }
        // Checked last, so that a lease can't be overlooked while the cluster changes.
        if context.requester.node_id() != node {
            state.end(LossReason::ClusterLost);
        }
        crate::metrics::add_held_leases(1.0);
        let (needs_release, exit_code) = (AtomicBool::new(true), AtomicI32::new(0));
        let has_grace_period = policy.grace_period().is_some();
        Some(Self {
            context,
            grant,
            state,
            needs_release,
            exit_code,
            has_grace_period,
            is_asked_back: AtomicBool::new(false),
            kind: Kind::Plain,
            run: None,
        })
    }

    pub(crate) fn state(&self) -> &Arc<LeaseState> {
        &self.state
    }

    fn exit_code(&self) -> i32 {
        self.exit_code.load(Ordering::Acquire)
    }

    fn loss(&self, reason: LossReason) -> LeaseLost {
        LeaseLost { name: self.name().clone(), token: self.grant.token, reason }
    }

    /// The name. Of several names and subtrees, the first in sorted order.
    #[must_use]
    pub fn name(&self) -> &Name {
        self.grant.name()
    }

    /// All names that it has besides its [`subtrees`](Self::subtrees), sorted.
    #[must_use]
    pub fn names(&self) -> Vec<Name> {
        if self.grant.set().is_some() { self.members(false) } else { vec![self.name().clone()] }
    }

    /// The roots of its subtrees, sorted.
    #[must_use]
    pub fn subtrees(&self) -> Vec<Name> {
        self.members(true)
    }

    fn members(&self, is_subtree: bool) -> Vec<Name> {
        let members = self.grant.set().into_iter().flat_map(NameSet::members);
        members.filter(|member| member.is_subtree == is_subtree).map(|member| member.name.clone()).collect()
    }

    /// The lease id. Keep it secret: anyone who knows it can release the lease.
    #[must_use]
    pub fn id(&self) -> LeaseId {
        self.grant.id
    }

    /// The fencing token: larger than those of all earlier leases on any of its names.
    #[must_use]
    pub fn token(&self) -> Token {
        self.grant.token
    }

    /// The ttl: how long the lease lives without a renewal.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.state.ttl()
    }

    /// The time until the deadline, by this process's own clock. Zero once the lease is lost.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.state.remaining()
    }

    /// The approximate deadline by the wall clock. Only for display.
    #[must_use]
    pub fn expires_at(&self) -> DateTime<Utc> {
        clock::wall_after(self.remaining())
    }

    /// Whether the lease is valid now. Reads the clock once, which takes tens of nanoseconds. Needs no lock and no
    /// network.
    ///
    /// # Errors
    /// [`LeaseLost`] with the reason: the same in every call.
    #[cfg_attr(feature = "chaos", track_caller)]
    pub fn check(&self) -> Result<(), LeaseLost> {
        self.state.check().map_err(|reason| self.loss(reason))
    }

    /// Resolves when the lease is lost, at its deadline at the latest. After a suspend it resolves within 1 s of
    /// waking. Cancel-safe; any number of tasks may wait.
    ///
    /// A suspend that ends before the deadline costs no lease. After a longer suspend, [`check`](Self::check) fails from its
    /// first call on, unless the host [paused the clock](crate::guide::guarantees#clocks), too.
    pub async fn lost(&self) -> LeaseLost {
        self.loss(self.state.lost().await)
    }

    /// Runs the future while the lease is valid, and drops it when the lease is lost.
    ///
    /// Dropping a future stops no thread, such as that of `spawn_blocking` or `tokio::fs`. So after this call has dropped
    /// its future, no release or drop frees the name before the lease's deadline; only [`release_lost`](Self::release_lost) does. For
    /// a quicker handover, move an `Arc<Lease>` into the blocking work, and let that [`check`](Self::check) it.
    ///
    /// Do that also if you drop a valid lease yourself, as with a timeout around its task. The name is then free as soon as the
    /// blocking work has ended:
    ///
    /// ```rust,no_run
    /// use std::sync::Arc;
    ///
    /// async fn compact(lease: Arc<leasehold::Lease>) {
    ///     let work = move || {
    ///         while lease.check().is_ok() { /* compact one file */ }
    ///     };
    ///     tokio::task::spawn_blocking(work).await.expect("the work doesn't panic");
    /// }
    /// ```
    ///
    /// Cancel-safe if the future is. A thread that outlasts the deadline, or a request that the future has already sent, may still
    /// write. Only a [`Fence`] protects against that.
    ///
    /// # Errors
    /// [`LeaseLost`] if the lease was lost before the future completed.
    pub async fn guard<F: Future>(&self, future: F) -> Result<F::Output, LeaseLost> {
        let output = self.state.guard(pin!(future)).await.map_err(|reason| self.loss(reason))?;
        self.check().map(|()| output)
    }

    /// As [`guard`](Self::guard), for futures of this library that leave no work behind.
    async fn until_lost<F: Future>(&self, future: F) -> Result<F::Output, LeaseLost> {
        match runtime::select2(self.lost(), future).await {
            Either::First(lost) => Err(lost),
            Either::Second(output) => self.check().map(|()| output),
        }
    }

    /// Renews the lease now, in addition to the renewals in the background. Cancel-safe: after dropping the future,
    /// the lease may be renewed or not.
    ///
    /// With [`hold_at_most`](LeaseRequest::hold_at_most), each call shows progress, whatever its result.
    ///
    /// # Errors
    /// [`RenewError::Lost`] if the lease is lost. [`RenewError::Unavailable`] if no leader answered within a third of
    /// the ttl: then the lease is valid until its deadline.
    pub async fn renew(&self) -> Result<(), RenewError> {
        self.renew_boxed().await
    }

    fn renew_boxed(&self) -> BoxFuture<'_, Result<(), RenewError>> {
        Box::pin(async move {
            self.check()?;
            self.note_progress();
            let unavailable = |failure: RequestError| RenewError::Unavailable {
                name: self.name().clone(),
                detail: failure.into(),
            };
            self.context.requester.check_running().map_err(unavailable)?;
            let sent = self.context.requester.clock().now();
            match self.context.queue.renew(self.grant.id, self.ttl() / 3).await {
                Ok(RenewResult::Extended) => {
                    Ok(self.state.handle_renewal(sent).map_err(|reason| self.loss(reason))?)
                }
                Ok(rejected) => {
                    self.state.end(loss_reason(Some(rejected)));
                    Ok(self.check()?)
                }
                Err(failure) => Err(unavailable(failure)),
            }
        })
    }
}

/// Why the lease is lost, if the result of its renewal is not `Extended`.
fn loss_reason(result: Option<RenewResult>) -> LossReason {
    match result {
        Some(RenewResult::Rejected(RenewRejection::Revoked(revocation))) => (&revocation).into(),
        _ => LossReason::RenewalRejected,
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        crate::metrics::add_held_leases(-1.0);
        self.state.disarm();

        // After a failed transfer, this has no effect: another `Lease` has the same id, and its renewals go on.
        self.begin_release(Trigger::Drop, None);
        if self.kind != Kind::InTransfer {
            self.state.end_work();
        }
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease")
            .field("name", self.name())
            .field("id", &self.grant.id)
            .field("token", &self.token())
            .finish_non_exhaustive()
    }
}
