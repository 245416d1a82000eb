//! Rule L10: notifications of holders. `watches.rs` checks those of watchers.

use std::{collections::BTreeMap, time::Duration};

use super::{Violation, watches::wrong_watches};
use crate::{
    chaos::history::{CallRequest, CallResponse, FaultRecord, History, LeaveAttempt, ProcessRun, Tenure},
    expiry::holder::LossReason,
    rpc::ChangeKind,
};

/// A holder gets one reason for a loss, however often it asks, and the reason is true. A watcher gets every change
/// after the index that it requested, in order, and is informed of every gap. It sees a set under each name and subtree that it
/// watches.
#[must_use]
pub fn l10(history: &History) -> Vec<Violation> {
    let mut found = Vec::new();
    let mut ends = BTreeMap::new();
    let mut revocations = BTreeMap::new();
    for (_, at, changed) in history.changes() {
        match &changed.change.kind {
            ChangeKind::Ended { .. } => drop(ends.entry(changed.lease_id).or_insert(at)),
            ChangeKind::Revoked { token, by, reason, successor, .. } => {
                revocations.insert(*token, (by.clone(), reason.clone(), successor.clone()));
            }
            _ => {}
        }
    }
    for tenure in &history.tenures {
        let Some(reason) = tenure.reasons.first() else { continue };
        let mut report = |text: String| {
            let text = format!("agent {}, {} with token {}: {text}", tenure.agent, tenure.name, tenure.token);
            found.push(Violation::new("L10", tenure.until, text));
        };
        if let Some(other) = tenure.reasons.iter().find(|other| *other != reason) {
            report(format!("its holder first got this reason: {reason}; and then this one: {other}"));
        }
        let revoked = revocations.get(&tenure.token);
        let is_true = match reason {
            LossReason::Revoked { by, reason } => {
                revoked.is_some_and(|(b, r, successor)| (b, r) == (by, reason) && successor.is_none())
            }
            LossReason::Transferred { to, by, reason } => revoked
                .is_some_and(|(b, r, successor)| (b, r) == (by, reason) && successor.as_ref() == Some(to)),
            // The leader expires the lease soon after it gives this reason.
            LossReason::RenewalRejected => {
                ends.contains_key(&tenure.lease_id) || may_end_after_run(history, tenure)
            }
            LossReason::ClockWentBack { .. } if history.clocks_set_back.contains(&tenure.agent) => true,
            LossReason::ClockWentBack { .. } => history
                .faults
                .iter()
                .any(|fault| fault.label.starts_with("clock back") && fault.agents.contains(&tenure.agent)),
            LossReason::RenewalTimeout { ttl } => {
                history.ttl_of(&tenure.lease_id) == Some(*ttl) && can_have_expired(history, tenure, *ttl)
            }
            // The program causes these with calls that it needn't record.
            LossReason::Released | LossReason::AgentStopped | LossReason::ClientClosed
                if !tenure.is_fully_recorded =>
            {
                true
            }
            LossReason::Released => tenure.released,
            // The process must have ended, or the agent tried to leave.
            LossReason::AgentStopped if tried_to_leave(history, tenure) => true,
            LossReason::AgentStopped => history.processes.iter().any(|process| {
                process.agent == tenure.agent
                    && process.from <= tenure.from
                    && process.until.is_some_and(|until| until >= tenure.from)
            }),
            // The simulated agents have disks, and no client closes these.
            LossReason::ClusterLost | LossReason::ClientClosed | LossReason::AccessClosed => false,
            // The limit counts from the grant at the earliest. A fault of the holder's clock can shorten it.
            LossReason::NoProgress { limit } => {
                // A failed transfer begins a tenure, but is no progress.
                let first =
                    history.tenures.iter().find(|it| it.lease_id == tenure.lease_id).unwrap_or(tenure);
                let is_due = tenure
                    .notified_at
                    .is_some_and(|at| at - first.from >= limit.mul_f64(1.0 - HOLDER_MARGIN));
                let has_clock_fault = |fault: &FaultRecord| {
                    fault.label.starts_with("clock") && fault.agents.contains(&tenure.agent)
                };
                is_due
                    || first.was_recorded_late
                    || !history.keeps_drift_bound
                    || history.faults.iter().any(has_clock_fault)
            }
            // A simulation has no runtime of the program.
            LossReason::RuntimeHung => false,
        };
        if !is_true {
            report(format!("its holder got a reason that is not true: {reason}"));
        }
        if tenure.ended.is_none() {
            report(format!("its holder got a reason for its loss, but still holds it: {reason}"));
        }
    }
    found.extend(late_notifications(history));
    found.extend(wrong_watches(history));
    found
}

