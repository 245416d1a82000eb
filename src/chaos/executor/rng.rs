//! Random numbers: a stream for each purpose, all from the seed of the run.
//!
//! Separate streams keep a change in one place from affecting the others: another workload meets the same network, and
//! leaving a fault out does not move the other faults.

use crate::runtime::SeededRng;

/// The purpose of a stream of random numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RngStream {
    /// Which task runs next, and how late timers fire.
    Schedule,
    /// The delay and loss of messages.
    Network,
    /// The latency of a disk, and what a power cut leaves on it.
    Disk(usize),
    /// The behaviour of clients.
    Workload,
    /// The clocks of the machines.
    Machines,
    /// The faults that are aimed at holders.
    AimedFaults,
    /// The choices of the aimed fault with this number.
    AimedFault(usize),
    /// The faults that are aimed at the requests of a program.
    RequestFaults,
    /// The choice with which the late requests of a run begin.
    LateRequests,
    /// The faults of a swarm.
    SwarmFaults,
    /// An agent's own random numbers: ids, jitter, election timeouts. One stream for each process on a machine.
    Agent(usize, u32),
    /// Faults at failpoints.
    Failpoints,
    /// The faults at failpoints of a swarm.
    SwarmFailpoints,
    /// The members that join and leave in a swarm.
    SwarmMembers,
    /// The rates of timers in a swarm.
    SwarmTimers,
    /// The agents that swap their addresses in a swarm.
    SwarmAddresses,
    /// The bandwidth of bad links in a swarm.
    SwarmBandwidth,
    /// The copied disks in a swarm.
    SwarmCopies,
    /// The answers of DNS.
    Dns,
    /// The faults that never heal.
    LastingFaults,
    /// The hints of the agents.
    Gossip,
    /// The seed of tokio's runtime in a process.
    Tokio(usize, u32),
}

impl RngStream {
    fn number(self) -> u64 {
        let (kind, machine, incarnation) = match self {
            Self::Schedule => (1, 0, 0),
            Self::Network => (2, 0, 0),
            Self::Disk(machine) => (3, machine, 0),
            Self::Workload => (4, 0, 0),
            Self::Machines => (5, 0, 0),
            Self::AimedFaults => (32, 0, 0),
            Self::SwarmFaults => (7, 0, 0),
            Self::Agent(machine, incarnation) => (6, machine, incarnation),
            Self::Failpoints => (8, 0, 0),
            Self::SwarmFailpoints => (9, 0, 0),
            Self::SwarmMembers => (10, 0, 0),
            Self::SwarmTimers => (11, 0, 0),
            Self::SwarmAddresses => (12, 0, 0),
            Self::SwarmBandwidth => (13, 0, 0),
            Self::SwarmCopies => (12, 0, 0),
            Self::Dns => (14, 0, 0),
            Self::LastingFaults => (15, 0, 0),
            Self::Gossip => (16, 0, 0),
            Self::Tokio(machine, incarnation) => (17, machine, incarnation),
            Self::AimedFault(number) => (33, number, 0),
            Self::RequestFaults => (34, 0, 0),
            Self::LateRequests => (35, 0, 0),
        };
        kind << 56 | (machine as u64) << 32 | u64::from(incarnation)
    }
}

/// One stream of random numbers.
#[derive(Debug, Clone)]
pub(crate) struct Rng(SeededRng);

impl Rng {
    /// This stream of the run with this seed.
    pub(crate) fn of(seed: u64, stream: RngStream) -> Self {
        // Seeds are often 1, 2, 3. Hashing before and after they are combined makes their streams independent.
        let mixed = SeededRng::new(seed).next_u64() ^ stream.number();
        Self(SeededRng::new(SeededRng::new(mixed).next_u64()))
    }

    /// The next 64 bits.
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A number below this one, or 0 if there is none.
    pub(crate) fn below(&mut self, end: u64) -> u64 {
        // The upper half of the product has no bias towards low numbers, unlike a remainder.
        ((u128::from(self.next_u64()) * u128::from(end)) >> 64) as u64
    }

    /// A number from the first to the last, both included.
    pub(crate) fn between(&mut self, first: u64, last: u64) -> u64 {
        first + self.below(last.saturating_sub(first).saturating_add(1))
    }

    /// Whether something with this probability happens. It always uses one random number, so that a probability of 0
    /// does not shift the stream.
    pub(crate) fn happens(&mut self, probability: Probability) -> bool {
        (self.next_u64() >> 32) < probability.0
    }
}

/// A probability, in units of 1/2^32.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Probability(u64);

impl Probability {
    /// From 0 to 1. Values outside are clamped.
    pub(crate) fn of(probability: f64) -> Self {
        // Truncating is intended.
        Self((probability.clamp(0.0, 1.0) * 2f64.powi(32)) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_and_seeds_are_independent() {
        let start = |seed, stream| {
            let mut stream = Rng::of(seed, stream);
            [stream.next_u64(), stream.next_u64()]
        };
        let all = [
            RngStream::Schedule,
            RngStream::Network,
            RngStream::Disk(0),
            RngStream::Disk(1),
            RngStream::Workload,
            RngStream::Machines,
            RngStream::SwarmFaults,
            RngStream::Agent(1, 0),
            RngStream::Agent(1, 1),
            RngStream::Agent(2, 0),
            RngStream::Failpoints,
            RngStream::SwarmFailpoints,
            RngStream::SwarmMembers,
        ];
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..50 {
            for stream in all {
                assert_eq!(start(seed, stream), start(seed, stream));
                assert!(seen.insert(start(seed, stream)), "{seed} {stream:?}");
            }
        }
    }

    #[test]
    fn numbers_stay_within_their_bounds() {
        let mut stream = Rng::of(1, RngStream::Workload);
        let mut seen = [0; 5];
        for _ in 0..5_000 {
            seen[stream.between(3, 7) as usize - 3] += 1;
        }
        assert!(seen.iter().all(|count| (850..1_150).contains(count)), "{seen:?}");
        assert_eq!((stream.below(0), stream.below(1), stream.between(9, 9)), (0, 0, 9));
        let probability = Probability::of(0.25);
        let happened = (0..4_000).filter(|_| stream.happens(probability)).count();
        assert!((850..1_150).contains(&happened), "{happened}");
        assert!(!(0..100).any(|_| stream.happens(Probability::default())));
        assert!((0..100).all(|_| stream.happens(Probability::of(7.0))));
    }
}
