//! Rule L6: a waiter that `apply` has left to the leader's sweep is granted soon.
//!
//! A fault can delay the sweep's entry for any time, but then it delays other entries, too. So this counts *rounds* of one leader: a
//! round ends with the grant to a call that began after the last round. The sweep and the one before it take one round each.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    chaos::history::{CallResponse, History, LoggedEntry},
    rpc::ChangeKind,
    types::LeaseId,
};

/// A waiter is overdue after this many rounds.
const ROUNDS_MAX: u32 = 4;
/// A round lasts at least this long, because a real sweep takes time, and pauses.
const ROUND_MIN: Duration = Duration::from_millis(250);

/// The waiters that could be granted after each of the last entries.
pub(super) struct DueGrants {
    /// When the call for each granted lease began.
    calls: BTreeMap<LeaseId, Duration>,
    waiters: BTreeMap<LeaseId, Round>,
}

#[derive(Clone, Copy)]
struct Round {
    term: u64,
    number: u32,
    began: Duration,
}

impl DueGrants {
    pub(super) fn new(history: &History) -> Self {
        let calls = history.calls.iter().filter_map(|call| match call.response {
            CallResponse::Granted(id, _) => Some((id, call.called)),
            _ => None,
        });
        Self { calls: calls.collect(), waiters: BTreeMap::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    /// Takes all waiters that could be granted after this entry, each with a text. Returns the texts of those that are overdue.
    pub(super) fn overdue(
        &mut self,
        entry: &LoggedEntry,
        may_need_sweep: bool,
        withheld: Vec<(LeaseId, String)>,
    ) -> Vec<String> {
        let grants =
            entry.changes.iter().filter(|changed| matches!(changed.change.kind, ChangeKind::Granted { .. }));
        let last_call = grants.filter_map(|changed| self.calls.get(&changed.lease_id).copied()).max();
        let first_round = Round { term: entry.term, number: 0, began: entry.at };

        let (before, mut overdue) = (std::mem::take(&mut self.waiters), Vec::new());
        for (id, text) in withheld {
            let round = match before.get(&id) {
                None if may_need_sweep => Some(first_round),
                None => None,
                Some(round) if round.term != entry.term => Some(first_round),
                Some(round) if last_call > Some(round.began + ROUND_MIN) => {
                    Some(Round { number: round.number + 1, ..first_round })
                }
                Some(round) => Some(*round),
            };
            match round.filter(|round| round.number < ROUNDS_MAX) {
                Some(round) => drop(self.waiters.insert(id, round)),
                None => overdue.push(text),
            }
        }
        overdue
    }
}
