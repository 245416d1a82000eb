//! The faults, the holders and the events around a violation, as text.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use super::Failure;
use crate::{
    chaos::{
        history::{History, LoggedChange, RecordedNote},
        sim::is_note_of_loss,
        trace::TraceEvent,
    },
    rpc::ChangeKind,
};

/// The maximum numbers of faults and of holders.
const FAULTS_SHOWN: usize = 12;
const HOLDERS_SHOWN: usize = 8;
/// The maximum number of events of each kind before the violation, and of notes after it.
const BEFORE: usize = 6;
const AFTER: usize = 2;
/// The number of notes of each author. The last notes of a paused writer are older than many of its successor.
const NOTES_PER_AUTHOR: usize = 3;
/// The maximum number of characters of a note.
const NOTE_CHARS_MAX: usize = 300;

pub(super) fn last<T>(items: &[T], count: usize) -> &[T] {
    &items[items.len().saturating_sub(count)..]
}

/// The last faults that have started until this time.
pub(super) fn write_faults(
    f: &mut fmt::Formatter<'_>,
    heading: &str,
    history: &History,
    until: Duration,
) -> fmt::Result {
    let faults: Vec<_> = history.faults.iter().filter(|fault| fault.from <= until).collect();
    writeln!(f, "{heading}{}", if faults.is_empty() { " none" } else { "" })?;
    if faults.len() > FAULTS_SHOWN {
        writeln!(f, "  {} earlier ones, and", faults.len() - FAULTS_SHOWN)?;
    }
    last(&faults, FAULTS_SHOWN).iter().try_for_each(|fault| writeln!(f, "  {fault}"))
}

fn names(changed: &LoggedChange) -> String {
    changed.scope().map(|scope| one_line(&scope.to_string())).unwrap_or_default()
}

/// The leases that the log has at this time, the newest first.
pub(super) fn write_holders(f: &mut fmt::Formatter<'_>, history: &History, moment: Duration) -> fmt::Result {
    let mut held = BTreeMap::new();
    for (_, at, changed) in history.changes().filter(|(_, at, _)| *at <= moment) {
        match &changed.change.kind {
            ChangeKind::Granted { token, agent, .. } => drop(held.insert(*token, (at, agent, changed))),
            ChangeKind::Ended { token, .. } => drop(held.remove(token)),
            _ => {}
        }
    }
    writeln!(f, "holders at that time:{}", if held.is_empty() { " none" } else { "" })?;
    for (token, (since, agent, changed)) in held.iter().rev().take(HOLDERS_SHOWN) {
        writeln!(f, "  {}: {agent}, token {token}, since {:.3} s", names(changed), since.as_secs_f64())?;
    }
    if held.len() > HOLDERS_SHOWN {
        writeln!(f, "  and {} more", held.len() - HOLDERS_SHOWN)?;
    }
    Ok(())
}

/// Faults, grants, ends of leases and notes around the first violation, in the order of time.
pub(super) fn write_events(f: &mut fmt::Formatter<'_>, failure: &Failure, mark: &str) -> fmt::Result {
    let (history, moment) = (&*failure.history, failure.moment());
    let mut events = Vec::new();
    for mut kind in [fault_events(failure), lease_events(history)] {
        kind.retain(|(at, _)| *at <= moment);
        kind.sort_by_key(|(at, _)| *at);
        kind.dedup();
        events.extend_from_slice(last(&kind, BEFORE));
    }
    events.extend(note_events(history, moment));
    events.push((moment, format!("^^^ {mark}")));
    events.sort_by_key(|(at, _)| *at);
    writeln!(f, "around that time:")?;
    events.iter().try_for_each(|(at, text)| writeln!(f, "  {:8.3} s  {text}", at.as_secs_f64()))?;
    if history.notes.is_empty() {
        writeln!(f, "  (`chaos::note` adds the steps of the workload here)")?;
    }
    Ok(())
}

fn fault_events(failure: &Failure) -> Vec<(Duration, String)> {
    let history = &failure.history;
    let mut events = Vec::new();
    for fault in &history.faults {
        events.push((fault.from, format!("fault #{} starts: {}", fault.number, fault.label)));
        events.push((fault.until, format!("fault #{} ends", fault.number)));
    }
    if events.is_empty() {
        // The script's own operations are only in the trace.
        let is_of_script = |(at, event): &&(Duration, TraceEvent)| {
            matches!(event, TraceEvent::Nemesis(_)) && Some(*at) != history.healed
        };
        events.extend(
            failure.trace.events.iter().filter(is_of_script).map(|(at, event)| (*at, event.to_string())),
        );
    }
    events
}

fn lease_events(history: &History) -> Vec<(Duration, String)> {
    history.changes().filter_map(|(_, at, changed)| lease_event(at, changed)).collect()
}

/// `None` unless it is a grant or the end of a lease.
pub(super) fn lease_event(at: Duration, changed: &LoggedChange) -> Option<(Duration, String)> {
    match &changed.change.kind {
        ChangeKind::Granted { agent, token, .. } => {
            Some((at, format!("{}: granted to {agent}, token {token}", names(changed))))
        }
        ChangeKind::Ended { agent, token, reason, .. } => {
            Some((at, format!("{}: the lease of {agent} ends ({reason}), token {token}", names(changed))))
        }
        _ => None,
    }
}

fn note_events(history: &History, moment: Duration) -> Vec<(Duration, String)> {
    let notes = &history.notes;
    let after = notes.partition_point(|note| note.at <= moment);
    let recent = after.saturating_sub(BEFORE)..after;
    let mut shown: BTreeSet<usize> = (recent.start..notes.len().min(after + AFTER)).collect();
    for author in notes.range(recent).map(|note| note.agent).collect::<BTreeSet<_>>() {
        shown.extend((0..after).rev().filter(|index| notes[*index].agent == author).take(NOTES_PER_AUTHOR));
    }

    // A loss does its damage only after a timeout, when routine requests have long displaced it.
    shown.extend((0..after).rev().filter(|index| is_note_of_loss(&notes[*index].text)).take(BEFORE));

    shown.into_iter().map(|index| note_event(&notes[index])).collect()
}

pub(super) fn note_event(note: &RecordedNote) -> (Duration, String) {
    (note.at, format!("{}: {}  ({})", note.author(), one_line(&note.text), note.place()))
}

/// The user's text without characters that control a terminal, and not too long.
pub(in crate::chaos) fn one_line(text: &str) -> String {
    let mut line = String::new();
    for (count, c) in text.chars().enumerate() {
        match c {
            _ if count == NOTE_CHARS_MAX => return line + "…",
            c if c.is_control() => line.extend(c.escape_default()),
            c => line.push(c),
        }
    }
    line
}
