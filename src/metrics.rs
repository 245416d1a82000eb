//! The metrics of this library (feature `metrics`).
//!
//! They use the crate [metrics](https://docs.rs/metrics). Without an installed recorder, they cost almost
//! nothing.
//!
//! | metric | kind | labels | meaning |
//! | --- | --- | --- | --- |
//! | `leasehold_acquire_seconds` | histogram | `outcome` | the duration of an acquisition, from the call to its result: `granted`, `held`, `already_ran`, `missed`, `timed_out`, `unavailable`, `unknown`, `refused` or `stopped` |
//! | `leasehold_held` | gauge | | the leases in this process, including lost ones that are not dropped yet |
//! | `leasehold_ended_total` | counter | `reason` | the leases that ended: `released`, `renewal_timeout`, `renewal_rejected`, `revoked`, `transferred`, `clock_went_back`, `no_progress`, `cluster_lost` or `stopped` |
//! | `leasehold_renewals_total` | counter | `outcome` | the renewals of leases and waiters: `extended`, `rejected`, or `unanswered` and sent again |
//! | `leasehold_late_renewals_total` | counter | | the leases that were renewed with less than a third of their ttl left |
//! | `leasehold_overload_total` | counter | | the requests that an agent has refused because it was overloaded |
//! | `leasehold_commit_seconds` | histogram | | the time from the proposal of an acquire, release or other change to its result; only at the leader |
//! | `leasehold_disk_write_seconds` | histogram | | the time until a log entry was durable on this agent's disk |
//! | `leasehold_snapshot_seconds` | histogram | | the time to write a snapshot |
//! | `leasehold_expired_total` | counter | `reason` | the leases and waiters of the cluster that were lost: `holder_silent`, `waiter_silent`, `process_ended` or `revoked`; only at the leader |
//! | `leasehold_clock_anomalies_total` | counter | `kind` | the leader was `stalled`, or its clock `went_back` |
//! | `leasehold_leader` | gauge | `agent` | 1 while this agent is the leader, otherwise 0 |
//! | `leasehold_term` | gauge | `agent` | the Raft term; every election increases it |
//!
//! A lease that a hung program loses (`LossReason::RuntimeHung`) counts as `renewal_timeout`.
//!
//! `/metrics` of the [HTTP interface](crate::http) also sets these gauges, from [`Agent::status`](crate::Agent::status). All
//! have the label `agent`:
//!
//! | gauge | meaning |
//! | --- | --- |
//! | `leasehold_ready` | 1 if the agent can serve, as in `/readyz`, otherwise 0 |
//! | `leasehold_leases`, `leasehold_waiters` | the leases and waiters of the cluster |
//! | `leasehold_members` | the members of the cluster |
//! | `leasehold_silent_members` | the members that the leader has not heard for two election timeouts; 0 at the others |
//! | `leasehold_failure_tolerance` | how many more voters can fail at once; 0 at an agent that hears no majority |
//! | `leasehold_expected_failure_tolerance` | the same with all voters that `expect` or `voters_min` implies, or else with all present ones |
//! | `leasehold_behind` | the committed log entries that the agent has not applied yet |
//! | `leasehold_shortest_remaining_seconds` | the time until the first lease of the cluster expires, if it is not renewed; infinite without leases, and at agents that don't lead |
//! | `leasehold_disk_used_bytes`, `leasehold_disk_free_bytes` | the size of the data directory, and the free space of its disk (not on Windows) |
//! | `leasehold_certificate_expiry_timestamp_seconds` | when the agent's certificate or an intermediate one expires, in seconds since 1970 |
//! | `leasehold_memory_used_bytes`, `leasehold_memory_budget_bytes` | the memory of all leases, and its limit |
//!
//! Two more have the label `prefix` instead: the part of a name before the first slash. Twenty prefixes have gauges of their own.
//! All other names are together under an empty prefix.
//!
//! | gauge | meaning |
//! | --- | --- |
//! | `leasehold_queue_waiters` | the waiters for names with this prefix |
//! | `leasehold_longest_wait_seconds` | how long one of them has waited, as far as this agent's requests for metrics have seen |
//!
//! An agent that can serve also reports the [scheduled jobs](crate::ClusterHandle::jobs) that the caller may read, past the
//! recorder. 200 jobs have gauges of their own, with the label `name`: first those that have failed or are overdue.
//!
//! | gauge | meaning |
//! | --- | --- |
//! | `leasehold_jobs` | the number of all jobs, without a label |
//! | `leasehold_job_failed` | 1 if the job's last finished run has failed, otherwise 0 |
//! | `leasehold_job_overdue` | 1 if the slot of its last run has been over for a minute, otherwise 0 |
//!
//! These name the [parts that are slow](crate::Agent::slowdowns), and are 0 for one that has recovered. `agent` has the part.
//!
//! | gauge | labels | meaning |
//! | --- | --- | --- |
//! | `leasehold_slow_seconds` | `agent`, `kind`, `target` | how long a `disk` takes for a write, a `link` to the target for a round trip, or a `lookup` of the target |
//! | `leasehold_cut_link` | `agent`, `target` | 1 while the agent reaches the target only through another one |
//!
//! `leasehold agent` adds the counter `leasehold_log_lines_dropped_total`: the lines of its log that were lost to a slow reader, a
//! closed pipe or a full disk.
//!
//! [Monitoring](crate::operations::monitoring#metrics) has the alert rules.
//!
//! The name of any other lease is not a label, because the number of names is unlimited.

