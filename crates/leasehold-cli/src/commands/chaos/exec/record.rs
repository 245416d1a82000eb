//! What has happened in a run: phases, faults, leaders, leases and output. Times count from the start of the run.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    time::Duration,
};

use leasehold::leases::SetInfo;

use super::{
    names::Names,
    tenures::{End, Tenure, Tenures},
};
use crate::{
    commands::chaos::harness::{
        self,
        fault::{Fault, Kind, Role},
        hosts::replica_name,
        injector::Targets,
    },
    output::set_suffix,
};

/// Of each command, the last lines are kept.
const LINES_MAX: usize = 20_000;
/// A lease that isn't renewed expires within its ttl and this time, if the leader stays.
const EXPIRY_MARGIN: Duration = Duration::from_secs(2);
/// The end of the name on which the library holds a lease for each worker of a shard group.
const WORKER_PRESENCE: &str = "/shards/workers";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RowKind {
    Phase,
    Fault,
    Lease,
    Note,
    Output,
}

/// A line of the timeline.
#[derive(Debug, Clone)]
pub(super) struct Row {
    pub(super) at: Duration,
    pub(super) kind: RowKind,
    pub(super) source: String,
    pub(super) text: String,
}

pub(super) struct InjectedFault {
    pub(super) fault: Fault,
    pub(super) from: Duration,
    /// The lease that it was aimed at, or else one that it has hit.
    pub(super) held: Option<String>,
    /// Whether a request has reached the service at its end, when the next holder had begun to use the service.
    pub(super) has_late_request: bool,
}

impl InjectedFault {
    pub(super) fn until(&self) -> Duration {
        self.from + self.fault.length
    }

    pub(super) fn row(&self) -> Row {
        let held = self.held.as_ref().map(|name| format!("; it holds {name}")).unwrap_or_default();
        let (source, text) = (replica_name(self.fault.host), format!("{}{held}", self.fault));
        Row { at: self.from, kind: RowKind::Fault, source, text }
    }
}

pub(super) struct Leadership {
    pub(super) host: usize,
    cluster: String,
    term: u64,
    pub(super) from: Duration,
    /// When it was last seen with a majority.
    pub(super) until: Duration,
}

#[derive(Default)]
pub(super) struct Output {
    pub(super) lines: VecDeque<(Duration, String)>,
    pub(super) dropped: u64,
}

#[derive(Default)]
pub(super) struct Record {
    origin: Duration,
    pub(super) now: Duration,
    /// For each replica; `None` until its agent is a member.
    pub(super) agent_names: Vec<Option<String>>,
    pub(super) tenures: Tenures,
    pub(super) names: Names,
    /// Each text once.
    pub(super) warnings: Vec<String>,
    /// How often a program has ended by itself, and was started again.
    pub(super) restarts: u64,
    pub(super) faults: Vec<InjectedFault>,
    pub(super) leaders: Vec<Leadership>,
    /// Phases, repairs, starts and the like.
    pub(super) notes: Vec<Row>,
    /// By the name of the command.
    pub(super) output: BTreeMap<String, Output>,
    /// The leases of holders on unknown replicas that have expired in a fault.
    hits_without_host: u64,
}

impl Record {
    pub(super) fn new(replicas: usize) -> Self {
        Self { origin: harness::now(), agent_names: vec![None; replicas], ..Self::default() }
    }

    pub(super) fn read_clock(&mut self) {
        self.now = harness::now().saturating_sub(self.origin);
    }

    pub(super) fn add_note(&mut self, kind: RowKind, source: &str, text: String) {
        self.notes.push(Row { at: self.now, kind, source: source.to_owned(), text });
    }

    pub(super) fn add_lines(&mut self, source: &str, lines: Vec<String>) {
        let output = self.output.entry(source.to_owned()).or_default();
        output.lines.extend(lines.into_iter().map(|line| (self.now, line)));
        let excess = output.lines.len().saturating_sub(LINES_MAX);
        output.lines.drain(..excess);
        output.dropped += excess as u64;
    }

