//! Random numbers: a stream for each purpose, all from the seed of the run.
//!
//! Separate streams keep a change in one place from affecting the others: another workload meets the same network, and
//! leaving a fault out does not move the other faults.

use crate::runtime::SeededRng;

/// The purpose of a stream of random numbers. The compiler refuses a repeated number, and a changed one changes the run of
/// every seed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RngStream {
    /// Which task runs next, and how late timers fire.
    Schedule = 1,
    /// The delay and loss of messages.
    Network = 2,
    /// The latency of a disk, and what a power cut leaves on it. One stream for each machine.
    Disk = 3,
    /// The behaviour of clients.
    Workload = 4,
    /// The clocks of the machines.
    Machines = 5,
    /// The faults that are aimed at holders.
    AimedFaults = 32,
    /// The choices of an aimed fault. One stream for each fault.
    AimedFault = 33,
    /// The faults that are aimed at the requests of a program.
    RequestFaults = 34,
    /// The choice with which the late requests of a run begin.
    LateRequests = 35,
    /// The faults of a swarm.
    SwarmFaults = 7,
    /// An agent's own random numbers: ids, jitter, election timeouts. One stream for each process on a machine.
    Agent = 6,
    /// Faults at failpoints.
    Failpoints = 8,
    /// The faults at failpoints of a swarm.
    SwarmFailpoints = 9,
    /// The members that join and leave in a swarm.
    SwarmMembers = 10,
    /// The rates of timers in a swarm.
    SwarmTimers = 11,
    /// The agents that swap their addresses in a swarm.
    SwarmAddresses = 12,
    /// The bandwidth of bad links in a swarm.
    SwarmBandwidth = 13,
    /// The copied disks in a swarm.
    SwarmCopies = 18,
    /// The answers of DNS.
    Dns = 14,
    /// The faults that never heal.
    LastingFaults = 15,
    /// The hints of the agents.
    Gossip = 16,
    /// The seed of tokio's runtime. One stream for each process on a machine.
    Tokio = 17,
}

/// One stream of random numbers.
#[derive(Debug, Clone)]
pub(crate) struct Rng(SeededRng);

impl Rng {
    /// This stream of the run with this seed.
    pub(crate) fn of(seed: u64, stream: RngStream) -> Self {
        Self::of_each(seed, stream, 0, 0)
    }

    /// The same for a purpose with one stream for each machine or fault, and for each process of a machine.
    pub(crate) fn of_each(seed: u64, stream: RngStream, index: usize, incarnation: u32) -> Self {
        let number = (stream as u64) << 56 | (index as u64) << 32 | u64::from(incarnation);

        // Seeds are often 1, 2, 3. Hashing before and after they are combined makes their streams independent.
        let mixed = SeededRng::new(seed).next_u64() ^ number;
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
        let start = |seed, (stream, index, incarnation)| {
            let mut stream = Rng::of_each(seed, stream, index, incarnation);
            [stream.next_u64(), stream.next_u64()]
        };
        let all = [
            (RngStream::Disk, 0, 0),
            (RngStream::Disk, 1, 0),
            (RngStream::Agent, 1, 0),
            (RngStream::Agent, 1, 1),
            (RngStream::Agent, 2, 0),
            (RngStream::SwarmAddresses, 0, 0),
            (RngStream::SwarmCopies, 0, 0),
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
