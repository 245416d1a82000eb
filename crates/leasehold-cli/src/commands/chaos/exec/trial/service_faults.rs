//! The rounds of `--service-faults`: late writes and lost answers.
//!
//! A program may hold its lease for only milliseconds, and the observer may learn of the grant after the write. So every replica gets a
//! trap. A holder whose request is caught keeps its lease while it waits for the answer, and the observer has time to see that.
//! The requests of other replicas go on after a moment.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{Failure, Trial};
use crate::commands::chaos::{
    exec::record::RowKind,
    harness::{
        self,
        fault::{Fault, Kind},
        hosts::replica_name,
        schedule::ServiceRound,
        service_link::{ServiceLink, Trap},
    },
};

/// The time in which the observer learns of a grant.
const OBSERVER_DELAY: Duration = Duration::from_millis(300);
/// The next holder has probably written when it begins this exchange: the first one may only connect.
const SUCCESSOR_EXCHANGES: u64 = 3;
/// The shortest and the longest time for these exchanges, from the first one.
const SUCCESSOR_TIME: (Duration, Duration) = (Duration::from_millis(1_500), Duration::from_secs(6));
/// A request without an answer in this time needs none.
const ANSWER_TIME: Duration = Duration::from_secs(2);

impl Trial<'_> {
    /// Returns false if no holder has sent a request.
    pub(super) async fn inject_service_round(
        &mut self,
        round: ServiceRound,
        ttl: Duration,
    ) -> Result<bool, Failure> {
        match round {
            ServiceRound::LateWrite(trap) => {
                let Some((host, request)) = self.catch_request(trap).await? else { return Ok(false) };
                self.delay_write(host, request, ttl).await?;
            }
            ServiceRound::LostAnswers(traps) => {
                for trap in traps {
                    let Some((host, request)) = self.catch_request(trap).await? else { return Ok(false) };
                    self.lose_answer(host, request).await?;
                }
            }
        }
        Ok(true)
    }

    fn link<T>(&self, host: usize, change: impl FnOnce(&mut ServiceLink) -> T) -> T {
        self.injector.hosts.network.service_link(host, change)
    }

    /// Returns the holder whose packets are held back now, and the number of the request in its exchange.
    async fn catch_request(&mut self, trap: Trap) -> Result<Option<(usize, u64)>, Failure> {
        let hosts = 0..self.injector.hosts.replicas();
        let mut caught = None;
        let spread = {
            let record = self.record.lock();
            record.names.spread(record.tenures.open(), record.now.saturating_sub(self.patience()))
        };
        // The preferred holder may never write, and the exchanges of a slow job may be too rare for a choice.
        let wider = (!spread.is_empty()).then(|| (trap, BTreeSet::new()));
        let any = (Trap { skip: 0, from_end: 0 }, BTreeSet::new());
        for (mut trap, ignored) in [(trap, spread)].into_iter().chain(wider).chain([any]) {
            self.wait_until(self.patience(), |trial| {
                let holders = trial.record.lock().writers(&ignored);
                hosts.clone().for_each(|host| trial.link(host, |link| link.arm(trap)));
                trap.skip = 0;
                for host in hosts.clone() {
                    let Some(request) = trial.link(host, |link| link.held_request()) else { continue };
                    if holders.contains(&host) {
                        caught = Some((host, request.number));
                    } else if harness::now() >= request.since + OBSERVER_DELAY {
                        trial.link(host, ServiceLink::open);
                    }
                }
                caught.is_some()
            })
            .await?;
            let others = hosts.clone().filter(|&host| caught.is_none_or(|(holder, _)| holder != host));
            others.for_each(|host| self.link(host, ServiceLink::open));
            if caught.is_some() {
                return Ok(caught);
            }
        }
        self.announce(RowKind::Note, "no holder has sent a request to the service".to_owned());
        Ok(None)
    }

    /// Cuts the holder off, until another replica has got its lease and has used the service.
    async fn delay_write(&mut self, host: usize, request: u64, ttl: Duration) -> Result<(), Failure> {
        let held = self.record.lock().tokens_on(host);
        let limit = ttl + self.patience();
        let fault = Fault::of_host(Kind::LateWrite { request }, host, limit + SUCCESSOR_TIME.1);
        self.injector.inject(fault.clone());
        self.add_fault(fault);
        let mut successors = Successors::new(self, held);
        let has_successor = self.wait_until(limit, |trial| successors.count_exchanges(trial) > 0).await?;
        if has_successor {
            let earliest = harness::now() + SUCCESSOR_TIME.0;
            self.wait_until(SUCCESSOR_TIME.1, |trial| {
                successors.count_exchanges(trial) >= SUCCESSOR_EXCHANGES && harness::now() >= earliest
            })
            .await?;
        }
        self.link(host, ServiceLink::open);
        self.injector.repair_all();
        let when =
            if has_successor { "after those of the next holder" } else { "but no next holder has sent any" };
        let text = format!("the packets of {} reach the service, {when}", replica_name(host));
        self.record.lock().end_late_write(&successors.names);
        self.announce(RowKind::Note, text);
        Ok(())
    }

    async fn lose_answer(&mut self, host: usize, request: u64) -> Result<(), Failure> {
        let count = |trial: &Self| trial.link(host, |link| link.lost_answers);
        let before = count(self);
        self.link(host, ServiceLink::lose_answer);
        self.wait_until(ANSWER_TIME, |trial| count(trial) > before).await?;
        self.link(host, ServiceLink::open);
        if count(self) > before {
            self.add_fault(Fault::of_host(Kind::LostAnswer { request }, host, Duration::ZERO));
        }
        Ok(())
    }
}

/// The replicas that have got the names of a holder that is cut off.
struct Successors {
    /// The names, with that holder's tokens.
    held: Vec<(String, u64)>,
    /// For each replica, its number of exchanges before it got one of them.
    exchanges_before: Vec<u64>,
    /// The names that each successor has got.
    got: BTreeMap<usize, BTreeSet<String>>,
    /// The names whose successors have used the service.
    names: BTreeSet<String>,
}

impl Successors {
    fn new(trial: &Trial<'_>, held: Vec<(String, u64)>) -> Self {
        let hosts = 0..trial.injector.hosts.replicas();
        let exchanges_before = hosts.map(|host| trial.link(host, |link| link.exchanges)).collect();
        Self { held, exchanges_before, got: BTreeMap::new(), names: BTreeSet::new() }
    }

    /// The exchanges that they have begun since their grants. Call it at each step.
    fn count_exchanges(&mut self, trial: &Trial<'_>) -> u64 {
        let record = trial.record.lock();
        for (name, token) in &self.held {
            for host in record.successors(name, *token) {
                self.got.entry(host).or_default().insert(name.clone());
            }
        }
        let mut count = 0;
        for (host, before) in self.exchanges_before.iter_mut().enumerate() {
            let exchanges = trial.link(host, |link| link.exchanges);
            match self.got.get(&host) {
                Some(names) if exchanges > *before => {
                    count += exchanges - *before;
                    self.names.extend(names.iter().cloned());
                }
                // The last exchange may belong to a grant that the observer is about to see.
                None if trial.link(host, |link| link.is_silent_for(OBSERVER_DELAY, harness::now())) => {
                    *before = exchanges
                }
                None => *before = (*before).max(exchanges.saturating_sub(1)),
                Some(_) => {}
            }
        }
        count
    }
}