    pub(super) fn add_fault(&mut self, fault: Fault) -> Row {
        let is_hit = |tenure: &&Tenure| tenure.host.is_some_and(|host| fault.hits(host, Role::Program));

        // The order is that in which the host was chosen. The peers of a partition are hit only by chance.
        let ignored = match fault.kind {
            Kind::LateRequest { .. } => self.names.spread(self.tenures.open(), self.now),
            _ => BTreeSet::new(),
        };
        let aim = self.tenures.open().filter(is_hit).min_by_key(|tenure| {
            let is_ignored = self.names.of_lease(tenure.token).all(|name| ignored.contains(name));
            (
                !self.names.can_move(tenure.token),
                tenure.host != Some(fault.host),
                is_ignored,
                self.names.rank(tenure.token),
            )
        });
        let held = aim.map(|tenure| tenure.name.clone());
        if let Some(tenure) = aim {
            self.names.add_aim(tenure.token);
        }

        self.tenures.open().filter(is_hit).for_each(|tenure| self.names.add_hit(tenure.token));
        let fault = InjectedFault { fault, from: self.now, held, has_late_request: false };
        let row = fault.row();
        self.faults.push(fault);
        row
    }

    /// The longest ttl up to `limit` among the leases that are still held although a fault has hit their holder.
    pub(super) fn hit_ttl(&self, limit: Duration) -> Option<Duration> {
        let hit = self.tenures.open().filter(|tenure| self.names.is_hit(tenure.token));
        hit.map(|tenure| tenure.ttl).filter(|ttl| *ttl <= limit).max()
    }

    /// An agent says that it leads, and has a majority.
    pub(super) fn add_leader(&mut self, host: usize, cluster: &str, term: u64) {
        let now = self.now;
        match self.leaders.last_mut() {
            Some(last) if last.cluster != cluster => {
                for token in self.tenures.open().map(|tenure| tenure.token).collect::<Vec<_>>() {
                    self.add_end(token, End::Other("lost with its cluster".to_owned()));
                }
            }
            Some(last) if last.term > term => return,
            Some(last) if last.term == term => {
                last.until = now;
                return;
            }
            _ => {}
        }
        self.leaders.push(Leadership { host, cluster: cluster.to_owned(), term, from: now, until: now });
        self.add_note(RowKind::Note, &replica_name(host), format!("leads the cluster, in term {term}"));
    }

    /// A set has one call for each of its names.
    pub(super) fn add_grant(
        &mut self,
        token: u64,
        (name, set): (&str, Option<&SetInfo>),
        holder: &str,
        ttl: Duration,
        index: u64,
    ) {
        // No work of the program depends on it, so it must count neither as a target nor as progress.
        if set.is_none() && name.ends_with(WORKER_PRESENCE) {
            return;
        }

        self.tenures.grant(Tenure {
            token,
            name: format!("{name:?}{}", set_suffix(set)),
            holder: holder.to_owned(),
            host: self.host_of(holder),
            ttl,
            index,
            from: self.now,
            end: None,
        });
        if let Some(tenure) = self.tenures.held(token) {
            self.names.grant(name, tenure);
        }
    }

    pub(super) fn add_end(&mut self, token: u64, end: End) {
        let Some(tenure) = self.tenures.end(token, self.now, end) else { return };
        let could_be_the_cause = |fault: &InjectedFault| {
            fault.fault.hits(fault.fault.host, Role::Program) && fault.until() + tenure.ttl >= self.now
        };
        if tenure.host.is_none() && tenure.has_expired() && self.faults.iter().any(could_be_the_cause) {
            self.hits_without_host += 1;
            self.names.add_hit(token);
        }
        let stops_holder = |injected: &InjectedFault| {
            injected.fault.kind == Kind::Stop
                && injected.from >= tenure.from
                && tenure.host.is_some_and(|host| injected.fault.hits(host, Role::Program))
        };
        let is_lost = tenure.has_expired() || self.faults.iter().any(stops_holder);
        self.names.end(tenure, is_lost.then_some(self.now));
    }

    /// The only replica whose agent has this name, or else the one whose name it contains, as the default name of a client does.
    fn host_of(&self, holder: &str) -> Option<usize> {
        let hosts = 0..self.agent_names.len();
        let mut agents = hosts.clone().filter(|&host| self.agent_names[host].as_deref() == Some(holder));
        match (agents.next(), agents.next()) {
            (Some(host), None) => Some(host),
            _ => hosts.into_iter().find(|&host| holder.contains(&replica_name(host))),
        }
    }

