//! Rule L6: fairness. `queues.rs` has the queue rule, `sweeps.rs` the time that the leader may take for a grant,
//! `takeover.rs` the time for which a dead process may block a name, and this
//! file follows the log.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    Violation,
    queues::{LockDelay, Queues, Request},
    sweeps::DueGrants,
    takeover::late_expiries,
};
use crate::{
    chaos::history::{CallRequest, CallResponse, History, LoggedChange, LoggedEntry, RecordedSet, Scope},
    rpc::ChangeKind,
    state_machine::{EndReason, TransferTo},
    types::{AgentName, LeaseId, Name, Token},
};

/// Waiters are granted in order, for every name that they cover. A request passes an earlier waiter only if that one waits
/// for it. Other exceptions are the successor of a transferred or revoked lease, and before format 7 the last holder of a name
/// that is closed by a lock delay. A closed name opens when the delay is over. The entry that removes the last obstacle of a waiter grants
/// its lease; among sets, the leader's next sweep may do that instead. After all faults are undone, each name and set is granted within a bound, and the leases and waiters of a dead
/// process end within their own ttl.
#[must_use]
pub fn l6(history: &History) -> Vec<Violation> {
    let mut found = late_expiries(history);
    let mut replay = Replay::new(history);
    for (index, entry) in &history.log {
        let violation = |text: String| Violation::new("L6", entry.at, format!("entry {index} {text}"));
        found.extend(replay.apply(*index, entry).into_iter().map(violation));
    }
    for probe in &history.probes {
        let late = probe.granted.is_none_or(|granted| granted > probe.from + probe.within);
        if late {
            let text = format!(
                "{} was not granted to agent {} within {:?} after all faults were undone: {}",
                Scope::new(&probe.name, probe.set.as_ref()),
                probe.agent,
                probe.within,
                probe.error.as_deref().unwrap_or("it was granted too late")
            );
            found.push(Violation::new("L6", probe.from + probe.within, text));
        }
    }
    found
}

/// The state after some entries of the log.
struct Replay<'a> {
    history: &'a History,
    queues: Queues<'a>,
    /// Revoked leases, with the agent that gets the name next.
    revoked: BTreeMap<Token, Option<&'a AgentName>>,
    /// The lists of the requests for any one name that were granted. The log lacks the list if one didn't wait.
    lists: BTreeMap<LeaseId, &'a RecordedSet>,
    /// The queues after each entry that a sweep has looked at. `None` until the replay is there.
    swept: BTreeMap<u64, Option<Queues<'a>>>,
    due: DueGrants,
}

/// What has happened in the present entry.
#[derive(Default)]
struct EntryState<'a> {
    /// Whether a lock delay admits the last holder, as before format 7.
    exempts_last_holder: bool,
    swept_at: Option<u64>,
    /// Waiters that may be granted before all others.
    chosen: BTreeSet<LeaseId>,
    /// Names that were opened, and whether that is too early for all agents but the last holder.
    opened: BTreeMap<&'a Name, (LockDelay<'a>, bool)>,
    /// Waiters that must pass sets, because a circle was closed, or something that overlaps them has ended.
    passing: BTreeSet<LeaseId>,
    violations: Vec<String>,
}

impl<'a> Replay<'a> {
    fn new(history: &'a History) -> Self {
        let lists = history.calls.iter().filter_map(|call| match (&call.response, &call.set) {
            (CallResponse::Granted(id, _), Some(set)) if set.is_any => Some((*id, set)),
            _ => None,
        });
        let swept = history.log.values().filter_map(|entry| Some((entry.swept_at?, None))).collect();
        let due = DueGrants::new(history);
        Self {
            history,
            queues: Queues::default(),
            revoked: BTreeMap::new(),
            lists: lists.collect(),
            swept,
            due,
        }
    }

