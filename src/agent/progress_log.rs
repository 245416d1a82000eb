//! Logs what a starting agent is waiting for, and why the other agents don't help.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use crate::{
    error::THE_LAN,
    raft::JournalSummary,
    runtime::{LogLimit, clock::Clock, lock},
    types::{Diagnostic, Moment, text, user},
};

/// A shorter wait is not logged, because agents often start one after the other.
const QUIET_TIME: Duration = Duration::from_secs(5);
/// When nothing changes, a wait is logged again after this time. From then on, an ordinary wait is a warning, too.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// No step of a healthy start takes this long, so a wait that does is evidence for its [suspicion](Wait::suspicion).
const SUSPICION_TIME: Duration = Duration::from_secs(10);

/// The longest description in a [summary](ProgressLog::summary).
const SUMMARY_CHARS_MAX: usize = 640;

/// Agents that are needed, and why each of them doesn't help. A reason may have a remedy.
pub(crate) type Failures = BTreeMap<String, String>;

/// Why an agent waits.
#[derive(Debug, PartialEq)]
pub(crate) struct Wait {
    pub(crate) what: String,
    /// It counts if none of the failures has a particular one.
    remedy: String,
    pub(crate) failures: Failures,
    /// Whether a healthy start can have this wait.
    is_ordinary: bool,
    /// Whether the settings decide its length, so that a long wait is healthy, too.
    is_timed: bool,
    /// The remedy for a rare cause, which replaces the usual one if the wait lasts.
    suspicion: Option<&'static str>,
}

impl Wait {
    pub(crate) fn new(what: impl Into<String>, remedy: impl Into<String>, failures: Failures) -> Self {
        Self {
            what: what.into(),
            remedy: remedy.into(),
            failures,
            is_ordinary: false,
            is_timed: false,
            suspicion: None,
        }
    }

    /// A wait that needs no operator.
    pub(crate) fn passing(what: impl Into<String>, failures: Failures) -> Self {
        Self::new(what, "this ends by itself", failures).ordinary()
    }

    /// A wait for agents that may just start later, or that a cache of DNS hides. It is ordinary, unless a failure has a remedy.
    pub(crate) fn for_starts(what: impl Into<String>, remedy: impl Into<String>, failures: Failures) -> Self {
        let is_ordinary = failures.values().all(|reason| Diagnostic::new(reason).remedy.is_none());
        Self { is_ordinary, ..Self::new(what, remedy, failures) }
    }

    /// The bootstrap wait of another agent's cluster.
    pub(crate) fn for_bootstrap(members: Failures) -> Self {
        let what = "a new cluster waits until the leases of an earlier one have ended";
        Self { is_timed: true, ..Self::passing(what, members) }
    }

    pub(crate) fn ordinary(self) -> Self {
        Self { is_ordinary: true, ..self }
    }

    pub(crate) fn with_suspicion(self, suspicion: Option<&'static str>) -> Self {
        Self { suspicion, ..self }
    }

    /// One detail for each reason, and one remedy.
    fn describe(&self, has_lasted: Duration) -> Diagnostic {
        let mut by_reason: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        let mut particular = None;
        for (agent, reason) in &self.failures {
            let Diagnostic { summary, remedy, .. } = Diagnostic::new(reason);
            by_reason.entry(summary.to_string()).or_default().push(agent);
            // mDNS also finds nobody if the missing agents don't run.
            particular = particular.or(remedy.filter(|_| self.is_ordinary || agent != THE_LAN));
        }

        let mut described = Diagnostic::unsplit(&self.what);
        for (reason, agents) in by_reason {
            described = described.detail(user(agents.join(", ")).because(Diagnostic::unsplit(reason)));
        }

        match (self.suspicion, particular) {
            (Some(suspicion), _) if has_lasted >= SUSPICION_TIME => described.with_remedy(suspicion),
            (_, Some(particular)) => described.help(particular),
            _ => described.with_remedy(&self.remedy),
        }
    }
}

/// See the module's documentation.
pub(crate) struct ProgressLog(Mutex<Progress>);

struct Progress {
    /// When the wait began, or was last logged.
    last: Moment,
    /// The agents and the remedy in the last line.
    logged: Option<(Vec<String>, Option<String>)>,
    /// The present wait.
    wait: Diagnostic,
    /// Its suspicion.
    suspicion: Option<&'static str>,
    /// Since when it is the same wait, with the same suspicion.
    since: Moment,
    /// The names of the voters in the data directory.
    voters: Vec<String>,
    /// The sum of the waits that were not ordinary.
    unusual_time: Duration,
    /// The time of the last report, unless its wait was ordinary.
    last_unusual: Option<Moment>,
    warnings: LogLimit,
}

impl Progress {
    /// Whether this is a wait of the kind that a healthy start has for a moment, between its long ordinary ones.
    fn note_brief_wait(&mut self, wait: &Wait, now: Moment) -> bool {
        let last_unusual = self.last_unusual.take();
        if wait.is_ordinary {
            return false;
        }

        self.unusual_time += now.since(last_unusual.unwrap_or(now));
        self.last_unusual = Some(now);
        self.unusual_time < QUIET_TIME
    }
}

