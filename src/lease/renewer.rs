//! [`Renewer`]: renews the leases and waiters of one agent or client.
//!
//! The renewer is one task, by default on a thread of the library (`renewer/hung_host.rs`). A renewal is due after a
//! third of the ttl. The task sleeps until then, and sends one message for all renewals that are due now or soon. If
//! there is no response, it sends them again, with growing pauses, until the deadline of each lease. The renewer never
//! decides whether a lease is valid: [`LeaseState`] does that, by the clock.
//!
//! # Late responses
//!
//! A frozen leader answers nothing, and a lease can't wait until that message times out. So after the *hedge delay*
//! (`renewer/message_times.rs`) the renewals go into a new message, while the first one stays open. Responses can
//! therefore come late, and in any order.
//!
//! For example, a holds a lease with a ttl of 10 s. It sends a renewal at 0 s and another at 2 s, and the response to
//! the first comes at 5 s. The leader may have got that message at once, and may then give the name to b at 10 s. So a
//! must count from 0 s, and neither from 2 s nor from 5 s.
//!
//! **Invariant: a renewal counts from the time at which its own message was sent.** The leader counts from the arrival,
//! which is later. So the holder's deadline passes before the leader's, and no name has two holders (rule L1 in
//! `ARCHITECTURE.md`). A response never shortens a deadline, and has no effect after the deadline.

mod cluster_events;
mod hung_host;
mod losses;
mod message_times;
mod policy;
mod stop;
mod waiters;

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use tokio::sync::Notify;

use self::{
    losses::Losses,
    message_times::{HEDGE_FLOOR_MAX, MessageTimes},
    waiters::WaiterEntry,
};
pub(super) use self::{policy::RenewalPolicy, waiters::WaiterHandle};
use super::{
    EarlierLeases,
    pending_releases::PendingReleases,
    renewal_schedule::{DueRenewals, RenewalSchedule},
    requester::Requester,
    state::LeaseState,
    will_slots::WillSlots,
    yielding::Yields,
};
use crate::{
    expiry::holder::{LossReason, RENEWALS_PER_TTL},
    rpc::{Call, RenewRejection, RenewResult},
    runtime::{self, Host, clock::Clock, injected_bug::injected, watch},
    types::{LeaseId, Moment, Name, generational_map::GenerationalMap, limits::RENEW_MAX},
};

/// The longest sleep. While the machine is suspended, the clock goes on but timers don't.
const SLEEP_MAX: Duration = Duration::from_secs(1);
/// After a failure, a waiter is renewed again after this fraction of its ttl.
const RETRIES_PER_TTL: u32 = 12;
/// This many new entries are scheduled without the task.
const NEW_IDS_MAX: usize = 1_024;

/// See the module's documentation.
pub(crate) struct Renewer {
    clock: Arc<dyn Clock>,
    host: Host,
    state: Mutex<RenewerState>,
    /// Wakes the task.
    wake: Notify,
    /// Whether a stop has recalled the leases with a grace period.
    is_recalling: watch::Sender<bool>,
    /// `None` unless the cluster's only voter runs in this process.
    pub(super) earlier_leases: Mutex<Option<Arc<dyn EarlierLeases>>>,
    pub(super) pending_releases: PendingReleases,
    pub(super) will_slots: WillSlots,
    pub(super) yields: Yields,
}

#[derive(Default)]
struct RenewerState {
    entries: GenerationalMap<LeaseId, RenewalEntry>,
    /// The ids of the acquires that have not returned: on their way, in a queue, or granted and not yet confirmed.
    requested: GenerationalMap<LeaseId, ()>,
    schedule: RenewalSchedule,
    /// The entries that were added since the task has last read the schedule. Most leases end before it does that again.
    new_ids: Vec<LeaseId>,
    /// The number of the last message.
    last_message: u64,
    /// The number of the last attempt to transfer a lease.
    last_transfer: u64,
    /// When the task wakes by itself. Renewals that are due later don't have to wake it.
    wakes_at: Moment,
    /// The agent or client stops, and accepts no new lease.
    is_stopped: bool,
    /// The longest ttl of all entries since the last [`Renewer::end_all`].
    longest_ttl: Duration,
    losses: Losses,
}

