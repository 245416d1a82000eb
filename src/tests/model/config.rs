//! The configuration of a run: clocks, ttl, and how often each event can happen.

use std::time::Duration;

use super::{mutants::Mutant, rules::Situation};
use crate::types::Drift;

pub(super) const CLIENTS: usize = 2;
pub(super) const NODES: usize = 2;
/// The maximum number of lease ids of one client.
pub(super) const IDS_PER_CLIENT: usize = 3;
pub(super) const IDS: usize = CLIENTS * IDS_PER_CLIENT;

/// The unit of clock readings. An exact clock advances by five units in one tick of real time.
pub(super) const UNIT: Duration = Duration::from_millis(10);
const UNITS_PER_TICK: u64 = 5;
/// The drift bound: one unit in five. A slow clock advances by four units per tick, a fast one by six.
const DRIFT: Drift = drift(200_000);
const NO_DRIFT: Drift = drift(0);

const fn drift(ppm: u32) -> Drift {
    match Drift::from_ppm(ppm) {
        Some(drift) => drift,
        None => panic!("the drift must be below a million"),
    }
}

/// The period of a leader's timer. It is short enough to wake a leader with a slow clock at every tick.
pub(super) const TIMER_PERIOD: Duration = UNIT.saturating_mul(4);
/// How late the timer can wake without a stall. A fast clock can be this far beyond the requested time after one tick.
pub(super) const TIMER_TOLERANCE: Duration = UNIT.saturating_mul(5);

/// The speed of a clock: exact, or one of the two extremes that the drift bound allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClockRate {
    Slow,
    Exact,
    Fast,
}

impl ClockRate {
    pub(super) fn units_per_tick(self) -> u64 {
        match self {
            Self::Slow => UNITS_PER_TICK - 1,
            Self::Exact => UNITS_PER_TICK,
            Self::Fast => UNITS_PER_TICK + 1,
        }
    }
}

/// The speed of every clock in a run.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClockRates {
    pub(super) clients: [ClockRate; CLIENTS],
    pub(super) nodes: [ClockRate; NODES],
}

impl ClockRates {
    pub(super) const fn new(clients: [ClockRate; CLIENTS], nodes: [ClockRate; NODES]) -> Self {
        Self { clients, nodes }
    }
}

/// How often rare events can happen in one run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct EventBudget {
    pub(super) elections: u8,
    pub(super) stalls: u8,
    /// Messages that arrive twice.
    pub(super) duplicates: u8,
    /// Expiries that the leader can't propose, or whose result it doesn't learn.
    pub(super) expiry_failures: u8,
    /// Times when a leader loses contact with the quorum, and pauses its deadlines.
    pub(super) quorum_losses: u8,
    /// Acquires that the client cancels.
    pub(super) cancels: u8,
    pub(super) releases: u8,
}

/// The configuration of a run.
#[derive(Debug, Clone)]
pub(super) struct ModelConfig {
    /// There is one initial state for each element.
    pub(super) clock_rates: Vec<ClockRates>,
    /// In ticks of real time.
    pub(super) ttl_ticks: u64,
    pub(super) budget: EventBudget,
    /// The number of lease ids that each client can use.
    pub(super) ids: [usize; CLIENTS],
    /// The maximum number of messages of one client in flight.
    pub(super) messages_max: usize,
    /// The number of ended lease ids that the lease table remembers.
    pub(super) ended_ids_max: usize,
    /// The maximum number of ticks that a leader is stalled, or that it stays leader without a quorum.
    pub(super) stall_ticks_max: u64,
    /// The maximum number of ticks that a renewal waits until the node has confirmed its leadership.
    pub(super) confirm_ticks_max: u64,
    /// Whether time can pass before an entry is committed.
    pub(super) slow_commits: bool,
    pub(super) mutant: Option<Mutant>,
    /// The situations that the run must reach.
    pub(super) must_reach: Vec<Situation>,
}

impl ModelConfig {
    pub(super) fn ttl(&self) -> Duration {
        ttl(self.ttl_ticks)
    }

    /// The drift that holders allow for.
    pub(super) fn holder_drift(&self) -> Drift {
        holder_drift(self.mutant)
    }

    /// The drift that leaders allow for.
    pub(super) fn leader_drift(&self) -> Drift {
        if self.is(Mutant::LeaderIgnoresDrift) { NO_DRIFT } else { DRIFT }
    }

    pub(super) fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }
}

/// See [`ModelConfig::holder_drift`].
pub(super) fn holder_drift(mutant: Option<Mutant>) -> Drift {
    if mutant == Some(Mutant::HolderIgnoresDrift) { NO_DRIFT } else { DRIFT }
}

/// The time that an exact clock shows after this number of ticks.
pub(super) fn ttl(ticks: u64) -> Duration {
    UNIT * u32::try_from(UNITS_PER_TICK * ticks).unwrap()
}