/// Whether the run may have ended before the cluster could end the lease. A user's workload doesn't wait until the cluster has recovered.
fn may_end_after_run(history: &History, tenure: &Tenure) -> bool {
    let Some(healed) = history.healed else { return true };
    let ttl = history.ttl_of(&tenure.lease_id).unwrap_or_default();
    let due = healed.max(tenure.notified_at.unwrap_or_default()) + 2 * ttl;
    !tenure.is_fully_recorded && history.log.values().all(|entry| entry.at < due)
}

/// Whether the ttl can have passed since the last acknowledged renewal.
fn can_have_expired(history: &History, tenure: &Tenure, ttl: Duration) -> bool {
    let Some(ended) = certain_end(history, tenure).filter(|_| history.keeps_drift_bound) else { return true };
    !history.calls.iter().any(|call| {
        call.request == CallRequest::Renew(tenure.lease_id)
            && call.response == CallResponse::Done
            && call.returned.is_some_and(|returned| returned < ended)
            && call.called + ttl.mul_f64(1.0 - HOLDER_MARGIN) > ended
    })
}

/// Whether the agent tried to leave while the client held the lease.
fn tried_to_leave(history: &History, tenure: &Tenure) -> bool {
    let notified_at = tenure.notified_at.unwrap_or(Duration::MAX);
    let covers = |attempt: &LeaveAttempt| {
        attempt.from <= notified_at && attempt.until.is_none_or(|until| until >= tenure.from)
    };
    history.leave_attempts.iter().any(|attempt| attempt.agent == tenure.agent && covers(attempt))
}

/// A holder can stop this part of the ttl early: 1 % for the drift allowance, 1 % for the error of its clock, and 1 %
/// as a reserve.
const HOLDER_MARGIN: f64 = 0.03;

/// The longest time between two checks of a lease by the workload.
const REASON_QUERY_INTERVAL: Duration = Duration::from_secs(4);

/// Holders that did not learn in time that their leases were over. Their processes must have been running, and the
/// workload must not have ended.
fn late_notifications(history: &History) -> Vec<Violation> {
    let is_late = |tenure: &&Tenure| {
        let Some(ended) = certain_end(history, tenure) else { return false };
        let in_time = |notified: Duration| notified <= ended + REASON_QUERY_INTERVAL;
        let has_kept_waiting = tenure.notified_at.is_some() || !in_time(tenure.awaited_until);
        let has_asked = tenure.is_fully_recorded || tenure.was_awaited && has_kept_waiting;
        has_asked
            && !tenure.released
            && Some(ended + REASON_QUERY_INTERVAL) < history.healed
            && !tenure.notified_at.is_some_and(in_time)
            && !was_paused(history, tenure.agent, ended, REASON_QUERY_INTERVAL)
            && process_ran_until(history, tenure, ended + REASON_QUERY_INTERVAL)
    };
    let text = |tenure: &Tenure| {
        let (name, token) = (&tenure.name, tenure.token);
        let when = tenure.notified_at.map_or("never".to_owned(), |at| format!("at {at:?}"));
        format!(
            "agent {}, {name} with token {token}: its holder learned of the loss too late: {when}",
            tenure.agent
        )
    };
    let found = history.tenures.iter().filter(is_late);
    found.map(|tenure| Violation::new("L10", tenure.until, text(tenure))).collect()
}

/// Whether the process of the holder still ran at this time.
fn process_ran_until(history: &History, tenure: &Tenure, until: Duration) -> bool {
    let of_holder = |process: &&ProcessRun| process.agent == tenure.agent && process.from <= tenure.from;
    let process = history.processes.iter().rfind(of_holder);
    process.is_some_and(|process| process.until.is_none_or(|ended| ended > until))
}

/// The end of the tenure, if it is certain. If the clock of the agent jumped back by a little, the recorder may
/// have observed the lease as expired while the holder did not read the clock. Then the lease was not over.
fn certain_end(history: &History, tenure: &Tenure) -> Option<Duration> {
    let went_back = |fault: &FaultRecord, at: Duration| {
        let covers = fault.from <= at && at <= fault.until;
        fault.label == "clock back a little" && fault.agents.contains(&tenure.agent) && covers
    };
    tenure.ended.filter(|at| !history.faults.iter().any(|fault| went_back(fault, *at)))
}

