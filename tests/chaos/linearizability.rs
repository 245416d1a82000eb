//! Checks that all calls are linearizable. The checker is porcupine, so a mistake in our own checkers is not repeated
//! here.
//!
//! The sequential specification is [`NameModel`], which uses no code of the library. The history is converted into
//! operations on single names:
//!
//! - The response of a client happened between its call and its return: grants, releases, transfers, successful
//!   renewals, and reads of the holder.
//! - A change in the log without a response happened when it was first applied: expiries, waiters, releases in the
//!   background, and calls with an unknown result. So no call is left open. Each open call would double the search.
//! - An entry is a single operation, so no client may see a name as free if an entry ends one lease and grants the
//!   next. It happened between the latest call and the earliest return of its clients.
//!
//! Every seed of `swarm.rs` is checked. A search that takes longer than [`SEARCH_TIME_MAX`] fails.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use leasehold::{
    Token,
    chaos::{
        InjectedBug,
        history::{Call, CallRequest, CallResponse, History, LoggedChange},
        workload,
    },
    events::{ChangeKind, EndReason},
    leases::{LeaseId, Mode},
    members::AgentName,
};
use porcupine_rs::{CheckResult, Model, Operation, check_operations_info_timeout};

use crate::{S, injected_bugs};

/// The maximum time to check a run.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(20);

/// The state of a name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct NameState {
    holders: BTreeMap<Token, (LeaseId, Mode)>,
    queue: Vec<LeaseId>,
    /// The token of the expired lease, and the agent that can still acquire the name.
    closed: Option<(Token, AgentName)>,
    /// Agents that can be granted the name before the first waiter, in the current entry: the last holder of a closed
    /// name, and the successor of a revoked lease.
    privileged: Vec<AgentName>,
    /// The last token.
    last: Option<Token>,
    /// The revoked leases, with their successors.
    revoked: BTreeMap<Token, Option<AgentName>>,
}

/// An operation on a name.
#[derive(Debug, Clone)]
enum NameOp {
    /// The changes of an entry, in order, and whether one is a transfer.
    Changes(Vec<NameChange>, bool),
    /// A read returns one of several holders.
    Holder(Option<Token>),
    StillHeld(LeaseId),
    HasEnded(LeaseId),
    HeldBy(Token),
    IsClosed,
    /// The lease was transferred, and the new one has this token.
    TransferredTo(Token),
    IsRevoked(Token),
    /// Two responses contradict each other.
    Contradiction,
}

#[derive(Debug, Clone)]
enum NameChange {
    Queued(LeaseId),
    LeftQueue(LeaseId),
    Granted(LeaseId, Token, Mode, Option<AgentName>),
    /// With the agent that can still acquire the name, if it has a lock delay.
    Ended(LeaseId, Token, Option<AgentName>),
    Closed(Token, AgentName),
    Opened,
    Revoked(Token, Option<AgentName>),
}

impl NameState {
    fn can_grant(&self, mode: Mode) -> bool {
        self.holders.values().all(|(_, other)| match mode {
            Mode::Exclusive => false,
            Mode::Shared => *other == Mode::Shared,
            Mode::Permits { of } => *other == mode && self.holders.len() < of as usize,
            _ => false,
        })
    }

    fn end(&mut self, id: &LeaseId) -> bool {
        let before = self.holders.len();
        self.holders.retain(|_, (holder, _)| holder != id);
        before == self.holders.len() + 1
    }

    fn successor(&self, token: Token) -> Option<AgentName> {
        self.revoked.get(&token).cloned().flatten()
    }

    fn leave_queue(&mut self, id: &LeaseId) -> bool {
        let position = self.queue.iter().position(|waiter| waiter == id);
        position.map(|position| self.queue.remove(position)).is_some()
    }

