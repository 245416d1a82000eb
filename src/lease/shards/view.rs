//! [`GroupView`]: the leases of a group at one log index, and what follows from them.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
};

use super::{
    ShardError, WorkerInfo,
    assignment::Ownership,
    failures::Surroundings,
    group::{Group, GroupName},
    metadata::WorkerMetadata,
    roster::{self, Presence, Roster},
    status::Status,
    substitutes::assign_with_failures,
};
use crate::{
    rpc::{Change, ChangeKind},
    types::{AgentName, Name, Token, map_of},
};

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct GroupView {
    /// A worker that has lost its presence has two until the old one has expired. So has one that replaces it.
    presences: BTreeMap<Token, Presence>,
    /// `None`: the holder is no worker. Such a shard isn't free, and has no owner.
    shards: BTreeMap<(u32, Token), Option<WorkerMetadata>>,
}

impl GroupView {
    /// Adds a lease. Returns whether its name belongs to the group.
    pub(super) fn insert(
        &mut self,
        group: &Group,
        name: &Name,
        token: Token,
        agent: &AgentName,
        metadata: &[u8],
    ) -> bool {
        let Some(name) = group.parse(name.as_str()) else { return false };
        match (name, WorkerMetadata::decode(agent, metadata)) {
            (GroupName::Shard(index), worker) => drop(self.shards.insert((index, token), worker)),
            (GroupName::Presence, Some(worker)) => {
                let status = Status::decode(metadata, worker.count).unwrap_or_default();
                self.presences.insert(token, Presence { worker, status });
            }
            (GroupName::Presence, None) => {}
        }
        true
    }

    /// Applies changes, which it may partly know already. Returns whether any of them concerns the group.
    pub(super) fn apply(&mut self, group: &Group, changes: &[Change]) -> bool {
        let mut has_changed = false;
        for change in changes {
            has_changed |= match &change.kind {
                ChangeKind::Granted { name, agent, token, metadata, .. } => {
                    self.insert(group, name, *token, agent, metadata)
                }
                ChangeKind::Ended { name, token, .. } => match group.parse(name.as_str()) {
                    Some(GroupName::Presence) => self.presences.remove(token).is_some(),
                    Some(GroupName::Shard(index)) => self.shards.remove(&(index, *token)).is_some(),
                    None => false,
                },
                _ => false,
            };
        }
        has_changed
    }

    fn leases_on(&self, shard: u32) -> impl Iterator<Item = &Option<WorkerMetadata>> {
        self.shards.range((shard, Token::new(0))..=(shard, Token::new(u64::MAX))).map(|(_, worker)| worker)
    }

    pub(super) fn is_free(&self, shard: u32) -> bool {
        self.leases_on(shard).next().is_none()
    }

    pub(super) fn has_lease(&self, shard: u32, token: Token) -> bool {
        self.shards.contains_key(&(shard, token))
    }

    pub(super) fn owner(&self, group: &Group, shard: u32) -> Option<&WorkerInfo> {
        self.leases_on(shard)
            .flatten()
            .find(|worker| worker.count == group.count())
            .map(|worker| &worker.info)
    }

    /// The workers with the count of the group, the oldest first.
    pub(super) fn workers(&self, group: &Group) -> Vec<&WorkerInfo> {
        Roster::new(&self.presences, group.count()).entries.iter().map(|entry| entry.info).collect()
    }

    /// Whether a worker waits for the answer of the one with this presence.
    pub(super) fn needs_answer(&self, group: &Group, presence: Token) -> bool {
        roster::needs_answer(&self.presences, group.count(), presence)
    }

    /// The shard, the token and the id of the worker.
    fn leases_of_workers(&self) -> impl Iterator<Item = (u32, Token, u64)> {
        self.shards
            .iter()
            .filter_map(|((shard, token), worker)| Some((*shard, *token, worker.as_ref()?.info.id)))
    }

    /// The shards that the worker with this id should own.
    pub(super) fn shards_for(&self, group: &Group, id: u64) -> BTreeSet<u32> {
        let roster = Roster::new(&self.presences, group.count());
        let workers = roster.confirmed(&self.leases_of_workers().map(|(.., id)| id).collect());
        let positions: BTreeMap<u64, usize> = map_of(workers.iter().map(|worker| worker.info.id).zip(0..));
        let Some(own) = positions.get(&id) else { return BTreeSet::new() };
        let leases = self.leases_of_workers().filter_map(|(shard, token, id)| {
            Some(Ownership { token, shard: shard as usize, worker: *positions.get(&id)? })
        });
        let reports = Vec::from_iter(workers.iter().map(|worker| worker.failures));
        let assignment = assign_with_failures(group.count() as usize, &reports, &Vec::from_iter(leases));
        (0..).zip(assignment).filter(|(_, worker)| *worker == Some(*own)).map(|(shard, _)| shard).collect()
    }

    /// Whether the worker with this presence may acquire shards: `mod.rs` has the rule. If not, it must wait for another view.
    ///
    /// # Errors
    /// The oldest lease decides the count of the group. So of two workers that disagree, only one fails.
    pub(super) fn admits(&self, group: &Group, presence: Token) -> Result<bool, ShardError> {
        if !self.presences.contains_key(&presence) {
            return Ok(false);
        }
        let shards = self.shards.iter().filter_map(|((_, token), worker)| Some((token, worker.as_ref()?)));
        let presences = self.presences.range(..=presence).map(|(token, presence)| (token, &presence.worker));
        let mut leases = presences.chain(shards);
        match leases.clone().min_by_key(|(token, _)| **token) {
            Some((_, oldest)) if oldest.count != group.count() => Err(ShardError::CountMismatch {
                group: group.name().clone(),
                count: group.count(),
                group_count: oldest.count,
                agent: oldest.info.agent.clone(),
            }),
            _ => Ok(leases.all(|(_, worker)| worker.count == group.count())),
        }
    }
}

