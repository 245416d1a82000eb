//! Jobs that run once per period.

use std::collections::{BTreeMap, BTreeSet};

use super::Violation;
use crate::{
    chaos::history::{CallRequest, CallResponse, History},
    rpc::ChangeKind,
    state_machine::EndReason,
    types::{LeaseId, Name, floor_ms},
};

/// The wall clocks of simulated leaders differ by up to 200 ms.
const CLOCK_TOLERANCE_MS: u64 = 250;

/// The earliest tick that can be due after a run, if the run was due itself. Before it, `earliest` was due; `None` if that is
/// unknown. The log doesn't tell when a period began, but it began less than 90 % of a period before its tick, and not before
/// that tick was due.
fn next_due(tick: Option<u64>, granted: u64, earliest: Option<u64>, period: u64) -> u64 {
    let most = period / 10 * 9;
    let Some(tick) = tick else { return granted + most };
    // Each later leader may correct the start by the difference of the clocks.
    let period_start = earliest.unwrap_or(0).saturating_sub(CLOCK_TOLERANCE_MS).min(tick);
    (period_start + most).max(tick + period / 2)
}

/// What is known of a job's last run.
#[derive(Clone, Copy, PartialEq)]
enum LastRun {
    Succeeded,
    /// A program has got its lease, so it may have done the work.
    Started,
    Unseen,
}

