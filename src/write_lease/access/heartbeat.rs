//! [`HeartbeatTask`]: sends heartbeats while a write guard is valid, and then releases the lease.
//!
//! [`LeaseState`](crate::lease::LeaseState) decides when the guard ends and when the next heartbeat is due, as for an
//! agent's leases. So the guard doesn't depend on this task: if the task is late, hangs or panics, the guard is lost
//! at its deadline.
//!
//! The `Renewer` of an agent renews many leases in one message. A provider renews one lease at a time, and must not
//! get a release while a heartbeat is under way.
//!
//! A write guard over Raft is an ordinary lease, which its agent renews. Rejected: heartbeats by the date in the guard, as for
//! other providers. That would make a wall clock part of the argument.
//!
//! This task releases no lost guard. At another provider, a late release could hit the next holder, so the provider's own expiry
//! ends it. A lost Raft lease is released when the program drops its guard (`src/lease/release_rule.rs`).
//!
//! For a provider of this library, the task runs on the library's thread. Like the `Renewer`, it then sends no heartbeats
//! while the program's runtime hangs. Any other provider may block, or use connections that belong to the program's
//! runtime, so its task runs there.

use std::{
    cell::RefCell,
    pin::pin,
    sync::{Arc, Weak},
    thread,
    time::Duration,
};

use super::guard::GuardState;
use crate::{
    error::{AccessError, RenewError, WriteLost},
    expiry::holder::LossReason,
    lease::{DROPPED_WORK, Error, Lease, LeaseState, Result},
    runtime::{self, Either, Host, HostSettings, Spawner, SummedLog, watch},
    types::Moment,
    write_lease::{BuiltIn, LeaseGuard, WriteLease, WriteLeaseProvider as _},
};

/// The timeout of a heartbeat is this fraction of the ttl. The first heartbeat is sent after a third of the ttl. So
/// there is time for two heartbeats that hang and one that succeeds.
const TIMEOUTS_PER_TTL: u32 = 4;
/// The timeout of a release. After it, the outcome is unknown.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the task looks whether the program's runtime hangs.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// A task that runs later than this fraction of the ttl has stood still.
const DELAYS_PER_TTL: u32 = 8;
/// The guards that are lost within this time after another one get one warning.
const GATHERING_TIME: Duration = Duration::from_secs(5);

/// Where the task of a guard runs.
pub(super) struct TaskRuntime {
    pub(super) spawner: Spawner,
    /// The program's runtime, if the task runs beside it. `None` if the task runs on it.
    host: Option<Host>,
}

impl TaskRuntime {
    /// The runtime for the guards of this lease.
    pub(super) fn of(lease: &WriteLease, settings: HostSettings) -> Self {
        if !lease.is_built_in(BuiltIn) {
            return Self { spawner: Spawner::current(), host: None };
        }
        runtime::enter_lasting(settings, |host| Self { spawner: Spawner::current(), host: Some(host) })
    }
}

/// The lease behind a write guard.
pub(super) enum Backing {
    /// An agent's lease. The agent renews it together with its other leases.
    Agent(Arc<Lease>),
    /// A provider's lease, which needs heartbeats.
    Provider(LeaseGuard),
}

impl Backing {
    pub(super) fn lease(&self) -> Option<Arc<Lease>> {
        match self {
            Self::Agent(lease) => Some(lease.clone()),
            Self::Provider(_) => None,
        }
    }

    async fn release(self, lease: &WriteLease, guard: &GuardState) {
        let released = match self {
            // A release after the deadline could hit the next holder.
            Self::Provider(_) if guard.lease_state().has_dropped_work() => {
                return runtime::log_limited!(warn, lease = guard.description(), "{DROPPED_WORK}");
            }
            Self::Agent(lease) => lease.release_ended().await.map_err(Error::from),
            Self::Provider(granted) => release(lease, granted, guard.lease_state().ttl()).await,
        };
        if let Err(error) = released {
            tracing::debug!(lease = guard.description(), %error, "a write guard was not released; it expires");
            guard.release_failed(error);
        }
    }

    /// For a guard whose work may still run.
    fn leave_to_expire(self, guard: &GuardState) {
        if let Self::Agent(lease) = self {
            lease.leave_to_expire();
        }

        let cause = "the work under a write guard has not ended within its grace period";
        runtime::log_limited!(warn, lease = guard.description(), "{cause}; the lease is left to expire");
        guard.release_failed(guard.release_unknown(cause.to_owned()));
    }
}

/// See the module's documentation.
pub(super) struct HeartbeatTask {
    /// The task owns it, so that the provider or agent lives as long as the guard.
    pub(super) lease: Arc<WriteLease>,
    pub(super) guard: Arc<GuardState>,
    pub(super) backing: Backing,
    /// Whether the lease lasts for as long as the guard lives.
    pub(super) is_kept: bool,
}