mod help;

use std::time::Duration;

use crate::{
    error::AcquireError,
    expiry::holder::LossReason,
    rpc::RenewResult,
    state_machine::{EndReason, Event, ExpiryCause, FinalState},
    types::AgentName,
};
#[cfg(feature = "http")]
use crate::{rpc::StatusReport, storage::DiskUsage};

/// Sets the counters for which there are alerts to zero. Prometheus sees only the increase of a counter that it has seen
/// before, so an alert would otherwise miss the first event.
pub(crate) fn register_counters() {
    help::describe_all();

    for (name, label, value) in [
        ("leasehold_ended_total", "reason", "renewal_timeout"),
        ("leasehold_renewals_total", "outcome", "unanswered"),
        ("leasehold_clock_anomalies_total", "kind", "stalled"),
        ("leasehold_clock_anomalies_total", "kind", "went_back"),
        ("leasehold_expired_total", "reason", "holder_silent"),
        ("leasehold_expired_total", "reason", "waiter_silent"),
        ("leasehold_expired_total", "reason", "process_ended"),
    ] {
        ::metrics::counter!(name, label => value).increment(0);
    }
    ::metrics::counter!("leasehold_late_renewals_total").increment(0);
    ::metrics::counter!("leasehold_overload_total").increment(0);
}

/// Records the result and the duration of an acquisition.
pub(crate) fn record_acquire(result: Result<(), &AcquireError>, duration: impl FnOnce() -> Duration) {
    let outcome = match result {
        Ok(()) => "granted",
        Err(AcquireError::Held { .. } | AcquireError::InLockDelay { .. }) => "held",
        Err(AcquireError::AlreadyRan { .. }) => "already_ran",
        Err(AcquireError::SlotMissed { .. }) => "missed",
        Err(AcquireError::TimedOut { .. }) => "timed_out",
        Err(AcquireError::Unavailable { .. }) => "unavailable",
        Err(AcquireError::Unknown { .. }) => "unknown",
        Err(AcquireError::Stopped { .. }) => "stopped",
        Err(_) => "refused",
    };
    ::metrics::histogram!("leasehold_acquire_seconds", "outcome" => outcome).record(duration().as_secs_f64());
}

/// Counts a request that was not admitted.
pub(crate) fn count_overload() {
    ::metrics::counter!("leasehold_overload_total").increment(1);
}

/// Changes the number of leases in this process.
pub(crate) fn add_held_leases(change: f64) {
    ::metrics::gauge!("leasehold_held").increment(change);
}

/// Counts a lease that ended.
pub(crate) fn count_ended_lease(reason: &LossReason) {
    let reason = match reason {
        LossReason::Released => "released",
        LossReason::RenewalTimeout { .. } | LossReason::RuntimeHung => "renewal_timeout",
        LossReason::RenewalRejected => "renewal_rejected",
        LossReason::Revoked { .. } => "revoked",
        LossReason::Transferred { .. } => "transferred",
        LossReason::ClockWentBack { .. } => "clock_went_back",
        LossReason::NoProgress { .. } => "no_progress",
        LossReason::ClusterLost => "cluster_lost",
        LossReason::AgentStopped | LossReason::ClientClosed | LossReason::AccessClosed => "stopped",
    };
    ::metrics::counter!("leasehold_ended_total", "reason" => reason).increment(1);
}

/// Counts the renewals in a request. `results` is `None` if there was no response.
pub(crate) fn count_renewals(sent: usize, results: Option<&[RenewResult]>) {
    let count = |outcome: &'static str, count: usize| {
        if count > 0 {
            ::metrics::counter!("leasehold_renewals_total", "outcome" => outcome).increment(count as u64);
        }
    };
    let Some(results) = results else { return count("unanswered", sent) };
    let extended = results.iter().filter(|result| **result == RenewResult::Extended).count();
    count("extended", extended);
    count("rejected", results.len() - extended);
}

/// Counts leases that were renewed with little time left.
pub(crate) fn count_late_renewals(count: usize) {
    if count > 0 {
        ::metrics::counter!("leasehold_late_renewals_total").increment(count as u64);
    }
}

/// Records how long it took until an entry was durable.
pub(crate) fn record_disk_write(duration: Duration) {
    ::metrics::histogram!("leasehold_disk_write_seconds").record(duration.as_secs_f64());
}

/// Records how long it took to write a snapshot.
pub(crate) fn record_snapshot(duration: Duration) {
    ::metrics::histogram!("leasehold_snapshot_seconds").record(duration.as_secs_f64());
}

