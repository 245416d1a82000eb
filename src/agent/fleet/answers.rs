//! [`Answers`]: what the answers of a name service prove together. Pure: `now` is a parameter.
//!
//! One answer proves that its hosts were listed, and nothing about the others: it may be old, or cut off after a few addresses. So a
//! host counts as listed from its first answer on, until it has been missing for long enough. How long depends on the answers.
//!
//! - **Capped answers** all have the same length, and hosts go and come back. A host is gone when it is unlikely that so many of them would
//!   miss it. An answer that equals the one before counts for nothing, because it may come from a cache.
//! - **Any other answer** is taken for the whole list. A host is gone when it has been missing from all of them for some seconds.
//!
//! A host that no answer has had is never gone: its absence says nothing.
//!
//! A cache can repeat one capped answer for so long that it looks like the whole list. So with a cap, all of this is only probable.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    runtime::injected_bug::injected,
    types::{Moment, limits::MEMBERS_MAX},
};

/// A host is gone when whole lists have lacked it for this time, and there were [`LISTS_MIN`] of them.
pub(crate) const MISSING_FROM_LISTS: Duration = Duration::from_secs(5);
const LISTS_MIN: u32 = 3;
/// A host is gone when capped answers have lacked it for this time, and the chance of that is below [`CHANCE_PPM_MAX`]. Caches keep an
/// answer for so long.
const MISSING_FROM_CAPPED_ANSWERS: Duration = Duration::from_secs(30);
const CHANCE_PPM_MAX: u64 = 100;
/// A host is gone after this time, whatever the answers were like. After twice that time, it returns as a new one.
const MISSING_MAX: Duration = Duration::from_secs(300);
/// Answers are capped from this many swaps on. A single one also happens when a replica returns while another one stops.
const SWAPS_MIN: u32 = 2;
/// Answers are not capped any more when they stay the same for this many times as long as before, within these limits.
const STEADY_FACTOR: u32 = 3;
const STEADY_TIME: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(90));
/// Caches that disagree about a rollout look like capped answers, for less than this time after its last new host.
const DISAGREEMENT_MAX: Duration = Duration::from_secs(60);
/// The most hosts that are remembered.
const HOSTS_MAX: usize = 4 * MEMBERS_MAX;

/// See the module's documentation.
#[derive(Debug, Default)]
pub(crate) struct Answers {
    hosts: BTreeMap<String, Host>,
    /// The last answer for all names, and since when it is the same.
    last: Option<(BTreeSet<String>, Moment)>,
    /// When it came. The time since then says nothing about a cache, because the lookups may have failed.
    last_at: Option<Moment>,
    swaps: Option<Swaps>,
    is_capped: bool,
}

#[derive(Debug, Default)]
struct Host {
    missing: Option<Missing>,
    is_gone: bool,
}

/// The answers since the last one that had a host.
#[derive(Debug)]
struct Missing {
    since: Moment,
    /// The whole lists since the last capped answer: the time of the first, and their number.
    lists: Option<(Moment, u32)>,
    /// The chance that the capped answers lack a host that is listed.
    chance_ppm: u64,
}

/// Changes between answers of one length, in which a host came back and another one went.
#[derive(Debug)]
struct Swaps {
    length: usize,
    count: u32,
    /// The time of the first, or of the last new host.
    since: Moment,
    until: Moment,
}

impl Answers {
    /// Adds the hosts of some names, while other names have failed. This proves nothing about other hosts.
    pub(crate) fn add_part(&mut self, answer: &BTreeSet<String>) {
        for host in answer {
            self.hosts.insert(host.clone(), Host::default());
        }
        let extra = self.hosts.len().saturating_sub(HOSTS_MAX);
        let others = self.hosts.iter().filter(|(host, _)| extra > 0 && !answer.contains(*host));
        let mut oldest: Vec<_> = others
            .map(|(name, host)| (!host.is_gone, host.missing.as_ref().map(|it| it.since), name.clone()))
            .collect();
        oldest.sort();
        for (_, _, name) in oldest.into_iter().take(extra) {
            self.hosts.remove(&name);
        }
    }