    /// The holders are those of the leases whose turn it is, among the replicas without a severe fault.
    pub(super) fn targets(&self) -> Targets {
        let active: Vec<_> = self.faults.iter().filter(|injected| injected.until() > self.now).collect();
        let has_movable = self.movable().next().is_some();
        let mut by_rank: BTreeMap<_, BTreeSet<usize>> = BTreeMap::new();
        for tenure in self.tenures.open() {
            if let Some(host) = tenure.host
                && (!has_movable || self.names.can_move(tenure.token))
                && !active.iter().any(|injected| injected.fault.hits(host, Role::Program))
            {
                by_rank.entry(self.names.rank(tenure.token)).or_default().insert(host);
            }
        }

        let holders = by_rank.into_values().next().unwrap_or_default();
        Targets {
            holders: holders.into_iter().collect(),
            leader: self.leaders.last().map(|leader| leader.host),
        }
    }

    fn movable(&self) -> impl Iterator<Item = &Tenure> {
        self.tenures.open().filter(|tenure| self.names.can_move(tenure.token))
    }

    /// The replica of a holder, or all replicas if it is unknown.
    fn possible_hosts(&self, host: Option<usize>) -> Range<usize> {
        host.map_or(0..self.agent_names.len(), |host| host..host + 1)
    }

    /// The replicas whose writes can become late, without those that hold only ignored names.
    pub(super) fn writers(&self, ignored: &BTreeSet<String>) -> BTreeSet<usize> {
        let counts = |tenure: &&Tenure| self.names.of_lease(tenure.token).any(|name| !ignored.contains(name));
        self.movable().filter(counts).flat_map(|tenure| self.possible_hosts(tenure.host)).collect()
    }

    /// The names that this replica may hold, with their tokens.
    pub(super) fn tokens_on(&self, host: usize) -> Vec<(String, u64)> {
        let held = self.movable().filter(|tenure| self.possible_hosts(tenure.host).contains(&host));
        held.flat_map(|tenure| self.names.of_lease(tenure.token).map(|name| (name.clone(), tenure.token)))
            .collect()
    }

    /// The replicas that may have got this name last, if the lease with this token has ended before.
    pub(super) fn successors(&self, name: &str, token: u64) -> Range<usize> {
        let next =
            self.names.latest(name).filter(|(next, _)| *next > token && self.tenures.held(token).is_none());
        next.map_or(0..0, |(_, host)| self.possible_hosts(host))
    }

    /// The last fault has ended at this time. Its request was late for the next holders of these names.
    pub(super) fn end_late_request(&mut self, at: Duration, names: &BTreeSet<String>) {
        if let Some(injected) = self.faults.last_mut() {
            injected.fault.length = at - injected.from;
            injected.has_late_request = !names.is_empty();
        }
        names.iter().for_each(|name| self.names.counts(name).late_requests += 1);
    }

    pub(super) fn late_requests(&self) -> usize {
        self.faults.iter().filter(|fault| fault.has_late_request).count()
    }

    /// How often a severe fault has hit a holder.
    pub(super) fn hits(&self) -> u64 {
        self.faults.iter().filter(|fault| fault.held.is_some()).count() as u64 + self.hits_without_host
    }

    /// Whether the program has a lease again, in the quiet phase that began at this time. A leader must have a majority. A lease
    /// counts if it is new, or if it has outlasted its ttl, so that its holder must have renewed it.
    ///
    /// To save that wait between two rounds, a lease also counts if no severe fault has begun since its grant, unless `is_last`.
    pub(super) fn have_grants_returned(&self, quiet_from: Duration, is_last: bool) -> bool {
        let Some(leader) = self.leaders.last().filter(|leader| leader.until >= quiet_from) else {
            return false;
        };
        let last_fault =
            self.faults.iter().rfind(|fault| fault.fault.kind.is_severe()).map(|fault| fault.from);
        let counts = |tenure: &Tenure| {
            leader.until >= quiet_from.max(leader.from) + tenure.ttl + EXPIRY_MARGIN
                || !is_last && Some(tenure.from) > last_fault
        };
        self.tenures.latest.as_ref().is_some_and(|latest| latest.from >= quiet_from)
            || self.tenures.open().any(counts)
    }

