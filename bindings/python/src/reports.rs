//! The library's reports as dictionaries, from which Python makes the dataclasses in `leasehold/_reports.py`.

use leasehold::{
    elections::Leader,
    events::{Change, ChangeKind, ExpiryCause},
    leases::{HolderInfo, JobInfo, Mode, NameReport, SetInfo, WaiterInfo},
    members::MemberReport,
    shards::WorkerInfo,
};
use pyo3::prelude::*;

#[derive(IntoPyObject)]
struct SetFields {
    subtree: Option<String>,
    size: u32,
    is_any: bool,
}

impl From<SetInfo> for SetFields {
    fn from(set: SetInfo) -> Self {
        Self { subtree: set.subtree.map(|root| root.to_string()), size: set.size, is_any: set.is_any }
    }
}

#[derive(IntoPyObject)]
pub(crate) struct HolderFields {
    agent: String,
    token: u64,
    since: f64,
    ttl: f64,
    metadata: Vec<u8>,
    revoked: bool,
    waiters: u64,
    shared: bool,
    permits: Option<u32>,
    holders: u64,
    set: Option<SetFields>,
    waiter_ahead: Option<String>,
    watchdog: Option<bool>,
    expires_in: Option<f64>,
}

impl From<HolderInfo> for HolderFields {
    fn from(info: HolderInfo) -> Self {
        Self {
            agent: info.agent.to_string(),
            token: info.token.get(),
            since: seconds_since_1970(info.since.timestamp_millis()),
            ttl: info.ttl.as_secs_f64(),
            metadata: info.metadata.to_vec(),
            revoked: info.revoked,
            waiters: info.waiters,
            shared: info.mode == Mode::Shared,
            permits: permits(info.mode),
            holders: info.holders,
            set: info.set.map(SetFields::from),
            waiter_ahead: info.waiter_ahead.map(|agent| agent.to_string()),
            watchdog: info.watchdog,
            expires_in: info.expires_in.map(|left| left.as_secs_f64()),
        }
    }
}

fn permits(mode: Mode) -> Option<u32> {
    if let Mode::Permits { of } = mode { Some(of) } else { None }
}

#[expect(clippy::cast_precision_loss, reason = "exact for the next 200,000 years")]
fn seconds_since_1970(unix_ms: i64) -> f64 {
    unix_ms as f64 / 1_000.0
}

#[derive(IntoPyObject)]
pub(crate) struct WaiterFields {
    agent: String,
    position: u64,
    ttl: f64,
    shared: bool,
    permits: Option<u32>,
    set: Option<SetFields>,
    queued_at: u64,
    metadata: Vec<u8>,
}

impl From<WaiterInfo> for WaiterFields {
    fn from(info: WaiterInfo) -> Self {
        Self {
            agent: info.agent.to_string(),
            position: info.position,
            ttl: info.ttl.as_secs_f64(),
            shared: info.mode == Mode::Shared,
            permits: permits(info.mode),
            set: info.set.map(SetFields::from),
            queued_at: info.queued_at,
            metadata: info.metadata.to_vec(),
        }
    }
}

#[derive(IntoPyObject)]
pub(crate) struct NameFields {
    name: String,
    holders: Vec<HolderFields>,
    holder_count: u64,
    waiters: Vec<WaiterFields>,
    waiter_count: u64,
}

impl From<NameReport> for NameFields {
    fn from(report: NameReport) -> Self {
        Self {
            name: report.name.to_string(),
            holders: report.holders.into_iter().map(HolderFields::from).collect(),
            holder_count: report.holder_count,
            waiters: report.waiters.into_iter().map(WaiterFields::from).collect(),
            waiter_count: report.waiter_count,
        }
    }
}

#[derive(IntoPyObject)]
pub(crate) struct JobFields {
    name: String,
    slot: Option<f64>,
    next_slot: f64,
    agent: String,
    started: f64,
    duration: Option<f64>,
    exit_code: Option<i32>,
    failed: bool,
    overdue: bool,
}

