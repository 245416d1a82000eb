//! The faults of a seed, in rounds. Pure: it has no clock, and names targets by their part in the cluster.
//!
//! Most bugs need a holder that has lost its lease without knowing it, and a successor that has begun to work. So the main fault of
//! a round hits a holder, and lasts until its lease has expired, and some seconds more. A mild fault overlaps it. A second severe
//! fault may cost the majority, so it begins near the end, unless the holder is dead anyway.
//!
//! Kinds are drawn from shuffled decks, so that a short run doesn't miss a kind by bad luck.

use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

use super::{fault::Kind, service_link::Trap};

/// A long fault outlasts the ttl by this many milliseconds: for an election, which restarts the ttl, and for the next holder's work.
const BEYOND_TTL_MS: std::ops::Range<u64> = 3_000..4_500;
const SHORT_MS: std::ops::Range<u64> = 1_000..3_000;
/// A late fault overlaps the main one by this many milliseconds.
const OVERLAP_MS: std::ops::Range<u64> = 100..700;
/// The share of rounds with a second severe fault.
const SECOND_FAULT_SHARE: f64 = 0.7;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    Holder,
    Leader,
    Any,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PlannedFault {
    /// From the start of the round.
    pub(crate) start: Duration,
    pub(crate) length: Duration,
    pub(crate) kind: Kind,
    pub(crate) target: Target,
    /// Chooses among the hosts that fit the target, and the peers.
    pub(crate) choice: u64,
}

/// The request of a holder that a fault is meant for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Aim {
    /// Goes first, if the program's tokens are visible. Some aims have none, because a write may lack the token.
    pub(crate) by_token: Option<Trap>,
    pub(crate) by_position: Trap,
}

/// When a late request arrives, in the work of the next holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Moment {
    /// Finds a holder that reads before it sends its token.
    BeforeFirstWrite,
    /// Finds a fence that holds only once the data has changed.
    AfterFirstWrite,
    /// Finds a write without a fence.
    AfterWork,
}

/// A round of faults between a holder and the service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServiceRound {
    LateRequest(Aim, Moment),
    LostAnswers([Aim; 3]),
}

/// The rounds with faults of the service. `None` stands for a round of the [`Schedule`], whose partitions leave the way to the service open.
pub(crate) fn service_rounds(seed: u64) -> impl Iterator<Item = Option<ServiceRound>> {
    let mut random = StdRng::seed_from_u64(seed);
    let offset: u64 = random.random_range(0..12);
    let late = |aim, moment| Some(ServiceRound::LateRequest(aim, moment));

    (0..).flat_map(move |cycle: u64| {
        // Every seed tries the first request and the last three. Then the seeds go on at different places of a long exchange.
        let start = if cycle == 0 { 0 } else { 3 * cycle + offset };
        let mut aim = |by_token: Option<Trap>, place: u64| Aim {
            by_token,
            by_position: Trap::Position { skip: random.random_range(0..2), from_end: start + place },
        };

        // Every other cycle leaves more rounds to the requests without a token.
        let token = Some(Trap::Token { skip: cycle % 4 });
        let [at_token, after_token] =
            if cycle.is_multiple_of(2) { [token, Some(Trap::AfterToken)] } else { [None, None] };
        [
            late(aim(token, 0), Moment::AfterWork),
            Some(ServiceRound::LostAnswers([aim(None, 1), aim(after_token, 2), aim(at_token, 3)])),
            late(aim(token, 1), Moment::BeforeFirstWrite),
            late(aim(at_token, 2), Moment::AfterFirstWrite),
            late(aim(None, 1), Moment::AfterWork),
            late(aim(after_token, 3), Moment::AfterWork),
            None,
        ]
    })
}

pub(crate) struct Schedule {
    random: StdRng,
    rounds: usize,
    begins_with_pause: bool,
    partitions: Deck<Kind>,
    ends: Deck<Kind>,
    mild: Deck<Kind>,
    second: Deck<Kind>,
    targets: Deck<Target>,
}

/// Gives each of its cards once before it repeats any.
struct Deck<T: 'static> {
    cards: &'static [T],
    left: Vec<T>,
}

impl<T: Copy> Deck<T> {
    fn new(cards: &'static [T]) -> Self {
        Self { cards, left: Vec::new() }
    }

    fn draw(&mut self, random: &mut StdRng) -> T {
        if self.left.is_empty() {
            self.left = self.cards.to_vec();
            self.left.shuffle(random);
        }
        self.left.remove(0)
    }
}