    /// Applies an entry. Returns its violations.
    fn apply(&mut self, index: u64, entry: &'a LoggedEntry) -> Vec<String> {
        let mut state = EntryState {
            exempts_last_holder: entry.version < 7,
            swept_at: entry.swept_at,
            ..EntryState::default()
        };
        for changed in &entry.changes {
            let (Some(name), Some(scope)) = (changed.change.kind.name(), changed.scope()) else { continue };
            let request =
                |agent| Request { changed, agent, scope, mode: changed.mode, arrival: changed.change.index };
            match &changed.change.kind {
                ChangeKind::Queued { agent, .. } => self.queue(&mut state, request(agent)),
                ChangeKind::LeftQueue { .. } => drop(self.queues.waiters.remove(name, changed.lease_id)),
                ChangeKind::Granted { agent, .. } => self.grant(&mut state, name, request(agent)),
                ChangeKind::Ended { .. } => self.end(&mut state, entry, changed),
                ChangeKind::Revoked { token, successor, .. } => {
                    self.revoked.insert(*token, successor.as_ref());
                }
                ChangeKind::LockDelayStarted { agent, token, delay, .. } => {
                    self.queues
                        .closed
                        .insert(name, LockDelay { until: entry.at + *delay, agent, token: *token });
                }
                ChangeKind::LockDelayEnded { .. } => {
                    let Some(closed) = self.queues.closed.remove(name) else { continue };
                    state.chosen.extend(self.successor_of(closed.token, scope));
                    let early = self.history.keeps_drift_bound && entry.at < closed.until;
                    state.opened.insert(name, (closed, early));
                }
                ChangeKind::CurrentLeases { .. } => {}
            }
            if matches!(
                changed.change.kind,
                ChangeKind::Ended { .. } | ChangeKind::LeftQueue { .. } | ChangeKind::LockDelayEnded { .. }
            ) {
                state.passing.extend(self.passing_waiters(Some(scope)));
            } else if matches!(changed.change.kind, ChangeKind::Granted { .. }) && !state.passing.is_empty() {
                // A grant can open a circle before a waiter's turn. A later one may close another circle, but gives no turn.
                state.passing = &state.passing & &self.passing_waiters(None);
            }
        }
        let EntryState { opened, passing, mut violations, .. } = state;
        let early = opened.iter().filter(|(_, (_, early))| *early);
        violations.extend(early.map(|(name, _)| format!("opens {name} before its lock delay is over")));
        violations.extend(self.withheld_grants(entry, &passing));
        if let Some(queues) = self.swept.get_mut(&index) {
            *queues = Some(self.queues.clone());
        }
        violations
    }

    fn queue(&mut self, state: &mut EntryState<'a>, waiter: Request<'a>) {
        let before = self.passing_waiters(None);
        self.queues.waiters.insert(waiter);
        state.passing.extend(self.passing_waiters(None).difference(&before));
    }

    /// The waiters that must pass the sets ahead of them now: all, or those in this scope.
    fn passing_waiters(&self, scope: Option<Scope<'a>>) -> BTreeSet<LeaseId> {
        if !self.queues.waiters.has_sets() {
            return BTreeSet::new();
        }
        let waiters =
            self.queues.waiters.all().filter(|waiter| scope.is_none_or(|it| it.overlaps(waiter.scope)));
        waiters
            .filter(|waiter| waiter.is_plain() && self.queues.must_pass(waiter, waiter.scope))
            .map(|waiter| waiter.id())
            .collect()
    }

    fn grant(&mut self, state: &mut EntryState<'a>, name: &'a Name, lease: Request<'a>) {
        let (agent, scope, wrong) = (lease.agent, lease.scope, &mut state.violations);
        // It stays in the queue until the end, because an earlier waiter may wait for it through one behind it.
        let waiter =
            self.queues.waiters.overlapping(scope).into_iter().find(|waiter| waiter.id() == lease.id());
        let lease = Request { arrival: waiter.map_or(lease.arrival, |waiter| waiter.arrival), ..lease };
        let opened = scope.plain_name().and_then(|name| state.opened.remove(name));
        let is_last_holder = opened.is_some_and(|(closed, early)| {
            let is_last_holder = state.exempts_last_holder
                && closed.agent == agent
                && !self.revoked.contains_key(&closed.token);
            if early && !is_last_holder {
                wrong.push(format!("opens {name} for {agent} before its lock delay is over"));
            }
            is_last_holder
        });
        if let Some((name, closed)) = self.queues.closed_name(scope) {
            wrong.push(format!(
                "grants {name} to {agent}, but it is closed after a lease of {}",
                closed.agent
            ));
        }
        if let Some(other) = self.queues.excluding(&lease, scope).first() {
            wrong.push(format!("grants {scope} to {agent}, but {} holds {}", other.agent, other.scope));
        }
        if lease.changed.from_queue && waiter.is_none() {
            wrong.push(format!("grants {scope} to a waiter that is not in the queue"));
        } else if !(state.chosen.contains(&lease.id()) || is_last_holder && waiter.is_none()) {
            wrong.extend(self.overtaken_waiter(waiter.unwrap_or(lease), scope, state.swept_at));
        }
        if waiter.is_none() {
            wrong.extend(self.skipped_name(&lease, name));
        }
        self.queues.waiters.remove(name, lease.id());
        self.queues.holders.insert(lease);
    }

