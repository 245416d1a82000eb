//! Checks the options of a [`LeaseRequest`], and makes its [`Acquisition`].

use std::time::Duration;

use super::LeaseRequest;
use crate::{
    config::TtlError,
    error::{AcquireError, ScheduleError},
    lease::{
        acquisition::{Acquisition, HolderOptions, RequestOptions},
        cancel_on_drop::OpenCancels,
        hold_limit::HoldLimit,
        state::watchdog_timer,
        time_limit::TimeLimit,
    },
    types::{
        Mode, Name, NameSet, ceil_ms, floor_ms,
        limits::{LOCK_DELAY_MAX, METADATA_BYTES_MAX},
        look_alike, text,
    },
};

/// The remedy for an option that a `LeaseGuard` can't have.
const USE_ACCESS: &str = "give the RaftLease to Access::read_write as WriteLease::Raft";

impl LeaseRequest {
    pub(in crate::lease) fn validate(&self, wait: bool) -> Result<Acquisition, AcquireError> {
        let (name, set) = self.names.check()?;
        let program = self.program.clone().transpose()?;
        look_alike::log_warning(name.as_str());
        let others = set.iter().flat_map(NameSet::members).skip(1);
        others.for_each(|member| look_alike::log_warning(member.name.as_str()));
        if let Some(set) = &set {
            set.check_options(self.mode, !self.lock_delay.is_zero(), self.job.is_scheduled())?;
        }
        if self.yield_to.is_some() {
            check_yield(&name, set.as_ref(), self.job.is_scheduled(), self.is_guard)?;
        }
        if self.ends_with_process && self.is_guard {
            let cause = text!["a LeaseGuard can't end with its process, because any process can use it"];
            return Err(AcquireError::Refused { name, detail: cause.help(USE_ACCESS).to_string() });
        }
        if let Some(fault) = HoldLimit::fault(self.hold_limit.span) {
            return Err(AcquireError::Refused { name, detail: fault.to_string() });
        }
        let timing = self.context.requester.timing();
        let ttl = self.ttl.unwrap_or(timing.ttl);

        // First, because the watchdog's shortest ttl is usually the longer one.
        let clock = self.context.requester.clock();
        let kill_timer = if self.has_watchdog { Some(watchdog_timer(&**clock, ttl)?) } else { None };

        timing.check_ttl(ttl)?;
        if let Some(limit) = self.context.requester.own_ttl_max().filter(|limit| ttl > *limit) {
            let cause = text!["a ttl of {ttl:?} is too long: the longest in a fleet would be {limit:?}"].help(
                "request a shorter one, which is renewed as long as you need it, or set LEASEHOLD_TTL_MAX here and in production",
            );
            return Err(AcquireError::Refused { name, detail: cause.to_string() });
        }
        if self.metadata.len() > METADATA_BYTES_MAX {
            return Err(AcquireError::Metadata { bytes: self.metadata.len() });
        }
        if !self.mode.is_valid() {
            return Err(AcquireError::InvalidMode { mode: self.mode });
        }
        let span = self.lock_delay;
        if span > LOCK_DELAY_MAX || !span.is_zero() && self.mode != Mode::Exclusive {
            return Err(AcquireError::InvalidLockDelay { span, mode: self.mode });
        }
        if self.job.is_scheduled() && self.mode != Mode::Exclusive {
            return Err(ScheduleError::Mode { mode: self.mode }.into());
        }

        // Requests contain whole milliseconds. The delay is rounded up, so that it doesn't end early. The ttl is
        // rounded down, so that the holder never counts on more time than the leader.
        let lock_delay_ms = ceil_ms(span);
        let ttl = Duration::from_millis(floor_ms(ttl));
        let wait = wait && self.wait_at_most != Some(Duration::ZERO);
        Ok(Acquisition {
            started_at: clock.now(),
            context: self.context.clone(),
            options: RequestOptions {
                name,
                set,
                program,
                wait,
                metadata: self.metadata.clone(),
                mode: self.mode,
                lock_delay_ms,
                slot: self.job.slot.map(Box::new),
                retry_failed: self.job.retry_failed,
                watchdog: (!self.is_guard).then_some(self.has_watchdog || self.has_external_watchdog),
            },
            holder: HolderOptions {
                policy: self.policy,
                is_guard: self.is_guard,
                kill_timer,
                ends_with_process: self.ends_with_process,
                yield_to: self.yield_to.clone(),
                hold_limit: self.hold_limit,
            },
            ttl,
            limit: TimeLimit::new(self.wait_at_most, wait),
            requests: Default::default(),
            open_cancels: OpenCancels::default(),
        })
    }
}

/// Refuses the requests whose lease could never yield.
fn check_yield(name: &Name, set: Option<&NameSet>, is_job: bool, is_guard: bool) -> Result<(), AcquireError> {
    let cause = if set.is_some_and(|set| !set.is_any()) {
        text!["a lease on a set can't yield, because it can't be transferred to a waiter"]
            .help("take a lease on one name")
    } else if is_job {
        text!["a scheduled job can't yield, because its waiters wait for its result"]
            .help("let the job run to its end")
    } else if is_guard {
        text!["a LeaseGuard can't yield, because nothing could tell it of a waiter"].help(USE_ACCESS)
    } else {
        return Ok(());
    };
    Err(AcquireError::Refused { name: name.clone(), detail: cause.to_string() })
}

impl From<TtlError> for AcquireError {
    fn from(error: TtlError) -> Self {
        Self::Ttl(error)
    }
}
