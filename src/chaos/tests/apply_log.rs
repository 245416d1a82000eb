//! Files in which real agents log what they apply, so that the checkers can check real processes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{File, OpenOptions},
    io::{self, Write as _},
    path::Path,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::{
    history::{AppliedEntry, History, LoggedChange, LoggedEntry, RecordedSet},
    recorder::{LeaseOptions, table_digest, texts},
    trace::digest,
};
use crate::{
    AgentBuilder, raft,
    rpc::{Change, ChangeKind},
    runtime::clock::{Clock as _, SystemClock},
    state_machine::{Event, LeaseTable, time_of},
    types::{LeaseId, Mode, NodeId, floor_ms},
};

/// A file in which a real agent logs every entry that it applies, with the time of the machine's clock
/// ([`SystemClock`]). For tests: the agent waits for each line to be written. Lines are not synced.
///
/// The file has digests of the lease ids, because the ids are secret.
///
/// ```
/// use leasehold::{Agent, chaos::{ApplyLog, History, check}, settings::InProcessNetwork};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let folder = tempfile::tempdir()?;
/// let path = folder.path().join("agent-0.log");
/// let network = InProcessNetwork::new(1);
/// let builder = Agent::builder("agent-0").listen("agent-0:7101").founders(["agent-0:7101"]).network(&network);
/// let agent = ApplyLog::append_to(&path)?.record(builder).start().await?;
/// agent.acquire("orders.db").await?.release().await?;
/// agent.shutdown().await;
///
/// let history = History::from_apply_logs([&path])?;
/// assert_eq!(history.missing_entry(), None);
/// assert_eq!(check::l6(&history), []);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct ApplyLog(File);

/// A line of the file.
#[derive(Serialize, Deserialize)]
enum LogLine {
    /// A process started to write.
    ProcessStarted,
    Applied {
        at_ns: u64,
        index: u64,
        term: u64,
        wall_unix_ms: u64,
        digest: u64,
        table: Option<u64>,
        changes: Vec<ChangeLine>,
        /// Files of releases before 0.3.0 lack it.
        #[serde(default)]
        version: u8,
        #[serde(default)]
        swept_at: Option<u64>,
    },
    /// A snapshot replaced the table.
    Replaced { at_ns: u64, index: u64, table: u64 },
}

#[derive(Serialize, Deserialize)]
struct ChangeLine {
    kind: ChangeKind,
    lease: u64,
    from_queue: bool,
    mode: Mode,
    lock_delay_ms: u64,
    period_ms: u64,
    tick_unix_ms: Option<u64>,
    /// Files of releases before 0.2.0 lack it.
    #[serde(default)]
    retry_failed: bool,
    set: Option<RecordedSet>,
    /// Files of release 0.1.0 lack it.
    #[serde(default)]
    program: String,
}

impl ApplyLog {
    /// Opens a file, or creates it. New lines are appended.
    ///
    /// # Errors
    ///
    /// Errors of the file system.
    pub fn append_to(path: impl AsRef<Path>) -> io::Result<Self> {
        let mut file = OpenOptions::new().create(true).append(true).open(path)?;
        // The last line may be incomplete, if the process was killed.
        file.write_all(format!("\n{}\n", serde_json::to_string(&LogLine::ProcessStarted)?).as_bytes())?;
        Ok(Self(file))
    }

    /// Lets the agent of this builder write to the file.
    pub fn record(self, builder: AgentBuilder) -> AgentBuilder {
        builder.apply_listener(Arc::new(ApplyLogWriter(Mutex::new(WriterState {
            file: Some(self.0),
            options: LeaseOptions::default(),
        }))))
    }
}

struct ApplyLogWriter(Mutex<WriterState>);

struct WriterState {
    /// `None` after an error.
    file: Option<File>,
    options: LeaseOptions,
}

impl ApplyLogWriter {
    fn write(&self, line: impl FnOnce(&mut LeaseOptions) -> LogLine) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let WriterState { file: Some(file), options } = &mut *state else { return };
        let text = serde_json::to_string(&line(options)).map_err(io::Error::from);
        // With a single call, the line is written completely or not at all, except in a crash.
        if let Err(error) = text.and_then(|text| file.write_all(format!("{text}\n").as_bytes())) {
            tracing::error!(%error, "can't write the apply log, and stop");
            state.file = None;
        }
    }
}

