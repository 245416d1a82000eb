//! The checked options of an [`Acquisition`](super::Acquisition), divided by who acts on them: the cluster, or the holder.

use bytes::Bytes;

use crate::{
    lease::{Waiters, hold_limit::HoldLimit, renewer::RenewalPolicy},
    runtime::KillTimer,
    state_machine::SlotRequest,
    types::{AgentName, Mode, Name, NameSet},
};

/// What the cluster is asked for. Every attempt sends the same values.
#[derive(Clone)]
pub(in crate::lease) struct RequestOptions {
    /// With a set, its first name.
    pub(in crate::lease) name: Name,
    pub(in crate::lease) set: Option<NameSet>,
    /// The deadlock group. `None`: that of the agent or client.
    pub(in crate::lease) program: Option<AgentName>,
    /// Whether to wait in the queue of the name.
    pub(in crate::lease) wait: bool,
    pub(in crate::lease) metadata: Bytes,
    pub(in crate::lease) mode: Mode,
    pub(in crate::lease) lock_delay_ms: u64,
    /// Only for a scheduled job.
    pub(in crate::lease) slot: Option<Box<SlotRequest>>,
    pub(in crate::lease) retry_failed: bool,
    /// What others see. It is unknown for a `LeaseGuard`, whose user may arm a watchdog later.
    pub(in crate::lease) watchdog: Option<bool>,
}

/// How this process treats the lease after the grant.
#[derive(Clone)]
pub(in crate::lease) struct HolderOptions {
    pub(in crate::lease) policy: RenewalPolicy,
    /// Whether the lease is for a `LeaseGuard`. Its lease ids [say so](crate::types::LeaseId::is_guard).
    pub(in crate::lease) is_guard: bool,
    /// `None` without a watchdog.
    pub(in crate::lease) kill_timer: Option<KillTimer>,
    pub(in crate::lease) ends_with_process: bool,
    pub(in crate::lease) yield_to: Option<Waiters>,
    pub(in crate::lease) hold_limit: HoldLimit,
}
