//! What a run has shown for each name. A *takeover* is a grant to another replica, after the last lease has expired, or has ended in a
//! stop of its holder.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::tenures::Tenure;

/// Further names are only counted together.
const NAMES_MAX: usize = 10_000;
/// More names than this are shown in groups.
const UNGROUPED_MAX: usize = 8;
/// Further groups share one row.
const ROWS_MAX: usize = 20;
/// With fewer released names, a group may be a few jobs that rest between their runs.
const FINISHED_TASKS_MIN: usize = 10;
const OTHERS: &str = "other names";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Counts {
    pub(super) grants: u64,
    pub(super) takeovers: u64,
    pub(super) hits: u64,
    pub(super) late_requests: u64,
}

impl Counts {
    fn add(&mut self, other: Self) {
        self.grants += other.grants;
        self.takeovers += other.takeovers;
        self.hits += other.hits;
        self.late_requests += other.late_requests;
    }
}

#[derive(Default)]
struct NameState {
    counts: Counts,
    holders: usize,
    /// When which replica has lost it, until the next grant.
    vacancy: Option<(Duration, String)>,
    /// Whether it was ever left without a holder.
    was_vacant: bool,
    /// Whether it contains the name of its holder, as a lease for presence does. No other replica will take it over.
    is_personal: bool,
    /// The token and the replica of the last grant.
    latest: (u64, Option<usize>),
    granted_at: Duration,
}

#[derive(Default)]
pub(super) struct Names {
    states: BTreeMap<String, NameState>,
    others: Counts,
    /// The names of each lease that is held, by its token.
    held: BTreeMap<u64, BTreeSet<String>>,
    /// The tokens of those that a fault has hit.
    hit: BTreeSet<u64>,
    /// The number of faults that were aimed at each name, and at each group of names.
    aims: BTreeMap<String, u64>,
    group_aims: BTreeMap<String, u64>,
}

impl Names {
    /// Adds a name of a lease that is held. Ignores a repeated report.
    pub(super) fn grant(&mut self, name: &str, tenure: &Tenure) {
        if !self.held.entry(tenure.token).or_default().insert(name.to_owned()) {
            return;
        }
        if self.states.len() < NAMES_MAX || self.states.contains_key(name) {
            let state = self.states.entry(name.to_owned()).or_default();
            let is_takeover = state.vacancy.take().is_some_and(|(_, last)| last != tenure.source());
            state.counts.takeovers += u64::from(is_takeover);
            state.holders += 1;
            // Holders on unknown hosts may all have the same name.
            state.is_personal = tenure.host.is_some()
                && (name.contains(&tenure.source()) || name.ends_with(&format!("/{}", tenure.holder)));
            state.granted_at = tenure.from;
            state.latest = (tenure.token, tenure.host);
        }
        self.counts(name).grants += 1;
    }

    /// `lost_at` is `None` if the holder has ended the lease of its own accord.
    pub(super) fn end(&mut self, tenure: &Tenure, lost_at: Option<Duration>) {
        self.hit.remove(&tenure.token);
        for name in self.held.remove(&tenure.token).unwrap_or_default() {
            let Some(state) = self.states.get_mut(&name) else { continue };
            state.holders -= 1;
            state.vacancy = lost_at.filter(|_| state.holders == 0).map(|at| (at, tenure.source()));
            state.was_vacant |= state.vacancy.is_some();
        }
    }

    pub(super) fn add_hit(&mut self, token: u64) {
        for name in self.held.get(&token).cloned().unwrap_or_default() {
            self.counts(&name).hits += 1;
            self.hit.insert(token);
        }
    }

    pub(super) fn add_aim(&mut self, token: u64) {
        let Some(name) = self.of_lease(token).next().cloned() else { return };
        *self.group_aims.entry(group_of(&name).to_owned()).or_default() += 1;
        *self.aims.entry(name).or_default() += 1;
    }

    /// The next fault is for the lease with the lowest rank. Groups take turns, so that many shards don't hide one scheduler.
    pub(super) fn rank(&self, token: u64) -> impl Ord + use<> {
        let name = self.of_lease(token).next().map_or("", String::as_str);
        (!self.can_move(token), self.group_aims.get(group_of(name)).copied(), self.aims.get(name).copied())
    }

    /// Whether the cluster still has this lease, although a fault has hit its holder.
    pub(super) fn is_hit(&self, token: u64) -> bool {
        self.hit.contains(&token)
    }

    pub(super) fn counts(&mut self, name: &str) -> &mut Counts {
        self.states.get_mut(name).map_or(&mut self.others, |state| &mut state.counts)
    }

    pub(super) fn of_lease(&self, token: u64) -> impl Iterator<Item = &String> {
        self.held.get(&token).into_iter().flatten()
    }

    /// Whether another replica may take this lease over.
    pub(super) fn can_move(&self, token: u64) -> bool {
        self.of_lease(token).any(|name| self.states.get(name).is_none_or(|state| !state.is_personal))
    }