impl raft::ApplyListener for ApplyLogWriter {
    fn on_apply(&self, index: u64, term: u64, wall_unix_ms: u64, events: &[Event], table: &LeaseTable) {
        let at_ns = SystemClock.now().as_nanos();
        self.write(|options| {
            let to_line = |changed: LoggedChange| ChangeLine {
                kind: changed.change.kind,
                lease: digest(&changed.lease_id),
                from_queue: changed.from_queue,
                mode: changed.mode,
                lock_delay_ms: floor_ms(changed.lock_delay),
                period_ms: floor_ms(changed.period),
                tick_unix_ms: changed.tick_unix_ms,
                retry_failed: changed.retry_failed,
                set: changed.set,
                program: changed.program,
            };
            LogLine::Applied {
                at_ns,
                index,
                term,
                wall_unix_ms,
                digest: texts(events).1,
                table: table_digest(index, table),
                version: table.version(),
                swept_at: table.swept_at(),
                changes: options
                    .changes(index, wall_unix_ms, events, table)
                    .into_iter()
                    .map(to_line)
                    .collect(),
            }
        });
    }

    fn on_membership_change(&self, _: u64, _: u64, _: &[BTreeSet<NodeId>], _: &BTreeMap<NodeId, String>) {}

    fn on_snapshot(&self, index: u64, table: &LeaseTable) {
        let at_ns = SystemClock.now().as_nanos();
        self.write(|options| {
            options.add_all(table);
            LogLine::Replaced { at_ns, index, table: digest(&table.snapshot().to_bytes()) }
        });
    }
}

/// The lines of a file. An incomplete line must be the last one of its process.
fn lines(path: &Path) -> io::Result<Vec<LogLine>> {
    let text = std::fs::read_to_string(path)?;
    let mut texts = text.lines().enumerate().filter(|(_, text)| !text.is_empty()).peekable();
    let mut lines = Vec::new();
    while let Some((at, text)) = texts.next() {
        match serde_json::from_str(text) {
            Ok(line) => lines.push(line),
            Err(error) => {
                let next = texts.peek().map(|(_, next)| serde_json::from_str(next));
                if !matches!(next, None | Some(Ok(LogLine::ProcessStarted))) {
                    let text = format!("{}, line {}: {error}", path.display(), at + 1);
                    return Err(io::Error::new(io::ErrorKind::InvalidData, text));
                }
            }
        }
    }
    Ok(lines)
}

