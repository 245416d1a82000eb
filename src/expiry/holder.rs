//! When the holder of a lease has to stop using it.
//!
//! # Why a name never has two holders
//!
//! If a holder loses every connection, no message can tell it to stop. So it stops by its own clock, before
//! the leader gives the name to another agent:
//!
//! - The holder reads its clock just *before* it sends an acquire or a renewal. If that succeeds, it can use
//!   the lease until `ttl × (1 − drift)` after this reading.
//! - The leader reads its own clock when the message has arrived, which is later. It waits at least `ttl × (1
//!   + drift)` ([`LeaderExpiry`](crate::expiry::leader::LeaderExpiry)).
//!
//! `drift` is the largest difference in speed between the two clocks, so the holder's time is over first. The
//! clocks don't have to show the same time.
//!
//! This file follows these rules:
//!
//! - **The lease is lost exactly at the deadline, and for ever.** A later answer doesn't bring it back,
//!   because guarded work was already cancelled.
//! - **If the clock goes back, the lease is lost.** Otherwise the holder would use it for too long.
//! - **A lease ends once** (rule L10). Later reports don't change the first reason.

use std::time::Duration;

use super::watchdog;
use crate::{
    runtime::injected_bug::injected,
    types::{AgentName, Diagnose, Diagnostic, Drift, Moment, Name, Token, text, user},
};

/// The holder sends the next renewal `ttl / 3` after it sent the last successful one.
pub(crate) const RENEWALS_PER_TTL: u32 = 3;
/// After the first failed renewal, the holder pauses for `ttl / 48`. Each further failure doubles the pause.
const FIRST_PAUSE_DIVISOR: u32 = 48;
/// The longest pause after a failed renewal is `ttl / 6`.
const LONGEST_PAUSE_DIVISOR: u32 = 6;

/// Why a lease was lost.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.diagnostic())]
pub enum LossReason {
    /// No renewal was answered for a whole ttl. The process couldn't reach a majority of the agents (or
    /// another provider of its lease), or it was suspended. With a [watchdog](crate::leases::LeaseRequest::watchdog), 70 % of the
    /// ttl are enough.
    RenewalTimeout {
        /// The ttl of the lease.
        ttl: Duration,
    },
    /// Renewals had stopped, because the program's runtime ran no task for
    /// [`hung_after`](crate::AgentBuilder::hung_after).
    RuntimeHung,
    /// The cluster (or another provider) rejected a renewal, because the lease had already ended.
    RenewalRejected,
    /// An agent or an operator revoked the lease.
    Revoked {
        /// The agent that revoked it.
        by: AgentName,
        /// The reason that it gave.
        reason: String,
    },
    /// An agent or an operator revoked the lease in favour of another agent.
    Transferred {
        /// The agent that gets the lease next.
        to: AgentName,
        /// The agent that revoked it.
        by: AgentName,
        /// The reason that it gave.
        reason: String,
    },
    /// The monotonic clock of this machine went back.
    ClockWentBack {
        /// The latest reading before.
        from: Moment,
        /// The reading below it.
        to: Moment,
    },
    /// The agent in this process has stopped, so nothing renews its leases.
    AgentStopped,
    /// Another cluster has replaced the one that granted the lease. Either the agents have no data directories, and a
    /// majority of them was restarted or lost at once; or their data directories were deleted; or an operator has recovered
    /// the cluster by force.
    ClusterLost,
    /// The client in this process was closed, so nothing renews its leases.
    ClientClosed,
    /// The [`Access`](crate::write_leases::Access) of the lease was closed. Without a watchdog, that has released the lease.
    AccessClosed,
    /// The holder released the lease.
    Released,
    /// The work showed no progress within [`hold_at_most`](crate::leases::LeaseRequest::hold_at_most), and didn't end in its grace period.
    NoProgress {
        /// That limit.
        limit: Duration,
    },
}

