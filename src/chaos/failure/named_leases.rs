//! The stories of the leases whose tokens or names are in the message of a failure. In a run with many names, the last events are
//! those of others.

use std::{collections::BTreeMap, fmt, time::Duration};

use super::{
    Failure,
    context::{last, lease_event, note_event},
};
use crate::{
    chaos::history::{History, LoggedChange, RecordedNote},
    rpc::ChangeKind,
    state_machine::EndReason,
    types::{AgentName, Token},
};

const STORIES_MAX: usize = 2;
/// A story has this many faults, this many notes of the holder from before the end of its lease, and as many from after it.
const STORY_LINES: usize = 3;

/// A change in the log, with its time.
type Logged<'a> = (Duration, &'a LoggedChange);

struct LoggedLease<'a> {
    token: Token,
    holder: &'a AgentName,
    grant: Logged<'a>,
    end: Option<Logged<'a>>,
    has_expired: bool,
}

/// Writes nothing if the message names no lease.
pub(super) fn write(f: &mut fmt::Formatter<'_>, failure: &Failure) -> fmt::Result {
    let Some(violation) = failure.violations.first().filter(|_| failure.is_of_program()) else {
        return Ok(());
    };
    let leases = leases_until(&failure.history, violation.at);

    for lease in named_in(&violation.text, &leases) {
        writeln!(f, "the lease with token {}, which the message points to:", lease.token)?;
        for (at, text) in story(&failure.history, lease, &leases, violation.at) {
            writeln!(f, "  {:8.3} s  {text}", at.as_secs_f64())?;
        }
    }
    Ok(())
}

/// In the order of their tokens.
fn leases_until(history: &History, moment: Duration) -> Vec<LoggedLease<'_>> {
    let mut leases = BTreeMap::new();
    for (_, at, changed) in history.changes().filter(|(_, at, _)| *at <= moment) {
        match &changed.change.kind {
            ChangeKind::Granted { token, agent, .. } => {
                let (token, grant) = (*token, (at, changed));
                leases.insert(
                    token,
                    LoggedLease { token, holder: agent, grant, end: None, has_expired: false },
                );
            }
            ChangeKind::Ended { token, reason, .. } => {
                if let Some(lease) = leases.get_mut(token) {
                    lease.end = Some((at, changed));
                    lease.has_expired = *reason == EndReason::Expired;
                }
            }
            _ => {}
        }
    }
    leases.into_values().collect()
}

/// The leases whose tokens the message has. Without any, the last ones of the names that it has. Expired ones come first, because
/// their holders may have worked on.
fn named_in<'a>(message: &str, leases: &'a [LoggedLease<'a>]) -> Vec<&'a LoggedLease<'a>> {
    let latest_first = || leases.iter().rev();
    let numbers =
        Vec::from_iter(message.split(|c: char| !c.is_ascii_digit()).filter_map(|it| it.parse().ok()));
    let mut named = Vec::from_iter(latest_first().filter(|lease| numbers.contains(&lease.token.get())));

    if named.is_empty() {
        let has_name = |lease: &&LoggedLease<'_>| {
            lease
                .grant
                .1
                .scope()
                .is_some_and(|scope| scope.members().any(|name| has_word(message, name.as_str())))
        };
        named.extend(latest_first().filter(has_name));
    }

    named.sort_by_key(|lease| !lease.has_expired);
    named.truncate(STORIES_MAX);
    named
}

/// `orders/1` is no word of `orders/12`.
fn has_word(text: &str, word: &str) -> bool {
    let is_part = |c: char| c.is_alphanumeric() || "/-_".contains(c);
    let stands_alone =
        |(at, _)| !text[..at].ends_with(is_part) && !text[at + word.len()..].starts_with(is_part);
    text.match_indices(word).any(stands_alone)
}

/// The grant, the faults meanwhile, the end, the next grant, and the holder's notes around the end.
fn story(
    history: &History,
    lease: &LoggedLease<'_>,
    leases: &[LoggedLease<'_>],
    moment: Duration,
) -> Vec<(Duration, String)> {
    let (from, until) = (lease.grant.0, lease.end.map_or(moment, |(at, _)| at));
    let is_next = |next: &&LoggedLease<'_>| {
        let scopes = next.grant.1.scope().zip(lease.grant.1.scope());
        next.token > lease.token && scopes.is_some_and(|(next, own)| next.overlaps(own))
    };
    let changes = [Some(lease.grant), lease.end, leases.iter().find(is_next).map(|next| next.grant)];
    let mut events = Vec::from_iter(changes.into_iter().flatten().filter_map(|(at, it)| lease_event(at, it)));

    let faults =
        Vec::from_iter(history.faults.iter().filter(|fault| fault.from <= until && fault.until >= from));
    for fault in last(&faults, STORY_LINES) {
        events.push((fault.from, format!("fault #{} starts: {}", fault.number, fault.label)));
    }

    let is_of_holder = |note: &&RecordedNote| {
        note.agent.is_some_and(|agent| lease.holder.as_str() == format!("agent-{agent}"))
    };
    let notes = Vec::from_iter(history.notes.iter().filter(is_of_holder).filter(|note| note.at >= from));
    let (before, after) = notes.split_at(notes.partition_point(|note| note.at <= until));
    let shown = last(before, STORY_LINES).iter().chain(after.iter().take(STORY_LINES));
    events.extend(shown.map(|note| note_event(note)));

    events.sort_by_key(|(at, _)| *at);
    events
}