/// A lease or a waiter. It is small, because an agent may have 100,000 of them.
struct RenewalEntry {
    subject: Subject,
    next: NextRenewal,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum NextRenewal {
    None,
    /// Not yet in the schedule.
    New,
    /// In the schedule, at this time.
    Due(Moment),
    /// In the message with this number. Responses to other messages are late.
    Sent(u64),
}

enum Subject {
    /// Dropping the lease ends its renewals, because the reference is weak. It is unreported while a loss needs a warning.
    Lease {
        state: Weak<LeaseState>,
        name: Name,
        policy: RenewalPolicy,
        has_watchdog: bool,
        is_unreported: bool,
    },
    /// Boxed because there are far fewer waiters than leases.
    Waiter(Box<WaiterEntry>),
}

/// How a lease comes to the renewer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Request,
    FailedTransfer,
}

impl RenewalEntry {
    /// When to renew the entry, and its ttl. `None` if it must not be renewed.
    fn next_renewal(&self) -> Option<(Moment, Duration)> {
        match &self.subject {
            Subject::Lease { policy: RenewalPolicy { auto_renew: false, .. }, .. } => None,
            Subject::Lease { state, .. } => {
                let state = state.upgrade()?;
                Some((state.next_renewal()?, state.ttl()))
            }
            Subject::Waiter(waiter) => Some((waiter.next_renewal, waiter.ttl)),
        }
    }

    fn ttl(&self) -> Duration {
        match &self.subject {
            // If the lease was just dropped, that also releases it.
            Subject::Lease { state, .. } => state.upgrade().map_or(HEDGE_FLOOR_MAX, |state| state.ttl()),
            Subject::Waiter(waiter) => waiter.ttl,
        }
    }

    /// Whether a lease has less than a third of its ttl left.
    fn is_late(&self) -> bool {
        let Subject::Lease { state, .. } = &self.subject else { return false };
        state.upgrade().is_some_and(|state| state.remaining() < state.ttl() / 3)
    }

    /// Returns whether a due renewal goes into the message. A waiter whose future is not polled loses its place instead.
    fn begin_renewal(&mut self, id: &LeaseId, now: Moment) -> bool {
        // The lease may have ended since. A renewal would only delay the waiters behind it.
        if self.next_renewal().is_none() {
            return false;
        }

        if let Subject::Waiter(waiter) = &mut self.subject
            && !waiter.count_renewal(now)
        {
            runtime::log_limited!(warn, %id, "left the queue of a name, because this process was paused, or has not polled the acquire for too long");
            waiter.lost.send_replace(true);
            return false;
        }
        true
    }

    fn handle_renewal(&mut self, sent: Moment) {
        match &mut self.subject {
            Subject::Lease { state, .. } => {
                if let Some(state) = state.upgrade() {
                    // A response after the deadline has no effect.
                    let _ = state.handle_renewal(sent);
                }
            }
            Subject::Waiter(waiter) => waiter.next_renewal = sent + waiter.ttl / RENEWALS_PER_TTL,
        }
    }

    fn handle_failed_renewal(&mut self, now: Moment) {
        match &mut self.subject {
            Subject::Lease { state, .. } => {
                if let Some(state) = state.upgrade() {
                    state.handle_failed_renewal();
                }
            }
            Subject::Waiter(waiter) => waiter.next_renewal = now + waiter.ttl / RETRIES_PER_TTL,
        }
    }

    /// Ends the lease, or reports to the waiter that it has lost its place.
    fn end(&self, reason: LossReason) {
        match &self.subject {
            Subject::Lease { state, .. } => {
                if let Some(state) = state.upgrade() {
                    state.end(reason);
                }
            }
            Subject::Waiter(waiter) => {
                waiter.lost.send_replace(true);
            }
        }
    }

    fn policy(&self) -> Option<RenewalPolicy> {
        match self.subject {
            Subject::Lease { policy, .. } => Some(policy),
            Subject::Waiter(_) => None,
        }
    }

    fn has_watchdog(&self) -> bool {
        matches!(self.subject, Subject::Lease { has_watchdog: true, .. })
    }

    /// `None` for a waiter.
    fn lease(&self) -> Option<(&Name, Arc<LeaseState>)> {
        match &self.subject {
            Subject::Lease { state, name, .. } => Some((name, state.upgrade()?)),
            Subject::Waiter(_) => None,
        }
    }
}

impl RenewerState {
    fn ids(&self) -> Vec<LeaseId> {
        self.entries.keys().copied().collect()
    }

