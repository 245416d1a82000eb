//! Logs what a starting agent is waiting for, and why the other agents don't help.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use crate::{
    config::timers::WAIT_REPEAT_INTERVAL,
    error::THE_LAN,
    raft::JournalSummary,
    runtime::{LogLimit, clock::Clock, lock},
    types::{Diagnose, Diagnostic, Moment, text, user},
};

/// A shorter wait is not logged, because agents often start one after the other.
const QUIET_TIME: Duration = Duration::from_secs(5);
/// An ordinary wait that lasts this long is a warning, because many programs log nothing below that level. A healthy start may wait
/// for a DNS cache, which repeats an old answer for 30 s.
const ORDINARY_TIME: Duration = Duration::from_secs(35);
/// No step of a healthy start takes this long, so a wait that does is evidence for its [suspicion](Advice::suspicion).
const SUSPICION_TIME: Duration = Duration::from_secs(10);

/// The longest description in a [summary](ProgressLog::summary).
const SUMMARY_CHARS_MAX: usize = 640;

/// What an agent waits for, why, and what an operator can do. `forming/advice.rs` has the words.
pub(crate) struct Advice {
    pub(crate) what: Diagnostic,
    /// Agents that are needed, and why each of them doesn't help. A reason may have a remedy.
    hosts: BTreeMap<String, Diagnostic>,
    /// It counts if none of the hosts has a particular one.
    remedy: Diagnostic,
    kind: WaitKind,
    /// The remedy for a rare cause, which replaces the usual one if the wait lasts.
    suspicion: Option<&'static str>,
}

#[derive(PartialEq)]
enum WaitKind {
    /// A healthy start has it only for a moment.
    Unusual,
    /// A healthy start can have it.
    Ordinary,
    /// The same, and a leader is heard, so the voters are not its cause.
    WithLeader,
    /// The settings decide its length, so a long wait is healthy, too.
    Timed,
}

impl Advice {
    pub(crate) fn new(what: impl Diagnose, remedy: impl Diagnose) -> Self {
        Self {
            what: what.diagnostic(),
            hosts: BTreeMap::new(),
            remedy: remedy.diagnostic(),
            kind: WaitKind::Unusual,
            suspicion: None,
        }
    }

    /// A wait that needs no operator.
    pub(crate) fn passing(what: impl Diagnose) -> Self {
        Self::new(what, "this ends by itself").ordinary()
    }

    pub(crate) fn with_hosts(self, hosts: BTreeMap<String, Diagnostic>) -> Self {
        Self { hosts, ..self }
    }

    pub(crate) fn timed(self) -> Self {
        Self { kind: WaitKind::Timed, ..self }
    }

    pub(crate) fn ordinary(self) -> Self {
        Self { kind: WaitKind::Ordinary, ..self }
    }

    pub(crate) fn with_leader(self) -> Self {
        Self { kind: WaitKind::WithLeader, ..self }
    }

    pub(crate) fn with_suspicion(self, suspicion: Option<&'static str>) -> Self {
        Self { suspicion, ..self }
    }

    /// One detail for each reason, and one remedy.
    pub(super) fn describe(&self, has_lasted: Duration) -> Diagnostic {
        let mut by_reason: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        let mut particular = None;
        for (agent, Diagnostic { summary, remedy, .. }) in &self.hosts {
            by_reason.entry(summary.clone()).or_default().push(agent);
            // mDNS also finds nobody if the missing agents don't run.
            particular =
                particular.or(remedy.as_ref().filter(|_| self.kind != WaitKind::Unusual || agent != THE_LAN));
        }

        let mut described = self.what.clone();
        for (reason, agents) in by_reason {
            described = described.detail(user(agents.join(", ")).because(reason));
        }

        match (self.suspicion, particular) {
            (Some(suspicion), _) if has_lasted >= SUSPICION_TIME => described.help(suspicion),
            (_, Some(particular)) => described.help(particular),
            _ => described.help(&self.remedy),
        }
    }
}

/// See the module's documentation.
pub(crate) struct ProgressLog(Mutex<Progress>);