impl ProgressLog {
    pub(crate) fn new(clock: &dyn Clock) -> Self {
        let now = clock.now();
        Self(Mutex::new(Progress {
            last: now,
            logged: None,
            wait: Diagnostic::of("there is no leader"),
            suspicion: None,
            since: now,
            voters: Vec::new(),
            unusual_time: Duration::ZERO,
            last_unusual: Some(now),
            warnings: LogLimit::new(),
        }))
    }

    /// Lets each report name the voters. An agent that restarts without a majority has no status that could list them.
    pub(crate) fn name_voters(&self, journal: &JournalSummary) {
        let voters = journal.voters.iter().filter_map(|node| journal.members.get(node));
        lock(&self.0).voters = voters.map(|it| it.agent.clone()).collect();
    }

    /// Reports the present wait. Call it again and again: it logs a line after a few seconds, when other agents are missing or the
    /// remedy changes, and otherwise rarely.
    pub(crate) fn report(&self, clock: &dyn Clock, wait: &Wait) {
        let now = clock.now();
        let mut progress = lock(&self.0);
        // If the clock goes back, the lost time doesn't count.
        progress.last = progress.last.min(now);
        let is_same = progress.wait.summary.to_string() == wait.what && progress.suspicion == wait.suspicion;
        progress.since = if is_same { progress.since.min(now) } else { now };
        let has_lasted = now.since(progress.since);
        let mut described = wait.describe(has_lasted);
        if !progress.voters.is_empty() {
            let voters = progress.voters.join(", ");
            described =
                described.detail(text!["a majority of the last known voters must run: ", user(voters)]);
        }
        let line = Some((
            wait.failures.keys().cloned().collect(),
            described.remedy.as_ref().map(ToString::to_string),
        ));
        let interval = if progress.logged == line { REPEAT_INTERVAL } else { QUIET_TIME };
        let is_brief = progress.note_brief_wait(wait, now);
        if now.since(progress.last) >= interval && !is_brief {
            progress.last = now;
            progress.logged = line;
            let usual_time = if wait.suspicion.is_some() { SUSPICION_TIME } else { REPEAT_INTERVAL };
            let is_healthy = wait.is_timed || wait.is_ordinary && has_lasted < usual_time;
            if is_healthy || progress.warnings.admit(now).is_none() {
                tracing::info!("{described}");
            } else {
                tracing::warn!("{described}");
            }
        }
        progress.wait = described;
        progress.suspicion = wait.suspicion;
    }

    /// Notes the present wait without logging it, because it is ordinary.
    pub(crate) fn note(&self, wait: String) {
        let mut progress = lock(&self.0);
        progress.wait = Diagnostic::new(wait);
        progress.last_unusual = None;
    }

    /// Describes the present wait of the agent, and what an operator can do.
    pub(crate) fn description(&self) -> String {
        lock(&self.0).wait.to_string()
    }

    /// The same for a refusal, whose length is limited: the remedy stays whole.
    pub(crate) fn summary(&self) -> String {
        let mut wait = lock(&self.0).wait.clone();
        let mut length = wait.summary.to_string().chars().count();
        let all = wait.details.len();
        wait.details.retain(|detail| {
            length += detail.to_string().chars().count();
            length <= SUMMARY_CHARS_MAX
        });
        if wait.details.len() < all {
            wait = wait.detail("…");
        }
        wait.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::clock::ManualClock;

    fn failures(reasons: &[(&str, &str)]) -> Failures {
        reasons.iter().map(|(agent, reason)| ((*agent).to_owned(), (*reason).to_owned())).collect()
    }

    #[test]
    fn remedy_of_a_failure_replaces_the_general_one() {
        let silent = [("a", "no connection"), ("b", "no connection")];
        let describe =
            |reasons| Wait::new("waiting", "start them", failures(reasons)).describe(Duration::ZERO);
        assert_eq!(describe(&silent).to_string(), "waiting | a, b: no connection; start them");
        let other_secret = [silent[0], ("c", "another secret; give all the same")];
        assert_eq!(
            describe(&other_secret).to_string(),
            "waiting | c: another secret | a: no connection; give all the same"
        );
    }

    #[test]
    fn suspicion_needs_the_same_wait_for_some_time() {
        let clock = ManualClock::default();
        let log = ProgressLog::new(&clock);
        let report = |what, suspicion| {
            log.report(&clock, &Wait::new(what, "wait", Failures::new()).with_suspicion(suspicion));
            clock.advance(SUSPICION_TIME);
            log.description()
        };
        assert_eq!(report("one", Some("repair")), "one; wait");
        assert_eq!(report("other", None), "other; wait");
        assert_eq!(report("other", Some("repair")), "other; wait");
        assert_eq!(report("other", Some("repair")), "other; repair");
    }
}