    /// Puts the next renewal of the entry into the schedule.
    fn reschedule(&mut self, id: LeaseId) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        if let NextRenewal::Due(due) = entry.next {
            self.schedule.remove(&id, due);
        }
        entry.next = match entry.next_renewal() {
            Some((at, ttl)) => NextRenewal::Due(self.schedule.add(id, at, ttl)),
            None => NextRenewal::None,
        };
        if entry.next == NextRenewal::None {
            self.losses.observe(&id, entry);
        }
    }

    /// The schedule, with the new entries that still exist.
    fn complete_schedule(&mut self) -> &mut RenewalSchedule {
        for at in 0..self.new_ids.len() {
            let id = self.new_ids[at];
            if self.entries.get(&id).is_some_and(|entry| entry.next == NextRenewal::New) {
                self.reschedule(id);
            }
        }
        self.new_ids.clear();
        &mut self.schedule
    }

    fn remove(&mut self, id: &LeaseId) -> Option<RenewalEntry> {
        let mut entry = self.entries.remove(id)?;
        self.losses.observe(id, &mut entry);
        self.losses.forget(id, &entry);
        if let NextRenewal::Due(due) = entry.next {
            self.schedule.remove(id, due);
        }
        Some(entry)
    }
}

impl Renewer {
    pub(crate) fn new(clock: Arc<dyn Clock>, host: Host) -> Arc<Self> {
        #[cfg(feature = "metrics")]
        crate::metrics::register_counters();
        let (state, wake, earlier_leases, pending_releases, will_slots, yields) = Default::default();
        Arc::new(Self {
            clock,
            host,
            state,
            wake,
            is_recalling: watch::Sender::new(false),
            earlier_leases,
            pending_releases,
            will_slots,
            yields,
        })
    }

    fn lock(&self) -> MutexGuard<'_, RenewerState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces a request by its lease. That is renewed if its policy says so, and ends when the cluster reports its end.
    ///
    /// Returns false if the agent or client stops, or has begun to since the request. An agent that has failed to leave goes on after
    /// it has cancelled its requests, and their leases must not be used (rule L1).
    pub(super) fn add_lease(
        &self,
        id: LeaseId,
        name: &Name,
        lease: &Arc<LeaseState>,
        policy: RenewalPolicy,
        origin: Origin,
    ) -> bool {
        let has_watchdog = lease.has_watchdog();

        let mut state = self.lock();
        let is_stopping = state.is_stopped || policy.has_grace_period && self.is_recalling();
        let is_accepted =
            !is_stopping && (origin != Origin::Request || state.requested.remove(&id).is_some());
        if is_accepted {
            // A lease without automatic renewals is meant to expire, so its end needs no warning. With a watchdog it
            // needs one, because that end may kill the process.
            let is_unreported = policy.auto_renew || has_watchdog;
            let lease = Subject::Lease {
                state: Arc::downgrade(lease),
                name: name.clone(),
                policy,
                has_watchdog,
                is_unreported,
            };
            self.insert(state, id, lease);
        }
        is_accepted
    }

    /// Notes an acquire before it is sent. So a stop cancels it, wherever its future is.
    pub(super) fn add_request(&self, id: LeaseId) {
        self.lock().requested.insert(id, ());
    }

    pub(super) fn remove_request(&self, id: &LeaseId) {
        self.lock().requested.remove(id);
    }

    fn insert(&self, mut state: MutexGuard<'_, RenewerState>, id: LeaseId, subject: Subject) {
        state.remove(&id);
        let entry = RenewalEntry { subject, next: NextRenewal::New };
        let first_renewal = entry.next_renewal();
        state.longest_ttl = state.longest_ttl.max(first_renewal.map_or_else(|| entry.ttl(), |(_, ttl)| ttl));
        // The warning must come before the kill, also if no renewal is sent because the program hangs.
        if entry.has_watchdog() {
            state.losses.watch_deadline(&id, &entry);
        }
        state.entries.insert(id, entry);

        // Without a renewal, nothing wakes the task for this entry.
        let Some((due, _)) = first_renewal else { return state.reschedule(id) };
        if state.new_ids.len() == NEW_IDS_MAX {
            state.complete_schedule();
        }
        state.new_ids.push(id);
        if due < state.wakes_at {
            drop(state);
            self.wake.notify_one();
        }
    }

    /// The longest ttl of the leases and waiters that this agent or client has had in its present cluster.
    pub(crate) fn longest_ttl(&self) -> Duration {
        self.lock().longest_ttl
    }