impl Schedule {
    pub(crate) fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        Self {
            begins_with_pause: random.random(),
            random,
            rounds: 0,
            partitions: Deck::new(&[Kind::Partition, Kind::Partition, Kind::CantSend, Kind::CantReceive]),
            ends: Deck::new(&[Kind::Kill, Kind::Stop]),
            mild: Deck::new(&[
                Kind::CutLink,
                Kind::CutLinkOneWay,
                Kind::Delay { milliseconds: 0 },
                Kind::Loss { percent: 0 },
            ]),
            second: Deck::new(&[Kind::Kill, Kind::Stop, Kind::Restart, Kind::Pause, Kind::Partition]),
            targets: Deck::new(&[
                Target::Holder,
                Target::Holder,
                Target::Leader,
                Target::Leader,
                Target::Any,
            ]),
        }
    }

    /// The faults of the next round, for leases with this ttl. The main fault is the first. The ttl changes only their times.
    pub(crate) fn next_round(&mut self, ttl: Duration) -> Vec<PlannedFault> {
        let kind = match self.rounds % 5 {
            4 => self.ends.draw(&mut self.random),
            place if (place % 2 == 0) == self.begins_with_pause => Kind::Pause,
            _ => self.partitions.draw(&mut self.random),
        };
        self.rounds += 1;
        let length = ttl + self.milliseconds(BEYOND_TTL_MS);
        let main = PlannedFault {
            start: Duration::ZERO,
            length,
            kind,
            target: Target::Holder,
            choice: self.random.random(),
        };
        let mild = self.mild_fault(&main);
        let second = self.random.random_bool(SECOND_FAULT_SHARE).then(|| self.second_fault(&main, ttl));
        [main, mild].into_iter().chain(second).collect()
    }

    fn mild_fault(&mut self, main: &PlannedFault) -> PlannedFault {
        let kind = match self.mild.draw(&mut self.random) {
            Kind::Delay { .. } => Kind::Delay { milliseconds: self.random.random_range(20..300) },
            Kind::Loss { .. } => Kind::Loss { percent: self.random.random_range(5..30) },
            kind => kind,
        };
        // A cut link between the two others of three replicas would keep the lease from moving on.
        let start = match kind {
            Kind::CutLink | Kind::CutLinkOneWay => main.length - self.milliseconds(OVERLAP_MS),
            _ => main.length.mul_f64(self.random.random_range(0.0..0.8)),
        };
        let length = main.length - start + self.milliseconds(SHORT_MS);
        self.aim(kind, start, length)
    }

    fn second_fault(&mut self, main: &PlannedFault, ttl: Duration) -> PlannedFault {
        let kind = self.second.draw(&mut self.random);
        let start = match main.kind {
            Kind::Kill | Kind::Stop => main.length.mul_f64(self.random.random_range(0.0..0.8)),
            _ => main.length - self.milliseconds(OVERLAP_MS),
        };
        let length = match kind {
            Kind::Restart => Duration::ZERO,
            Kind::Pause => ttl + self.milliseconds(BEYOND_TTL_MS),
            _ => self.milliseconds(SHORT_MS),
        };
        self.aim(kind, start, length)
    }

    fn aim(&mut self, kind: Kind, start: Duration, length: Duration) -> PlannedFault {
        PlannedFault {
            start,
            length,
            kind,
            target: self.targets.draw(&mut self.random),
            choice: self.random.random(),
        }
    }

    fn milliseconds(&mut self, range: std::ops::Range<u64>) -> Duration {
        Duration::from_millis(self.random.random_range(range))
    }
}

#[cfg(test)]
mod tests {
    use std::mem::discriminant;

    use super::*;

    const TTL: Duration = Duration::from_secs(10);

    fn rounds(seed: u64, ttl: Duration) -> Vec<Vec<PlannedFault>> {
        let mut schedule = Schedule::new(seed);
        (0..30).map(|_| schedule.next_round(ttl)).collect()
    }

    #[test]
    fn seed_alone_decides_kinds_and_targets() {
        let order = |seed, ttl| -> Vec<_> {
            rounds(seed, ttl).concat().iter().map(|fault| (fault.kind, fault.target, fault.choice)).collect()
        };
        assert_eq!(rounds(7, TTL), rounds(7, TTL));
        assert_eq!(order(7, TTL), order(7, Duration::from_millis(100)));
        assert_ne!(order(7, TTL), order(8, TTL));
    }

    #[test]
    fn every_seed_has_all_kinds_and_overlaps_them_with_a_long_fault_of_a_holder() {
        for seed in 0..100 {
            let rounds = rounds(seed, TTL);
            let mut kinds = Vec::new();
            for round in &rounds {
                let main = &round[0];
                assert!(
                    main.target == Target::Holder && main.kind.is_severe() && main.length > TTL,
                    "{main:?}"
                );
                assert!(round.len() > 1 && round.iter().all(|fault| fault.start < main.length), "{round:?}");
                for fault in round {
                    assert!(fault.kind != Kind::Pause || fault.length > TTL, "{fault:?}");
                    if !kinds.contains(&discriminant(&fault.kind)) {
                        kinds.push(discriminant(&fault.kind));
                    }
                }
            }
            assert_eq!(kinds.len(), 11, "seed {seed}");
            assert!(rounds[..2].iter().any(|round| round[0].kind == Kind::Pause), "seed {seed}");
        }
    }
}