    /// Everything, in the order of time.
    pub(super) fn rows(&self) -> Vec<Row> {
        let mut rows = self.notes.clone();
        rows.extend(self.faults.iter().map(InjectedFault::row));
        for tenure in self.tenures.kept() {
            let events = [(tenure.from, tenure.describe_grant())].into_iter().chain(tenure.describe_end());
            rows.extend(events.map(|(at, text)| Row {
                at,
                kind: RowKind::Lease,
                source: tenure.source(),
                text,
            }));
        }
        for source in self.output.keys() {
            rows.extend(self.output_rows(source));
        }
        rows.sort_by_key(|row| row.at);
        rows
    }

    pub(super) fn output_rows(&self, source: &str) -> impl DoubleEndedIterator<Item = Row> {
        let lines = self.output.get(source).into_iter().flat_map(|output| &output.lines);
        lines.map(|(at, text)| Row {
            at: *at,
            kind: RowKind::Output,
            source: source.to_owned(),
            text: text.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(3);

    impl Record {
        pub(crate) fn at(&mut self, seconds: u64) -> &mut Self {
            self.now = Duration::from_secs(seconds);
            self
        }

        pub(crate) fn grant(&mut self, token: u64, holder: &str) {
            self.add_grant(token, ("ledger", None), holder, TTL, token);
        }

        pub(crate) fn inject(&mut self, kind: Kind, host: usize) {
            self.add_fault(Fault::of_host(kind, host, 2 * TTL));
        }
    }

    #[test]
    fn repeated_reports_count_once_and_holders_are_found_by_their_names() {
        let mut record = Record::new(3);
        record.agent_names[2] = Some("custom".to_owned());
        for _ in 0..2 {
            record.grant(1, "replica-1/77");
            record.add_end(1, End::Expired);
            record.grant(2, "replica-2/78");
            record.grant(3, "custom");
            record.grant(4, "unknown");
        }
        assert_eq!((record.tenures.granted_count, record.tenures.expired_count), (4, 1));
        assert_eq!(record.targets().holders, [1, 2]);
    }

    #[test]
    fn only_a_severe_fault_of_a_holder_is_a_hit() {
        let mut record = Record::new(3);
        record.grant(1, "replica-1");
        record.grant(2, "unknown");
        record.grant(3, "unknown");
        record.add_end(2, End::Expired);
        record.inject(Kind::Loss { percent: 10 }, 0);
        record.inject(Kind::Pause, 1);
        assert_eq!(record.hits(), 0);
        record.inject(Kind::Pause, 0);
        assert_eq!(record.hits(), 1);
        record.add_end(3, End::Expired);
        assert_eq!(record.hits(), 2);
    }

    #[test]
    fn grants_have_returned_with_a_leader_and_a_new_or_renewed_lease() {
        let quiet_from = Duration::from_secs(10);
        let mut record = Record::new(3);
        record.at(1).grant(1, "replica-1");
        record.at(2).inject(Kind::Kill, 0);
        record.at(11).add_leader(1, "cluster", 2);
        assert!(!record.have_grants_returned(quiet_from, false), "the holder may be dead");
        record.at(16).add_leader(1, "cluster", 2);
        assert!(record.have_grants_returned(quiet_from, true));
        record.add_end(1, End::Expired);
        assert!(!record.have_grants_returned(quiet_from, false));
        record.at(17).grant(2, "replica-2");
        record.add_end(2, End::Other("released".to_owned()));
        assert!(record.have_grants_returned(quiet_from, true));
        assert!(!record.have_grants_returned(Duration::from_secs(17), true), "no leader was seen since");
    }

    #[test]
    fn command_that_prints_too_much_loses_only_its_own_oldest_lines() {
        let mut record = Record::new(2);
        record.add_lines("quiet", vec!["kept".to_owned()]);
        record.add_lines("loud", (0..LINES_MAX + 5).map(|number| number.to_string()).collect());
        assert_eq!((record.output["loud"].dropped, &*record.output["loud"].lines[0].1), (5, "5"));
        assert_eq!(record.output["quiet"].lines.len(), 1);
    }
}