    /// Whether there are leases or waiters.
    pub(crate) fn has_entries(&self) -> bool {
        !self.lock().entries.is_empty()
    }

    /// Removes a lease or waiter. Returns false if there was no such entry.
    pub(super) fn remove(&self, id: &LeaseId) -> bool {
        self.lock().remove(id).is_some()
    }

    /// Removes a lease, and returns its policy. `None` if there was no such lease.
    pub(super) fn remove_lease(&self, id: &LeaseId) -> Option<RenewalPolicy> {
        self.lock().remove(id)?.policy()
    }

    /// The policy of a lease. `None` if it has ended in the cluster, is released, or is left to expire.
    pub(super) fn policy(&self, id: &LeaseId) -> Option<RenewalPolicy> {
        self.lock().entries.get(id)?.policy()
    }

    pub(super) fn expire_if_lost(&self, id: &LeaseId) {
        if let Some(RenewalEntry { subject: Subject::Lease { policy, .. }, .. }) =
            self.lock().entries.get_mut(id)
        {
            policy.release.expires_if_lost = true;
        }
    }

    /// The number for the next attempt to transfer a lease. It is larger than all earlier ones.
    pub(super) fn next_transfer_attempt(&self) -> u64 {
        let mut state = self.lock();
        state.last_transfer += 1;
        state.last_transfer
    }

    /// Sends the renewals that are due. Runs until it is dropped.
    pub(crate) async fn run(self: Arc<Self>, requester: Arc<dyn Requester>) {
        runtime::select2(self.renew(requester), self.log_losses()).await;
    }

    async fn renew(self: &Arc<Self>, requester: Arc<dyn Requester>) {
        loop {
            self.pause_while_host_hangs().await;
            injected!(ReleasedUnderWork => self.release_withdrawn(&requester, |_| true));
            injected!(ReleasedUnderWatchdog => self.release_withdrawn(&requester, LeaseState::is_armed));

            let now = self.clock.now();
            let Some((message, due)) = self.take_due(now) else {
                self.sleep_until_due(now).await;
                continue;
            };

            // In its own task, so that a late response doesn't delay other renewals. A stop needs no answer to a renewal.
            let renewer = self.clone();
            let sender = requester.clone();
            requester.spawn_abortable(Box::pin(async move { renewer.send(sender, message, due).await }));
        }
    }

    /// For injected bugs: releases the chosen leases that a revocation or a stop has ended.
    #[cfg(feature = "chaos")]
    fn release_withdrawn(&self, requester: &Arc<dyn Requester>, is_chosen: impl Fn(&LeaseState) -> bool) {
        use super::release_rule::Standing;

        let mut state = self.lock();
        for id in state.ids() {
            let Some((_, lease)) = state.entries.get(&id).and_then(RenewalEntry::lease) else { continue };
            if Standing::of(lease.peek_end().as_ref()) == Standing::Withdrawn && is_chosen(&lease) {
                state.remove(&id);
                let sender = requester.clone();
                requester.spawn(Box::pin(async move {
                    drop(Call::release(id, None).send(&*sender, lease.ttl()).await)
                }));
            }
        }
    }

    /// Sleeps until the first renewal is due, or the task is woken.
    async fn sleep_until_due(&self, now: Moment) {
        let sleep = {
            let mut state = self.lock();
            let sleep = state.complete_schedule().first().map(|at| at.since(now).min(SLEEP_MAX));
            state.wakes_at = sleep.map_or(Moment::NEVER, |sleep| now + sleep);
            sleep
        };
        match sleep {
            None => self.wake.notified().await,
            Some(sleep) => drop(runtime::select2(self.wake.notified(), runtime::sleep(sleep)).await),
        }
    }

    /// Removes the due renewals from the schedule, for the next message. Returns its number and the renewals.
    fn take_due(&self, now: Moment) -> Option<(u64, DueRenewals)> {
        let mut guard = self.lock();
        let state = &mut *guard;
        let mut due = state.complete_schedule().take_due(now, RENEW_MAX)?;
        state.last_message += 1;
        due.ids.retain(|id| {
            let Some(entry) = state.entries.get_mut(id) else { return false };
            let is_sent = entry.begin_renewal(id, now);
            entry.next = if is_sent { NextRenewal::Sent(state.last_message) } else { NextRenewal::None };
            if !is_sent {
                state.losses.observe(id, entry);
            }
            is_sent
        });
        Some((state.last_message, due))
    }

