//! Simulated gossip, which gives each machine [hints](Peers::hints) that follow the partitions, flap, and list strangers.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    chaos::executor::{Probability, Rng, RngStream},
    config::Peers,
};

/// The cluster name of the agents that have hints.
pub(super) const CLUSTER_NAME: &str = "peers";
/// How often the hints change.
pub(super) const INTERVAL: Duration = Duration::from_millis(700);

/// What the gossip of one machine can know of another machine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    /// It has a process, of any fleet, and the links in both directions work.
    Reachable,
    CutOff,
    Off,
}

/// See the module's documentation.
pub(super) struct Gossip {
    seed: u64,
    rng: Rng,
    /// The share of the reachable peers that a list leaves out.
    omission: Probability,
    /// The share of the machines without a process that it has.
    staleness: Probability,
    hints: BTreeMap<usize, Peers>,
    /// The machines whose lists don't flap, as those of mDNS, each with the number of renewals for which its list is still empty.
    pub(super) delays: BTreeMap<usize, u32>,
}

impl Gossip {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng::of(seed, RngStream::Gossip);
        let mut one_of = |shares: [f64; 3]| Probability::of(shares[rng.below(3) as usize]);
        let (omission, staleness) = (one_of([0.0, 0.2, 0.6]), one_of([0.0, 0.05, 0.3]));
        Self { seed, rng, omission, staleness, hints: BTreeMap::new(), delays: BTreeMap::new() }
    }

    /// The list of this machine. Its agent and its clients share it.
    pub(super) fn hints_of(&mut self, machine: usize) -> Peers {
        self.hints.entry(machine).or_insert_with(Peers::hints).clone()
    }

    /// Renews all lists. `others` returns the address and the presence of each machine, as one machine sees them.
    pub(super) fn spread(&mut self, others: impl Fn(usize) -> Vec<(String, Presence)>) {
        let Self { seed, rng, omission, staleness, hints, delays } = self;
        for (machine, hints) in hints.iter() {
            if let Some(delay) = delays.get_mut(machine).filter(|delay| **delay > 0) {
                *delay -= 1;
                continue;
            }
            let mut listed = others(*machine);
            listed.push(("nobody:7101".to_owned(), Presence::Off));

            // A steady list draws the same numbers each time. If it got new dead addresses for minutes, `init` would rightly wait.
            let mut steady =
                delays.contains_key(machine).then(|| Rng::of_each(*seed, RngStream::Gossip, *machine, 1));
            listed.retain(|(_, presence)| {
                let keeps_dead = steady.as_mut().map(|rng| rng.happens(*staleness));
                match presence {
                    Presence::Reachable => steady.is_some() || !rng.happens(*omission),
                    Presence::CutOff => false,
                    Presence::Off => keeps_dead.unwrap_or_else(|| rng.happens(*staleness)),
                }
            });
            hints.set(listed.into_iter().map(|(address, _)| address));
        }
    }
}