    /// Adds an answer for all names.
    pub(crate) fn add(&mut self, now: Moment, answer: &BTreeSet<String>) {
        let has_changed = self.last.as_ref().is_none_or(|(last, _)| last != answer);
        if has_changed {
            self.note_change(now, answer);
        }
        if answer.iter().any(|host| !self.has_had(host))
            && let Some(swaps) = &mut self.swaps
        {
            swaps.since = now;
        }

        self.last_at = Some(now);
        let is_capped = |it: &Swaps| it.count >= SWAPS_MIN && it.length == answer.len() && now < it.until;
        self.is_capped = self.swaps.as_ref().is_some_and(is_capped);
        self.add_part(answer);
        let (listed, length) = (self.listed().count().max(1) as u64, answer.len() as u64);
        for (_, host) in self.hosts.iter_mut().filter(|(host, _)| !answer.contains(*host)) {
            let missing =
                host.missing.get_or_insert(Missing { since: now, lists: None, chance_ppm: 1_000_000 });
            let time = now.since(missing.since);
            host.is_gone |= if self.is_capped {
                missing.lists = None;
                if has_changed {
                    missing.chance_ppm = missing.chance_ppm * listed.saturating_sub(length) / listed;
                }
                time >= MISSING_MAX
                    || time >= MISSING_FROM_CAPPED_ANSWERS && missing.chance_ppm < CHANCE_PPM_MAX
            } else {
                let (since, count) = missing.lists.get_or_insert((now, 0));
                *count = count.saturating_add(1);
                *count >= LISTS_MIN && now.since(*since) >= MISSING_FROM_LISTS
            };
            injected!(ForgetsAfterOneAnswer => host.is_gone = true);
        }
    }

    fn note_change(&mut self, now: Moment, answer: &BTreeSet<String>) {
        let Some((last, since)) = self.last.replace((answer.clone(), now)) else { return };
        let length = answer.len();
        if last.len() != length {
            self.swaps.take_if(|it| it.count < SWAPS_MIN);
            return;
        }
        let is_recent = |missing: &Missing| now.since(missing.since) < 2 * MISSING_MAX;
        let returns = |host: &Host| host.missing.as_ref().is_none_or(is_recent);
        let is_swap = answer.difference(&last).any(|host| self.hosts.get(host).is_some_and(returns));
        let before = self.swaps.as_ref().filter(|it| it.length == length && now < it.until);
        let count = before.map_or(0, |it| it.count).saturating_add(u32::from(is_swap));
        let same_for = self.last_at.unwrap_or(now).since(since);
        let steady = same_for.saturating_mul(STEADY_FACTOR).clamp(STEADY_TIME.0, STEADY_TIME.1);
        if count > 0 {
            let since = before.map_or(now, |swaps| swaps.since);
            self.swaps = Some(Swaps { length, count, since, until: now + steady });
        }
    }

    /// The hosts that count as listed.
    pub(crate) fn listed(&self) -> impl Iterator<Item = &String> {
        self.hosts.iter().filter(|(_, host)| !host.is_gone).map(|(name, _)| name)
    }

    /// Whether the last answer was capped.
    pub(crate) fn is_capped(&self) -> bool {
        self.is_capped
    }

    /// Whether the capped answers have changed for longer than caches can disagree. Only for the log: decisions don't wait for this.
    pub(crate) fn has_lasting_capped_answers(&self) -> bool {
        let (Some(swaps), Some((_, last_change))) = (&self.swaps, &self.last) else { return false };
        self.is_capped && last_change.since(swaps.since) >= DISAGREEMENT_MAX
    }

    /// Whether any answer has had this host.
    pub(crate) fn has_had(&self, host: &str) -> bool {
        self.hosts.contains_key(host)
    }

    /// Whether this host has been missing for long enough.
    pub(crate) fn is_gone(&self, host: &str) -> bool {
        self.hosts.get(host).is_some_and(|host| host.is_gone)
    }

    /// Whether this host is gone, or was listed and is missing from an answer that looks like the whole list.
    pub(crate) fn is_missing(&self, host: &str) -> bool {
        self.is_gone(host)
            || !self.is_capped
                && self.has_had(host)
                && self.last.as_ref().is_some_and(|(last, _)| !last.contains(host))
    }
}
