//! Tells a tick that `--once-per` skips from the start of another host for the tick that has run.
//!
//! When summer time begins, one gap of a schedule in local time is an hour shorter. If that is more than a tenth of the period, the
//! cluster refuses the tick at every host, and the job runs once less. Without a message, nobody would know.

use std::time::Duration;

use chrono::{DateTime, Utc};
use leasehold::{
    Client,
    events::PastEventKind,
    leases::{Name, RunInfo},
};

use super::time_limit::TimeLimit;
use crate::runtime;

/// A tick is one of its own if it is early by less than this part of the period. The next run is due after 90 %, and hosts belong
/// to one tick for 50 %. The rest is for a gap of exactly half a period.
const EARLY_MAX: f64 = 0.45;
/// Starts that are closer than this part of the period belong to one tick of the scheduler.
const SAME_TICK: f64 = 0.02;
/// After so many refused ticks in one period, the scheduler starts `run` more often than the job should run, on purpose.
const USUAL_FROM: usize = 2;

/// The message for a start that `run` has refused, if the job runs once less because of that. The limit has begun at the tick.
pub(super) async fn message(
    client: &Client,
    name: &Name,
    run: &RunInfo,
    period: Duration,
    limit: TimeLimit,
) -> Option<String> {
    let now = runtime::wall_clock();
    let tick = now - limit.elapsed();
    let early = between(tick, run.next);
    if early >= period.mul_f64(EARLY_MAX) {
        return None;
    }
    // In doubt, one message too many is better.
    let history = limit.run(client.history(Some(name.as_str()), between(run.started, now))).await;
    let events = history.and_then(Result::ok).map(|history| history.events).unwrap_or_default();
    let refusals = events.iter().filter(|event| matches!(event.kind, PastEventKind::NotAcquired(_)));
    let is_usual = ticks_between(run.started, tick, refusals.map(|event| event.time), period) >= USUAL_FROM;
    (!is_usual).then(|| {
        format!(
            "this run is skipped: {name:?} {run}; if the schedule has a shorter gap, as when summer time begins, give --once-per the shortest gap, or schedule the job in UTC"
        )
    })
}

fn between(earlier: DateTime<Utc>, later: DateTime<Utc>) -> Duration {
    (later - earlier).to_std().unwrap_or_default()
}

/// The number of ticks of these starts, without that of the last run and the present one.
fn ticks_between(
    last_run: DateTime<Utc>,
    tick: DateTime<Utc>,
    starts: impl Iterator<Item = DateTime<Utc>>,
    period: Duration,
) -> usize {
    let gap = period.mul_f64(SAME_TICK);
    // The clocks of hosts may differ by a tenth of the period.
    let is_other = |start: &_| between(last_run, *start) > period / 10 && between(*start, tick) > gap;
    let mut starts = Vec::from_iter(starts.filter(is_other));
    starts.sort_unstable();
    starts.dedup_by(|later, earlier| between(*earlier, *later) <= gap);
    starts.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn starts_of_several_hosts_are_one_tick() {
        let at = |minute: i64| DateTime::from_timestamp(minute * 60, 0).unwrap();
        let ticks = |minutes: &[i64]| {
            ticks_between(at(0), at(300), minutes.iter().copied().map(at), Duration::from_secs(6 * 3600))
        };
        assert_eq!(ticks(&[0, 1, 30, 298, 299, 300]), 0);
        assert_eq!(ticks(&[60, 61, 62]), 1);
        assert_eq!(ticks(&[120, 60, 61, 180]), 3);
    }
}