impl HeartbeatTask {
    pub(super) fn spawn(self, runtime: TaskRuntime, done: watch::Sender<bool>) {
        if runtime.host.is_none() && self.guard.lease_state().has_watchdog() {
            self.spawn_warning();
        }

        // The runtime may never start the task.
        self.guard.set_depends_on_runtime(runtime.host.is_none());
        let spawned = self.guard.lease_state().clock().now();
        runtime.spawner.spawn(self.run(runtime.host, spawned, done));
    }

    /// The warning must come before the kill, also if the provider blocks the program's runtime.
    fn spawn_warning(&self) {
        let guard = self.guard.clone();
        let spawner = runtime::enter_lasting(HostSettings::default(), |_| Spawner::current());
        spawner.spawn(async move {
            guard.lease_state().lost().await;
            guard.lease_state().warn_of_watchdog();
        });
    }

    /// Runs until the lease is lost or released. Then it sets `done`.
    async fn run(self, host: Option<Host>, spawned: Moment, done: watch::Sender<bool>) {
        let Self { lease, guard, backing, is_kept } = self;
        let hold = async {
            match &backing {
                Backing::Agent(granted) => pass_on_recall(granted, &guard).await,
                Backing::Provider(granted) => {
                    send_heartbeats(&lease, &guard, granted, host.as_ref(), spawned).await
                }
            }
        };
        let end = runtime::select2(hold, end_after_grace_period(&guard)).await;
        let has_watchdog = guard.lease_state().has_watchdog();
        guard.lease_state().warn_of_watchdog();

        match end {
            Either::First(reason) if reason.is_voluntary() => {
                if wait_for_owner(&guard, is_kept).await {
                    backing.release(&lease, &guard).await;
                }
            }
            Either::Second(()) => backing.leave_to_expire(&guard),
            // A lost lease is not released. The provider may have granted it to another writer, and might release that one.
            Either::First(reason) => {
                done.send_replace(true);
                // An agent, a client and a watchdog warn of the loss themselves.
                if matches!(backing, Backing::Provider(_)) && !has_watchdog {
                    drop(lease);
                    report_loss(guard.loss(reason)).await;
                }
                return;
            }
        }
        done.send_replace(true);
    }
}

/// A closed access ends the guard, but only its owner gives it up. Returns whether the owner has done so in time for a release.
async fn wait_for_owner(guard: &GuardState, is_kept: bool) -> bool {
    if is_kept || guard.dropped.is_cancelled() {
        guard.dropped.cancelled().await;
        return true;
    }

    // After its expiry the lease may be another writer's. Timers stand still during a suspend, so the clock decides.
    let left = || guard.lease_state().time_to_expiry();
    runtime::timeout(left(), guard.dropped.cancelled()).await.is_ok() && !left().is_zero()
}

/// Recalls the guard when a stop or a waiter recalls the lease. Returns the reason of its end.
async fn pass_on_recall(lease: &Lease, guard: &GuardState) -> LossReason {
    lease.recalled().await;
    guard.recall.cancel();
    guard.lease_state().lost().await
}

/// Ends a guard that outlasts the grace period of its closed access. Never resolves for any other guard.
async fn end_after_grace_period(guard: &GuardState) {
    if let Some(grace_period) = guard.grace_period {
        guard.closing.cancelled().await;
        runtime::sleep(grace_period).await;
        if guard.lease_state().end(LossReason::AccessClosed) {
            return;
        }
    }
    std::future::pending().await
}

/// Warns of a lost guard. The outage of a provider ends many at once, and they get a common line.
async fn report_loss(lost: WriteLost) {
    thread_local! {
        /// Guards have no common owner, but their tasks share a few threads.
        static LOSSES: RefCell<Weak<SummedLog<WriteLost>>> = const { RefCell::new(Weak::new()) };
    }

    if let Some(losses) = LOSSES.with_borrow(Weak::upgrade) {
        return losses.add(lost);
    }
    warn_of_losses(1, &[lost]);

    // The drop writes the common line, also if the runtime ends earlier.
    let losses = Arc::new(SummedLog::new(warn_of_losses));
    LOSSES.set(Arc::downgrade(&losses));
    runtime::sleep(GATHERING_TIME).await;
}

fn warn_of_losses(count: usize, examples: &[WriteLost]) {
    let Some(reason) = examples.first() else { return };
    if count == 1 {
        tracing::warn!(lease = reason.lease, %reason, "a write guard is lost");
    } else {
        let leases: Vec<&str> = examples.iter().map(|lost| lost.lease.as_str()).collect();
        tracing::warn!(?leases, %reason, "{count} write guards are lost");
    }
}