    /// Applies the change. Returns whether it is allowed.
    fn apply(&mut self, change: &NameChange, is_transfer: bool) -> bool {
        match change {
            NameChange::Queued(id) => {
                let is_new =
                    !self.queue.contains(id) && self.holders.values().all(|(holder, _)| holder != id);
                self.queue.push(*id);
                is_new
            }
            NameChange::LeftQueue(id) => self.leave_queue(id),
            NameChange::Granted(id, token, mode, agent) => {
                let in_turn = self.queue.first().is_none_or(|first| first == id)
                    || is_transfer
                    || agent.as_ref().is_some_and(|agent| self.privileged.contains(agent));
                let is_larger = self.last.is_none_or(|last| last < *token);
                let is_allowed = in_turn && is_larger && self.closed.is_none() && self.can_grant(*mode);
                self.leave_queue(id);
                self.holders.insert(*token, (*id, *mode));
                self.last = Some(*token);
                is_allowed
            }
            NameChange::Ended(id, token, agent) => {
                self.privileged = agent.iter().cloned().chain(self.successor(*token)).collect();
                self.end(id)
            }
            NameChange::Closed(token, agent) => self.closed.replace((*token, agent.clone())).is_none(),
            NameChange::Opened => match self.closed.take() {
                Some((token, agent)) => {
                    self.privileged = std::iter::once(agent).chain(self.successor(token)).collect();
                    true
                }
                None => false,
            },
            NameChange::Revoked(token, successor) => {
                let is_new = self.revoked.insert(*token, successor.clone()).is_none();
                is_new && self.holders.contains_key(token)
            }
        }
    }
}

#[derive(Debug, Clone)]
struct NameModel;

impl Model for NameModel {
    type State = NameState;
    /// The name and the operation.
    type Op = (String, NameOp);
    type Metadata = ();

    fn init() -> NameState {
        NameState::default()
    }

    fn partition_operations(history: &[Operation<Self>]) -> Vec<Vec<Operation<Self>>> {
        let mut names: BTreeMap<&str, Vec<Operation<Self>>> = BTreeMap::new();
        for operation in history {
            names.entry(&operation.op.0).or_default().push(operation.clone());
        }
        names.into_values().collect()
    }

    fn step(state: &NameState, (_, step): &Self::Op) -> (bool, NameState) {
        let accepted = match step {
            NameOp::Changes(changes, is_transfer) => {
                let mut after = state.clone();
                let is_allowed = changes.iter().all(|change| after.apply(change, *is_transfer));
                after.privileged.clear();
                // A waiter must be granted a free name at once.
                let is_idle = after.holders.is_empty() && !after.queue.is_empty() && after.closed.is_none();
                return (is_allowed && !is_idle, after);
            }
            NameOp::Holder(None) => state.holders.is_empty(),
            NameOp::Holder(Some(token)) | NameOp::HeldBy(token) => state.holders.contains_key(token),
            NameOp::StillHeld(id) => state.holders.values().any(|(holder, _)| holder == id),
            NameOp::HasEnded(id) => state.holders.values().all(|(holder, _)| holder != id),
            NameOp::IsClosed => state.closed.is_some() && state.holders.is_empty(),
            NameOp::TransferredTo(token) => state.holders.contains_key(token),
            NameOp::IsRevoked(token) => state.revoked.contains_key(token),
            NameOp::Contradiction => false,
        };
        (accepted, state.clone())
    }
}

/// The time of a call and the time of its return.
type Span = (Duration, Duration);

fn operation(name: &str, step: NameOp, (call, answer): Span) -> Operation<NameModel> {
    let ns = |at: Duration| i64::try_from(at.as_nanos()).unwrap();
    let (call_time, return_time) = (ns(call), ns(answer));
    Operation { client_id: None, call_time, return_time, op: (name.to_owned(), step), metadata: None }
}

/// The successful responses for each lease.
#[derive(Default)]
struct Responses {
    granted: BTreeMap<LeaseId, (Token, Mode, Span)>,
    ended: BTreeMap<LeaseId, Span>,
}