/// Records how long a change took from its proposal to its result.
pub(crate) fn record_commit(duration: Duration) {
    ::metrics::histogram!("leasehold_commit_seconds").record(duration.as_secs_f64());
}

/// Counts a lease or waiter that was not renewed in time, or was revoked. Only the leader calls this.
pub(crate) fn count_if_expired(event: &Event) {
    let reason = match event {
        Event::Ended { reason: EndReason::Revoked(_), .. } => "revoked",
        _ if event.cause() == Some(ExpiryCause::ProcessEnded) => "process_ended",
        Event::Ended { reason: EndReason::Expired, .. } => "holder_silent",
        Event::LeftQueue { reason: FinalState::Expired, .. } => "waiter_silent",
        _ => return,
    };
    ::metrics::counter!("leasehold_expired_total", "reason" => reason).increment(1);
}

/// Counts a stall of the leader.
pub(crate) fn count_stall() {
    ::metrics::counter!("leasehold_clock_anomalies_total", "kind" => "stalled").increment(1);
}

/// Counts that the clock of the leader went back.
pub(crate) fn count_clock_went_back() {
    ::metrics::counter!("leasehold_clock_anomalies_total", "kind" => "went_back").increment(1);
}

/// Reports whether this agent is the leader, and its term.
pub(crate) fn record_leadership(agent: &AgentName, is_leader: bool, term: u64) {
    let agent = agent.as_str().to_owned();
    ::metrics::gauge!("leasehold_leader", "agent" => agent.clone()).set(if is_leader { 1.0 } else { 0.0 });
    // Exact below 2^53.
    ::metrics::gauge!("leasehold_term", "agent" => agent).set(term as f64);
}

/// Reports the queues of all names with this prefix.
#[cfg(feature = "http")]
pub(crate) fn record_queues(prefix: &str, waiters: usize, longest_wait: Duration) {
    let prefix = prefix.to_owned();
    ::metrics::gauge!("leasehold_queue_waiters", "prefix" => prefix.clone()).set(waiters as f64);
    ::metrics::gauge!("leasehold_longest_wait_seconds", "prefix" => prefix).set(longest_wait.as_secs_f64());
}

/// Reports a part that is slow, or was.
#[cfg(feature = "http")]
pub(crate) fn record_slowdown(slowdown: &crate::rpc::Slowdown, is_present: bool) {
    let (agent, target) = (slowdown.agent().to_owned(), slowdown.target().unwrap_or_default().to_owned());
    let gauge = match slowdown.delay() {
        Some(_) => {
            ::metrics::gauge!("leasehold_slow_seconds", "agent" => agent, "kind" => slowdown.kind(), "target" => target)
        }
        None => ::metrics::gauge!("leasehold_cut_link", "agent" => agent, "target" => target),
    };
    gauge.set(if is_present { slowdown.delay().map_or(1.0, |delay| delay.as_secs_f64()) } else { 0.0 });
}

/// Reports how safe the cluster is, if this agent knows it.
#[cfg(feature = "http")]
pub(crate) fn record_health(agent: &AgentName, health: Option<&crate::rpc::ClusterHealth>) {
    for (name, failures) in [
        ("leasehold_failure_tolerance", health.map(|it| it.failure_tolerance)),
        ("leasehold_expected_failure_tolerance", health.map(|it| it.expected_failure_tolerance())),
    ] {
        ::metrics::gauge!(name, "agent" => agent.as_str().to_owned()).set(failures.unwrap_or(0) as f64);
    }
}

/// Reports the state of this agent. `certificate_expires` is in seconds since 1970.
#[cfg(feature = "http")]
pub(crate) fn record_status(
    status: &StatusReport,
    silent_members: usize,
    shortest_remaining: Option<Duration>,
    disk: Option<DiskUsage>,
    certificate_expires: Option<i64>,
) {
    // An agent that still waits for the others has not registered its metrics.
    help::describe_all();

    let set = |name: &'static str, value: f64| {
        ::metrics::gauge!(name, "agent" => status.agent.as_str().to_owned()).set(value);
    };
    set("leasehold_ready", if status.is_healthy() { 1.0 } else { 0.0 });
    set("leasehold_leases", status.leases as f64);
    set("leasehold_waiters", status.waiters as f64);
    set("leasehold_members", status.members.len() as f64);
    set("leasehold_silent_members", silent_members as f64);
    let remaining = shortest_remaining.map_or(f64::INFINITY, |remaining| remaining.as_secs_f64());
    set("leasehold_shortest_remaining_seconds", remaining);
    if let Some(DiskUsage { used, free }) = disk {
        set("leasehold_disk_used_bytes", used as f64);
        if let Some(free) = free {
            set("leasehold_disk_free_bytes", free as f64);
        }
    }
    if let Some(expires) = certificate_expires {
        set("leasehold_certificate_expiry_timestamp_seconds", expires as f64);
    }
    set("leasehold_behind", status.behind as f64);
    set("leasehold_memory_used_bytes", status.memory_used as f64);
    set("leasehold_memory_budget_bytes", status.memory_budget as f64);
}
