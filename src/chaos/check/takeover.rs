//! Rule L6: the leases and the waiters of a dead process end within their own ttl, even if a waiter gets its name meanwhile.
//!
//! A fault may delay an expiry for any time. So this checks only the end of a run, when a workload of this library has undone all
//! faults and then killed as many agents as the cluster tolerates (`src/chaos/convergence.rs`).

use std::{collections::BTreeMap, time::Duration};

use super::Violation;
use crate::{chaos::history::History, rpc::ChangeKind, types::LeaseId};

/// The time for the last renewal that was under way, for a late timer, and for the commits of two expiries.
const DELAY_MAX: Duration = Duration::from_millis(500);
/// The leader adds the drift to a ttl, and its clock may be slower by the drift. That is less than this fraction of the ttl.
const DRIFTS_PER_TTL: u32 = 40;

/// The leases of dead processes that have lasted too long.
pub(super) fn late_expiries(history: &History) -> Vec<Violation> {
    let Some(calm) = calm_since(history) else { return Vec::new() };
    let mut requested: BTreeMap<LeaseId, Duration> = BTreeMap::new();
    let mut ttls: BTreeMap<LeaseId, Duration> = BTreeMap::new();
    let mut term = 0;
    let mut term_began = Duration::ZERO;
    let mut found = Vec::new();

    for entry in history.log.values() {
        // A new leader starts every ttl again.
        if entry.term != term {
            term = entry.term;
            term_began = entry.at;
        }

        for changed in &entry.changes {
            let id = changed.lease_id;
            let requested_at = *requested.entry(id).or_insert(entry.at);
            match &changed.change.kind {
                ChangeKind::Granted { ttl, .. } => drop(ttls.insert(id, *ttl)),
                ChangeKind::Ended { name, token, .. } => {
                    let (Some(ttl), Some(died)) = (ttls.remove(&id), history.end_of_requester(id)) else {
                        continue;
                    };
                    let lasted = entry.at.saturating_sub(calm.max(died).max(term_began).max(requested_at));
                    if lasted > ttl + ttl / DRIFTS_PER_TTL + DELAY_MAX {
                        let text = format!(
                            "the lease on {name} with token {token} of a dead process lasts for {lasted:?} under one leader, its ttl is {ttl:?}"
                        );
                        found.push(Violation::new("L6", entry.at, text));
                    }
                }
                _ => {}
            }
        }
    }
    found
}

/// From when on nothing delays an expiry. `None` if there is no such time.
fn calm_since(history: &History) -> Option<Duration> {
    // A leader's clock that is behind an earlier reading stops the expiries, also after the faults.
    if !history.keeps_drift_bound || !history.clocks_set_back.is_empty() {
        return None;
    }

    // The last probes begin when the last agents are killed.
    let healed = history.healed?;
    let mut calm = history.probes.iter().map(|probe| probe.from).max()?;

    // A commit may need each of the remaining agents, so each must have caught up.
    let is_after_faults = |index: u64| history.log.get(&index).is_some_and(|entry| entry.at > healed);
    for process in history.processes.iter().filter(|process| process.until.is_none()) {
        let mut applied = history.applied.iter().filter(|applied| applied.agent == process.agent);
        let caught_up =
            applied.find(|applied| applied.at >= process.from && is_after_faults(applied.index))?;
        calm = calm.max(caught_up.at);
    }
    Some(calm)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        chaos::{
            check::sample_history::{S, ended, granted, id, queued, valid_history},
            history::{Probe, ProcessRun},
        },
        state_machine::EndReason,
        types::Name,
    };

    #[test]
    fn dead_waiter_that_gets_a_new_ttl_with_its_grant_is_found() {
        let mut history = valid_history();
        let name = Name::new("a").unwrap();
        history.healed = Some(30 * S);
        history.probes =
            vec![Probe { name, set: None, agent: 0, from: 41 * S, within: S, granted: None, error: None }];
        history.processes = vec![ProcessRun { agent: 0, from: S, until: Some(41 * S), was_ready: true }];
        history.requesters.insert(id(9), 0);
        queued(&mut history, 10, 40 * S, "b", 9);
        granted(&mut history, 11, 49 * S, "b", 9);

        ended(&mut history, 12, 51 * S, "b", 9, EndReason::Expired);
        assert_eq!(late_expiries(&history), []);
        ended(&mut history, 12, 59 * S, "b", 9, EndReason::Expired);
        assert_eq!(late_expiries(&history).len(), 1);

        (11..=12).for_each(|index| history.log.get_mut(&index).unwrap().term = 2);
        assert_eq!(late_expiries(&history), [], "a new leader has started the ttl again");
    }
}