/// The group as one of its workers sees it.
pub(super) struct OwnView<'a> {
    view: &'a GroupView,
    roster: Roster<'a>,
    count: u32,
    id: u64,
    /// The smallest tokens of the shards of this worker, and of those of the others.
    oldest: OnceCell<[Option<Token>; 2]>,
}

impl<'a> OwnView<'a> {
    pub(super) fn new(view: &'a GroupView, group: &Group, id: u64) -> Self {
        let count = group.count();
        Self { view, roster: Roster::new(&view.presences, count), count, id, oldest: OnceCell::new() }
    }

    fn oldest(&self) -> &[Option<Token>; 2] {
        let oldest = |is_own| {
            let leases = self.view.leases_of_workers().filter(|(.., id)| (*id == self.id) == is_own);
            leases.map(|(_, token, _)| token).min()
        };
        self.oldest.get_or_init(|| [true, false].map(oldest))
    }

    /// Whether the shard has failed at all other workers that aren't failing.
    pub(super) fn fails_at_all_others(&self, shard: u32) -> bool {
        self.roster.reports_of_others(self.id).all(|report| report.failed.contains(&shard))
    }
}

impl Surroundings for OwnView<'_> {
    fn is_served(&self, shard: u32) -> bool {
        self.view.leases_on(shard).flatten().any(|worker| worker.info.id != self.id)
    }

    fn failures_of_others(&self, shard: u32) -> usize {
        self.roster.failures_of_others(self.id, shard)
    }

    fn has_substitute(&self) -> bool {
        self.roster.reports_of_others(self.id).next().is_some()
    }

    fn keeps_a_shard_since(&self, token: Token) -> bool {
        self.oldest()[0].is_some_and(|oldest| oldest < token)
    }

    fn others_keep_a_shard_since(&self, token: Token) -> bool {
        self.oldest()[1].is_some_and(|oldest| oldest < token)
    }

    fn has_spare_worker(&self) -> bool {
        self.roster.entries.len() > self.count as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(count: u32) -> Group {
        Group::new("g", count).unwrap()
    }

    /// Each lease is the end of its name, and the id and count of its worker. Tokens count from 1.
    fn view(leases: &[(&str, u64, u32)]) -> GroupView {
        let (mut view, agent) = (GroupView::default(), AgentName::new("a").unwrap());
        for (token, (name, id, count)) in (1..).zip(leases) {
            let name = Name::new(format!("g/shards/{name}")).unwrap();
            let metadata = format!(r#"{{"shards":{count},"worker":"{id:x}"}}"#);
            assert!(view.insert(&group(1), &name, Token::new(token), &agent, metadata.as_bytes()));
        }
        view
    }

    #[test]
    fn oldest_lease_decides_the_count() {
        let admits = |view: &GroupView, count, token| view.admits(&group(count), Token::new(token)).ok();
        let three = view(&[("workers", 1, 4), ("workers", 2, 8), ("workers", 3, 4)]);
        assert_eq!(admits(&three, 4, 1), Some(true));
        assert_eq!(admits(&three, 8, 2), None);
        assert_eq!(admits(&three, 4, 3), Some(false), "the first may leave before the second has looked");
        assert_eq!(admits(&three, 8, 4), Some(false), "the view is older than this presence");

        let leaving = view(&[("7", 1, 8), ("workers", 2, 4), ("workers", 3, 8)]);
        assert_eq!((admits(&leaving, 4, 2), admits(&leaving, 8, 3)), (None, Some(false)));
        let late_grant = view(&[("workers", 2, 4), ("7", 1, 8)]);
        assert_eq!(admits(&late_grant, 4, 1), Some(false));
    }

    /// Presences of a group with 12 shards: the id of each worker, and its further keys. Tokens count from 1.
    fn shares(presences: &[(u64, &str)]) -> Vec<usize> {
        let (mut view, agent) = (GroupView::default(), AgentName::new("a").unwrap());
        let name = Name::new("g/shards/workers").unwrap();
        for (token, (id, keys)) in (1..).zip(presences) {
            let metadata = format!(r#"{{"shards":12,"worker":"{id:x}"{keys}}}"#);
            view.insert(&group(12), &name, Token::new(token), &agent, metadata.as_bytes());
        }
        (1..=3).map(|id| view.shards_for(&group(12), id).len()).collect()
    }

    #[test]
    fn worker_has_a_share_when_all_older_ones_have_answered_it() {
        let [first, answer_of_1, answer_of_2] =
            [r#","rules":2"#, r#","rules":2,"joined":1"#, r#","rules":2,"joined":2"#];
        let mut presences = vec![(1, first), (2, first)];
        for (presence, expected) in [
            ((1, answer_of_1), [6, 6, 0]),
            ((3, first), [6, 6, 0]),
            ((1, answer_of_1), [6, 6, 0]),
            ((2, answer_of_2), [4, 4, 4]),
        ] {
            presences.push(presence);
            assert_eq!(shares(&presences), expected, "{presences:?}");
        }
    }

    #[test]
    fn stored_presence_without_a_status_is_a_worker_that_has_not_answered() {
        assert_eq!(shares(&[(1, ""), (2, r#","rules":2"#)]), [12, 0, 0]);
    }

    #[test]
    fn second_presence_and_another_count_get_no_shards() {
        let view = view(&[("workers", 1, 4), ("workers", 2, 8), ("workers", 3, 4), ("workers", 1, 4)]);
        let shards_for = |id| Vec::from_iter(view.shards_for(&group(4), id));
        assert_eq!([1, 2, 3].map(shards_for), [vec![0, 1], vec![], vec![2, 3]]);
    }
}
