//! The JSON form of this library's types. The HTTP interface and the option `--json` of the program `leasehold` use it.
//!
//! Tokens and node ids are strings: they use all 64 bits, and many parsers keep only 53 bits of a number. Durations are in
//! milliseconds, and metadata is text.

use std::time::Duration;

use chrono::{DateTime, SecondsFormat, Utc};
use serde_json::{Value, json};

use crate::{
    rpc::{
        Change, ChangeKind, ClusterHealth, LeaveReason, MemberReport, MemberStatus, PastEvent, PastEventKind,
        Slowdown, StatusReport,
    },
    state_machine::{EndReason, ExpiryCause, HolderInfo, JobInfo, NameReport, RunInfo, Slot, WaiterInfo},
    types::{Mode, Name, SetInfo, floor_ms},
};

/// A time.
#[must_use]
pub fn time(time: DateTime<Utc>) -> String {
    time.to_rfc3339_opts(SecondsFormat::Millis, true)
}

/// A duration, in whole milliseconds.
#[must_use]
pub fn milliseconds(duration: Duration) -> u64 {
    floor_ms(duration)
}

/// The state of an agent.
#[must_use]
pub fn status(status: &StatusReport) -> Value {
    json!({
        "address": status.address,
        "agent": status.agent.as_str(),
        "node": status.node.to_string(),
        "cluster": status.cluster.to_string(),
        "version": status.version,
        "format_version": status.format_version,
        "role": status.role.to_string(),
        "term": status.term,
        "leader": status.leader.map(|node| node.to_string()),
        "has_quorum": status.has_quorum,
        "applied": status.applied,
        "behind": status.behind,
        "leases": status.leases,
        "waiters": status.waiters,
        "memory_used": status.memory_used,
        "memory_budget": status.memory_budget,
        "durable": status.durable,
        "stopped": status.stopped,
        "ttl_ms": milliseconds(status.timing.ttl),
    })
}

/// The state of an agent, and the health of its cluster if the agent knows it.
#[must_use]
pub fn status_with_health(report: &StatusReport, health: Option<&ClusterHealth>) -> Value {
    let mut json = status(report);
    json["grants"] = health.map(|it| it.grants_in.is_none()).into();
    json["grants_in_ms"] = health.and_then(|it| it.grants_in).map(milliseconds).into();
    json["failure_tolerance"] = health.map(|it| it.failure_tolerance).into();
    json["expected_failure_tolerance"] = health.map(ClusterHealth::expected_failure_tolerance).into();
    json["survives_zone_loss"] = health.and_then(|it| it.survives_zone_loss).into();
    json["zone_votes"] = health.map_or_else(|| json!({}), |health| json!(health.zone_votes));
    let warnings = health.into_iter().flat_map(ClusterHealth::all_warnings);
    json["warnings"] = warnings.collect();
    json
}

/// A member, as the membership of an agent lists it.
#[must_use]
pub fn member_status(member: &MemberStatus) -> Value {
    json!({ "agent": member.agent, "node": member.node.to_string(), "address": member.address, "voter": member.voter })
}

/// A disk, link or lookup that is slow.
#[must_use]
pub fn slowdown(slowdown: &Slowdown) -> Value {
    json!({
        "kind": slowdown.kind(),
        "agent": slowdown.agent(),
        "target": slowdown.target(),
        "delay_ms": slowdown.delay().map(milliseconds),
        "detail": slowdown.to_string(),
    })
}

/// A member of the cluster.
#[must_use]
pub fn member(member: &MemberReport) -> Value {
    json!({
        "agent": member.agent,
        "node": member.node.to_string(),
        "address": member.address,
        "role": member.role.to_string(),
        "may_vote": member.may_vote,
        "last_contact_ms": member.last_contact.map(milliseconds),
        "log_index": member.log_index,
        "behind": member.behind,
        "stalled_ms": member.stalled_for.map(milliseconds),
        "problem": member.problem,
    })
}

/// A member, and its zone if the health of its cluster has it.
#[must_use]
pub fn member_with_zone(report: &MemberReport, health: Option<&ClusterHealth>) -> Value {
    let mut json = member(report);
    json["zone"] = health.and_then(|health| health.zones.get(&report.node)).cloned().into();
    json
}