    /// An earlier waiter that must get a part of this scope before the request. For the result of a sweep, the queues count that the
    /// sweep has seen. A request that doesn't wait takes its place among the waiters at that moment.
    fn overtaken_waiter(
        &self,
        request: Request<'a>,
        scope: Scope<'a>,
        swept_at: Option<u64>,
    ) -> Option<String> {
        let seen = swept_at.and_then(|index| self.swept.get(&index)?.as_ref()).unwrap_or(&self.queues);
        let may_pass = |waiter: &Request<'a>| {
            let is_unseen = swept_at.is_some_and(|index| waiter.arrival > index);
            seen.may_pass(&request, waiter) || is_unseen && !(request.is_plain() && waiter.is_plain())
        };
        let mut ahead = self.queues.ahead_of(&request, scope).into_iter();
        let waiter = ahead.find(|waiter| !may_pass(waiter))?;
        Some(format!(
            "grants {scope} to {}, before {}, which waits for {} since entry {}",
            request.agent, waiter.agent, waiter.scope, waiter.arrival
        ))
    }

    /// A free name that comes before the granted one, in the list of a request for any one name.
    fn skipped_name(&self, lease: &Request<'a>, granted: &Name) -> Option<String> {
        let mut before = self.lists.get(&lease.id())?.names.iter().take_while(|name| *name != granted);
        let free = before.find(|name| self.queues.is_free_for(lease, Scope::of_name(name)))?;
        Some(format!("grants {granted} to {}, which prefers the free name {free}", lease.agent))
    }

    fn end(&mut self, state: &mut EntryState<'a>, entry: &LoggedEntry, changed: &'a LoggedChange) {
        let ChangeKind::Ended { name, token, agent, reason: how } = &changed.change.kind else { return };
        let lease = self.queues.holders.remove(name, changed.lease_id);
        let lock_delay = lease.map_or(Duration::ZERO, |lease| lease.changed.lock_delay);
        let scope = Scope::new(name, changed.set.as_ref());
        match how {
            EndReason::Transferred => state.chosen.extend(self.transfer_candidates(scope, changed.lease_id)),
            EndReason::Revoked { .. } => state.chosen.extend(self.successor_of(*token, scope)),
            EndReason::Expired if !lock_delay.is_zero() => {
                let closes = |other: &LoggedChange| matches!(&other.change.kind, ChangeKind::LockDelayStarted { token: closes, .. } if closes == token);
                // The agent was already waiting again, so the name was not closed for it.
                match self.first_waiter_of(agent, scope).filter(|_| state.exempts_last_holder) {
                    _ if entry.changes.iter().any(closes) => {}
                    Some(waiter) => drop(state.chosen.insert(waiter)),
                    None => state
                        .violations
                        .push(format!("leaves {name} open, but its lock delay is {lock_delay:?}")),
                }
            }
            _ => {}
        }
    }

    /// The waiters that had to be granted by this entry at the latest.
    fn withheld_grants(&mut self, entry: &'a LoggedEntry, passing: &BTreeSet<LeaseId>) -> Vec<String> {
        let waiters = &self.queues.waiters;
        // With sets, a change can free a waiter for any other name.
        let has_sets = waiters.has_sets() || entry.changes.iter().any(|changed| changed.set.is_some());
        let may_need_sweep = entry.version >= 7 && (has_sets || entry.swept_at.is_some());
        let candidates: Vec<_> = if has_sets || may_need_sweep || !self.due.is_empty() {
            waiters.all().collect()
        } else {
            let names: BTreeSet<_> =
                entry.changes.iter().filter_map(|changed| changed.change.kind.name()).collect();
            let first_waiter = |name| waiters.overlapping(Scope::of_name(name)).first().copied();
            names.into_iter().filter_map(first_waiter).collect()
        };
        let withheld = |waiter: Request<'a>| {
            let must_pass = entry.version >= 7 || passing.contains(&waiter.id());
            let scope = waiter.choices().into_iter().find(|scope| {
                if must_pass {
                    self.queues.must_pass(&waiter, *scope)
                } else {
                    self.queues.is_free_for(&waiter, *scope)
                }
            })?;
            let (agent, arrival) = (waiter.agent, waiter.arrival);
            Some((
                waiter.id(),
                format!("does not grant {scope} to {agent}, which waits for it since entry {arrival}"),
            ))
        };
        let withheld = candidates.into_iter().filter_map(withheld).collect();
        self.due.overdue(entry, may_need_sweep, withheld)
    }

    fn first_waiter_of(&self, agent: &AgentName, scope: Scope<'a>) -> Option<LeaseId> {
        let mut waiters = self.queues.waiters.overlapping(scope).into_iter();
        waiters.find(|waiter| waiter.is_plain() && waiter.agent == agent).map(|waiter| waiter.id())
    }

    /// The waiter that the revocation of this token has named.
    fn successor_of(&self, token: Token, scope: Scope<'a>) -> Option<LeaseId> {
        self.first_waiter_of((*self.revoked.get(&token)?)?, scope)
    }

    /// The waiters that the holder of this lease may have chosen for a transfer. Any waiter, if the call is unknown.
    fn transfer_candidates(&self, scope: Scope<'a>, lease: LeaseId) -> Vec<LeaseId> {
        let requested = self.history.calls.iter().filter_map(|call| match &call.request {
            CallRequest::Transfer { id, to } if *id == lease => Some(to),
            _ => None,
        });
        let requested: Vec<&TransferTo> = requested.collect();
        let waiters = self.queues.waiters.overlapping(scope).into_iter().filter(Request::is_plain);
        let is_candidate = |(position, waiter): &(usize, Request<'a>)| {
            requested.is_empty()
                || requested.contains(&&TransferTo::Agent(waiter.agent.clone()))
                || requested.contains(&&TransferTo::First) && *position == 0
        };
        let candidates = waiters.enumerate().filter(is_candidate);
        candidates.filter_map(|(_, waiter)| self.first_waiter_of(waiter.agent, scope)).collect()
    }
}

