//! A small valid history. The tests of the checkers add errors to it.
//!
//! Lease 1 on "a" is granted at 1 s. Lease 2 is queued at 2 s. At 20 s, lease 1 expires and lease 2 is granted. It is
//! released at 25 s.

use std::time::Duration;

use bytes::Bytes;
use chrono::DateTime;

use crate::{
    chaos::history::{
        AppliedEntry, Call, CallRequest, CallResponse, History, LoggedChange, LoggedEntry, RecordedSet,
        Tenure,
    },
    expiry::holder::LossReason,
    rpc::{Change, ChangeKind},
    state_machine::EndReason,
    types::{AgentName, LeaseId, Mode, Name, Token, floor_ms},
};

pub(crate) const S: Duration = Duration::from_secs(1);

pub(crate) fn id(bits: u64) -> LeaseId {
    LeaseId::from_bits(bits.into())
}

pub(crate) fn token(bits: u64) -> Token {
    Token::new(bits)
}

fn agent() -> AgentName {
    AgentName::new("agent-0").unwrap()
}

pub(crate) fn add_change(history: &mut History, index: u64, at: Duration, bits: u64, kind: ChangeKind) {
    let from_queue = matches!(kind, ChangeKind::Granted { .. })
        && history.changes().any(|(_, _, changed)| {
            changed.lease_id == id(bits) && matches!(changed.change.kind, ChangeKind::Queued { .. })
        });
    let changed = LoggedChange {
        change: Change { index, time: DateTime::UNIX_EPOCH, kind, set: None, cause: None },
        set: None,
        program: format!("program-{bits}"),
        lease_id: id(bits),
        from_queue,
        mode: Mode::Exclusive,
        lock_delay: Duration::ZERO,
        period: Duration::ZERO,
        tick_unix_ms: None,
        retry_failed: false,
    };
    let entry = LoggedEntry {
        term: 1,
        at,
        wall_unix_ms: floor_ms(at),
        digest: index,
        changes: vec![changed],
        version: crate::codec::FORMAT_VERSION,
        swept_at: None,
    };
    history.log.insert(index, entry);
}

/// Changes the agent of the last change in this entry.
pub(crate) fn by_agent(history: &mut History, index: u64, name: &str) {
    let changed = history.log.get_mut(&index).and_then(|entry| entry.changes.last_mut()).unwrap();
    if let ChangeKind::Queued { agent, .. } | ChangeKind::Granted { agent, .. } = &mut changed.change.kind {
        *agent = AgentName::new(name).unwrap();
    }
}

/// Adds the changes to the entry that exists.
pub(crate) fn append_to_entry(history: &mut History, index: u64, add: impl FnOnce(&mut History)) {
    let before = history.log.get(&index).map(|entry| entry.changes.clone()).unwrap_or_default();
    add(history);
    let entry = history.log.get_mut(&index).unwrap();
    entry.changes.splice(0..0, before);
}

/// Parses a name, a set such as `a src/**`, or any one of `a|b`.
pub(crate) fn set(text: &str) -> RecordedSet {
    let mut set = RecordedSet { is_any: text.contains('|'), ..RecordedSet::default() };
    for member in text.split([' ', '|']) {
        match member.strip_suffix("/**") {
            Some(root) => set.subtrees.push(Name::new(root).unwrap()),
            None => set.names.push(Name::new(member).unwrap()),
        }
    }
    set
}

/// Adds an entry with a change of these names, which are written as for [`set`].
fn add_change_of(
    history: &mut History,
    (index, at): (u64, Duration),
    names: &str,
    bits: u64,
    kind: impl FnOnce(Name) -> ChangeKind,
) {
    let set = set(names);
    add_change(history, index, at, bits, kind(set.first().unwrap().clone()));
    history.log.get_mut(&index).unwrap().changes[0].set = set.unless_plain();
}

/// Adds an entry that grants a lease. The lease id and the token have the same number.
pub(crate) fn granted(history: &mut History, index: u64, at: Duration, names: &str, bits: u64) {
    let metadata = Bytes::new();
    let kind = |name| ChangeKind::Granted { name, agent: agent(), token: token(bits), ttl: 10 * S, metadata };
    add_change_of(history, (index, at), names, bits, kind);
}

pub(crate) fn queued(history: &mut History, index: u64, at: Duration, names: &str, bits: u64) {
    add_change_of(history, (index, at), names, bits, |name| ChangeKind::Queued { name, agent: agent() });
}

pub(crate) fn ended(history: &mut History, index: u64, at: Duration, names: &str, bits: u64, how: EndReason) {
    let kind = |name| ChangeKind::Ended { name, agent: agent(), token: token(bits), reason: how };
    add_change_of(history, (index, at), names, bits, kind);
}

pub(crate) fn revoked(
    history: &mut History,
    index: u64,
    at: Duration,
    names: &str,
    bits: u64,
    successor: Option<AgentName>,
) {
    let (by, reason) = (agent(), String::new());
    let kind = |name| ChangeKind::Revoked { name, agent: agent(), token: token(bits), by, reason, successor };
    add_change_of(history, (index, at), names, bits, kind);
}

pub(crate) fn tenure(agent: usize, name: &str, bits: u64, from: Duration, until: Duration) -> Tenure {
    let ended = until + Duration::from_nanos(1);
    Tenure {
        ended: Some(ended),
        reasons: vec![LossReason::Released],
        notified_at: Some(ended),
        released: true,
        ..Tenure::observed(agent, Name::new(name).unwrap(), token(bits), Mode::Exclusive, (from, until))
    }
}

pub(crate) fn call(
    request: CallRequest,
    called: Duration,
    returned: Duration,
    response: CallResponse,
) -> Call {
    Call {
        agent: 0,
        name: Name::new("a").unwrap(),
        set: None,
        request,
        called,
        returned: Some(returned),
        response,
    }
}

pub(crate) fn applied(agent: usize, index: u64) -> AppliedEntry {
    AppliedEntry {
        at: Duration::from_secs(index),
        agent,
        incarnation: 1,
        index,
        entry: Some((1, index)),
        table: None,
    }
}

pub(crate) fn valid_history() -> History {
    let mut history = History { agents: 3, keeps_drift_bound: true, ..History::default() };
    granted(&mut history, 1, S, "a", 1);
    queued(&mut history, 2, 2 * S, "a", 2);
    ended(&mut history, 3, 20 * S, "a", 1, EndReason::Expired);
    append_to_entry(&mut history, 3, |history| granted(history, 3, 20 * S, "a", 2));
    ended(&mut history, 4, 25 * S, "a", 2, EndReason::Released);
    let acquire = CallRequest::Acquire { mode: Mode::Exclusive, waits: true };
    history.calls = vec![
        call(acquire.clone(), Duration::ZERO, S, CallResponse::Granted(id(1), token(1))),
        call(acquire, S, 21 * S, CallResponse::Granted(id(2), token(2))),
        call(CallRequest::Release(id(2)), 24 * S, 26 * S, CallResponse::Done),
    ];
    // The first holder was cut off.
    history.tenures = vec![tenure(0, "a", 1, S, 19 * S), tenure(1, "a", 2, 21 * S, 24 * S)];
    history.applied = (0..3).flat_map(|agent| (1..=4).map(move |index| applied(agent, index))).collect();
    history
}