/// Whether the agent was paused at some moment within this distance.
pub(super) fn was_paused(history: &History, agent: usize, at: Duration, around: Duration) -> bool {
    history
        .faults
        .iter()
        .any(|fault| fault.pauses(agent) && fault.until + around >= at && fault.from <= at + around)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        chaos::check::sample_history::{S, call, id, valid_history},
        types::AgentName,
    };

    #[test]
    fn two_reasons_or_a_wrong_one_are_found() {
        let mut history = valid_history();
        assert_eq!(l10(&history), []);
        let expired = LossReason::RenewalTimeout { ttl: 10 * S };
        history.tenures[0].reasons = vec![expired.clone(), expired.clone()];
        assert_eq!(l10(&history), []);
        history.tenures[0].reasons.push(LossReason::AgentStopped);
        assert_eq!(l10(&history).len(), 1);
        let by = AgentName::new("agent-1").unwrap();
        history.tenures[0].reasons = vec![LossReason::Revoked { by, reason: "so".to_owned() }];
        assert_eq!(l10(&history).len(), 1, "nobody revoked it");
        let back =
            LossReason::ClockWentBack { from: crate::types::Moment::NEVER, to: crate::types::Moment::ZERO };
        history.tenures[0].reasons = vec![back];
        assert_eq!(l10(&history).len(), 1, "no clock went back");
        for reason in [LossReason::AgentStopped, LossReason::ClientClosed, LossReason::AccessClosed] {
            history.tenures[0].reasons = vec![reason];
            assert_eq!(l10(&history).len(), 1, "nothing was stopped or closed");
        }
        history.tenures[0].released = false;
        history.tenures[0].reasons = vec![LossReason::Released];
        assert_eq!(l10(&history).len(), 1, "it was not released");
        history.tenures[0].reasons = vec![LossReason::RenewalTimeout { ttl: 9 * S }];
        assert_eq!(l10(&history).len(), 1, "its ttl was different");
        history.tenures[0].reasons = vec![expired.clone()];
        let over = history.tenures[0].ended.unwrap();
        history.calls.push(call(CallRequest::Renew(id(1)), over - 5 * S, over - 4 * S, CallResponse::Done));
        assert_eq!(l10(&history).len(), 1, "it was just renewed");
        let (text, agents) = (String::new(), vec![0]);
        let label = "clock back a little";
        history.faults = vec![FaultRecord { number: 0, text, label, agents, from: over, until: over + S }];
        assert_eq!(l10(&history), [], "it was not over, because the clock had jumped back");
        history.faults.clear();
        history.calls.pop();
        history.tenures[0].reasons = vec![expired];
        history.tenures[0].ended = None;
        assert_eq!(l10(&history).len(), 1, "it still holds the lease");
    }

    #[test]
    fn a_holder_that_is_not_notified_is_found() {
        let mut history = valid_history();
        history.healed = Some(60 * S);
        history.tenures[0].reasons.clear();
        history.tenures[0].notified_at = None;
        history.tenures[0].released = false;
        history.processes =
            vec![ProcessRun { agent: 0, from: Duration::ZERO, until: Some(20 * S), was_ready: true }];
        assert_eq!(l10(&history), []);
        history.processes[0].until = None;
        assert_eq!(l10(&history).len(), 1);
        let pause = |from: u32, until: u32| FaultRecord {
            number: 0,
            text: String::new(),
            label: "pause",
            agents: vec![0],
            from: from * S,
            until: until * S,
        };
        history.tenures[0].notified_at = Some(24 * S);
        assert_eq!(l10(&history).len(), 1, "it was over at 19 s");
        history.tenures[0].notified_at = Some(22 * S);
        assert_eq!(l10(&history), []);
        history.tenures[0].notified_at = None;
        history.faults = vec![pause(18, 50)];
        assert_eq!(l10(&history), [], "it is paused");
        history.faults = vec![pause(25, 50)];
        assert_eq!(l10(&history).len(), 1, "it had enough time before the pause");
        let back = |from, agent| FaultRecord {
            label: "clock back a little",
            agents: vec![agent],
            ..pause(from, 50)
        };
        history.faults = vec![back(18, 0)];
        assert_eq!(l10(&history), [], "the clock was read too late");
        history.faults = vec![back(20, 0), back(18, 1)];
        assert_eq!(l10(&history).len(), 1, "one was later, and one on another agent");
    }
}