impl History {
    /// Reads what agents applied, one file for each agent. Times are those of the machine's clock. The caller adds the
    /// calls and tenures of the clients, and the changes that watchers received. Leases are identified by their tokens,
    /// as in [`Call::granted`](super::history::Call::granted) and
    /// [`Tenure::observed`](super::history::Tenure::observed).
    ///
    /// # Errors
    ///
    /// Errors of the file system, and [`InvalidData`](io::ErrorKind::InvalidData) if a file is not an apply log. An
    /// incomplete last line is ignored.
    pub fn from_apply_logs(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> io::Result<Self> {
        let mut history = Self { keeps_drift_bound: true, ..Self::default() };
        for (agent, path) in paths.into_iter().enumerate() {
            history.agents = agent + 1;
            let mut incarnation = 0;
            for line in lines(path.as_ref())? {
                let (at, index, entry, wall_unix_ms, table, logged) = match line {
                    LogLine::ProcessStarted => {
                        incarnation += 1;
                        continue;
                    }
                    LogLine::Replaced { at_ns, index, table } => (at_ns, index, None, 0, Some(table), None),
                    LogLine::Applied {
                        at_ns,
                        index,
                        term,
                        wall_unix_ms,
                        digest,
                        table,
                        changes,
                        version,
                        swept_at,
                    } => (
                        at_ns,
                        index,
                        Some((term, digest)),
                        wall_unix_ms,
                        table,
                        Some((changes, version, swept_at)),
                    ),
                };
                let at = Duration::from_nanos(at);
                history.applied.push(AppliedEntry { at, agent, incarnation, index, entry, table });
                history.applied_by(index, at);
                if let (Some((term, digest)), Some((changes, version, swept_at))) = (entry, logged) {
                    let to_change = |line: ChangeLine| line.into_change(index, wall_unix_ms);
                    let changes = || changes.into_iter().map(to_change).collect();
                    let logged = || LoggedEntry {
                        term,
                        at,
                        wall_unix_ms,
                        digest,
                        changes: changes(),
                        version,
                        swept_at,
                    };
                    history.log.entry(index).or_insert_with(logged);
                }
            }
        }
        history.identify_leases_by_token();
        Ok(history)
    }

    /// The first gap in the log. There is one if no agent logged an entry, because it was in a snapshot for all of
    /// them. Then the rules about the log can't be checked.
    #[must_use]
    pub fn missing_entry(&self) -> Option<u64> {
        let (first, last) = (*self.log.first_key_value()?.0, *self.log.last_key_value()?.0);
        (first..=last).find(|index| !self.log.contains_key(index))
    }

    fn identify_leases_by_token(&mut self) {
        let granted = self.changes().filter_map(|(_, _, changed)| match &changed.change.kind {
            ChangeKind::Granted { token, .. } => Some((changed.lease_id, *token)),
            _ => None,
        });
        let tokens: BTreeMap<LeaseId, _> = granted.collect();
        for changed in self.log.values_mut().flat_map(|entry| &mut entry.changes) {
            if let Some(token) = tokens.get(&changed.lease_id) {
                changed.lease_id = LeaseId::from_bits(token.get().into());
            }
        }
    }
}

impl ChangeLine {
    fn into_change(self, index: u64, wall_unix_ms: u64) -> LoggedChange {
        // Greater than all tokens, so that it can't be confused with one.
        let lease_id = LeaseId::from_bits(u128::from(self.lease) << 64);
        LoggedChange {
            change: Change { index, time: time_of(wall_unix_ms), kind: self.kind, set: None, cause: None },
            lease_id,
            from_queue: self.from_queue,
            mode: self.mode,
            lock_delay: Duration::from_millis(self.lock_delay_ms),
            period: Duration::from_millis(self.period_ms),
            tick_unix_ms: self.tick_unix_ms,
            retry_failed: self.retry_failed,
            set: self.set,
            program: self.program,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{Agent, chaos::check, transport::InProcessNetwork};

    /// Runs an agent twice, each time with a holder and a waiter. Returns the file.
    async fn write_log(folder: &Path) -> std::path::PathBuf {
        let path = folder.join("apply-log");
        for _ in 0..2 {
            let builder =
                Agent::builder("one").listen("one:7101").founders(["one:7101"]).ttl(Duration::from_secs(2));
            let builder = builder.network(&InProcessNetwork::new(1)).data_dir(folder.join("data"));
            let agent = ApplyLog::append_to(&path).unwrap().record(builder).start().await.unwrap();
            let lease = agent.acquire("x").await.unwrap();
            let mut waiting = Box::pin(agent.lease("x").acquire());
            assert!(futures_util::poll!(&mut waiting).is_pending());
            lease.release().await.unwrap();
            waiting.await.unwrap().release().await.unwrap();
            agent.shutdown().await;
        }
        path
    }

    fn violated_rules(history: &History) -> Vec<&'static str> {
        let mut rules: Vec<_> = check::all(history).iter().map(|violation| violation.rule).collect();
        rules.dedup();
        rules
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_log_of_a_real_agent_is_checked() {
        let folder = tempfile::tempdir().unwrap();
        let path = write_log(folder.path()).await;
        let history = History::from_apply_logs([&path]).unwrap();
        assert_eq!((violated_rules(&history), history.missing_entry()), (vec![], None));
        let incarnations: Vec<u32> = history.applied.iter().map(|applied| applied.incarnation).collect();
        assert!(incarnations.contains(&1) && incarnations.contains(&2), "{incarnations:?}");
        let grants = |(_, _, changed): &(u64, Duration, &LoggedChange)| {
            matches!(&changed.change.kind, ChangeKind::Granted { token, .. }
                if changed.lease_id == LeaseId::from_bits(token.get().into()))
        };
        assert_eq!(history.changes().filter(grants).count(), 4);

        // An agent that computed a different change from the same entry.
        let text = fs::read_to_string(&path).unwrap();
        let other = folder.path().join("other");
        fs::write(&other, text.replacen("\"from_queue\":true", "\"from_queue\":false", 1)).unwrap();
        assert_eq!(
            violated_rules(&History::from_apply_logs([&other]).unwrap()),
            [] as [&str; 0],
            "no rule checks this"
        );
        // An entry of the last process. No other process applied it again.
        let grant = text.lines().rfind(|line| line.contains("Granted")).unwrap();
        fs::write(&other, text.replace(&format!("{grant}\n"), "")).unwrap();
        let history = History::from_apply_logs([&other]).unwrap();
        assert!(history.missing_entry().is_some());
        fs::write(&other, text.replacen("\"digest\":", "\"digest\":1", 1)).unwrap();
        assert_eq!(violated_rules(&History::from_apply_logs([&path, &other]).unwrap()), ["L8"]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_incomplete_line_is_ignored_and_an_invalid_one_is_an_error() {
        let folder = tempfile::tempdir().unwrap();
        let path = write_log(folder.path()).await;
        let text = fs::read_to_string(&path).unwrap();
        let whole = History::from_apply_logs([&path]).unwrap();
        fs::write(&path, format!("{text}{{\"Applied\":{{\"at_ns\":7")).unwrap();
        assert_eq!(History::from_apply_logs([&path]).unwrap().log, whole.log);
        drop(ApplyLog::append_to(&path).unwrap());
        assert_eq!(
            History::from_apply_logs([&path]).unwrap().log,
            whole.log,
            "another process appends to it"
        );
        fs::write(&path, format!("what is this?\n{}", text.trim_start().split_once('\n').unwrap().1))
            .unwrap();
        let error = History::from_apply_logs([&path]).unwrap_err();
        assert!(error.to_string().contains("apply-log, line 1: "), "{error}");
    }
}
