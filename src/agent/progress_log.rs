//! Logs what a starting agent is waiting for, and why the other agents don't help.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use crate::{raft::JournalSummary, runtime::clock::Clock, types::Moment};

/// A shorter wait is not logged, because agents often start one after the other.
const QUIET_TIME: Duration = Duration::from_secs(5);
/// When nothing changes, a wait is logged again after this time.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// The longest description in a [summary](ProgressLog::summary).
const SUMMARY_CHARS_MAX: usize = 640;

/// Agents that are needed, and why each of them doesn't help.
pub(crate) type Failures = BTreeMap<String, String>;

/// See the module's documentation.
pub(crate) struct ProgressLog(Mutex<Progress>);

struct Progress {
    /// When the wait began, or was last logged.
    last: Moment,
    /// The agents in the last line.
    logged: Option<Vec<String>>,
    /// The present wait.
    description: Option<String>,
    /// What an operator can do about it.
    remedy: Option<String>,
    /// The names of the voters in the data directory.
    voters: Vec<String>,
}

impl ProgressLog {
    pub(crate) fn new(clock: &dyn Clock) -> Self {
        Self(Mutex::new(Progress {
            last: clock.now(),
            logged: None,
            description: None,
            remedy: None,
            voters: Vec::new(),
        }))
    }

    /// Lets each report name the voters. An agent that restarts without a majority has no status that could list them.
    pub(crate) fn name_voters(&self, journal: &JournalSummary) {
        let voters = journal.voters.iter().filter_map(|node| journal.members.get(node));
        self.0.lock().unwrap_or_else(PoisonError::into_inner).voters =
            voters.map(|it| it.agent.clone()).collect();
    }

    /// Reports the present wait, and what an operator can do. Call it again and again: it logs a line after a few seconds,
    /// when other agents are missing, and otherwise rarely.
    pub(crate) fn report(&self, clock: &dyn Clock, wait: &str, remedy: &str, failures: &Failures) {
        let now = clock.now();
        let agents: Vec<String> = failures.keys().cloned().collect();
        let mut by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (agent, reason) in failures {
            by_reason.entry(reason).or_default().push(agent);
        }
        let reasons: Vec<String> =
            by_reason.iter().map(|(reason, agents)| format!("{}: {reason}", agents.join(", "))).collect();
        let mut progress = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let wait = match &progress.voters[..] {
            [] => wait.to_owned(),
            voters => format!("{wait}; a majority of the last known voters must run: {}", voters.join(", ")),
        };
        let interval = if progress.logged.as_ref() == Some(&agents) { REPEAT_INTERVAL } else { QUIET_TIME };
        // If the clock goes back, the lost time doesn't count.
        progress.last = progress.last.min(now);
        if now.since(progress.last) >= interval {
            (progress.last, progress.logged) = (now, Some(agents));
            if reasons.is_empty() {
                tracing::warn!("{wait}; {remedy}");
            } else {
                tracing::warn!(agents = ?reasons, "{wait}; {remedy}");
            }
        }
        progress.remedy = Some(remedy.to_owned());
        progress.description =
            Some(if reasons.is_empty() { wait } else { format!("{wait} ({})", reasons.join("; ")) });
    }

    /// Notes the present wait without logging it, because it is ordinary.
    pub(crate) fn note(&self, wait: String) {
        let mut progress = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        (progress.description, progress.remedy) = (Some(wait), None);
    }

    /// The [`description`](Self::description), and what an operator can do.
    pub(crate) fn description_with_remedy(&self) -> String {
        let remedy = self.0.lock().unwrap_or_else(PoisonError::into_inner).remedy.clone();
        remedy.map_or_else(|| self.description(), |remedy| format!("{}; {remedy}", self.description()))
    }

    /// The same for a refusal, whose length is limited: the remedy stays whole.
    pub(crate) fn summary(&self) -> String {
        let mut description = self.description();
        if let Some((end, _)) = description.char_indices().nth(SUMMARY_CHARS_MAX) {
            description.replace_range(end.., " …");
        }
        let remedy = self.0.lock().unwrap_or_else(PoisonError::into_inner).remedy.clone();
        remedy.into_iter().fold(description, |description, remedy| format!("{description}; {remedy}"))
    }

    /// Describes the present wait of the agent.
    pub(crate) fn description(&self) -> String {
        let progress = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        progress.description.clone().unwrap_or_else(|| "there is no leader".to_owned())
    }
}