impl Diagnose for LossReason {
    fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::RenewalTimeout { ttl } => text!["no renewal was answered in time, with a ttl of {ttl:?}"].help(
                "check that this process was not suspended, and can reach a majority of the agents or the \
                 system that granted the lease; then acquire the lease again",
            ),
            Self::RuntimeHung => text![
                "its renewals were stopped, because this program's async runtime had run no task for too \
                 long (hung_after, 60 s by default)"
            ]
            .help(
                "find the deadlock or the blocking calls in all of its threads, then acquire the lease \
                 again",
            ),
            Self::NoProgress { limit } => {
                text!["its work showed no progress for {limit:?}, and did not end when it was recalled"].help(
                    "find where the work is stuck; if it is only slow, raise `hold_at_most` (--hold-at-most), or renew the lease \
                     after each step",
                )
            }
            Self::RenewalRejected => text!["renewal rejected"]
                .because(
                    "the lease had already expired, was released elsewhere with its lease id, or the system \
                     that granted it has lost its data",
                )
                .help("acquire the lease again, with a longer ttl if it often expires"),
            // The holder has ended these two itself, so there is nobody to ask.
            Self::Revoked { reason, .. } if reason.starts_with(Self::SHARD_OVERDUE) => user(reason)
                .help("release a recalled shard sooner, or give the worker a longer grace period"),
            Self::Revoked { reason, .. } if reason == Self::LEFT_TO_EXPIRE => {
                user(reason).help("acquire the lease again when its work has ended")
            }
            Self::Revoked { by, reason } => text![user(by), " revoked it (", user(reason), ")"]
                .help("ask them before you acquire the lease again"),
            Self::Transferred { to, by, reason } => {
                text![user(by), " transferred it to ", user(to), " (", user(reason), ")"]
                    .help("acquire the lease again to wait for your turn")
            }
            Self::ClockWentBack { from, to } => text![
                "the monotonic clock of this machine went back from {from:?} to {to:?}, so the deadline of \
                 the lease is not reliable"
            ]
            .help("find out what changes the clock, then acquire the lease again"),
            Self::AgentStopped => text!["the agent in this process has stopped"]
                .help("start it again, then acquire the lease again"),
            Self::ClusterLost => text!["the cluster was lost, and another one replaces it"]
                .because(
                    "a majority of its agents ended without data directories, its agents started again with \
                     empty ones, or it was recovered by force",
                )
                .help("acquire the lease again"),
            Self::ClientClosed => text!["the client in this process was closed"]
                .help("connect again, then acquire the lease again"),
            Self::AccessClosed => {
                text!["its access was closed"].help("open a new one, then acquire the lease again")
            }
            Self::Released => text!["it was released"].help("acquire the lease again"),
        }
    }
}

impl LossReason {
    /// The start of the reason with which a worker revokes its own shard.
    pub(crate) const SHARD_OVERDUE: &str = "the shard was not released within its grace period";
    /// The reason with which a holder ends its lease without a release.
    pub(crate) const LEFT_TO_EXPIRE: &str = "its holder left it to expire";

    /// Whether the holder ended the lease itself.
    pub(crate) fn is_voluntary(&self) -> bool {
        matches!(self, Self::Released | Self::AccessClosed)
    }
}

/// A lease was lost.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.diagnostic())]
#[non_exhaustive]
pub struct LeaseLost {
    /// The name of the lease.
    pub name: Name,
    /// Its fencing token.
    pub token: Token,
    /// Why it was lost.
    pub reason: LossReason,
}

impl Diagnose for LeaseLost {
    fn diagnostic(&self) -> Diagnostic {
        let Self { name, token, reason } = self;
        text!["the lease on {name:?} (token {token}) is lost"].because(reason)
    }
}

/// The deadline of one lease, by the clock of its holder, and the time of its next renewal.
#[derive(Debug, Clone)]
pub(crate) struct HolderExpiry {
    /// In nanoseconds. A `Duration` would take twice as much, and a process can have 100,000 leases.
    ttl: u64,
    drift: Drift,
    /// The clock just before the last successful acquire or renewal was sent.
    sent: Moment,
    next_renewal: Moment,
    /// The number of failed renewals since the last successful one.
    failures: u8,
    /// Whether no renewal is sent, because the program hangs. It changes only the reason of a loss.
    is_hung: bool,
    has_watchdog: bool,
    /// Whether the provider keeps the lease for as long as the holder lives.
    is_kept: bool,
    /// The latest reading of the clock so far.
    latest: Moment,
    /// Boxed because most leases have not ended.
    end_reason: Option<Box<LossReason>>,
}

impl HolderExpiry {
    /// The lease was granted to a request that was sent at `sent`. It may have expired already, so
    /// [`check`](Self::check) it before it is used.
    pub(crate) fn new(sent: Moment, ttl: Duration, drift: Drift) -> Self {
        Self {
            ttl: u64::try_from(ttl.as_nanos()).unwrap_or(u64::MAX),
            drift,
            sent,
            next_renewal: sent + ttl / RENEWALS_PER_TTL,
            failures: 0,
            is_hung: false,
            has_watchdog: false,
            is_kept: false,
            latest: sent,
            end_reason: None,
        }
    }

    /// For a new lease with a watchdog. It is renewed and lost as if its ttl were shorter.
    pub(crate) fn with_watchdog(mut self) -> Self {
        self.has_watchdog = true;
        self.next_renewal = self.sent + self.usable_ttl() / RENEWALS_PER_TTL;
        self
    }

    /// For a lock that no pause ends: a deadline that has passed begins again.
    pub(crate) fn kept(self) -> Self {
        Self { is_kept: true, ..self }
    }