    /// The names that look like leases for presence, whatever they are called: several replicas hold names of their group at once.
    /// Empty unless another name is held, or was granted since this time, because shards look the same.
    pub(super) fn spread<'a>(
        &self,
        held: impl Iterator<Item = &'a Tenure>,
        since: Duration,
    ) -> BTreeSet<String> {
        let mut holders: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
        for tenure in held {
            for name in self.of_lease(tenure.token) {
                holders.entry(group_of(name)).or_default().insert(tenure.source());
            }
        }
        let is_spread = |name: &str| holders.get(group_of(name)).is_some_and(|holders| holders.len() > 1);
        let has_other = self.states.iter().any(|(name, state)| {
            !is_spread(name) && !state.is_personal && (state.holders > 0 || state.granted_at >= since)
        });
        self.states.keys().filter(|name| has_other && is_spread(name)).cloned().collect()
    }

    /// The token and the replica of the last grant.
    pub(super) fn latest(&self, name: &str) -> Option<(u64, Option<usize>)> {
        self.states.get(name).map(|state| state.latest)
    }

    /// When the last of the names that wait for a takeover has lost its holder.
    pub(super) fn last_vacancy(&self) -> Option<Duration> {
        self.states.values().filter_map(|state| Some(state.vacancy.as_ref()?.0)).max()
    }

    /// The labels of the names that are still vacant, or that only their own replica has ever got back. Without the names of tasks:
    /// a holder may have finished its task before it lost the lease, and then nobody asks for that name again.
    pub(super) fn without_takeover(&self) -> Vec<String> {
        let tasks = self.groups_of_tasks();
        let names = self.states.iter().filter(|(name, state)| {
            let lacks_takeover = state.vacancy.is_some()
                || state.was_vacant && !state.is_personal && state.counts.takeovers == 0;
            lacks_takeover && !tasks.contains(group_of(name))
        });
        rows(names.collect(), Counts::default()).into_iter().map(|(label, _)| label).collect()
    }

    /// The groups in which the holders have released most names of their own accord, and left them free. Shards stay held.
    fn groups_of_tasks(&self) -> BTreeSet<&str> {
        let mut groups: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
        for (name, state) in &self.states {
            let (finished, others) = groups.entry(group_of(name)).or_default();
            if state.holders == 0 && state.vacancy.is_none() {
                *finished += 1;
            } else {
                *others += 1;
            }
        }

        groups.retain(|_, (finished, others)| *finished >= FINISHED_TASKS_MIN && finished > others);
        groups.into_keys().collect()
    }

    pub(super) fn rows(&self) -> Vec<(String, Counts)> {
        rows(self.states.iter().collect(), self.others)
    }
}

/// A label and the counts for each name, or for each group if there are many.
fn rows(names: Vec<(&String, &NameState)>, mut others: Counts) -> Vec<(String, Counts)> {
    let mut groups: BTreeMap<&str, (Vec<&str>, Counts)> = BTreeMap::new();
    for (name, state) in &names {
        let (members, counts) =
            groups.entry(if names.len() > UNGROUPED_MAX { group_of(name) } else { name }).or_default();
        members.push(name);
        counts.add(state.counts);
    }
    let mut rows = Vec::new();
    for (prefix, (members, counts)) in groups {
        match members[..] {
            _ if rows.len() == ROWS_MAX => others.add(counts),
            [name] => rows.push((name.to_owned(), counts)),
            _ => rows.push((format!("{prefix}* ({} names)", members.len()), counts)),
        }
    }
    rows.extend((others.grants > 0).then(|| (OTHERS.to_owned(), others)));
    rows
}