#[cfg(test)]
#[path = "tests/queue_rule.rs"]
mod queue_rule_tests;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        chaos::{
            check::sample_history::{
                S, add_change, append_to_entry, by_agent, call, ended, granted, id, queued, token,
                valid_history,
            },
            history::Probe,
        },
        state_machine::Revocation,
        types::Mode,
    };

    #[test]
    fn a_grant_out_of_order_is_found() {
        let mut history = valid_history();
        assert_eq!(l6(&history), []);
        granted(&mut history, 20, 40 * S, "b", 7);
        queued(&mut history, 21, 41 * S, "b", 8);
        queued(&mut history, 22, 42 * S, "b", 9);
        ended(&mut history, 23, 43 * S, "b", 7, EndReason::Released);
        let mut fair = history.clone();
        append_to_entry(&mut fair, 23, |history| granted(history, 23, 43 * S, "b", 8));
        assert_eq!(l6(&fair), []);
        append_to_entry(&mut history, 23, |history| granted(history, 23, 43 * S, "b", 9));
        assert_eq!(l6(&history).len(), 1);
    }

    #[test]
    fn a_name_that_is_free_while_a_client_waits_is_found() {
        let mut history = valid_history();
        granted(&mut history, 20, 40 * S, "b", 7);
        queued(&mut history, 21, 41 * S, "b", 8);
        ended(&mut history, 22, 43 * S, "b", 7, EndReason::Released);
        assert_eq!(l6(&history).len(), 1);
        granted(&mut history, 23, 44 * S, "b", 9);
        assert_eq!(l6(&history).len(), 2, "and granted to a new client");
    }

    /// Acquisitions 8 and 10 of agent-0 and 9 of agent-1 wait for "b". Entry 24 ends the lease of acquisition 7 for
    /// this reason, and grants `successor`.
    fn violations_after_grant_to(how: EndReason, successor: u64) -> usize {
        let mut history = valid_history();
        let revokes = matches!(how, EndReason::Revoked { .. });
        granted(&mut history, 20, 40 * S, "b", 7);
        for (index, bits) in [(21, 8), (22, 9), (23, 10)] {
            queued(&mut history, index, 41 * S, "b", bits);
        }
        by_agent(&mut history, 22, "agent-1");
        let agent = AgentName::new("agent-1").unwrap();
        let (name, reason) = (Name::new("b").unwrap(), String::new());
        if revokes {
            let kind = ChangeKind::Revoked {
                name,
                agent: agent.clone(),
                token: token(7),
                by: agent.clone(),
                reason,
                successor: Some(agent),
            };
            append_to_entry(&mut history, 23, |history| add_change(history, 23, 41 * S, 7, kind));
        }
        ended(&mut history, 24, 50 * S, "b", 7, how);
        append_to_entry(&mut history, 24, |history| granted(history, 24, 50 * S, "b", successor));
        l6(&history).len()
    }

    #[test]
    fn only_a_successor_is_granted_before_the_first_waiter() {
        let revoked = || {
            let by = AgentName::new("agent-2").unwrap();
            EndReason::Revoked(Revocation { by, reason: String::new(), successor: None })
        };
        assert_eq!(
            (
                violations_after_grant_to(revoked(), 8),
                violations_after_grant_to(revoked(), 9),
                violations_after_grant_to(revoked(), 10)
            ),
            (0, 0, 1)
        );
        // The call is unknown. So the successor is the first waiter, or the first one of any agent.
        let transferred = || EndReason::Transferred;
        assert_eq!(
            (
                violations_after_grant_to(transferred(), 8),
                violations_after_grant_to(transferred(), 9),
                violations_after_grant_to(transferred(), 10)
            ),
            (0, 0, 1)
        );
        assert_eq!(
            (
                violations_after_grant_to(EndReason::Released, 8),
                violations_after_grant_to(EndReason::Released, 9)
            ),
            (0, 1)
        );
        // Without a lock delay, the last holder has no privilege.
        assert_eq!(
            (
                violations_after_grant_to(EndReason::Expired, 8),
                violations_after_grant_to(EndReason::Expired, 10)
            ),
            (0, 1)
        );
    }

    #[test]
    fn only_the_chosen_waiter_is_the_successor_of_a_transfer() {
        let violations_of_transfer = |to: TransferTo, successor: u64| {
            let mut history = valid_history();
            granted(&mut history, 20, 40 * S, "b", 7);
            queued(&mut history, 21, 41 * S, "b", 8);
            queued(&mut history, 22, 41 * S, "b", 9);
            by_agent(&mut history, 22, "agent-1");
            let answer = CallResponse::Transferred(Some(token(successor)));
            history.calls.push(call(CallRequest::Transfer { id: id(7), to }, 42 * S, 43 * S, answer));
            ended(&mut history, 23, 43 * S, "b", 7, EndReason::Transferred);
            append_to_entry(&mut history, 23, |history| granted(history, 23, 43 * S, "b", successor));
            l6(&history).len()
        };
        assert_eq!(
            (violations_of_transfer(TransferTo::First, 8), violations_of_transfer(TransferTo::First, 9)),
            (0, 1)
        );
        let to = TransferTo::Agent(AgentName::new("agent-1").unwrap());
        assert_eq!(violations_of_transfer(to, 9), 0);
    }

    /// The violations if a lease on "b" with a lock delay of 5 s expires at 50 s, and this follows.
    fn violations_after_lock_delay(then: impl FnOnce(&mut History)) -> usize {
        let mut history = valid_history();
        granted(&mut history, 20, 40 * S, "b", 7);
        history.log.get_mut(&20).unwrap().changes[0].lock_delay = 5 * S;
        ended(&mut history, 21, 50 * S, "b", 7, EndReason::Expired);
        let (name, agent) = (Name::new("b").unwrap(), AgentName::new("agent-0").unwrap());
        let closed = ChangeKind::LockDelayStarted { name, agent, token: token(7), delay: 5 * S };
        append_to_entry(&mut history, 21, |history| add_change(history, 21, 50 * S, 7, closed));
        then(&mut history);
        l6(&history).len()
    }

    fn opened(history: &mut History, index: u64, at: Duration) {
        add_change(history, index, at, 7, ChangeKind::LockDelayEnded { name: Name::new("b").unwrap() });
    }

    #[test]
    fn a_closed_name_opens_after_its_delay_or_before_format_7_for_the_last_holder() {
        assert_eq!(violations_after_lock_delay(|_| ()), 0);
        assert_eq!(violations_after_lock_delay(|history| opened(history, 22, 55 * S)), 0);
        assert_eq!(
            violations_after_lock_delay(|history| opened(history, 22, 55 * S - Duration::from_nanos(1))),
            1
        );
        assert_eq!(
            violations_after_lock_delay(|history| granted(history, 22, 60 * S, "b", 8)),
            1,
            "it is closed"
        );
        let granted_in = |version: u8, agent: &'static str, at: Duration| {
            violations_after_lock_delay(|history| {
                queued(history, 22, 51 * S, "b", 9);
                opened(history, 23, at);
                append_to_entry(history, 23, |history| granted(history, 23, at, "b", 8));
                by_agent(history, 23, agent);
                history.log.get_mut(&23).unwrap().version = version;
            })
        };
        assert_eq!((granted_in(7, "agent-0", 52 * S), granted_in(7, "agent-0", 56 * S)), (2, 1));
        let granted_to = |agent, at| granted_in(6, agent, at);
        assert_eq!((granted_to("agent-0", 52 * S), granted_to("agent-0", 56 * S)), (0, 0));
        assert_eq!(granted_to("agent-1", 52 * S), 2, "too early, and before a waiter");
        assert_eq!(granted_to("agent-1", 56 * S), 1, "before a waiter");
    }

    #[test]
    fn a_missing_lock_delay_is_found() {
        let mut history = valid_history();
        granted(&mut history, 20, 40 * S, "b", 7);
        ended(&mut history, 21, 50 * S, "b", 7, EndReason::Expired);
        assert_eq!(l6(&history), []);
        history.log.get_mut(&20).unwrap().changes[0].lock_delay = 5 * S;
        assert_eq!(l6(&history).len(), 1);
    }

    #[test]
    fn free_permits_while_a_client_waits_and_too_many_permits_are_found() {
        let permits = |of: u32, holders: &[u64]| {
            let mut history = valid_history();
            let mode = Mode::Permits { of };
            for bits in holders {
                granted(&mut history, 20 + bits, 40 * S, "b", *bits);
                history.log.get_mut(&(20 + bits)).unwrap().changes[0].mode = mode;
            }
            queued(&mut history, 40, 41 * S, "b", 19);
            history.log.get_mut(&40).unwrap().changes[0].mode = mode;
            l6(&history).len()
        };
        assert_eq!((permits(2, &[7, 8]), permits(2, &[7]), permits(3, &[7, 8])), (0, 1, 1));
        assert_eq!(permits(2, &[7, 8, 9]), 1, "one too many");
    }

    #[test]
    fn a_late_grant_is_found() {
        let mut history = valid_history();
        let name = Name::new("a").unwrap();
        let probe = |granted| Probe {
            name: name.clone(),
            set: None,
            agent: 0,
            from: 60 * S,
            within: 9 * S,
            granted,
            error: None,
        };
        history.probes = vec![probe(Some(69 * S))];
        assert_eq!(l6(&history), []);
        history.probes = vec![probe(None), probe(Some(69 * S + Duration::from_nanos(1)))];
        assert_eq!(l6(&history).len(), 2);
    }
}