fn responses(history: &History) -> Responses {
    let mut responses = Responses::default();
    for call in &history.calls {
        let Some(ended) = call.returned else { continue };
        let span = (call.called, ended);
        match (&call.request, &call.response) {
            (CallRequest::Acquire { mode, .. }, CallResponse::Granted(id, token)) => {
                responses.granted.insert(*id, (*token, *mode, span));
            }
            (CallRequest::Release(id), CallResponse::Done)
            | (CallRequest::Transfer { id, .. }, CallResponse::Transferred(_)) => {
                responses.ended.insert(*id, span);
            }
            _ => {}
        }
    }
    responses
}

fn to_change(changed: &LoggedChange) -> Option<NameChange> {
    let id = changed.lease_id;
    match &changed.change.kind {
        ChangeKind::Queued { .. } => Some(NameChange::Queued(id)),
        ChangeKind::LeftQueue { .. } => Some(NameChange::LeftQueue(id)),
        ChangeKind::Granted { token, agent, .. } => {
            Some(NameChange::Granted(id, *token, changed.mode, Some(agent.clone())))
        }
        ChangeKind::Ended { reason, agent, token, .. } => {
            let would_close = *reason == EndReason::Expired && !changed.lock_delay.is_zero();
            Some(NameChange::Ended(id, *token, would_close.then(|| agent.clone())))
        }
        ChangeKind::LockDelayStarted { agent, token, .. } => Some(NameChange::Closed(*token, agent.clone())),
        ChangeKind::LockDelayEnded { .. } => Some(NameChange::Opened),
        ChangeKind::Revoked { token, successor, .. } => Some(NameChange::Revoked(*token, successor.clone())),
        _ => None,
    }
}

/// The operation of an entry on one name. Removes the responses that belong to it.
fn operation_of_entry(
    name: &str,
    changes: &[&LoggedChange],
    at: Duration,
    responses: &mut Responses,
) -> Operation<NameModel> {
    let (mut latest, mut earliest) = (Duration::ZERO, Duration::MAX);
    let mut is_partly_logged = false;
    for changed in changes {
        let span = match &changed.change.kind {
            ChangeKind::Granted { token, .. } => match responses.granted.get(&changed.lease_id) {
                Some((granted_token, ..)) if granted_token == token => {
                    responses.granted.remove(&changed.lease_id).map(|(_, _, span)| span)
                }
                _ => None,
            },
            // A release that was called after the end of the lease did not end it.
            ChangeKind::Ended { .. } => match responses.ended.get(&changed.lease_id) {
                Some((call, _)) if *call <= at => responses.ended.remove(&changed.lease_id),
                _ => None,
            },
            _ => None,
        };
        match span {
            Some((call, answer)) => (latest, earliest) = (latest.max(call), earliest.min(answer)),
            None => is_partly_logged = true,
        }
    }
    if earliest == Duration::MAX {
        (latest, earliest) = (at, at);
    } else if is_partly_logged {
        // A change without a response had happened when the entry was applied.
        earliest = earliest.min(at.max(latest));
    }
    let is_transfer = changes.iter().any(|changed| {
        matches!(&changed.change.kind, ChangeKind::Ended { reason: EndReason::Transferred, .. })
    });
    let changes = changes.iter().filter_map(|changed| to_change(changed)).collect();
    if latest > earliest {
        return operation(name, NameOp::Contradiction, (earliest, latest));
    }
    operation(name, NameOp::Changes(changes, is_transfer), (latest, earliest))
}

/// The operations that change nothing.
fn reads_of(call: &Call, ended: Duration) -> Vec<Operation<NameModel>> {
    let steps = match (&call.request, &call.response) {
        (_, CallResponse::Holder(token)) => vec![NameOp::Holder(*token)],
        (CallRequest::Renew(id), CallResponse::Done) => vec![NameOp::StillHeld(*id)],
        (_, CallResponse::HeldBy(token)) => vec![NameOp::HeldBy(*token)],
        (_, CallResponse::Closed) => vec![NameOp::IsClosed],
        (_, CallResponse::Transferred(Some(token))) => vec![NameOp::TransferredTo(*token)],
        (_, CallResponse::Revoked(tokens)) => tokens.iter().copied().map(NameOp::IsRevoked).collect(),
        _ => Vec::new(),
    };
    steps.into_iter().map(|step| operation(call.name.as_str(), step, (call.called, ended))).collect()
}