/// Tells a guard whether the program's runtime is the cause of a loss.
struct Punctuality<'a> {
    guard: &'a GuardState,
    is_on_program_runtime: bool,
    /// When the task should run again at the latest.
    due: Option<Moment>,
    /// Whether the task has stood still since the last successful heartbeat.
    has_stood_still: bool,
}

impl Punctuality<'_> {
    /// The task runs now, and should run again at `due`. `None` if it has nothing more to do before the deadline.
    fn expect(&mut self, due: Option<Moment>) {
        let state = self.guard.lease_state();
        let (now, delay_max) = (state.clock().now(), state.ttl() / DELAYS_PER_TTL);
        self.has_stood_still |= self.due.is_some_and(|due| now.since(due) > delay_max);
        self.due = due.map(|due| due.max(now));
        let is_due_in_time = self.due.is_some_and(|due| state.deadline().since(due) > delay_max);
        self.guard
            .set_depends_on_runtime(self.is_on_program_runtime && (self.has_stood_still || is_due_in_time));
    }
}

impl Drop for Punctuality<'_> {
    fn drop(&mut self) {
        // Then the provider has ended the task.
        if thread::panicking() {
            self.guard.set_depends_on_runtime(false);
        }
    }
}

/// Resolves when a heartbeat is due, and the program's runtime doesn't hang.
async fn wait_for_turn(state: &LeaseState, host: Option<&Host>) {
    let Some(host) = host else { return state.wait_for_next_renewal().await };
    loop {
        let is_due = runtime::timeout(LOOK_INTERVAL, state.wait_for_next_renewal()).await.is_ok();
        let is_hung = host.is_hung();
        state.set_hung(is_hung);
        match (is_due, is_hung) {
            (true, false) => return,
            (true, true) => runtime::sleep(LOOK_INTERVAL / 4).await,
            (false, _) => {}
        }
    }
}

/// Sends heartbeats until the guard has ended. Returns the reason.
async fn send_heartbeats(
    lease: &WriteLease,
    guard: &GuardState,
    granted: &LeaseGuard,
    host: Option<&Host>,
    spawned: Moment,
) -> LossReason {
    let state = guard.lease_state();
    let timeout = state.ttl() / TIMEOUTS_PER_TTL;
    let mut lost = state.lost();
    let mut punctuality = Punctuality {
        guard,
        is_on_program_runtime: host.is_none(),
        due: Some(spawned),
        has_stood_still: false,
    };
    loop {
        // After the end, the guard must keep the cause that it had then.
        if let Err(reason) = state.check() {
            return reason;
        }
        punctuality.expect(state.next_renewal());
        if let Either::First(reason) = runtime::select2(&mut lost, wait_for_turn(state, host)).await {
            return reason;
        }
        // The deadline counts from before the heartbeat is sent, so it comes before the provider's.
        let sent = state.clock().now();
        punctuality.expect(Some(sent + timeout));
        let mut heartbeat = pin!(runtime::timeout(timeout, lease.heartbeat(granted)));
        let answer = match runtime::select2(&mut lost, heartbeat.as_mut()).await {
            Either::Second(answer) => answer,
            Either::First(reason) => {
                if reason.is_voluntary() {
                    // Wait for the answer before the release. Otherwise the release could overtake the heartbeat.
                    let _ = heartbeat.await;
                }
                return reason;
            }
        };
        match answer {
            Ok(Ok(())) => {
                (punctuality.has_stood_still, punctuality.due) = (false, None);
                guard.heartbeat_succeeded(sent);
            }
            Ok(Err(error)) => guard.heartbeat_failed(error.to_string(), loss_reason(&error)),
            Err(runtime::TimedOut) => {
                guard.heartbeat_failed(format!("no answer within {timeout:?}"), None);
            }
        }
    }
}

/// Why the lease is lost, if the error says so. After any other error the next heartbeat may succeed.
fn loss_reason(error: &Error) -> Option<LossReason> {
    match error {
        Error::Lost(lost) | Error::Renew(RenewError::Lost(lost)) if !lost.reason.is_voluntary() => {
            Some(lost.reason.clone())
        }
        // Someone else released the lease, with its lease id.
        Error::Lost(_) | Error::Renew(RenewError::Lost(_)) | Error::ForeignGuard { .. } => {
            Some(LossReason::RenewalRejected)
        }
        _ => None,
    }
}

/// Releases the lease, with a timeout.
pub(super) async fn release(lease: &WriteLease, granted: LeaseGuard, ttl: Duration) -> Result<()> {
    match runtime::timeout(RELEASE_TIMEOUT, lease.release(granted)).await {
        Ok(released) => released,
        Err(runtime::TimedOut) => {
            let detail = format!("no answer within {RELEASE_TIMEOUT:?}");
            Err(AccessError::ReleaseUnknown { lease: format!("{lease:?}"), detail, ttl }.into())
        }
    }
}