/// A lease.
#[must_use]
pub fn lease(name: &Name, holder: &HolderInfo) -> Value {
    let (mode, permits) = mode(holder.mode);
    json!({
        "name": name.as_str(),
        "held": true,
        "agent": holder.agent.as_str(),
        "node": holder.node.to_string(),
        "token": holder.token.to_string(),
        "since": time(holder.since),
        "ttl_ms": milliseconds(holder.ttl),
        "expires_in_ms": holder.expires_in.map(milliseconds),
        "watchdog": holder.watchdog,
        "mode": mode,
        "permits": permits,
        "holders": holder.holders,
        "waiters": holder.waiters,
        "revoked": holder.revoked,
        "metadata": String::from_utf8_lossy(&holder.metadata),
        "set": set(holder.set.as_ref()),
        "waiter_ahead": holder.waiter_ahead.as_ref().map(|agent| agent.as_str()),
    })
}

/// A waiter for a name.
#[must_use]
pub fn waiter(name: &Name, waiter: &WaiterInfo) -> Value {
    let (mode, permits) = mode(waiter.mode);
    json!({
        "name": name.as_str(),
        "position": waiter.position,
        "agent": waiter.agent.as_str(),
        "node": waiter.node.to_string(),
        "mode": mode,
        "permits": permits,
        "ttl_ms": milliseconds(waiter.ttl),
        "queued_at": waiter.queued_at,
        "metadata": String::from_utf8_lossy(&waiter.metadata),
        "set": set(waiter.set.as_ref()),
    })
}

/// The set that a name belongs to. Null for a request for one plain name.
pub(super) fn set(set: Option<&SetInfo>) -> Value {
    let fields = |set: &SetInfo| json!({ "size": set.size, "subtree": set.subtree.as_ref().map(Name::as_str), "any": set.is_any });
    set.map(fields).into()
}

/// The name of a mode, and its number of permits.
fn mode(mode: Mode) -> (&'static str, Value) {
    match mode {
        Mode::Exclusive => ("exclusive", Value::Null),
        Mode::Shared => ("shared", Value::Null),
        Mode::Permits { of } => ("permits", of.into()),
    }
}

/// The start of a slot, or null.
pub(super) fn slot(slot: Option<Slot>) -> Value {
    slot.map(|slot| time(slot.start())).into()
}

/// A run of a scheduled job.
#[must_use]
pub fn run(run: &RunInfo) -> Value {
    json!({
        "agent": run.agent.as_str(),
        "node": run.node.to_string(),
        "token": run.token.to_string(),
        "started": time(run.started),
        "duration_ms": run.duration.map(milliseconds),
        "exit_code": run.exit_code,
        "failed": run.has_failed(),
        "period_ms": milliseconds(run.period),
        "next": time(run.next),
        "slot": slot(run.slot),
    })
}

/// A scheduled job.
#[must_use]
pub fn job(job: &JobInfo) -> Value {
    json!({
        "name": job.name.as_str(),
        "failed": job.has_failed,
        "overdue": job.is_overdue,
        "last_run": run(&job.last_run),
    })
}

/// The holders, the queue, the lock delay and the last run of a name. The fields of the first holder are also at the top level.
#[must_use]
pub fn name(report: &NameReport) -> Value {
    let holders: Vec<Value> = report.holders.iter().map(|holder| lease(&report.name, holder)).collect();
    let queue: Vec<Value> = report.waiters.iter().map(|each| waiter(&report.name, each)).collect();
    let lock_delay = report.lock_delay.as_ref().map(|delay| {
        json!({
            "agent": delay.agent.as_str(),
            "token": delay.token.to_string(),
            "delay_ms": milliseconds(delay.delay),
        })
    });
    let free = || json!({ "name": report.name.as_str(), "held": false });
    let mut json = holders.first().cloned().unwrap_or_else(free);
    json["last_run"] = report.last_run.as_ref().map(run).into();
    json["holders"] = report.holder_count.into();
    json["waiters"] = report.waiter_count.into();
    json["held_by"] = holders.into();
    json["queue"] = queue.into();
    json["lock_delay"] = lock_delay.into();
    json
}