    async fn send(&self, requester: Arc<dyn Requester>, message: u64, due: DueRenewals) {
        let DueRenewals { ids, shortest_ttl, longest_ttl } = due;
        if ids.is_empty() {
            return;
        }

        let MessageTimes { patience, hedge_delay, timeout } =
            MessageTimes::new(shortest_ttl, longest_ttl, requester.usual_answers().other);
        let call = Call::renew(ids.clone());
        #[cfg(feature = "chaos")]
        let recorded = runtime::program_event::SentRenewal::now();
        let sent = self.clock.now();
        let mut answer = requester.ask(call.request(), timeout, Some(patience));

        // After the hedge delay, the renewals go into another message, and this one stays open.
        let (answer, is_late) = match runtime::timeout(hedge_delay, answer.as_mut()).await {
            Ok(answer) => (answer, false),
            Err(runtime::TimedOut) => {
                self.handle_silence(message, &ids);
                (answer.await, true)
            }
        };
        injected!(LateAnswerCountsForNewerRenewal => let sent = if is_late { sent + hedge_delay } else { sent });

        match answer.result.and_then(|response| call.reply(response)) {
            Ok(results) => {
                #[cfg(feature = "chaos")]
                for (id, _) in
                    ids.iter().zip(&results).filter(|(_, result)| **result == RenewResult::Extended)
                {
                    recorded.confirm(*id);
                }
                self.handle_results(message, &ids, results, sent);
            }
            // The renewals were scheduled again at the hedge delay.
            Err(_) if is_late => {}
            Err(error) => {
                tracing::debug!(leases = ids.len(), %error, "a renewal has failed; sending it again");
                self.handle_silence(message, &ids);
            }
        }
    }

    /// Schedules the renewals of a message again, because it has no response.
    fn handle_silence(&self, message: u64, ids: &[LeaseId]) {
        crate::metrics::count_renewals(ids.len(), None);
        let state = &mut *self.lock();
        let now = self.clock.now();
        for id in ids {
            if let Some(entry) =
                state.entries.get_mut(id).filter(|entry| entry.next == NextRenewal::Sent(message))
            {
                entry.handle_failed_renewal(now);
                state.losses.watch_deadline(id, entry);
                state.reschedule(*id);
            }
        }
        self.wake.notify_one();
    }

    /// Handles the results of a message that was sent at `sent`.
    fn handle_results(&self, message: u64, ids: &[LeaseId], results: Vec<RenewResult>, sent: Moment) {
        crate::metrics::count_renewals(ids.len(), Some(&results));
        let mut late = 0;
        let mut state = self.lock();
        for (id, result) in ids.iter().zip(results) {
            let Some(entry) = state.entries.get_mut(id) else { continue };
            let is_in_message = entry.next == NextRenewal::Sent(message);
            match result {
                // Also if a waiter has become a lease since, because a grant keeps the leader's deadline.
                RenewResult::Extended => {
                    late += usize::from(entry.is_late());
                    entry.handle_renewal(sent);
                    let needs_schedule = match entry.next {
                        // The response to a newer message will schedule it.
                        NextRenewal::Sent(_) => is_in_message,
                        // This response is late, and the renewal has been scheduled again or given up. A lease needs a
                        // new place in the schedule for its new deadline. Close to the old deadline it may have had
                        // none, and would not be renewed again.
                        NextRenewal::Due(_) | NextRenewal::New | NextRenewal::None => {
                            matches!(entry.subject, Subject::Lease { .. })
                        }
                    };
                    if needs_schedule {
                        state.reschedule(*id);
                    }
                }
                RenewResult::Rejected(RenewRejection::Revoked(revocation)) => {
                    state.end(id, (&revocation).into());
                }
                // This response is late, and its leader may never have committed the expiry. A newer message decides.
                RenewResult::Rejected(RenewRejection::Expiring | RenewRejection::Unknown)
                    if !is_in_message => {}
                // The leader may lose its quorum before the expiry is committed. So the entry stays, for the program's release.
                RenewResult::Rejected(RenewRejection::Expiring) => {
                    entry.next = NextRenewal::None;
                    state.end(id, LossReason::RenewalRejected);
                }
                RenewResult::Rejected(_) => {
                    state.end(id, LossReason::RenewalRejected);
                    state.remove(id);
                }
            }
        }
        crate::metrics::count_late_renewals(late);
        self.wake.notify_one();
    }
}