fn operations(history: &History) -> Vec<Operation<NameModel>> {
    let mut responses = responses(history);
    let mut operations = Vec::new();
    for entry in history.log.values() {
        let mut names: BTreeMap<&str, Vec<&LoggedChange>> = BTreeMap::new();
        for changed in &entry.changes {
            if let Some(name) = changed.change.kind.name() {
                names.entry(name.as_str()).or_default().push(changed);
            }
        }
        for (name, changes) in names {
            operations.push(operation_of_entry(name, &changes, entry.at, &mut responses));
        }
    }
    for call in &history.calls {
        let Some(ended) = call.returned else { continue };
        operations.extend(reads_of(call, ended));
        // Responses that are not in the log must be linearizable, too.
        let name = call.name.as_str();
        let span = (call.called, ended);
        match (&call.request, &call.response) {
            (_, CallResponse::Granted(id, token)) => {
                if let Some((_, mode, _)) = responses.granted.remove(id) {
                    operations.push(operation(
                        name,
                        NameOp::Changes(vec![NameChange::Granted(*id, *token, mode, None)], false),
                        span,
                    ));
                }
            }
            // There can be several calls for a lease. Only one of them ended it.
            (CallRequest::Release(id) | CallRequest::Transfer { id, .. }, _)
                if responses.ended.get(id) == Some(&span) =>
            {
                responses.ended.remove(id);
                operations.push(operation(name, NameOp::HasEnded(*id), span));
            }
            _ => {}
        }
    }
    operations
}

fn check_operations(operations: &[Operation<NameModel>]) -> Result<(), String> {
    let (result, info) = check_operations_info_timeout(operations, SEARCH_TIME_MAX);
    match result {
        CheckResult::Ok => Ok(()),
        CheckResult::Unknown => Err(format!("not known to be linearizable after {SEARCH_TIME_MAX:?}")),
        CheckResult::Illegal => {
            let mut names = info.partial_linearizations.iter().zip(&info.partition_ops);
            let text =
                names.find_map(|(orders, of)| explain(orders.iter().max_by_key(|order| order.len()), of));
            Err(format!("not linearizable: {}", text.unwrap_or_default()))
        }
    }
}

/// Describes the first operation that does not fit. `None` if all fit.
fn explain(order: Option<&Vec<usize>>, of: &[Operation<NameModel>]) -> Option<String> {
    let order = order.map_or(&[][..], Vec::as_slice);
    let placed: BTreeSet<usize> = order.iter().copied().collect();
    let rest = of.iter().enumerate().filter(|(number, _)| !placed.contains(number));
    let (_, next) = rest.min_by_key(|(_, operation)| operation.return_time)?;
    let steps = order.iter().filter_map(|number| of.get(*number));
    let state = steps.fold(NameState::default(), |state, operation| NameModel::step(&state, &operation.op).1);
    let s = |ns: i64| ns as f64 / 1e9;
    Some(format!(
        "on {}, {} of {} operations fit, but not {:?} from {:.6} s to {:.6} s, with {state:?}",
        next.op.0,
        order.len(),
        of.len(),
        next.op.1,
        s(next.call_time),
        s(next.return_time),
    ))
}

