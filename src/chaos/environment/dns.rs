//! The simulated DNS name of all agents, with answers that are old, partial, or missing.
//!
//! Each query gets an answer of its own, so two agents disagree, and one agent's answers go back and forth. Unless the
//! conditions say otherwise, an answer keeps the assumption of discovery. It lists every running agent that has a cluster,
//! and, if it lists the asker, every running agent that was started before the asker. Without the second part, two groups of
//! new agents could each see only itself.

use std::{collections::BTreeSet, io, time::Duration};

use super::disk::SimDisk;
use crate::chaos::executor::{Probability, Rng, RngStream};

/// The name that lists all agents.
pub(super) const DNS_NAME: &str = "agents:7101";
/// The name of the agents of a second fleet. The first name doesn't list them.
pub(super) const SECOND_DNS_NAME: &str = "others:7101";
/// A name that lists exactly the agents of the first fleet that have a process and may vote, at once and without faults.
pub(super) const RUNNING_NAME: &str = "running:7101";
/// The time that an answer takes.
const ANSWER_TIME: (Duration, Duration) = (Duration::from_micros(100), Duration::from_millis(5));
/// A query that fails takes up to this long.
const TIMEOUT: Duration = Duration::from_secs(5);

/// How well the DNS name of the agents answers. Shares are from 0 to 1. By default, each answer lists exactly the agents that
/// have a process.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DnsConditions {
    /// Each answer has a random age up to this. So it lacks new agents, and lists some that have ended.
    pub age_max: Duration,
    /// The share of the agents that an answer leaves out.
    pub omission: f64,
    /// The share of queries that fail, at once or after some seconds.
    pub failure: f64,
    /// Whether age and omission hit all agents. That breaks the assumption of discovery. Otherwise they spare running agents
    /// that have a cluster, or that were started before the one that asks.
    pub hides_members: bool,
    /// Agents that no answer lists. That breaks the assumption of discovery, too.
    pub hidden: Vec<usize>,
}

/// A process, and when it ran.
struct Record {
    name: &'static str,
    agent: usize,
    address: String,
    disk: SimDisk,
    may_vote: bool,
    from: Duration,
    until: Option<Duration>,
}

/// See the module's documentation.
pub(super) struct Dns {
    rng: Rng,
    conditions: DnsConditions,
    /// Each query takes this much longer.
    pub(super) delay: Duration,
    /// The most addresses in an answer. That breaks the assumption of discovery, but many answers make up for it.
    pub(super) answer_max: Option<usize>,
    second_fleet: Vec<usize>,
    /// Addresses of the second fleet that the first name lists.
    stale: Vec<String>,
    /// In the order of their starts.
    records: Vec<Record>,
}

impl Dns {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            rng: Rng::of(seed, RngStream::Dns),
            conditions: DnsConditions::default(),
            delay: Duration::ZERO,
            answer_max: None,
            second_fleet: Vec::new(),
            stale: Vec::new(),
            records: Vec::new(),
        }
    }

    pub(super) fn set_conditions(&mut self, conditions: DnsConditions) {
        self.conditions = conditions;
    }

    pub(super) fn set_second_fleet(&mut self, agents: Vec<usize>, stale: Vec<String>) {
        (self.second_fleet, self.stale) = (agents, stale);
    }

    /// The name of the agent's fleet.
    pub(super) fn name_of(&self, agent: usize) -> &'static str {
        if self.second_fleet.contains(&agent) { SECOND_DNS_NAME } else { DNS_NAME }
    }

    /// The process of an agent was started.
    pub(super) fn add(
        &mut self,
        agent: usize,
        address: String,
        disk: SimDisk,
        may_vote: bool,
        now: Duration,
    ) {
        self.records.push(Record {
            name: self.name_of(agent),
            agent,
            address,
            disk,
            may_vote,
            from: now,
            until: None,
        });
    }

    /// The process of an agent has ended.
    pub(super) fn remove(&mut self, agent: usize, now: Duration) {
        if let Some(record) = self.records.iter_mut().rfind(|record| record.agent == agent) {
            record.until.get_or_insert(now);
        }
    }

    /// The answer for [`RUNNING_NAME`].
    pub(super) fn running(&self) -> Vec<String> {
        let running = self
            .records
            .iter()
            .filter(|record| record.name == DNS_NAME && record.may_vote && record.until.is_none());
        running.map(|record| record.address.clone()).collect()
    }

    /// How long the next query takes, and whether it fails.
    pub(super) fn fate_of_query(&mut self) -> (Duration, bool) {
        let fails = self.rng.happens(Probability::of(self.conditions.failure));
        let is_slow = fails && self.rng.below(2) == 0;
        (self.delay + self.span(ANSWER_TIME.0, if is_slow { TIMEOUT } else { ANSWER_TIME.1 }), fails)
    }

    fn span(&mut self, least: Duration, most: Duration) -> Duration {
        let nanos = |span: Duration| u64::try_from(span.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(self.rng.between(nanos(least), nanos(most)))
    }

    /// The answer for a process on the machine of this agent, in a random order.
    pub(super) fn answer(&mut self, name: &str, asker: usize, now: Duration) -> io::Result<Vec<String>> {
        let at = now.saturating_sub(self.span(Duration::ZERO, self.conditions.age_max));
        let Self { rng, conditions, records, stale, answer_max, .. } = self;
        let records = || records.iter().filter(|record| record.name == name);
        let omission = Probability::of(conditions.omission);
        let mut listed: BTreeSet<&String> = records()
            .filter(|record| record.from <= at && record.until.is_none_or(|until| at < until))
            .filter(|_| !rng.happens(omission))
            .map(|record| &record.address)
            .collect();
        let running: Vec<&Record> = records().filter(|record| record.until.is_none()).collect();
        if !conditions.hides_members && !listed.is_empty() {
            let members = running.iter().filter(|record| record.disk.cluster().is_some());
            listed.extend(members.map(|record| &record.address));
            let own = running.iter().position(|own| own.agent == asker && listed.contains(&own.address));
            listed.extend(running.iter().take(own.unwrap_or(0)).map(|record| &record.address));
        }
        for record in running.iter().filter(|record| conditions.hidden.contains(&record.agent)) {
            listed.remove(&record.address);
        }
        listed.extend(stale.iter().filter(|_| name == DNS_NAME));
        let mut answer: Vec<String> = listed.into_iter().cloned().collect();
        for last in 1..answer.len() {
            answer.swap(last, rng.below(last as u64 + 1) as usize);
        }
        answer.truncate(answer_max.unwrap_or(usize::MAX));
        if answer.is_empty() {
            return Err(io::Error::new(io::ErrorKind::NotFound, "the name has no addresses"));
        }
        Ok(answer)
    }
}