/// An event in the history of a name.
#[must_use]
pub fn past_event(event: &PastEvent) -> Value {
    let mut json = match &event.kind {
        PastEventKind::Queued => json!({ "event": "queued" }),
        PastEventKind::Granted(token) => json!({ "event": "granted", "token": token.to_string() }),
        PastEventKind::Ended { token, reason, exit_code } => {
            let mut json = end_reason(reason, event.cause);
            json["event"] = "ended".into();
            json["token"] = token.to_string().into();
            json["exit_code"] = (*exit_code).into();
            json
        }
        PastEventKind::LeftQueue(reason) => {
            let how = match reason {
                LeaveReason::GaveUp => "gave_up",
                LeaveReason::Expired => "expired",
                LeaveReason::AlreadyRan => "already_ran",
                LeaveReason::OutOfTokens => "out_of_tokens",
            };
            json!({ "event": "left_queue", "how": how, "cause": event.cause.map(expiry_cause) })
        }
        PastEventKind::Revoked { by, reason } => {
            json!({ "event": "revoked", "by": by.as_str(), "reason": reason })
        }
        PastEventKind::LockDelayStarted(delay) => {
            json!({ "event": "lock_delay_started", "delay_ms": milliseconds(*delay) })
        }
        PastEventKind::NotAcquired(reason) => json!({ "event": "not_acquired", "reason": reason }),
    };
    json["time"] = time(event.time).into();
    json["name"] = event.name.as_str().into();
    json["agent"] = event.agent.as_str().into();
    json["set"] = set(event.set.as_ref());
    json["index"] = event.index.into();
    json["seen_by"] = event.seen_by.as_ref().map(|agent| agent.as_str()).into();
    json
}

/// How a lease ended.
fn end_reason(reason: &EndReason, cause: Option<ExpiryCause>) -> Value {
    let (how, by, reason) = match reason {
        EndReason::Released => ("released", None, None),
        EndReason::Cancelled => ("cancelled", None, None),
        EndReason::Expired => ("expired", None, None),
        EndReason::Transferred => ("transferred", None, None),
        EndReason::Revoked(revocation) => ("revoked", Some(revocation.by.as_str()), Some(&revocation.reason)),
    };
    json!({ "how": how, "by": by, "reason": reason, "cause": cause.map(expiry_cause) })
}

/// Why a lease or a waiter has expired.
fn expiry_cause(cause: ExpiryCause) -> &'static str {
    match cause {
        ExpiryCause::Silent => "silent",
        ExpiryCause::ProcessEnded => "process_ended",
    }
}

/// A change.
#[must_use]
pub fn change(change: &Change) -> Value {
    let mut json = match &change.kind {
        ChangeKind::Granted { agent, token, ttl, metadata, .. } => json!({
            "event": "granted",
            "agent": agent.as_str(),
            "token": token.to_string(),
            "ttl_ms": milliseconds(*ttl),
            "metadata": String::from_utf8_lossy(metadata),
        }),
        ChangeKind::Ended { agent, token, reason, .. } => {
            let mut json = end_reason(reason, change.cause);
            json["event"] = "ended".into();
            json["agent"] = agent.as_str().into();
            json["token"] = token.to_string().into();
            json
        }
        ChangeKind::Revoked { agent, token, by, reason, successor, .. } => json!({
            "event": "revoked",
            "agent": agent.as_str(),
            "token": token.to_string(),
            "by": by.as_str(),
            "reason": reason,
            "successor": successor.as_ref().map(|successor| successor.as_str()),
        }),
        ChangeKind::Queued { agent, .. } => json!({ "event": "queued", "agent": agent.as_str() }),
        ChangeKind::LeftQueue { agent, .. } => {
            json!({ "event": "left_queue", "agent": agent.as_str(), "cause": change.cause.map(expiry_cause) })
        }
        ChangeKind::LockDelayStarted { agent, token, delay, .. } => json!({
            "event": "lock_delay_started",
            "agent": agent.as_str(),
            "token": token.to_string(),
            "delay_ms": milliseconds(*delay),
        }),
        ChangeKind::LockDelayEnded { .. } => json!({ "event": "lock_delay_ended" }),
        ChangeKind::CurrentLeases { leases, complete, lagged } => json!({
            "event": "current_leases",
            "leases": leases.iter().map(|(name, holder)| lease(name, holder)).collect::<Value>(),
            "complete": complete,
            "lagged": lagged,
        }),
    };
    if let Some(name) = change.kind.name() {
        json["name"] = name.as_str().into();
        json["set"] = set(change.set.as_ref());
    }
    json["time"] = time(change.time).into();
    json["index"] = change.index.into();
    json
}
