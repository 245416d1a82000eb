//! [`Roster`]: the workers of a group by their presences, and which of them get a share.
//!
//! # Why a worker that crashes in a loop costs only one share
//!
//! The presence of a dead worker lasts for its ttl, so a supervisor can start many successors in that time. Names don't tell which
//! of them live. So each join is a roll call: every older worker *answers* by replacing its presence, which gives it a larger token.
//! A worker gets a share only when all older ones have answered it or are gone. So all workers with a share have lived at one
//! moment, and a successor takes the place of its predecessor when that has expired.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    WorkerInfo,
    metadata::WorkerMetadata,
    status::{FailureReport, Status},
};
use crate::types::{Token, sort_by_key};

/// A shared lease of a worker.
#[derive(Debug)]
pub(super) struct Presence {
    pub(super) worker: WorkerMetadata,
    pub(super) status: Status,
}

/// See the module's documentation.
pub(super) struct Roster<'a> {
    /// The oldest first.
    pub(super) entries: Vec<RosterEntry<'a>>,
}

pub(super) struct RosterEntry<'a> {
    pub(super) info: &'a WorkerInfo,
    pub(super) failures: &'a FailureReport,
    /// The token of its first presence.
    joined: Token,
    /// The token of its newest one.
    answered: Token,
}

impl<'a> Roster<'a> {
    /// Of the workers with this count.
    pub(super) fn new(presences: &'a BTreeMap<Token, Presence>, count: u32) -> Self {
        let presences = presences.iter().filter(|(_, presence)| presence.worker.count == count);
        let mut entries: BTreeMap<u64, RosterEntry<'a>> = BTreeMap::new();
        for (token, Presence { worker, status }) in presences {
            let earlier = entries.get(&worker.info.id).map(|entry| entry.joined);
            // A token of an earlier cluster can be the larger one, if a clock was wrong.
            let joined = [status.joined, earlier].into_iter().flatten();
            let entry = RosterEntry {
                info: &worker.info,
                failures: &status.failures,
                joined: joined.filter(|joined| joined < token).min().unwrap_or(*token),
                answered: *token,
            };
            entries.insert(worker.info.id, entry);
        }
        let mut entries = Vec::from_iter(entries.into_values());
        sort_by_key(&mut entries, |entry| entry.joined);
        Self { entries }
    }

    /// The workers that all older ones have answered, and those that own a shard already. The oldest first.
    pub(super) fn confirmed(&self, owners: &BTreeSet<u64>) -> Vec<&RosterEntry<'a>> {
        let mut answered_by_all = Token::new(u64::MAX);
        let is_confirmed = |entry: &&RosterEntry<'a>| {
            let is_answered = entry.joined < answered_by_all;
            answered_by_all = answered_by_all.min(entry.answered);
            is_answered || owners.contains(&entry.info.id)
        };
        self.entries.iter().filter(is_confirmed).collect()
    }

    /// The reports of the other workers that want a share.
    pub(super) fn reports_of_others(&self, id: u64) -> impl Iterator<Item = &'a FailureReport> {
        let others = self.entries.iter().filter(move |entry| entry.info.id != id);
        others.map(|entry| entry.failures).filter(|report| !report.is_failing)
    }

    /// At how many of those the shard has failed.
    pub(super) fn failures_of_others(&self, id: u64, shard: u32) -> usize {
        self.reports_of_others(id).filter(|report| report.failed.contains(&shard)).count()
    }
}

/// Whether a worker has joined after the presence with this token, and needs an answer.
pub(super) fn needs_answer(presences: &BTreeMap<Token, Presence>, count: u32, own: Token) -> bool {
    let mut younger = presences.range(own..).filter(|(_, presence)| presence.worker.count == count);
    younger.any(|(token, presence)| {
        let joined = presence.status.joined.unwrap_or(*token);
        own < joined && joined <= *token
    })
}
