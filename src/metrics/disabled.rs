//! Replaces `metrics.rs` in a build without the feature `metrics`. These functions do nothing.

use std::time::Duration;

use crate::{error::AcquireError, expiry::holder::LossReason, rpc::RenewResult, types::AgentName};

pub(crate) fn record_acquire(_: Result<(), &AcquireError>, _: impl FnOnce() -> Duration) {}

pub(crate) fn add_held_leases(_: f64) {}

pub(crate) fn count_ended_lease(_: &LossReason) {}

pub(crate) fn count_renewals(_: usize, _: Option<&[RenewResult]>) {}

pub(crate) fn count_late_renewals(_: usize) {}

pub(crate) fn record_commit(_: Duration) {}

pub(crate) fn count_if_expired(_: &crate::state_machine::Event) {}

pub(crate) fn count_stall() {}

pub(crate) fn count_overload() {}

pub(crate) fn count_clock_went_back() {}

pub(crate) fn record_leadership(_: &AgentName, _: bool, _: u64) {}

#[cfg(feature = "http")]
pub(crate) fn record_queues(_: &str, _: usize, _: Duration) {}

#[cfg(feature = "http")]
pub(crate) fn record_status(
    _: &crate::rpc::StatusReport,
    _: usize,
    _: Option<Duration>,
    _: Option<crate::storage::DiskUsage>,
    _: Option<i64>,
) {
}

#[cfg(feature = "http")]
pub(crate) fn record_slowdown(_: &crate::rpc::Slowdown, _: bool) {}

#[cfg(feature = "http")]
pub(crate) fn record_health(_: &AgentName, _: Option<&crate::rpc::ClusterHealth>) {}
