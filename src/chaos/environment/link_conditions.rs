//! The conditions on the links between agents, and what happens to each message.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::chaos::executor::{Probability, Rng, RngStream};

/// The conditions on a link, in one direction. Shares are from 0 to 1.
#[derive(Debug, Clone, PartialEq)]
pub struct LinkConditions {
    /// The delay of a message is random between these bounds. Default 50 µs to 500 µs.
    pub delay: (Duration, Duration),
    /// The share of slow messages. Default 0.01.
    pub slow: f64,
    /// The delay of a slow message. Default 1 ms to 20 ms.
    pub slow_delay: (Duration, Duration),
    /// The share of lost messages. Default 0.
    pub loss: f64,
    /// The share of requests that arrive twice. Default 0.
    pub duplication: f64,
    /// The share of requests that may overtake others, or be overtaken. Default 0.
    pub reordering: f64,
    /// How many bytes the link carries in a second. While it is busy, messages wait in a queue, those of all connections
    /// together. Default: any number.
    pub bytes_per_second: Option<u64>,
}

/// A message that would wait for longer than this breaks its connection. Over TCP, an unanswered ping does that.
const QUEUE_MAX: Duration = Duration::from_secs(3);

/// Stands for an agent at the end of a link that leaves the cluster.
pub(super) const OUTSIDE: usize = usize::MAX;

impl Default for LinkConditions {
    fn default() -> Self {
        let us = Duration::from_micros;
        Self {
            delay: (us(50), us(500)),
            slow: 0.01,
            slow_delay: (us(1_000), us(20_000)),
            loss: 0.0,
            duplication: 0.0,
            reordering: 0.0,
            bytes_per_second: None,
        }
    }
}

impl LinkConditions {
    /// One message in a hundred is lost, one request in a hundred arrives twice, and five in a hundred are reordered.
    #[must_use]
    pub fn bad() -> Self {
        let ms = Duration::from_millis;
        Self {
            delay: (Duration::from_micros(100), ms(5)),
            slow: 0.02,
            slow_delay: (ms(10), ms(150)),
            loss: 0.01,
            duplication: 0.01,
            reordering: 0.05,
            bytes_per_second: None,
        }
    }
}

/// The fate of one message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MessageFate {
    pub(super) delay: Duration,
    /// Whether it is lost; and then, whether its sender notices.
    pub(super) lost: Option<bool>,
    /// Whether it may overtake others.
    pub(super) is_reordered: bool,
    /// How much later a duplicate arrives.
    pub(super) duplicate: Option<Duration>,
}

/// The conditions on all links.
pub(super) struct Links {
    rng: Rng,
    default: LinkConditions,
    /// By sender and receiver.
    conditions: BTreeMap<(usize, usize), LinkConditions>,
    /// Until when each slow link carries the messages that were sent already, in true time.
    busy_until: BTreeMap<(usize, usize), Duration>,
    /// The longest time for which a message occupied a slow link or waited for it.
    wait_max: Duration,
    cuts: BTreeSet<(usize, usize)>,
    isolated: BTreeSet<usize>,
    /// True in few seeds, because an old holder does more harm if it still reaches its database.
    isolates_from_outside: bool,
}

impl Links {
    pub(super) fn new(seed: u64, default: LinkConditions) -> Self {
        Self {
            rng: Rng::of(seed, RngStream::Network),
            default,
            conditions: BTreeMap::new(),
            busy_until: BTreeMap::new(),
            wait_max: Duration::ZERO,
            cuts: BTreeSet::new(),
            isolated: BTreeSet::new(),
            isolates_from_outside: seed % 4 == 3,
        }
    }

    /// Decides the fate of a message of this size that is sent now. Every message uses the same number of random
    /// numbers.
    pub(super) fn fate_of(&mut self, (from, to): (usize, usize), bytes: usize, now: Duration) -> MessageFate {
        let conditions = self.conditions.get(&(from, to)).unwrap_or(&self.default);
        let rng = &mut self.rng;
        let nanos = |span: Duration| u64::try_from(span.as_nanos()).unwrap_or(u64::MAX);
        let mut span = |(least, most): (Duration, Duration)| {
            Duration::from_nanos(rng.between(nanos(least), nanos(most)))
        };
        let (usual, slow, duplicate_after) = (
            span(conditions.delay),
            span(conditions.slow_delay),
            span((Duration::ZERO, conditions.slow_delay.1 * 10)),
        );
        let mut happens = |share| rng.happens(Probability::of(share));
        let is_slow = happens(conditions.slow);
        let (lost, noticed) = (happens(conditions.loss), happens(0.5));
        let (duplicated, is_reordered) = (happens(conditions.duplication), happens(conditions.reordering));
        let mut queued = Duration::ZERO;
        if let Some(bytes_per_second) = conditions.bytes_per_second {
            let busy_until = self.busy_until.entry((from, to)).or_default();
            let transfer = Duration::from_nanos(bytes as u64 * 1_000_000_000 / bytes_per_second.max(1));
            queued = busy_until.saturating_sub(now) + transfer;
            *busy_until = now + queued.min(QUEUE_MAX);
            self.wait_max = self.wait_max.max(queued);
        }
        MessageFate {
            delay: queued.min(QUEUE_MAX) + if is_slow { slow } else { usual },
            lost: if queued > QUEUE_MAX { Some(true) } else { lost.then_some(noticed) },
            is_reordered,
            duplicate: duplicated.then_some(duplicate_after),
        }
    }