    fn usable_ttl(&self) -> Duration {
        if self.has_watchdog { watchdog::until_loss(self.ttl()) } else { self.ttl() }
    }

    pub(crate) fn ttl(&self) -> Duration {
        Duration::from_nanos(self.ttl)
    }

    /// Whether the lease is valid at `now`. It ends at its deadline, and if the clock went back.
    ///
    /// # Errors
    /// Why the lease has ended: the same reason in every call.
    pub(crate) fn check(&mut self, now: Moment) -> Result<(), &LossReason> {
        if self.end_reason.is_none() {
            if now < self.latest {
                self.end(LossReason::ClockWentBack { from: self.latest, to: now });
            } else if now >= self.deadline() && self.is_kept {
                (self.sent, self.next_renewal) = (now, now + self.ttl() / RENEWALS_PER_TTL);
            } else if now >= self.deadline() {
                let timeout = LossReason::RenewalTimeout { ttl: self.ttl() };
                self.end(if self.is_hung { LossReason::RuntimeHung } else { timeout });
            }
            self.latest = self.latest.max(now);
        }
        self.end_reason().map_or(Ok(()), Err)
    }

    /// How long the lease is still valid without a renewal. Zero if it has ended.
    pub(crate) fn remaining(&mut self, now: Moment) -> Duration {
        if self.check(now).is_err() { Duration::ZERO } else { self.deadline().since(now) }
    }

    /// A renewal that was sent at `sent` succeeded, and the answer arrived at `now`. The deadline never moves
    /// to an earlier time.
    ///
    /// # Errors
    /// The same as for [`check`](Self::check). An answer at the deadline or later doesn't help.
    pub(crate) fn handle_renewal(&mut self, sent: Moment, now: Moment) -> Result<(), &LossReason> {
        self.note_reading(sent);
        injected!(HolderCountsFromAnswer => let sent = now);
        if self.check(now).is_ok() && sent > self.sent {
            self.sent = sent;
            self.next_renewal = sent + self.usable_ttl() / RENEWALS_PER_TTL;
            self.failures = 0;
        }
        self.check(now)
    }

    /// A renewal failed or was not answered. The lease is still valid, and the next attempt follows after a
    /// pause. The pauses grow from ttl/48 to ttl/6, and shrink again close to the deadline.
    pub(crate) fn handle_failed_renewal(&mut self, now: Moment) {
        let shortest = self.ttl() / FIRST_PAUSE_DIVISOR;
        let doubled = shortest * (1 << self.failures.min(8));
        let half_of_remaining = self.deadline().since(now) / 2;
        let pause = doubled.min(self.ttl() / LONGEST_PAUSE_DIVISOR).min(half_of_remaining).max(shortest);
        self.failures = self.failures.saturating_add(1);
        self.next_renewal = now + pause;
    }

    /// Notes whether renewals have stopped because the program hangs.
    pub(crate) fn set_hung(&mut self, is_hung: bool) {
        self.is_hung = is_hung;
    }

    /// When to send the next renewal. `None` if the lease has ended or will have ended by then.
    pub(crate) fn next_renewal(&self) -> Option<Moment> {
        (self.end_reason.is_none() && self.next_renewal < self.deadline()).then_some(self.next_renewal)
    }

    /// When the lease is lost without another renewal. This never moves to an earlier time.
    pub(crate) fn deadline(&self) -> Moment {
        self.sent + self.drift.shorten(self.usable_ttl())
    }

    /// When a watchdog kills the process without another renewal.
    pub(crate) fn kill_time(&self) -> Moment {
        injected!(WatchdogWithoutMargin => return self.held_until());
        self.sent + watchdog::until_kill(self.drift.shorten(self.ttl()))
    }

    /// Until when nobody else gets the lease, unless it is released. Without a watchdog, this is the deadline.
    pub(crate) fn held_until(&self) -> Moment {
        self.sent + self.drift.shorten(self.ttl())
    }

    /// Ends the lease. Returns false if it had ended before; then the earlier reason stays, and was already
    /// reported.
    pub(crate) fn end(&mut self, reason: LossReason) -> bool {
        let is_first = self.end_reason.is_none();
        if is_first {
            self.end_reason = Some(Box::new(reason));
        }
        is_first
    }

    /// Why the lease has ended, as far as this is known without reading the clock.
    pub(crate) fn end_reason(&self) -> Option<&LossReason> {
        self.end_reason.as_deref()
    }

    /// The latest reading of the clock so far. An earlier one ends the lease.
    pub(crate) fn latest_reading(&self) -> Moment {
        self.latest
    }

    /// Takes a reading of the same clock into account that another caller made.
    pub(crate) fn note_reading(&mut self, reading: Moment) {
        self.latest = self.latest.max(reading);
    }
}

#[cfg(test)]
#[path = "tests/holder.rs"]
mod tests;
