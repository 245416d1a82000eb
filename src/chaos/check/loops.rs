//! Rule L14: the progress of loops. A loop says when it works or pauses, but only the log says that it is queued.

use std::{ops::Range, time::Duration};

use super::Violation;
use crate::{
    chaos::history::{History, LoopRun},
    runtime::LoopState,
};

/// How long a loop may ask a cluster that grants, without a lease or a place in the queue.
const START_TIME: Duration = Duration::from_secs(5);
/// How much later than stated a pause may end, beside a timer that is a tenth too slow.
const PAUSE_MARGIN: Duration = Duration::from_millis(200);

/// When a waiter has entered a queue, and when it has left.
type Wait = (Duration, Duration);

/// L14: while the cluster grants, each singleton of a running program works, is queued, waits for its slot, or pauses for a stated time.
/// Otherwise it has ended `wait`.
///
/// It applies to the times for which the script vouches that the cluster grants, and finds nothing in other runs.
#[must_use]
pub fn l14(history: &History) -> Vec<Violation> {
    let mut found = Vec::new();
    for run in &history.loops.all {
        let waits = waits_of(history, run);
        let first = history.loops.granting.iter().find_map(|granting| find_stall(run, &waits, granting));
        if let Some((at, stall)) = first {
            let text = format!("the cluster grants, and the loop of {} for {} {stall}", run.holder, run.name);
            found.push(Violation::new("L14", at, text));
        }
    }
    found
}

/// When and how the loop first does nothing in this time.
fn find_stall(run: &LoopRun, waits: &[Wait], granting: &Range<Duration>) -> Option<(Duration, String)> {
    let ends = run.states.iter().skip(1).map(|(at, _)| *at).chain([run.until.unwrap_or(Duration::MAX)]);
    run.states.iter().zip(ends).find_map(|(&(began, state), ended)| {
        let (from, until) = (began.max(granting.start), ended.min(granting.end));
        match state {
            LoopState::Works | LoopState::EndsWait => None,
            LoopState::Pauses(stated) => {
                let due = from.max(began + stated + stated / 10) + PAUSE_MARGIN;
                (due < until).then(|| (due, format!("pauses for longer than {stated:?}")))
            }
            LoopState::Begins | LoopState::Asks => {
                let due = first_time_outside_queue(waits, from) + START_TIME;
                (due < until).then(|| (due, format!("neither works nor is queued for {START_TIME:?}")))
            }
        }
    })
}

/// The times for which the loop is in a queue, in order.
fn waits_of(history: &History, run: &LoopRun) -> Vec<Wait> {
    let mut waits = Vec::new();
    for cluster in history.clusters.values() {
        // A cluster that has been replaced keeps its waiters for ever.
        let later = history
            .clusters
            .values()
            .filter_map(|other| other.began)
            .filter(|began| Some(*began) > cluster.began);
        let cluster_end = later.min().unwrap_or(Duration::MAX - START_TIME);

        let own =
            cluster.waiters.values().filter(|waiter| waiter.holder == run.holder && waiter.name == run.name);
        waits.extend(own.map(|waiter| (waiter.from, waiter.until.unwrap_or(cluster_end))));
    }
    waits.sort();
    waits
}

/// The first time from which the loop is in no queue for [`START_TIME`].
fn first_time_outside_queue(waits: &[Wait], from: Duration) -> Duration {
    let mut outside = from;
    for &(queued, left) in waits {
        if queued.saturating_sub(outside) <= START_TIME {
            outside = outside.max(left);
        }
    }
    outside
}
