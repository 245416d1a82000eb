//! Scheduled jobs. The check goes by the leases that programs have got, so it also sees a run that every cluster has forgotten.

use std::{collections::BTreeMap, time::Duration};

use super::Violation;
use crate::{
    chaos::history::{History, JobRun, WorkEnd},
    state_machine::AHEAD_MS_MAX,
};

/// Without a fault, simulated wall clocks are wrong by up to this much.
const USUAL_CLOCK_ERROR: Duration = Duration::from_millis(100);

/// L13: no slot of a scheduled job runs twice, except that a request with `retry_failed` may repeat a failed run. The record of
/// a run says what the run did.
#[must_use]
pub fn l13(history: &History) -> Vec<Violation> {
    let mut found = repeated_slots(history);
    found.extend(history.work_ends.iter().filter_map(|end| false_record(history, end)));
    found
}

/// A finished run may still lose its lease before its release arrives. So only a release must have the result.
fn false_record(history: &History, end: &WorkEnd) -> Option<Violation> {
    let cluster = history.clusters.values().find(|cluster| cluster.releases.contains(&end.id))?;
    let text = match (end.is_finished, cluster.successes.contains(&end.id)) {
        (false, true) => "has not finished, and is recorded as a success",
        (true, false) => "has finished, and is recorded as failed",
        _ => return None,
    };

    let run = history.job_runs.iter().find(|run| run.id == end.id)?;
    let (name, slot) = (&run.name, run.slot_unix_ms);
    Some(Violation::new("L13", end.at, format!("the run of {name} for its slot at {slot} {text}")))
}

fn repeated_slots(history: &History) -> Vec<Violation> {
    let mut last_runs = BTreeMap::new();
    let mut found = Vec::new();
    for run in &history.job_runs {
        let Some(earlier) = last_runs.insert((&run.name, run.slot_unix_ms), run) else { continue };
        let has_succeeded = history.clusters.values().any(|cluster| cluster.successes.contains(&earlier.id));
        let is_retry = run.retry_failed && !has_succeeded;
        if !is_retry && !do_clocks_explain(history, earlier, run) {
            let (name, slot, first) = (&run.name, run.slot_unix_ms, earlier.at.as_secs_f64());
            let text = format!("{name} runs its slot at {slot} again, which it has run at {first:.6} s");
            found.push(Violation::new("L13", run.at, text));
        }
    }
    found
}

/// Whether the wall clocks may have differed by more than the rule allows.
fn do_clocks_explain(history: &History, earlier: &JobRun, later: &JobRun) -> bool {
    let difference = 2 * history.wall_clock_error_max.max(USUAL_CLOCK_ERROR);
    if difference > Duration::from_millis(AHEAD_MS_MAX) {
        return true;
    }

    // A cluster knows its own runs. Another one tells only by its clock that the slot began before it.
    let cluster = history.clusters.values().find(|cluster| cluster.leases.contains_key(&later.id));
    let other_cluster = cluster.filter(|cluster| !cluster.leases.contains_key(&earlier.id));
    other_cluster.and_then(|cluster| cluster.began).is_some_and(|began| began <= earlier.at + difference)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        chaos::{
            check::sample_history::{S, id},
            history::LeaseRun,
        },
        types::{ClusterId, Name},
    };

    /// Two runs, at 10 s and at 30 s. Cluster 2 began at 20 s.
    fn two_runs(second_slot: u64, second_cluster: u128, retry_failed: bool) -> History {
        let mut history = History::default();
        for (bits, at, slot_unix_ms, cluster) in [(1, 10 * S, 1, 1), (2, 30 * S, second_slot, second_cluster)]
        {
            let name = Name::literal("job");
            history.job_runs.push(JobRun { at, name, id: id(bits), slot_unix_ms, retry_failed });
            let cluster = history.clusters.entry(ClusterId::from_bits(cluster)).or_default();
            cluster.leases.insert(id(bits), LeaseRun { granted: at, ttl: S, ended: None });
            cluster.began.get_or_insert(at - 10 * S);
        }
        history
    }

    #[test]
    fn second_run_of_a_slot_is_found_unless_it_retries_a_failure() {
        assert_eq!(l13(&two_runs(2, 1, false)).len(), 0);
        assert_eq!(l13(&two_runs(1, 1, false)).len(), 1);

        let mut retry = two_runs(1, 1, true);
        assert_eq!(l13(&retry).len(), 0);
        retry.clusters.entry(ClusterId::from_bits(1)).or_default().successes.insert(id(1));
        assert_eq!(l13(&retry).len(), 1);
    }

    #[test]
    fn released_run_must_be_recorded_as_it_has_ended() {
        for (is_finished, is_success) in [(false, false), (false, true), (true, false), (true, true)] {
            let mut history = two_runs(2, 1, false);
            history.work_ends.push(WorkEnd { at: 11 * S, id: id(1), is_finished });
            assert_eq!(l13(&history).len(), 0, "a lease that has expired has no result");

            let cluster = history.clusters.entry(ClusterId::from_bits(1)).or_default();
            cluster.releases.insert(id(1));
            cluster.successes.extend(is_success.then_some(id(1)));
            assert_eq!(l13(&history).len(), usize::from(is_finished != is_success));
        }
    }

    #[test]
    fn wrong_clocks_excuse_only_a_new_cluster() {
        for (cluster, error, expected) in [(2, 4 * S, 1), (2, 6 * S, 0), (1, 6 * S, 1)] {
            let history = History { wall_clock_error_max: error, ..two_runs(1, cluster, false) };
            assert_eq!(l13(&history).len(), expected, "cluster {cluster}, {error:?}");
        }
    }
}