    pub(super) fn wait_max(&self) -> Duration {
        self.wait_max
    }

    /// Whether messages from one agent to the other are dropped.
    pub(super) fn is_cut(&self, from: usize, to: usize) -> bool {
        if (from == OUTSIDE || to == OUTSIDE) && !self.isolates_from_outside {
            return false;
        }
        from != to
            && (self.cuts.contains(&(from, to))
                || self.isolated.contains(&from)
                || self.isolated.contains(&to))
    }

    pub(super) fn cut(&mut self, from: usize, to: usize) {
        self.cuts.insert((from, to));
    }

    pub(super) fn heal(&mut self, from: usize, to: usize) {
        self.cuts.remove(&(from, to));
    }

    pub(super) fn isolate(&mut self, agent: usize) {
        self.isolated.insert(agent);
    }

    pub(super) fn rejoin(&mut self, agent: usize) {
        self.isolated.remove(&agent);
    }

    /// Heals every cut link. The conditions stay.
    pub(super) fn heal_all(&mut self) {
        self.cuts.clear();
        self.isolated.clear();
    }

    pub(super) fn set_all(&mut self, conditions: LinkConditions) {
        self.conditions.clear();
        self.default = conditions;
    }

    pub(super) fn set(&mut self, from: usize, to: usize, conditions: LinkConditions) {
        self.conditions.insert((from, to), conditions);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_message_uses_the_same_number_of_random_numbers() {
        // The fate of a message does not depend on the conditions of earlier messages.
        let fates = |rough: usize| {
            let mut links = Links::new(1, LinkConditions::default());
            links.set(1, 2, LinkConditions::bad());
            (0..200)
                .map(|at| {
                    if at < rough {
                        links.fate_of((1, 2), 0, Duration::ZERO)
                    } else {
                        links.fate_of((0, 1), 0, Duration::ZERO)
                    }
                })
                .collect::<Vec<_>>()
        };
        assert_eq!(fates(0)[100..], fates(100)[100..]);
        assert_ne!(fates(0)[..100], fates(100)[..100]);
        assert!(
            fates(0).iter().all(|fate| fate.lost.is_none() && !fate.is_reordered && fate.duplicate.is_none())
        );
    }

    #[test]
    fn as_many_messages_are_affected_as_the_conditions_say() {
        let mut links = Links::new(
            1,
            LinkConditions { loss: 0.1, duplication: 0.2, reordering: 0.3, ..LinkConditions::default() },
        );
        let fates: Vec<MessageFate> = (0..10_000).map(|_| links.fate_of((0, 1), 0, Duration::ZERO)).collect();
        let count = |is: fn(&MessageFate) -> bool| fates.iter().filter(|fate| is(fate)).count();
        for (counted, expected) in [
            (count(|fate| fate.lost.is_some()), 1_000),
            (count(|fate| fate.duplicate.is_some()), 2_000),
            (count(|fate| fate.is_reordered), 3_000),
            (count(|fate| fate.delay > Duration::from_micros(500)), 100),
        ] {
            assert!(counted.abs_diff(expected) < expected / 3, "{counted} instead of {expected}");
        }
    }

    #[test]
    fn messages_wait_for_a_slow_link_until_their_connection_breaks() {
        let ms = Duration::from_millis;
        let conditions = LinkConditions {
            delay: (Duration::ZERO, Duration::ZERO),
            slow: 0.0,
            bytes_per_second: Some(1_000_000),
            ..LinkConditions::default()
        };
        let mut links = Links::new(1, conditions);
        let mut send = |from, bytes, now| {
            let fate = links.fate_of((from, 1), bytes, now);
            (fate.delay, fate.lost)
        };
        assert_eq!(send(0, 100_000, ms(0)), (ms(100), None));
        assert_eq!(send(0, 0, ms(40)), (ms(60), None), "it waits for the first message");
        assert_eq!(send(2, 1_000, ms(40)), (ms(1), None), "another link");
        assert_eq!(send(0, 2_900_000, ms(100)), (ms(2_900), None));
        assert_eq!(send(0, 200_000, ms(100)).1, Some(true));
        assert_eq!(send(0, 1_000, ms(9_000)), (ms(1), None));
    }

    #[test]
    fn a_link_is_cut_in_one_direction_until_it_is_healed() {
        let mut links = Links::new(1, LinkConditions::default());
        links.cut(0, 1);
        assert_eq!((links.is_cut(0, 1), links.is_cut(1, 0)), (true, false));
        links.isolate(2);
        assert!(links.is_cut(2, 0) && links.is_cut(1, 2) && !links.is_cut(2, 2));
        links.heal(0, 1);
        links.rejoin(2);
        assert!(!links.is_cut(0, 1) && !links.is_cut(2, 0));
        links.cut(0, 1);
        links.isolate(1);
        links.heal_all();
        assert!(!links.is_cut(0, 1));
    }
}