/// Checks that all calls are linearizable.
pub(crate) fn check(history: &History) -> Result<(), String> {
    check_operations(&operations(history))
}

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;

    use leasehold::leases::{Name, TransferTo};

    use super::*;

    fn id(bits: u128) -> LeaseId {
        format!("{bits:032x}").parse().unwrap()
    }

    fn at(from: u32, until: u32, step: NameOp) -> Operation<NameModel> {
        operation("a", step, (from * S, until * S))
    }

    fn grant(bits: u64) -> NameChange {
        NameChange::Granted(id(bits.into()), Token::new(bits), Mode::Exclusive, None)
    }

    fn end(bits: u64) -> NameChange {
        NameChange::Ended(id(bits.into()), Token::new(bits), None)
    }

    fn changes(changes: impl IntoIterator<Item = NameChange>) -> NameOp {
        NameOp::Changes(changes.into_iter().collect(), false)
    }

    /// Lease 1 is granted, lease 2 is queued, an entry releases 1 and grants 2, and 2 is released.
    fn sample_operations() -> Vec<Operation<NameModel>> {
        vec![
            at(1, 3, changes([grant(1)])),
            at(4, 4, changes([NameChange::Queued(id(2))])),
            at(10, 12, changes([end(1), grant(2)])),
            at(20, 22, changes([end(2)])),
        ]
    }

    #[test]
    fn wrong_histories_are_not_linearizable() {
        let with = |more: Operation<NameModel>| {
            let mut operations = sample_operations();
            operations.push(more);
            check_operations(&operations).is_ok()
        };
        let holder =
            |from, until, bits: Option<u64>| with(at(from, until, NameOp::Holder(bits.map(Token::new))));
        assert!(check_operations(&sample_operations()).is_ok());
        assert!(
            holder(11, 14, Some(1)) && holder(11, 14, Some(2)) && holder(2, 3, None) && holder(21, 30, None)
        );
        assert!(!holder(13, 14, Some(1)), "a stale read");
        assert!(!holder(8, 9, Some(2)), "a read of a future holder");
        assert!(!holder(11, 14, None), "the name was never free");
        assert!(!with(at(13, 14, changes([grant(3)]))), "two grants at once");
        assert!(with(at(23, 24, changes([grant(3)]))));
        let before = NameChange::Granted(id(3), Token::new(1), Mode::Exclusive, None);
        assert!(!with(at(23, 24, changes([before]))), "a token that does not increase");
        assert!(
            with(at(5, 11, NameOp::StillHeld(id(1)))) && !with(at(13, 14, NameOp::StillHeld(id(1)))),
            "renewed after its end"
        );
        assert!(
            !with(at(5, 6, NameOp::HasEnded(id(1)))) && with(at(11, 14, NameOp::HasEnded(id(1)))),
            "still held"
        );
        assert!(
            with(at(11, 13, NameOp::HeldBy(Token::new(2)))) && !with(at(5, 6, NameOp::HeldBy(Token::new(2))))
        );
        assert!(
            !with(at(5, 6, changes([NameChange::Queued(id(3)), NameChange::Queued(id(3))]))),
            "queued twice"
        );
        assert!(!with(at(5, 6, changes([end(1)]))), "free while a client waits");
        assert!(!with(at(5, 6, NameOp::IsRevoked(Token::new(1)))) && !with(at(5, 6, NameOp::IsClosed)));
    }

    /// There can be several calls for a lease, and only one of them succeeds.
    #[test]
    fn only_the_successful_release_ends_a_lease() {
        let mut history = History::default();
        let name = || Name::new("a").unwrap();
        let token = Token::new(7);
        history.calls.push(Call::granted(0, name(), token, (S, 2 * S)));
        let CallResponse::Granted(lease, _) = history.calls[0].response else { unreachable!() };
        for (request, called, response) in [
            (
                CallRequest::Transfer { id: lease, to: TransferTo::First },
                3 * S,
                CallResponse::Failed("there is no such waiter".to_owned()),
            ),
            (CallRequest::Release(lease), 9 * S, CallResponse::Done),
        ] {
            let mut call = history.calls[0].clone();
            (call.request, call.called, call.returned, call.response) =
                (request, called, Some(called + S), response);
            history.calls.push(call);
        }
        let over: Vec<_> = operations(&history)
            .into_iter()
            .filter(|operation| matches!(operation.op.1, NameOp::HasEnded(_)))
            .map(|operation| operation.call_time)
            .collect();
        assert_eq!(over, [9_000_000_000]);
    }

    #[test]
    fn names_are_independent() {
        let mut operations = sample_operations();
        operations.push(operation("b", changes([grant(3)]), (13 * S, 14 * S)));
        assert!(check_operations(&operations).is_ok());
    }

    /// Changes one response in a valid history.
    #[test]
    #[ignore = "takes long without optimisation; .ci/full runs it"]
    fn a_changed_response_is_found() {
        let cluster = crate::swarm::cluster(1, leasehold::chaos::FaultPlan::swarm());
        let valid = *cluster.workload(workload::leases).run().unwrap().history;
        check(&valid).unwrap();
        let (mut reads, mut grants, mut releases) = (0, 0, 0);
        for number in 0..valid.calls.len() {
            let mut changed_history = valid.clone();
            let call = &mut changed_history.calls[number];
            let count = match (&call.request, call.response.clone()) {
                // During a long call, the lease before may have been held, too.
                (_, CallResponse::Holder(Some(token)))
                    if call.returned.is_some_and(|end| end - call.called < S) =>
                {
                    call.response = CallResponse::Holder(Some(Token::new(token.get() - 1)));
                    &mut reads
                }
                // The log has a different token.
                (CallRequest::Acquire { mode: Mode::Exclusive, .. }, CallResponse::Granted(id, token)) => {
                    call.response = CallResponse::Granted(id, Token::new(token.get() - 1));
                    &mut grants
                }
                // The release is not in the log.
                (CallRequest::Release(id), CallResponse::Done) => {
                    let id = *id;
                    for entry in changed_history.log.values_mut() {
                        entry.changes.retain(|changed| {
                            changed.lease_id != id || !matches!(changed.change.kind, ChangeKind::Ended { .. })
                        });
                    }
                    &mut releases
                }
                _ => continue,
            };
            assert!(check(&changed_history).is_err(), "{:?}", changed_history.calls[number]);
            *count += 1;
        }
        assert!(reads > 10 && grants > 10 && releases > 10, "{reads} {grants} {releases}");
    }

    /// Bugs that this checker finds, with the maximum number of seeds.
    const FOUND_BY_RESPONSES: [(InjectedBug, u64); 6] = [
        (InjectedBug::LeaseRead, 1),
        (InjectedBug::WritesNotSynced, 1),
        (InjectedBug::ReleaseAnsweredBeforeCommit, 2),
        (InjectedBug::LeaderKeepsTermOnRestart, 6),
        (InjectedBug::LeaderConfirmsAlone, 21),
        (InjectedBug::VoteNotSaved, 50),
    ];

    /// Whether this checker finds the bug with one of the first `seeds`. A run that panics has no history.
    fn is_found(bug: InjectedBug, seeds: u64) -> bool {
        (0..seeds).any(|seed| {
            let failed = catch_unwind(|| injected_bugs::run(seed, bug, true).err()).ok().flatten();
            let found = failed.and_then(|failure| check(&failure.history).err());
            found.is_some_and(|text| {
                println!("{bug:?}, seed number {}: {text}", seed + 1);
                true
            })
        })
    }

    #[test]
    #[ignore = "takes long without optimisation; .ci/full runs it"]
    fn stale_and_early_responses_are_found() {
        for (bug, seeds) in FOUND_BY_RESPONSES.into_iter().filter(|(_, seeds)| *seeds <= 2) {
            // The number of seeds can differ from build to build.
            assert!(is_found(bug, seeds + 4), "{bug:?}");
        }
    }

    /// With debug assertions, openraft panics because of a lost vote, before a client gets a wrong response.
    #[test]
    #[ignore = "takes long without optimisation; .ci/full runs it"]
    fn every_bug_in_responses_is_found() {
        let panics = |bug| matches!(bug, InjectedBug::LeaderKeepsTermOnRestart | InjectedBug::VoteNotSaved);
        let found = |(bug, _): &(InjectedBug, u64)| !(cfg!(debug_assertions) && panics(*bug));
        for (bug, seeds) in FOUND_BY_RESPONSES.into_iter().filter(found) {
            assert!(is_found(bug, 2 * seeds + 20), "{bug:?}");
        }
    }
}