/// After a successful run of a job, no other one starts for a tick in the same period. After any other run whose lease a
/// program has got, only a request with `retry_failed` does. Periods are measured by the wall clocks
/// of the leaders, as the log has them. After a clock has jumped back, the check continues with the run after a successful one.
#[must_use]
pub fn once_per_period(history: &History) -> Vec<Violation> {
    let released = history.calls.iter().filter_map(|call| match &call.request {
        CallRequest::Release(id) if call.response == CallResponse::Done => Some(*id),
        _ => None,
    });
    let released: BTreeSet<LeaseId> = released.collect();
    let started = history.calls.iter().filter_map(|call| match call.response {
        CallResponse::Granted(id, _) => Some(id),
        _ => None,
    });
    let started: BTreeSet<LeaseId> = started.collect();

    // The earliest tick that can be due for each job, if it is known, and its last run.
    let mut periods: BTreeMap<&Name, (Option<u64>, LastRun)> = BTreeMap::new();
    let mut running = BTreeMap::new();
    let mut found = Vec::new();
    let mut latest_unix_ms = 0;
    for (index, entry) in history.log.iter().filter(|(_, entry)| entry.wall_unix_ms > 0) {
        let now = entry.wall_unix_ms;
        if now + CLOCK_TOLERANCE_MS < latest_unix_ms {
            // The cluster keeps starts that lie in the past, corrects others later, and may have forgotten some.
            periods.values_mut().for_each(|(due, _)| *due = None);
            running.values_mut().for_each(|due| *due = None);
            latest_unix_ms = now;
        }
        latest_unix_ms = latest_unix_ms.max(now);
        for changed in entry.changes.iter().filter(|changed| !changed.period.is_zero()) {
            match &changed.change.kind {
                ChangeKind::Granted { name, .. } => {
                    let tick = changed.tick_unix_ms.unwrap_or(now);
                    // The period of the first run begins with its tick.
                    let (due, last) = periods.get(name).copied().unwrap_or((Some(tick), LastRun::Succeeded));
                    let has_succeeded = last == LastRun::Succeeded;
                    let must_be_due = has_succeeded || last == LastRun::Started && !changed.retry_failed;
                    if let Some(due) = due.filter(|due| must_be_due && tick + CLOCK_TOLERANCE_MS < *due) {
                        let text = format!("entry {index}: {name} runs again {} ms too early", due - tick);
                        found.push(Violation::new("period", entry.at, text));
                    }
                    // A clock went back while it waited. The cluster corrects such a tick.
                    let past_tick = changed.tick_unix_ms.map(|tick| tick.min(now));
                    let next = next_due(past_tick, now, due, floor_ms(changed.period));
                    // After a failure, the run may repeat the last one, and then the same tick stays due.
                    running.insert(
                        changed.lease_id,
                        if has_succeeded { Some(next) } else { due.map(|due| due.min(next)) },
                    );
                }
                ChangeKind::Ended { name, reason, .. } if *reason != EndReason::Cancelled => {
                    let Some(due) = running.remove(&changed.lease_id) else { continue };
                    let last = if *reason == EndReason::Released && released.contains(&changed.lease_id) {
                        LastRun::Succeeded
                    } else if started.contains(&changed.lease_id) {
                        LastRun::Started
                    } else {
                        LastRun::Unseen
                    };
                    periods.insert(name, (due, last));
                }
                _ => {}
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::chaos::check::sample_history::{S, call, ended, granted, id};

    /// The number of violations if all leases have a period of 100 s.
    fn violations(mut history: History) -> usize {
        for changed in history.log.values_mut().flat_map(|entry| &mut entry.changes) {
            changed.period = 100 * S;
        }
        once_per_period(&history).len()
    }

    /// A job that runs at these times, for one second each. The runs end in this way.
    fn runs(starts: [u64; 3], reason: &EndReason, is_acknowledged: bool) -> usize {
        let mut history = History::default();
        for (number, start) in starts.into_iter().enumerate() {
            let (bits, start) = (number as u64 + 1, Duration::from_secs(start));
            granted(&mut history, 2 * bits, start, "a", bits);
            ended(&mut history, 2 * bits + 1, start + S, "a", bits, reason.clone());
            let response = if is_acknowledged { CallResponse::Done } else { CallResponse::WasLost };
            history.calls.push(call(CallRequest::Release(id(bits)), start, start + S, response));
        }
        violations(history)
    }

    #[test]
    fn second_run_in_a_period_is_found() {
        assert_eq!(runs([1_000, 1_091, 1_181], &EndReason::Released, true), 0);
        assert_eq!(runs([1_000, 1_050, 1_200], &EndReason::Released, true), 1);
        assert_eq!(runs([1_000, 1_050, 1_060], &EndReason::Released, true), 2);
        assert_eq!(runs([1_000, 1_050, 1_060], &EndReason::Released, false), 0, "the runs failed");
        assert_eq!(runs([1_000, 1_050, 1_060], &EndReason::Cancelled, true), 0, "they were not used");
        assert_eq!(runs([1_000, 1_100, 300], &EndReason::Released, true), 0, "the clock went back");
        assert_eq!(runs([1_000, 300, 350], &EndReason::Released, true), 1, "a new period began after that");
    }

    #[test]
    fn expired_run_is_repeated_only_if_nobody_saw_it_or_on_request() {
        for (is_seen, retry_failed, expected) in [(true, false, 1), (true, true, 0), (false, false, 0)] {
            let mut history = History::default();
            granted(&mut history, 1, 1_000 * S, "a", 1);
            ended(&mut history, 2, 1_010 * S, "a", 1, EndReason::Expired);
            granted(&mut history, 3, 1_020 * S, "a", 2);
            history.log.get_mut(&3).unwrap().changes[0].retry_failed = retry_failed;
            if is_seen {
                let request = CallRequest::Acquire { mode: crate::types::Mode::Exclusive, waits: true };
                let response = CallResponse::Granted(id(1), crate::Token::new(1));
                history.calls.push(call(request, 1_000 * S, 1_000 * S, response));
            }
            assert_eq!(violations(history), expected, "{is_seen}, {retry_failed}");
        }
    }

    /// Successful runs, each with its tick and its start.
    fn late_runs(runs: &[(u64, u32)]) -> usize {
        let mut history = History::default();
        for (bits, &(tick, start)) in (1..).zip(runs) {
            granted(&mut history, 2 * bits, start * S, "a", bits);
            history.log.get_mut(&(2 * bits)).unwrap().changes[0].tick_unix_ms = Some(tick * 1_000);
            ended(&mut history, 2 * bits + 1, start * S, "a", bits, EndReason::Released);
            history.calls.push(call(
                CallRequest::Release(id(bits)),
                start * S,
                start * S,
                CallResponse::Done,
            ));
        }
        violations(history)
    }

    #[test]
    fn ticks_count_instead_of_starts() {
        assert_eq!(late_runs(&[(1_000, 1_090), (1_100, 1_100)]), 0, "the first run is late");
        assert_eq!(late_runs(&[(5_000, 1_000), (1_100, 1_100)]), 0, "the clock went back after the tick");
        assert_eq!(late_runs(&[(1_000, 1_000), (1_001, 1_200)]), 1, "one tick runs twice");
        assert_eq!(late_runs(&[(1_000, 1_000), (1_140, 1_140), (1_200, 1_200)]), 0, "a tick is late");
        assert_eq!(
            late_runs(&[(1_000, 1_000), (1_170, 1_170), (1_200, 1_200)]),
            1,
            "two ticks are too close"
        );
        assert_eq!(late_runs(&[(1_000, 1_000), (1_090, 1_090), (1_170, 1_170)]), 1, "a period has two");
    }

    #[test]
    fn clock_can_go_back_during_a_run() {
        let mut history = History::default();
        granted(&mut history, 1, 1_000 * S, "a", 1);
        ended(&mut history, 2, 300 * S, "a", 1, EndReason::Released);
        granted(&mut history, 3, 400 * S, "a", 2);
        history.calls.push(call(CallRequest::Release(id(1)), 1_000 * S, 1_001 * S, CallResponse::Done));
        assert_eq!(violations(history), 0);
    }

    #[test]
    fn period_keeps_its_start_if_the_clock_jumps_forward_and_back() {
        let mut history = History::default();
        granted(&mut history, 1, 1_000 * S, "a", 1);
        granted(&mut history, 2, 5_000 * S, "b", 2);
        ended(&mut history, 3, 1_050 * S, "a", 1, EndReason::Released);
        granted(&mut history, 4, 1_091 * S, "a", 3);
        history.calls.push(call(CallRequest::Release(id(1)), 1_000 * S, 1_050 * S, CallResponse::Done));
        assert_eq!(violations(history), 0);
    }

    #[test]
    fn failed_run_can_be_repeated_after_the_clock_went_back() {
        let mut history = History::default();
        granted(&mut history, 1, 1_000 * S, "a", 1);
        ended(&mut history, 2, 300 * S, "a", 1, EndReason::Expired);
        // The period may have started at 300 s.
        granted(&mut history, 3, 350 * S, "a", 2);
        ended(&mut history, 4, 351 * S, "a", 2, EndReason::Released);
        granted(&mut history, 5, 391 * S, "a", 3);
        history.calls.push(call(CallRequest::Release(id(2)), 350 * S, 351 * S, CallResponse::Done));
        assert_eq!(violations(history), 0);
    }
}