impl From<JobInfo> for JobFields {
    fn from(job: JobInfo) -> Self {
        let run = job.last_run;
        Self {
            name: job.name.to_string(),
            slot: run.slot.map(|slot| seconds_since_1970(slot.start().timestamp_millis())),
            next_slot: seconds_since_1970(run.next.timestamp_millis()),
            agent: run.agent.to_string(),
            started: seconds_since_1970(run.started.timestamp_millis()),
            duration: run.duration.map(|duration| duration.as_secs_f64()),
            exit_code: run.exit_code,
            failed: job.has_failed,
            overdue: job.is_overdue,
        }
    }
}

#[derive(IntoPyObject)]
pub(crate) struct LeaderFields {
    agent: String,
    token: u64,
    proposal: Vec<u8>,
}

impl From<Leader> for LeaderFields {
    fn from(leader: Leader) -> Self {
        let Leader { agent, token, proposal, .. } = leader;
        Self { agent: agent.to_string(), token: token.get(), proposal: proposal.to_vec() }
    }
}

#[derive(IntoPyObject)]
pub(crate) struct MemberFields {
    agent: String,
    node: String,
    address: String,
    role: String,
    last_contact: Option<f64>,
    behind: u64,
}

impl From<MemberReport> for MemberFields {
    fn from(member: MemberReport) -> Self {
        Self {
            agent: member.agent,
            node: member.node.to_string(),
            address: member.address,
            role: member.role.to_string(),
            last_contact: member.last_contact.map(|ago| ago.as_secs_f64()),
            behind: member.behind,
        }
    }
}

#[derive(IntoPyObject)]
pub(crate) struct WorkerFields {
    id: u64,
    agent: String,
    address: Option<String>,
}

impl From<WorkerInfo> for WorkerFields {
    fn from(worker: WorkerInfo) -> Self {
        Self { id: worker.id, agent: worker.agent.to_string(), address: worker.address }
    }
}

/// Fields that a kind of change doesn't have are `None`.
#[derive(IntoPyObject, Default)]
pub(crate) struct ChangeFields {
    index: u64,
    kind: &'static str,
    name: Option<String>,
    agent: Option<String>,
    token: Option<u64>,
    metadata: Option<Vec<u8>>,
    reason: Option<String>,
    leases: Option<Vec<(String, HolderFields)>>,
    lagged: bool,
    set: Option<SetFields>,
    cause: Option<&'static str>,
}

impl From<Change> for ChangeFields {
    fn from(change: Change) -> Self {
        let name = change.kind.name().map(ToString::to_string);
        let cause = change.cause.and_then(|cause| match cause {
            ExpiryCause::Silent => Some("silent"),
            ExpiryCause::ProcessEnded => Some("process_ended"),
            _ => None,
        });
        let fields = Self {
            index: change.index,
            name,
            cause,
            set: change.set.map(SetFields::from),
            ..Self::default()
        };
        match change.kind {
            ChangeKind::Granted { agent, token, metadata, .. } => Self {
                kind: "granted",
                agent: Some(agent.to_string()),
                token: Some(token.get()),
                metadata: Some(metadata.to_vec()),
                ..fields
            },
            ChangeKind::Ended { agent, token, reason, .. } => Self {
                kind: "ended",
                agent: Some(agent.to_string()),
                token: Some(token.get()),
                reason: Some(reason.to_string()),
                ..fields
            },
            ChangeKind::Revoked { agent, token, by, reason, .. } => Self {
                kind: "revoked",
                agent: Some(agent.to_string()),
                token: Some(token.get()),
                reason: Some(format!("revoked by {by} ({reason})")),
                ..fields
            },
            ChangeKind::Queued { agent, .. } => {
                Self { kind: "queued", agent: Some(agent.to_string()), ..fields }
            }
            ChangeKind::LeftQueue { agent, .. } => {
                Self { kind: "left_queue", agent: Some(agent.to_string()), ..fields }
            }
            ChangeKind::LockDelayStarted { agent, token, .. } => Self {
                kind: "lock_delay_started",
                agent: Some(agent.to_string()),
                token: Some(token.get()),
                ..fields
            },
            ChangeKind::LockDelayEnded { .. } => Self { kind: "lock_delay_ended", ..fields },
            ChangeKind::CurrentLeases { leases, lagged, .. } => {
                let leases = leases.into_iter().map(|(name, holder)| (name.to_string(), holder.into()));
                Self { kind: "current_leases", leases: Some(leases.collect()), lagged, ..fields }
            }
            _ => Self { kind: "other", ..fields },
        }
    }
}