/// The start of a name: before the first word with a digit, or else up to the last slash or colon.
fn group_of(name: &str) -> &str {
    let end = match name.find(|c: char| c.is_ascii_digit()) {
        Some(digit) => name[..digit].rfind(|c: char| c.is_ascii_punctuation()).map_or(digit, |at| at + 1),
        None => name.rfind(['/', ':']).map_or(name.len(), |at| at + 1),
    };
    &name[..end]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::chaos::{
        exec::{record::Record, tenures::End},
        harness::fault::Kind,
    };

    fn grant(record: &mut Record, token: u64, name: &str, holder: &str) {
        record.add_grant(token, (name, None), holder, Duration::ZERO, token);
    }

    #[test]
    fn leases_for_presence_neither_draw_the_faults_nor_hide_a_missing_takeover() {
        let mut record = Record::new(3);
        grant(&mut record, 1, "alive/replica-1", "replica-1");
        grant(&mut record, 2, "alive/replica-2", "replica-2");
        grant(&mut record, 3, "scheduler", "replica-1");
        assert_eq!(record.targets().holders, [0]);
        record.inject(Kind::Pause, 0);
        assert!(record.targets().holders.is_empty(), "a lease for presence is no second choice");
        record.add_end(1, End::Expired);
        record.add_end(3, End::Expired);
        grant(&mut record, 4, "alive/replica-1", "replica-1");
        assert_eq!(record.names.without_takeover(), ["scheduler"]);
        grant(&mut record, 5, "scheduler", "replica-2");
        assert!(record.names.without_takeover().is_empty());
        assert_eq!(
            *record.names.counts("scheduler"),
            Counts { grants: 2, takeovers: 1, hits: 1, late_requests: 0 }
        );
        record.inject(Kind::Stop, 1);
        record.add_end(5, End::Other("released".to_owned()));
        assert_eq!(record.names.without_takeover(), ["scheduler"]);
    }

    #[test]
    fn task_needs_no_takeover_but_a_shard_or_one_of_a_few_jobs_does() {
        let mut record = Record::new(2);
        let mut tokens = 1..;
        for (group, released, held) in [("tasks", 10, 5), ("jobs", 3, 0), ("shards", 10, 20)] {
            for number in 0..=released + held {
                let token = tokens.next().unwrap();
                grant(&mut record, token, &format!("{group}/{number}"), "replica-1");
                if number == 0 {
                    record.add_end(token, End::Expired);
                } else if number <= released {
                    record.add_end(token, End::Other("released".to_owned()));
                }
            }
        }
        assert_eq!(record.names.without_takeover(), ["jobs/0", "shards/0"]);
    }

    #[test]
    fn presence_of_a_worker_is_neither_a_target_nor_a_hit() {
        let mut record = Record::new(2);
        grant(&mut record, 1, "orders/shards/workers", "replica-1");
        grant(&mut record, 2, "orders/shards/workers", "replica-2");
        assert!(record.targets().holders.is_empty());

        grant(&mut record, 3, "orders/shards/0", "replica-2");
        assert_eq!(record.targets().holders, [1]);
        assert_eq!(record.writers(&BTreeSet::new()), [1].into());
        record.inject(Kind::Pause, 0);
        assert_eq!(record.hits(), 0);
    }

    #[test]
    fn groups_and_their_names_take_turns_and_label_the_hits() {
        let mut record = Record::new(3);
        for index in 0..3 {
            grant(&mut record, index + 1, &format!("g/shards/{index}"), &format!("replica-{}", index + 1));
        }
        grant(&mut record, 4, "scheduler", "replica-3");

        let names = ["g/shards/0", "scheduler", "g/shards/1", "scheduler", "g/shards/2", "scheduler"];
        for (round, name) in (0..).zip(names) {
            let host = record.at(10 * round).targets().holders[0];
            record.inject(Kind::Pause, host);
            assert_eq!(record.faults.last().unwrap().held, Some(format!("{name:?}")));
            assert!(!record.targets().holders.contains(&host), "a second fault is for another holder");
        }
    }

    #[test]
    fn only_a_hit_lease_delays_the_verdict_and_only_until_it_ends() {
        let length = Duration::from_secs(120);
        let mut record = Record::new(2);
        record.add_grant(1, ("scheduler", None), "replica-1", Duration::from_secs(10), 1);
        record.add_grant(2, ("longer than the run", None), "replica-1", Duration::from_secs(300), 2);
        record.add_grant(3, ("mailer", None), "replica-2", Duration::from_secs(60), 3);
        assert_eq!(record.hit_ttl(length), None);
        record.inject(Kind::Pause, 0);
        assert_eq!(record.hit_ttl(length), Some(Duration::from_secs(10)));
        record.add_end(1, End::Expired);
        assert_eq!(record.hit_ttl(length), None);
    }

    #[test]
    fn many_names_are_grouped_and_bounded() {
        let mut record = Record::new(2);
        for name in ["größe", "user:ada", "user:bob", "user:bob"] {
            grant(&mut record, 1, name, "replica-1");
        }
        for token in 2..2 + NAMES_MAX as u64 {
            grant(&mut record, token, &format!("jobs/a{token}/run"), "replica-1");
        }
        let rows = record.names.rows();
        let rows: Vec<_> = rows.iter().map(|(label, counts)| (label.as_str(), counts.grants)).collect();
        assert_eq!(
            rows,
            [("größe", 1), ("jobs/* (9997 names)", 9_997), ("user:* (2 names)", 2), (OTHERS, 3)]
        );
    }

    #[test]
    fn late_requests_prefer_a_single_holder_to_a_group_that_all_replicas_hold() {
        let writers =
            |record: &Record| record.writers(&record.names.spread(record.tenures.open(), Duration::ZERO));
        let mut record = Record::new(2);
        grant(&mut record, 1, "alive/f81d", "replica-1");
        grant(&mut record, 2, "alive/07c3", "replica-2");
        assert_eq!(writers(&record), [0, 1].into());
        grant(&mut record, 3, "job", "replica-2");
        assert_eq!(writers(&record), [1].into());
    }
}