struct Progress {
    /// When the wait began, or was last logged.
    last: Moment,
    /// The agents and the remedy in the last line, and whether its wait was healthy.
    logged: Option<(Vec<String>, Option<String>, bool)>,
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
    fn note_brief_wait(&mut self, wait: &Advice, now: Moment) -> bool {
        let last_unusual = self.last_unusual.take();
        if wait.kind != WaitKind::Unusual {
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
            wait: Diagnostic::of("looking for the leader, or catching up with it"),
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

    /// Reports the present wait. Call it again and again: it logs a line after a few seconds, when other agents are missing, the
    /// remedy changes or the wait becomes a warning, and otherwise rarely.
    pub(crate) fn report(&self, clock: &dyn Clock, wait: &Advice) {
        let now = clock.now();
        let mut progress = lock(&self.0);
        // If the clock goes back, the lost time doesn't count.
        progress.last = progress.last.min(now);
        let is_same = progress.wait.summary == wait.what.summary && progress.suspicion == wait.suspicion;
        progress.since = if is_same { progress.since.min(now) } else { now };
        let has_lasted = now.since(progress.since);
        let mut described = wait.describe(has_lasted);
        if !progress.voters.is_empty() && matches!(wait.kind, WaitKind::Unusual | WaitKind::Ordinary) {
            let voters = progress.voters.join(", ");
            described =
                described.detail(text!["a majority of the last known voters must run: ", user(voters)]);
        }

        let usual_time = if wait.suspicion.is_some() { SUSPICION_TIME } else { ORDINARY_TIME };
        let is_healthy = match wait.kind {
            WaitKind::Unusual => false,
            WaitKind::Ordinary | WaitKind::WithLeader => has_lasted < usual_time,
            WaitKind::Timed => true,
        };

        let remedy = described.remedy.clone();
        let line = Some((wait.hosts.keys().cloned().collect(), remedy, is_healthy));
        let interval = if progress.logged == line { WAIT_REPEAT_INTERVAL } else { QUIET_TIME };
        let is_brief = progress.note_brief_wait(wait, now);
        if now.since(progress.last) >= interval && !is_brief {
            progress.last = now;
            progress.logged = line;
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
        progress.wait = Diagnostic::of(wait);
        progress.last_unusual = None;
    }

    /// Describes the present wait of the agent, and what an operator can do.
    pub(crate) fn description(&self) -> String {
        lock(&self.0).wait.to_string()
    }

    /// The same for a refusal, whose length is limited: the remedy stays whole.
    pub(crate) fn summary(&self) -> String {
        let mut wait = lock(&self.0).wait.clone();
        let mut length = wait.summary.chars().count();
        let all = wait.details.len();
        wait.details.retain(|detail| {
            length += detail.chars().count();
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

    #[test]
    fn remedy_of_a_failure_replaces_the_general_one() {
        let describe = |other: &str, reason| {
            let hosts = [("a".to_owned(), text!["no connection"]), (other.to_owned(), reason)];
            Advice::new("waiting", "start them").with_hosts(hosts.into()).describe(Duration::ZERO).to_string()
        };
        assert_eq!(describe("b", text!["no connection"]), "waiting | a, b: no connection; start them");
        assert_eq!(
            describe("c", text!["another secret"].help("give all the same")),
            "waiting | c: another secret | a: no connection; give all the same"
        );
    }

    #[test]
    fn ordinary_wait_is_logged_again_as_soon_as_it_is_a_warning() {
        let clock = ManualClock::default();
        let log = ProgressLog::new(&clock);
        let is_healthy_in_log = |after| {
            clock.advance(after);
            log.report(&clock, &Advice::new("waiting", "start them").ordinary());
            lock(&log.0).logged.as_ref().map(|(.., is_healthy)| *is_healthy)
        };

        assert_eq!(is_healthy_in_log(Duration::ZERO), None);
        assert_eq!(is_healthy_in_log(QUIET_TIME), Some(true));
        assert_eq!(is_healthy_in_log(ORDINARY_TIME - QUIET_TIME), Some(false));
    }

    #[test]
    fn suspicion_needs_the_same_wait_for_some_time() {
        let clock = ManualClock::default();
        let log = ProgressLog::new(&clock);
        let report = |what, suspicion| {
            log.report(&clock, &Advice::new(what, "wait").with_suspicion(suspicion));
            clock.advance(SUSPICION_TIME);
            log.description()
        };
        assert_eq!(report("one", Some("repair")), "one; wait");
        assert_eq!(report("other", None), "other; wait");
        assert_eq!(report("other", Some("repair")), "other; wait");
        assert_eq!(report("other", Some("repair")), "other; repair");
    }
}
