//! [`HistoryLog`]: what happened to each name, and when. It answers `leasehold history`.
//!
//! **Events of the Raft log** are the same at every member, with the time in the entry. A task collects them from the
//! [recent events](super::recent_events). After a restart, the agent applies old entries again. The events up to `last_index` are known then.
//!
//! **Requests that got no lease** are not in the log, or never reached a leader. The agent that was asked keeps them.
//!
//! **Limits.** The events are in memory, and with a data directory also in a file. If there are too many, the latest few of
//! each name stay, so that a busy name doesn't displace a nightly job. Names that have lost a lease stay longest. An
//! answer says if it may lack events ([`HistoryGaps`]).

use std::{
    convert::Infallible,
    io,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::sync::Notify;

use super::{
    history_events::{EventClass, HistoryEvent, HistoryEvents, decode},
    history_gaps::HistoryGaps,
    recent_events::SharedEvents,
};
use crate::{
    raft::Replica,
    rpc::{BatchedRequest, Filter, PastEvent, Request, RequestError, Response},
    runtime::{self, Either, Tasks, clock},
    state_machine::{Acquire, Outcome, time_of},
    storage::RecordFile,
    types::{AgentName, Diagnose as _, limits::HISTORY_ANSWER_BYTES},
};

/// The pause before the next events are collected, unless they are many. Also the pause between two writes to the file.
const COLLECT_PAUSE: Duration = Duration::from_millis(100);
/// The file gets this many events at a time, so that their copy is small.
const EVENTS_PER_WRITE: usize = 512;
/// A client asks again and again while there is no leader. The same reason is noted once in this time.
const REPEATED_REASON_PAUSE: Duration = Duration::from_secs(60);
/// The number of latest events among which the same reason is looked for.
const REPEATED_REASONS_MAX: usize = 256;

/// See the module's documentation.
pub(crate) struct HistoryLog {
    agent: AgentName,
    replica: Arc<Replica>,
    recent_events: SharedEvents,
    state: Mutex<HistoryState>,
    has_new_reason: Notify,
}

#[derive(Default)]
struct HistoryState {
    /// In the order in which this agent learned of them.
    events: HistoryEvents,
    gaps: HistoryGaps,
    /// The events of the log up to this index are known.
    last_index: u64,
    /// The number of latest events that are not in the file.
    unwritten: usize,
    /// Whether events were removed that are in the file, or the file lacks a gap.
    needs_new_file: bool,
}

impl HistoryState {
    fn push(&mut self, event: &PastEvent) {
        self.push_with(|events| events.push(event));
    }

    /// `push` adds events.
    fn push_with(&mut self, push: impl FnOnce(&mut HistoryEvents)) {
        let before = self.events.len();
        push(&mut self.events);
        self.unwritten += self.events.len() - before;
        self.needs_new_file |= self.events.thin_out(&mut self.gaps);
    }

    /// Notes a gap if the history lacks skipped entries of the log. Their times are unknown, but have passed.
    fn note_skipped(&mut self, skipped_up_to: u64) {
        if skipped_up_to > self.last_index {
            self.gaps.add_for_all(time_of(clock::wall_unix_ms()).timestamp_millis());
            self.needs_new_file = true;
        }
    }

    fn has_unwritten(&self) -> bool {
        self.unwritten > 0 || self.needs_new_file
    }

    /// The next events for the file, and whether they are the first of a new one.
    fn take_unwritten(&mut self) -> (HistoryEvents, bool) {
        let replaces = std::mem::take(&mut self.needs_new_file);
        let start = if replaces { 0 } else { self.events.len().saturating_sub(self.unwritten) };
        let end = self.events.len().min(start + EVENTS_PER_WRITE);
        self.unwritten = self.events.len() - end;
        let mut events = HistoryEvents::default();
        (start..end).for_each(|position| events.push_from(&self.events, position));
        (events, replaces)
    }
}

impl HistoryLog {
    pub(crate) fn new(agent: AgentName, replica: Arc<Replica>, recent_events: SharedEvents) -> Arc<Self> {
        Arc::new(Self {
            agent,
            replica,
            recent_events,
            state: Mutex::default(),
            has_new_reason: Notify::new(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, HistoryState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Collects the events that this agent has applied since the last call.
    fn collect(&self) {
        let mut state = self.lock();
        // Read first. So the events up to it are there.
        let (applied, mut last) = (self.replica.read().index(), state.last_index);
        let mut skipped_up_to = 0;
        state.push_with(|events| {
            let mut recent = runtime::lock(&self.recent_events);
            (last, skipped_up_to) = (recent.take_for(events, last), recent.skipped_up_to);
        });
        state.note_skipped(skipped_up_to);
        state.last_index = last.max(applied);
    }

    /// Cancel-safe.
    async fn collect_whenever_many(&self) -> Infallible {
        let are_many = runtime::lock(&self.recent_events).many_are_untaken.clone();
        loop {
            are_many.notified().await;
            self.collect();
        }
    }

    /// Notes the acquires in a request that got no lease.
    pub(crate) fn note_response(&self, request: &Request, response: Result<&Response, &RequestError>) {
        match (request, response) {
            (Request::Acquire(acquire), Ok(Response::Outcome(outcome))) => {
                self.note_result(acquire, Ok(outcome))
            }
            (Request::Acquire(acquire), Err(error)) => self.note_result(acquire, Err(error)),
            (Request::Batch(requests), Ok(Response::Batch(results))) => {
                for answered in requests.iter().zip(results) {
                    // What may succeed at another attempt is asked again, and noted then.
                    if let (
                        BatchedRequest::Acquire(acquire),
                        result @ (Ok(_) | Err(RequestError::Refused(_))),
                    ) = answered
                    {
                        self.note_result(acquire, result.as_ref());
                    }
                }
            }
            (Request::Batch(requests), Err(error)) => {
                for request in requests {
                    if let BatchedRequest::Acquire(acquire) = request {
                        self.note_result(acquire, Err(error));
                    }
                }
            }
            _ => {}
        }
    }

    /// Notes why an acquire got no lease. Does nothing if it got one, or waits.
    fn note_result(&self, acquire: &Acquire, result: Result<&Outcome, &RequestError>) {
        let reason = match result {
            Ok(Outcome::Held(holder) | Outcome::SetHeld { holder, .. }) => format!("it is {holder}"),
            Ok(Outcome::InLockDelay(delay) | Outcome::SetInLockDelay { lock_delay: delay, .. }) => {
                format!("it is reserved for {}", delay.agent)
            }
            Ok(Outcome::AlreadyRan(run)) => format!("the job {run}"),
            Ok(Outcome::SlotMissed(reason)) => {
                format!("its slot is missed: {}", reason.diagnostic().without_remedy())
            }
            Ok(Outcome::Refused(error)) => error.to_string(),
            Ok(_) => return,
            // The details differ with each attempt.
            Err(RequestError::Unavailable(_) | RequestError::Unknown(_)) => "no leader answered".to_owned(),
            Err(error) => error.to_string(),
        };
        let name = match result {
            Ok(Outcome::SetHeld { name, .. } | Outcome::SetInLockDelay { name, .. }) => Some(name),
            _ => None,
        };
        let event = PastEvent::not_acquired(clock::wall_unix_ms(), &self.agent, acquire, name, reason);
        let is_same = |other: PastEvent| {
            let age = event.time - other.time;
            (&other.agent, &other.kind) == (&event.agent, &event.kind)
                && age.to_std().is_ok_and(|age| age < REPEATED_REASON_PAUSE)
        };
        let is_repeated = |other: HistoryEvent<'_>| {
            other.summary.class == EventClass::NotInLog
                && other.name() == event.name.as_str().as_bytes()
                && other.decode().is_some_and(is_same)
        };
        if !self.lock().events.iter().rev().take(REPEATED_REASONS_MAX).any(is_repeated) {
            // The events before this one come first.
            self.collect();
            self.lock().push(&event);
            self.has_new_reason.notify_one();
        }
    }

    /// The latest events since this time, in order, as many as fit into a response. Also returns whether others
    /// may be missing.
    pub(crate) fn events(&self, filter: &Filter, since_unix_ms: u64) -> (Vec<PastEvent>, bool) {
        self.collect();
        let state = self.lock();
        let since = time_of(since_unix_ms).timestamp_millis();
        let is_wanted = |event: &HistoryEvent<'_>| {
            event.summary.unix_ms >= since && filter.matches(event.name(), event.summary.is_subtree)
        };
        let (mut found, mut bytes) = (Vec::new(), 0);
        for mut event in state.events.iter().rev().filter(is_wanted).filter_map(|event| event.decode()) {
            event.name = filter.reported_name(&event.name, event.set.as_ref()).unwrap_or(event.name);
            bytes += event.size();
            if bytes > HISTORY_ANSWER_BYTES {
                found.reverse();
                return (found, true);
            }
            found.push(event);
        }
        found.reverse();
        (found, state.gaps.has_gap(filter, since))
    }

    /// Collects events, and writes them to the file if there is one. Ends after these tasks were stopped.
    pub(crate) async fn run(self: Arc<Self>, tasks: Tasks, path: Option<PathBuf>) {
        let history = self.clone();
        let mut file = match path {
            Some(path) => runtime::spawn_blocking(move || history.open(path)).await.ok().flatten(),
            None => None,
        };
        while !tasks.is_stopping() {
            let next_index = self.lock().last_index + 1;
            runtime::race(tasks.stopping(), drop)
                .or(self.replica.wait_for_applied(next_index), drop)
                .or(self.has_new_reason.notified(), drop)
                .await;
            let pause = runtime::timeout(COLLECT_PAUSE, self.collect_whenever_many());
            runtime::select2(tasks.stopping(), pause).await;
            self.collect();
            let Some(mut open) = file.take_if(|_| self.lock().has_unwritten()) else { continue };
            let history = self.clone();
            let written = runtime::spawn_blocking(move || history.write(&mut open).map(|()| open));
            let collect = async {
                // After the stop, the write must come to an end, also if the events come faster than the disk takes them.
                runtime::select2(tasks.stopping(), self.collect_whenever_many()).await;
                std::future::pending::<Infallible>().await
            };
            let Either::First(written) = runtime::select2(written, collect).await;
            match written {
                Ok(Ok(open)) => file = Some(open),
                Ok(Err(error)) => {
                    tracing::warn!(%error, "the history can't be written, and is lost at the next restart");
                }
                Err(_) => return,
            }
        }
    }

    /// Writes the events that are not in the file yet. The history is not locked while the disk works.
    fn write(&self, file: &mut RecordFile) -> io::Result<()> {
        loop {
            let (events, replaces) = self.lock().take_unwritten();
            if replaces {
                let gaps = self.lock().gaps.encode();
                file.begin_replacement()?;
                file.append([gaps])?;
            }
            file.append(events.iter().filter_map(|event| event.encode()))?;
            if events.len() < EVENTS_PER_WRITE {
                return file.finish_replacement();
            }
        }
    }

    /// Reads the events in the file.
    fn open(&self, path: PathBuf) -> Option<RecordFile> {
        let (mut events, mut gaps) = (Vec::new(), HistoryGaps::default());
        let file = RecordFile::open(path, |record| match HistoryGaps::decode(record) {
            Some(stored) => gaps = stored,
            None => events.extend(decode(record)),
        });
        let mut state = self.lock();
        let last_index = events.iter().filter_map(|event| event.index).max().unwrap_or(0);
        // Requests may have been refused already, and old entries applied again.
        let HistoryState { events: new, last_index: new_last_index, .. } = std::mem::take(&mut *state);
        let mut new: Vec<_> = new.iter().filter_map(|event| event.decode()).collect();
        new.retain(|event| event.index.is_none_or(|index| index > last_index));
        let unwritten = new.len();

        // The stored snapshot is a gap only if the file ends before it.
        (state.gaps, state.last_index) = (gaps, last_index);
        state.note_skipped(runtime::lock(&self.recent_events).skipped_up_to);

        events.iter().chain(&new).for_each(|event| state.push(event));
        (state.unwritten, state.last_index) = (unwritten, last_index.max(new_last_index));
        match file {
            Ok(file) => Some(file),
            Err(error) => {
                tracing::warn!(%error, "the history can't be read, and is not kept over restarts");
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        rpc::PastEventKind,
        state_machine::{EndReason, Event, Owner},
        types::{
            LeaseId, Name, NodeId, Token,
            limits::{HISTORY_BYTES_MAX, HISTORY_EVENTS_PER_NAME},
        },
    };

    fn granted(name: &str, index: u64) -> PastEvent {
        PastEvent::of_event(index, 1_000 * index, &grant(name, index)).next().unwrap()
    }

    fn grant(name: &str, index: u64) -> Event {
        Event::Granted {
            name: Name::new(name).unwrap(),
            lease_id: LeaseId::from_bits(1),
            token: Token::new(index),
            owner: Owner { agent: AgentName::new("a").unwrap(), node: NodeId::from_bits(1) },
            ttl_ms: 1,
            from_queue: false,
            metadata: bytes::Bytes::new(),
            set: None,
        }
    }

    fn empty_history() -> Arc<HistoryLog> {
        HistoryLog::new(AgentName::new("a").unwrap(), Replica::new(), Arc::default())
    }

    fn apply(history: &HistoryLog, name: &str, index: u64) {
        let origin = crate::raft::EventOrigin { index, wall_unix_ms: 1_000 * index };
        runtime::lock(&history.recent_events).push(&[grant(name, index)], &[origin]);
    }

    fn decoded(state: &HistoryState) -> Vec<PastEvent> {
        state.events.iter().map(|event| event.decode().unwrap()).collect()
    }

    #[test]
    fn busy_name_does_not_displace_a_quiet_one() {
        let mut state = HistoryState::default();
        state.push(&granted("nightly", 1));
        for index in 2..100_000 {
            state.push(&granted("busy", index));
            assert!(state.events.size() <= HISTORY_BYTES_MAX);
        }
        let events = decoded(&state);
        assert_eq!(events.first(), Some(&granted("nightly", 1)));
        assert_eq!(events.last(), Some(&granted("busy", 99_999)));
        assert!(state.needs_new_file && events.len() > HISTORY_EVENTS_PER_NAME);
        assert_eq!(state.events.size(), events.iter().map(PastEvent::size).sum::<usize>());
    }

    fn ended(name: &str, index: u64, reason: EndReason) -> PastEvent {
        let kind = PastEventKind::Ended { token: Token::new(index), reason, exit_code: None };
        PastEvent { kind, ..granted(name, index) }
    }

    /// Adds so many tasks that the events are thinned out several times, and checks that the latest have stayed.
    fn push_tasks(state: &mut HistoryState, end: &EndReason) {
        for index in 100..40_000 {
            let name = format!("task/{index}");
            state.push(&granted(&name, index));
            state.push(&ended(&name, index, end.clone()));
            assert!(state.events.size() <= HISTORY_BYTES_MAX);
        }
        assert!(decoded(state).contains(&granted("task/39000", 39_000)));
    }

    #[test]
    fn tasks_do_not_displace_a_takeover_however_their_leases_end() {
        for end in [EndReason::Released, EndReason::Expired] {
            let mut state = HistoryState::default();
            let takeover =
                [granted("writer", 1), ended("writer", 2, EndReason::Expired), granted("writer", 3)];
            takeover.iter().for_each(|event| state.push(event));
            push_tasks(&mut state, &end);
            assert_eq!(decoded(&state)[..3], takeover, "{end}");
        }
    }

    #[test]
    fn tasks_do_not_displace_an_expiry_without_a_successor() {
        let mut state = HistoryState::default();
        let expiry = [granted("writer", 2), ended("writer", 3, EndReason::Expired)];
        state.push(&granted("routine", 1));
        expiry.iter().for_each(|event| state.push(event));
        push_tasks(&mut state, &EndReason::Released);
        assert_eq!(decoded(&state)[..2], expiry);
    }

    #[test]
    fn old_losses_leave_room_for_the_latest_events() {
        let mut state = HistoryState::default();
        push_tasks(&mut state, &EndReason::Expired);
        let mut index = 40_000;
        state.needs_new_file = false;
        while !state.needs_new_file || index < 42_000 {
            state.needs_new_file = false;
            index += 1;
            state.push(&granted(&format!("new/{index}"), index));
        }
        assert!(decoded(&state).contains(&granted(&format!("new/{}", index - 1_000), index - 1_000)));
    }

    #[test]
    fn entries_that_are_applied_again_are_not_collected_twice() {
        let history = empty_history();
        history.lock().last_index = 4;
        (3..=6).for_each(|index| apply(&history, "x", index));
        history.collect();
        assert_eq!(decoded(&history.lock()), [granted("x", 5), granted("x", 6)]);
    }

    #[test]
    fn late_collection_keeps_a_quiet_name() {
        let history = empty_history();
        apply(&history, "nightly", 1);
        (2..50_000).for_each(|index| apply(&history, "busy", index));
        history.collect();
        assert!(history.lock().events.size() <= HISTORY_BYTES_MAX);
        assert_eq!(decoded(&history.lock()).first(), Some(&granted("nightly", 1)));
    }

    #[test]
    fn file_is_replaced_after_the_events_were_thinned_out() {
        let dir = tempfile::tempdir().unwrap();
        let (path, history) = (dir.path().join("history"), empty_history());
        let mut file = history.open(path.clone()).unwrap();
        for index in 1..=40_000 {
            history.lock().push(&granted(&format!("{}", index % 50), index));
            if index % 5_000 == 0 {
                history.write(&mut file).unwrap();
            }
        }
        let mut in_file = Vec::new();
        RecordFile::open(path, |record| in_file.extend(decode(record))).unwrap();
        assert!(in_file.len() < 20_000 && in_file == decoded(&history.lock()), "{}", in_file.len());
    }

    fn may_lack_events(history: &HistoryLog, name: &str, since_unix_ms: u64) -> bool {
        history.events(&Filter::Name(Name::new(name).unwrap()), since_unix_ms).1
    }

    #[test]
    fn answer_admits_dropped_events_also_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let (path, history) = (dir.path().join("history"), empty_history());
        let mut file = history.open(path.clone()).unwrap();
        history.lock().push(&granted("nightly", 1));
        (2..50_000).for_each(|index| history.lock().push(&granted("busy", index)));
        assert!(!may_lack_events(&history, "nightly", 0));

        // So many names leave no room for the oldest ones.
        (50_000..100_000).for_each(|index| history.lock().push(&granted(&format!("job/{index}"), index)));
        history.write(&mut file).unwrap();
        let restarted = empty_history();
        restarted.open(path).unwrap();
        for history in [history, restarted] {
            assert_eq!(history.events(&Filter::Name(Name::new("nightly").unwrap()), 0), (vec![], true));
            assert_eq!(history.events(&Filter::prefix("night").unwrap(), 0), (vec![], true));
            assert!(!may_lack_events(&history, "nightly", 1_000 * 100_000), "nothing is dropped since then");
        }
    }

    #[test]
    fn snapshot_is_a_gap_unless_the_file_has_its_events() {
        for (snapshot_index, is_gap) in [(7, false), (8, true)] {
            let dir = tempfile::tempdir().unwrap();
            let (path, history) = (dir.path().join("history"), empty_history());
            let mut file = history.open(path.clone()).unwrap();
            history.lock().push(&granted("x", 7));
            history.write(&mut file).unwrap();

            let restarted = empty_history();
            runtime::lock(&restarted.recent_events).skip_to(snapshot_index);
            assert!(may_lack_events(&restarted, "x", 0));
            restarted.open(path).unwrap();
            assert_eq!(may_lack_events(&restarted, "x", 0), is_gap);
        }
    }

    #[test]
    fn history_is_kept_in_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history");
        let history = empty_history();
        let mut file = history.open(path.clone()).unwrap();
        for index in [3, 7] {
            history.lock().push(&granted("x", index));
            history.write(&mut file).unwrap();
        }
        let restarted = empty_history();
        restarted.lock().push(&granted("x", 3));
        restarted.open(path).unwrap();
        let state = restarted.lock();
        assert_eq!((decoded(&state), state.last_index), (decoded(&history.lock()), 7));
        assert_eq!(state.events.size(), history.lock().events.size());
        assert_eq!(state.unwritten, 0);
    }
}
